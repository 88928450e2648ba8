//! A cluster whose processes are started, killed, paused, partitioned and replaced one by one: a root, an inner
//! sequencer, two leaves with a standby each, and two shards of three replicas.
//!
//! Each process has its own network namespace if the machine allows it. A fleet dereferences to its [`Group`], and
//! methods take a process by the index of its slot there.

mod growth;
mod restart;

use std::cell::{Cell, RefCell};
use std::fs;
use std::ops::Deref;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use flexlog_client::Client;
use serde_json::Value;
use tempfile::TempDir;

use self::growth::{GUESTS, Growth};
use crate::cluster::{make_certificates, words};
use crate::etcd::Etcd;
use crate::group::Group;
use crate::history::Dial;
use crate::namespaces::Net;
use crate::process::Signal;
use crate::stores::verify;
use crate::topology::Topology;
use crate::{On, binary, folder, free_addresses, json_lines, text};

/// The number of shards.
pub const SHARDS: usize = 2;
/// The number of replicas in each shard.
pub const REPLICAS: usize = 3;
const PORT: u16 = 7400;
const SEQUENCERS: [(&str, Option<&str>); 4] =
    [("root", None), ("inner", Some("root")), ("leaf-1", Some("inner")), ("leaf-2", Some("inner"))];
/// The highest replica id with a certificate, which limits the number of replacements.
const MAX_REPLICAS: u32 = 60;
/// The timeout of one connection attempt. It is short, so that a partitioned node is retried soon.
const CONNECT: Duration = Duration::from_secs(2);
/// The timeout of a command on an idle machine, whatever happens to the cluster meanwhile.
const COMMAND: Duration = Duration::from_secs(120);
/// The time of `flexlog --version` on an idle core, in milliseconds.
const USUAL_START: u128 = 8;

/// The configuration of a fleet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Plan {
    /// Whether the transport is QUIC rather than TCP.
    pub is_quic: bool,
    /// The metadata store.
    pub metadata: Metadata,
    /// Whether it starts with the metadata in the root, and has spare slots to grow into.
    pub is_changed: bool,
    /// Whether the areas have three segments, the minimum, rather than seven.
    pub has_small_areas: bool,
}

/// The location of the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Metadata {
    /// In the root's process.
    InRoot,
    /// Replicated over the root, its standby and three replicas.
    Replicated,
    /// In etcd.
    InEtcd,
}

/// The address and folder of a process. They stay when the process is restarted, or replaced by another replica.
struct Slot {
    address: String,
    /// The topology file when its process was last started.
    topology: String,
    /// The id of its replica.
    replica: Option<u32>,
    on_disk: bool,
}

/// A running fleet. Its processes are killed when it is dropped.
pub struct Fleet {
    /// Its configuration.
    pub plan: Plan,
    file: PathBuf,
    slots: RefCell<Vec<Slot>>,
    next_replica: Cell<u32>,
    /// The lock of the task that changes the topology, since each change writes a new file.
    pub changing: tokio::sync::Mutex<()>,
    /// The current location of the metadata.
    metadata: Cell<Metadata>,
    growth: RefCell<Growth>,
    dial: Dial,
    etcd: Option<Etcd>,
    group: Group,
    /// The factor by which this machine is currently slower than an idle one, from 1 to 10.
    pub slowness: u32,
    disk: TempDir,
    folder: TempDir,
}

