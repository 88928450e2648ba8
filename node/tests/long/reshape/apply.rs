//! `flexlog cluster apply` and `flexlog drain`.

use std::fs;

use flexlog_testkit::{outcome, turn, until};

use super::load::Load;
use super::rig::{Rig, block_on};

/// Runs `apply` to its end, and starts each process when it asks for it. An old process of that name is stopped first.
fn apply(rig: &mut Rig) -> String {
    rig.spawn_as("apply", rig.apply(&[]));
    let mut started = Vec::new();
    until("the end of `apply`", || {
        let said = rig.said("apply");
        let asked = said.split("`flexlog run ").skip(1).filter_map(|rest| Some(rest.split_once(' ')?.0.to_owned()));
        for name in Vec::from_iter(asked) {
            if !started.contains(&name) {
                rig.running.contains_key(&name).then(|| rig.stop(&name));
                rig.spawn(&name, "cluster.toml");
                started.push(name);
            }
        }
        rig.running.get_mut("apply").unwrap().try_wait().unwrap().ok_or(said)
    });
    let said = rig.ended("apply").unwrap();
    assert!(outcome(rig.apply(&[]), "").unwrap().starts_with("the cluster is as"), "{said}");
    said
}

#[test]
fn a_cluster_grows_moves_and_shrinks_under_load() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.start_all();
    fs::copy(rig.path("cluster.toml"), rig.path("first.toml")).unwrap();
    rig.run(&["color", "create", "high", "--owner", "root"]).unwrap();
    let load = Load::start(rig.builder(), rig.seeds(), &["low", "high"]);

    rig.add_second_leaf();
    rig.shards.insert(1, ("leaf-1", vec![1, 2, 7]));
    rig.sequencers.insert("root", (None, 1));
    rig.write();
    let plan = outcome(rig.apply(&["--dry-run"]), "").unwrap();
    let steps = Vec::from_iter(plan.lines().map(|line| line.split(':').next().unwrap()));
    let added = ["+ shard 2", "+ sequencer leaf-2", "+ replica 7 of shard 1"];
    assert_eq!(steps, [&added[..], &["~ sequencer root", "~ voters", "- replica 3 of shard 1"]].concat());
    assert_eq!(rig.tree().shards.len(), 1, "a dry run changes nothing");

    // It is killed while it waits, and what is half there disturbs nothing.
    rig.spawn_as("apply", rig.apply(&[]));
    rig.hears("apply", "replica-4 does not run: start it at");
    rig.kill("apply");
    load.goes_on();
    assert!(rig.run(&["color", "create", "wide", "--width", "2"]).unwrap_err().contains("there are 1"));
    let said = apply(&mut rig);
    assert!(said.contains("done: - replica 3 of shard 1. Stop it"), "{said}");
    assert_eq!((rig.members(1), rig.members(2)), (vec![1, 2, 7], vec![4, 5, 6]));
    rig.stop("replica-3");
    rig.run(&["color", "create", "wide", "--width", "2"]).unwrap();

    // A process that still has the first file starts, and takes nothing back.
    rig.kill("replica-2");
    rig.spawn("replica-2", "first.toml");
    rig.hears("replica-2", "ready replica-2");
    assert!(rig.said("replica-2").contains("uses its metadata"));
    load.goes_on();

    ["replica-5", "root"].iter().for_each(|name| _ = rig.addresses.remove(*name));
    rig.write();
    let said = apply(&mut rig);
    assert!(said.contains("replica-5 is drained") && said.contains("a standby holds 'root'"), "{said}");
    load.goes_on();

    rig.sequencers.remove("leaf-1");
    rig.shards.remove(&1);
    rig.write();
    let refused = outcome(rig.apply(&[]), "").unwrap_err();
    assert!(refused.contains("nothing was changed") && refused.contains("color move wide --width 1"), "{refused}");
    rig.run(&["color", "move", "wide", "--width", "1"]).unwrap();
    apply(&mut rig);
    assert_eq!([rig.place("low"), rig.place("high")], [("leaf-2".into(), vec![2]), ("root".into(), vec![2])]);
    ["leaf-1", "replica-1", "replica-2", "replica-7"].iter().for_each(|name| rig.stop(name));
    load.check();
    until("a healthy cluster", || rig.run(&["status", "--check"]));

    rig.shards.insert(1, ("leaf-2", vec![8]));
    rig.write();
    assert!(outcome(rig.apply(&[]), "").unwrap_err().contains("shard 1 was removed"));
}

