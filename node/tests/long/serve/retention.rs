//! Records keep their ages while the members of their shard change.

use std::fs;

use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::turn;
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
