//! Compaction by key, through the command, HTTP and the Rust client.

use std::time::Duration;

use flexlog_client::{Client, ColorSpec, Compaction, ReadOutcome, SeqNum, Tag};
use flexlog_testkit::wait::{eventually, until};
use flexlog_testkit::{Server, free_addresses, http, json_lines, memory_folder, text};

#[test]
fn a_kafka_topic_is_compacted_by_its_keys_by_default() {
    let folder = memory_folder();
    let address = free_addresses(1).remove(0);
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--http", &address]);
    server.run(&["color", "create", "t", "--label", "kafka.id=1"]);
    assert!(server.run(&["color", "set", "t", "--compact"]).contains("by the header kafka.key"));
    for (body, header) in [(r#"{"compaction":{"key_header":"key"}}"#, "key"), (r#"{"compaction":{}}"#, "kafka.key")] {
        let color = text(&http::request(&address, "PATCH /v1/colors/t", "", body.as_bytes()).unwrap().body);
        assert!(color.contains(&format!("key_header={header},tombstone_header=kafka.null")), "{color}");
    }
}

#[test]
fn the_command_and_http_set_a_policy_and_the_last_values_stay() {
    let folder = memory_folder();
    let address = free_addresses(1).remove(0);
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--http", &address]);
    let send = |line, body: &str| text(&http::request(&address, line, "", body.as_bytes()).unwrap().body);
    let info = || json_lines(&server.run(&["info", "users", "--json"])).remove(0);

    send("PUT /v1/colors/users", r#"{"compaction":{"key_header":"id"}}"#);
    assert!(send("PUT /v1/colors/users", r#"{"compaction":{}}"#).contains("color_exists"));
    assert!(send("PATCH /v1/colors/users", r#"{"compaction":{"dirty_percent":101}}"#).contains("0 to 100"));
    server.run(&["color", "create", "users", "--compact"]);
    assert!(server.fails(&["color", "create", "users", "--no-compact"], b"", 1).contains("another compaction"));
    assert!(server.fails(&["color", "create", "b", "--label", "flexlog.compaction=on"], b"", 1).contains("key_header"));
    let set = server.run(&["color", "set", "users", "--compact", "--max-lag", "0", "--delete-retention", "0"]);
    assert!(set.contains("compacted by the header id"), "{set}");
    assert_eq!(info()["compaction"]["max_lag_ms"], 0);

    assert!(server.fails(&["append", "users", "--key-separator=:"], b"ada\n", 1).contains("KEY:VALUE"));
    for (option, lines) in [
        ("--key-separator=:", "ada:1\nbob:2\nada:3:4\n"),
        ("--tombstones", "bob\n"),
        ("--quiet", "no key\n"),
        ("--record-key=eve", "5\n6\n"),
    ] {
        assert!(server.run_with(&["append", "users", option], lines.as_bytes()).status.success());
    }
    until("only the last values stay", || info()["count"] == 3);
    assert_eq!(server.run(&["read", "users"]), "3:4\nno key\n6\n");
    send("PATCH /v1/colors/users", r#"{"compaction":null}"#);
    assert!(info()["compaction"].is_null());
}

#[tokio::test]
async fn a_tag_pins_its_last_record_and_a_slow_reader_learns_of_a_removed_tombstone() {
    let folder = memory_folder();
    let server = Server::start(folder.path());
    let client = Client::connect(&server.address).await.unwrap();
    let mut policy = Compaction::default();
    policy.max_lag = Some(Duration::ZERO);
    policy.delete_retention = Duration::ZERO;
    let log = client.log(&client.ensure_color(ColorSpec::new("users").compaction(&policy)).await.unwrap()).unwrap();
    assert_eq!(log.compaction().await.unwrap().as_ref(), Some(&policy));
    let before = log.tombstone_horizon().await.unwrap();

    let tag = Tag::new("writer").unwrap();
    let value = |key: &str| policy.record(key, Some("x".into())).unwrap();
    let tombstone = |key: &str| policy.record(key, None).unwrap();
    let records = [value("a").with_tag(tag.clone()).unwrap(), tombstone("a"), value("b"), tombstone("b"), value("c")];
    let numbers = log.append_batch(records).await.unwrap();
    let is_hole = async |at: u32| log.read(numbers.start.plus(at).unwrap()).await.unwrap() == ReadOutcome::Hole;
    eventually("the tombstone of b is gone", async || is_hole(3).await).await;
    assert_eq!(log.stats().await.unwrap().count, 3);
    let after = log.tombstone_horizon().await.unwrap();
    assert!(after.has_overtaken(before, numbers.start));
    assert!(!after.has_overtaken(before, numbers.end) && !after.has_overtaken(after, SeqNum::MIN));

    log.release_tags([tag], numbers.start).await.unwrap();
    eventually("the tombstone of a is gone", async || is_hole(1).await).await;
    assert!(is_hole(0).await);
    assert_eq!(log.tail().await.unwrap(), numbers.end);
}
