//! Restores of many colors, with the longest names and the most labels.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::process::Stdio;

use flexlog_admin::Cluster;
use flexlog_admin::control::Control;
use flexlog_client::{Client, ColorSpec, NextOutcome, Record, SeqNum, Tag};
use flexlog_protocol::Labels;
use flexlog_protocol::api::{BoundChange, Retention, RetentionChange};
use flexlog_protocol::labels::KAFKA_PARTITIONS;
use flexlog_protocol::limits::{MAX_COLOR_NAME_BYTES, MAX_LABEL_BYTES, MAX_LABELS};
use flexlog_protocol::topic::{Definition, TopicRecord};
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::turn;
use flexlog_testkit::wait::{PATIENCE, eventually};
use futures::{StreamExt as _, stream};
use serde_json::Value;
use tokio::runtime::Runtime;

use super::many_colors::last_entry;

const PLAIN: usize = 700;
const LARGEST: usize = 70;
const PARTITIONS: usize = 300;
const COLORS: usize = PLAIN + LARGEST + PARTITIONS;

async fn connect(nodes: &Nodes) -> Client {
    Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE).connect(nodes.addresses()).await.unwrap()
}

fn tag(name: &'static str) -> Tag {
    Tag::new(name).unwrap()
}

/// As many labels as a color can have, whose values take the most space in JSON.
fn largest_labels() -> Labels {
    let value = "\u{1}".repeat(MAX_LABEL_BYTES / MAX_LABELS - 2);
    (0..MAX_LABELS).map(|nth| (format!("{nth:02}"), value.clone())).collect()
}

async fn write(client: &Client, nth: usize) {
    let name = if nth < PLAIN { format!("c{nth}") } else { format!("{nth:\"<MAX_COLOR_NAME_BYTES$}") };
    let width = std::num::NonZeroU32::new(if nth % 50 == 49 { 2 } else { 1 });
    let log = client.log(&client.ensure_color(ColorSpec::new(&name).width(width)).await.unwrap()).unwrap();
    let record = |name| Record::with_tags(format!("{name} of {nth}"), vec![tag(name)]).unwrap();
    log.append_batch([record("kept"), record("forgotten")]).await.unwrap();
    if nth.is_multiple_of(10) {
        let last = log.append_record(record("forgotten")).await.unwrap();
        log.tag(tag("forgotten")).forget(last).await.unwrap();
    }
    if nth >= PLAIN {
        log.update_labels(|labels| *labels = largest_labels()).await.unwrap();
        let max_bytes = BoundChange::Set(NonZeroU64::new((1 << 30) + nth as u64).unwrap());
        client.set_retention(&name, RetentionChange { max_bytes, ..RetentionChange::default() }).await.unwrap();
    }
}

type Contents = BTreeMap<String, (usize, Retention, Labels, Vec<(SeqNum, u32)>)>;

async fn contents(client: &Client) -> Contents {
    let labels = client.labels().await.unwrap();
    let read = async |info: flexlog_client::ColorInfo| {
        let log = client.log(&info).unwrap();
        let (mut records, mut from) = (Vec::new(), SeqNum::MIN);
        while let NextOutcome::Record { number, record } = log.read_next(from).await.unwrap() {
            records.push((number, record.full_crc()));
            from = number.above();
        }
        let labels = labels.get(&info.color).cloned().unwrap_or_default();
        (info.name, (info.shards.len(), info.retention, labels, records))
    };
    stream::iter(client.colors().await.unwrap()).map(read).buffer_unordered(64).collect().await
}

fn restore(nodes: &Nodes, backups: &str) -> (u64, u64) {
    let said: Value = serde_json::from_str(&nodes.run(&["restore", backups, "--json"])).unwrap();
    (said["colors"].as_u64().unwrap(), said["skipped"].as_u64().unwrap())
}

#[test]
fn many_colors_are_restored_in_few_transactions_also_after_a_kill_and_after_their_deletion() {
    let _turn = turn();
    let runtime = Runtime::new().unwrap();
    let folder = flexlog_testkit::memory_folder();
    let backups = folder.path().to_str().unwrap();
    let old = Plan::new(3).start(&["--shards", "3"]);
    let saved = runtime.block_on(async {
        let client = connect(&old).await;
        stream::iter(0..PLAIN + LARGEST).for_each_concurrent(64, |nth| write(&client, nth)).await;
        let labels = Labels::from([(KAFKA_PARTITIONS.to_owned(), PARTITIONS.to_string())]);
        let definition =
            Definition { labels, retention: Retention { max_age_secs: NonZeroU64::new(86_400), max_bytes: None } };
        let create = Control::CreateTopic { name: "topic".to_owned(), definition };
        Cluster::new(client.clone(), Client::builder()).control::<TopicRecord>(&create).await.unwrap();
        contents(&client).await
    });
    assert_eq!(saved.len(), COLORS);
    // A client that sent it would resend it for as long as it is patient.
    let oversized = runtime.block_on(async { connect(&old).await.operate(vec![b' '; 1 << 20].into()).await });
    assert!(oversized.unwrap_err().to_string().contains("the limit is 65536"));
    old.run(&["backup", backups]);
    drop(old);

    let new = Plan::new(3).start(&["--shards", "3"]);
    let client = runtime.block_on(connect(&new));
    let mut killed = new.command(&["restore", backups]).stdout(Stdio::null()).spawn().unwrap();
    runtime.block_on(eventually("a color is restored", async || !client.colors_after(None).await.unwrap().is_empty()));
    killed.kill().unwrap();
    killed.wait().unwrap();
    let (colors, skipped) = restore(&new, backups);
    assert!(skipped > 0 && colors + skipped == COLORS as u64, "{colors} and {skipped}");
    runtime.block_on(async {
        assert!(contents(&client).await == saved);
        assert!(!client.status().await.unwrap().warnings.concat().contains("restore"));
        for (name, forgotten) in [("c0", None), ("c1", Some(saved["c1"].3[1].0))] {
            let log = client.existing_color(name).await.unwrap();
            log.tag(tag("kept")).append_after(Some(saved[name].3[0].0), "next").await.unwrap();
            log.tag(tag("forgotten")).append_after(forgotten, "next").await.unwrap();
        }
        let delete = async |nth| assert!(client.delete_color(&format!("c{nth}")).await.unwrap());
        stream::iter(0..PLAIN).for_each_concurrent(64, delete).await;
    });

    let before = last_entry(&new);
    assert_eq!(restore(&new, backups), (PLAIN as u64, (COLORS - PLAIN) as u64));
    let transactions = last_entry(&new) - before;
    assert!(transactions < PLAIN as u64 / 4, "{transactions}");
    assert!(runtime.block_on(contents(&client)) == saved);
}
