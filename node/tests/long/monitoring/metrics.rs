//! The numbers are those of what was done, and the series are as many whatever clients do.

use std::fs;
use std::os::unix::fs::FileExt;

use flexlog_client::{Client, Condition, Record, SeqNum};
use flexlog_net::{Connect, tcp};
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::{Answer, Hello, Request};
use flexlog_testkit::{On, folder};

use super::scrape::{PATIENCE, start};

/// On a disk, where each replica answers by itself.
#[tokio::test]
async fn what_clients_do_is_counted_once_on_whichever_shard_and_thread() {
    let Some(folder) = folder(On::Disk) else { return };
    let (server, port) = start(folder.path(), &["--shards", "2"]);
    let client = Client::connect(server.address.clone()).await.unwrap();
    // One connection that is bound to no shard: its reads of the second shard are relayed.
    let connector = tcp::Connector::new(server.address.clone(), PATIENCE);
    let mut plain = connector.connect(&Hello::client(ClusterId::default())).await.unwrap();
    const COLORS: usize = 6;
    for name in (0..COLORS).map(|nth| format!("color-{nth}")) {
        let log = client.color(&name).await.unwrap();
        let numbers = log.append_batch(["abc", "de"].map(|payload| Record::new(payload).unwrap())).await.unwrap();
        let read = Request::Read { id: 1, color: log.color(), number: numbers.start, wait_micros: 60_000_000 };
        plain.sender.send(&mut vec![read]).await.unwrap();
        let mut answers = Vec::new();
        while !answers.iter().any(|answer| matches!(answer, Answer::Record { .. })) {
            assert!(plain.receiver.recv(&mut answers).await.unwrap());
        }
    }
    let (scrape, colors) = (port.scrape(), COLORS as f64);
    assert!(scrape.values("flexlog_appends_total").iter().filter(|appends| **appends > 0.0).count() == 2);
    for (name, each) in [
        ("flexlog_appends_total", 1.0),
        ("flexlog_appended_records_total", 2.0),
        ("flexlog_appended_bytes_total", 5.0),
        ("flexlog_append_duration_seconds_count", 1.0),
        ("flexlog_reads_total", 1.0),
        ("flexlog_read_bytes_total", 3.0),
        ("flexlog_read_duration_seconds_count", 1.0),
    ] {
        assert_eq!(scrape.sum(name), colors * each, "{name}");
    }
    for name in ["flexlog_append_duration_seconds_sum", "flexlog_sync_duration_seconds_sum"] {
        assert!(scrape.values(name).iter().all(|seconds| *seconds > 0.0), "{}", scrape.text);
    }

    server.run(&["read", "color-0", "--from", "0.0"]);
    let log = client.color("color-0").await.unwrap();
    log.append_if(Record::new("").unwrap(), Condition::Tail(SeqNum::MIN)).await.unwrap_err();
    client.existing_color("none").await.unwrap_err();
    let scrape = port.until_metrics("all records in the gauges", |scrape| {
        scrape.sum("flexlog_storage_records{tier=area}") >= 3.0 * 2.0 * colors
    });
    assert_eq!(scrape.sum("flexlog_delivered_records_total"), 2.0);
    assert_eq!(scrape.sum("flexlog_delivered_bytes_total"), 5.0);
    assert!(scrape.sum("flexlog_append_refusals_total{reason=condition}") >= 1.0);
    assert_eq!(scrape.sum("flexlog_request_failures_total{reason=no_such_color}"), 1.0);
    assert_eq!(scrape.values("flexlog_replica_in_view"), [1.0; 6]);
    assert_eq!(scrape.values("flexlog_position_serving"), [1.0; 2]);
    assert_eq!(scrape.values("flexlog_failovers_total"), [0.0; 2]);
    assert!(scrape.sum("flexlog_connections") >= 2.0 && scrape.sum("flexlog_syncs_total") >= 6.0);
}

#[tokio::test]
async fn more_colors_and_clients_make_no_more_series() {
    const COLORS: usize = 200;
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (server, port) = start(folder.path(), &["--replicas", "1"]);
    let before = port.until_metrics("the number of colors, and a turn of each job", |scrape| {
        let [jobs, succeeded] =
            ["failures", "success_age_seconds"].map(|it| scrape.values(&format!("flexlog_job_{it}")));
        scrape.values("flexlog_colors") == [0.0] && !jobs.is_empty() && jobs.len() == succeeded.len()
    });
    for nth in 0..COLORS {
        let client = Client::connect(server.address.clone()).await.unwrap();
        client.color(&format!("tenant-{nth}")).await.unwrap().append("x").await.unwrap();
        client.existing_color(&format!("typo-{nth}")).await.unwrap_err();
    }
    let after = port.until_metrics("the number of colors", |scrape| scrape.sum("flexlog_colors") == COLORS as f64);
    assert_eq!(after.sum("flexlog_appends_total"), COLORS as f64);
    assert_eq!(before.series.keys().collect::<Vec<_>>(), after.series.keys().collect::<Vec<_>>());
}

#[test]
fn damage_and_its_repair_are_counted_for_the_replica_that_had_it() {
    const PAYLOAD: &[u8] = b"a payload that is to be damaged";
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (server, _) = start(folder.path(), &[]);
    server.run_with(&["append", "a"], &[PAYLOAD, b"\nanother\n"].concat());
    server.run_with(&["append", "a"], b"the last\n");
    server.terminate();
    let area = folder.path().join("replica-2/area");
    let at = fs::read(&area).unwrap().windows(PAYLOAD.len()).position(|bytes| bytes == PAYLOAD).unwrap();
    fs::File::options().write(true).open(area).unwrap().write_all_at(b"X", at as u64).unwrap();
    let (_server, port) = start(folder.path(), &[]);
    let scrape = port.until_metrics("the repair", |it| it.values("flexlog_repaired_records_total") == [0.0, 1.0, 0.0]);
    assert_eq!(scrape.values("flexlog_damaged_records_total"), [0.0, 1.0, 0.0]);
    assert_eq!(scrape.values("flexlog_lost_records_total"), [0.0; 3]);
}
