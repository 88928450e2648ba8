//! Sites as an operator runs them: `flexlog up`, and `flexlog-cache-site` beside it.
//!
//! The tests' proxies and logs share their thread, so this polls where the kit would block.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use flexlog_testkit::http;
use flexlog_testkit::process::{Ended, Process, Signal};
use flexlog_testkit::wait::{eventually, soon};

pub const FLEXLOG: &str = "flexlog";
pub const SITE: &str = "flexlog-cache-site";

/// A command that runs in a folder. Arguments are separated by spaces.
pub fn command(program: &str, folder: &Path, arguments: &str) -> Command {
    let mut command = Command::new(flexlog_testkit::program(program));
    command.args(arguments.split(' ')).current_dir(folder).stdin(Stdio::null());
    for name in ["FLEXLOG_CLUSTER", "FLEXLOG_TOKEN", "FLEXLOG_TOKEN_FILE", "FLEXLOG_CA"] {
        command.env_remove(name);
    }
    command
}

async fn output(program: &str, folder: &Path, arguments: &str) -> Output {
    let mut command = tokio::process::Command::from(command(program, folder, arguments));
    soon(arguments, command.kill_on_drop(true).output()).await.unwrap()
}

/// Asserts that a command succeeds, and returns its output.
pub async fn succeeds(program: &str, folder: &Path, arguments: &str) -> String {
    let output = output(program, folder, arguments).await;
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Asserts that `flexlog-cache-site` fails with this in its output.
pub async fn fails(folder: &Path, arguments: &str, expected: &str) {
    let Output { status, stdout, stderr } = output(SITE, folder, arguments).await;
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    assert!(matches!(status.code(), Some(1 | 2)) && text.contains(expected), "{arguments}: {status}: {text}");
}

/// A process that prints `ready` and its address. It is killed when dropped.
pub struct Server {
    pub process: Process,
    pub address: SocketAddr,
}

impl Server {
    pub async fn start(program: &str, folder: &Path, arguments: &str) -> Self {
        Self::when_ready(Process::launch(command(program, folder, arguments))).await
    }

    /// Waits until a process is ready. Fails the test if it exits instead.
    pub async fn when_ready(mut process: Process) -> Self {
        let is_ready = |output: &str| output.lines().any(|line| line.starts_with("ready"));
        eventually("a process is ready", async || is_ready(&process.output()) || !process.is_running()).await;
        process.wait_until_ready();
        // A site announces a URL.
        let address = process.address().split('/').find_map(|part| part.parse().ok()).unwrap();
        Self { process, address }
    }

    /// A cluster of three replicas.
    pub async fn log(folder: &Path, name: &str) -> Self {
        Self::start(FLEXLOG, folder, &format!("up --dir {name} --listen 127.0.0.1:0 --shards 1 --segment 8MiB")).await
    }

    /// Waits until it exits by itself.
    pub async fn wait(mut self) -> Ended {
        eventually("a process exits", async || !self.process.is_running()).await;
        self.process.wait()
    }

    /// Sends a signal, and waits for its exit.
    pub async fn end(self, signal: Signal) -> Ended {
        self.process.signal(signal);
        self.wait().await
    }

    /// The value of a series, named without the prefix, at a site with `--metrics`.
    pub async fn metric(&self, series: &str) -> f64 {
        let address = self.process.announced("metrics ").parse().unwrap();
        let text = String::from_utf8(get(address, "/metrics").await.1).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(&format!("flexlog_cache_{series} ")));
        value.unwrap_or_else(|| panic!("no {series} in {text}")).parse().unwrap()
    }

    pub fn url(&self) -> String {
        format!("ws://{}/cache", self.address)
    }
}

/// Sends a GET request, and returns the status and the body.
pub async fn get(address: SocketAddr, path: &str) -> (u16, Vec<u8>) {
    let line = format!("GET {path}");
    let request = tokio::task::spawn_blocking(move || http::request(&address.to_string(), &line, "", b""));
    let response = request.await.unwrap().unwrap();
    (response.status, response.body)
}
