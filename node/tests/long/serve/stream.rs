//! A writer and a subscriber as commands, which outlive the restarts of nodes.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use flexlog_testkit::process::{Guard, Process};
use flexlog_testkit::until;

pub(super) fn client_command(program: &Path, address: &str, words: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(words).args(["--cluster", address]);
    command
}

/// A writer and a subscriber of one empty color, which keep running.
pub(super) struct Stream {
    writer: Guard,
    subscriber: Process,
    pub(super) written: String,
}

impl Stream {
    pub(super) fn start(program: &Path, address: &str, color: &str) -> Self {
        Self::of(|words| client_command(program, address, words), color)
    }

    /// Like [`Stream::start`], with the commands that `client` makes of their words.
    pub(super) fn of(client: impl Fn(&[&str]) -> Command, color: &str) -> Self {
        let mut writer = client(&["append", color]);
        let writer = Guard::spawn(writer.stdin(Stdio::piped()).stdout(Stdio::null()));
        let subscriber = client(&["tail", color, "--follow", "--from", "0.0"]);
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
