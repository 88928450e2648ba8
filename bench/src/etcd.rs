//! An etcd that is started for a measurement.

use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::Outcome;
use crate::cluster::free_addresses;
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
        let folder = folder_in(parent)?;
        let urls: Vec<_> = free_addresses(2 * count)?.iter().map(|address| format!("http://{address}")).collect();
        let (for_clients, for_peers) = urls.split_at(count);
        let all: Vec<_> = for_peers.iter().enumerate().map(|(nth, url)| format!("member-{nth}={url}")).collect();
        let mut members = Vec::new();
        for (nth, (client, peer)) in for_clients.iter().zip(for_peers).enumerate() {
            let name = format!("member-{nth}");
            let mut command = Command::new("etcd");
            command
                .args(["--name", &name, "--log-level", "error", "--data-dir"])
                .arg(folder.path().join(&name))
                .args(["--listen-client-urls", client, "--advertise-client-urls", client])
                .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
                .args(["--initial-cluster", &all.join(",")]);
            let mut member = Process::spawn(command.stdin(Stdio::null()).stderr(Stdio::null()))
                .map_err(|error| format!("etcd cannot be started ({error}): apt-get install etcd-server"))?;
            member.address.clone_from(client);
            members.push(member);
        }
        Ok(Self { members, _folder: folder })
    }
}