impl Fleet {
    /// Starts a fleet. Reports the test as skipped if the machine lacks a requirement.
    pub fn start(plan: Plan) -> Option<Self> {
        let (folder, disk) = (folder(On::Tmpfs)?, folder(On::Disk)?);
        let mut names: Vec<String> = SEQUENCERS.iter().map(|(name, _)| (*name).to_owned()).collect();
        let with_standby = match plan.metadata {
            Metadata::InRoot => vec!["leaf-1", "leaf-2"],
            Metadata::Replicated | Metadata::InEtcd => vec!["leaf-1", "leaf-2", "root"],
        };
        names.extend(with_standby.iter().map(|name| format!("{name}-standby-1")));
        let sequencers = names.len();
        names.extend((1..=SHARDS * REPLICAS).map(|slot| format!("place-{slot}")));
        let count = names.len();
        if plan.is_changed {
            names.extend((1..=GUESTS).map(|slot| format!("guest-{slot}")));
        }
        let spaces: Vec<&str> = names.iter().map(String::as_str).chain(["etcd"]).collect();
        let net = Net::new(&spaces);
        let addresses = match &net {
            Some(net) => spaces.iter().map(|name| format!("{}:{PORT}", net.host(name))).collect(),
            None => free_addresses(spaces.len()),
        };
        let etcd = match plan.metadata == Metadata::InEtcd {
            true => Some(start_etcd(net.as_ref(), &folder.path().join("etcd"))?),
            false => None,
        };
        let slot = |(at, address): (usize, &String)| {
            Slot {
                address: address.clone(),
                topology: String::new(),
                replica: None,
                // The last replica of each shard.
                on_disk: (sequencers..count).contains(&at) && (at - sequencers + 1).is_multiple_of(REPLICAS),
            }
        };
        let slots: Vec<Slot> = addresses[..names.len()].iter().enumerate().map(slot).collect();
        let certificates = plan.is_quic.then(|| certificates(folder.path(), &names[..sequencers], net.as_ref()));
        let dial = Dial::new(certificates.as_deref(), CONNECT);
        let file = folder.path().join("cluster.toml");
        let next_replica = Cell::new(1);
        let slots = RefCell::new(slots);
        let fleet = Self {
            plan,
            file,
            slots,
            next_replica,
            changing: tokio::sync::Mutex::default(),
            metadata: Cell::new(if plan.is_changed { Metadata::InRoot } else { plan.metadata }),
            growth: RefCell::default(),
            dial,
            etcd,
            group: Group::with_logs(folder.path().join("logs"), net),
            slowness: slowness(),
            disk,
            folder,
        };
        for name in &names {
            fleet.add_slot(name);
        }
        for at in sequencers..count {
            fleet.assign_replica(at);
        }
        fs::create_dir(fleet.folder.path().join("data")).unwrap();
        fleet.write(&fleet.file);
        // A change adds the root's standby later.
        for at in (0..count).filter(|at| !plan.is_changed || names[*at] != "root-standby-1") {
            fleet.make_folder(at);
            fleet.run(at);
        }
        Some(fleet)
    }

    /// The number of permanent slots. The slots of guests follow them.
    pub fn count(&self) -> usize {
        self.slots.borrow().len() - if self.plan.is_changed { GUESTS } else { 0 }
    }

    /// Gives a slot a replica with a new id, and returns that id.
    fn assign_replica(&self, at: usize) -> u32 {
        let id = self.next_replica.replace(self.next_replica.get() + 1);
        self.slots.borrow_mut()[at].replica = Some(id);
        self.rename(at, format!("replica-{id}"));
        id
    }

    /// The slots of the replicas of the shard with this zero-based index.
    pub fn replicas_of(&self, shard: usize) -> Vec<usize> {
        let first = self.count() - (SHARDS - shard) * REPLICAS;
        (first..first + REPLICAS).collect()
    }

    /// The slots of the sequencers and their standbys.
    pub fn sequencers(&self) -> Vec<usize> {
        (0..self.count() - SHARDS * REPLICAS).collect()
    }

    /// Whether the slot's folder is on a disk rather than on tmpfs.
    pub fn is_on_disk(&self, at: usize) -> bool {
        self.slots.borrow()[at].on_disk
    }

    /// Writes the current topology to a file.
    fn write(&self, file: &Path) {
        fs::write(file, self.topology()).unwrap();
    }

