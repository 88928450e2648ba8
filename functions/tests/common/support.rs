//! Worker processes, and a minimal HTTP client.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use flexlog_testkit::process::Guard;

/// Sends a request, and returns the status and the body; `None` if the connection fails.
pub fn ask(address: &str, request: &str, headers: &[&str], body: &[u8]) -> Option<(u16, String)> {
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let response = flexlog_testkit::http::request(address, request, &headers, body).ok()?;
    Some((response.status, String::from_utf8(response.body).ok()?))
}

/// The example `transfer`, or another server. It is killed when dropped.
pub struct Server {
    child: Guard,
    pub address: String,
}

impl Server {
    pub fn start(folder: &Path, more: &[&str]) -> Self {
        let mut command = Command::new(flexlog_testkit::example("transfer"));
        Self::run(command.arg("--data").arg(folder).args(["--listen", "127.0.0.1:0"]).args(more))
    }

    /// Starts a program that prints `ready ADDRESS`.
    pub fn run(command: &mut Command) -> Self {
        let mut child = Guard::spawn(command.stdout(Stdio::piped()));
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let address = line.trim().strip_prefix("ready ").unwrap_or_else(|| panic!("it printed '{line}'")).to_owned();
        Self { child, address }
    }

    /// Sends SIGKILL, and waits for the exit.
    pub fn kill(&mut self) {
        self.child.kill();
    }
}

/// Whether a command succeeds on this machine. If not, the test is reported as skipped.
pub fn has(command: &[&str], package: &str) -> bool {
    let is_there = Command::new(command[0]).args(&command[1..]).output().is_ok_and(|output| output.status.success());
    if !is_there {
        flexlog_testkit::skipped(&format!("{} is missing or too old: apt-get install {package}", command[0]));
    }
    is_there
}
