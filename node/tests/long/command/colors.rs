//! What a color holds, its records' times, and its deletion.

use std::io::Write as _;

use flexlog_testkit::{Server, json_lines};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::terminal::{on_terminal, screen, shows};
use super::{Running, cluster};

/// Records of 1, 2 and 1500 bytes, with times of their own.
fn fill(server: &Server) -> String {
    let times = ["2020-01-01T00:00:00.000000000Z", "2020-01-02T03:04:05.123456789Z", "2021-01-01T00:00:00.000000000Z"];
    let line = |(nth, bytes): (usize, usize)| {
        let (number, payload) = (format!("1.{nth}"), "x".repeat(bytes));
        format!("{}\n", json!({ "number": number, "payload": payload, "encoding": "utf-8", "time": times[nth] }))
    };
    let lines: String = [1, 2, 1500].into_iter().enumerate().map(line).collect();
    server.run_with(&["append", "a", "--input", "json"], lines.as_bytes());
    lines
}

#[test]
fn times_are_printed_when_asked_for_and_taken_back() {
    let Some((server, _folder)) = cluster() else { return };
    let lines = fill(&server);
    assert_eq!(server.run(&["read", "a", "--json", "--text", "--times"]), lines);
    assert_eq!(server.run(&["read", "a", "1.1", "--times", "--numbers"]), "1.1\t2020-01-02T03:04:05.123Z\txx\n");
    assert_eq!(server.run(&["read", "a", "1.1", "--json"]), "{\"number\":\"1.1\",\"payload\":\"eHg=\"}\n");

    let before = Timestamp::now();
    server.run_with(&["append", "b"], b"plain\n");
    server.run_with(&["append", "b", "--input", "json"], br#"{"number":"1.0","payload":"","time":null}"#);
    let printed = json_lines(&server.run(&["tail", "b", "--json", "--times"]));
    let times: Vec<Timestamp> = printed.iter().map(|line| line["time"].as_str().unwrap().parse().unwrap()).collect();
    assert!([before, times[0], times[1], Timestamp::now()].is_sorted(), "{times:?}");

    let early = br#"{"number":"1.0","payload":"","time":"1969-12-31T23:59:59Z"}"#;
    let says = server.fails(&["append", "b", "--input", "json"], early, 1);
    assert!(says.contains("line 1") && says.contains("1970 to 2554"), "{says}");
}

#[test]
fn info_says_what_a_color_holds() {
    let Some((server, _folder)) = cluster() else { return };
    server.run(&["color", "create", "a", "--max-bytes", "1G"]);
    let told = |names: &[&str]| {
        let info = json_lines(&server.run(&["info", "a", "--json"])).remove(0);
        names.iter().map(|name| info[name].clone()).collect::<Value>()
    };
    assert_eq!(told(&["count", "bytes", "first", "last_time", "tail"]), json!([0, 0, null, null, "1.0"]));
    assert!(server.run(&["info", "a"]).contains("\nfirst      none\n"));
    fill(&server);
    server.run(&["trim", "a", "1.0"]);
    assert_eq!(told(&["count", "bytes", "first", "last", "tail"]), json!([2, 1502, "1.1", "1.2", "1.3"]));
    assert_eq!(told(&["first_time", "max_bytes"]), json!(["2020-01-02T03:04:05.123456789Z", 1 << 30]));
    let info = server.run(&["info", "a"]);
    let start = "color      a\nrecords    2\nbytes      1502 (1.47 KiB)\nfirst      1.1 at 2020-01-02T03:04:05.123Z (";
    assert!(info.starts_with(start) && info.contains("days ago)\nnext       1.3\n"), "{info}");
    assert!(server.fails(&["info", "typo"], b"", 1).contains("there is no color"));
}

#[test]
fn a_color_with_records_is_deleted_only_with_a_yes() {
    let Some((server, _folder)) = cluster() else { return };
    server.run(&["color", "create", "empty"]);
    assert_eq!(server.run(&["color", "delete", "empty"]), "deleted empty\n");
    assert!(server.fails(&["color", "delete", "empty", "--yes"], b"", 1).contains("there is no color"));

    server.run_with(&["append", "a"], b"old\n");
    assert!(server.fails(&["color", "delete", "a"], b"y\n", 1).contains("add --yes"));
    assert_eq!(server.run(&["tail", "a", "--cursor", "x"]), "old\n");
    let mut follower = Running::start(server.command(&["tail", "a", "--follow"]));
    assert_eq!(follower.line(), "old");
    server.run(&["color", "delete", "a", "--yes"]);
    follower.says("deleted");
    assert_eq!(server.run(&["colors"]), "");
    server.run_with(&["append", "a"], b"new\n");
    assert_eq!(server.run(&["tail", "a", "--cursor", "x"]), "new\n");

    for (answer, outcome) in [("\n", "nothing was deleted"), ("Y\n", "deleted a")] {
        let Some(mut delete) = on_terminal(&server, "flexlog color delete a") else { return };
        shows(&mut delete, "[y/N]");
        delete.input.as_mut().unwrap().write_all(answer.as_bytes()).unwrap();
        let shown = screen(delete);
        assert!(shown.contains(outcome), "{shown}");
    }
    assert_eq!(server.run(&["colors"]), "");
}
