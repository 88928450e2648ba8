//! Nodes join, restart and leave while clients append.

use flexlog_testkit::nodes::{Nodes, Plan, Workload, name};
use flexlog_testkit::{json_lines, turn};
use serde_json::{Value, json};

/// One field of every node in `node ls --json`.
fn column(list: &Value, field: &str) -> Value {
    list["nodes"].as_array().unwrap().iter().map(|node| node[field].clone()).collect()
}

fn total(list: &Value, field: &str) -> u64 {
    column(list, field).as_array().unwrap().iter().map(|count| count.as_u64().unwrap()).sum()
}

#[test]
fn three_nodes_grow_to_five_and_shrink_back_under_load() {
    let _turn = turn();
    let nodes = Nodes::start(3);
    let mut workload = Workload::patient(&nodes);
    assert_eq!(column(&nodes.wait_until_settled(), "voter"), json!([true, true, true]));

    let fourth = nodes.add(0);
    nodes.add(fourth);
    nodes.wait_until_balanced();
    let list = nodes.wait_until_settled();
    assert_eq!(column(&list, "voter"), json!([true, true, true, true, true]));
    assert_eq!(column(&list, "replicas"), json!([3, 3, 3, 3, 3]), "each node brings a shard");
    assert_eq!(column(&list, "leaders"), json!([1, 1, 1, 1, 1]));
    workload.grow(2);

    // One of them is lost, and the command is sent to the other.
    nodes.kill(1);
    let words = ["node", "remove", &name(0), &name(1), "--yes", "--json", "--timeout", "5m"];
    let removed = flexlog_testkit::outcome(nodes.command_at(&nodes.address(0), &words), "").unwrap();
    assert_eq!(json_lines(&removed), [0, 1].map(|node| json!({ "node": name(node), "removed": true })));
    nodes.stop(&[0]);
    let list = nodes.wait_until_settled();
    assert_eq!(column(&list, "name"), json!([name(2), name(3), name(4)]));
    assert_eq!(column(&list, "voter"), json!([true, true, true]));
    assert_eq!((total(&list, "replicas"), total(&list, "leaders")), (15, 5));
    assert_eq!(nodes.run(&["node", "remove", &name(0), "--yes", "--if-exists", "--json"]), "");
    workload.grow(2);
    workload.finish();
    nodes.stop_and_compare_stores();
}

#[test]
fn a_removal_without_enough_nodes_waits_until_it_is_cancelled_or_the_replicas_are_lowered() {
    let _turn = turn();
    let nodes = Plan::new(4).start(&["--shards", "1", "--replicas", "4"]);
    nodes.run_with(&["append", "orders"], "kept\n");
    let refusal = |words: &[&str]| nodes.try_run(words).unwrap_err();
    let last = name(3);

    let unknown = refusal(&["node", "remove", "node-9", "--yes"]);
    assert!(unknown.contains("no node 'node-9'") && unknown.contains(&last), "{unknown}");
    let all = refusal(&["node", "remove", &name(0), &name(1), &name(2), &last, "--yes"]);
    assert!(all.contains("no node would be left"), "{all}");
    let unconfirmed = refusal(&["node", "remove", &last]);
    assert!(unconfirmed.contains("only once nodes are added") && unconfirmed.contains("--yes"), "{unconfirmed}");
    assert_eq!(column(&nodes.list().unwrap(), "leaving"), json!([false, false, false, false]));

    nodes.wait_until("the removal says what it needs", || {
        let waited = refusal(&["node", "remove", &last, "--yes", "--timeout", "1ms"]);
        if waited.contains("needs 4 nodes") && waited.contains("--cancel") { Ok(()) } else { Err(waited) }
    });
    nodes.run(&["node", "remove", &last, "--cancel"]);
    assert_eq!(column(&nodes.wait_until_settled(), "replicas"), json!([1, 1, 1, 1]));

    assert!(refusal(&["cluster", "set", "--replicas", "3"]).contains("--yes"));
    let settings = json_lines(&nodes.run(&["cluster", "set", "--replicas", "3", "--yes", "--json"]));
    assert_eq!(settings, [json!({ "replicas": 3, "shards": 1, "replace_after_secs": 600 })]);
    nodes.run(&["node", "remove", &last, "--yes", "--timeout", "5m"]);
    nodes.stop(&[3]);
    assert_eq!(column(&nodes.wait_until_settled(), "replicas"), json!([1, 1, 1]));
    assert_eq!(nodes.run(&["read", "orders"]), "kept\n");
}

/// A leader would wait a minute for a member that has not left its view.
#[test]
fn a_rolling_restart_waits_for_no_timeout() {
    let _turn = turn();
    let nodes = Plan::new(3).options(&["--replica-timeout", "60s", "--drain-timeout", "2m"]);
    let nodes = nodes.start(&[]);
    let mut workload = Workload::patient(&nodes);

    for node in nodes.all() {
        nodes.stop(&[node]);
        assert!(nodes.log(node).contains("drained ms="), "{}", nodes.log(node));
        // A busy node answers from its own copy of the tree, which may lag.
        let is_reduced = |shard: &Value| shard["members"].as_array().unwrap().len() == 2;
        let status = nodes.wait_until("all views are reduced", || {
            nodes.status().ok().filter(|status| status["shards"].as_array().unwrap().iter().all(is_reduced))
        });
        let is_own = |it: &Value| it["address"].as_str().unwrap().starts_with(&format!("{}/", nodes.address(node)));
        let is_held_by_it = |position: &Value| position["name"] != "root" && is_own(position);
        assert!(!status["positions"].as_array().unwrap().iter().any(is_held_by_it), "{status}");
        for shard in status["shards"].as_array().unwrap() {
            let own = shard["replicas"].as_array().unwrap().iter().find(|replica| is_own(replica)).unwrap();
            assert!(!shard["members"].as_array().unwrap().contains(&own["replica"]), "{status}");
        }
        workload.grow(2);
        nodes.restart(node);
        nodes.wait_until_ready(node);
    }
    workload.finish();

    // The kit's patience ends before the drain timeout does.
    nodes.stop(&nodes.running());
    for node in nodes.all() {
        assert!(!nodes.log(node).contains("before its drain is complete"), "{}", nodes.log(node));
    }
}
