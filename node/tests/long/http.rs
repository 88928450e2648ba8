//! The HTTP API of the real program, with curl as its client. Every answer is held to `node/http/openapi.json`.

mod api;
mod browsers;
mod curl;
mod description;
mod docs;
mod followers;
mod headers;
mod keys;
mod late;
mod ports;
mod rights;
mod shippers;
mod slow;
mod tenants;

use std::ops::Deref;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use flexlog_testkit::process::{Ended, Process};
use flexlog_testkit::{On, binary, folder, skipped, tool};
use rustix::process::Signal;
use tempfile::TempDir;

use self::curl::Curl;

/// A folder for a test that needs curl; `None` where it is skipped.
fn place() -> Option<TempDir> {
    if tool("curl").is_none() {
        skipped("there is no curl: apt-get install curl");
        return None;
    }
    folder(On::Tmpfs)
}

const PATIENCE: Duration = Duration::from_secs(120);

#[track_caller]
fn until(mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < PATIENCE);
    }
}

/// A process that serves HTTP.
struct Node {
    process: Process,
    address: String,
    curl: Curl,
}

impl Node {
    /// `flexlog up` with one shard, on any port unless `more` has one.
    fn up(folder: &Path, more: &[&str]) -> Self {
        Self::try_up(folder, more).unwrap()
    }

    fn try_up(folder: &Path, more: &[&str]) -> Result<Self, Ended> {
        Self::spawn(up(folder, more))
    }

    fn spawn(command: Command) -> Result<Self, Ended> {
        let process = Process::spawn(command, 2)?;
        let (ready, http) = process.announcement.trim_end().split_once('\n').unwrap();
        let (address, http) = (ready.rsplit(' ').next().unwrap().to_owned(), http.replace(' ', "://"));
        let curl = Curl::new(&http);
        Ok(Self { process, address, curl })
    }

    /// Runs a command of a client to its end, which must be a good one.
    fn run(&self, words: &[&str]) -> String {
        let mut command = Command::new(binary());
        command.args(words).args(["--cluster", &self.address]);
        let output = flexlog_testkit::run(command, b"");
        assert!(output.status.success(), "{words:?}: {output:?}");
        flexlog_testkit::text(&output.stdout)
    }

    /// SIGTERM, which must end it well; gives its log.
    fn stop(mut self) -> String {
        let (status, log) = self.process.end(Signal::TERM);
        assert!(status.success(), "{status}: {log}");
        log
    }
}

impl Deref for Node {
    type Target = Curl;

    fn deref(&self) -> &Curl {
        &self.curl
    }
}

fn up(folder: &Path, more: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(["up", "--replicas", "1", "--dir"]).arg(folder).args(more);
    if !more.contains(&"--listen") {
        command.args(["--listen", "127.0.0.1:0"]);
    }
    command.env("FLEXLOG_SHARDS", "1").env_remove("FLEXLOG_HTTP");
    command
}