    /// The current topology, including a change that is in progress.
    fn topology(&self) -> String {
        let mut topology = Topology::new("chaos", if self.plan.is_quic { "quic" } else { "tcp" });
        if !self.plan.is_quic {
            // The addresses are those of the test's own network namespaces.
            topology.text += "access = \"open\"\n";
        }
        if let Some(etcd) = &self.etcd {
            topology.etcd(&etcd.address, "flexlog/chaos");
        }
        if self.metadata.get() == Metadata::Replicated {
            // Two voters share a shard, so that the majority is sometimes lost. At most two are replaced at a time.
            let replicas = [self.replicas_of(0)[0], self.replicas_of(0)[REPLICAS - 1], self.replicas_of(1)[0]];
            let replicas = replicas.map(|at| format!("\"{}\"", self.name(at))).join(", ");
            topology.text += &format!("[metadata]\nvoters = [\"root\", \"root-standby-1\", {replicas}]\n");
        }
        // On a busy machine, a process that waits for the processor must not be declared dead all the time.
        let (detect, timeout) = (500 * self.slowness, 1000 * self.slowness);
        topology.text += &format!("[failover]\ndetect_ms = {detect}\nreplica_timeout_ms = {timeout}\n");
        let area_limit = if self.plan.has_small_areas { "32MiB" } else { "64MiB" };
        topology.text += &format!("[storage]\narea_limit = \"{area_limit}\"\nsegment = \"8MiB\"\n");
        let slots = self.slots.borrow();
        let address = |name: &str| self.find(name).map(|at| slots[at].address.as_str());
        for (name, parent) in SEQUENCERS {
            let may_have_standby = parent.is_some() || self.metadata.get() != Metadata::InRoot;
            let standby = if may_have_standby { address(&format!("{name}-standby-1")) } else { None };
            topology.sequencer(name, address(name).unwrap(), parent, standby);
        }
        for shard in 1..=SHARDS {
            let replicas = self.replicas_of(shard - 1).into_iter().chain(self.guest_of(shard));
            self.describe_shard(&mut topology, shard, replicas);
        }
        self.describe_guest_shard(&mut topology);
        topology.text
    }

    /// Adds a shard with the replicas in these slots.
    fn describe_shard(&self, topology: &mut Topology, shard: usize, replicas: impl IntoIterator<Item = usize>) {
        topology.shard(shard, &format!("leaf-{shard}"), 2);
        for at in replicas {
            let slot = &self.slots.borrow()[at];
            topology.replica(slot.replica.unwrap(), &slot.address);
        }
    }

    /// The folder of a replica's store.
    fn data(&self, at: usize) -> PathBuf {
        let root = if self.is_on_disk(at) { self.disk.path().to_owned() } else { self.folder.path().join("data") };
        root.join(self.name(at))
    }

    /// The area file of a replica.
    pub fn area(&self, at: usize) -> PathBuf {
        self.data(at).join("area")
    }

    fn make_folder(&self, at: usize) {
        if self.is_on_disk(at) {
            fs::create_dir(self.data(at)).unwrap();
            let link = self.folder.path().join("data").join(self.name(at));
            std::os::unix::fs::symlink(self.data(at), link).unwrap();
        }
    }

    /// Starts the process of a slot without waiting for it.
    pub fn run(&self, at: usize) {
        let file = if at < self.count() { self.file.clone() } else { self.file.with_extension("grown") };
        self.slots.borrow_mut()[at].topology = fs::read_to_string(&file).unwrap();
        let mut command = self.command_in(at, binary());
        command.args(words(&self.name(at))).arg(file);
        command.env("FLEXLOG_LOG", std::env::var("FLEXLOG_LOG").unwrap_or_else(|_| "info".into()));
        self.spawn(at, &mut command).unwrap();
    }

