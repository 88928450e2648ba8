//! Several shards in one process: `flexlog up --shards`, the embedded cluster, and a process with several replicas.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use flexlog_client::{Client, ColorSpec, Event, Log, ReadOutcome, Record, SeqNum};
use flexlog_server::embedded::up;
use flexlog_server::options::Options;
use flexlog_testkit::cluster::{Plan, words};
use flexlog_testkit::process::Process;
use flexlog_testkit::{On, Server, binary, copy_folder, damage_log, folder, json_lines, run, text};
use rustix::process::Signal;
use serde_json::Value;

/// The owners that put a color on shard 1 and on shard 2.
const OWNERS: [&str; 2] = ["root", "shard-2"];

/// An `up` with small areas; the error is what it says.
fn up(folder: &Path, more: &[&str]) -> Result<Server, String> {
    let mut command = Command::new(binary());
    command.env_remove("FLEXLOG_SHARDS").args(["up", "--area-limit", "64MiB", "--segment", "8MiB"]).args(more);
    command.args(["--listen", "127.0.0.1:0", "--dir"]).arg(folder);
    Server::spawn(command).map_err(|(_, said)| said)
}

/// Two shards, each with a color that has one record. Both are called as the color's owner.
fn two_shards(folder: &Path) -> Server {
    let server = up(folder, &["--shards", "2"]).unwrap();
    for owner in OWNERS {
        server.run(&["color", "create", owner, "--owner", owner]);
        server.run_with(&["append", owner], owner.as_bytes());
    }
    server
}

fn assert_records(server: &Server, colors: [&str; 2]) {
    assert_eq!(colors.map(|color| server.run(&["read", color])), OWNERS.map(|owner| format!("{owner}\n")));
}

fn status(server: &Server) -> Value {
    json_lines(&server.run(&["status", "--json"])).remove(0)
}

/// The members of each shard's view.
fn members(server: &Server) -> String {
    Value::from_iter(status(server)["shards"].as_array().unwrap().iter().map(|shard| shard["members"].clone()))
        .to_string()
}

/// What a command says of a folder's replicas.
fn replicas_by(command: &str, folder: &Path) -> usize {
    let output = Command::new(binary()).args([command, "--json"]).arg(folder).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    json_lines(&text(&output.stdout))[0]["replicas"].as_array().unwrap().len()
}

async fn color_at(client: &Client, owner: &str) -> Log {
    client.ensure_color(ColorSpec::new(owner).owner(owner)).await.unwrap();
    client.color(owner).await.unwrap()
}

#[test]
fn colors_spread_over_the_shards_and_outlive_a_kill() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = up(folder.path(), &["--shards", "3"]).unwrap();
    let names: Vec<String> = (0..12).map(|nth| format!("color-{nth}")).collect();
    names.iter().for_each(|name| _ = server.run_with(&["append", name], name.as_bytes()));
    let colors = json_lines(&server.run(&["colors", "--json"]));
    let places: BTreeSet<String> =
        colors.iter().map(|color| format!("{} {}", color["shards"], color["owner"])).collect();
    assert_eq!(Vec::from_iter(places), [r#"[1] "root""#, r#"[2] "shard-2""#, r#"[3] "shard-3""#]);
    let all = status(&server);
    assert_eq!(
        (&all["appends"], &all["positions"][0]["granted"], &all["healthy"]),
        (&12.into(), &12.into(), &true.into())
    );
    // Each command has closed its session, on whichever thread.
    while status(&server)["shards"].as_array().unwrap().iter().any(|shard| shard["sessions"] != 0) {}
    assert_eq!(replicas_by("inspect", folder.path()), 9);
    server.kill();

    let server = up(folder.path(), &[]).unwrap();
    assert_eq!(members(&server), "[[1,2,3],[4,5,6],[7,8,9]]");
    for name in &names {
        server.run_with(&["append", name], b"again");
        assert_eq!(server.run(&["read", name]), format!("{name}\nagain\n"));
    }
    assert!(server.run(&["status", "--check"]).contains("shard 3    serving"));
    let (ended, said) = server.terminate();
    assert!(ended.success(), "{said}");
    assert_eq!(replicas_by("verify", folder.path()), 9);
}

#[test]
fn a_folder_grows_whole_or_not_at_all_and_never_shrinks() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = up(folder.path(), &["--shards", "1", "--replicas", "2"]).unwrap();
    server.run_with(&["append", "root"], b"root");
    server.terminate();

    let obstacle = folder.path().join("replica-6");
    fs::write(&obstacle, "").unwrap();
    let said = up(folder.path(), &["--shards", "3"]).err().unwrap();
    assert!(said.contains("replica-6") && obstacle.exists() && !folder.path().join("replica-3").exists(), "{said}");
    assert_eq!(members(&up(folder.path(), &[]).unwrap()), "[[1,2]]");

    let server = two_shards(folder.path());
    assert_eq!(members(&server), "[[1,2],[7,8]]");
    assert_eq!(server.run(&["read", "root"]), "root\nroot\n");
    server.terminate();
    let said = up(folder.path(), &["--shards", "1"]).err().unwrap();
    assert!(said.contains("has 2 shards") && said.contains("omit --shards"), "{said}");
    assert_eq!(up(folder.path(), &[]).unwrap().run(&["read", "shard-2"]), "shard-2\n");
}

