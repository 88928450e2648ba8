//! Specific faults and changes, with the actions that they must and must not cause.

use flexlog_protocol::{ClusterId, Position, ReplicaId, ShardId, Time};

use super::model::{Bug, REPLACE_STEPS, World, node, settings};
use crate::fields::{Balance, Stage};
use crate::nodes::vitals::{SlowReplica, Vitals};
use crate::nodes::{self, Node};
use crate::placement::{Action, Planner, SECOND, waiting};
use crate::record::ReplicaRecord;

/// A cluster with three replicas of each shard, whose nodes are stable.
pub(super) fn stable(zones: &str, shards: Option<u32>) -> World {
    let mut world = World::new(zones, settings(3, shards));
    assert_eq!(world.run(4), []);
    world
}

fn added_on(actions: &[Action]) -> Vec<&str> {
    let added = actions.iter().filter_map(|action| match action {
        Action::AddReplica { node, .. } => Some(node.as_str()),
        _ => None,
    });
    added.collect()
}

fn only_moves_leaders(actions: &[Action]) -> bool {
    actions.iter().all(|action| matches!(action, Action::MoveLeader { .. }))
}

fn leaders(world: &World, machine: usize) -> usize {
    world.tree().shards.iter().filter(|shard| world.holder(shard.leaf) == Some(machine)).count()
}

pub(super) fn waits(world: &World) -> Vec<String> {
    waiting(world.tree(), &world.draft.cluster, &world.observe()).iter().map(ToString::to_string).collect()
}

#[test]
fn one_good_copy_refills_two_wiped_nodes() {
    for has_appends in [false, true] {
        let mut world = stable("---", None);
        world.has_appends = has_appends;
        world.wipe(0);
        world.wipe(1);
        assert_eq!(added_on(&world.run(2)).len(), 6, "at once");
        assert_eq!(added_on(&world.settle()), [""; 0]);
    }
}

#[test]
fn a_wiped_node_gets_its_own_replicas_back() {
    let mut world = stable("-----", None);
    world.wipe(3);
    assert_eq!(added_on(&world.settle()), ["n3"; 3]);
}

#[test]
fn nothing_is_replaced_until_a_good_copy_answers() {
    let mut world = stable("---", None);
    let right_volume = world.wipe(0);
    world.wipe(1);
    world.wipe(2);
    let before = world.tree().replicas.clone();
    assert_eq!(world.run(3 * REPLACE_STEPS), []);
    assert_eq!(world.tree().replicas, before);
    assert!(waits(&world)[0].contains("shard 1 has no reachable copy"), "{:?}", waits(&world));
    world.swap_volume(0, right_volume);
    world.settle();
}

#[test]
fn the_right_volume_still_counts_while_its_replacement_copies() {
    let mut world = stable("---", None);
    world.has_appends = false;
    world.copy_steps = 10;
    let right_volume = world.wipe(0);
    assert_eq!(added_on(&world.run(3)), ["n0"; 3]);
    // The copies that the replacement relied on are lost too.
    world.wipe(1);
    world.wipe(2);
    world.swap_volume(0, right_volume.clone());
    world.settle();
    assert_eq!(world.machines[0].volume, right_volume);
}

#[test]
fn a_restart_moves_nothing_until_the_node_is_stable() {
    let mut world = stable("-----", Some(10));
    world.stop(2);
    assert_eq!(world.run(REPLACE_STEPS - 1), []);
    // It crashes again and again.
    for _ in 0..2 * REPLACE_STEPS {
        world.start(2);
        assert_eq!(world.run(2), []);
    }
    assert_eq!(leaders(&world, 2), 0);
    assert!(only_moves_leaders(&world.settle()));
    assert_eq!(leaders(&world, 2), 2);
}

#[test]
fn an_absent_node_is_replaced_only_from_spare_capacity() {
    let mut world = stable("---", None);
    world.stop(1);
    assert!(only_moves_leaders(&world.run(3 * REPLACE_STEPS)));
    assert!(waits(&world)[0].ends_with("start it again, or add a node"), "{:?}", waits(&world));
    world.add_node('-');
    assert_eq!(added_on(&world.settle()), ["n3"; 3]);
    assert_eq!(world.voters(), ["n0", "n2", "n3"]);
}

#[test]
fn a_new_or_paused_planner_waits_the_whole_time() {
    let mut world = stable("----", None);
    world.stop(1);
    for _ in 0..3 {
        assert_eq!(world.run(REPLACE_STEPS - 1), []);
        world.planner = Planner::new();
    }
    assert_eq!(world.run(1), []);
    world.now = Time(world.now.0 + 3600 * SECOND);
    assert_eq!(world.run(1), []);
    assert_ne!(added_on(&world.run(REPLACE_STEPS)), [""; 0]);
}