    /// Asserts that a started process has not exited, whatever happened to the others. There is one exception: a
    /// process whose topology file became outdated while it waited for the metadata exits, and is restarted here.
    /// Its word is not enough for that: the topology must have changed, and the process must not have been ready.
    pub fn assert_runs(&self, at: usize) {
        let Some(status) = self.exit_status(at) else { return };
        let name = self.name(at);
        let log = self.log(at);
        let last = log.rsplit("flexlog: ").next().unwrap();
        assert!(
            last.lines().next().is_some_and(|line| line.ends_with("is not the cluster that the metadata holds:")),
            "{name} ended by itself: {status}"
        );
        assert_eq!(status.code(), Some(1), "{name} crashed after it refused its topology file");
        assert!(!log.contains(&format!("ready {name} ")), "{name} refused its topology file after it was ready");
        assert!(self.slots.borrow()[at].topology != self.topology(), "{name} refused the current topology: {last}");
        drop(self.take(at));
        self.run(at);
    }

    /// Whether the process has ever reported that it is ready. A voter does so once it votes.
    pub fn was_ready(&self, at: usize) -> bool {
        self.times_ready(at) > 0
    }

    fn times_ready(&self, at: usize) -> usize {
        let log = fs::read_to_string(self.log_file(&self.name(at))).unwrap();
        log.matches(&format!("ready {} ", self.name(at))).count()
    }

    /// Sends SIGKILL, and waits for the exit.
    pub fn kill(&self, at: usize) {
        self.assert_runs(at);
        self.group.kill(at);
    }

    /// Sends SIGTERM, and asserts a clean exit. A process that has just started may die of the signal, since it has no
    /// handler yet.
    pub async fn stop(&self, at: usize) {
        self.signal(at, Signal::TERM);
        let mut child = self.take(at);
        let status = tokio::task::spawn_blocking(move || child.wait().0).await.unwrap();
        let is_clean = status.success() || status.signal() == Some(Signal::TERM.as_raw());
        assert!(is_clean, "{} ended with {status} when it was asked to stop", self.name(at));
    }

    /// Sends a signal to a running process.
    pub fn signal(&self, at: usize, signal: Signal) {
        self.assert_runs(at);
        self.group.signal(at, signal);
    }

    /// Deletes a killed replica's store, and starts a replica with a new id in its slot. The command may have to wait
    /// for the metadata, so it runs concurrently with other tasks. The caller holds [`Fleet::changing`].
    pub async fn replace(&self, at: usize) {
        let old = self.slots.borrow()[at].replica.unwrap();
        fs::remove_dir_all(self.data(at)).unwrap();
        let new = self.assign_replica(at);
        assert!(new <= MAX_REPLICAS, "no more certificates");
        // Other processes use the new file only after the metadata has changed: before that it would be refused.
        let next = self.file.with_extension("next");
        self.write(&next);
        self.make_folder(at);
        let begun = Instant::now();
        loop {
            let mut command = self.command_in(at, binary());
            command.args(["replica", "replace", &old.to_string(), &new.to_string(), "--config"]).arg(&next);
            command.stdin(Stdio::null());
            let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
            if output.status.success() {
                break;
            }
            let log = text(&output.stderr);
            assert!(begun.elapsed() < Duration::from_secs(60), "replica {old} is not replaced by {new}: {log}");
        }
        fs::rename(next, &self.file).unwrap();
        self.run(at);
    }

    /// The addresses of all replicas, beginning with the one at index `first`.
    fn addresses(&self, first: usize) -> String {
        let slots = self.slots.borrow();
        let mut replicas: Vec<&str> = slots[..self.count()]
            .iter()
            .filter(|slot| slot.replica.is_some())
            .map(|slot| slot.address.as_str())
            .collect();
        let count = replicas.len();
        replicas.rotate_left(first % count);
        replicas.join(",")
    }

    /// A client with `patience` as its timeout.
    pub async fn client(&self, first: usize, patience: Duration) -> Client {
        let begun = Instant::now();
        loop {
            let builder = Client::builder().append_timeout(patience).request_timeout(patience).connect_timeout(CONNECT);
            match builder.dialer(self.dial.clone()).connect(self.addresses(first)).await {
                Ok(client) => return client,
                Err(error) => assert!(begun.elapsed() < Duration::from_secs(60), "no client: {error}"),
            }
        }
    }

