//! Sessions end when their clients leave, and a shard that has none left says so.

use flexlog_net::{ClientConnection, tcp};
use flexlog_protocol::api::{Answer, Hello, Request};
use flexlog_protocol::limits::MAX_SESSIONS;
use flexlog_protocol::{ClusterId, ShardId};
use flexlog_testkit::wait::{PATIENCE, soon};
use flexlog_testkit::{On, Server, free_port, http, text, until};
use uuid::Uuid;

fn open_sessions(server: &Server) -> u64 {
    let status = flexlog_testkit::json_lines(&server.run(&["status", "--json"]));
    status[0]["shards"][0]["sessions"].as_u64().unwrap()
}

#[test]
fn clients_that_come_and_go_leave_no_session() {
    let Some(folder) = flexlog_testkit::folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let mut given = String::new();
    for _ in 0..100 {
        given += &text(&server.run_with(&["append", "c"], b"x\n").stdout);
    }
    flexlog_testkit::assert_contiguous(&flexlog_testkit::numbers(&given), 0);
    until("the sessions are closed", || open_sessions(&server) == 0);
}

#[test]
fn the_append_command_closes_its_session_also_after_an_error() {
    let Some(folder) = flexlog_testkit::folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    server.run_with(&["append", "c"], b"one\ntwo\n");
    until("the sessions are closed", || open_sessions(&server) == 0);
    let mut too_long = b"three\n".to_vec();
    too_long.resize((1 << 20) + 10, b'x');
    let error = server.fails(&["append", "c"], &too_long, 1);
    assert!(error.contains("line 2"), "{error}");
    assert_eq!(flexlog_testkit::numbers(&server.run(&["append", "c", "--file", "/dev/null"])), []);
    until("the sessions are closed", || open_sessions(&server) == 0);
    assert_eq!(server.run(&["read", "c", "--from", "0.0"]).lines().count(), 3);
}

#[tokio::test]
async fn a_shard_without_a_free_session_is_not_healthy() {
    let Some(folder) = flexlog_testkit::folder(On::Tmpfs) else { return };
    let address = format!("127.0.0.1:{}", free_port());
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &["--http", &address]);
    let hello = Hello::client(ClusterId::default());
    let mut connection: ClientConnection = tcp::connect(&server.address, &hello, PATIENCE).await.unwrap();
    let shard = ShardId(1);
    let mut closes = Vec::new();
    // In batches, because a session is closed after a minute.
    for ids in Vec::from_iter(1..=MAX_SESSIONS as u64).chunks(1024) {
        let opens = ids.iter().map(|&id| Request::OpenSession { id, shard, nonce: Uuid::new_v4(), early: false });
        connection.sender.send(&mut opens.collect()).await.unwrap();
        let expected = closes.len() + ids.len();
        while closes.len() < expected {
            let mut answers = Vec::new();
            assert!(soon("a session", connection.receiver.recv(&mut answers)).await.unwrap());
            for answer in answers {
                if let Answer::SessionOpened { session, .. } = answer {
                    closes.push(Request::CloseSession { shard, session });
                }
            }
        }
    }
    let ready = || http::request(&address, "GET /ready", "", b"").unwrap();
    until("the stall is reported", || text(&ready().body).contains("sessions are in use"));
    assert_eq!(ready().status, 503);
    server.fails(&["status", "--check"], b"", 1);

    closes.pop();
    connection.sender.send(&mut closes).await.unwrap();
    until("the shard is ready", || ready().status == 200 && open_sessions(&server) == 1);
    assert!(server.run(&["status", "--check"]).contains(" 1 sessions\n"));
}
