//! Several colors, cursors, and a cluster that goes away under a follower.

use flexlog_testkit::{On, Server, folder, free_addresses, json_lines};
use serde_json::json;

use super::{Running, cluster};

#[test]
fn several_colors_are_told_apart_and_one_is_not_labelled() {
    let Some((server, _folder)) = cluster() else { return };
    server.run_with(&["append", "a"], b"a1\na2\na3\n");
    server.run_with(&["append", "b c", "--tag", "t"], b"b1\n");
    assert_eq!(server.run(&["tail", "a", "-n", "2"]), "a2\na3\n");
    assert_eq!(server.run(&["tail", "a", "--last", "1", "--json"]), "{\"number\":\"1.2\",\"payload\":\"YTM=\"}\n");
    assert_eq!(server.run(&["tail", "a", "--raw"]), "a1a2a3");
    assert_eq!(server.run(&["tail", "b c", "a", "--last", "2"]), "b c\tb1\na\ta2\na\ta3\n");
    assert_eq!(server.run(&["tail", "a", "a", "--after", "1.1", "--numbers"]), "a\t1.2\ta3\n");
    assert_eq!(server.run(&["tail", "a", "b c", "--tag", "t"]), "b c\tb1\n");
    assert_eq!(server.run(&["read", "a", "--after", "1.1", "--names"]), "a\ta3\n");
    server.run(&["trim", "a", "1.1"]);
    let expected = [
        json!({ "color": "a", "trimmed": "1.1" }),
        json!({ "color": "a", "number": "1.2", "payload": "a3", "encoding": "utf-8" }),
        json!({ "color": "b c", "number": "1.0", "payload": "b1", "tags": ["t"], "encoding": "utf-8" }),
    ];
    assert_eq!(json_lines(&server.run(&["tail", "a", "b c", "--from", "0.0", "--json", "--text"])), expected);

    let typo = flexlog_testkit::run(server.command(&["tail", "a", "typo"]), b"");
    assert_eq!((typo.status.code(), typo.stdout.as_slice()), (Some(1), &b""[..]), "{typo:?}");
    assert!(server.fails(&["tail", "a", "b c", "--raw"], b"", 2).contains("name one"));
    let many = [&["tail", "--follow"][..], &["a"; 257]].concat();
    assert!(server.fails(&many, b"", 2).contains("256 colors at most"));
}

#[test]
fn several_colors_are_followed_through_a_restart() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let address = free_addresses(1).remove(0);
    let start = || Server::start_at(folder.path(), &address, &["--shards", "2", "--replicas", "1"]);
    let server = start();
    server.run(&["color", "create", "a", "--owner", "root"]);
    server.run(&["color", "create", "b", "--owner", "shard-2"]);
    server.run_with(&["append", "a"], b"before\n");
    let mut tail = Running::start(server.command(&["tail", "a", "b", "--follow"]));
    assert_eq!(tail.line(), "a\tbefore");
    for color in ["b", "a", "b"] {
        server.run_with(&["append", color], b"live\n");
        assert_eq!(tail.line(), format!("{color}\tlive"));
    }
    server.kill();
    tail.says(&format!("the cluster at {address} does not answer"));
    let server = start();
    server.run_with(&["append", "b"], b"after\n");
    assert_eq!(tail.line(), "b\tafter");
    tail.says("answers again");
}

#[test]
fn a_cursor_goes_on_where_the_last_run_stopped() {
    let Some((server, _folder)) = cluster() else { return };
    let lines: String = (0..12).map(|n| format!("{n}\n")).collect();
    server.run_with(&["append", "a"], lines.as_bytes());
    server.run_with(&["append", "b"], b"b\n");
    let tail = |more: &[&str]| server.run(&[&["tail", "a", "--cursor"], more].concat());
    assert_eq!((tail(&["x"]), tail(&["x"])), (lines, String::new()));
    assert_eq!(tail(&["y", "--last", "1"]), "11\n");
    server.run_with(&["append", "a"], b"12\n13\n");
    assert_eq!(tail(&["y", "--last", "1"]), "12\n13\n", "--last is for a new cursor");
    assert_eq!(tail(&["x", "b"]), "a\t12\na\t13\nb\tb\n");
    assert_eq!(tail(&["x", "--after", "1.12"]), "13\n");

    // A follower saves by itself: each save is a record of the color that keeps the cursors.
    let mut saves = Running::start(server.command(&["tail", "a.cursors", "--tag", "x", "-n", "1", "-f", "--json"]));
    saves.line();
    let mut follower = Running::start(server.command(&["tail", "a", "--cursor", "x", "--follow"]));
    server.run_with(&["append", "a"], b"14\n");
    assert_eq!(follower.line(), "14");
    saves.line();
    assert_eq!(tail(&["x"]), "");
    // Another consumer moves it, and the follower is told.
    assert_eq!(tail(&["x", "--from", "1.20"]), "");
    server.run_with(&["append", "a"], b"15\n");
    follower.says("another consumer has taken over cursor 'x'");
    assert_eq!(follower.child.wait().unwrap().code(), Some(1));
}
