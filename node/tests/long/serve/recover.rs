//! `flexlog cluster recover`, after the loss of most voters.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use flexlog_testkit::nodes::{Nodes, Plan, name};
use flexlog_testkit::{binary, copy_folder, json_lines, outcome, turn};
use serde_json::{Value, json};

const RECOVER: [&str; 4] = ["cluster", "recover", "--yes", "--json"];

fn recover(nodes: &Nodes) -> Value {
    json_lines(&nodes.run(&RECOVER)).remove(0)
}

fn append(nodes: &Nodes, line: &str) {
    nodes.run_with(&["append", "orders"], line);
}

fn lose(nodes: &Nodes, lost: &[usize]) {
    // Frozen first, so that none of them reacts to the loss of another.
    for node in lost {
        nodes.freeze(*node);
    }
    for node in lost {
        nodes.kill(*node);
    }
}

fn restart_empty(nodes: &Nodes, lost: &[usize]) {
    for node in lost {
        nodes.wipe(*node);
        nodes.restart(*node);
    }
}

/// Waits until a node has set a store aside, and returns it.
fn kept_store(nodes: &Nodes, node: usize) -> PathBuf {
    nodes.wait_until("the former store is kept", || {
        let mut entries = fs::read_dir(nodes.dir(node)).unwrap().flatten();
        let kept = entries.find(|entry| entry.file_name().to_string_lossy().starts_with("diverged-replica-"));
        kept.map(|entry| entry.path()).ok_or_else(|| nodes.log(node))
    })
}

#[test]
fn a_running_survivor_refills_two_nodes_that_came_back_empty() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "2"]);
    nodes.run(&["color", "create", "orders", "--width", "2"]);
    append(&nodes, "before");
    let refusal = nodes.try_run(&RECOVER).unwrap_err();
    assert!(refusal.contains("a majority of the voters answers"), "{refusal}");

    lose(&nodes, &[1, 2]);
    restart_empty(&nodes, &[1, 2]);
    let question = nodes.try_run(&["cluster", "recover"]).unwrap_err();
    assert!(question.matches("was in the view").count() == 2 && question.contains("--yes"), "{question}");

    // An empty node points to the survivor.
    let result = json_lines(&outcome(nodes.command_at(&nodes.address(2), &RECOVER), "").unwrap()).remove(0);
    assert_eq!((&result["node"], &result["lost"]), (&json!(name(0)), &json!([name(1), name(2)])));
    append(&nodes, "after");
    nodes.wait_until_settled();

    // The refilled nodes suffice.
    nodes.kill(0);
    assert_eq!(nodes.wait_until("two nodes serve", || nodes.try_run(&["read", "orders"])), "before\nafter\n");
    nodes.restart(0);
    nodes.stop_and_compare_stores();
}

