//! Tags that lose their slots while their records stay.

use std::time::Duration;

use flexlog_client::{Client, Log, ReadOutcome, Record, SeqNum, Tag};
use flexlog_server::embedded::up;
use flexlog_server::options::Options;
use flexlog_testkit::ages::make_old;
use flexlog_testkit::wait::eventually;
use flexlog_testkit::{Server, free_addresses, http, json_lines, memory_folder, text};

use super::append;

/// Appends one record for each tag, and returns the last number.
async fn append_tagged(log: &Log, tags: &[Tag]) -> SeqNum {
    let records: Vec<_> = tags.iter().map(|tag| Record::with_tags("x", vec![tag.clone()]).unwrap()).collect();
    log.submit_batch(records).await.unwrap().await.unwrap().plus(tags.len() as u32 - 1).unwrap()
}

fn tags(prefix: &str, count: usize) -> Vec<Tag> {
    (0..count).map(|at| Tag::new(format!("{prefix}{at}")).unwrap()).collect()
}

#[tokio::test]
async fn released_tags_keep_their_records_across_a_restart_and_a_restore() {
    let folder = memory_folder();
    let server = Server::start(&folder.path().join("first"));
    let log = Client::connect(&server.address).await.unwrap().color("orders").await.unwrap();
    let all = tags("t", 3000);
    let upto = append_tagged(&log, &all).await;
    append_tagged(&log, &all[..1]).await;
    let backups = folder.path().join("backups").display().to_string();
    server.run(&["backup", &backups]);
    assert!(log.release_tags(all.clone(), SeqNum::MAX).await.is_err());
    log.release_tags(all, upto).await.unwrap();

    // It reuses the first backup's records.
    server.run(&["backup", &backups]);
    server.terminate();
    for name in ["first", "restored"] {
        let server = Server::start(&folder.path().join(name));
        if name == "restored" {
            server.run(&["restore", &backups]);
        }
        assert_eq!(json_lines(&server.run(&["info", "orders", "--json"]))[0]["tags"], 1, "t0 has a later record");
        append(&server, "again", &["--tag", "t1", "--if-none", "t1"]);
        server.run(&["trim", "orders", &upto.to_string(), "--tag", "t2"]);
        let read = |tag| server.run(&["read", "orders", "--tag", tag]);
        assert_eq!(["t1", "t2", "t2999"].map(read), ["x\nagain\n", "", "x\n"], "{name}");

        let log = Client::connect(&server.address).await.unwrap().color("orders").await.unwrap();
        let tagged = log.tag(Tag::new("t3").unwrap());
        let last = tagged.last().await.unwrap().map(|(number, _)| number);
        tagged.append_after(Some(upto), "wrong").await.unwrap_err();
        tagged.append_after(last, "next").await.unwrap();
        tagged.append_after(last, "stale").await.unwrap_err();
    }
}

#[tokio::test]
async fn only_the_keys_of_a_color_with_a_lifetime_expire() {
    let folder = memory_folder();
    let options = Options::new(folder.path());
    let cluster = up::builder(options).start().unwrap();
    let client = Client::builder().connect_with(cluster.ready().connector.clone()).await.unwrap();
    let keys = tags("idempotency-key:", 3000);
    for (name, lifetime) in [("without", None), ("long", Some(Duration::from_secs(3600)))] {
        let log = client.color(name).await.unwrap();
        log.set_key_lifetime(lifetime).await.unwrap();
        assert_eq!(log.key_lifetime().await.unwrap(), lifetime);
        append_tagged(&log, &keys[..10]).await;
    }
    let log = client.color("short").await.unwrap();
    append_tagged(&log, &[tags("idempotency-key:kafka:", 1), tags("plain", 1), keys.clone()].concat()).await;
    log.set_key_lifetime(Some(Duration::from_secs(1))).await.unwrap();
    eventually("the keys are released", async || log.tags_in_use().await.unwrap() <= 22).await;
    assert_eq!(log.tags_in_use().await.unwrap(), 22);
    assert!(log.tag(keys[0].clone()).last().await.unwrap().is_some());
}

