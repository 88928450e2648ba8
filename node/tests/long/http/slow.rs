//! Callers that are slow or take too much, beside one that is neither. The server is in this process, for the sake of small bounds.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use async_trait::async_trait;
use flexlog_client::Client;
use flexlog_http::{Config, Limits, Problem};
use flexlog_net::in_process::Connector;
use flexlog_server::embedded::Embedded;
use serde_json::Value;
use tokio::sync::oneshot;

use super::curl::{Answer, Curl};
use super::{PATIENCE, description, place, until};

const RECORDS: &str = "/v1/colors/a/records";
const NEVER: Duration = Duration::from_secs(3600);

struct Open(Connector);

#[async_trait]
impl flexlog_http::Node for Open {
    async fn connect(&self, _: Option<&str>) -> Result<Client, Problem> {
        Ok(Client::builder().small_subscription_window().connect_with(self.0.clone()).await?)
    }

    async fn status(&self, _: &Client, _: Option<&str>) -> Result<Value, Problem> {
        Err(Problem::unavailable("not asked for"))
    }
}

struct Server {
    curl: Curl,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    cluster: Embedded,
}

impl Server {
    fn start(folder: &Path, change: impl FnOnce(&mut Limits)) -> Self {
        let cluster = Embedded::builder(folder).replicas(1).start().unwrap();
        let mut config = Config::new(Arc::new(Open(cluster.ready().connector.clone())));
        (config.limits.idle, config.limits.body) = (NEVER, NEVER);
        change(&mut config.limits);
        let (listener, (stop, stopped)) = (TcpListener::bind("127.0.0.1:0").unwrap(), oneshot::channel());
        let curl = Curl::new(&format!("http://{}", listener.local_addr().unwrap()));
        listener.set_nonblocking(true).unwrap();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let listener = async { tokio::net::TcpListener::from_std(listener).unwrap() };
            runtime.block_on(async { flexlog_http::serve(listener.await, config, async { _ = stopped.await }).await });
        });
        Self { curl, running: Some((stop, thread)), cluster }
    }

    /// A connection that has sent this, and does nothing more.
    fn stalled(&self, sent: impl AsRef<[u8]>) -> TcpStream {
        let mut stream = TcpStream::connect(self.curl.authority()).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(sent.as_ref()).unwrap();
        stream
    }

    /// A follower that was admitted, and reads no more.
    fn deaf_follower(&self) -> TcpStream {
        let mut stream = self.stalled("GET /v1/colors/a/follow?from=0.0 HTTP/1.1\r\n\r\n");
        let mut start = [0; 12];
        stream.read_exact(&mut start).unwrap();
        assert_eq!(&start, b"HTTP/1.1 200");
        stream
    }

    /// More than a follower's window and the buffers of its socket hold.
    fn fill(&self) {
        let lines = ("x".repeat(99_999) + "\n").repeat(40);
        (0..5).for_each(|_| _ = self.curl.post("/v1/colors/a/lines", &lines).ok());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let (stop, thread) = self.running.take().unwrap();
        drop(stop);
        thread.join().unwrap();
    }
}

fn head(length: usize) -> String {
    format!("POST {RECORDS} HTTP/1.1\r\nContent-Length: {length}\r\n\r\n")
}

/// What comes until the server closes the connection.
fn until_closed(mut stream: TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let ended = stream.read_to_end(&mut bytes).map_err(|error| error.kind());
    assert!(matches!(ended, Ok(_) | Err(ErrorKind::ConnectionReset)), "{ended:?}");
    bytes
}

#[test]
fn connections_that_do_nothing_give_way_and_followers_do_not() {
    let Some(folder) = place() else { return };
    let server = Server::start(folder.path(), |limits| limits.connections = 8);
    server.curl.post(RECORDS, "first").ok();
    let mut follower = server.curl.follow("/v1/colors/a/follow");
    assert_eq!(follower.next_ones(1), ["caught-up"]);
    let sent = [String::new(), "POST /v1/col".to_owned(), head(100) + "half"];
    let mut stalled: Vec<_> = sent.iter().cycle().take(12).map(|sent| server.stalled(sent)).collect();
    server.curl.post(RECORDS, "second").ok();
    assert_eq!(follower.next_ones(1), ["second"]);
    assert_eq!(until_closed(stalled.remove(0)), b"");
}

