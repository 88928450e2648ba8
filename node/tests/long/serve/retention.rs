//! Bounds on age and size hold while the members of a shard change.

use std::fs;

use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::{json_lines, outcome, turn};
use serde_json::Value;

/// The retention file of a node's only replica, once it has a sample.
fn saved(nodes: &Nodes, node: usize) -> Option<Value> {
    let bytes = fs::read(nodes.stores(node).first()?.join("retention.json")).ok()?;
    serde_json::from_slice(&bytes).ok().filter(|content| oldest(content).is_some())
}

fn oldest(content: &Value) -> Option<u64> {
    content["colors"][0][1][0][0].as_u64()
}

#[test]
fn ages_survive_the_replacement_of_every_node() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    nodes.run(&["color", "create", "events", "--max-age", "3h"]);
    nodes.run_with(&["append", "events"], "old\n");
    nodes.wait_until("every member has a sample", || (0..3).all(|node| saved(&nodes, node).is_some()));

    // Only the last node knows that the record is two hours old.
    nodes.stop(&[2]);
    let mut content = saved(&nodes, 2).unwrap();
    let appended = oldest(&content).unwrap() - 7200;
    content["colors"][0][1][0][0] = appended.into();
    fs::write(nodes.stores(2)[0].join("retention.json"), content.to_string()).unwrap();
    nodes.restart(2);
    nodes.wait_until_settled();
    nodes.run_with(&["append", "events"], "new\n");

    for node in nodes.all() {
        nodes.kill(node);
        nodes.wipe(node);
        nodes.restart(node);
        nodes.wait_until_settled();
        nodes.wait_until("the age is copied", || {
            saved(&nodes, node).is_some_and(|it| oldest(&it) < Some(appended + 60))
        });
    }
    assert_eq!(nodes.run(&["tail", "events"]), "old\nnew\n");
    nodes.run(&["color", "set", "events", "--max-age", "1h"]);
    nodes.wait_until("only the old record expires", || nodes.run(&["tail", "events"]) == "new\n");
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
        nodes.wait_until("the samples are copied", || {
            saved(&nodes, node).is_some_and(|it| it["colors"][1][1][0][1] == 0)
        });
        nodes.run_with(&["append", "large"], &lines(3));
        nodes.wait_until("the bound holds", || count("large") == Some(50.into()));
    }
    assert_eq!(count("small"), Some(10.into()));
}
