//! Idempotency keys.

use std::thread;

use flexlog_testkit::json_lines;
use serde_json::json;

use super::api::column;
use super::{Node, place, ports};

const LINES: &str = "/v1/colors/a/lines?tag=t";

#[test]
fn a_key_appends_once_and_only_its_own_records_until_they_are_trimmed() {
    let Some(folder) = place() else { return };
    let mut node = Node::up(folder.path(), &[]);
    let keyed = |node: &Node| node.header("Idempotency-Key: order 17");
    let first = keyed(&node).post(LINES, "one\ntwo");
    assert!(!first.is_replay() && keyed(&node).post(LINES, "one\ntwo").is_replay());
    assert_eq!(node.post("/v1/colors/a/records", "next").number(), "1.2", "a retry at the same node leaves no hole");
    for is_restarted in [false, true] {
        if is_restarted {
            // kill -9
            drop(node);
            node = Node::up(folder.path(), &[]);
        }
        let retry = keyed(&node).post(LINES, "one\ntwo");
        assert_eq!((retry.is_replay(), retry.ok()), (true, first.ok()));
        for (path, body) in
            [(LINES, "one\n2"), (LINES, "two"), (LINES, "zero\none\ntwo"), ("/v1/colors/a/lines", "one\ntwo")]
        {
            keyed(&node).post(path, body).problem("key_reused");
        }
    }
    let page = node.get("/v1/colors/a/records").ok();
    assert_eq!(column(&page, "tags"), [json!(["t"]), json!(["t"]), json!([])]);
    assert!(!keyed(&node).post("/v1/colors/other/records", "x").is_replay());

    node.post("/v1/colors/a/trim?upto=1.0", "").ok();
    assert_eq!(keyed(&node).post(LINES, "one\ntwo").ok(), first.ok());
    let tags = |node: &Node| json_lines(&node.run(&["status", "--json"]))[0]["shards"][0]["tags"].as_u64().unwrap();
    let before = tags(&node);
    node.post("/v1/colors/a/trim?upto=1.2", "").ok();
    assert_eq!(tags(&node), before - 1, "the key has given its place back, and the other tag has not");
    assert!(!keyed(&node).post(LINES, "anew").is_replay());
}

#[test]
fn a_key_goes_with_conditions_and_not_with_wide_colors() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &["--shards", "2"]);
    let append = |key: &str, path: &str| node.header(&format!("Idempotency-Key: {key}")).post(path, "x");
    let claim = "/v1/colors/a/records?tag=seat&if_none=seat";
    let number = append("ann", claim).number();
    assert_eq!(append("ann", claim).number(), number);
    for _ in 0..2 {
        assert_eq!(append("bob", claim).problem("condition_failed")["met"], number);
    }
    assert!(!append("bob", "/v1/colors/a/records").is_replay(), "what was not appended has not used its key");
    node.send("PUT", "/v1/colors/wide", r#"{"width":2}"#).ok();
    append("ann", "/v1/colors/wide/records").problem("unsupported");
    node.run(&["color", "delete", "wide", "--yes"]);
    node.run(&["color", "create", "wide"]);
    append("ann", "/v1/colors/wide/records").number();
    append(&"k".repeat(256), "/v1/colors/a/records").problem("bad_request");
    let most: String = (0..64).map(|n| format!("&tag={n}")).collect();
    append("eve", &format!("/v1/colors/a/records?{most}")).problem("bad_request");
    node.post("/v1/colors/a/records?tag=idempotency-key:0", "x").problem("bad_request");
}

#[test]
fn requests_with_one_key_that_race_at_all_nodes_append_once() {
    let Some(folder) = place() else { return };
    let nodes = ports::processes(&ports::plan(false).write(folder.path()));
    let answers: Vec<_> = thread::scope(|scope| {
        let racers =
            nodes.iter().flat_map(|node| [node.header("Idempotency-Key: k"), node.header("Idempotency-Key: k")]);
        let racers: Vec<_> = racers.map(|curl| scope.spawn(move || curl.post(LINES, "one\ntwo"))).collect();
        racers.into_iter().map(|racer| racer.join().unwrap()).collect()
    });
    assert_eq!(answers.iter().filter(|answer| !answer.is_replay()).count(), 1);
    assert!(answers.iter().all(|answer| answer.ok() == answers[0].ok()), "{answers:?}");
    for node in &nodes {
        assert_eq!(column(&node.get("/v1/colors/a/records").ok(), "data"), ["one", "two"]);
        assert_eq!(node.get("/v1/status").ok()["processes"].as_array().unwrap().len(), nodes.len());
    }
}