#[test]
fn a_controller_that_reaches_no_node_does_nothing() {
    let mut world = stable("abcab", None);
    world.machines.iter_mut().for_each(|machine| machine.is_cut_off = true);
    assert_eq!(world.run(3 * REPLACE_STEPS), []);
}

#[test]
fn a_cluster_grows_from_one_node_to_five_and_shrinks_to_three() {
    let mut world = stable("-", None);
    for (min_view, voters) in [(2, 1), (2, 3), (2, 3), (2, 5)] {
        world.add_node('-');
        world.settle();
        assert_eq!((world.tree().shards[0].min_view, world.voters().len()), (min_view, voters));
        assert_eq!(world.tree().shards.len(), world.machines.len());
    }
    world.set_leaving(0, true);
    world.set_leaving(4, true);
    world.settle();
    let names: Vec<String> = nodes::nodes(world.tree()).into_iter().map(|node| node.name).collect();
    assert_eq!(names, ["n1", "n2", "n3"]);
    assert_eq!(world.tree().shards.len(), 5);
}

#[test]
fn a_dead_node_is_removed_without_waiting() {
    let mut world = stable("----", None);
    world.set_settings(nodes::Settings::default());
    world.stop(0);
    world.set_leaving(0, true);
    world.settle();
    assert!(!world.is_registered(0));
}

#[test]
fn a_removal_that_would_leave_too_few_nodes_waits() {
    let mut world = stable("---", None);
    world.set_leaving(2, true);
    assert_eq!(added_on(&world.run(2 * REPLACE_STEPS)), [""; 0]);
    assert_eq!(world.tree().replicas.len(), 9);
    let why = "node n2 is leaving: each shard needs 3 nodes, and only 2 would stay. Add a node, or run \
               `flexlog node remove n2 --cancel`";
    assert_eq!(waits(&world), [why]);
    world.add_node('-');
    world.settle();
    assert_eq!(waits(&world), [""; 0]);
}

#[test]
fn a_long_copy_starts_once_and_limits_the_others() {
    let mut world = stable("---", Some(12));
    world.copy_steps = 100;
    world.add_node('-');
    assert_eq!(added_on(&world.run(50)), ["n3"; 2]);
    world.planner = Planner::new();
    let later = world.run(45);
    assert!(later.iter().all(|action| matches!(action, Action::Drain { is_drained: false, .. })), "{later:?}");
    world.copy_steps = 1;
    assert_eq!(added_on(&world.settle()), ["n3"; 7]);
}

#[test]
fn zones_that_are_added_later_spread_the_replicas() {
    let mut world = stable("------", None);
    for (machine, zone) in "aabbcc".chars().enumerate() {
        world.machines[machine].node = node(machine, zone);
        world.register(machine);
        world.start(machine);
        world.run(2);
    }
    world.settle();
    world.add_node('c');
    world.settle();
    let path: Vec<&str> = world.tree().path(world.tree().shards[6].leaf).map(|it| it.name.as_str()).collect();
    assert_eq!(path, ["shard-7", "zone-c", "root"]);
}

#[test]
fn leaders_run_in_the_zones_of_their_subtrees_and_return_there() {
    let mut world = stable("aabbcc", Some(12));
    let is_home = |world: &World| {
        world.tree().shards.iter().all(|shard| {
            let home = world.tree().path(shard.leaf).find_map(|record| record.zone());
            world.machines[world.holder(shard.leaf).unwrap()].node.zone == home
        })
    };
    assert!(is_home(&world));
    world.stop(0);
    world.stop(1);
    world.run(REPLACE_STEPS / 2);
    world.start(0);
    world.start(1);
    assert!(only_moves_leaders(&world.settle()));
    assert!(is_home(&world));
    assert_eq!((0..6).map(|machine| leaders(&world, machine)).collect::<Vec<_>>(), [2; 6]);
}

#[test]
fn a_lost_zone_is_replaced_and_used_again() {
    let mut world = stable("aabbcc", None);
    world.stop(4);
    world.stop(5);
    world.settle();
    world.start(4);
    world.start(5);
    world.settle();
}

#[test]
fn three_voters_are_chosen_if_one_zone_would_have_a_majority_of_five() {
    let voters = |zones| World::new(zones, settings(3, None)).voters();
    assert_eq!(voters("aaabc"), ["n0", "n3", "n4"]);
    assert_eq!(voters("aabbc").len(), 5);
    assert_eq!(voters("aaabb").len(), 5, "three would be no safer");
}

