//! A cluster that lacks a shard, voters or space.

use std::process::Command;
use std::time::Duration;

use flexlog_testkit::process::Signal;
use flexlog_testkit::{binary, free_port, http, outcome, text, turn, until};

use super::load::Load;
use super::rig::{Rig, block_on};

fn append(rig: &Rig, color: &str, payload: &str, count: usize) {
    block_on(async {
        let log = rig.builder().connect(rig.seeds()).await.unwrap().color(color).await.unwrap();
        for _ in 0..count {
            log.append(payload.to_owned()).await.unwrap();
        }
    });
}

fn create(rig: &Rig, color: &str, target: &[&str]) {
    append(rig, color, "first", 0);
    rig.run(&[&["color", "move", color], target].concat()).unwrap();
}

fn restart(rig: &mut Rig, name: &str) {
    rig.kill(name);
    rig.spawn(name, "cluster.toml");
}

/// Shards of one replica each, below one leaf.
fn with_shards(count: u32) -> Option<Rig> {
    let mut rig = Rig::new(false)?;
    rig.shards = (1..=count).map(|id| (id, ("leaf-1", vec![id]))).collect();
    rig.start_all();
    Some(rig)
}

#[test]
fn a_lost_shard_stops_no_other_through_failovers_and_may_return() {
    let _turn = turn();
    let Some(mut rig) = with_shards(3) else { return };
    create(&rig, "low", &["--shard", "1"]);
    create(&rig, "high", &["--shard", "1", "--owner", "root"]);
    create(&rig, "wide", &["--shard", "1", "--shard", "2", "--owner", "root"]);
    create(&rig, "partly", &["--shard", "1", "--shard", "3", "--owner", "root"]);
    create(&rig, "wholly", &["--shard", "3", "--owner", "root"]);
    let intact = Load::start(rig.builder(), rig.seeds(), &["low", "high", "wide"]);
    let affected = Load::start(rig.builder(), rig.seeds(), &["partly", "wholly"]);
    rig.kill("replica-3");
    for position in ["leaf-1", "root"] {
        restart(&mut rig, position);
        intact.goes_on();
    }
    let listed = rig.run(&["colors"]).unwrap();
    assert_eq!((listed.lines().count(), listed.matches("shard 3 does not answer").count()), (5, 2), "{listed}");
    assert!(rig.run(&["status", "--check"]).unwrap_err().contains("waits for shard 3"));
    assert!(rig.run(&["color", "move", "low", "--shard", "3"]).unwrap_err().contains("no member of shard 3"));
    rig.run(&["color", "move", "low", "--shard", "2"]).unwrap();
    rig.spawn("replica-3", "cluster.toml");
    affected.check();
    intact.check();
}

#[test]
fn a_lost_shard_is_given_up_and_its_color_is_restored() {
    let _turn = turn();
    let Some(mut rig) = with_shards(2) else { return };
    create(&rig, "doomed", &["--shard", "2"]);
    append(&rig, "doomed", "saved", 1);
    let backups = rig.path("backups").display().to_string();
    rig.run(&["backup", &backups]).unwrap();
    create(&rig, "deleted", &["--shard", "2"]);
    assert!(rig.run(&["cluster", "give-up", "2", "--yes"]).unwrap_err().contains("replica 2 answers"));
    assert!(rig.run(&["cluster", "give-up", "9", "--yes"]).unwrap_err().contains("there is no shard 9"));

    rig.kill("replica-2");
    restart(&mut rig, "leaf-1");
    rig.hears("leaf-1", "cannot be sealed");
    rig.run(&["color", "delete", "deleted", "--yes"]).unwrap();
    let unconfirmed = rig.run(&["cluster", "give-up", "2"]).unwrap_err();
    assert!(unconfirmed.contains("'doomed'") && unconfirmed.contains("--yes"), "{unconfirmed}");
    std::fs::copy(rig.path("cluster.toml"), rig.path("first.toml")).unwrap();
    rig.shards.remove(&2);
    rig.write();
    assert!(outcome(rig.apply(&["--timeout", "200ms"]), "").unwrap_err().contains("cluster give-up 2"));

    assert!(rig.run(&["cluster", "give-up", "2", "--yes"]).unwrap().contains("deleted 1 color"));
    outcome(rig.apply(&[]), "").unwrap();
    rig.run(&["restore", &backups]).unwrap();
    rig.spawn("replica-2", "first.toml");
    rig.ended("replica-2").unwrap_err();
    append(&rig, "doomed", "later", 1);
    assert_eq!(rig.run(&["read", "doomed"]).unwrap(), "saved\nlater\n");
    until("a healthy cluster", || rig.run(&["status", "--check"]));

    rig.kill("replica-1");
    assert!(rig.run(&["cluster", "give-up", "1", "--yes"]).unwrap_err().contains("first add another"));
}

#[test]
fn a_deletion_is_not_confirmed_until_a_silent_shard_is_stopped_or_given_up() {
    let _turn = turn();
    for (is_quic, is_given_up) in [(false, true), (true, false)] {
        let Some(mut rig) = Rig::new(is_quic) else { return };
        rig.shards = (1..=2).map(|id| (id, ("leaf-1", vec![id]))).collect();
        rig.start_all();
        create(&rig, "c", &["--shard", "2"]);
        rig.signal("replica-2", Signal::STOP);
        block_on(async {
            let builder = rig.builder().request_timeout(Duration::from_secs(7));
            let client = builder.connect(rig.addresses["root"].clone()).await.unwrap();
            // The second attempt must not take the name for missing.
            for _ in 0..2 {
                let error = client.delete_color("c").await.unwrap_err().to_string();
                assert!(error.contains("cluster give-up 2"), "{error}");
            }
        });
        if is_given_up {
            rig.run(&["cluster", "give-up", "2", "--yes"]).unwrap();
        } else {
            rig.kill("replica-2");
        }
        until("the name is missing", || rig.run(&["read", "c"]).is_err_and(|error| error.contains("no color")));
    }
}

