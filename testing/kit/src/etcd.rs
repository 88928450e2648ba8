//! An etcd cluster of one member.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::Process;
use crate::{free_port, require};

/// A running etcd. It is killed when dropped.
pub struct Etcd {
    /// The server process.
    pub process: Process,
    /// The URL that clients connect to.
    pub address: String,
    peer: String,
    data: PathBuf,
}

impl Etcd {
    /// Starts etcd on free ports, with its data in `data`. Does not wait: its clients retry until it answers. Reports the
    /// test as skipped if etcd is not installed.
    pub fn start(data: &Path) -> Option<Self> {
        let [client, peer] = [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));
        Self::start_as(Command::new("etcd"), &client, &peer, data)
    }

    /// Like [`Etcd::start`], with the given command, client URL and peer URL.
    pub fn start_as(command: Command, client: &str, peer: &str, data: &Path) -> Option<Self> {
        require("etcd", "etcd-server")?;
        let process = launch(command, client, peer, data);
        Some(Self { process, address: client.to_owned(), peer: peer.to_owned(), data: data.to_owned() })
    }

    /// Kills it if it is running, and starts it on the same data and ports with further options.
    pub fn restart(&mut self, options: &[&str]) {
        self.process.kill();
        let mut command = Command::new("etcd");
        command.args(options);
        self.process = launch(command, &self.address, &self.peer, &self.data);
    }
}

fn launch(mut command: Command, client: &str, peer: &str, data: &Path) -> Process {
    command.args(["--name", "one", "--log-level", "error", "--data-dir"]).arg(data);
    command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
    command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
    command.args(["--initial-cluster", &format!("one={peer}")]);
    Process::launch(command)
}
