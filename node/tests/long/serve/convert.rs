//! The folders that earlier releases of `flexlog up` have stored become the first nodes of clusters.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::release::{fixture, unpack};
use flexlog_testkit::{Server, binary, damage_log, json_lines, memory_folder, outcome, turn};
use flexlog_tree_config::Embedded;
use flexlog_tree_config::nodes::{Node, convert};
use serde_json::Value;

use super::stream::Stream;
use crate::stored::assert_whole;

/// The files below a folder, each with its length and the time of its last change.
fn files(folder: &Path) -> BTreeMap<PathBuf, (u64, std::time::SystemTime)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let metadata = entry.metadata().unwrap();
        if metadata.is_dir() {
            found.extend(files(&entry.path()));
        } else {
            found.insert(entry.path(), (metadata.len(), metadata.modified().unwrap()));
        }
    }
    found
}

/// Asserts that a server exits with this text in its error, and leaves `data` as it was.
#[track_caller]
fn assert_refused(command: Command, data: &Path, text: &str) {
    let before = files(data);
    let error = outcome(command, "").unwrap_err();
    assert!(error.contains(text), "{error}");
    assert_eq!(files(data), before);
}

fn serve(nodes: &Nodes, options: &[&str]) -> Command {
    let mut command = nodes.serve_command(0);
    command.args(options);
    command
}

fn up(data: &Path) -> Command {
    let mut command = Command::new(binary());
    command.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(data);
    command
}

#[test]
fn a_folder_with_rights_and_an_archive_grows_into_three_nodes() {
    let _turn = turn();
    let stored = memory_folder();
    let path = |name: &str| stored.path().join(name).display().to_string();
    if !unpack("776c075/data/up-killed.tar.zst", stored.path()) {
        return;
    }
    let expected = fs::read_to_string(fixture("776c075/data/up-killed.json")).unwrap();
    let expected: Value = serde_json::from_str(&expected).unwrap();
    let data = stored.path().join("data");
    fs::create_dir(path("ssd")).unwrap();
    for replica in 1..=4 {
        fs::rename(data.join(format!("replica-{replica}/ssd")), path(&format!("ssd/replica-{replica}"))).unwrap();
    }
    fs::write(path("secret"), "the secret of the converted cluster").unwrap();
    let plan = Plan::new(1).options(&["--secret-file", &path("secret")]);
    let nodes = plan.client_options(&["--token-file", &path("admin.token")]).prepare();
    nodes.add_options(0, &["--convert", "--dir", &path("data")]);
    assert_refused(serve(&nodes, &["--archive", &path("archive")]), &data, "--ssd");
    nodes.add_options(0, &["--ssd", &path("ssd")]);
    assert_refused(serve(&nodes, &[]), &data, "archived files");
    nodes.add_options(0, &["--archive", &path("archive")]);

    nodes.restart(0);
    nodes.wait_for_log(0, "was converted");
    nodes.wait_until_settled();
    nodes.add(0);
    nodes.add(0);
    let list = nodes.wait_until_settled();
    for node in list["nodes"].as_array().unwrap() {
        assert_eq!((&node["replicas"], &node["voter"]), (&3.into(), &true.into()), "{list}");
    }
    let prefixes = || fs::read_dir(path("archive")).unwrap().map(|cluster| cluster.unwrap().path()).next().unwrap();
    nodes.wait_until("the files of the replicas that moved are deleted", || {
        let with_objects = (1..=2).filter(|id| {
            let prefix = prefixes().join(format!("replica-{id}"));
            prefix.exists() && has_files(&prefix)
        });
        with_objects.count() == 1 && fs::read_dir(path("ssd")).unwrap().count() == 3
    });

    // The new nodes alone have everything.
    nodes.stop(&[0]);
    for (color, stored) in expected["log"]["colors"].as_object().unwrap() {
        let read = nodes.wait_until("the color is read", || nodes.try_run(&["read", color, "--json"]));
        let lines = json_lines(&read);
        let numbers: Vec<&Value> = lines.iter().filter_map(|line| line.get("number")).collect();
        assert_eq!(numbers.len(), stored["records"], "{color}");
        assert!(numbers.last().is_none_or(|last| **last == stored["last"]), "{color}");
    }
    let read_as = |token: &str| {
        let mut command = Command::new(binary());
        command.args(["read", "shop/orders", "--cluster", &nodes.addresses(), "--token-file", &path(token)]);
        outcome(command, "")
    };
    read_as("shop.token").unwrap();
    read_as("revoked.token").unwrap_err();
}

/// Whether there is a file below a folder, which may be deleted meanwhile.
fn has_files(folder: &Path) -> bool {
    fs::read_dir(folder).into_iter().flatten().flatten().any(|entry| entry.path().is_file() || has_files(&entry.path()))
}

#[test]
fn a_folder_of_the_first_release_is_converted_only_if_stopped_and_intact() {
    let _turn = turn();
    let nodes = Plan::new(1).prepare();
    if !unpack("ae97ad9/up-killed.tar.zst", nodes.scratch()) {
        return;
    }
    let data = nodes.dir(0);
    fs::create_dir(&data).unwrap();
    assert_refused(serve(&nodes, &["--convert"]), &data, "not a folder of `flexlog up`");
    fs::rename(nodes.scratch().join("data"), &data).unwrap();
    assert_refused(serve(&nodes, &[]), &data, "--convert");

    let server = Server::start_at(&data, &nodes.address(0), &["--http", "none"]);
    server.run(&["color", "create", "live"]);
    let mut stream = Stream::start(Path::new(binary()), &server.address, "live");
    stream.assert_flows();
    let mut elsewhere = Command::new(binary());
    elsewhere.args(["serve", "--convert", "--listen", "127.0.0.1:0", "--http", "none", "--dir"]).arg(&data);
    let error = outcome(elsewhere, "").unwrap_err();
    assert!(error.contains("in use by another process"), "{error}");
    server.kill();

    let replica = data.join("replica-2");
    let intact = nodes.scratch().join("intact");
    fs::rename(&replica, &intact).unwrap();
    assert_refused(serve(&nodes, &["--convert"]), &data, "replica-2 has no store");
    flexlog_testkit::copy_folder(&intact, &replica);
    damage_log(&replica);
    assert_refused(serve(&nodes, &["--convert"]), &data, "damaged");
    fs::remove_dir_all(&replica).unwrap();
    fs::rename(&intact, &replica).unwrap();

    // The state after a crash just before the node's identity is written.
    let metadata = Embedded::open(data.join("metadata")).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(convert(&metadata, &Node::new("interrupted", "127.0.0.1:1"))).unwrap();
    drop(metadata);
    assert_refused(up(&data), &data, "flexlog serve");
    assert_refused(serve(&nodes, &[]), &data, "--convert");

    nodes.add_options(0, &["--convert"]);
    for _ in 0..2 {
        nodes.restart(0);
        nodes.wait_until_settled();
        stream.assert_flows();
        assert_whole(|words| nodes.run(words));
        assert_eq!(nodes.stop_and_verify().len(), 3, "a single node keeps all copies");
    }
    assert_refused(up(&data), &data, "flexlog serve");
}
