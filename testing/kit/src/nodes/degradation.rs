//! Faults that leave nodes running, but slow, full or only partly reachable.
//!
//! Each node gets a host name, a volume and a preloaded library. Volumes and `/etc/resolv.conf` are mounts, so the test
//! runs in a process with namespaces of its own, which has no route to another machine.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::resolver::{Mode, Resolver};
use super::{MAX_PARTITIONABLE, Nodes, PORT, Plan, name};
use crate::namespaces::Net;
use crate::{memory_folder, outcome, require, skipped};

/// Set in the isolated process, to a folder that its parent deletes.
const FOLDER_VARIABLE: &str = "FLEXLOG_ISOLATED_FOLDER";
const VOLUME_SIZE: &str = "size=256m";

/// A fault for [`Nodes::degrade`], with the indexes of its nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Degradation {
    /// All packets between two nodes are lost.
    BrokenLink(usize, usize),
    /// The packets from the first node to the second are lost.
    OneWayLink(usize, usize),
    /// A firewall drops what arrives at a node's port. The node's own connections work.
    ClosedPort(usize),
    /// A node reaches the clients, but no other node.
    Isolated(usize),
    /// Each sync of a node takes a second.
    SlowDisk(usize),
    /// Each sync of every node takes a second.
    SlowDisks,
    /// Each name lookup takes 1.5 s.
    SlowLookups,
    /// The nodes' name lookups get no answer.
    SilentLookups,
    /// Another program takes all free space of a node's volume.
    FullDisk(usize),
}

/// The means by which a cluster is degraded.
pub(super) struct Rig {
    folder: PathBuf,
    resolver: Resolver,
}

fn system(folder: &Path, program: &str, words: &[&str], input: &str) {
    let mut command = Command::new(program);
    command.args(words).current_dir(folder);
    outcome(command, input).unwrap_or_else(|output| panic!("{program} {words:?} failed: {output}"));
}

impl Rig {
    pub(super) fn new(folder: PathBuf, net: &Net) -> Self {
        net.enter_client();
        let names = (0..MAX_PARTITIONABLE).map(name);
        let hosts = names.clone().map(|name| (name.clone(), net.host(&name).parse().unwrap())).collect();
        let resolver = Resolver::start(&net.host("client"), hosts);
        fs::write(folder.join("resolv.conf"), format!("nameserver {}\n", net.host("client"))).unwrap();
        system(&folder, "mount", &["--bind", "resolv.conf", "/etc/resolv.conf"], "");
        system(&folder, "cc", &["-shared", "-fPIC", "-xc", "-", "-o", "slow_syncs.so"], include_str!("slow_syncs.c"));
        for name in names {
            fs::create_dir(folder.join(&name)).unwrap();
            system(&folder, "mount", &["-t", "tmpfs", "-o", VOLUME_SIZE, "volume", &name], "");
        }
        Self { folder, resolver }
    }

    pub(super) fn volume(&self, node: usize) -> PathBuf {
        self.folder.join(name(node))
    }

    fn slow_flag(&self, node: usize) -> PathBuf {
        self.volume(node).with_extension("slow")
    }

    fn filler(&self, node: usize) -> PathBuf {
        self.volume(node).join("filler")
    }

    pub(super) fn preload(&self, node: usize, command: &mut Command) {
        command.env("LD_PRELOAD", self.folder.join("slow_syncs.so")).env("SLOW_SYNCS_FLAG", self.slow_flag(node));
    }
}

impl Plan {
    /// Makes the cluster [partitionable](Plan::partitionable) and [degradable](Nodes::degrade), with the product's
    /// default timeouts. The thread that starts it enters the clients' network namespace.
    ///
    /// It runs the calling test again in an isolated process, and returns the plan only there. In the original process
    /// it returns `None` once that run has passed, or if the test is skipped.
    pub fn degradable(mut self) -> Option<Self> {
        if let Some(folder) = std::env::var_os(FOLDER_VARIABLE) {
            self.rig_folder = Some(folder.into());
            // The device for tmpfs would never sync.
            return Some(self.partitionable().options(&["--device", "file"]));
        }
        require("ip", "iproute2")?;
        require("nft", "nftables")?;
        require("cc", "gcc")?;
        let unshare = require("unshare", "util-linux")?;
        let isolated = |program: &Path| {
            let mut command = Command::new(&unshare);
            command.args(["--mount", "--net"]).arg(program);
            command
        };
        if let Err(why) = outcome(isolated(Path::new("true")), "") {
            skipped(&format!("cannot create namespaces: {why}"));
            return None;
        }
        let folder = memory_folder();
        let mut command = isolated(&std::env::current_exe().unwrap());
        command.args(["--exact", "--nocapture", std::thread::current().name().unwrap()]);
        let output = command.env(FOLDER_VARIABLE, folder.path()).stderr(Stdio::inherit()).output().unwrap();
        // A name that matches no test would succeed too.
        assert!(crate::text(&output.stdout).contains("ok. 1 passed"), "the isolated run failed; its output is above");
        None
    }
}

impl Nodes {
    fn rig(&self) -> (&Rig, &Net) {
        self.rig.as_ref().zip(self.net.as_ref()).expect("a plan that is degradable")
    }

    pub(super) fn are_all_disks_slow(&self) -> bool {
        self.rig.as_ref().is_some_and(|rig| self.running().into_iter().all(|node| rig.slow_flag(node).exists()))
    }

    /// Begins a fault, which lasts until [`Nodes::end_degradations`].
    pub fn degrade(&self, fault: Degradation) {
        let (rig, net) = self.rig();
        match fault {
            Degradation::BrokenLink(one, other) => {
                self.degrade(Degradation::OneWayLink(one, other));
                self.degrade(Degradation::OneWayLink(other, one));
            }
            Degradation::OneWayLink(from, to) => {
                net.drop_incoming(&name(to), &format!("ip saddr {}", net.host(&name(from))));
            }
            Degradation::ClosedPort(node) => net.drop_incoming(&name(node), &format!("tcp dport {PORT}")),
            Degradation::Isolated(node) => {
                for other in self.all().filter(|other| *other != node) {
                    self.degrade(Degradation::BrokenLink(node, other));
                }
            }
            Degradation::SlowDisk(node) => {
                let maps = fs::read_to_string(format!("/proc/{}/maps", self.process(node).id())).unwrap();
                assert!(maps.contains("slow_syncs.so"), "slow syncs need a dynamically linked flexlog");
                fs::write(rig.slow_flag(node), "").unwrap();
            }
            Degradation::SlowDisks => {
                for node in self.running() {
                    self.degrade(Degradation::SlowDisk(node));
                }
            }
            Degradation::SlowLookups => rig.resolver.set(Mode::Slow),
            Degradation::SilentLookups => rig.resolver.set(Mode::Silent),
            Degradation::FullDisk(node) => {
                let error = io::copy(&mut io::repeat(0), &mut File::create(rig.filler(node)).unwrap()).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::StorageFull);
            }
        }
    }

    /// Ends all faults that [`Nodes::degrade`] began.
    pub fn end_degradations(&self) {
        let (rig, net) = self.rig();
        rig.resolver.set(Mode::Prompt);
        for node in self.all() {
            net.accept_incoming(&name(node));
            for file in [rig.slow_flag(node), rig.filler(node)] {
                if file.exists() {
                    fs::remove_file(file).unwrap();
                }
            }
        }
    }
}
