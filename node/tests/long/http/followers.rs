//! Followers of missing colors and quiet tags, and their share of a port.

use std::io::{Read, Write};
use std::net::TcpStream;

use flexlog_testkit::text;

use super::{Node, place, until};

#[test]
fn a_follower_may_wait_for_its_color() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let path = "/v1/colors/a/follow?wait=true";
    let mut follower = node.follow(path);
    follower.await_id("0.0");
    node.get("/v1/colors/a").problem("no_such_color");
    node.header("Last-Event-ID: 1.0").get(path).problem("no_such_color");
    node.post("/v1/colors/a/lines", "one\ntwo").ok();
    node.header("Last-Event-ID: 1.2").get(path).problem("beyond_tail");
    let reconnected = node.header("Last-Event-ID: 0.0").follow(path);
    for events in [follower, reconnected] {
        let records = events.filter(|(name, _)| name != "caught-up").map(|(_, record)| record["data"].clone());
        assert_eq!(records.take(2).collect::<Vec<_>>(), ["one", "two"]);
    }
}

#[test]
fn records_larger_than_the_window_arrive_from_several_shards() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &["--shards", "2"]);
    node.send("PUT", "/v1/colors/a", r#"{"width":2}"#).ok();
    // Enough for the window to grow on the way.
    let sizes = [1, 1 << 20, 7000, 7000, 70_000, 15_000, 1 << 20, 1].repeat(3);
    sizes.iter().for_each(|size| _ = node.post("/v1/colors/a/records", "x".repeat(*size)).ok());
    assert!(node.follow("/v1/colors/a/follow?from=0.0").next_ones(sizes.len()).iter().map(String::len).eq(sizes));
}

#[test]
fn a_trim_of_other_tags_does_not_concern_a_follower_that_reconnects() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let path = "/v1/colors/a/follow?tag=quiet&last=1";
    node.post("/v1/colors/a/records?tag=quiet", "first").ok();
    let mut follower = node.follow(path);
    assert_eq!(follower.next_ones(2), ["first", "caught-up"]);
    node.post("/v1/colors/a/lines?tag=busy", "x\n".repeat(10)).ok();
    node.stop();
    follower.await_id("1.10");

    let node = Node::up(folder.path(), &[]);
    node.post("/v1/colors/a/trim?upto=1.10", "").ok();
    node.post("/v1/colors/a/records?tag=quiet", "second").ok();
    assert_eq!(node.header("Last-Event-ID: 1.10").follow(path).next_ones(2), ["second", "caught-up"]);
}

#[test]
fn the_tokens_of_a_principal_share_its_followers() {
    let Some(folder) = place() else { return };
    // With so few files, the port has its least number of followers.
    let (inner, mut command) = (super::up(folder.path(), &[]), std::process::Command::new("prlimit"));
    command.arg("--nofile=1200").arg(inner.get_program()).args(inner.get_args()).env("FLEXLOG_SHARDS", "1");
    command.env_remove("FLEXLOG_HTTP");
    let node = Node::spawn(command).unwrap();
    node.post("/v1/colors/a/records", "x").ok();
    let admin = node.run(&["rights", "enable"]);
    let path_for = |principal| {
        node.run(&["role", "grant", principal, "read", "a", "--token", admin.trim()]);
        let token = node.run(&["token", "create", principal, "--token", admin.trim()]);
        format!("/v1/colors/a/follow?access_token={}", token.trim())
    };
    let path = path_for("greedy");
    let follow = |_| {
        let mut stream = TcpStream::connect(node.authority()).unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).unwrap();
        stream.read_exact(&mut [0]).unwrap();
        stream
    };
    let streams: Vec<_> = (0..250).map(follow).collect();
    node.get(&path_for("greedy")).problem("over_limit");
    assert_eq!(node.follow(&path_for("modest")).next_ones(1), ["caught-up"]);
    node.get(&path.replace("follow", "records")).problem("bad_request");
    node.get("/v1/colors/a/follow?access_token=wrong").problem("unauthenticated");

    let scrape = || text(&node.header(&format!("Authorization: Bearer {}", admin.trim())).get("/metrics").body);
    until(|| scrape().contains("flexlog_http_followers 250\n"));
    drop(streams);
    until(|| scrape().contains("flexlog_http_followers 0\n"));
}
