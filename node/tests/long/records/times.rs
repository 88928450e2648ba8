//! A record's time and trace context are the same wherever and whenever it is read.

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::SystemTime;

use flexlog_client::{ReadOutcome, TraceContext};
use flexlog_testkit::{On, binary, folder, run, text};

use super::*;

const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

async fn attributes(log: &Log) -> Vec<(SeqNum, Option<SystemTime>, Option<TraceContext>)> {
    read_all(log).await.iter().map(|(number, record)| (*number, record.time(), record.trace_context())).collect()
}

#[tokio::test]
async fn every_way_to_append_gives_a_time_and_keeps_one_that_was_given() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "1");
    let client = connect(&server.address).await;
    let (log, other) = (client.color("c").await.unwrap(), client.color("other").await.unwrap());
    let (record, given) = (log.tag(tag("t")).record("x").unwrap(), SystemTime::UNIX_EPOCH + Duration::new(5, 7));
    assert_eq!((record.time(), record.trace_context()), (None, None));

    let before = SystemTime::now();
    log.append("plain").await.unwrap();
    log.append_batch([record.clone(), record.clone()]).await.unwrap();
    client.append_atomic([(&log, vec![record.clone()]), (&other, vec![record.clone()])]).await.unwrap();
    let after = SystemTime::now();
    let traced = record.clone().with_time(given).with_trace_context(TRACE.parse().unwrap());
    let number = log.append_record(traced).await.unwrap();

    let mut all = attributes(&log).await;
    assert_eq!(all.pop(), Some((number, Some(given), TRACE.parse().ok())));
    assert_eq!(all.len(), 4);
    assert!(all.iter().all(|(_, time, trace)| (before..=after).contains(&time.unwrap()) && trace.is_none()), "{all:?}");
    // To programs that know nothing of them it is the record that they appended.
    assert_eq!(log.read(number).await.unwrap(), ReadOutcome::Record(record.clone()));
    assert_eq!(log.find(&record, number).await.unwrap(), Some(number));
    let mut bare = log.feed(FeedOptions::from(number).without_payloads([tag("t")])).await.unwrap();
    assert!(matches!(bare.next().await.unwrap(), Event::Record { record, .. } if record.time() == Some(given)));
}

#[tokio::test]
async fn the_largest_append_has_room_for_them() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "1");
    let log = connect(&server.address).await.color("c").await.unwrap();
    // 4 MiB to the byte, with as many tags as there can be.
    let record = Record::with_tags(vec![7; 503], vec![tag(&"t".repeat(64)); 8]).unwrap();
    assert_eq!(4096 * record.encoded_len(), 4 << 20);
    let numbers = log.append_batch(vec![record.with_trace_context(TRACE.parse().unwrap()); 4096]).await.unwrap();
    let read = log.read(numbers.start.plus(4095).unwrap()).await.unwrap();
    assert!(matches!(read, ReadOutcome::Record(record) if record.time().is_some() && record.trace_context().is_some()));
}

#[tokio::test]
async fn they_outlive_a_kill_ssd_files_a_lost_replica_and_damage() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (data, server) = (folder.path(), start(folder.path(), "1"));
    let client = connect(&server.address).await;
    let log = client.color("c").await.unwrap();
    let traced = Record::new("traced").unwrap().with_trace_context(TRACE.parse().unwrap());
    log.append_record(traced.clone()).await.unwrap();
    fill(&client, &log).await;
    log.append_record(traced).await.unwrap();
    let expected = attributes(&log).await;
    assert!(expected.len() == 42 && expected.iter().all(|(_, time, _)| time.is_some()));
    let assert_same = async |server: &Server| {
        for log in at_each_replica(server, "c").await {
            assert_eq!(attributes(&log).await, expected);
        }
    };
    server.kill();

    // One replica copies all from the others.
    fs::remove_dir_all(data.join("replica-3")).unwrap();
    let server = start(data, "1");
    let has_joined = |status: &Status| status.shards[0].view > 1 && status.tree.shards[0].view.members.len() == 3;
    let client = connect(&server.address).await;
    wait_for(&client, "the new replica", |status| {
        has_joined(status) && replicas(status).all(|replica| replica.records + replica.ssd_records >= 42)
    })
    .await;
    assert_same(&server).await;
    server.kill();

    // The time of the first record rots in an SSD file.
    let nanos = expected[0].1.unwrap().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_nanos() as u64;
    let file = data.join("replica-1/ssd/0000000001.ssd");
    let at = fs::read(&file).unwrap().windows(8).position(|bytes| bytes == nanos.to_le_bytes()).unwrap();
    fs::File::options().write(true).open(&file).unwrap().write_all_at(&[!(nanos as u8)], at as u64).unwrap();
    let mut verify = Command::new(binary());
    verify.arg("verify").arg(data);
    let verified = run(verify, b"");
    assert!(!verified.status.success() && text(&verified.stdout).contains("0000000001.ssd"), "{verified:?}");
    let server = start(data, "1");
    assert_same(&server).await;
    wait_for(&connect(&server.address).await, "a repair", |status| replicas(status).any(|it| it.repaired == 1)).await;
    assert_same(&server).await;
}
