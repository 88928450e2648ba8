//! How nodes find or create their cluster, and what they refuse.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::process::Process;
use flexlog_testkit::{binary, free_addresses, http, json_lines, memory_folder, outcome, text, turn};
use serde_json::Value;

/// The status and the body of a response of a node's HTTP port.
fn request(nodes: &Nodes, node: usize, line: &str, body: &str) -> (u16, String) {
    let response = nodes.wait_until("an HTTP response", || http::request(&nodes.http(node), line, "", body.as_bytes()));
    (response.status, text(&response.body))
}

fn init_at(nodes: &Nodes, node: usize, options: &[&str]) -> Result<Value, String> {
    let command = nodes.command_at(&nodes.address(node), &[&["cluster", "init", "--json"], options].concat());
    Ok(json_lines(&outcome(command, "")?).remove(0))
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(outcome: Result<T, String>, expected: &str) {
    let error = outcome.unwrap_err();
    assert!(error.contains(expected), "{error}");
}

#[track_caller]
fn assert_records(nodes: &Nodes, options: &[&str], expected: &[&str]) {
    let output = nodes.wait_until("a read", || nodes.try_run(&[&["tail", "orders"], options].concat()));
    let records: Vec<&str> = output.lines().filter_map(|line| line.split_whitespace().last()).collect();
    assert_eq!(records, expected);
}

fn wait_until_all_are_ready(nodes: &Nodes) {
    nodes.running().into_iter().for_each(|node| nodes.wait_until_ready(node));
}

#[test]
fn three_nodes_in_one_folder_form_one_cluster_and_survive_crashes_and_new_addresses() {
    let _turn = turn();
    let folder = memory_folder();
    let nodes = Plan::new(3).options(&["--dir", folder.path().to_str().unwrap()]).prepare();
    nodes.restart(1);
    nodes.restart(2);
    nodes.wait_for_log(1, "waits for `flexlog cluster init");
    let (status, body) = request(&nodes, 1, "GET /ready", "");
    assert!(status == 503 && body.contains("cluster init"), "{status} {body}");
    assert_eq!(request(&nodes, 1, "GET /health", "").0, 200);
    assert_fails(init_at(&nodes, 1, &["--timeout", "1ms"]), "no cluster was created");

    nodes.restart(0);
    let replies: Vec<Value> = std::thread::scope(|scope| {
        let nodes = &nodes;
        let init = |node| scope.spawn(move || init_at(nodes, node, &["--shards", "2", "--timeout", "5m"]).unwrap());
        [0, 1, 2].map(init).map(|thread| thread.join().unwrap()).into()
    });
    let cluster = &replies[0]["cluster"];
    assert!(replies.iter().all(|reply| reply["cluster"] == *cluster), "{replies:?}");
    // None says so if the reply to the founder's request was too late.
    assert!(replies.iter().filter(|reply| reply["created"] == true).count() <= 1, "{replies:?}");
    wait_until_all_are_ready(&nodes);
    nodes.run_with(&["append", "orders"], "one\n");

    let (_, metrics) = request(&nodes, 0, "GET /metrics", "");
    let series: Vec<&str> = metrics
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| Some(line.rsplit_once(' ')?.0))
        .collect();
    assert_eq!(series.iter().collect::<BTreeSet<_>>().len(), series.len(), "{metrics}");
    assert_eq!(series.iter().filter(|series| series.starts_with("flexlog_appends_total{")).count(), 2, "{metrics}");

    // The founder holds the root and leads the metadata.
    nodes.kill(0);
    assert_records(&nodes, &[], &["one"]);
    nodes.run_with(&["append", "orders"], "two\n");
    let again = init_at(&nodes, 2, &[]).unwrap();
    assert_eq!((&again["cluster"], &again["created"]), (cluster, &Value::Bool(false)));
    nodes.restart(0);
    wait_until_all_are_ready(&nodes);

    for node in nodes.all() {
        nodes.kill(node);
        nodes.change_address(node);
    }
    let peers = nodes.addresses();
    for node in nodes.all().rev() {
        nodes.add_options(node, &["--peers", &peers]);
        nodes.restart(node);
    }
    wait_until_all_are_ready(&nodes);
    assert_records(&nodes, &[], &["one", "two"]);
    nodes.run_with(&["append", "orders"], "three\n");
    assert_records(&nodes, &[], &["one", "two", "three"]);
    let read = || Some(request(&nodes, 1, "GET /v1/colors/orders/records", "")).filter(|(status, _)| *status == 200);
    let (_, body) = nodes.wait_until("a read by HTTP", read);
    assert!(body.contains("three"), "{body}");
}