#[test]
fn one_caller_cannot_keep_all_connections_busy() {
    let Some(folder) = place() else { return };
    let server = Server::start(folder.path(), |limits| limits.connections = 8);
    server.curl.post(RECORDS, "first").ok();
    let _busy = [(); 4].map(|()| server.deaf_follower());
    server.curl.post(RECORDS, "one more").problem("over_limit");
    server.curl.header("Authorization: Bearer other").post(RECORDS, "second").ok();
}

#[test]
fn a_caller_that_stalls_is_closed_in_time() {
    let Some(folder) = place() else { return };
    let server = Server::start(folder.path(), |limits| limits.idle = Duration::from_millis(200));
    for sent in ["", "GET /v1/col"] {
        assert_eq!(until_closed(server.stalled(sent)), b"");
    }
    drop(server);
    let server = Server::start(folder.path(), |limits| limits.body = Duration::from_millis(200));
    let answer = Answer::parse(&until_closed(server.stalled(head(100) + "half")));
    description::check("POST", RECORDS, &answer);
    answer.problem("body_timeout");
    server.curl.get("/v1/colors/a").problem("no_such_color");
}

#[tokio::test]
async fn a_caller_that_has_left_gives_its_connections_back() {
    let Some(folder) = place() else { return };
    let server = Server::start(folder.path(), |limits| limits.idle = Duration::from_millis(500));
    let client = Client::builder().connect_with(server.cluster.ready().connector.clone()).await.unwrap();
    server.curl.post(RECORDS, "x").ok();
    let only_ours = async { while client.status().await.unwrap().connections > 1 {} };
    tokio::time::timeout(PATIENCE, only_ours).await.unwrap();
    assert_eq!(server.curl.post(RECORDS, "y").number(), "1.1");
}

#[test]
fn followers_that_do_not_read_hold_up_nobody_and_are_bounded() {
    let Some(folder) = place() else { return };
    let server = Server::start(folder.path(), |limits| limits.followers = 6);
    server.curl.post(RECORDS, "first").ok();
    let mut deaf: Vec<_> = (0..3).map(|_| server.deaf_follower()).collect();
    server.curl.get("/v1/colors/a/follow").problem("over_limit");
    server.fill();
    let mut other = server.curl.header("Authorization: Bearer other").follow("/v1/colors/a/follow?last=1");
    assert_eq!(other.next_ones(2)[1], "caught-up");
    let number = server.curl.post(RECORDS, "last").number();
    assert_eq!(other.next_ones(1), ["last"]);
    assert_eq!(server.curl.get(&format!("{RECORDS}/{number}")).body, b"last");
    // One that leaves gives its place back.
    deaf.pop();
    until(|| server.curl.get("/v1/colors/none/follow").status == 404);
}

#[test]
fn a_follower_that_does_not_read_loses_its_place_in_time() {
    let Some(folder) = place() else { return };
    Server::start(folder.path(), |_| {}).fill();
    let server = Server::start(folder.path(), |limits| (limits.followers, limits.idle) = (2, Duration::from_secs(3)));
    let deaf = server.deaf_follower();
    server.curl.get("/v1/colors/none/follow").problem("over_limit");
    until(|| server.curl.get("/v1/colors/none/follow").status == 404);
    assert!(until_closed(deaf).len() < 20_000_000);
}

#[test]
fn followers_take_turns_when_memory_is_scarce_and_miss_nothing() {
    let Some(folder) = place() else { return };
    // A principal's half holds the reservation of one follower.
    let server = Server::start(folder.path(), |limits| limits.buffered_bytes = 20 << 20);
    server.fill();
    server.curl.post("/v1/colors/a/lines", "small\n".repeat(2000)).ok();
    let _deaf = [(); 4].map(|()| server.deaf_follower());
    until(|| flexlog_http::metrics::paused_followers() >= 3);
    let read_all = || {
        let events = server.curl.follow("/v1/colors/a/follow?from=1.150");
        let numbers = events.map_while(|(_, event)| Some(event["number"].as_str()?.to_owned()));
        assert!(numbers.eq((150..2200).map(|counter| format!("1.{counter}"))));
    };
    thread::scope(|scope| (0..3).for_each(|_| _ = scope.spawn(read_all)));
}

