//! A local cluster as `flexlog cluster up` runs it: its topology file, certificates and processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::history::{Dial, PATIENCE};
use crate::process::{Ended, Pid, Process, Signal};
pub use crate::topology::words;
use crate::topology::{Topology, certificate_commands};
use crate::{binary, free_addresses, run, text};

/// The topology of a cluster. Each sequencer whose name begins with `leaf` leads one shard.
pub struct Plan<'a> {
    /// The name of each sequencer and of its parent.
    pub sequencers: &'a [(&'a str, Option<&'a str>)],
    /// The sequencers that have a standby.
    pub with_standby: &'a [&'a str],
    /// The number of replicas in each shard.
    pub replicas: usize,
    /// Whether the transport is QUIC rather than TCP.
    pub is_quic: bool,
    /// The URL of etcd. Without one, the root's process stores the metadata.
    pub etcd: Option<&'a str>,
    /// Further text for the file: keys of `[storage]`, then other tables.
    pub settings: &'a str,
}

/// A topology file in its own folder.
pub struct ClusterFile {
    /// The path of the file.
    pub path: PathBuf,
    /// The names of the processes, in the order of the file.
    pub names: Vec<String>,
    /// Their addresses, in the same order.
    pub addresses: Vec<String>,
    /// The certificate folder, if the transport is QUIC.
    pub certificates: Option<PathBuf>,
}

impl Plan<'_> {
    /// Writes the topology file, with free addresses.
    pub fn write(&self, folder: &Path) -> ClusterFile {
        let mut topology = Topology::new("test", if self.is_quic { "quic" } else { "tcp" });
        if let Some(etcd) = self.etcd {
            topology.etcd(etcd, "flexlog/test");
        }
        topology.text += &format!("[storage]\narea_limit = \"64MiB\"\nsegment = \"8MiB\"\n{}\n", self.settings);
        let (mut names, mut addresses) = (Vec::new(), Vec::new());
        let mut address = |name: String| {
            names.push(name);
            addresses.extend(free_addresses(1));
            addresses.last().unwrap().clone()
        };
        for &(name, parent) in self.sequencers {
            let own = address(name.to_owned());
            let standby = self.with_standby.contains(&name).then(|| address(format!("{name}-standby-1")));
            topology.sequencer(name, &own, parent, standby.as_deref());
        }
        let leaves = self.sequencers.iter().filter(|(name, _)| name.starts_with("leaf"));
        for (before, (leaf, _)) in leaves.enumerate() {
            let shard = before + 1;
            topology.shard(shard, leaf, self.replicas.min(2));
            for id in before * self.replicas + 1..=shard * self.replicas {
                topology.replica(id as u32, &address(format!("replica-{id}")));
            }
        }
        let path = folder.join("cluster.toml");
        fs::write(&path, topology.text).unwrap();
        ClusterFile { path, names, addresses, certificates: self.is_quic.then(|| folder.join("certs")) }
    }
}

impl ClusterFile {
    /// Creates certificates for all processes and a client, if the transport needs them.
    pub fn make_certificates(&self) {
        if let Some(folder) = &self.certificates {
            make_certificates(folder, &self.names, &[]);
        }
    }

    /// The address of the named process.
    pub fn address(&self, process: &str) -> &str {
        &self.addresses[self.names.iter().position(|name| name == process).unwrap()]
    }

    /// The command that runs the cluster.
    pub fn up(&self) -> Command {
        let mut command = Command::new(binary());
        command.args(["cluster", "up"]).arg(&self.path);
        command
    }

    /// A client command that connects to the named process.
    pub fn at(&self, process: &str, words: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(words).args(["--cluster", self.address(process)]);
        if let Some(certificates) = &self.certificates {
            command.arg("--certs").arg(certificates);
        }
        command
    }

    /// Runs a client command that must succeed, and returns its standard output.
    pub fn run(&self, process: &str, words: &[&str], input: &str) -> String {
        let output = run(self.at(process, words), input.as_bytes());
        assert!(output.status.success(), "{words:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// A client of the replica with this zero-based index.
    pub async fn client(&self, at: usize) -> flexlog_client::Client {
        let builder = flexlog_client::Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE);
        let builder = builder.connect_timeout(PATIENCE).dialer(Dial::new(self.certificates.as_deref(), PATIENCE));
        builder.connect(self.address(&format!("replica-{}", at + 1))).await.unwrap()
    }
}

/// Runs the [`certificate_commands`].
pub fn make_certificates(folder: &Path, names: &[String], hosts: &[String]) {
    for words in certificate_commands(folder.to_str().unwrap(), names, hosts) {
        let output = Command::new(binary()).args(&words).output().unwrap();
        assert!(output.status.success(), "{words:?}: {}", text(&output.stderr));
    }
}

/// A running `flexlog cluster up`. It is shut down when dropped.
pub struct Cluster(Process);

impl Cluster {
    /// Starts the command, and waits until the cluster is ready.
    pub fn start(up: Command) -> Self {
        Self::spawn(up).unwrap_or_else(|(status, errors)| panic!("the cluster exited with {status}: {errors}"))
    }

    /// Like [`Cluster::start`], but returns the exit as an error if the cluster refuses to start.
    pub fn spawn(up: Command) -> Result<Self, Ended> {
        // "ready", "try", and three lines to try.
        Process::spawn(up, 5).map(Self)
    }

    /// The lines that it printed when it became ready.
    pub fn announcement(&self) -> &str {
        &self.0.announcement
    }

    /// The ids of its processes.
    pub fn processes(&self) -> Vec<Pid> {
        self.0.children()
    }

    /// The id of the named process.
    pub fn pid(&self, name: &str) -> Pid {
        let words = words(name);
        let is_it = |pid: &Pid| {
            let line = text(&fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).unwrap_or_default());
            line.split('\0').skip(1).take(words.len()).eq(words.iter().copied())
        };
        self.processes().into_iter().find(is_it).unwrap_or_else(|| panic!("{name} is not running"))
    }

    /// Sends SIGTERM, asserts a successful exit, and returns the log of all its processes.
    pub fn stop(mut self) -> String {
        let (status, errors) = self.0.end(Signal::TERM);
        assert!(status.success(), "{status}: {errors}");
        errors
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // SIGKILL would leave its children running.
        self.0.end(Signal::TERM);
    }
}