#[test]
fn a_client_that_was_idle_goes_on_after_its_shard_is_gone_with_certificates_too() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(true) else { return };
    rig.shards.insert(1, ("leaf-1", vec![1]));
    rig.start_all();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let log =
        runtime.block_on(async { rig.builder().connect(rig.seeds()).await.unwrap().color("idle").await.unwrap() });
    let first = runtime.block_on(log.append("before")).unwrap();

    rig.shards = [(2, ("leaf-1", vec![2]))].into();
    rig.write();
    apply(&mut rig);
    rig.stop("replica-1");
    assert!(runtime.block_on(log.tail()).unwrap() > first);
    assert!(runtime.block_on(log.append("after")).unwrap() > first);
    assert_eq!(rig.run(&["read", "idle"]).unwrap(), "before\nafter\n");
}

#[test]
fn the_last_members_of_a_shard_stay_until_new_ones_have_their_records() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.shards.insert(1, ("leaf-1", vec![1]));
    rig.start_all();
    block_on(async {
        rig.builder().connect(rig.seeds()).await.unwrap().color("kept").await.unwrap().append("x").await
    })
    .unwrap();
    rig.shards.insert(1, ("leaf-1", vec![2]));
    rig.write();
    let late = outcome(rig.apply(&["--timeout", "200ms"]), "").unwrap_err();
    assert!(late.contains("replica-2 does not run") && late.contains("again to resume"), "{late}");
    assert_eq!(rig.members(1), [1]);
    apply(&mut rig);
    rig.stop("replica-1");
    assert_eq!((rig.members(1), rig.run(&["read", "kept"]).unwrap()), (vec![2], "x\n".to_owned()));
}

#[test]
fn a_drained_process_has_no_duties_until_it_restarts() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.sequencers.insert("leaf-1", (Some("root"), 1));
    rig.start_all();
    let load = Load::start(rig.builder(), rig.seeds(), &["a"]);
    let is_whole = |rig: &Rig| until("a view of all replicas", || rig.members(1) == [1, 2, 3]);

    until("the drain", || rig.run(&["drain", "replica-1"]));
    load.goes_on();
    assert_eq!(rig.members(1), [2, 3]);
    assert!(rig.run(&["drain", "replica-2"]).unwrap_err().contains("needs 2 members"));
    rig.stop("replica-1");
    rig.spawn("replica-1", "cluster.toml");
    is_whole(&rig);
    until("the drain", || rig.run(&["drain", "replica-2"]));
    rig.run(&["drain", "replica-2", "--undo"]).unwrap();
    is_whole(&rig);

    for _ in 0..2 {
        let holder = rig.holder("leaf-1");
        until("the drain", || rig.run(&["drain", &holder]));
        assert_ne!(rig.holder("leaf-1"), holder);
        load.goes_on();
    }
    assert!(rig.run(&["drain", "root"]).unwrap_err().contains("add a standby"));
    assert!(rig.run(&["drain", "replica-9"]).unwrap_err().contains("there is no replica 9"));
    load.check();
}

#[test]
fn neither_a_dead_replica_that_goes_nor_a_drained_one_that_stays_holds_a_removal_up() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.shards.insert(1, ("leaf-1", vec![1, 2, 3, 4, 5]));
    rig.start_all();
    until("the drain", || rig.run(&["drain", "replica-3"]));
    rig.kill("replica-5");
    let load = Load::start(rig.builder(), rig.seeds(), &["a"]);
    load.goes_on();
    rig.shards.insert(1, ("leaf-1", vec![1, 2, 3]));
    rig.write();
    apply(&mut rig);
    assert_eq!(rig.members(1), [1, 2, 3]);
    load.check();
}