    /// The sorted ids of a shard's replicas: the expected members of its view.
    pub fn members(&self, shard: usize) -> Vec<u32> {
        let slots = self.slots.borrow();
        let mut all: Vec<u32> = self.replicas_of(shard).into_iter().map(|at| slots[at].replica.unwrap()).collect();
        all.sort_unstable();
        all
    }

    /// Runs a client command. Returns its standard output, or its standard error if it fails. Dropping the future kills
    /// the command. A hang or a crash fails the test.
    pub async fn ask(&self, words: &[&str]) -> Result<String, String> {
        let mut command = tokio::process::Command::new(binary());
        command.args(words).args(["--cluster", &self.addresses(0)]);
        if self.plan.is_quic {
            command.arg("--certs").arg(self.folder.path().join("certs"));
        }
        let ended =
            tokio::time::timeout(self.patience(), command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
        let output: Output = ended.unwrap_or_else(|_| panic!("{words:?} does not end")).unwrap();
        match output.status.code() {
            Some(0) => Ok(text(&output.stdout)),
            Some(1) => Err(text(&output.stderr)),
            _ => panic!("{words:?} ended with {}: {}", output.status, text(&output.stderr)),
        }
    }

    /// The timeout of a command at this machine's current speed.
    pub fn patience(&self) -> Duration {
        COMMAND * self.slowness
    }

    /// The output of `flexlog status --json`, which covers the reachable processes.
    pub async fn status(&self) -> Result<Value, String> {
        Ok(json_lines(&self.ask(&["status", "--json", "--interval", "0"]).await?).remove(0))
    }

    /// Stops all processes cleanly, and verifies each replica's folder. Returns the slot and the report of each
    /// replica.
    pub fn stop_and_verify(&self) -> Vec<(usize, Value)> {
        let all: Vec<usize> = (0..self.count()).collect();
        for at in &all {
            self.assert_runs(*at);
        }
        for (at, status) in self.terminate(&all, self.patience()).unwrap().into_iter().enumerate() {
            assert!(status.success(), "{} ended with {status} when it was asked to stop", self.name(at));
        }
        (0..SHARDS).flat_map(|shard| self.replicas_of(shard)).map(|at| (at, verify(&self.data(at)))).collect()
    }
}

impl Deref for Fleet {
    type Target = Group;

    fn deref(&self) -> &Group {
        &self.group
    }
}

/// Measures the slowness of this machine: the worst of several samples.
pub(crate) fn slowness() -> u32 {
    let measure = || {
        let begun = Instant::now();
        let status = Command::new(binary()).arg("--version").stdout(Stdio::null()).status().unwrap();
        assert!(status.success());
        begun.elapsed().as_millis() / USUAL_START
    };
    (0..8).map(|_| measure()).max().unwrap_or_default().clamp(1, 10) as u32
}

fn start_etcd(net: Option<&Net>, data: &Path) -> Option<Etcd> {
    match net {
        None => Etcd::start(data),
        Some(net) => {
            let [client, peer] = [2379, 2380].map(|port| format!("http://{}:{port}", net.host("etcd")));
            Etcd::start_as(net.command("etcd", "etcd"), &client, &peer, data)
        }
    }
}

/// Creates the certificates of all possible processes, and returns their folder.
fn certificates(folder: &Path, sequencers: &[String], net: Option<&Net>) -> PathBuf {
    let replicas = (1..=MAX_REPLICAS).map(|id| format!("replica-{id}"));
    let names: Vec<String> = sequencers.iter().cloned().chain(replicas).collect();
    let certificates = folder.join("certs");
    make_certificates(&certificates, &names, &net.map(Net::hosts).unwrap_or_default());
    certificates
}
