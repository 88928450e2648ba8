//! What makes appends and failovers fast: one sync for each append, and early failure detection.

use std::time::{Duration, Instant};

use flexlog_client::Record;
use flexlog_testkit::history::PATIENCE;
use flexlog_testkit::nodes::{Nodes, Plan, Workload};
use flexlog_testkit::{exclusive_turn, http, turn};

/// The sum of each metric's series at each node.
fn metrics(nodes: &Nodes, names: [&str; 2]) -> Vec<[u64; 2]> {
    let at = |node| {
        let body = String::from_utf8(http::request(&nodes.http(node), "GET /metrics", "", b"").unwrap().body).unwrap();
        names.map(|name| {
            let series = body.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
            series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
        })
    };
    nodes.all().map(at).collect()
}

#[test]
fn a_lone_append_costs_each_replica_one_sync() {
    let _turn = exclusive_turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let log = runtime.block_on(async { nodes.client(PATIENCE).await.color("orders").await.unwrap() });
    let counters = || metrics(&nodes, ["flexlog_appends_total", "flexlog_syncs_total"]);
    // On a busy machine some entries come too late to share their append's sync.
    nodes.wait_until("about one sync an append", || {
        let (before, begun) = (counters(), Instant::now());
        // The count of syncs is up to a second old, so it may lack a fifth of these.
        while begun.elapsed() < Duration::from_secs(5) {
            runtime.block_on(log.append("x")).unwrap();
        }
        let ratio = |(new, old): ([u64; 2], [u64; 2])| (new[1] - old[1]) as f64 / (new[0] - old[0]) as f64;
        let ratios: Vec<_> = counters().into_iter().zip(before).map(ratio).collect();
        if ratios.iter().all(|ratio| (0.7..1.4).contains(ratio)) { Ok(()) } else { Err(format!("{ratios:?}")) }
    });
}

#[test]
fn with_default_timeouts_any_node_may_be_killed_or_frozen() {
    let _turn = exclusive_turn();
    let nodes = Plan::new(3).options(&["--detect", "300ms", "--replica-timeout", "1s"]).start(&["--shards", "2"]);
    let mut workload = Workload::patient(&nodes);
    for node in nodes.all() {
        nodes.wait_until_settled();
        nodes.kill(node);
        workload.grow(2);
        nodes.restart(node);
        nodes.wait_until_settled();
        nodes.freeze(node);
        workload.grow(2);
        nodes.thaw(node);
    }
    nodes.wait_until_settled();
    workload.finish();
    assert!(nodes.all().any(|node| nodes.log(node).contains("continues without a replica that does not respond")));
    nodes.stop_and_compare_stores();
}

#[test]
fn merged_appends_are_counted_one_by_one_and_a_batch_once() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let log = nodes.client(PATIENCE).await.color("orders").await.unwrap();
        let record = Record::new("x").unwrap();
        let mut pending = Vec::new();
        for _ in 0..100 {
            pending.push(log.submit(record.clone()).await.unwrap());
            pending.push(log.submit_batch(vec![record.clone(); 2]).await.unwrap());
        }
        for append in pending {
            append.await.unwrap();
        }
    });
    // A replica that was not in the view yet has copied the records instead.
    nodes.wait_until("200 appends with 300 records", || {
        let counted = metrics(&nodes, ["flexlog_appends_total", "flexlog_appended_records_total"]);
        if counted.contains(&[200, 300]) { Ok(()) } else { Err(format!("{counted:?}")) }
    });
}
