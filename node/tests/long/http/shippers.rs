//! Bodies as log shippers send them: large, compressed, and sometimes invalid.

use std::process::Command;

use flexlog_testkit::{run, text};
use serde_json::json;

use super::api::column;
use super::{Node, place};

const LINES: &str = "/v1/colors/a/lines";
const SPLIT: &str = "/v1/colors/a/lines?split=true";

fn gzip(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    run(Command::new("gzip"), bytes.as_ref()).stdout
}

#[test]
fn gzip_is_decoded_within_the_size_limit() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let compressed = node.header("Content-Encoding: GZIP");
    compressed.post(LINES, [gzip("one\n"), gzip("two\n")].concat()).ok();
    node.header("Transfer-Encoding: gzip, chunked").post(LINES, gzip("three")).ok();

    let valid = gzip("refused\n");
    for invalid in [&valid[..valid.len() - 1], &valid[..12], &[&valid[..], b"rest"].concat()] {
        compressed.post(LINES, invalid).problem("bad_request");
    }
    for header in ["Content-Encoding: br", "Content-Encoding: gzip, gzip", "Transfer-Encoding: deflate, chunked"] {
        node.header(header).post(LINES, &valid).problem("unsupported_encoding");
    }
    let gigabyte = gzip(vec![0; 1 << 20]).repeat(1024);
    compressed.post(LINES, gigabyte).problem("too_large");
    assert_eq!(column(&compressed.get("/v1/colors/a/records").ok(), "data"), ["one", "two", "three"]);
    assert!(text(&node.get("/metrics").body).contains("flexlog_http_responses_total{status=\"415\"} 3\n"));
}

#[test]
fn a_split_request_keeps_every_line_in_order() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let lines = |count, width| Vec::from_iter((0..count).map(|n| format!("{n:0width$}\n"))).concat();
    let refused = node.post(LINES, lines(4096, 1024)).problem("too_large");
    assert!(refused["next_step"].as_str().unwrap().contains("split=true"), "{refused}");
    assert_eq!(node.post(SPLIT, lines(5000, 1) + &"x".repeat(2 << 20)).problem("too_large")["record"], 5001);
    node.post(SPLIT, "\n".repeat(200_001)).problem("too_large");
    node.post(&format!("{SPLIT}&if_tail=1.0"), "x").problem("unsupported");
    node.header("Idempotency-Key: k").post(SPLIT, "x").problem("unsupported");

    let body = lines(5000, 1) + &lines(9000, 1024);
    let appended = node.header("Content-Encoding: gzip").post(SPLIT, gzip(&body)).ok();
    assert_eq!(appended, json!({ "first": "1.0", "last": "1.13999", "count": 14_000 }));
    let stored = node.run(&["read", "a"]);
    assert!(stored.lines().map(|line| line.split_whitespace().last().unwrap()).eq(body.lines()));
    let batch = json!({ "records": vec![json!({ "data": "x" }); 5000] });
    assert_eq!(node.post("/v1/colors/b/batch?split=true", batch.to_string()).ok()["count"], 5000);
}

#[test]
fn a_split_request_that_fails_says_how_much_was_appended() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &["--area-limit", "32MiB", "--segment", "8MiB", "--ssd", "none"]);
    let problem = node.post(SPLIT, ("x".repeat(999_999) + "\n").repeat(33)).problem("full");
    assert_eq!(problem["appended"], node.get("/v1/colors/a").ok()["stats"]["count"]);
    assert_eq!(problem["retryable"], false);
}

#[test]
fn a_refusal_names_the_record_and_a_given_time_is_kept() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let keeping = "/v1/colors/a/batch";
    for (record, advice) in [
        (json!({ "data": { "id": 1 } }), "send JSON as a string"),
        (json!({ "data": "x", "tags": ["t".repeat(65)] }), "64"),
        (json!({ "data": "x", "time": "1969-01-01T00:00:00Z" }), "1970"),
    ] {
        let batch = json!({ "records": [{ "data": "valid" }, record] });
        let problem = node.post(keeping, batch.to_string()).problem("bad_request");
        let detail = problem["detail"].as_str().unwrap();
        assert!(problem["record"] == 2 && detail.starts_with("record 2: ") && detail.contains(advice), "{problem}");
    }
    let time = "2020-01-02T03:04:05.000006Z";
    let batch = json!({ "records": [{ "data": "x", "time": time }] }).to_string();
    node.post(keeping, &batch).ok();
    node.post("/v1/colors/a/batch?keep_time=false", &batch).ok();
    let times = column(&node.get("/v1/colors/a/records").ok(), "time");
    assert!(times[0] == time && times[1] != time, "{times:?}");
}
