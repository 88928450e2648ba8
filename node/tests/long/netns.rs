//! A cluster whose processes have an address each: one network namespace per process, joined by a bridge, with QUIC and
//! certificates for those addresses, or with TCP. What goes on loopback alone does not show here: listening addresses, names
//! in certificates, links that are cut while the processes live, machines that vanish.
//!
//! Needs iproute2 and the right to make namespaces: `apt-get install iproute2`, and root.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{ChildStdout, Command, Output, Stdio};
use std::time::{Duration, Instant};

use flexlog_testkit::namespaces::Net;
use flexlog_testkit::process::{Guard, Process};
use flexlog_testkit::topology::Topology;
use flexlog_testkit::{On, binary, folder, json_lines, run, turn};

const PROCESSES: [&str; 7] = ["root", "leaf-1", "leaf-2", "replica-1", "replica-2", "replica-3", "replica-4"];
const PORT: u16 = 7400;

fn topology(folder: &Path, net: &Net) {
    let at = |name: &str| format!("{}:{PORT}", net.host(name));
    let mut text = format!(
        "cluster = \"apart\"\ntransport = \"quic\"\n[certificates]\ndirectory = \"certs\"\n\
         [storage]\narea_limit = \"64MiB\"\nsegment = \"8MiB\"\nssd = false\n\
         [[sequencer]]\nname = \"root\"\naddress = \"{}\"\n",
        at("root")
    );
    for leaf in ["leaf-1", "leaf-2"] {
        text += &format!("[[sequencer]]\nname = \"{leaf}\"\nparent = \"root\"\naddress = \"{}\"\n", at(leaf));
    }
    for shard in [1, 2] {
        text += &format!("[[shard]]\nid = {shard}\nleaf = \"leaf-{shard}\"\n");
        for replica in [2 * shard - 1, 2 * shard] {
            let address = at(&format!("replica-{replica}"));
            text += &format!("[[shard.replica]]\nid = {replica}\naddress = \"{address}\"\n");
        }
    }
    fs::write(folder.join("cluster.toml"), text).unwrap();
}

fn done(mut command: Command, folder: &Path) -> String {
    let output = command.current_dir(folder).output().unwrap();
    said(&output)
}

fn said(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Starts these processes of the cluster, and waits until all of them serve.
fn start(net: &Net, folder: &Path, names: &[&str]) -> Vec<Process> {
    let mut processes = Vec::new();
    for &name in names {
        let words = match name.strip_prefix("replica-") {
            Some(id) => vec!["replica", id],
            None if name == "standby" => vec!["sequencer", "leaf-1", "--standby", "1"],
            None => vec!["sequencer", name],
        };
        let mut command = net.flexlog(name, &words);
        command.args(["--config", "cluster.toml"]).current_dir(folder);
        processes.push(Process::launch(command));
    }
    for process in &mut processes {
        process.wait_until_ready();
        assert!(process.announcement.starts_with("ready "), "{:?}", process.announcement);
    }
    processes
}

#[test]
fn processes_with_addresses_of_their_own_are_one_cluster() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(net) = Net::new(&PROCESSES) else { return };
    let folder = folder.path();
    topology(folder, &net);
    let certificate = |words: &[&str]| {
        let mut command = Command::new(binary());
        command.args(words).args(["--dir", "certs"]);
        done(command, folder);
    };
    certificate(&["cert", "init"]);
    for name in PROCESSES.into_iter().chain(["client"]) {
        certificate(&["cert", "issue", name, "--host", &net.host(name)]);
    }
    let _processes = start(&net, folder, &PROCESSES);

    let client = |words: &[&str], at: &str| {
        let mut command = net.flexlog("client", words);
        command.args(["--cluster", &format!("{}:{PORT}", net.host(at)), "--certs", "certs"]).current_dir(folder);
        command
    };
    let append = |color: &str, lines: &str, at: &str| {
        let mut command = client(&["append", color], at);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
        child
    };
    done(client(&["color", "create", "near", "--owner", "leaf-1"], "replica-1"), folder);
    done(client(&["color", "create", "far", "--owner", "root", "--width", "2"], "replica-3"), folder);
    for color in ["near", "far"] {
        let child = append(color, "one\ntwo\nthree\n", "replica-4");
        assert_eq!(said(&child.wait_with_output().unwrap()).lines().count(), 3);
        // From a node of the other shard than the one that the client appended by.
        let mut read: Vec<String> =
            done(client(&["tail", color], "replica-1"), folder).lines().map(str::to_owned).collect();
        read.sort();
        assert_eq!(read, ["one", "three", "two"], "{color}");
    }

    // A member that is cut off holds its shard's appends up; joined again, it takes them, and nothing is lost or twice.
    net.link("replica-2", "down");
    let child = append("near", "four\n", "replica-1");
    net.link("replica-2", "up");
    said(&child.wait_with_output().unwrap());
    assert_eq!(done(client(&["tail", "near"], "replica-2"), folder), "one\ntwo\nthree\nfour\n");
    let status = done(client(&["status"], "root"), folder);
    assert!(status.contains("leaf-2") && status.contains("replica 4"), "{status}");
}

