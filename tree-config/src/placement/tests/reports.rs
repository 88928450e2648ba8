//! What the operator is told.

use flexlog_protocol::ReplicaId;

use super::model::{World, settings};
use super::scenarios::{stable, waits};
use crate::nodes::vitals::SlowReplica;
use crate::placement::{Slowness, risks};

fn risks_of(world: &World) -> Vec<String> {
    risks(world.tree(), &world.draft.cluster, &world.observe()).iter().map(ToString::to_string).collect()
}

#[test]
fn a_slow_replica_that_keeps_up_is_not_said_to_take_longer() {
    let text =
        |micros| Slowness::Replica(SlowReplica { replica: ReplicaId(7), micros, others_micros: 2_000 }).to_string();
    assert!(text(90_000).contains("up to 90 ms to respond, the others 2 ms"));
    assert!(text(4_000).contains("keeps up now"));
}

#[test]
fn three_nodes_or_zones_have_no_single_point_of_failure() {
    for zones in ["---", "abc", "aaabc", "aabbcc"] {
        let world = stable(zones, None);
        assert_eq!((risks_of(&world), waits(&world)), (Vec::new(), Vec::new()), "{zones}");
    }
}

#[test]
fn each_critical_node_and_zone_is_named() {
    let all = "losing node n0 would stop the metadata, sequencer 'root', shard 1";
    assert_eq!(risks_of(&stable("-", None)), [all]);
    assert_eq!(risks_of(&stable("aab", None)), ["losing zone a would stop the metadata, shards 1, 2, 3"]);
}

#[test]
fn an_outage_makes_the_remaining_nodes_critical() {
    let mut world = stable("---", Some(1));
    world.stop(1);
    let critical = ["n0", "n2"].map(|node| format!("losing node {node} would stop the metadata, shard 1"));
    assert_eq!(risks_of(&world), critical);
}

#[test]
fn a_removal_reports_its_progress_and_what_blocks_it() {
    let mut world = stable("----", Some(1));
    world.copy_steps = 100;
    world.set_leaving(0, true);
    world.run(2);
    let progress =
        ["node n0 is leaving: other nodes are taking over its part of shard 1", "node n3 is copying shard 1"];
    assert_eq!(waits(&world), progress);
    world.stop(1);
    assert_eq!(waits(&world)[0], "node n0 is leaving: its shards also need n1. Start or remove the unavailable nodes");
}

#[test]
fn a_wait_that_needs_a_slow_node_names_it() {
    let need = "its shards also need n1, which is slow. Check its disk, load and network, or add a node";
    let mut world = stable("----", None);
    world.machines[1].is_slow = true;
    world.run(2);
    world.stop(0);
    assert_eq!(waits(&world)[0], format!("node n0 is unavailable: to replace it, {need}"));
    world.start(0);
    world.set_leaving(0, true);
    world.run(20);
    assert_eq!(waits(&world)[0], format!("node n0 is leaving: {need}"));
    world.add_node('-');
    world.run(50);
    assert!(!world.is_registered(0));
}

#[test]
fn fewer_replicas_are_suggested_where_that_unblocks_a_removal() {
    let mut world = World::new("--", settings(3, None));
    world.set_leaving(1, true);
    assert!(waits(&world)[0].ends_with("`flexlog cluster set --replicas 1`"), "{:?}", waits(&world));
    world.set_settings(settings(1, None));
    world.settle();
    assert!(!world.is_registered(1));
}
