//! Zones that are paths: a sequencer for each prefix, which owns colors and fails over within its zone.

use std::process::Command;

use flexlog_testkit::nodes::{Nodes, Plan, Workload, name};
use flexlog_testkit::{binary, http, json_lines, outcome, release, text, turn};
use serde_json::Value;

fn position(nodes: &Nodes, name: &str) -> Value {
    nodes.wait_until(&format!("{name} serves"), || {
        let status = nodes.status()?;
        let mut positions = status["positions"].as_array().into_iter().flatten();
        positions.find(|it| it["name"] == name && it["serving"] == true).cloned().ok_or_else(|| status.to_string())
    })
}

/// The node that holds a position.
fn holder(nodes: &Nodes, name: &str) -> usize {
    let position = position(nodes, name);
    nodes.all().find(|node| position["address"] == format!("{}/{name}", nodes.address(*node))).unwrap()
}

/// Creates a color, and returns the name of its owner.
fn create(nodes: &Nodes, color: &str, owner: &str) -> String {
    let created = nodes.wait_until(color, || nodes.try_run(&["color", "create", color, "--owner", owner, "--json"]));
    json_lines(&created)[0]["owner"].as_str().unwrap().to_owned()
}

fn append(nodes: &Nodes, color: &str, line: &str) {
    nodes.run_with(&["append", color, "--timeout", "2m"], line);
}

#[test]
fn the_owner_at_each_level_fails_over_within_its_zone() {
    let _turn = turn();
    let nodes = Plan::new(4).zones(&["eu/fra/r1", "eu/fra/r1", "eu/ams", "us"]).start(&[]);
    // Each color, its owner as it is given and as it is reported, and the number of nodes in that zone.
    let levels = [
        ("world", "root", "root", 4),
        ("region", "eu", "zone-eu", 3),
        ("site", "eu/fra", "zone-eu_fra", 2),
        ("rack", "eu/fra/r1", "zone-eu_fra_r1", 2),
    ];
    for (color, zone, owner, _) in levels {
        assert_eq!(create(&nodes, color, zone), owner);
        assert_eq!(create(&nodes, color, zone), owner, "a script may run twice");
    }
    for pair in levels.windows(2) {
        assert_eq!(position(&nodes, pair[1].2)["parent"], pair[0].2);
    }
    let put = http::request(&nodes.http(3), "PUT /v1/colors/site", "", br#"{"owner":"eu/fra"}"#).unwrap();
    assert_eq!(put.status, 200, "{}", text(&put.body));
    let error = nodes.try_run(&["color", "create", "other", "--owner", "eu/f"]).unwrap_err();
    assert!(error.contains("there is no position 'eu/f'") && error.contains("zone-eu_fra"), "{error}");

    let mut workload = Workload::patient(&nodes);
    let mut lines = String::new();
    for (_, _, owner, size) in levels {
        let victim =
            nodes.wait_until("the owner is in its zone", || Some(holder(&nodes, owner)).filter(|it| *it < size));
        nodes.kill(victim);
        let successor = holder(&nodes, owner);
        assert!(successor != victim && successor < size, "{owner} went to {}", name(successor));
        let line = format!("without {owner}\n");
        for (color, ..) in levels {
            append(&nodes, color, &line);
        }
        lines += &line;
        workload.grow(1);
        nodes.restart(victim);
        nodes.wait_until_settled();
    }
    workload.finish();

    nodes.run(&["color", "move", "rack", "--owner", "eu/ams"]);
    assert_eq!(create(&nodes, "rack", "eu/ams"), "zone-eu_ams");
    for (color, ..) in levels {
        assert_eq!(nodes.run(&["read", color]), lines);
    }
    nodes.stop_and_compare_stores();
}

#[test]
fn a_new_prefix_gets_sequencers_which_outlive_its_last_node() {
    let _turn = turn();
    let nodes = Plan::new(3).zones(&["eu/a", "eu/b", "us", "ap/tyo/r1"]).start(&["--shards", "3"]);
    let newcomer = nodes.add(0);
    nodes.wait_until_settled();
    let error = nodes.try_run(&["color", "create", "orders", "--owner", "ap/tyo"]).unwrap_err();
    assert!(error.contains("cluster set --shards"), "{error}");
    nodes.run(&["cluster", "set", "--shards", "4"]);
    assert_eq!(create(&nodes, "orders", "ap/tyo"), "zone-ap_tyo");
    append(&nodes, "orders", "tea\n");
    assert_eq!(holder(&nodes, "zone-ap_tyo"), newcomer);

    nodes.run(&["node", "remove", &name(newcomer), "--yes"]);
    nodes.stop(&[newcomer]);
    append(&nodes, "orders", "cake\n");
    assert_eq!(nodes.run(&["read", "orders"]), "tea\ncake\n");
    nodes.wait_until_settled();
}

#[test]
fn paths_wait_for_the_upgrade_and_allow_a_rollback() {
    let Some(old) = release::previous() else { return };
    let _turn = turn();
    let nodes = Plan::new(3).zones(&["eu", "eu", "us"]).program(&old).start(&[]);
    let start_in = |node: usize, zone: &str| {
        let mut words: Vec<_> = nodes.serve_command(node).get_args().map(ToOwned::to_owned).collect();
        let at = words.iter().position(|word| word == "--zone").unwrap();
        words[at + 1] = zone.into();
        let mut command = Command::new(binary());
        command.args(words);
        command
    };
    nodes.stop(&[0]);
    let error = outcome(start_in(0, "eu/fra"), "").unwrap_err();
    assert!(error.contains("does not know nested zones: upgrade all nodes"), "{error}");
    for node in nodes.all() {
        if nodes.is_started(node) {
            nodes.stop(&[node]);
        }
        nodes.set_program(node, binary().as_ref());
        nodes.restart(node);
        nodes.wait_until_ready(node);
    }

    nodes.stop(&[0]);
    nodes.spawn(0, &mut start_in(0, "eu/fra")).unwrap();
    assert_eq!(create(&nodes, "orders", "eu/fra"), "zone-eu_fra");
    assert_eq!(position(&nodes, "zone-eu_fra")["parent"], "zone-eu");
    append(&nodes, "orders", "tea\n");
    nodes.wait_until_settled();

    for node in [2, 1, 0] {
        nodes.stop(&[node]);
        nodes.set_program(node, &old);
        nodes.restart(node);
        nodes.wait_until_ready(node);
        if node == 2 {
            let is_named = |list: Value| list.to_string().contains("node-3 runs a release that does not know");
            nodes.wait_until("the old node is named", || nodes.list().is_ok_and(is_named));
        }
    }
    nodes.wait_until_settled();
    append(&nodes, "orders", "cake\n");
    assert_eq!(nodes.run(&["read", "orders"]), "tea\ncake\n");
    assert_eq!(position(&nodes, "zone-eu_fra")["parent"], "zone-eu");
}