#[test]
fn larger_nodes_get_more() {
    let nodes: Vec<Node> =
        [4, 4, 4, 4, 8].iter().enumerate().map(|(i, it)| Node { cores: *it, ..node(i, '-') }).collect();
    let world = World::of(&nodes, settings(3, None));
    assert_eq!((0..5).map(|machine| leaders(&world, machine)).collect::<Vec<_>>(), [1, 1, 1, 1, 2]);
    assert_eq!(world.machines.iter().map(|machine| machine.volume.len()).collect::<Vec<_>>(), [3, 3, 3, 3, 6]);
}

#[test]
fn a_large_node_adds_four_shards() {
    let nodes: Vec<Node> = (0..3).map(|index| Node { cores: 32, ..node(index, '-') }).collect();
    let (_, tree) =
        nodes::first_records(ClusterId(uuid::Uuid::nil()), "n0", &nodes, nodes::Settings::default()).unwrap();
    assert_eq!(tree.shards.len(), 12);
}

#[test]
fn the_largest_cluster_starts_balanced() {
    let nodes: Vec<Node> = (0..nodes::MAX_NODES).map(|index| Node { cores: 64, ..node(index, '-') }).collect();
    let (_, tree) =
        nodes::first_records(ClusterId(uuid::Uuid::nil()), "n0", &nodes, nodes::Settings::default()).unwrap();
    assert_eq!(tree.shards.len(), nodes::MAX_SHARDS as usize);
    let hosts: Vec<String> = tree.replicas.iter().filter_map(ReplicaRecord::node).collect();
    assert!(nodes.iter().all(|node| hosts.iter().filter(|host| **host == node.name).count() == 3));
}

#[test]
fn balancing_by_load_is_not_undone() {
    let mut world = stable("abc", Some(6));
    world.draft.cluster = world.draft.cluster.clone().with_balance(Balance { leaders: true, ..Balance::default() });
    for position in world.tree().positions.iter().map(|record| record.position).collect::<Vec<_>>() {
        let mut candidates = nodes::candidates(world.tree(), position).into_iter();
        let to = candidates.find(|address| address.starts_with("10.0.0.0:")).unwrap();
        world.execute(&Action::MoveLeader { position, to });
    }
    assert_eq!(world.run(20), []);
    assert_eq!(leaders(&world, 0), 6);
}

#[test]
fn a_failing_disk_is_retried_less_and_less_often() {
    let mut world = stable("---", Some(1));
    world.machines[1].has_bad_disk = true;
    world.wipe(1);
    let attempts = added_on(&world.run(150)).len();
    assert!((4..=10).contains(&attempts), "{attempts}");
    assert!(world.tree().replicas.len() <= 4);
    world.machines[1].has_bad_disk = false;
    world.start(1);
    world.settle();
}

#[test]
fn a_forgotten_drain_is_cancelled() {
    let mut world = stable("---", None);
    world.execute(&Action::Drain { replica: ReplicaId(2), leader: String::new(), is_drained: true });
    let mut actions = world.settle();
    // Its node leads nothing while it is out.
    actions.retain(|action| !matches!(action, Action::MoveLeader { .. }));
    assert!(matches!(actions[..], [Action::Drain { replica: ReplicaId(2), is_drained: false, .. }]), "{actions:?}");
}

#[test]
fn a_forgotten_drain_does_not_block_that_of_another_member() {
    let mut world = stable("---", Some(1));
    for replica in (1..=3).map(ReplicaId) {
        world.execute(&Action::Drain { replica, leader: String::new(), is_drained: true });
    }
    world.set_settings(settings(2, Some(1)));
    let actions = world.settle();
    assert!(actions.iter().any(|action| matches!(action, Action::Drain { is_drained: false, .. })), "{actions:?}");
    assert_eq!(world.tree().replicas.len(), 2);
}

#[test]
fn a_new_shard_that_loses_all_replicas_is_discarded() {
    let mut world = stable("---", Some(1));
    world.set_settings(settings(3, Some(2)));
    world.run(2);
    for machine in &mut world.machines {
        machine.volume.retain(|replica| replica.0 <= 3);
    }
    assert!(world.settle().contains(&Action::DiscardShard(ShardId(2))));
    let shards: Vec<_> = world.tree().shards.iter().map(|shard| (shard.shard.0, shard.stage())).collect();
    assert_eq!(shards, [(1, Stage::Active), (3, Stage::Active)]);
}

