//! Network namespaces: one for each process of a cluster, joined by a bridge. Each process has its own address, and can
//! be partitioned from all others while it runs.
//!
//! Needs root and iproute2: `apt-get install iproute2`.

use std::os::fd::AsFd as _;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::{binary, outcome, skipped};

const CLIENT: &str = "client";

/// A set of namespaces. They are deleted when it is dropped.
pub struct Net {
    /// The prefix of their names, unique on this machine.
    prefix: String,
    names: Vec<String>,
}

fn ip(words: &[&str]) -> Result<(), String> {
    let output = Command::new("ip").args(words).output().map_err(|error| format!("ip: {error}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("ip {}: {}", words.join(" "), errors.trim())) }
}

impl Net {
    /// Creates namespaces for these processes and for a client. Reports the test as skipped if that is not allowed.
    pub fn new(processes: &[&str]) -> Option<Self> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let prefix = format!("flx{}-{}", std::process::id(), CREATED.fetch_add(1, Ordering::Relaxed));
        let names = processes.iter().copied().chain([CLIENT]).map(str::to_owned).collect();
        let net = Self { prefix, names };
        let made = net.hub().and_then(|()| (0..net.names.len()).try_for_each(|index| net.join(index)));
        match made {
            Ok(()) => Some(net),
            Err(why) => {
                skipped(&format!("cannot create network namespaces: {why}"));
                None
            }
        }
    }

    /// The IP address of a process.
    pub fn host(&self, process: &str) -> String {
        self.host_at(self.index(process))
    }

    /// All IP addresses, including the client's.
    pub fn hosts(&self) -> Vec<String> {
        (0..self.names.len()).map(|index| self.host_at(index)).collect()
    }

    fn host_at(&self, index: usize) -> String {
        format!("10.83.71.{}", index + 2)
    }

    fn index(&self, process: &str) -> usize {
        self.names.iter().position(|name| name == process).unwrap()
    }

    /// The name of a process's namespace.
    pub fn name(&self, of: &str) -> String {
        format!("{}-{of}", self.prefix)
    }

    fn hub(&self) -> Result<(), String> {
        let hub = self.name("hub");
        ip(&["netns", "add", &hub])?;
        ip(&["-n", &hub, "link", "add", "bridge", "type", "bridge"])?;
        ip(&["-n", &hub, "link", "set", "bridge", "up"])
    }

    fn join(&self, index: usize) -> Result<(), String> {
        let (hub, name) = (self.name("hub"), self.name(&self.names[index]));
        let port = format!("port{index}");
        ip(&["netns", "add", &name])?;
        ip(&["-n", &name, "link", "set", "lo", "up"])?;
        ip(&["-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &name])?;
        ip(&["-n", &hub, "link", "set", &port, "master", "bridge"])?;
        ip(&["-n", &hub, "link", "set", &port, "up"])?;
        ip(&["-n", &name, "address", "add", &format!("{}/24", self.host_at(index)), "dev", "eth0"])?;
        ip(&["-n", &name, "link", "set", "eth0", "up"])
    }

    /// Partitions a process from all others (`down`), or reconnects it (`up`).
    pub fn link(&self, process: &str, state: &str) {
        ip(&["-n", &self.name("hub"), "link", "set", &format!("port{}", self.index(process)), state]).unwrap();
    }

    /// Drops all packets from one process to another, or delivers them again.
    pub fn block(&self, from: &str, to: &str, is_blocked: bool) {
        let verb = if is_blocked { "add" } else { "delete" };
        ip(&["-n", &self.name(from), "route", verb, "blackhole", &self.host(to)]).unwrap();
    }

    /// Drops the packets that arrive for a process and match an expression of nftables. Unlike with [`Net::block`],
    /// their sender gets no error.
    pub fn drop_incoming(&self, process: &str, expression: &str) {
        let chain = format!("chain input {{ type filter hook input priority 0; iif eth0 {expression} drop; }}");
        self.nft(process, &format!("table ip faults {{ {chain}; }}\n"));
    }

    /// Undoes each [`Net::drop_incoming`] of a process.
    pub fn accept_incoming(&self, process: &str) {
        self.nft(process, "flush ruleset\n");
    }

    fn nft(&self, process: &str, script: &str) {
        let mut command = self.command(process, "nft");
        command.args(["-f", "-"]);
        outcome(command, script).unwrap();
    }

    /// A command that runs a program in a process's namespace.
    pub fn command(&self, process: &str, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name(process), program]);
        command
    }

    /// A command that runs `flexlog` in a process's namespace.
    pub fn flexlog(&self, process: &str, words: &[&str]) -> Command {
        let mut command = self.command(process, binary());
        command.args(words);
        command
    }

    /// Moves the calling thread into the client's namespace permanently.
    pub fn enter_client(&self) {
        let file = std::fs::File::open(format!("/run/netns/{}", self.name(CLIENT))).unwrap();
        let kind = rustix::thread::LinkNameSpaceType::Network;
        rustix::thread::move_into_link_name_space(file.as_fd(), Some(kind)).unwrap();
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for name in self.names.iter().map(String::as_str).chain(["hub"]) {
            // It may never have been created.
            let _ = ip(&["netns", "delete", &self.name(name)]);
        }
    }
}