#[test]
fn a_further_shard_does_without_a_damaged_replica_and_replaces_a_lost_one() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    two_shards(folder.path()).terminate();
    let replica = folder.path().join("replica-5");
    damage_log(&replica);
    let server = up(folder.path(), &[]).unwrap();
    assert_eq!(members(&server), "[[1,2,3],[4,6]]");
    assert_records(&server, OWNERS);
    server.terminate();

    fs::remove_dir_all(replica).unwrap();
    let server = up(folder.path(), &[]).unwrap();
    while members(&server) != "[[1,2,3],[4,6,7]]" {}
    server.run_with(&["append", "shard-2"], b"more");
    assert_eq!(server.run(&["read", "shard-2"]), "shard-2\nmore\n");
}

#[test]
fn metadata_that_one_shard_refuses_leaves_no_trace_in_another_and_can_be_rebuilt() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let [data, early, newest] = ["data", "early", "newest"].map(|name| folder.path().join(name));
    let (server, metadata) = (two_shards(&data), data.join("metadata"));
    copy_folder(&metadata, &early);
    server.run(&["color", "create", "late", "--owner", "shard-2"]);
    server.run_with(&["append", "late"], b"late");
    let ids = json_lines(&server.run(&["colors", "--json"]));
    server.terminate();
    copy_folder(&metadata, &newest);

    copy_folder(&early, &metadata);
    let said = up(&data, &[]).err().unwrap();
    assert!(said.contains("is an earlier copy"), "{said}");
    copy_folder(&newest, &metadata);
    assert_records(&up(&data, &[]).unwrap(), OWNERS);

    fs::remove_dir_all(metadata).unwrap();
    let server = up(&data, &["--rebuild-metadata"]).unwrap();
    assert_eq!(members(&server), "[[1,2,3],[4,5,6]]");
    let lost = OWNERS.map(|name| format!("lost-{}", ids.iter().find(|color| color["name"] == name).unwrap()["id"]));
    assert_records(&server, [&lost[0], &lost[1]]);
    server.run_with(&["append", &lost[1]], b"more");
    assert_eq!(server.run(&["read", &lost[1]]), "shard-2\nmore\n");
}

#[test]
fn each_shard_keeps_its_colors_to_their_bounds() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = two_shards(folder.path());
    server.run(&["color", "create", "wide", "--width", "2"]);
    server.run_with(&["append", "wide"], b"one\ntwo\n");
    for color in ["root", "shard-2", "wide"] {
        server.run(&["color", "set", color, "--max-age", "1s"]);
    }
    while ["root", "shard-2", "wide"].iter().any(|color| !server.run(&["read", color]).is_empty()) {}
    server.terminate();
}

#[tokio::test]
async fn appends_to_a_further_shard_leave_the_first_thread_asleep() {
    const APPENDS: u64 = 1000;
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = up(folder.path(), &["--shards", "2", "--replicas", "1"]).unwrap();
    // Of the process's first thread alone.
    let switches = || -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
        let counts = status.lines().filter_map(|line| line.split_once("ctxt_switches:"));
        counts.map(|(_, count)| count.trim().parse::<u64>().unwrap()).sum()
    };
    let client = Client::connect(&server.address).await.unwrap();
    let mut woken = Vec::new();
    for owner in OWNERS {
        let (log, before) = (color_at(&client, owner).await, switches());
        for _ in 0..APPENDS {
            log.append("x").await.unwrap();
        }
        woken.push(switches() - before);
    }
    assert!(woken[0] > APPENDS / 2 && woken[1] < APPENDS / 2, "{woken:?}");
}

