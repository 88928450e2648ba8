//! A color's statistics are what a reader of all of it would count.

use flexlog_client::{AppendError, ColorStats, Condition};
use flexlog_testkit::{On, folder};

use super::*;

/// Holds the statistics against all records, and gives their count.
async fn checked(log: &Log) -> u64 {
    let (stats, all) = (log.stats().await.unwrap(), read_all(log).await);
    let bytes = all.iter().map(|(_, record)| record.payload().len() as u64).sum();
    let end = |end: Option<&(SeqNum, Record)>| (end.map(|(number, _)| *number), end.and_then(|(_, it)| it.time()));
    assert_eq!(
        (stats.count, stats.bytes, (stats.first, stats.first_time), (stats.last, stats.last_time)),
        (all.len() as u64, bytes, end(all.first()), end(all.last()))
    );
    stats.count
}

#[tokio::test]
async fn they_follow_appends_void_records_trims_of_tags_and_restarts() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "1");
    let log = connect(&server.address).await.color("c").await.unwrap();
    assert_eq!(log.stats().await.unwrap(), ColorStats::default());
    let first = log.append("").await.unwrap();
    assert_eq!(checked(&log).await, 1);

    let [one, both] = [vec![tag("a")], vec![tag("a"), tag("b")]].map(|tags| Record::with_tags("four", tags).unwrap());
    log.append_batch([one.clone(), both]).await.unwrap();
    let void = log.append_if(one.clone(), Condition::Tail(first)).await;
    assert!(matches!(void, Err(AppendError::ConditionFailed { .. })), "{void:?}");
    let last = log.append_record(one).await.unwrap();
    assert_eq!((checked(&log).await, log.stats().await.unwrap().bytes), (4, 12));
    log.tag(tag("a")).trim(last).await.unwrap();
    assert_eq!(checked(&log).await, 2, "one is left under its other tag");
    server.kill();

    // Numbers go on in another epoch.
    let server = start(folder.path(), "1");
    let logs = at_each_replica(&server, "c").await;
    assert_eq!(checked(&logs[0]).await, 2);
    let newest = logs[0].append("new").await.unwrap();
    for (trim, left) in [(None, 3), (Some(first), 2), (Some(last), 1), (Some(newest), 0)] {
        if let Some(upto) = trim {
            logs[0].trim(upto).await.unwrap();
        }
        for log in logs.iter().rev() {
            assert_eq!(checked(log).await, left);
        }
    }
}

#[tokio::test]
async fn records_in_ssd_files_count_and_are_read_once() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "1");
    let client = connect(&server.address).await;
    let log = client.color("c").await.unwrap();
    let numbers = fill(&client, &log).await;
    assert_eq!(checked(&log).await, 40);
    log.trim(numbers[4]).await.unwrap();
    assert_eq!(checked(&log).await, 35);
    server.kill();

    let server = start(folder.path(), "1");
    let log = connect(&server.address).await.color("c").await.unwrap();
    assert_eq!(checked(&log).await, 35);
    // A second count would not find the records any more.
    let before = log.stats().await.unwrap();
    for replica in 1..=3 {
        let file = folder.path().join(format!("replica-{replica}/ssd/0000000001.ssd"));
        let file = std::fs::File::options().write(true).open(file).unwrap();
        let len = file.metadata().unwrap().len();
        std::os::unix::fs::FileExt::write_all_at(&file, &vec![0; len as usize / 8], len / 3).unwrap();
    }
    log.append("more").await.unwrap();
    let after = log.stats().await.unwrap();
    assert_eq!((after.count, after.bytes, after.first), (36, before.bytes + 4, before.first));
}

#[tokio::test]
async fn the_shards_of_a_wide_color_add_up() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "2");
    let log = create(&connect(&server.address).await, wide("c")).await;
    assert_eq!(checked(&log).await, 0);
    let mut numbers = Vec::new();
    for len in 0..9 {
        numbers.push(log.append(vec![b'x'; len]).await.unwrap());
        assert_eq!(checked(&log).await, len as u64 + 1);
    }
    log.trim(numbers[2]).await.unwrap();
    assert_eq!(checked(&log).await, 6);
    server.kill();
    let server = start(folder.path(), "2");
    assert_eq!(checked(&connect(&server.address).await.color("c").await.unwrap()).await, 6);
}
