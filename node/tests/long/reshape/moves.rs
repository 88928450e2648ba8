//! `flexlog color move` in a cluster of processes: other owners, a mover that dies, a move that is given up, and rights.

use flexlog_testkit::{outcome, turn, until};
use rustix::process::Signal;

use super::load::Load;
use super::rig::{Rig, block_on};

#[test]
fn a_color_changes_its_owner_and_width_and_a_move_outlives_the_root() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.add_second_leaf();
    rig.sequencers.insert("root", (None, 1));
    rig.start_all();
    rig.run(&["color", "create", "a", "--owner", "leaf-1", "--max-age", "7d"]).unwrap();
    let load = Load::start(rig.builder(), rig.seeds(), &["a"]);
    let moves: [(&[&str], &str, &[u32]); 4] = [
        (&["--owner", "root"], "root", &[1]),
        (&["--width", "2"], "root", &[1, 2]),
        (&["--owner", "leaf-2", "--width", "1"], "leaf-2", &[2]),
        (&["--shard", "2"], "leaf-2", &[2]),
    ];
    for (words, owner, shards) in moves {
        let said = rig.run(&[&["color", "move", "a"], words].concat()).unwrap();
        assert_eq!(rig.place("a"), (owner.to_owned(), shards.to_vec()));
        assert!(said.contains("kept 1w"), "its retention moves with it: {said}");
        load.goes_on();
    }
    for (words, why) in
        [(["--shard", "9"], "no shard 9"), (["--width", "3"], "there are 2"), (["--owner", "x"], "no position")]
    {
        let said = rig.run(&[&["color", "move", "a"], &words[..]].concat()).unwrap_err();
        assert!(said.contains(why), "{said}");
    }

    // The target's leader stands still, so a move is under way for as long as the test likes.
    let is_moving = |rig: &Rig| {
        let root = &rig.addresses[&rig.holder("root")];
        let status = block_on(async { rig.builder().connect(root).await.unwrap().status().await.unwrap() });
        status.warnings.contains(&"color 'a' is being moved".to_owned())
    };
    rig.signal("leaf-1", Signal::STOP);
    rig.spawn_as("move", rig.command(&["color", "move", "a", "--shard", "1"]));
    until("the start of the move", || is_moving(&rig));
    load.goes_on();
    assert!(rig.run(&["color", "move", "a", "--width", "2"]).unwrap_err().contains("--cancel"));
    rig.run(&["color", "move", "a", "--cancel"]).unwrap();
    assert!(rig.ended("move").unwrap_err().contains("an operator has cancelled"));
    assert_eq!(rig.place("a").1, [2]);
    load.goes_on();

    rig.spawn_as("move", rig.command(&["color", "move", "a", "--shard", "1"]));
    until("the start of the move", || is_moving(&rig));
    rig.kill("move");
    rig.signal("leaf-1", Signal::CONT);
    rig.kill(&rig.holder("root"));
    until("the end of the move", || {
        rig.run(&["colors"])?.contains("leaf-1").then_some(()).ok_or("not moved".to_owned())
    });
    load.check();
    assert_eq!(rig.run(&["colors"]).unwrap().lines().filter(|line| line.contains("leaf")).count(), 1);
}

#[test]
fn only_an_admin_of_everything_moves_colors_and_a_writer_follows_them() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    (rig.head, rig.shards) = ("access = \"rights\"\n", [(1, ("leaf-1", vec![1])), (2, ("leaf-1", vec![2]))].into());
    rig.start_all();
    let key = std::fs::read_to_string(rig.path("data/node.key")).unwrap();
    let with = |token: &str, words: &[&str]| {
        let mut command = rig.command(words);
        command.env("FLEXLOG_TOKEN", token.trim());
        outcome(command, "")
    };
    let token = with(&key, &["token", "create", "ann"]).unwrap();
    with(&key, &["role", "grant", "ann", "admin", "ann/"]).unwrap();
    let load = Load::start(rig.builder().token(token.trim()), rig.seeds(), &["ann/a"]);
    for words in [
        &["color", "move", "ann/a", "--width", "2"][..],
        &["drain", "replica-1", "--undo"],
        &["cluster", "balance", "all"],
    ] {
        assert!(with(&token, words).unwrap_err().contains("permission denied"), "{words:?}");
    }
    assert!(with(&key, &["color", "move", "ann/a", "--width", "2"]).unwrap().contains("shards 1, 2"));
    load.check();
}
