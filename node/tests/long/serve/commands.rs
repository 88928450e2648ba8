//! The commands for colors, backups, rights and recovery on a cluster of nodes.

use std::fs;
use std::path::Path;
use std::process::Command;

use flexlog_client::{Client, Record};
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::wait::PATIENCE;
use flexlog_testkit::{binary, json_lines, outcome, turn};

/// Runs a command that needs no running cluster.
fn offline(words: &[&str]) -> Result<String, String> {
    let mut command = Command::new(binary());
    command.args(words);
    outcome(command, "")
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[track_caller]
fn assert_fails(outcome: Result<String, String>, text: &str) {
    let error = outcome.unwrap_err();
    assert!(error.contains(text), "{error}");
}

/// Creates the colors `on-1`, `on-2` and so on, each on that shard and with one record.
fn fill_shards(nodes: &Nodes, shards: u32) {
    for shard in 1..=shards {
        let color = format!("on-{shard}");
        nodes.run(&["color", "create", &color, "--owner", &format!("shard-{shard}")]);
        nodes.run_with(&["append", &color], "first\n");
    }
}

/// Repeats the restore, which resumes, if a busy machine makes it time out.
fn restore_missing(nodes: &Nodes, backup: &Path) {
    nodes.wait_until("the colors are restored", || nodes.try_run(&["restore", text(backup), "--missing"]));
}

async fn append_atomically(client: Client) {
    let one = client.color("on-1").await.unwrap();
    let two = client.color("on-2").await.unwrap();
    let records = || vec![Record::new("both").unwrap()];
    client.append_atomic([(&one, records()), (&two, records())]).await.unwrap();
}

#[test]
fn colors_backups_and_rights_work_and_topology_files_are_refused() {
    let _turn = turn();
    let nodes = Plan::new(3).prepare();
    let secret = nodes.secret_file();
    for node in nodes.all() {
        nodes.add_options(node, &["--secret-file", text(&secret)]);
        nodes.restart(node);
    }
    nodes.all().for_each(|node| nodes.wait_until_listening(node));
    nodes.run(&["cluster", "init", "--shards", "2", "--token-file", text(&secret)]);
    nodes.wait_until_settled();

    fill_shards(&nodes, 2);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { append_atomically(nodes.client(PATIENCE).await).await });
    nodes.run(&["color", "move", "on-1", "--width", "2", "--owner", "root"]);
    nodes.run_with(&["append", "on-1"], "wide\n");
    assert_eq!(nodes.run(&["read", "on-1"]), "first\nboth\nwide\n");

    let backup = nodes.scratch().join("backup");
    nodes.run(&["backup", text(&backup)]);
    nodes.run(&["color", "delete", "on-2", "--yes"]);
    assert_fails(nodes.try_run(&["read", "on-2"]), "no color");
    restore_missing(&nodes, &backup);
    assert_eq!(nodes.run(&["read", "on-2"]), "first\nboth\n");
    nodes.run(&["color", "set", "on-2", "--max-age", "1s"]);
    nodes.wait_until("the retention trims the color", || nodes.run(&["read", "on-2"]).is_empty());

    assert!(nodes.run(&["cluster", "balance", "colors"]).contains("colors are spread"));
    assert_fails(nodes.try_run(&["cluster", "balance", "all"]), "cluster balance colors");
    assert_fails(nodes.try_run(&["cluster", "give-up", "1", "--yes"]), "answers");

    let file = nodes.scratch().join("cluster.toml");
    let [root, replica] = [0, 1].map(|node| nodes.address(node));
    let topology = format!(
        "data = \"topology\"\n[[sequencer]]\nname = \"root\"\naddress = \"{root}\"\n\
         [[shard]]\nid = 1\nleaf = \"root\"\nmin_view = 1\nreplica = [{{ id = 1, address = \"{replica}\" }}]\n"
    );
    fs::write(&file, topology).unwrap();
    assert_fails(offline(&["cluster", "apply", text(&file), "--yes"]), "flexlog node");

    let admin = nodes.run(&["rights", "enable"]);
    let as_admin = |words: &[&str]| nodes.run(&[words, &["--token", admin.trim()]].concat());
    as_admin(&["role", "grant", "app", "read", "on-1"]);
    let app = as_admin(&["token", "create", "app"]);
    assert_eq!(nodes.run(&["read", "on-1", "--token", app.trim()]), "first\nboth\nwide\n");
    assert_fails(nodes.try_run(&["read", "on-2", "--token", app.trim()]), "'app'");
    let audit = json_lines(&as_admin(&["audit", "--json", "--last", "1000"]));
    assert_eq!(audit.iter().filter(|entry| entry["action"] == "enable-rights").count(), 1, "{audit:?}");

    let folder = nodes.dir(0);
    assert!(offline(&["inspect", text(&folder)]).unwrap().contains("replica-"));
    nodes.stop(&nodes.running());
    assert_eq!(offline(&["verify", text(&folder)]).unwrap().matches(": sound").count(), 2);
    assert_fails(offline(&["cluster", "give-up", "1", "--yes", "--dir", text(&folder)]), "flexlog serve");
}

/// With two replicas a shard on three nodes, the loss of two disks takes most voters, one replica of two shards, and
/// both replicas of the third.
#[test]
fn a_cluster_recovers_from_the_loss_of_most_voters_and_of_a_whole_shard() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--replicas", "2", "--shards", "3"]);
    fill_shards(&nodes, 3);
    let backup = nodes.scratch().join("backup");
    nodes.run(&["backup", text(&backup)]);
    for shard in 1..=3 {
        nodes.run_with(&["append", &format!("on-{shard}")], "after the backup\n");
    }
    let survivor = 2;
    let is_elsewhere = |shard: &flexlog_protocol::api::ShardPlace| {
        shard.replicas.iter().all(|replica| !replica.address.starts_with(&format!("{}/", nodes.address(survivor))))
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let status = runtime.block_on(async { nodes.client(PATIENCE).await.status().await.unwrap() });
    let lost = status.tree.shards.iter().find(|shard| is_elsewhere(shard)).unwrap().shard.0;
    nodes.all().for_each(|node| nodes.kill(node));
    nodes.wipe(0);
    nodes.wipe(1);

    let folder = nodes.dir(survivor);
    let metadata = folder.join("metadata");
    let export = nodes.scratch().join("export");
    offline(&["metadata", "export", text(&metadata), "--to", text(&export)]).unwrap();
    offline(&["metadata", "forward", text(&export), text(&folder), "--yes"]).unwrap();
    fs::rename(&metadata, nodes.scratch().join("old-metadata")).unwrap();
    fs::rename(&export, &metadata).unwrap();
    nodes.all().for_each(|node| nodes.restart(node));

    let said = nodes
        .wait_until("the shard is given up", || nodes.try_run(&["cluster", "give-up", &lost.to_string(), "--yes"]));
    assert!(said.contains("restore") && !said.contains("topology"), "{said}");
    let list = nodes.wait_until_settled();
    assert!(list["nodes"].as_array().unwrap().iter().all(|node| node["voter"] == true), "{list}");
    restore_missing(&nodes, &backup);
    for shard in 1..=3 {
        let color = format!("on-{shard}");
        nodes.run_with(&["append", &color], "recovered\n");
        let expected = if shard == lost { "first\nrecovered\n" } else { "first\nafter the backup\nrecovered\n" };
        assert_eq!(nodes.run(&["read", &color]), expected);
    }
}
