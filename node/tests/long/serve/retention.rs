//! Bounds on age and size hold while the members of a shard change.

use std::time::Duration;

use flexlog_client::Client;
use flexlog_testkit::ages::make_old;
use flexlog_testkit::nodes::Plan;
use flexlog_testkit::{json_lines, memory_folder, outcome, turn};
use tokio::runtime::Runtime;

#[test]
fn ages_survive_the_replacement_of_every_node_a_move_and_a_restore() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "2"]);
    nodes.run_with(&["append", "events"], "old\n");
    Runtime::new().unwrap().block_on(async {
        make_old(&Client::connect(nodes.addresses()).await.unwrap(), "events", Duration::from_hours(2)).await;
    });
    nodes.run_with(&["append", "events"], "new\n");

    for node in nodes.all() {
        nodes.kill(node);
        nodes.wipe(node);
        nodes.restart(node);
        nodes.wait_until_settled();
    }
    let folder = memory_folder();
    let backup = folder.path().join("backup").display().to_string();
    nodes.run(&["backup", &backup]);
    let expires_in_order = || {
        assert_eq!(nodes.run(&["tail", "events"]), "old\nnew\n");
        nodes.run(&["color", "set", "events", "--max-age", "1h"]);
        nodes.wait_until("only the old record expires", || nodes.run(&["tail", "events"]) == "new\n");
    };
    nodes.run(&["color", "move", "events", "--width", "2"]);
    expires_in_order();
    nodes.run(&["color", "delete", "events", "--yes"]);
    nodes.run(&["restore", &backup]);
    expires_in_order();

    let status = json_lines(&nodes.run(&["status", "--json"])).remove(0);
    let jobs = status["processes"].as_array().unwrap().iter().flat_map(|process| process["jobs"].as_array().unwrap());
    assert_eq!(jobs.filter(|job| job["name"] == "retention" && job["success_ago_s"].is_number()).count(), 6);
    assert!(nodes.run(&["status", "--jobs"]).contains("  key-expiry         succeeded "));
}

#[test]
fn a_bound_on_size_counts_only_live_records_and_acts_at_once() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let lines = |count: usize| format!("{:1000}\n", 0).repeat(count);
    let count = |color: &str| Some(json_lines(&nodes.try_run(&["info", color, "--json"]).ok()?)[0]["count"].clone());
    nodes.run(&["color", "create", "small", "--max-bytes", "50kB"]);
    nodes.run_with(&["append", "small", "--tag", "kept"], &lines(10));
    for _ in 0..5 {
        outcome(nodes.command(&["append", "small", "--tag", "kept", "--if-none", "kept", "--raw"]), &lines(500))
            .unwrap_err();
        let numbers = nodes.run_with(&["append", "small", "--tag", "done"], &lines(30));
        nodes.run(&["trim", "small", numbers.lines().last().unwrap(), "--tag", "done"]);
    }

    nodes.run_with(&["append", "large"], &lines(3000));
    nodes.run(&["color", "set", "large", "--max-bytes", "50kB"]);
    nodes.wait_until("the new bound holds", || count("large") == Some(50.into()));
    for node in nodes.all() {
        nodes.kill(node);
        nodes.wipe(node);
        nodes.restart(node);
        nodes.wait_until_settled();
        nodes.run_with(&["append", "large"], &lines(3));
        nodes.wait_until("the bound holds", || count("large") == Some(50.into()));
    }
    assert_eq!(count("small"), Some(10.into()));
}