#[test]
fn a_single_node_needs_its_secret_for_init_and_keeps_its_name_and_its_cluster() {
    let _turn = turn();
    let nodes = Plan::new(1).prepare();
    let secret = nodes.secret_file();
    let secret = secret.to_str().unwrap();
    let token = ["--token-file", secret];
    nodes.add_options(0, &["--secret-file", secret, "--access", "rights"]);
    // What a crash during an earlier init leaves behind.
    fs::create_dir_all(nodes.dir(0).join("metadata.new")).unwrap();
    fs::write(nodes.dir(0).join("metadata.new/journal"), "torn").unwrap();
    nodes.restart(0);
    assert_fails(init_at(&nodes, 0, &[]), "--token-file");

    // A node with other peers creates nothing, and joins once its seed has a cluster.
    let second = nodes.prepare_node(0);
    let peers = format!("{},{}", nodes.address(0), nodes.address(second));
    nodes.add_options(second, &["--secret-file", secret, "--peers", &peers]);
    nodes.restart(second);
    assert_fails(init_at(&nodes, second, &token), "the same --peers");
    let options = ["--token-file", secret, "--replicas", "1", "--shards", "1", "--timeout", "5m"];
    let cluster = init_at(&nodes, 0, &options).unwrap()["cluster"].clone();
    wait_until_all_are_ready(&nodes);
    assert_eq!(init_at(&nodes, second, &[]).unwrap()["cluster"], cluster);
    nodes.run_with(&["append", "orders", "--token-file", secret], "one\n");
    // The HTTP port connects with the node's secret, which its callers must not inherit.
    assert_eq!(request(&nodes, 0, "POST /v1/colors/orders/records", "anonymous").0, 401);
    nodes.kill(second);

    let namesake = nodes.prepare_node(0);
    nodes.add_options(namesake, &["--secret-file", secret, "--name", "node-1"]);
    nodes.restart(namesake);
    assert_eq!(nodes.wait_for_exit(namesake).code(), Some(1));
    assert!(nodes.log(namesake).contains("node 'node-1' runs at"), "{}", nodes.log(namesake));

    nodes.stop(&[0]);
    let renamed = nodes.prepare_node(0);
    let (dir, address) = (nodes.dir(0), nodes.address(0));
    nodes.add_options(renamed, &["--dir", dir.to_str().unwrap(), "--listen", &address]);
    assert_fails(outcome(nodes.serve_command(renamed), ""), "belongs to node 'node-1'");

    nodes.change_address(0);
    nodes.set_peers(0, [0]);
    nodes.restart(0);
    nodes.wait_until_ready(0);
    assert_records(&nodes, &token, &["one"]);
}

#[test]
fn a_node_without_a_name_is_known_by_its_first_address_after_a_move_and_a_wipe() {
    let _turn = turn();
    let nodes = Plan::new(1).prepare();
    nodes.restart(0);
    init_at(&nodes, 0, &["--replicas", "1", "--shards", "1", "--timeout", "5m"]).unwrap();
    let dir = nodes.scratch().join("nameless");
    let serve = |address: &str, peers: &str| {
        let mut command = Command::new(binary());
        command.args(["serve", "--listen", address, "--peers", peers, "--http", "none", "--dir"]).arg(&dir);
        command
    };
    let [first, second] = free_addresses(2).try_into().unwrap();

    let seed = nodes.address(0);
    drop(Process::start(serve(&first, &seed)));
    let named = format!("node '{first}' at {second}");
    assert!(Process::start(serve(&second, &seed)).output().contains(&named));
    fs::remove_dir_all(&dir).unwrap();
    assert!(Process::start(serve(&second, &seed)).output().contains(&named));
}