#[test]
fn a_zone_position_that_gets_no_shard_is_discarded() {
    let mut world = stable("abc", Some(1));
    let positions = world.tree().positions.len();
    world.execute(&Action::AddZone { zone: "c".to_owned(), hosts: vec!["n2".to_owned()] });
    assert_eq!(world.tree().positions.len(), positions + 1);
    assert!(world.settle().iter().any(|action| matches!(action, Action::DiscardZone(_))));
    assert_eq!(world.tree().positions.len(), positions);
}

#[test]
fn metadata_without_voters_gets_them_again() {
    let mut world = stable("--", None);
    world.draft.cluster.set_voters(&[]);
    assert_eq!(world.settle(), [Action::SetVoters { from: Vec::new(), to: vec!["n0".to_owned()] }]);
}

#[test]
fn a_converted_folder_keeps_its_copies_until_other_nodes_take_them() {
    let mut world = World::new("-", settings(3, Some(1)));
    for replica in [2, 3].map(ReplicaId) {
        let record = ReplicaRecord { replica, ..world.tree().replicas[0].clone() };
        world.draft.tree.replicas.push(record);
        world.draft.tree.shards[0].view.members.push(replica);
    }
    world.draft.tree.shards[0].min_view = 2;
    world.draft.cluster.next_replica = ReplicaId(4);
    world.draft.derive_addresses();
    assert_eq!(world.run(20), []);

    world.machines[0].volume.remove(&ReplicaId(1));
    world.run_until_silent().unwrap();
    assert_eq!(world.tree().shards[0].view.members, [2, 3, 4].map(ReplicaId));
    assert_eq!(world.tree().replicas.len(), 3);

    world.add_node('-');
    world.add_node('-');
    assert_eq!(added_on(&world.settle()), ["n1", "n2"]);
}

fn held_by(world: &World, machine: usize) -> usize {
    world.tree().positions.iter().filter(|record| world.holder(record.position) == Some(machine)).count()
}

#[test]
fn positions_leave_both_ends_of_a_broken_link_once_and_return_when_it_heals() {
    for (zones, steps) in [("---", 10), ("---", 100), ("abc", 10), ("-------", 10)] {
        let mut world = stable(zones, None);
        let affected = held_by(&world, 0) + held_by(&world, 1);
        world.machines[0].state.unanswered = Some(vec!["n1".to_owned()]);
        assert_eq!(world.run(2), [], "it may be brief");
        assert_eq!(world.run(steps).len(), affected, "{zones}");
        assert_eq!(held_by(&world, 0) + held_by(&world, 1), 0, "{zones}");
        world.machines[0].state.unanswered = None;
        assert!(only_moves_leaders(&world.settle()));
    }
}

#[test]
fn only_a_node_that_cannot_dial_or_be_polled_loses_its_positions() {
    for is_cut_off in [false, true] {
        let mut world = stable("---", None);
        let affected = held_by(&world, 0);
        world.machines[0].is_cut_off = is_cut_off;
        world.machines[0].state.unanswered = Some(vec!["n1".to_owned(), "n2".to_owned()]);
        assert_eq!((world.run(REPLACE_STEPS - 1).len(), held_by(&world, 0)), (affected, 0));
    }
}

const POSTPONED: &str = "leaders are balanced once no node is slow and no link between nodes is broken";

#[test]
fn a_broken_link_is_waited_for_only_if_leaders_are_unbalanced() {
    let mut world = stable("---", None);
    world.machines[0].state.unanswered = Some(vec!["n1".to_owned()]);
    assert_eq!(waits(&world), [""; 0]);
    assert!(only_moves_leaders(&world.run(10)));
    assert_eq!(waits(&world), [POSTPONED]);
}

#[test]
fn a_slow_node_leads_nothing_until_it_is_fast_and_keeps_its_replicas() {
    for is_found_by_polls in [false, true] {
        let mut world = stable("---", None);
        let affected = held_by(&world, 0);
        if is_found_by_polls {
            world.machines[1].state.vitals.slow_nodes = vec!["n0".to_owned()];
            assert_eq!(world.run(5), [], "the witness may be at fault");
            world.machines[2].state.vitals.slow_nodes = vec!["n0".to_owned()];
        } else {
            let replica = *world.machines[0].volume.first().unwrap();
            let report = SlowReplica { replica, micros: 100_000, others_micros: 1_000 };
            world.machines[1].state.vitals.slow_replicas = vec![report];
        }
        let actions = world.run(5 * REPLACE_STEPS);
        assert!(only_moves_leaders(&actions));
        assert_eq!((actions.len(), held_by(&world, 0)), (affected, 0));
        assert_eq!(waits(&world), [POSTPONED]);

        world.machines.iter_mut().for_each(|machine| machine.state.vitals = Vitals::default());
        assert!(only_moves_leaders(&world.settle()));
        assert!(held_by(&world, 0) > 0);
    }
}

