//! Idempotency keys of atomic appends by HTTP.

use std::thread;

use flexlog_testkit::{Server, free_addresses, http, memory_folder, text};
use serde_json::{Value, json};

#[test]
fn an_atomic_append_with_a_key_is_stored_once() {
    let folder = memory_folder();
    let address = free_addresses(1).remove(0);
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--http", &address]);
    let send = |key: &str, parts: &[(&str, &[&str])]| loop {
        let records = |payloads: &[&str]| Vec::from_iter(payloads.iter().map(|data| json!({ "data": data })));
        let parts = parts.iter().map(|(color, payloads)| json!({ "color": color, "records": records(payloads) }));
        let body = json!({ "parts": parts.collect::<Vec<Value>>() }).to_string();
        let headers = format!("idempotency-key: {key}\r\n");
        let response = http::request(&address, "POST /v1/atomic", &headers, body.as_bytes()).unwrap();
        // On a busy machine, a reader may abort an attempt.
        if response.status != 503 {
            break (response.status, text(&response.body), response.head.contains("idempotent-replayed"));
        }
    };
    let parts: [(&str, &[&str]); 2] = [("b", &["one", "two"]), ("a", &["three"])];
    let read = |color| server.run(&["read", color]);

    for round in 1..=3 {
        let key = format!("race {round}");
        let answers = thread::scope(|scope| {
            let racers = [(); 4].map(|()| scope.spawn(|| send(&key, &parts)));
            racers.map(|racer| racer.join().unwrap())
        });
        assert!(answers.iter().all(|(status, body, _)| (*status, body) == (200, &answers[0].1)), "{answers:?}");
        assert_eq!(answers.iter().filter(|(.., is_replay)| !is_replay).count(), 1, "{answers:?}");
        assert_eq!(send(&key, &parts), (200, answers[0].1.clone(), true));
        assert_eq!((read("a"), read("b")), ("three\n".repeat(round), "one\ntwo\n".repeat(round)));
    }

    assert_eq!(send("race 1", &[("b", &["one", "other"]), parts[1]]).0, 422);
    assert_eq!(send("race 1", &[("0", &["another color"]), parts[1]]).0, 422);
    assert_eq!((read("0"), read("a")), (String::new(), "three\n".repeat(3)));

    server.run(&["color", "delete", "a", "--yes"]);
    assert_eq!(send("race 1", &parts).0, 422, "the other color still knows the key");
}
