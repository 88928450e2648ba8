//! Processes that talk through shared memory, with and without busy polling, beside others that use TCP.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use flexlog_testkit::cluster::{Plan, words};
use flexlog_testkit::process::Process;
use flexlog_testkit::{On, Server, binary, folder, run, text};

fn sharing(mut command: Command) -> Command {
    command.env("FLEXLOG_SHARED_MEMORY", "1");
    command
}

fn has_rings(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/maps")).unwrap().contains("memfd:flexlog")
}

fn output(command: Command, input: &str) -> String {
    let output = run(command, input.as_bytes());
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

/// More bytes than a ring holds.
fn lines(word: &str) -> String {
    (0..600).map(|nth| format!("{nth} {}\n", word.repeat(200))).collect()
}

#[test]
fn a_client_reaches_each_shard_through_shared_memory() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let mut up = sharing(Command::new(binary()));
    up.args(["up", "--shards", "2", "--area-limit", "64MiB", "--segment", "8MiB", "--listen", "127.0.0.1:0", "--dir"]);
    up.arg(folder.path());
    let server = Server::spawn(up).unwrap();
    for owner in ["root", "shard-2"] {
        server.run(&["color", "create", owner, "--owner", owner]);
        output(sharing(server.command(&["append", owner])), &lines(owner));
        assert_eq!(server.run(&["read", owner]), lines(owner));
        assert_eq!(output(sharing(server.command(&["read", owner])), ""), lines(owner));
    }

    let mut follower =
        sharing(server.command(&["tail", "shard-2", "--follow"])).stdout(Stdio::piped()).spawn().unwrap();
    let mut followed = BufReader::new(follower.stdout.take().unwrap());
    followed.read_line(&mut String::new()).unwrap();
    let are_sharing = [follower.id(), server.pid()].map(has_rings);
    follower.kill().unwrap();
    follower.wait().unwrap();
    assert_eq!(are_sharing, [true; 2]);
    // The memory of a client that is killed is given back.
    while has_rings(server.pid()) {}
}

#[test]
fn a_cluster_that_polls_goes_on_when_its_processes_are_killed() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let sequencers = &[("leaf", None)];
    let plan = Plan { sequencers, with_standby: &[], replicas: 3, is_quic: false, etcd: None, settings: "" };
    let file = plan.write(folder.path());
    let command = |name: &str| {
        let mut command = Command::new(binary());
        command
            .args(words(name))
            .arg(&file.path)
            .env("FLEXLOG_BUSY_POLL_US", "200")
            .env_remove("FLEXLOG_SHARED_MEMORY");
        if name == "replica-3" { command } else { sharing(command) }
    };
    // Each is ready only with the others.
    let commands = file.names.iter().map(|name| command(name));
    let starts: Vec<_> = commands.map(|it| std::thread::spawn(move || Process::spawn(it, 1))).collect();
    let mut processes: Vec<Process> = starts.into_iter().map(|start| start.join().unwrap().unwrap()).collect();
    output(sharing(file.at("replica-3", &["append", "log"])), &lines("first"));
    assert_eq!(Vec::from_iter(processes.iter().map(|process| has_rings(process.id()))), [true, true, true, false]);

    let mut expected = lines("first");
    for name in ["leaf", "replica-1"] {
        drop(processes.remove(0));
        processes.push(Process::spawn(command(name), 1).unwrap());
        output(sharing(file.at("replica-2", &["append", "log"])), &lines(name));
        expected += &lines(name);
    }
    assert_eq!(output(sharing(file.at("replica-1", &["read", "log"])), ""), expected);
}
