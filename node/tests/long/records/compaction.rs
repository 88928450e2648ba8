//! No kill, refill, move or restore brings back a key that compaction has deleted.

use std::collections::BTreeMap;

use flexlog_client::Compaction;
use flexlog_testkit::nodes::Plan;
use flexlog_testkit::wait::{eventually, until};
use flexlog_testkit::{On, folder, free_addresses, http, text, turn};

use super::*;

const KEYS: usize = 400;

fn eager() -> Compaction {
    "delete_retention_ms=0,max_lag_ms=0".parse().unwrap()
}

/// The last record of each key that is not deleted.
#[derive(Default)]
struct Table(BTreeMap<usize, (SeqNum, Record)>);

impl Table {
    async fn put(&mut self, log: &Log, key: usize, bytes: Option<usize>) {
        let record = eager().record(key.to_string(), bytes.map(|len| incompressible(key, len).into())).unwrap();
        let number = log.append_record(record.clone()).await.unwrap();
        match bytes {
            Some(_) => self.0.insert(key, (number, record)),
            None => self.0.remove(&key),
        };
    }

    /// Writes more than a small segment holds.
    async fn filled(log: &Log) -> Self {
        let mut table = Self::default();
        for key in 0..KEYS {
            table.put(log, key, Some(50_000)).await;
        }
        table
    }

    /// Deletes an eighth of the keys, and replaces another, which includes the last that was written.
    async fn change(&mut self, log: &Log, round: usize) {
        for key in (0..KEYS).step_by(8) {
            self.put(log, key + round, None).await;
            self.put(log, key + 7, Some(100 + round)).await;
        }
    }

    async fn is_all_of(&self, log: &Log) -> bool {
        let mut expected: Vec<_> = self.0.values().cloned().collect();
        expected.sort_by_key(|(number, _)| *number);
        read_all(log).await == expected
    }

    async fn wait_until_compacted(&self, log: &Log) {
        eventually("the compaction", async || log.stats().await.unwrap().count <= self.0.len() as u64).await;
        assert!(self.is_all_of(log).await);
    }

    async fn assert_at(&self, server: &Server, when: &str) {
        for log in at_each_replica(server, "table").await {
            assert!(self.is_all_of(&log).await, "{when}");
        }
    }
}

#[tokio::test]
async fn deleted_keys_stay_deleted_across_a_kill_moves_and_an_incremental_backup() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let data = folder.path().join("data");
    let backups = folder.path().join("backups").display().to_string();
    let server = start(&data, "2");
    let log = create(&connect(&server.address).await, ColorSpec::new("table").owner("root").compaction(&eager())).await;
    let mut table = Table::filled(&log).await;

    // No backup ever sees these tombstones.
    server.run(&["backup", &backups]);
    table.change(&log, 0).await;
    table.wait_until_compacted(&log).await;
    server.run(&["backup", &backups]);
    server.kill();
    let server = start(&data, "2");
    table.assert_at(&server, "after a kill").await;

    let log = connect(&server.address).await.existing_color("table").await.unwrap();
    for (round, width) in [(1, "2"), (2, "1")] {
        server.run(&["color", "move", "table", "--width", width]);
        table.assert_at(&server, "after a move").await;
        table.change(&log, round).await;
        table.wait_until_compacted(&log).await;
    }
    server.run(&["backup", &backups]);
    let horizon = log.tombstone_horizon().await.unwrap();
    server.terminate();

    let server = start(&folder.path().join("restored"), "1");
    server.run(&["restore", &backups]);
    table.assert_at(&server, "after a restore").await;
    let log = connect(&server.address).await.existing_color("table").await.unwrap();
    assert_eq!(log.tombstone_horizon().await.unwrap(), horizon);
    table.change(&log, 3).await;
    table.wait_until_compacted(&log).await;
}

#[tokio::test]
async fn nodes_that_miss_tombstones_or_are_refilled_revive_no_key() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let log = create(&nodes.client(PATIENCE).await, ColorSpec::new("table").compaction(&eager())).await;
    let mut table = Table::filled(&log).await;
    for round in 0..6 {
        let node = round % 3;
        nodes.kill(node);
        if round >= 3 {
            nodes.wipe(node);
        }
        table.change(&log, round).await;
        table.wait_until_compacted(&log).await;
        nodes.restart(node);
        nodes.wait_until_settled();
        let returned = connect(&nodes.address(node)).await.existing_color("table").await.unwrap();
        assert!(table.is_all_of(&returned).await, "round {round}");
    }
    nodes.stop_and_compare_stores();
}

#[tokio::test]
async fn a_restart_repeats_no_pass_of_a_thousand_colors() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let address = free_addresses(1).remove(0);
    let start = || Server::start_at(folder.path(), "127.0.0.1:0", &["--http", &address]);
    let metric = |name: &str| -> u64 {
        let page = text(&http::request(&address, "GET /metrics", "", b"").unwrap().body);
        page.lines().find(|line| line.starts_with(name)).unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    };
    let server = start();
    let client = connect(&server.address).await;
    let record = eager().record("a", Some("x".into())).unwrap();
    for color in 0..1000 {
        let log = create(&client, ColorSpec::new(format!("c{color}")).compaction(&eager())).await;
        log.append_batch([record.clone(), record.clone()]).await.unwrap();
    }
    until("a pass of each color", || metric("flexlog_compaction_passes_total") >= 1000);
    assert_eq!(metric("flexlog_compaction_removed_records_total"), 1000);
    server.terminate();

    let _server = start();
    until("the colors are queued", || metric("flexlog_compaction_colors") == 1000);
    until("each had its turn", || metric("flexlog_compaction_queued_colors") == 0);
    assert_eq!(metric("flexlog_compaction_passes_total"), 0);
}

#[tokio::test]
async fn a_failing_compaction_is_in_the_status_until_it_is_repaired() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "1");
    let client = connect(&server.address).await;
    let horizon = "flexlog.tombstone-horizon";
    let log = create(&client, ColorSpec::new("table").compaction(&eager()).label(horizon, "invalid")).await;
    let mut table = Table::default();
    table.change(&log, 0).await;
    let warns = |status: &Status| status.warnings.iter().any(|it| it.contains("cannot compact color 'table'"));
    wait_for(&client, "the warning", warns).await;
    log.update_labels(|labels| _ = labels.remove(horizon)).await.unwrap();
    wait_for(&client, "the end of the warning", |status| !warns(status)).await;
    table.wait_until_compacted(&log).await;
}