#[test]
fn a_standby_takes_over_from_a_holder_that_cannot_reach_its_parent() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let names = ["root", "leaf-1", "replica-1", "standby"];
    let Some(net) = Net::new(&names) else { return };
    let at = |name: &str| format!("{}:{PORT}", net.host(name));
    let mut file = Topology::new("parted", "tcp");
    file.text += "access = \"open\"\n[storage]\narea_limit = \"64MiB\"\nsegment = \"8MiB\"\nssd = false\n";
    file.sequencer("root", &at("root"), None, None);
    file.sequencer("leaf-1", &at("leaf-1"), Some("root"), Some(&at("standby")));
    file.shard(1, "leaf-1", 1);
    file.replica(1, &at("replica-1"));
    fs::write(folder.path().join("cluster.toml"), file.text).unwrap();
    let _processes = start(&net, folder.path(), &names[..3]);
    let _standby = start(&net, folder.path(), &names[3..]);

    let client = |words: &[&str]| {
        let mut command = net.flexlog("client", words);
        command.args(["--cluster", &at("replica-1")]);
        command
    };
    done(client(&["color", "create", "far", "--owner", "root"]), folder.path());
    net.block("leaf-1", "root", true);
    net.block("root", "leaf-1", true);
    said(&run(client(&["append", "far", "--timeout", "90s"]), b"one\n"));
    assert_eq!(done(client(&["tail", "far"]), folder.path()), "one\n");
}

/// A machine that is gone closes no connection: its silence is all that the other end has.
#[test]
fn machines_that_vanish_are_missed_at_both_ends() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let replicas = ["replica-1", "replica-2", "replica-3"];
    let Some(net) = Net::new(&["root", replicas[0], replicas[1], replicas[2], "far"]) else { return };
    let folder = folder.path();
    let at = |name: &str| format!("{}:{PORT}", net.host(name));
    let mut text = format!(
        "cluster = \"gone\"\naccess = \"open\"\n[storage]\narea_limit = \"64MiB\"\nsegment = \"8MiB\"\nssd = false\n\
         [[sequencer]]\nname = \"root\"\naddress = \"{}\"\n[[shard]]\nid = 1\nleaf = \"root\"\nmin_view = 2\n",
        at("root")
    );
    for (id, name) in (1..).zip(replicas) {
        text += &format!("[[shard.replica]]\nid = {id}\naddress = \"{}\"\n", at(name));
    }
    fs::write(folder.join("cluster.toml"), text).unwrap();
    let _processes = start(&net, folder, &["root", replicas[0], replicas[1], replicas[2]]);

    let all = replicas.map(at).join(",");
    let client = |from: &str, words: &[&str]| {
        let mut command = net.flexlog(from, words);
        command.args(["--cluster", &all]);
        command
    };
    let append = |line: &str| {
        said(&run(client("client", &["append", "red"]), format!("{line}\n").as_bytes()));
    };
    append("one");
    // So many that each replica has some.
    let mut near: Vec<_> = (0..8).map(|_| Follower::start(client("client", &["tail", "red", "--follow"]))).collect();
    let mut far: Vec<_> = (0..4).map(|_| Follower::start(client("far", &["tail", "red", "--follow"]))).collect();
    near.iter_mut().chain(&mut far).for_each(|follower| follower.reads("one"));
    net.link("replica-1", "down");
    append("two");
    near.iter_mut().chain(&mut far).for_each(|follower| follower.reads("two"));
    net.link("replica-1", "up");

    let connections = || {
        let output = run(client("client", &["status", "--json", "--interval", "0"]), b"");
        json_lines(&said(&output))[0]["connections"].as_u64().unwrap()
    };
    drop(near);
    net.link("far", "down");
    // What it does not take is under way for long, and clients that are sent nothing are missed too.
    append("three");
    let begun = Instant::now();
    while connections() > 0 {
        assert!(begun.elapsed() < Duration::from_secs(60), "{} clients that vanished have their places", connections());
    }
    net.link("far", "up");
    far.iter_mut().for_each(|follower| follower.reads("three"));
}

/// A `flexlog tail`. Not `Process`, which cannot wait for the next line whatever it holds.
struct Follower {
    _process: Guard,
    lines: BufReader<ChildStdout>,
}

impl Follower {
    fn start(mut command: Command) -> Self {
        let mut process = Guard::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let lines = BufReader::new(process.stdout.take().unwrap());
        Self { _process: process, lines }
    }

    fn reads(&mut self, wanted: &str) {
        let mut line = String::new();
        self.lines.read_line(&mut line).unwrap();
        assert_eq!(line.trim_end(), wanted);
    }
}
