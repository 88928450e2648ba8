//! An upgraded cluster can be rolled back until it is finalized, and 0.1.1 refuses its folders afterwards.

use std::collections::BTreeMap;

use flexlog_testkit::nodes::{Plan, name};
use flexlog_testkit::{json_lines, outcome, release, until};

use super::*;

const FINALIZE: [&str; 3] = ["cluster", "finalize", "--yes"];

/// Each file below a folder, with its bytes. A lock only names its last holder.
pub(super) fn contents(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(contents(&path));
        } else if !path.ends_with("lock") {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

#[track_caller]
fn assert_refused(command: Command, folder: &Path, why: &str) {
    let before = contents(folder);
    let error = outcome(command, "").unwrap_err();
    assert!(error.contains(why), "{error}");
    assert!(contents(folder) == before, "{} was changed", folder.display());
}

fn is_compressing(store: &Path) -> bool {
    let mut inspect = Command::new(binary());
    inspect.args(["inspect", "--json"]).arg(store);
    outcome(inspect, "").is_ok_and(|report| report.contains(r#""version":12"#))
}

#[test]
fn a_released_folder_goes_back_until_it_is_finalized() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk).filter(|folder| unpack("up.tar.zst", folder.path())) else { return };
    let Some(old) = release::flexlog(release::V0_1_1, folder.path()) else { return };
    let Some(previous) = release::flexlog(release::V0_1_2, folder.path()) else { return };
    let data = folder.path().join("data");
    let up = |program: &Path| {
        let mut command = Command::new(program);
        command.args(["up", "--shards", "2", "--listen", "127.0.0.1:0", "--dir"]).arg(&data);
        command
    };
    let start = |program: &Path| Server::spawn(up(program)).unwrap();
    let new = Path::new(binary());
    // The replicas of the new shard keep the old format too.
    start(new).terminate();
    let server = start(&previous);
    assert_whole(&server.address, "up.expected.tsv");
    server.terminate();
    let server = start(&old);
    assert!(server.fails(&FINALIZE, b"", 1).contains("earlier release"));
    assert!(json_lines(&server.run(&["status", "--json"]))[0]["finalized"].is_null());
    server.terminate();

    let server = start(new);
    server.run(&FINALIZE);
    for shard in json_lines(&server.run(&["status", "--json"]))[0]["shards"].as_array().unwrap() {
        for replica in shard["replicas"].as_array().unwrap() {
            until("the replica compresses", || is_compressing(Path::new(replica["path"].as_str().unwrap())));
        }
    }
    assert_whole(&server.address, "up.expected.tsv");
    server.terminate();
    assert_refused(up(&old), &data, "format 12");
    assert_whole(&start(new).address, "up.expected.tsv");
}

#[test]
fn an_older_process_prevents_finalizing() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk).filter(|folder| unpack("cluster.tar.zst", folder.path())) else { return };
    let (file, root) = topology(folder.path());
    let new = Path::new(binary());
    let command = |program: &Path, words: &str| {
        let mut command = Command::new(program);
        command.args(words.split(' ')).arg("--config").arg(&file);
        command
    };
    let upgraded = ["sequencer root", "sequencer left", "sequencer right", "replica 1", "replica 2", "replica 3"];
    let mut upgraded = upgraded.map(|words| Graceful::start(command(new, words)));
    for commit in ["ae97ad9", "776c075", "fdda944"] {
        let Some(old) = release::flexlog(commit, folder.path()) else { return };
        let mut last = Graceful::start(command(&old, "replica 4"));
        upgraded.iter_mut().chain([&mut last]).for_each(Graceful::wait_until_ready);
        let mut finalize = Command::new(new);
        finalize.args(FINALIZE).args(["--cluster", &root]);
        let error = outcome(finalize, "").unwrap_err();
        assert!(error.contains("older program still runs as 'replica-4'"), "{commit}: {error}");
    }
    ask(new, &root, &FINALIZE, "");
    let mut last = Graceful::start(command(new, "replica 4"));
    last.wait_until_ready();
    for replica in 1..=4 {
        until("the replica compresses", || is_compressing(&folder.path().join(format!("data/replica-{replica}"))));
    }
    assert_whole(&root, "cluster.expected.tsv");
}

#[test]
fn a_node_that_was_down_follows_and_cannot_go_back() {
    let _turn = turn();
    let Some(programs) = folder(On::Disk) else { return };
    let Some(old) = release::flexlog(release::V0_1_1, programs.path()) else { return };
    let nodes = Plan::new(3).program(&old).start(&["--shards", "1"]);
    nodes.run_with(&["append", "orders"], "tea\n");
    let start_upgraded = |node| {
        nodes.set_program(node, Path::new(binary()));
        nodes.restart(node);
        nodes.wait_until_ready(node);
        nodes.wait_until_settled();
    };
    for node in [0, 1] {
        nodes.stop(&[node]);
        start_upgraded(node);
    }
    let finalize = || outcome(nodes.command_at(&nodes.address(0), &["cluster", "finalize", "--yes", "--json"]), "");
    let last = format!("'{}' at {}", name(2), nodes.address(2));
    let error = finalize().unwrap_err();
    assert!(error.contains(&last), "{error}");
    nodes.stop(&[2]);
    assert_eq!(json_lines(&finalize().unwrap())[0]["unchecked"], serde_json::json!([last]));
    // It returns with its old program, and the status shows that by any node.
    nodes.restart(2);
    let alarm = format!("{}: version 0.1.1 is too old for this finalized cluster", name(2));
    for node in [0, 2] {
        nodes.wait_until("the status names the old node", || {
            let output = run(nodes.command_at(&nodes.address(node), &["status", "--check", "--json"]), b"");
            !output.status.success() && text(&output.stdout).matches(&alarm).count() == 1
        });
    }
    nodes.stop(&[2]);
    start_upgraded(2);
    for node in nodes.all() {
        nodes.wait_until("the replica compresses", || is_compressing(&nodes.stores(node)[0]));
    }
    assert_eq!(nodes.run(&["read", "orders"]), "tea\n");
    nodes.stop(&[2]);
    nodes.set_program(2, &old);
    assert_refused(nodes.serve_command(2), &nodes.dir(2), "has format 2");
}
