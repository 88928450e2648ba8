//! The command in daily work: in pipes, on a terminal, and under a service manager.

mod append;
mod colors;
mod manual;
mod perf;
mod service;
mod tail;
mod terminal;

use std::io::{BufRead, BufReader};
use std::process::{ChildStderr, ChildStdin, ChildStdout, Command, Stdio};

use flexlog_testkit::process::Guard;
use flexlog_testkit::{On, Server, binary, folder};
use tempfile::TempDir;

/// A cluster, and its folder.
fn cluster() -> Option<(Server, TempDir)> {
    let folder = folder(On::Tmpfs)?;
    Some((Server::start(&folder.path().join("data")), folder))
}

fn flexlog(words: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(words);
    command
}

/// A command that goes on while the test talks to it. Not `Process`: tests write its input and read its raw output.
struct Running {
    child: Guard,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    errors: BufReader<ChildStderr>,
}

impl Running {
    fn start(mut command: Command) -> Self {
        let mut child = Guard::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()));
        let (output, errors) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
        Self { input: child.stdin.take(), output: BufReader::new(output), errors: BufReader::new(errors), child }
    }

    fn line(&mut self) -> String {
        let line = (&mut self.output).lines().next();
        line.unwrap_or_else(|| panic!("it has ended: {:?}", std::io::read_to_string(&mut self.errors))).unwrap()
    }

    /// Waits until it says this on standard error.
    fn says(&mut self, words: &str) {
        let mut lines = (&mut self.errors).lines().map(Result::unwrap).inspect(|line| eprintln!("{line}"));
        assert!(lines.any(|line| line.contains(words)), "it has ended without '{words}'");
    }
}