#[test]
fn a_standby_that_only_a_stale_file_names_counts_as_removed() {
    let _turn = turn();
    let Some(mut rig) = with_shards(2) else { return };
    rig.sequencers.insert("leaf-1", (Some("root"), 1));
    rig.write();
    std::fs::copy(rig.path("cluster.toml"), rig.path("stale.toml")).unwrap();
    // The metadata gets a list without the standby and no record of its removal, as from an earlier release.
    rig.sequencers.insert("leaf-1", (Some("root"), 0));
    rig.shards.remove(&2);
    rig.head = "revision = 1\n";
    rig.write();
    outcome(rig.apply(&[]), "").unwrap();
    rig.spawn("leaf-1-standby-1", "stale.toml");
    rig.hears("leaf-1-standby-1", "will not take over");
}

#[test]
fn a_drained_replica_is_shown_and_recalled_when_another_dies() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.start_all();
    let load = Load::start(rig.builder(), rig.seeds(), &["a"]);
    until("the drain", || rig.run(&["drain", "replica-1"]));
    assert!(rig.run(&["status"]).unwrap().contains("replica 1 is drained"));
    rig.kill("replica-2");
    load.check();
    assert_eq!(rig.members(1), [1, 3]);
}

#[test]
fn a_drain_keeps_a_majority_of_voters() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.sequencers.insert("root", (None, 1));
    rig.head = "[metadata]\nvoters = [\"root\", \"root-standby-1\", \"replica-1\"]\n";
    rig.start_all();
    // A leader forgets a drain when the replica first connects.
    until("replica 1 in the view", || rig.members(1).contains(&1));
    until("the drain", || rig.run(&["drain", "replica-1"]));
    assert!(rig.run(&["drain", "root-standby-1"]).unwrap_err().contains("replica-1 is drained"));
    rig.kill("replica-1");
    let refused = rig.run(&["drain", "root"]).unwrap_err();
    assert!(refused.contains("not a majority (replica-1 does not answer)"), "{refused}");
}

#[test]
fn a_move_that_does_not_fit_is_refused_before_it_fills_the_shard() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.shards = [1, 2].map(|id| (id, ("leaf-1", vec![id]))).into();
    let names = rig.write();
    let file = std::fs::read_to_string(rig.path("cluster.toml")).unwrap();
    std::fs::write(rig.path("cluster.toml"), file.replace("[storage]\n", "[storage]\nssd = false\n")).unwrap();
    names.iter().for_each(|name| rig.spawn(name, "cluster.toml"));
    names.iter().for_each(|name| rig.hears(name, &format!("ready {name}")));
    for (color, shard, records) in [("large", "1", 300), ("small", "1", 10), ("resident", "2", 200)] {
        create(&rig, color, &["--shard", shard]);
        append(&rig, color, &"x".repeat(100_000), records);
    }
    let refused = rig.run(&["color", "move", "large", "--shard", "2"]).unwrap_err();
    assert!(refused.contains("shard 2 has") && refused.contains("space to spare"), "{refused}");
    rig.run(&["color", "move", "small", "--shard", "2"]).unwrap();
    append(&rig, "resident", &"x".repeat(100_000), 100);
}

#[test]
fn new_and_restored_colors_avoid_a_lost_shard_and_http_lists_all() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.add_second_leaf();
    rig.shards = [(1, "leaf-1"), (2, "leaf-1"), (3, "leaf-2")].map(|(id, leaf)| (id, (leaf, vec![id]))).into();
    rig.start_all();
    create(&rig, "doomed", &["--shard", "3"]);
    append(&rig, "doomed", "saved", 1);
    let backups = rig.path("backups").display().to_string();
    rig.run(&["backup", &backups]).unwrap();
    rig.run(&["cluster", "balance", "colors", "--every", "1s"]).unwrap();
    rig.kill("replica-3");

    rig.run(&["restore", &backups, "--color", "doomed", "--rename", "rescued"]).unwrap();
    assert_eq!(rig.run(&["read", "rescued"]).unwrap(), "saved\n");
    for nth in 0..8 {
        let name = format!("new-{nth}");
        rig.run(&["color", "create", &name, "--width", ["1", "2"][nth % 2]]).unwrap();
        assert!(!rig.place(&name).1.contains(&3), "{name}");
        append(&rig, &name, "one", 1);
    }
    rig.run(&["color", "move", "rescued", "--width", "2"]).unwrap();
    assert_eq!(rig.place("rescued").1, [1, 2]);

    let address = format!("127.0.0.1:{}", free_port());
    let mut command = Command::new(binary());
    command.args(["run", "replica-1", "--http", &address, "--config"]).arg(rig.path("cluster.toml"));
    rig.stop("replica-1");
    rig.spawn_as("replica-1", command);
    until("the statistics of all colors but one", || {
        let body = http::request(&address, "GET /v1/colors?stats=true", "", b"").map_err(|it| it.to_string())?.body;
        let listed = text(&body);
        let counts = ["\"name\"", "\"stats\""].map(|key| listed.matches(key).count());
        if counts == [10, 9] { Ok(()) } else { Err(listed) }
    });
}

#[test]
fn a_drain_counts_no_dead_member_of_an_idle_shard() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.start_all();
    rig.kill("replica-2");
    let refused = rig.run(&["drain", "replica-1"]).unwrap_err();
    assert!(refused.contains("shard 1 needs 2 members"), "{refused}");
}
