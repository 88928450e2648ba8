//! Requests that wait in a frozen node.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::Duration;

use flexlog_testkit::{Server, free_addresses, http, memory_folder, text};
use rustix::process::{Pid, Signal, kill_process};

const FREEZE: Duration = Duration::from_secs(2);
const CHANGES: [(&str, &str); 9] = [
    ("PUT /v1/colors/new", ""),
    ("PATCH /v1/colors/a", r#"{"max_age_secs":1}"#),
    ("POST /v1/colors/a/labels", r#"{"expected":{},"labels":{"late":"yes"}}"#),
    ("POST /v1/colors/a/trim?upto=1.0", ""),
    ("POST /v1/colors/a/records", "late"),
    ("POST /v1/colors/new/lines?split=true", "late"),
    ("POST /v1/colors/a/batch", r#"{"records":[{"data":"late"}]}"#),
    ("POST /v1/atomic", r#"{"parts":[{"color":"a","records":[{"data":"late"}]}]}"#),
    ("DELETE /v1/colors/a", ""),
];

#[test]
fn a_thawed_node_executes_no_change_that_has_waited() {
    let folder = memory_folder();
    let address = free_addresses(1).remove(0);
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--http", &address]);
    let append = |data: &[u8]| http::request(&address, "POST /v1/colors/a/records", "", data).unwrap().status;
    assert_eq!(append(b"first"), 200);
    let before = server.run(&["colors", "--json"]);
    let signal = |signal| kill_process(Pid::from_raw(server.pid() as i32).unwrap(), signal).unwrap();
    let connect = || TcpStream::connect(&address).unwrap();

    // Each is sent on a connection from before the freeze, and on many in the listen backlog. All stay open.
    let earlier = CHANGES.map(|_| connect());
    signal(Signal::STOP);
    sleep(FREEZE / 2);
    let mut waiting = Vec::new();
    let reads = [("GET /v1/colors/a/records/1.0", "")];
    let streams = earlier.into_iter().chain(std::iter::repeat_with(connect));
    for ((line, body), mut stream) in CHANGES.into_iter().cycle().take(400).chain(reads).zip(streams) {
        let length = body.len();
        write!(stream, "{line} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {length}\r\n\r\n{body}").unwrap();
        waiting.push((line, stream));
    }
    sleep(FREEZE / 2);
    signal(Signal::CONT);

    for (line, mut stream) in waiting {
        // The node closes such a connection, since further requests may have waited in it.
        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        let response = text(&response);
        if line.starts_with("GET") {
            assert!(response.ends_with("first"), "{response}");
        } else {
            let is_refused = response.starts_with("HTTP/1.1 503") && response.contains(r#""outcome_unknown":false"#);
            assert!(is_refused, "{line}: {response}");
        }
    }
    assert_eq!(server.run(&["colors", "--json"]), before);
    flexlog_testkit::until("the node takes changes again", || append(b"second") == 200);
    assert_eq!(server.run(&["read", "a"]), "first\nsecond\n");
}
