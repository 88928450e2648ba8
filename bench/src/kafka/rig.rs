//! Three `serve` nodes with Kafka ports, and the client that measures them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flexlog_testkit::{Endpoint, free_addresses, outcome};
use serde::Deserialize;

use crate::Outcome;
use crate::nodes::Nodes;
use crate::servers::{self, PATIENCE};

pub(super) const NODES: usize = 3;
/// The size that stands for JSON records.
pub(super) const JSON: usize = 0;

/// The shape of a topic and of its records.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub partitions: usize,
    pub records: usize,
    pub size: usize,
    /// librdkafka's, each as `NAME=VALUE`, with spaces between them.
    pub setting: &'static str,
}

/// The cost of a job.
#[derive(Deserialize)]
pub(super) struct Usage {
    pub seconds: f64,
    pub server_seconds: f64,
    pub loopback_bytes: f64,
}

/// Compiles the client into `folder`.
pub(super) fn build_client(librdkafka: &Path, folder: &Path) -> Outcome<PathBuf> {
    let (source, client) = (folder.join("client.c"), folder.join("client"));
    std::fs::write(&source, include_str!("../../clients/kafka/main.c"))?;
    let library = std::path::absolute(librdkafka.join("src"))?;
    let mut command = Command::new("cc");
    command.args(["-O2", "-isystem"]).arg(&library).arg(source).arg(library.join("librdkafka.so.1"));
    command.arg(format!("-Wl,-rpath,{}", library.display())).arg("-o").arg(&client);
    outcome(command, "").map_err(|why| format!("cannot compile the Kafka client; check --librdkafka: {why}"))?;
    Ok(client)
}

pub(super) struct Rig {
    pub nodes: Nodes,
    brokers: String,
    client: PathBuf,
    /// Each topic gets a new name, so that no node has cached its predecessor.
    topics_created: usize,
}

impl Rig {
    pub fn start(parent: &str, program: Option<&Path>, client: &Path) -> Outcome<Self> {
        let ports = free_addresses(NODES);
        let brokers = ports.join(",");
        let nodes = Nodes::launch_program(program, parent, Endpoint::direct(NODES), false, move |node, command| {
            command.arg("--kafka").arg(&ports[node]);
        })?;
        let operator = nodes.operator()?;
        operator.init()?;
        operator.wait_until_settled()?;
        Ok(Self { nodes, brokers, client: client.to_owned(), topics_created: 0 })
    }

    /// The newest topic, which all jobs use.
    pub fn topic(&self) -> String {
        format!("bench-{}", self.topics_created)
    }

    pub fn create(&mut self, load: Load) -> Outcome<Usage> {
        self.topics_created += 1;
        self.run("create", load)
    }

    pub fn command(&self, job: &str, load: Load) -> Command {
        let pids = Vec::from_iter(self.nodes.group.pids().iter().map(|pid| pid.as_raw_pid().to_string()));
        let mut command = Command::new(&self.client);
        command.arg(pids.join(",")).arg(&self.brokers).arg(job).arg(self.topic());
        command.args([load.partitions, load.records, load.size].map(|number| number.to_string()));
        command.args(load.setting.split(' '));
        command
    }

    pub fn run(&self, job: &str, load: Load) -> Outcome<Usage> {
        Ok(serde_json::from_str(&outcome(self.command(job, load), "")?)?)
    }

    /// Runs a job that begins before `action`, and ends after it.
    pub fn run_around(&self, job: &str, load: Load, action: impl FnOnce() -> Outcome<()>) -> Outcome<Usage> {
        let mut client = servers::spawn(self.command(job, load).stdin(Stdio::piped()))?;
        client.next_line("ready", PATIENCE)?;
        action()?;
        servers::send(&mut client, &())?;
        servers::receive(&mut client)
    }
}
