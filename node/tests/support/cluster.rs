//! A cluster on this machine as `flexlog cluster up` runs it: its file, its certificates, and its processes.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal};

use super::process::{Ended, Process};
use super::{BINARY, free_addresses, run, text};

/// What a cluster is made of. Each sequencer whose name begins with "leaf" leads one shard.
pub struct Plan<'a> {
    /// Names, and those of their parents.
    pub sequencers: &'a [(&'a str, Option<&'a str>)],
    /// The sequencers that have a standby.
    pub with_standby: &'a [&'a str],
    /// Of each shard.
    pub replicas: usize,
    pub is_quic: bool,
    /// Where etcd is; else the root's process keeps the metadata.
    pub etcd: Option<&'a str>,
    /// More of the file: keys of `[storage]`, then other tables.
    pub settings: &'a str,
}

/// The file of a cluster, in a folder of its own.
pub struct ClusterFile {
    pub path: PathBuf,
    /// Of the processes, in the order of the file.
    pub names: Vec<String>,
    pub addresses: Vec<String>,
    pub certificates: Option<PathBuf>,
}

impl Plan<'_> {
    /// Writes its file, with addresses that are free.
    pub fn write(&self, folder: &Path) -> ClusterFile {
        let mut text = String::from("cluster = \"test\"\ndata = \"data\"\n");
        text += if self.is_quic {
            "transport = \"quic\"\n[certificates]\ndirectory = \"certs\"\n"
        } else {
            "transport = \"tcp\"\n"
        };
        if let Some(etcd) = self.etcd {
            writeln!(text, "[metadata]\nbackend = \"etcd\"\nendpoints = [\"{etcd}\"]\nprefix = \"flexlog/test\"")
                .unwrap();
        }
        writeln!(text, "[storage]\narea_limit = \"64MiB\"\nsegment = \"8MiB\"\n{}", self.settings).unwrap();
        let (mut names, mut addresses) = (Vec::new(), Vec::new());
        let mut address = |name: String| {
            names.push(name);
            addresses.extend(free_addresses(1));
            addresses.last().unwrap().clone()
        };
        for &(name, parent) in self.sequencers {
            writeln!(text, "[[sequencer]]\nname = \"{name}\"\naddress = \"{}\"", address(name.to_owned())).unwrap();
            if let Some(parent) = parent {
                writeln!(text, "parent = \"{parent}\"").unwrap();
            }
            if self.with_standby.contains(&name) {
                writeln!(text, "standbys = [\"{}\"]", address(format!("{name}-standby-1"))).unwrap();
            }
        }
        let leaves = self.sequencers.iter().filter(|(name, _)| name.starts_with("leaf"));
        for (before, (leaf, _)) in leaves.enumerate() {
            let (shard, min_view) = (before + 1, self.replicas.min(2));
            writeln!(text, "[[shard]]\nid = {shard}\nleaf = \"{leaf}\"\nmin_view = {min_view}").unwrap();
            for id in before * self.replicas + 1..=shard * self.replicas {
                let address = address(format!("replica-{id}"));
                writeln!(text, "[[shard.replica]]\nid = {id}\naddress = \"{address}\"").unwrap();
            }
        }
        let path = folder.join("cluster.toml");
        fs::write(&path, text).unwrap();
        ClusterFile { path, names, addresses, certificates: self.is_quic.then(|| folder.join("certs")) }
    }
}

impl ClusterFile {
    /// Makes those of all processes and of a client, if the cluster needs any.
    pub fn make_certificates(&self) {
        if let Some(folder) = &self.certificates {
            make_certificates(folder, &self.names, &[]);
        }
    }

    pub fn address(&self, process: &str) -> &str {
        &self.addresses[self.names.iter().position(|name| name == process).unwrap()]
    }

    /// The command that runs the cluster.
    pub fn up(&self) -> Command {
        let mut command = Command::new(BINARY);
        command.args(["cluster", "up"]).arg(&self.path);
        command
    }

    /// A command of a client, which asks the process of this name.
    pub fn at(&self, process: &str, words: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        command.args(words).args(["--cluster", self.address(process)]);
        if let Some(certificates) = &self.certificates {
            command.arg("--certs").arg(certificates);
        }
        command
    }

    /// Runs a command of a client to its end, which must be a good one.
    pub fn run(&self, process: &str, words: &[&str], input: &str) -> String {
        let output = run(self.at(process, words), input.as_bytes());
        assert!(output.status.success(), "{words:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// A client of the replica at this index, from 0 up.
    #[cfg(feature = "quic")]
    pub async fn client(&self, at: usize) -> flexlog_client::Client {
        use super::history::{Dial, PATIENCE};

        let builder = flexlog_client::Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE);
        let builder = builder.connect_timeout(PATIENCE).dialer(Dial::new(self.certificates.as_deref(), PATIENCE));
        builder.connect(self.address(&format!("replica-{}", at + 1))).await.unwrap()
    }
}

/// Makes a CA in `folder`, and certificates for "client" and all `names`: at these `hosts`, or else on this machine.
pub fn make_certificates(folder: &Path, names: &[String], hosts: &[String]) {
    let mut issue = vec!["issue", "client"];
    issue.extend(names.iter().map(String::as_str));
    issue.extend(hosts.iter().flat_map(|host| ["--host", host]));
    for words in [vec!["init"], issue] {
        let output = Command::new(BINARY).arg("cert").args(&words).arg("--dir").arg(folder).output().unwrap();
        assert!(output.status.success(), "{words:?}: {}", text(&output.stderr));
    }
}

/// The arguments that start the process of this name, up to `--config`.
pub fn words(name: &str) -> Vec<&str> {
    match (name.strip_prefix("replica-"), name.split_once("-standby-")) {
        (Some(id), _) => vec!["replica", id, "--config"],
        (None, Some((of, number))) => vec!["sequencer", of, "--standby", number, "--config"],
        (None, None) => vec!["sequencer", name, "--config"],
    }
}

/// A running `flexlog cluster up`.
pub struct Cluster(Process);

impl Cluster {
    pub fn start(up: Command) -> Self {
        Self::spawn(up).unwrap_or_else(|(status, errors)| panic!("the cluster ended with {status}: {errors}"))
    }

    /// As [`Cluster::start`], for a cluster that may be refused.
    pub fn spawn(up: Command) -> Result<Self, Ended> {
        // "ready", "try", and three lines to try.
        Process::spawn(up, 5).map(Self)
    }

    /// What it announced when it was ready.
    pub fn said(&self) -> &str {
        &self.0.said
    }

    /// The processes that it runs.
    pub fn processes(&self) -> Vec<Pid> {
        self.0.children()
    }

    /// The process of this name.
    pub fn pid(&self, name: &str) -> Pid {
        let words = words(name);
        let is_it = |pid: &Pid| {
            let line = text(&fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).unwrap_or_default());
            line.split('\0').skip(1).take(words.len()).eq(words.iter().copied())
        };
        self.processes().into_iter().find(is_it).unwrap_or_else(|| panic!("{name} does not run"))
    }

    /// SIGTERM, which must end it well; gives what its processes said.
    pub fn stop(mut self) -> String {
        let (status, errors) = self.0.end(Signal::TERM);
        assert!(status.success(), "{status}: {errors}");
        errors
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // After a test that failed: the process that started the others has to end them.
        if !self.0.has_ended() {
            eprintln!("the cluster said:\n{}", self.0.end(Signal::TERM).1);
        }
    }
}