#[test]
fn a_waiting_survivor_needs_an_admin_and_recovers_across_crashes() {
    let _turn = turn();
    let secret = tempfile::NamedTempFile::new().unwrap();
    fs::write(&secret, "the secret of this cluster").unwrap();
    let secret = secret.path().to_str().unwrap();
    let plan = Plan::new(3).options(&["--access", "rights", "--secret-file", secret]);
    let nodes = plan.client_options(&["--token-file", secret]).start(&["--shards", "1"]);
    nodes.run(&["role", "grant", "operator", "admin", "*"]);
    let [admin, user] = ["operator", "user"].map(|principal| nodes.run(&["token", "create", principal]));
    append(&nodes, "before");
    let recover_with = |token: &str| nodes.try_run(&["cluster", "recover", "--yes", "--token", token.trim()]);
    // A running gateway needs an admin too, and a bare majority refuses even that.
    let refusal = recover_with(&user).unwrap_err();
    assert!(refusal.contains("permission denied"), "{refusal}");
    lose(&nodes, &[2]);
    let refusal = recover_with(&admin).unwrap_err();
    assert!(refusal.contains("a majority of the voters answers"), "{refusal}");
    nodes.restart(2);
    nodes.wait_until_settled();

    lose(&nodes, &[0, 1, 2]);
    nodes.restart(1);
    nodes.wait_until_listening(1);
    let refusal = recover_with(&user).unwrap_err();
    assert!(refusal.contains("an admin's token"), "{refusal}");
    // A crash has left half an export.
    let folder = nodes.dir(1);
    fs::create_dir(folder.join("metadata.new")).unwrap();
    fs::write(folder.join("metadata.new/journal"), "torn").unwrap();
    recover_with(&admin).unwrap();
    append(&nodes, "alone");
    assert_eq!(recover(&nodes)["recovered"], false);

    // Another one has come before the recovered metadata was in place.
    nodes.kill(1);
    fs::rename(folder.join("metadata"), folder.join("metadata.recovered")).unwrap();
    fs::rename(folder.join("metadata.before-recovery-1"), folder.join("metadata")).unwrap();
    nodes.restart(1);
    nodes.wait_until_listening(1);
    recover(&nodes);
    append(&nodes, "again");

    restart_empty(&nodes, &[0, 2]);
    nodes.wait_until_settled();
    assert_eq!(nodes.run(&["read", "orders"]), "before\nalone\nagain\n");
    nodes.stop_and_compare_stores();
}

#[test]
fn a_majority_that_returns_joins_the_recovered_cluster_and_keeps_its_records() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    append(&nodes, "shared");
    nodes.stop(&[0]);
    append(&nodes, "missed");
    nodes.freeze(1);
    nodes.kill(2);
    nodes.restart(0);
    nodes.wait_until_listening(0);

    assert_eq!(recover(&nodes)["shards"][0]["in_view"], false);
    append(&nodes, "after");
    nodes.restart(2);
    nodes.thaw(1);

    let kept = [1, 2].map(|node| kept_store(&nodes, node));
    nodes.wait_until("the status names the kept stores", || {
        nodes.try_run(&["status", "--check"]).is_err_and(|status| status.contains("diverged"))
    });
    for store in kept {
        let mut export = Command::new(binary());
        export.arg("inspect").arg(&store).arg("--records");
        assert_eq!(json_lines(&outcome(export, "").unwrap()).len(), 2);
        fs::remove_dir_all(store).unwrap();
    }
    nodes.wait_until_settled();
    for node in nodes.all() {
        let read = nodes.command_at(&nodes.address(node), &["read", "orders"]);
        assert_eq!(outcome(read, "").unwrap(), "shared\nafter\n");
    }
    nodes.stop_and_compare_stores();
}

#[test]
fn a_color_that_only_the_store_knows_keeps_its_records() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let earlier = nodes.snapshot(1);
    append(&nodes, "nameless");
    lose(&nodes, &[0, 1, 2]);
    fs::remove_dir_all(nodes.dir(1).join("metadata")).unwrap();
    copy_folder(&earlier.path().join("metadata"), &nodes.dir(1).join("metadata"));
    nodes.restart(1);
    nodes.wait_until_listening(1);

    recover(&nodes);
    let color = json_lines(&nodes.run(&["colors", "--json"])).remove(0);
    assert_eq!(nodes.run(&["read", color["name"].as_str().unwrap()]), "nameless\n");
}

#[test]
fn two_survivors_of_five_continue_together() {
    let _turn = turn();
    let nodes = Plan::new(5).start(&["--shards", "2", "--replicas", "4"]);
    nodes.run(&["color", "create", "orders", "--width", "2"]);
    append(&nodes, "before");
    lose(&nodes, &[0, 1, 2]);

    assert_eq!(recover(&nodes)["lost"], json!([name(0), name(1), name(2)]));
    append(&nodes, "after");
    restart_empty(&nodes, &[0, 1, 2]);
    nodes.wait_until_settled();
    assert_eq!(nodes.run(&["read", "orders"]), "before\nafter\n");
    nodes.stop_and_compare_stores();
}
