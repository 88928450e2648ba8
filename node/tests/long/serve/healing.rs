//! A cluster repairs itself after a node loses its files or stays away, and never gives up the last good copy.

use std::fs;

use flexlog_testkit::nodes::{Nodes, Plan, Workload, name};
use flexlog_testkit::{outcome, turn};
use serde_json::Value;

/// The sorted ids of all replicas of the cluster.
fn replica_ids(nodes: &Nodes) -> Vec<u64> {
    let status = nodes.wait_until("a status", || nodes.status());
    let shards = status["shards"].as_array().unwrap();
    let replicas = shards.iter().flat_map(|shard| shard["replicas"].as_array().unwrap());
    let mut ids: Vec<u64> = replicas.map(|replica| replica["replica"].as_u64().unwrap()).collect();
    ids.sort_unstable();
    ids
}

fn voter_count(list: &Value) -> usize {
    list["nodes"].as_array().unwrap().iter().filter(|node| node["voter"] == true).count()
}

/// Appends lines to a color, and returns them.
fn fill(nodes: &Nodes) -> String {
    let lines: String = (0..200).map(|line| format!("line {line}\n")).collect();
    nodes.run_with(&["append", "orders"], &lines);
    lines
}

fn kill_and_delete_stores(nodes: &Nodes, victims: &[usize]) {
    for node in victims {
        nodes.kill(*node);
    }
    for store in victims.iter().flat_map(|node| nodes.stores(*node)) {
        fs::remove_dir_all(store).unwrap();
    }
}

#[test]
fn every_node_in_turn_is_wiped_and_refilled() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "2"]);
    let mut workload = Workload::patient(&nodes);
    let original = replica_ids(&nodes);

    for node in nodes.all() {
        nodes.kill(node);
        nodes.wipe(node);
        workload.grow(2);
        nodes.restart(node);
        assert_eq!(voter_count(&nodes.wait_until_settled()), 3);
    }

    let current = replica_ids(&nodes);
    assert_eq!(current.len(), original.len());
    assert!(current.iter().all(|id| !original.contains(id)), "an id was reused: {original:?}, then {current:?}");
    workload.finish();
    nodes.stop_and_compare_stores();
}

#[test]
fn a_node_with_an_older_folder_is_refilled() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "2"]);
    let mut workload = Workload::patient(&nodes);

    nodes.stop(&[0]);
    let of_stopped_node = nodes.snapshot(0);
    nodes.restart(0);
    nodes.wait_until_settled();
    let of_running_node = nodes.snapshot(1);

    for (node, snapshot) in [(0, of_stopped_node), (1, of_running_node)] {
        // The copy then lacks both records and metadata.
        nodes.run(&["color", "create", &format!("after-copy-{node}")]);
        workload.grow(5);
        nodes.wait_until_settled();
        nodes.kill(node);
        nodes.restore(node, &snapshot);
        nodes.restart(node);
        assert_eq!(voter_count(&nodes.wait_until_settled()), 3);
    }

    // The two refilled nodes suffice.
    nodes.kill(2);
    workload.grow(2);
    let colors = nodes.wait_until("a list of colors", || nodes.try_run(&["color", "list"]));
    assert!(colors.contains("after-copy-0") && colors.contains("after-copy-1"), "{colors}");
    nodes.restart(2);
    nodes.wait_until_settled();
    workload.finish();
    nodes.stop_and_compare_stores();
}

#[test]
fn a_wiped_node_is_refilled_although_it_names_no_peer() {
    let _turn = turn();
    let nodes = Plan::new(1).start(&["--shards", "1"]);
    let lines = fill(&nodes);
    let second = nodes.add(0);
    nodes.wait_until_settled();

    nodes.kill(second);
    nodes.wipe(second);
    nodes.set_peers(second, [second]);
    nodes.restart(second);
    nodes.wait_until_ready(second);
    nodes.wait_until_settled();
    assert_eq!(nodes.run(&["read", "orders"]), lines);
    nodes.stop_and_compare_stores();
}

