//! Three nodes keep serving during a fault that is no clean crash.

use flexlog_testkit::nodes::{Degradation, Liveness, Nodes, Plan};
use flexlog_testkit::{http, outcome, turn};

/// The most failovers of one position after one link has failed.
pub(super) const MAX_FAILOVERS: u64 = 3;

/// Runs `test` on a settled cluster. It gets the nodes' indexes, beginning with the metadata's leader.
fn with_cluster(test: impl FnOnce(&Nodes, &Liveness<'_>, [usize; 3])) {
    let _turn = turn();
    let Some(plan) = Plan::new(3).degradable() else { return };
    let nodes = plan.start(&["--shards", "2"]);
    let liveness = Liveness::new(&nodes);
    let leader = nodes.wait_for_controller();
    test(&nodes, &liveness, [0, 1, 2].map(|offset| (leader + offset) % 3));
}

fn leader_crashes_during(fault: Degradation) {
    with_cluster(|nodes, liveness, [leader, ..]| {
        liveness.check(|| {
            nodes.degrade(fault);
            nodes.kill(leader);
        });
        // Unlike an append, this needs a leader of the metadata.
        nodes.create_color("new", "root");
    });
}

#[test]
fn a_leader_behind_a_closed_port_is_replaced() {
    with_cluster(|nodes, liveness, [leader, ..]| {
        liveness.check(|| nodes.degrade(Degradation::ClosedPort(leader)));
        // Unlike an append, this needs a leader of the metadata.
        nodes.create_color("new", "root");
    });
}

#[test]
fn a_crash_is_survived_with_slow_dns() {
    leader_crashes_during(Degradation::SlowLookups);
}

#[test]
fn a_crash_is_survived_with_silent_dns() {
    leader_crashes_during(Degradation::SilentLookups);
}

#[test]
fn a_crash_is_survived_with_syncs_of_a_second() {
    leader_crashes_during(Degradation::SlowDisks);
}

#[test]
fn one_broken_link_settles() {
    with_cluster(|nodes, liveness, [_, one, other]| {
        let failovers = liveness.check(|| nodes.degrade(Degradation::BrokenLink(one, other)));
        assert!(failovers <= MAX_FAILOVERS, "{failovers} failovers of one position");
    });
}

#[test]
fn only_the_cut_off_node_is_unready() {
    with_cluster(|nodes, liveness, [leader, follower, cut_off]| {
        liveness.check(|| nodes.degrade(Degradation::Isolated(cut_off)));
        let ready = |node| http::request(&nodes.http(node), "GET /ready", "", b"").unwrap().status;
        nodes.wait_until("the cut-off node is unready", || ready(cut_off) == 503);
        assert_eq!([leader, follower].map(ready), [200, 200]);
        nodes.end_degradations();
        nodes.wait_until_ready(cut_off);
    });
}

#[test]
fn nodes_start_with_exchanged_addresses() {
    let _turn = turn();
    let nodes = Plan::new(3).partitionable().start(&["--shards", "1"]);
    if nodes.net.is_none() {
        return;
    }
    nodes.run_with(&["append", "orders"], "before\n");
    for node in nodes.all() {
        nodes.kill(node);
    }
    nodes.exchange_addresses(0, 1);
    nodes.exchange_addresses(1, 2);
    // The nodes start before their network, so each dials the old addresses before it can learn the new ones.
    let block_all = |is_blocked| {
        for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            nodes.block(from, to, is_blocked);
        }
    };
    block_all(true);
    for node in nodes.all() {
        nodes.restart(node);
        nodes.wait_until_listening(node);
    }
    block_all(false);
    for node in nodes.all() {
        nodes.wait_until_ready(node);
    }
    nodes.run_with(&["append", "orders"], "after\n");
    assert_eq!(nodes.run(&["read", "orders"]), "before\nafter\n");
}

#[test]
fn the_metadata_leaves_a_broken_link_to_a_node_without_a_vote() {
    let _turn = turn();
    let Some(plan) = Plan::new(4).degradable() else { return };
    let nodes = plan.start(&["--shards", "2"]);
    let leader = nodes.wait_for_controller();
    let other = nodes.all().find(|node| nodes.listed(*node).unwrap()["voter"] == false).unwrap();
    nodes.degrade(Degradation::BrokenLink(leader, other));
    nodes.wait_until("another node leads the metadata", || nodes.wait_for_controller() != leader);
    let append = || outcome(nodes.command_at(&nodes.address(other), &["append", "new"]), "record\n");
    nodes.wait_until("that node creates a color", append);
}

#[test]
fn a_node_restarts_with_silent_dns() {
    with_cluster(|nodes, _, [_, node, _]| {
        nodes.wait_until("the node has recorded all hosts", || {
            let identity = std::fs::read_to_string(nodes.dir(node).join("node.json")).unwrap();
            identity.matches(":0\"").count() >= 3
        });
        nodes.degrade(Degradation::SilentLookups);
        nodes.kill(node);
        nodes.restart(node);
        nodes.wait_until_ready(node);
    });
}