#[test]
fn no_cluster_is_created_beside_the_idle_data_of_another() {
    let _turn = turn();
    let nodes = Plan::new(1).start(&["--shards", "1"]);
    nodes.stop(&[0]);
    nodes.change_address(0);
    nodes.set_peers(0, [0]);
    nodes.add_options(0, &["--name", "other"]);
    nodes.restart(0);
    nodes.wait_until_listening(0);
    assert_fails(init_at(&nodes, 0, &[]), "Continue that node with --name");
}

#[test]
fn nodes_with_rights_and_their_own_folders_need_a_secret() {
    let nodes = Plan::new(2).options(&["--access", "rights"]).launch();
    assert_fails(init_at(&nodes, 1, &[]), "the same --secret-file");
}

#[test]
fn a_node_on_loopback_cannot_join_other_machines() {
    let _turn = turn();
    let nodes = Plan::new(1).partitionable().start(&["--shards", "1"]);
    if nodes.address(0).starts_with("127.") {
        // The kit has reported that it cannot create network namespaces.
        return;
    }
    let local = nodes.prepare_node(0);
    nodes.add_options(local, &["--listen", "127.0.0.1:7481"]);
    assert_fails(outcome(nodes.serve_command(local), ""), "--listen or --advertise");
}

#[test]
fn unsafe_options_and_foreign_folders_are_refused_untouched() {
    let folder = memory_folder();
    let serve = |options: &[&str]| {
        let mut command = Command::new(binary());
        command.args(["serve", "--listen", "127.0.0.1:0"]).args(options);
        command.env("FLEXLOG_DIR", folder.path()).env("FLEXLOG_HTTP", "none").env("FLEXLOG_ZONE", "");
        outcome(command, "")
    };
    assert_fails(serve(&["--advertise", "node.invalid:7481"]), "--access rights");
    assert_fails(serve(&["--advertise", "node.invalid:7481", "--access", "open"]), "--secret-file");
    assert_fails(serve(&["--advertise", "0.0.0.0:7481"]), "--advertise HOST:PORT");
    assert_fails(serve(&["--ca", "ca.pem"]), "unset FLEXLOG_CA");
    assert_fails(serve(&["--name", "a/b"]), "invalid node name");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);

    for path in ["metadata", "replica-1"] {
        fs::create_dir(folder.path().join(path)).unwrap();
    }
    fs::write(folder.path().join("metadata/journal"), "").unwrap();
    assert_fails(serve(&[]), "--convert");
    let mut converting = Command::new(binary());
    let empty = memory_folder();
    converting.args(["serve", "--listen", "127.0.0.1:0", "--http", "none", "--dir"]).arg(empty.path());
    converting.env("FLEXLOG_CONVERT", "1");
    assert_fails(outcome(converting, ""), "was not converted");
    let newer = r#"{"format":3}"#;
    fs::write(folder.path().join("node.json"), newer).unwrap();
    assert_fails(serve(&[]), "has format 3");
    assert_eq!(fs::read_to_string(folder.path().join("node.json")).unwrap(), newer);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 3);
}

#[test]
fn a_cluster_is_forgotten_once_no_node_has_its_data() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let first = init_at(&nodes, 0, &[]).unwrap()["cluster"].clone();
    nodes.all().for_each(|node| nodes.kill(node));
    nodes.restart(2);
    for node in [0, 1] {
        nodes.wipe(node);
        nodes.restart(node);
        nodes.wait_until("the cluster's id", || request(&nodes, node, "GET /ready", "").1.contains("for the metadata"));
    }
    nodes.kill(2);
    nodes.wipe(2);
    nodes.restart(2);
    let second = init_at(&nodes, 0, &["--shards", "1", "--timeout", "5m"]).unwrap();
    assert_ne!(second["cluster"], first);
    wait_until_all_are_ready(&nodes);
}
