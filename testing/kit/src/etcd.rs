//! etcd servers.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::group::Group;
use crate::process::Process;
use crate::{Endpoint, free_port, require};

/// A running etcd of one member. It is killed when dropped.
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
    let [client, peer] = [client, peer].map(|url| Endpoint::at(url.trim_start_matches("http://")));
    configure(&mut command, 0, &client, &[peer], data);
    Process::launch(command)
}

/// The members of an etcd cluster. They are killed when it is dropped.
pub struct Members {
    /// Their processes.
    pub group: Group,
    /// The URLs that clients connect to, in the same order.
    pub urls: Vec<String>,
    _folder: TempDir,
}

impl Members {
    /// Starts a member for each pair of endpoints, without waiting for them. Fails if etcd is not installed.
    pub fn start(folder: TempDir, for_clients: &[Endpoint], for_peers: &[Endpoint]) -> io::Result<Self> {
        let group = Group::default();
        for (member, client) in for_clients.iter().enumerate() {
            let mut command = Command::new("etcd");
            configure(&mut command, member, client, for_peers, &folder.path().join(name(member)));
            group.spawn(group.add_slot(&name(member)), command.stderr(Stdio::null())).map_err(|error| {
                io::Error::other(format!("etcd cannot be started ({error}): apt-get install etcd-server"))
            })?;
        }
        Ok(Self { group, urls: for_clients.iter().map(|client| url(&client.advertised)).collect(), _folder: folder })
    }
}

fn name(member: usize) -> String {
    format!("member-{member}")
}

fn url(address: &str) -> String {
    format!("http://{address}")
}

fn configure(command: &mut Command, member: usize, client: &Endpoint, peers: &[Endpoint], data: &Path) {
    let peer = &peers[member];
    let all = peers.iter().enumerate().map(|(member, peer)| format!("{}={}", name(member), url(&peer.advertised)));
    command.args(["--name", &name(member), "--log-level", "error", "--data-dir"]).arg(data);
    command.args(["--listen-client-urls", &url(&client.listen), "--advertise-client-urls", &url(&client.advertised)]);
    command.args(["--listen-peer-urls", &url(&peer.listen), "--initial-advertise-peer-urls", &url(&peer.advertised)]);
    command.args(["--initial-cluster", &Vec::from_iter(all).join(",")]);
}
