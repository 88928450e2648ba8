//! A node from a volume snapshot and a stale one outvote the intact one, which keeps its records and says so.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::{binary, outcome, turn};
use serde_json::Value;

const INTACT: usize = 0;
const RESTORED: usize = 1;
const STALE: usize = 2;
const PAID: &str = "paid 1\npaid 2\npaid 3\n";

/// Appends [`PAID`] to `color` after a snapshot, and has the cluster continue from that snapshot without the intact
/// node.
fn roll_back(color: &str) -> Nodes {
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    nodes.stop(&[STALE]);
    nodes.run_with(&["append", "orders"], "first\n");
    let snapshot = nodes.snapshot(RESTORED);
    nodes.run_with(&["append", color], PAID);
    assert!(nodes.run(&["read", color]).ends_with(PAID));
    nodes.kill(INTACT);
    nodes.kill(RESTORED);
    nodes.restore(RESTORED, &snapshot);
    nodes.restart(RESTORED);
    nodes.restart(STALE);
    nodes.wait_until_ready(STALE);
    nodes.run_with(&["append", "orders"], "later\n");
    nodes
}

fn kept_folders(nodes: &Nodes, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(nodes.dir(INTACT)).unwrap().map(Result::unwrap);
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path()).collect()
}

/// Starts the intact node, and follows the manual from the alarm to its end.
fn salvage(nodes: &Nodes) {
    let check = || nodes.try_run(&["status", "--check", "--interval", "0"]);
    nodes.restart(INTACT);
    let kept = nodes.wait_until("the copy is kept", || kept_folders(nodes, "diverged-replica-").pop());
    nodes.wait_for_log(INTACT, "inspect --records");
    nodes.wait_until("the redundancy is back", || nodes.list().is_ok_and(|list| list["settled"] == true));
    nodes.kill(INTACT);
    nodes.restart(INTACT);
    nodes.wait_until_ready(INTACT);
    nodes.wait_until("the alarm outlasts a restart", || check().is_err_and(|said| said.contains("diverged-replica-")));
    assert_eq!(nodes.run(&["read", "orders"]), "first\nlater\n");

    let export = |options: &[&str]| {
        let mut command = Command::new(binary());
        command.args(["inspect", "--records"]).arg(&kept).args(options);
        outcome(command, "").unwrap()
    };
    let area = fs::read(kept.join("area")).unwrap();
    let first: Value = serde_json::from_str(export(&[]).lines().find(|line| line.contains("paid 1")).unwrap()).unwrap();
    let id = first["color"].as_str().unwrap().strip_prefix("lost-").unwrap();
    let lines = export(&["--color-id", id, "--from", first["number"].as_str().unwrap()]);
    assert!(fs::read(kept.join("area")).unwrap() == area, "the export has changed the store");
    nodes.run_with(&["append", "orders", "--input", "json"], &lines);
    assert_eq!(nodes.run(&["read", "orders"]), format!("first\nlater\n{PAID}"));

    for folder in kept_folders(nodes, "diverged-") {
        fs::remove_dir_all(folder).unwrap();
    }
    nodes.wait_until("the alarm ends", check);
    nodes.stop_and_compare_stores();
}

#[test]
fn a_learner_keeps_the_commits_that_its_shard_has_lost() {
    let _turn = turn();
    salvage(&roll_back("orders"));
}

#[test]
fn a_color_that_the_metadata_has_lost_is_kept() {
    let _turn = turn();
    salvage(&roll_back("payments"));
}

#[test]
fn a_replica_that_was_replaced_meanwhile_is_not_deleted() {
    let _turn = turn();
    let nodes = roll_back("orders");
    nodes.add(RESTORED);
    nodes.run(&["cluster", "set", "--replace-after", "2s"]);
    nodes.wait_until("the replica is replaced", || {
        nodes.list().is_ok_and(|list| list["nodes"][INTACT]["replicas"] == 0)
    });
    salvage(&nodes);
}

#[test]
fn a_store_that_cannot_be_compared_is_kept() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    nodes.run_with(&["append", "orders"], PAID);
    nodes.kill(INTACT);
    let store = kept_folders(&nodes, "replica-").remove(0);
    fs::remove_file(store.join("commit")).unwrap();
    fs::write(store.join("area"), vec![7_u8; 1 << 16]).unwrap();
    nodes.restart(INTACT);
    nodes.wait_until("the copy is kept", || kept_folders(&nodes, "diverged-replica-").pop());
}

#[test]
fn a_store_that_was_moved_away_keeps_its_archive() {
    let _turn = turn();
    let archive = tempfile::tempdir().unwrap();
    let nodes = Plan::new(3).options(&["--archive", archive.path().to_str().unwrap()]).start(&["--shards", "1"]);
    nodes.kill(INTACT);
    let store = kept_folders(&nodes, "replica-").remove(0);
    let cluster = flexlog_storage_pm::inspect::owner_of(&store).unwrap().unwrap().cluster;
    let objects = archive.path().join(cluster.0.to_string()).join(store.file_name().unwrap()).join("store");
    fs::create_dir_all(&objects).unwrap();
    fs::write(objects.join("object"), "records").unwrap();
    fs::remove_dir_all(store).unwrap();
    nodes.restart(INTACT);
    nodes.wait_for_log(INTACT, "keeping the archived files");
    nodes.wait_until_settled();
    assert!(objects.join("object").exists());
}