#[tokio::test]
async fn atomic_appends_and_wide_colors_span_the_threads_of_an_embedded_cluster() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let options = Options { shards: Some(2), numbers_per_epoch: 16, ..Options::new(folder.path()) };
    let cluster = up::builder(options).start().unwrap();
    assert_eq!((cluster.ready().shards, cluster.ready().devices.len()), (2, 6));
    let client = Client::builder().connect_with(cluster.ready().connector.clone()).await.unwrap();
    let (first, second) = (color_at(&client, OWNERS[0]).await, color_at(&client, OWNERS[1]).await);
    client.ensure_color(ColorSpec::new("wide").width(std::num::NonZeroU32::new(2))).await.unwrap();
    let wide = client.color("wide").await.unwrap();
    let (mut events, mut appended) = (wide.subscribe(SeqNum::MIN), Vec::new());
    // More than an epoch has, so that each position is claimed again.
    for nth in 0..40 {
        let record = Record::new(nth.to_string()).unwrap();
        let logs = if nth % 2 == 0 { [&first, &second] } else { [&second, &first] };
        let numbers = client.append_atomic(logs.map(|log| (log, vec![record.clone()]))).await.unwrap();
        let number = wide.append_record(record.clone()).await.unwrap();
        for (log, number) in [(logs[0], numbers[0].start), (logs[1], numbers[1].start), (&wide, number)] {
            assert_eq!(log.read(number).await, Ok(ReadOutcome::Record(record.clone())));
        }
        appended.push(Event::Record { number, record });
    }
    let mut delivered = Vec::new();
    while delivered.len() < appended.len() {
        delivered.extend(Some(events.next().await.unwrap().unwrap()).filter(|it| matches!(it, Event::Record { .. })));
    }
    assert_eq!(delivered, appended);
    client.close().await;
}

#[test]
fn a_process_of_a_cluster_holds_a_replica_of_each_shard() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let sequencers = &[("root", None), ("leaf-1", Some("root")), ("leaf-2", Some("root"))];
    let plan = Plan { sequencers, with_standby: &[], replicas: 2, is_quic: false, etcd: None, settings: "" };
    let file = plan.write(folder.path());
    let command = |words: &[&str]| {
        let mut command = Command::new(binary());
        command.args(words).arg(&file.path);
        command
    };
    let replicas = |[one, other]: [&str; 2]| command(&["replica", one, other, "--config"]);
    let commands = sequencers.map(|(name, _)| (command(&words(name)), 1)).into_iter();
    let commands = commands.chain([(replicas(["1", "3"]), 2), (replicas(["2", "4"]), 2)]);
    // Each is ready only with the others.
    let starts: Vec<_> = commands.map(|(it, lines)| std::thread::spawn(move || Process::spawn(it, lines))).collect();
    let mut processes: Vec<Process> = starts.into_iter().map(|start| start.join().unwrap().unwrap()).collect();
    assert!(["ready replica-2 ", "ready replica-4 "].iter().all(|line| processes[4].announcement.contains(line)));

    file.run("root", &["color", "create", "wide", "--width", "2"], "");
    file.run("replica-3", &["append", "wide"], "same\nsame\n");
    drop(processes.pop());
    processes.push(Process::spawn(replicas(["2", "4"]), 2).unwrap());
    file.run("replica-4", &["append", "wide"], "same\nsame\n");
    assert_eq!(file.run("replica-2", &["read", "wide"], ""), "same\n".repeat(4));
    let (ended, said) = processes.pop().unwrap().end(Signal::TERM);
    assert!(ended.success(), "{said}");

    // The other process has replica 3: replica 2 does not go on without it.
    for (ids, says) in
        [(["2", "3"], "Does 'replica-3' run already?"), (["1", "2"], "both of shard 1"), (["2", "9"], "no replica 9")]
    {
        let output = run(replicas(ids), b"");
        assert!(output.status.code() == Some(1) && text(&output.stderr).contains(says), "{output:?}");
    }
}
