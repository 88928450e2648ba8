//! Headers and many tags, with the command and the Rust client.

use flexlog_client::{AppendError, Client, ReadOutcome, Record, RecordError, Tag};
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TAG_BYTES, MAX_TAGS, MAX_TOKEN_BYTES};
use flexlog_testkit::{On, Server, folder, json_lines};
use serde_json::json;

#[test]
fn the_command_prints_headers_and_takes_them_back() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    server.run_with(&["append", "a", "--header", "k=1", "--header", "k=a=b", "--header", "e="], b"one\n");
    let null = json!({ "number": "1.0", "payload": "", "headers": [{ "name": "n", "value": null }] });
    server.run_with(&["append", "a", "--input", "json", "--header", "k=2"], null.to_string().as_bytes());
    server.run_with(&["append", "a"], b"three\n");
    let header = |name, value: Option<&str>| json!({ "name": name, "value": value });
    let lines = json_lines(&server.run(&["tail", "a", "--json", "--text"]));
    assert_eq!(lines[0]["headers"], json!([header("k", Some("1")), header("k", Some("a=b")), header("e", Some(""))]));
    assert_eq!(lines[1]["headers"], json!([header("n", None), header("k", Some("2"))]));
    assert_eq!(lines[2].get("headers"), None);
    let printed = server.run(&["read", "a", "--json"]);
    server.run_with(&["append", "b", "--input", "json"], printed.as_bytes());
    assert_eq!(server.run(&["read", "b", "--json"]), printed);
    assert_eq!(server.run(&["read", "b"]), "one\n\nthree\n");
    assert_eq!(json_lines(&server.run(&["info", "b", "--json"]))[0]["bytes"], 8 + 5 * 9 + 5);
    assert!(server.fails(&["append", "a", "--header", "k"], b"x\n", 2).contains("NAME=VALUE"));
    let said = server.fails(&["append", "a", "--raw", "--header", "k=v"], &vec![0; (1 << 20) - 9], 1);
    assert!(said.contains("1048577 bytes"), "{said}");
}

#[test]
fn short_lines_with_large_headers_are_grouped_within_the_limit_of_an_append() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let lines = "x\n".repeat(64);
    server.run_with(&["append", "a", "--header", &format!("k={}", "v".repeat(100_000))], lines.as_bytes());
    assert_eq!(server.run(&["read", "a"]), lines);
}

#[test]
fn the_command_gives_a_record_up_to_64_tags() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let tags: Vec<String> = (0..=MAX_TAGS).map(|nth| format!("--tag={nth}")).collect();
    let words: Vec<&str> = ["append", "a"].into_iter().chain(tags.iter().map(String::as_str)).collect();
    assert!(server.fails(&words, b"no\n", 1).contains("65 tags, the limit is 64"));
    server.run_with(&words[..words.len() - 1], b"yes\n");
    assert_eq!(server.run(&["read", "a", "--tag", "63"]), "yes\n");
}

/// A store keeps each tag twice, so these appends take the most space.
#[tokio::test]
async fn the_largest_appends_of_many_tags_fit_the_smallest_segment() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &["--segment", "8MiB", "--replicas", "1"]);
    let log = Client::connect(&server.address).await.unwrap().color("a").await.unwrap();
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap();
    for count in [11, 12, MAX_TAGS] {
        let tags = (0..count).map(|nth| Tag::new(vec![nth as u8; MAX_TAG_BYTES]).unwrap()).collect();
        let record = Record::with_tags("", tags).unwrap().with_trace_context(trace);
        let mut records = vec![record.clone(); MAX_RECORDS_PER_TOKEN.min(MAX_TOKEN_BYTES / record.encoded_len())];
        let numbers = log.append_batch(records.clone()).await.unwrap();
        assert_eq!(log.read(numbers.end.below().unwrap()).await, Ok(ReadOutcome::Record(record.clone())));
        records.push(record);
        let error = log.append_batch(records).await.unwrap_err();
        let AppendError::Invalid { source, .. } = error else { panic!("{error}") };
        assert!(matches!(source, RecordError::AppendTooLarge { .. } | RecordError::RecordCount { .. }), "{source}");
    }
}

#[tokio::test]
async fn writers_and_atomic_appends_keep_headers() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let record = Record::new("x").unwrap().with_headers([("k", Some("v"))]).unwrap();
    // Each is the first append of its client, which then checks the cluster's version.
    let client = Client::connect(&server.address).await.unwrap();
    let logs = [client.color("a").await.unwrap(), client.color("b").await.unwrap()];
    let numbers = client.append_atomic(logs.iter().map(|log| (log, vec![record.clone()]))).await.unwrap();
    assert_eq!(logs[1].read(numbers[1].start).await, Ok(ReadOutcome::Record(record.clone())));

    let log = Client::connect(&server.address).await.unwrap().color("a").await.unwrap();
    let tag = Tag::new("writer").unwrap();
    let mut writer = log.tag(tag.clone()).writer(None).await.unwrap();
    writer.submit_record(record.clone()).await.unwrap();
    let number = writer.flush().await.unwrap().unwrap();
    assert_eq!(log.read(number).await, Ok(ReadOutcome::Record(record.with_tag(tag).unwrap())));
}