#[tokio::test]
async fn an_expired_key_holds_no_record_whichever_of_trim_and_expiry_comes_first() {
    let folder = memory_folder();
    let options = Options::new(folder.path());
    let cluster = up::builder(options).start().unwrap();
    let client = Client::builder().connect_with(cluster.ready().connector.clone()).await.unwrap();
    let [ann, bob] = ["ann", "bob"].map(|name| Tag::new(name).unwrap());
    for is_trimmed_first in [true, false] {
        let log = client.color(&format!("carts-{is_trimmed_first}")).await.unwrap();
        let mut numbers = Vec::new();
        for (key, own) in tags("idempotency-key:", 4).into_iter().zip([None, Some(&bob), Some(&ann), Some(&ann)]) {
            let record = Record::with_tags("x", own.cloned().into_iter().chain([key]).collect()).unwrap();
            numbers.push(log.submit_batch(vec![record]).await.unwrap().await.unwrap());
        }
        let count = async || log.stats().await.unwrap().count;
        if is_trimmed_first {
            log.tag(ann.clone()).trim(numbers[3]).await.unwrap();
            assert_eq!(count().await, 4, "a retry needs its records");
        }
        log.set_key_lifetime(Some(Duration::from_secs(1))).await.unwrap();
        if !is_trimmed_first {
            let last_key = tags("idempotency-key:", 4).remove(3);
            eventually("the keys expire", async || log.has_tag_slot(last_key.clone()).await == Some(false)).await;
            log.tag(ann.clone()).trim(numbers[3]).await.unwrap();
        }
        eventually("the trimmed records go", async || count().await == 2).await;
        for (nth, number) in numbers.into_iter().enumerate() {
            assert_eq!(matches!(log.read(number).await.unwrap(), ReadOutcome::Record(_)), nth < 2);
        }
    }
}

#[test]
fn a_released_key_can_be_used_and_retried_again() {
    let folder = memory_folder();
    let address = free_addresses(1).remove(0);
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--http", &address]);
    let send = |line, headers, body: &str| {
        let response = http::request(&address, line, headers, body.as_bytes()).unwrap();
        json_lines(&text(&response.body)).remove(0)
    };
    let lifetime = || json_lines(&server.run(&["info", "a", "--json"]))[0]["key_lifetime_secs"].as_u64();
    assert_eq!(send("PUT /v1/colors/a", "", r#"{"key_lifetime_secs":600}"#)["key_lifetime_secs"], 600);
    assert!(server.run(&["color", "set", "a", "--key-lifetime", "2h"]).contains("idempotency keys 2h"));
    assert_eq!(lifetime(), Some(7200));
    send("PATCH /v1/colors/a", "", r#"{"key_lifetime_secs":null}"#);
    assert_eq!(lifetime(), None);

    for body in ["same", "same", "other"] {
        let post = || send("POST /v1/colors/a/records", "idempotency-key: k\r\n", body);
        let first = post();
        assert_eq!(post(), first);
        server.run(&["forget", "a", "idempotency-key:5cbcb0cee824b91866cd67f57a6643dd", "--keep-records"]);
    }
    assert_eq!(server.run(&["read", "a"]), "same\nsame\nother\n");

    let post = || send("POST /v1/colors/a/records?tag=t&if_none=t", "idempotency-key: k\r\n", "once");
    let first = post();
    assert_eq!(post(), first);
    server.run(&["forget", "a", "idempotency-key:5cbcb0cee824b91866cd67f57a6643dd", "--keep-records"]);
    assert_eq!(post()["code"], "condition_failed");
}

#[tokio::test]
async fn a_crowded_shard_warns_and_releases_the_producers_that_were_idle_for_a_day() {
    let folder = memory_folder();
    let data = folder.path().join("data");
    let start = || Server::start_at(&data, "127.0.0.1:0", &["--tag-memory", "1MiB"]);
    let topic = async |server: &Server| Client::connect(&server.address).await.unwrap().color("t").await.unwrap();
    let server = start();
    let log = topic(&server).await;
    append_tagged(&log, &tags("idempotency-key:kafka:", 2100)).await;
    append_tagged(&log, &tags("idempotency-key:", 2100)).await;
    let status = server.run(&["status", "--check"]);
    assert!(status.contains("color 't' has 4200") && status.contains("4200 of 8192 tags"), "{status}");
    make_old(&Client::connect(&server.address).await.unwrap(), "t", Duration::from_hours(25)).await;
    server.terminate();

    let server = start();
    let log = topic(&server).await;
    append_tagged(&log, &tags("idempotency-key:kafka:", 1)).await;
    eventually("the idle producers are released", async || log.tags_in_use().await.unwrap() == 2101).await;
    assert!(!server.run(&["status"]).contains("color 't'"));
}

#[tokio::test]
async fn a_trimmed_producer_keeps_its_slots_while_it_may_retry() {
    let folder = memory_folder();
    let data = folder.path().join("data");
    for producer in ["idempotency-key:kafka:1", "idempotency-key:kafka:2"] {
        let server = Server::start_at(&data, "127.0.0.1:0", &[]);
        let log = Client::connect(&server.address).await.unwrap().color("t").await.unwrap();
        append_tagged(
            &log,
            &[tags(producer, 1), tags(&format!("{producer}0/"), 5), tags("idempotency-key:", 1)].concat(),
        )
        .await;
        log.trim(log.tail().await.unwrap().below().unwrap()).await.unwrap();
        eventually("only the latest producer has slots", async || log.tags_in_use().await.unwrap() == 2).await;
        make_old(&Client::connect(&server.address).await.unwrap(), "t", Duration::from_secs(1000)).await;
        server.terminate();
    }
}