#[test]
fn a_follower_that_stalls_within_a_record_frees_its_memory_and_continues_at_the_same_byte() {
    let Some(folder) = place() else { return };
    // One follower's reservation is all of a principal's half.
    let server = Server::start(folder.path(), |limits| limits.buffered_bytes = 12 << 20);
    let record: String = (0..125_000).map(|n| format!("{n:08x}")).collect();
    (0..8).for_each(|_| _ = server.curl.post(RECORDS, &record).ok());
    // Each is read only when the one before it has all records.
    for mut follower in [(); 2].map(|()| server.curl.follow("/v1/colors/a/follow?from=0.0")) {
        assert!(follower.next_ones(8) == [record.as_str(); 8]);
        assert_eq!(follower.next_ones(1), ["caught-up"]);
    }
}

#[test]
fn the_id_of_a_quiet_tag_follows_the_tail() {
    let Some(folder) = place() else { return };
    let server = Server::start(folder.path(), |limits| limits.idle = Duration::from_secs(4));
    server.curl.post(RECORDS, "first").ok();
    let mut follower = server.curl.follow("/v1/colors/a/follow?tag=quiet");
    assert_eq!(follower.next_ones(1), ["caught-up"]);
    follower.await_id(&server.curl.post(RECORDS, "other").number());
    server.curl.post(&format!("{RECORDS}?tag=quiet"), "own").ok();
    assert_eq!(follower.next_ones(1), ["own"]);
}

#[test]
fn an_event_source_is_told_to_retry_with_status_200() {
    let Some(folder) = place() else { return };
    let server = Server::start(folder.path(), |limits| limits.followers = 2);
    let browser = server.curl.header("Accept: text/event-stream");
    browser.get("/v1/colors/a/follow").problem("no_such_color");
    server.curl.post(RECORDS, "first").ok();
    let _only_slot = server.deaf_follower();
    let answer = browser.get("/v1/colors/a/follow");
    assert_eq!(answer.status, 200);
    assert!(answer.body.starts_with(b"retry: 1000\nevent: problem\ndata: {\"code\":\"over_limit\""), "{answer:?}");
}

#[test]
fn large_bodies_that_stall_leave_room_for_small_ones_and_for_other_callers() {
    let Some(folder) = place() else { return };
    let server = Server::start(folder.path(), |limits| limits.buffered_bytes = 2 << 20);
    let large = vec![b'x'; 600_000];
    let _announced = [(); 4].map(|()| server.stalled(head(1 << 20)));
    server.curl.post(RECORDS, &large).ok();
    // It may lose the race for the room.
    let mut stalled = Vec::new();
    until(|| {
        stalled.push(server.stalled([head(1 << 20).as_bytes(), &large].concat()));
        server.curl.post(RECORDS, &large).status == 429
    });
    server.curl.post(RECORDS, "small").ok();
    server.curl.header("Authorization: Bearer other").post(RECORDS, &large).ok();
    drop(stalled);
    until(|| server.curl.post(RECORDS, &large).status == 200);
}

#[test]
fn callers_that_fail_flood_and_leave_do_not_fail_another_of_their_color() {
    let Some(folder) = place() else { return };
    let server = Server::start(folder.path(), |_| {});
    let flood = [head(1 << 20).into_bytes(), vec![b'x'; 1 << 20]].concat();
    thread::scope(|scope| {
        scope.spawn(|| (0..40).for_each(|_| drop(server.stalled(&flood))));
        let fail = |_| _ = server.curl.post(&format!("{RECORDS}?if_tail=0.0"), "void").problem("condition_failed");
        scope.spawn(move || (0..20).for_each(fail));
        (0..20).for_each(|n| _ = server.curl.post(&format!("{RECORDS}?tag=modest"), n.to_string()).ok());
    });
    let page = server.curl.get(&format!("{RECORDS}?tag=modest")).ok();
    assert_eq!(super::api::column(&page, "data"), Vec::from_iter((0..20).map(|n| n.to_string())));
}
