//! What `flexlog status`, `flexlog node ls` and the metrics say about nodes.

use std::collections::BTreeSet;

use flexlog_testkit::nodes::{Nodes, Plan, name};
use flexlog_testkit::{http, json_lines, outcome, text, turn};
use serde_json::json;

const MANUAL: &str = include_str!("../../../../docs/reference/metrics.md");
const ALERTS: &str = include_str!("../../../../packaging/dashboards/alerts.yml");

fn placement_metrics(text: &str) -> BTreeSet<&str> {
    let words = text.split(|char: char| !char.is_ascii_alphanumeric() && char != '_');
    words.filter(|word| word.starts_with("flexlog_placement_")).collect()
}

/// Waits until the metrics of some node have this line, and returns them.
fn wait_for_metric(nodes: &Nodes, line: &str) -> String {
    nodes.wait_until(line, || {
        let scrape = |node| http::request(&nodes.http(node), "GET /metrics", "", b"").ok();
        let mut all = nodes.running().into_iter().filter_map(scrape).map(|response| text(&response.body));
        all.find(|metrics| metrics.lines().any(|other| other == line))
    })
}

/// Waits until the status has all of these texts, whatever its spacing, and returns it.
fn wait_for_status(nodes: &Nodes, options: &[&str], texts: &[&str]) -> String {
    nodes.wait_until(&format!("the status has {texts:?}"), || {
        let status = nodes.try_run(&[&["status", "--interval", "0"], options].concat())?;
        let status = Vec::from_iter(status.split_whitespace()).join(" ");
        if texts.iter().all(|text| status.contains(text)) { Ok(status) } else { Err(status) }
    })
}

#[test]
fn the_status_follows_a_cluster_from_waiting_to_the_loss_of_a_node() {
    let _turn = turn();
    let nodes = Plan::new(3).zones(&["east", "east", "west"]).launch();
    wait_for_status(&nodes, &[], &["node node-1", "waiting", "flexlog cluster init"]);
    assert!(nodes.try_run(&["status", "--check"]).is_err());
    assert!(nodes.try_run(&["node", "ls"]).unwrap_err().contains("flexlog cluster init"));

    nodes.run(&["cluster", "init", "--shards", "3"]);
    let list = nodes.wait_until_settled();
    let version = env!("CARGO_PKG_VERSION");
    let node = &list["nodes"][2];
    let expected = json!({
        "name": name(2), "address": nodes.address(2), "zone": "west", "state": "up", "away": null, "version": version,
        "replicas": 3, "leaders": node["leaders"], "voter": true, "leaving": false,
    });
    assert_eq!(*node, expected);
    let row = format!("node-3 {} west up {version} 3", nodes.address(2));
    let healthy = ["nodes 3 of 3 answer", &row, "placement settled", "risk losing zone east would stop the metadata"];
    let status = wait_for_status(&nodes, &[], &healthy);
    assert!(
        !status.contains("replica 1") && !status.contains("losing node") && !status.contains("zone west"),
        "{status}"
    );
    wait_for_status(&nodes, &["--tree"], &[&row, "root", "shard 3 serving", "replica 9"]);
    assert!(nodes.try_run(&["drain", &name(0)]).unwrap_err().contains("SIGTERM"));
    let metrics = wait_for_metric(&nodes, "flexlog_placement_risks 1");
    assert_eq!(placement_metrics(&metrics), placement_metrics(MANUAL));
    assert!(placement_metrics(ALERTS).is_subset(&placement_metrics(MANUAL)));

    nodes.kill(2);
    let row = format!("node-3 {} west down", nodes.address(2));
    wait_for_status(&nodes, &[], &["nodes 2 of 3 answer", &row, "or add a node", "risk losing node node-1 would stop"]);
    assert!(nodes.try_run(&["status", "--check", "--interval", "0"]).is_err());
    wait_for_metric(&nodes, "flexlog_placement_node_up{node=\"node-3\"} 0");
    wait_for_metric(&nodes, "flexlog_placement_blocked 1");

    // The list needs no metadata.
    nodes.kill(1);
    let list = nodes.wait_until("a stale list", || nodes.list().ok().filter(|list| list["stale"] == true));
    let states = Vec::from_iter(list["nodes"].as_array().unwrap().iter().map(|node| node["away"].is_null()));
    assert_eq!((states, &list["settled"]), (vec![true, false, false], &json!(false)));
    wait_for_status(&nodes, &[], &["outage", "node-2 is down, and node-3 is down", "flexlog cluster recover"]);
    wait_for_metric(&nodes, "flexlog_problem{process=\"node-1\",reason=\"cut_off\"} 1");
    wait_for_metric(&nodes, "flexlog_problem{process=\"node-1\",reason=\"metadata_away\"} 1");
    let ready = http::request(&nodes.http(0), "GET /ready", "", b"").unwrap();
    assert_eq!((ready.status, text(&ready.body).matches("metadata_away").count()), (503, 1));
    nodes.restart(1);
    nodes.wait_until_ready(0);
}

#[test]
fn a_new_cluster_logs_no_warning_and_stays_ready_while_it_gets_more_shards() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    for node in nodes.all() {
        nodes.wait_for_log(node, &format!("ready {}", nodes.address(node)));
    }
    std::thread::scope(|scope| {
        let growth = scope.spawn(|| {
            nodes.run(&["cluster", "set", "--shards", "3"]);
            nodes.wait_until_settled();
        });
        nodes.wait_until("the new shards serve", || {
            for node in nodes.all() {
                let ready = http::request(&nodes.http(node), "GET /ready", "", b"").unwrap();
                assert_eq!(ready.status, 200, "{}", text(&ready.body));
            }
            growth.is_finished()
        });
    });
    for node in nodes.all() {
        assert_eq!(nodes.log(node).lines().find(|line| line.contains("WARN")), None);
    }
}

#[test]
fn any_role_lists_the_nodes_and_only_an_admin_removes_one() {
    let _turn = turn();
    let nodes = Plan::new(1).start(&[]);
    let admin = nodes.scratch().join("admin.token");
    let admin = admin.to_str().unwrap();
    nodes.run(&["rights", "enable", "--out", admin]);
    nodes.run(&["role", "grant", "shop", "read", "shop/", "--token-file", admin]);
    let token = nodes.run(&["token", "create", "shop", "--token-file", admin]);
    let as_reader = |words: &[&str]| outcome(nodes.command(&[words, &["--token", token.trim()]].concat()), "");

    let status = nodes.wait_until("a reader's status", || as_reader(&["status", "--json", "--check"]));
    assert_eq!(json_lines(&status)[0]["nodes"][0]["name"], name(0));
    for words in [&["node", "remove", "node-1", "--cancel"][..], &["cluster", "set", "--shards", "2"]] {
        let refusal = as_reader(words).unwrap_err();
        assert!(refusal.contains("admin"), "{refusal}");
    }
    assert!(nodes.try_run(&["node", "ls"]).is_err());
}
