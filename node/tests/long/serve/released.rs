//! Clients from before `flexlog serve` use a cluster of nodes, also while its replicas move.

mod upgrade;

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use flexlog_testkit::nodes::{Plan, name};
use flexlog_testkit::process::{Guard, Process};
use flexlog_testkit::release::program;
use flexlog_testkit::{outcome, turn, until};

pub(super) fn client_command(program: &Path, address: &str, words: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(words).args(["--cluster", address]);
    command
}

/// A writer and a subscriber of one empty color, which keep running.
pub(super) struct Stream {
    writer: Guard,
    subscriber: Process,
    written: String,
}

impl Stream {
    pub(super) fn start(program: &Path, address: &str, color: &str) -> Self {
        let mut writer = client_command(program, address, &["append", color]);
        let writer = Guard::spawn(writer.stdin(Stdio::piped()).stdout(Stdio::null()));
        let subscriber = client_command(program, address, &["tail", color, "--follow", "--from", "0.0"]);
        Self { writer, subscriber: Process::launch(subscriber), written: String::new() }
    }

    pub(super) fn write(&mut self) {
        let line = format!("at byte {}\n", self.written.len());
        self.writer.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
        self.written += &line;
    }

    /// Writes a record, and waits until the subscriber has printed each record once and in order.
    #[track_caller]
    pub(super) fn assert_flows(&mut self) {
        self.write();
        until("the subscriber has all records", || {
            assert!(self.writer.is_running(), "the writer has exited");
            let printed = self.subscriber.output();
            assert!(self.written.starts_with(&printed), "{printed}");
            printed == self.written
        });
    }
}

#[test]
fn the_first_release_uses_every_shard_and_follows_replicas_that_move() {
    let _turn = turn();
    // With one replica a shard, a client that misses a move has no other member to learn it from.
    let nodes = Plan::new(3).start(&["--replicas", "1", "--shards", "3"]);
    let Some(flexlog) = program("flexlog", nodes.scratch()) else { return };
    let Some(library_client) = program("client", nodes.scratch()) else { return };
    let seed = nodes.address(1);
    let run = |words: &[&str], input: &str| outcome(client_command(&flexlog, &seed, words), input);

    let mut every_call = Command::new(library_client);
    every_call.arg(&seed);
    assert!(outcome(every_call, "").unwrap().ends_with("ok\n"));

    run(&["color", "create", "wide", "--width", "3"], "").unwrap();
    run(&["append", "wide"], "one\n").unwrap();
    assert_eq!(nodes.run(&["read", "wide"]), "one\n");
    let refusal = run(&["read", "wide"], "").unwrap_err();
    assert!(refusal.contains("update the client"), "{refusal}");
    let status = run(&["status", "--interval", "0"], "").unwrap();
    assert!(status.contains("shard 3  view") && !status.contains("/replica-"), "{status}");

    let mut streams = ["1", "2", "3"].map(|shard| {
        nodes.run(&["color", "create", shard, "--owner", &format!("shard-{shard}")]);
        Stream::start(&flexlog, &seed, shard)
    });
    streams.iter_mut().for_each(Stream::assert_flows);
    // The metadata needs a third voter.
    nodes.add(0);
    let mut removal = Guard::spawn(nodes.command(&["node", "remove", &name(1), "--yes"]).stdout(Stdio::null()));
    let removed = nodes.wait_until("the node is removed", || {
        streams.iter_mut().for_each(Stream::write);
        removal.try_wait().unwrap()
    });
    assert!(removed.success());
    // The clients' only seed still answers, but has no replica.
    streams.iter_mut().for_each(Stream::assert_flows);
}
