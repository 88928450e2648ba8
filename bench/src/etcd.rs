//! An etcd that is started for a measurement.

use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::Outcome;
use crate::cluster::Endpoint;
use crate::measure::folder_in;
use crate::servers::Process;

/// Its members end, and their folder goes, with it.
pub(crate) struct Etcd {
    /// Each with the URL for clients as its address.
    pub(crate) members: Vec<Process>,
    _folder: TempDir,
}

impl Etcd {
    /// Starts so many members in a folder in `parent`, without waiting for them.
    pub(crate) fn start(parent: &str, count: usize) -> Outcome<Self> {
        Self::start_at(parent, &Endpoint::direct(count)?, &Endpoint::direct(count)?)
    }

    /// The same with a member for each pair of endpoints.
    pub(crate) fn start_at(parent: &str, for_clients: &[Endpoint], for_peers: &[Endpoint]) -> Outcome<Self> {
        let folder = folder_in(parent)?;
        let url = |address: &str| format!("http://{address}");
        let listed = |(nth, peer): (usize, &Endpoint)| format!("member-{nth}={}", url(&peer.advertised));
        let all: Vec<_> = for_peers.iter().enumerate().map(listed).collect();
        let mut members = Vec::new();
        for (nth, (client, peer)) in for_clients.iter().zip(for_peers).enumerate() {
            let name = format!("member-{nth}");
            let mut command = Command::new("etcd");
            command
                .args(["--name", &name, "--log-level", "error", "--data-dir"])
                .arg(folder.path().join(&name))
                .args([
                    "--listen-client-urls",
                    &url(&client.listen),
                    "--advertise-client-urls",
                    &url(&client.advertised),
                ])
                .args([
                    "--listen-peer-urls",
                    &url(&peer.listen),
                    "--initial-advertise-peer-urls",
                    &url(&peer.advertised),
                ])
                .args(["--initial-cluster", &all.join(",")]);
            let mut member = Process::spawn(command.stdin(Stdio::null()).stderr(Stdio::null()))
                .map_err(|error| format!("etcd cannot be started ({error}): apt-get install etcd-server"))?;
            member.address = url(&client.advertised);
            members.push(member);
        }
        Ok(Self { members, _folder: folder })
    }
}