#[test]
fn a_node_is_removed_or_replaced_without_a_slow_one() {
    for is_dead in [false, true] {
        let mut world = stable("-----", None);
        world.machines[2].is_slow = true;
        assert_eq!(added_on(&world.run(2 * REPLACE_STEPS)), [""; 0], "slowness alone moves no replica");
        if is_dead {
            world.stop(4);
        } else {
            world.set_leaving(4, true);
        }
        assert!(!added_on(&world.run(5 * REPLACE_STEPS)).contains(&"n2"));
        assert_eq!(super::checks::has_no_departing_node(&world), Ok(()));
        world.machines[2].is_slow = false;
        world.settle();
    }
}

#[test]
fn new_shards_avoid_a_slow_node() {
    let mut world = stable("----", Some(1));
    world.machines[3].is_slow = true;
    world.set_settings(settings(3, Some(4)));
    world.run(REPLACE_STEPS);
    assert_eq!((world.tree().shards.len(), world.machines[3].volume.len()), (4, 0));
}

/// Drops a machine's replica from the shard that `leader` leads. Returns that shard's leaf.
fn drop_replica(world: &mut World, machine: usize, leader: usize) -> Position {
    let at = world.tree().shards.iter().position(|shard| world.holder(shard.leaf) == Some(leader)).unwrap();
    let shard = &mut world.draft.tree.shards[at];
    shard.view.members.retain(|member| !world.machines[machine].volume.contains(member));
    shard.leaf
}

#[test]
fn positions_do_not_move_to_a_node_whose_replica_has_just_been_dropped() {
    for dropped in [1, 2] {
        let mut world = stable("---", None);
        world.copy_steps = 100;
        drop_replica(&mut world, dropped, 3 - dropped);
        world.machines[1].state.vitals.slow_nodes = vec!["n0".to_owned()];
        world.machines[2].state.vitals.slow_nodes = vec!["n0".to_owned()];
        let before = held_by(&world, dropped);
        world.run(1);
        assert_eq!((held_by(&world, 0), held_by(&world, dropped)), (0, before));
    }
}

#[test]
fn a_drop_moves_a_nodes_positions_only_while_the_leader_that_dropped_it_leads() {
    for is_replaced in [false, true] {
        let mut world = stable("---", None);
        world.copy_steps = 100;
        let before = held_by(&world, 0);
        let position = drop_replica(&mut world, 0, 1);
        if is_replaced {
            let to = nodes::candidates(world.tree(), position).into_iter().find(|it| it.starts_with("10.0.0.2:"));
            world.execute(&Action::MoveLeader { position, to: to.unwrap() });
        }
        world.run(8);
        assert_eq!(held_by(&world, 0), if is_replaced { before } else { 0 });
    }
}

#[test]
fn balancing_waits_after_a_failover_between_running_nodes() {
    let mut world = stable("---", None);
    let position = world.tree().shards[0].leaf;
    let to = nodes::candidates(world.tree(), position).pop().unwrap();
    world.execute(&Action::MoveLeader { position, to });
    assert_eq!(world.run(3), []);
    assert_eq!(world.settle().len(), 1);
}

#[test]
fn no_second_leader_is_sent_to_a_node_while_a_slow_handover_is_in_flight() {
    for late in 0..3 {
        let mut world = stable("---", None);
        world.stop(1);
        world.run(3);
        world.start(1);
        world.bug = Some(Bug::SkipsHandovers);
        // One shard takes its replica back later than the others.
        let shard = world.tree().shards[late].shard;
        let replica = world.tree().replicas_of(shard).find(|it| world.host(it.replica) == Some(1)).unwrap().replica;
        let mut requests = Vec::new();
        for is_drained in [true, false] {
            world.execute(&Action::Drain { replica, leader: String::new(), is_drained });
            requests.extend(world.run(8));
        }
        requests.dedup();
        assert_eq!(requests.len(), 1, "{requests:?}");
    }
}

#[test]
fn positions_stop_returning_to_a_flapping_link() {
    let mut world = stable("---", None);
    for flap in 0..30 {
        world.machines[0].state.unanswered = Some(vec!["n1".to_owned()]);
        let mut moves = world.run(10).len();
        world.machines[0].state.unanswered = None;
        moves += world.run(7).len();
        assert_eq!(moves > 0, flap < 3, "{flap}");
    }
    world.settle();
    assert!(held_by(&world, 0) > 0);
}
