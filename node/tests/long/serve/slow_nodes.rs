//! One slow node of three is dropped, leads nothing and is named, until it is fast again.

use flexlog_testkit::nodes::{Degradation, Nodes, Plan, Workload, name};
use flexlog_testkit::{http, outcome, text, turn};
use serde_json::Value;

fn metrics(nodes: &Nodes, node: usize) -> String {
    text(&http::request(&nodes.http(node), "GET /metrics", "", b"").unwrap().body)
}

fn is_named_slow(nodes: &Nodes, node: usize) -> bool {
    nodes.listed(node).is_ok_and(|entry| entry["slow"].is_string())
}

#[test]
fn a_slow_node_leads_nothing_and_is_named_until_it_is_fast() {
    let _turn = turn();
    let Some(plan) = Plan::new(3).degradable() else { return };
    let nodes = plan.start(&["--shards", "3"]);
    let slow = nodes.wait_for_controller();
    let workload = Workload::patient(&nodes);
    nodes.degrade(Degradation::SlowDisk(slow));

    nodes.wait_until("the slow node to be named", || is_named_slow(&nodes, slow));
    nodes.wait_until("its leaders to move", || nodes.listed(slow).is_ok_and(|entry| entry["leaders"] == 0));
    let alarm = format!("flexlog_placement_node_slow{{node=\"{}\"}} 1", name(slow));
    let others = [1, 2].map(|offset| (slow + offset) % 3);
    nodes.wait_until("another controller to report it", || {
        others.iter().any(|it| metrics(&nodes, *it).contains(&alarm))
    });
    nodes.wait_until("the status to name it alone", || {
        let status = nodes.try_run(&["status", "--check", "--interval", "0"]).err().unwrap_or_default();
        let mut lines = status.lines().filter(|line| line.contains("is slow")).peekable();
        lines.peek().is_some() && lines.all(|line| line.contains(&format!("{}: it is slow", name(slow))))
    });

    nodes.end_degradations();
    nodes.wait_until_balanced();
    nodes.wait_until("the name to be cleared", || !is_named_slow(&nodes, slow));
    workload.finish();
}

#[test]
fn a_second_node_may_die_while_the_slow_one_is_out() {
    let _turn = turn();
    let Some(plan) = Plan::new(3).degradable() else { return };
    let nodes = plan.start(&["--shards", "1"]);
    let slow = (nodes.wait_for_controller() + 1) % 3;
    let workload = Workload::patient(&nodes);
    nodes.degrade(Degradation::SlowDisk(slow));
    nodes.wait_until("the slow node to be out", || {
        nodes.listed(slow).is_ok_and(|entry| entry["slow"].is_string() && entry["state"] != "up")
    });

    let dead = (slow + 1) % 3;
    nodes.kill(dead);
    nodes.wait_until("an append", || outcome(nodes.command(&["append", "after"]), "x\n"));
    nodes.end_degradations();
    nodes.restart(dead);
    nodes.wait_until_settled();
    workload.finish();
}

#[test]
fn the_status_has_the_busiest_color_and_each_disk() {
    let _turn = turn();
    let nodes = Nodes::start(3);
    let load: Value = nodes.wait_until("the load", || {
        nodes.run_with(&["append", "heavy"], &format!("{}\n", "x".repeat(10_000)).repeat(10));
        nodes.run_with(&["append", "light"], "x\n");
        let load = nodes.list().ok()?["load"].take();
        (load["busiest"][1]["name"] == "light" && load["append_micros"].is_u64()).then_some(load)
    });
    assert_eq!(load["busiest"][0]["name"], "heavy");
    assert!(nodes.all().all(|node| load["disks"][name(node)]["free_bytes"].as_u64() > Some(0)), "{load}");
}