#[test]
fn a_folder_from_before_the_cluster_grew_is_never_served() {
    let _turn = turn();
    let nodes = Plan::new(1).start(&["--shards", "1"]);
    let mut lines = fill(&nodes);
    nodes.stop(&[0]);
    let of_sole_voter = nodes.snapshot(0);
    nodes.restart(0);
    nodes.add(0);
    nodes.add(0);
    nodes.wait_until("three nodes vote", || voter_count(&nodes.wait_until_settled()) == 3);
    lines += &fill(&nodes);

    // Its current folder is trusted, with only a majority running.
    nodes.wait_until("the folder records the voters", || {
        let identity: Value = serde_json::from_slice(&fs::read(nodes.dir(0).join("node.json")).unwrap()).unwrap();
        identity["voters"].as_array().unwrap().len() == 3
    });
    nodes.all().for_each(|node| nodes.kill(node));
    nodes.restart(0);
    nodes.restart(1);
    assert_eq!(nodes.wait_until("two nodes serve", || nodes.try_run(&["read", "orders"])), lines);
    nodes.restart(2);
    nodes.wait_until_settled();

    let put_back = || {
        nodes.kill(0);
        nodes.restore(0, &of_sole_voter);
        nodes.restart(0);
    };
    let read_at_first = || {
        let read = || outcome(nodes.command_at(&nodes.address(0), &["read", "orders"]), "");
        nodes.wait_until("the first node serves", read)
    };

    // It knows of no other node, but they reach it.
    put_back();
    assert_eq!(read_at_first(), lines);
    nodes.wait_until_settled();

    // They are down, but it names them.
    nodes.kill(1);
    nodes.kill(2);
    nodes.set_peers(0, nodes.all());
    put_back();
    nodes.wait_for_log(0, "no peer confirms");
    nodes.restart(1);
    nodes.wait_for_log(0, "is an earlier copy");
    nodes.try_run(&["color", "create", "lost"]).unwrap_err();
    nodes.kill(0);
    nodes.wipe(0);
    nodes.restart(0);
    nodes.restart(2);
    assert_eq!(read_at_first(), lines);
    assert_eq!(voter_count(&nodes.wait_until_settled()), 3);
    nodes.stop_and_compare_stores();
}

#[test]
fn one_surviving_store_refills_the_other_two() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "2"]);
    let lines = fill(&nodes);
    nodes.wait_until_settled();

    kill_and_delete_stores(&nodes, &[0, 1]);
    nodes.restart(0);
    nodes.restart(1);

    nodes.wait_until_settled();
    nodes.run_with(&["append", "orders"], "later\n");
    assert_eq!(nodes.run(&["read", "orders"]), lines + "later\n");
    nodes.stop_and_compare_stores();
}

#[test]
fn a_node_that_stays_away_is_replaced_and_later_takes_its_share_again() {
    let _turn = turn();
    let nodes = Plan::new(4).start(&["--shards", "2", "--replace-after", "2s"]);
    let mut workload = Workload::patient(&nodes);
    let absent = nodes.all().find(|node| nodes.listed(*node).unwrap()["voter"] == true).unwrap();

    nodes.kill(absent);
    nodes.wait_until_replaced(absent);
    assert_eq!(voter_count(&nodes.list().unwrap()), 3);

    // The cluster tolerates the loss of a node again.
    let second = (absent + 1) % 4;
    nodes.kill(second);
    workload.grow(2);
    nodes.restart(second);

    nodes.restart(absent);
    nodes.wait_until_balanced();
    assert_ne!(nodes.listed(absent).unwrap()["replicas"], 0);
    workload.finish();
    nodes.stop_and_compare_stores();
}

#[test]
fn the_last_good_copy_is_kept_while_its_node_is_away() {
    let _turn = turn();
    let nodes = Plan::new(4).start(&["--shards", "1", "--replace-after", "2s"]);
    let lines = fill(&nodes);
    nodes.wait_until_settled();
    let holders: Vec<usize> = nodes.all().filter(|node| nodes.listed(*node).unwrap()["replicas"] == 1).collect();
    let last = *holders.iter().find(|node| nodes.listed(**node).unwrap()["voter"] == true).unwrap();
    let others: Vec<usize> = holders.into_iter().filter(|node| *node != last).collect();
    let store = nodes.stores(last).pop().unwrap();

    kill_and_delete_stores(&nodes, &others);
    nodes.kill(last);
    for node in others {
        nodes.restart(node);
    }

    // The vote moves to the spare node once `--replace-after` has passed. The replica must not.
    let listed = nodes.wait_until(&format!("the vote of {} has moved", name(last)), || {
        let listed = nodes.listed(last)?;
        if listed["voter"] == false { Ok(listed) } else { Err(listed.to_string()) }
    });
    assert_eq!(listed["replicas"], 1);
    nodes.try_run(&["status", "--check"]).unwrap_err();
    assert_eq!(nodes.listed(last).unwrap()["replicas"], 1);
    assert!(store.exists());

    nodes.restart(last);
    nodes.wait_until_settled();
    assert_eq!(nodes.run(&["read", "orders"]), lines);
    nodes.stop_and_compare_stores();
}

#[test]
fn a_rolling_restart_fails_no_append_and_copies_nothing() {
    let _turn = turn();
    let nodes = Nodes::start(3);
    let mut workload = Workload::patient(&nodes);
    let original = replica_ids(&nodes);

    for node in nodes.all() {
        nodes.stop(&[node]);
        workload.grow(2);
        nodes.restart(node);
        // An orchestrator waits for no more than this.
        nodes.wait_until_ready(node);
    }

    nodes.wait_until_balanced();
    assert_eq!(replica_ids(&nodes), original);
    let totals = workload.finish();
    assert_eq!((totals.refused, totals.unknown), (0, 0), "{totals:?}");
    nodes.stop_and_compare_stores();
}
