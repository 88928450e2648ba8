//! A slow replica is named, and storage that fills says how long it lasts: in `status`, the metrics and the log.

use std::fs;
use std::process::Command;
use std::time::Instant;

use flexlog_testkit::cluster::{ClusterFile, Plan};
use flexlog_testkit::process::Process;
use flexlog_testkit::{On, binary, folder, skipped, tool, turn};

use super::scrape::{PATIENCE, Port};

const PLAN: Plan<'static> =
    Plan { sequencers: &[("leaf", None)], with_standby: &[], replicas: 3, is_quic: false, etcd: None, settings: "" };

/// Options of `strace`. It runs as a grandchild, so that the process that is started and killed is the replica's.
const SLOW_SYNCS: [&str; 8] =
    ["-D", "-f", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_exit=150000"];

/// Each process, once it is ready, with its port. `strace` is put before the command of replica 2.
fn start(file: &ClusterFile, strace: &[&str]) -> Vec<(Process, Port)> {
    let one = |name: &String| {
        let mut words = if name == "replica-2" { strace.to_vec() } else { Vec::new() };
        let port = Port::free();
        words.extend([binary(), "run", name, "--http", &port.0, "--config"]);
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).arg(&file.path);
        (Process::spawn(command, 2).unwrap(), port)
    };
    std::thread::scope(|scope| {
        let starting = Vec::from_iter(file.names.iter().map(|name| scope.spawn(|| one(name))));
        starting.into_iter().map(|started| started.join().unwrap()).collect()
    })
}

/// The first view may leave out a slow replica, which could not catch up with appends.
fn wait_for_full_view(file: &ClusterFile) {
    let begun = Instant::now();
    loop {
        let status = file.run("replica-1", &["status", "--interval", "100ms"], "");
        if status.contains("of 1, 2, 3 ") {
            return;
        }
        assert!(begun.elapsed() < PATIENCE, "{status}");
    }
}

/// Appends `input` until `status` says `what`, and gives that line.
fn append_until(file: &ClusterFile, input: &str, what: &str) -> String {
    let begun = Instant::now();
    loop {
        file.run("replica-1", &["append", "a"], input);
        let status = file.run("replica-1", &["status", "--interval", "100ms"], "");
        if let Some(line) = status.lines().find(|line| line.contains(what)) {
            return line.to_owned();
        }
        assert!(begun.elapsed() < PATIENCE, "{status}");
    }
}

/// Until a metric is as wanted, and gives the process's log.
fn shown_by((mut process, port): (Process, Port), is_shown: impl Fn(&Port) -> bool) -> String {
    let begun = Instant::now();
    while !is_shown(&port) {
        assert!(begun.elapsed() < PATIENCE);
    }
    process.end(rustix::process::Signal::TERM).1
}

#[test]
fn the_replica_with_a_slow_disk_is_named() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    let Some(strace) = tool("strace") else { return skipped("no `strace` on this machine (apt-get install strace)") };
    let file = Plan { settings: "[failover]\nreplica_timeout_ms = 30000\n", ..PLAN }.write(folder.path());
    let mut processes = start(&file, &[&[strace.to_str().unwrap()], &SLOW_SYNCS[..]].concat());
    wait_for_full_view(&file);
    let line = append_until(&file, "x\n", "is slow");
    assert!(line.contains("replica 2 is slow") && line.contains("shard 1"), "{line}");
    let is_shown = |port: &Port| port.scrape().values("flexlog_replica_slow") == [0.0, 1.0, 0.0];
    let log = shown_by(processes.remove(0), is_shown);
    assert!(log.contains("WARN") && log.contains("replica 2 is slow"), "{log}");
}

#[test]
fn with_the_default_timeout_the_replica_with_a_slow_disk_is_dropped() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    let Some(strace) = tool("strace") else { return skipped("no `strace` on this machine (apt-get install strace)") };
    let file = PLAN.write(folder.path());
    let processes = start(&file, &[&[strace.to_str().unwrap()], &SLOW_SYNCS[..]].concat());
    append_until(&file, "x\n", "of 1, 3 ");
    append_until(&file, "x\n", "replica 2 is slow");
    assert!(processes[0].0.log().contains("replica 2 is slow"));
}

#[test]
fn storage_that_fills_says_how_long_it_lasts() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = Plan { settings: "ssd = false\n", replicas: 1, ..PLAN }.write(folder.path());
    fs::write(&file.path, fs::read_to_string(&file.path).unwrap().replace("64MiB", "129MiB")).unwrap();
    let mut processes = start(&file, &[]);
    append_until(&file, &format!("{}\n", "x".repeat(1000)).repeat(2000), "nearly full");
    let line = append_until(&file, "x\n", "at the present rate");
    assert!(line.contains("replica 1 is full in about"), "{line}");
    let is_shown = |port: &Port| port.scrape().sum("flexlog_storage_full_in_seconds").is_finite();
    let log = shown_by(processes.remove(1), is_shown);
    assert!(log.contains("replica 1 is full in about"), "{log}");
}
