//! Compaction by key, through the command, HTTP and the Rust client.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use flexlog_client::{Client, ColorSpec, Compaction, Event, FeedOptions, ReadOutcome, SeqNum, Tag};
use flexlog_testkit::wait::{eventually, until};
use flexlog_testkit::{Server, free_addresses, http, json_lines, memory_folder, text};
use futures::FutureExt as _;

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

#[tokio::test]
async fn readers_that_compaction_overtakes_get_all_keys_or_fail() {
    // The table exceeds the window of a subscription.
    const KEYS: usize = 100;
    let folder = memory_folder();
    let address = free_addresses(1).remove(0);
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--http", &address, "--replicas", "1"]);
    server.run(&["color", "create", "t", "--compact", "--max-lag", "0"]);
    let log = Client::connect(&server.address).await.unwrap().color("t").await.unwrap();
    let tag = Tag::new("all").unwrap();
    let put = async |key: usize| {
        let record =
            Compaction::default().record(key.to_string(), Some(format!("{key:02}{}", " ".repeat(99_997)).into()));
        log.append_record(record.unwrap().with_tag(tag.clone()).unwrap()).await.unwrap()
    };
    let replace = async |key| {
        put(key).await;
        eventually("the old value is gone", async || log.stats().await.unwrap().count == KEYS as u64).await;
    };
    // Returns a function that lets the stalled command finish.
    let stall = |line: &str| {
        let mut command = server.command(&Vec::from_iter(line.split(' ')));
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut first = [0; 2];
        child.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
        move || {
            let output = child.wait_with_output().unwrap();
            let keys =
                Vec::from_iter([&first[..], &output.stdout].concat().chunks(100_000).map(|line| text(&line[..2])));
            if output.status.success() { Ok(keys) } else { Err(text(&output.stderr)) }
        }
    };
    for key in 0..KEYS {
        put(key).await;
    }

    // The second time, the table already has a gap.
    for (key, to) in [(98, "read t --to 1.99"), (97, "read t --to 1.100")] {
        let commands = ["read t", "read t --tag all", &format!("tail t --cursor c{key}")].map(&stall);
        let bounded = stall(to);
        let mut feed = log.feed(FeedOptions::from(SeqNum::MIN)).await.unwrap();
        replace(key).await;
        for finish in commands {
            assert_eq!(BTreeSet::from_iter(finish().unwrap()).len(), KEYS);
        }
        assert!(bounded().unwrap_err().contains("was compacted while it was read"));
        let mut keys = BTreeSet::new();
        loop {
            // Cancelling must not delay it.
            match feed.next().now_or_never().transpose().unwrap() {
                Some(Event::Record { record, .. }) => _ = keys.insert(record.payload()[..2].to_vec()),
                Some(_) => break,
                None => tokio::task::yield_now().await,
            }
        }
        assert_eq!(keys.len(), KEYS);
    }

    // A read that has missed nothing keeps its end, and old gaps fail no range.
    let finish = stall("read t");
    replace(0).await;
    assert_eq!(finish().unwrap().len(), KEYS);
    assert_eq!(stall("read t --from 1.95 --to 1.99")().unwrap(), ["95", "96", "99"]);
    for (query, is_replaced) in
        [("from=1.96&to=1.99", true), ("last=2&to=1.99", true), ("from=1.3&to=1.4", false), ("from=1.98", false)]
    {
        let page = http::request(&address, &format!("GET /v1/colors/t/records?{query}"), "", b"").unwrap();
        assert_eq!(text(&page.body).contains(r#""replaced":true"#), is_replaced, "{query}");
    }

    // A trim takes the extents of the removed records away.
    let (finish, tail) = (stall("read t --skip-trimmed"), log.tail().await.unwrap());
    replace(96).await;
    log.trim(tail.below().unwrap()).await.unwrap();
    assert!(finish().unwrap().contains(&"96".to_owned()));
}

#[test]
fn options_for_keys_skip_blank_lines_and_use_the_keys_of_records() {
    let folder = memory_folder();
    let server = Server::start(folder.path());
    server.run(&["color", "create", "t", "--label", "kafka.id=1"]);
    assert!(server.run_with(&["append", "t", "--key-separator=:"], b"a:1\n\nb:2\n\n").status.success());
    let first = server.run(&["read", "t", "--json", "--limit", "1"]);
    assert!(first.contains("kafka.key"), "{first}");
    assert!(server.run_with(&["append", "t", "--tombstones"], b"\na\n \n").status.success());
    assert!(server.run_with(&["append", "t", "--tombstones", "--input=json"], first.as_bytes()).status.success());
    let records = json_lines(&server.run(&["read", "t", "--json"]));
    assert_eq!((records.len(), &records[3]["headers"]), (4, &records[2]["headers"]));
    assert_eq!(records[3]["payload"], "");
    assert!(server.fails(&["append", "u", "--tombstones", "--input=json"], first.as_bytes(), 1).contains("has no key"));
}

#[test]
fn a_bound_on_size_keeps_quiet_keys_in_a_burst_and_still_holds() {
    let folder = memory_folder();
    let server = Server::start(folder.path());
    let append = |color: &str, keys: &[String]| {
        let lines: String = keys.iter().map(|key| format!("{key}={}\n", "x".repeat(10_000))).collect();
        assert!(server.run_with(&["append", color, "--key-separator=="], lines.as_bytes()).status.success());
    };
    let keys = |prefix: &str, count: usize| Vec::from_iter((0..count).map(|nth| format!("{prefix}{nth}")));
    let count = |color: &str| json_lines(&server.run(&["info", color, "--json"]))[0]["count"].as_u64().unwrap();
    for (color, burst) in [("busy", vec!["hot".to_owned(); 300]), ("growing", keys("new", 300))] {
        server.run(&["color", "create", color, "--compact", "--max-bytes", "600kB", "--min-lag", "2s"]);
        append(color, &keys("quiet", 20));
        append(color, &burst);
    }
    until("the bound holds", || count("growing") <= 62);
    until("the burst is compacted", || count("busy") <= 21);
    assert_eq!(count("busy"), 21);
}

#[test]
fn a_retention_on_the_state_of_functions_must_be_forced() {
    let folder = memory_folder();
    let address = free_addresses(1).remove(0);
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--http", &address]);
    for (verb, method) in [("create", "PUT"), ("set", "PATCH")] {
        let words = ["color", verb, "a.functions-state", "--max-age", "7d", "--force"];
        assert!(server.fails(&words[..5], b"", 1).contains("--force"));
        server.run(&words);
        for (query, expected) in [("", "add ?force=true"), ("?force=true", r#""max_bytes":9"#)] {
            let line = format!("{method} /v1/colors/b.functions-state{query}");
            assert!(text(&http::request(&address, &line, "", br#"{"max_bytes":9}"#).unwrap().body).contains(expected));
        }
    }
    server.run(&["color", "set", "a.functions-state", "--max-age", "none"]);
}
