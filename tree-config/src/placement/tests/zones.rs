//! Zones that are paths.

use super::model::{REPLACE_STEPS, World, node, settings};
use crate::nodes;
use crate::placement::{Action, Domain, risks, waiting};

fn settled(zones: &str, shards: Option<u32>) -> World {
    let mut world = World::nested(zones, settings(3, shards));
    world.settle();
    world
}

/// The zones that have positions, sorted.
fn zones(world: &World) -> String {
    let mut zones: Vec<String> = world.tree().positions.iter().filter_map(|record| record.zone()).collect();
    zones.sort();
    zones.join(" ")
}

fn holder(world: &World, zone: &str) -> usize {
    world.holder(world.tree().position_of_zone(zone).unwrap().position).unwrap()
}

#[test]
fn each_prefix_gets_a_position() {
    let world = settled("eu/fra/1 eu/fra/2 eu us -", None);
    assert_eq!(zones(&world), "eu eu/fra eu/fra/1 eu/fra/2 us");
    assert_eq!(world.tree().shards.len(), 5);
    let below = |zone| world.tree().shards_below(world.tree().position_of_zone(zone).unwrap().position).count();
    assert_eq!(["eu", "eu/fra", "eu/fra/1", "us"].map(below), [3, 2, 1, 1]);
    assert_eq!(zones(&settled("eu/fra eu/fra eu/fra", None)), "eu eu/fra");
}

#[test]
fn the_widest_level_outweighs_the_others_and_the_load() {
    let world = settled("eu/a eu/b eu/c eu/d us/a ap/a", None);
    let replicas: Vec<usize> = world.machines.iter().map(|machine| machine.volume.len()).collect();
    assert_eq!(replicas[4..], [6, 6]);
}

#[test]
fn voters_survive_the_widest_level_that_they_can() {
    let voters = |zones| World::nested(zones, settings(3, None)).voters();
    assert_eq!(voters("eu/a eu/a eu/a eu/b eu/c"), ["n0", "n3", "n4"]);
    assert_eq!(voters("eu/a/1 eu/a/2 eu/b/1 eu/b/2 eu/c").len(), 5);
}

#[test]
fn a_position_fails_over_within_its_zone_until_that_has_no_node() {
    let mut world = settled("eu/a eu/a eu/b eu/b us us ap ap", None);
    for _ in 0..4 {
        let holder = holder(&world, "eu");
        assert!(holder < 4, "n{holder}");
        world.stop(holder);
        world.run(2);
    }
    assert!(holder(&world, "eu") >= 4);
    world.start(3);
    world.run(REPLACE_STEPS);
    assert_eq!(holder(&world, "eu"), 3);
}

#[test]
fn a_new_prefix_gets_a_position_which_outlives_its_last_node() {
    let mut world = settled("eu/a eu/b us/a", None);
    world.add_node("ap/tyo/1");
    world.settle();
    assert_eq!(["ap", "ap/tyo", "ap/tyo/1"].map(|zone| holder(&world, zone)), [3; 3]);
    world.set_leaving(3, true);
    world.run_until_silent().unwrap();
    world.stop(3);
    world.settle();
    assert_eq!(zones(&world), "ap ap/tyo ap/tyo/1 eu eu/a eu/b us us/a");
}

#[test]
fn zones_that_become_paths_get_shards_unless_their_number_is_fixed() {
    for (shards, expected) in [(None, "eu eu/a eu/b us us/a"), (Some(3), "eu us")] {
        let mut world = settled("eu eu us", shards);
        for (machine, zone) in ["eu/a", "eu/b", "us/a"].into_iter().enumerate() {
            world.machines[machine].node = node(machine, zone);
            world.register(machine);
            world.start(machine);
            world.settle();
        }
        assert_eq!(zones(&world), expected);
        world.set_settings(settings(3, Some(6)));
        world.settle();
        assert_eq!((zones(&world).as_str(), world.tree().shards.len()), ("eu eu/a eu/b us us/a", 6));
    }
}

#[test]
fn a_chain_of_positions_without_a_shard_is_discarded() {
    let mut world = settled("a b c", None);
    let add = |zone: &str| Action::AddZone { zone: zone.to_owned(), hosts: vec!["n0".to_owned()] };
    world.execute(&add("x/y"));
    assert_eq!(zones(&world), "a b c", "its parent is missing");
    for zone in ["x", "x/y", "x/y/z"] {
        world.execute(&add(zone));
    }
    assert_eq!(zones(&world), "a b c x x/y x/y/z");
    world.settle();
    assert_eq!(zones(&world), "a b c");
}

#[test]
fn each_level_is_a_risk_of_its_own() {
    let world = settled("eu/fra/1 eu/fra/2 eu/ams/1", None);
    let found = risks(world.tree(), &world.draft.cluster, &world.observe());
    let domains: Vec<Domain> = found.into_iter().map(|risk| risk.domain).collect();
    assert_eq!(domains, ["eu", "eu/fra"].map(|zone| Domain::Zone(zone.to_owned())));
}

#[test]
fn a_node_that_does_not_know_nested_zones_is_reported() {
    for (zones, expected) in [("a b c", 0), ("a/x b c", 1)] {
        let mut world = settled(zones, None);
        world.machines[2].state.version = "0.1.3".to_owned();
        let seen = world.observe();
        let waits = waiting(world.tree(), &world.draft.cluster, &seen);
        assert_eq!(waits.len(), expected);
        assert!(waits.iter().all(|wait| wait.is_blocked && wait.text.contains("node n2")), "{waits:?}");
        assert!(nodes::check_know_nested_zones(seen.nodes.values()).unwrap_err().to_string().contains("'n2'"));
    }
}
