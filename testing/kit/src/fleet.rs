//! A cluster whose processes are started, killed, paused, partitioned and replaced one by one: a root, an inner
//! sequencer, two leaves with a standby each, and two shards of three replicas.
//!
//! Each process has its own network namespace if the machine allows it. Its output goes to a file, whose end is shown
//! when the test fails. Methods take a process by the index of its slot.

mod growth;
mod update;

use std::cell::{Cell, RefCell};
use std::fmt::Write as _;
use std::fs::{self, File};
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
use crate::history::Dial;
use crate::namespaces::Net;
use crate::process::{Guard, Pid, Signal, last_lines};
use crate::{On, binary, folder, free_addresses, json_lines, release, text};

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
/// The number of log lines that a failing test shows for each process.
const LINES_SHOWN: usize = 25;
/// The time of `flexlog --version` on an idle core, in milliseconds.
const USUAL_START: u128 = 8;

/// The configuration of a fleet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Plan {
    /// Whether the transport is QUIC rather than TCP.
    pub is_quic: bool,
    /// The metadata store.
    pub metadata: Metadata,
    /// Whether it starts on the first release, with the metadata in the root, and has spare slots to grow into.
    pub is_released: bool,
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
    /// The name of its network namespace.
    namespace: String,
    /// The name of its process, unless that is a replica.
    name: String,
    /// Whether it runs the first release.
    is_released: bool,
    address: String,
    child: Option<Guard>,
    /// The topology file and the length of the log when its process was last started.
    topology: String,
    log_start: usize,
    /// The id of its replica.
    replica: Option<u32>,
    on_disk: bool,
}

/// A running fleet. Its processes are killed when it is dropped.
pub struct Fleet {
    plan: Plan,
    file: PathBuf,
    slots: RefCell<Vec<Slot>>,
    next_replica: Cell<u32>,
    /// The lock of the task that changes the topology, since each change writes a new file.
    pub changing: tokio::sync::Mutex<()>,
    /// The program of the first release.
    pub released: Option<PathBuf>,
    /// The current location of the metadata.
    metadata: Cell<Metadata>,
    growth: RefCell<Growth>,
    dial: Dial,
    etcd: Option<Etcd>,
    /// The network namespaces, if the machine allows them.
    pub net: Option<Net>,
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
        let (count, mut released) = (names.len(), None);
        if plan.is_released {
            released = Some(release::program("flexlog", disk.path())?);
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
        let slot = |(at, (name, address)): (usize, (&String, &String))| {
            let replica = (sequencers..count).contains(&at).then(|| (at - sequencers + 1) as u32);
            Slot {
                namespace: name.clone(),
                name: name.clone(),
                is_released: plan.is_released && at < count && name != "root-standby-1",
                address: address.clone(),
                child: None,
                topology: String::new(),
                log_start: 0,
                replica,
                // The last replica of each shard.
                on_disk: replica.is_some_and(|replica| (replica as usize).is_multiple_of(REPLICAS)),
            }
        };
        let slots: Vec<Slot> = names.iter().zip(&addresses).enumerate().map(slot).collect();
        let certificates = plan.is_quic.then(|| certificates(folder.path(), &names[..sequencers], net.as_ref()));
        let dial = Dial::new(certificates.as_deref(), CONNECT);
        let file = folder.path().join("cluster.toml");
        let next_replica = Cell::new((SHARDS * REPLICAS) as u32 + 1);
        let slots = RefCell::new(slots);
        let fleet = Self {
            plan,
            file,
            slots,
            next_replica,
            changing: tokio::sync::Mutex::default(),
            released,
            metadata: Cell::new(if plan.is_released { Metadata::InRoot } else { plan.metadata }),
            growth: RefCell::default(),
            dial,
            etcd,
            net,
            slowness: slowness(),
            disk,
            folder,
        };
        fs::create_dir(fleet.folder.path().join("logs")).unwrap();
        fs::create_dir(fleet.folder.path().join("data")).unwrap();
        fleet.write(&fleet.file);
        // The first release does not know the key `access`.
        let known = fs::read_to_string(&fleet.file).unwrap().replace("access = \"open\"\n", "");
        fs::write(fleet.file.with_extension("released"), known).unwrap();
        for at in (0..fleet.count()).filter(|at| !plan.is_released || fleet.is_released(*at)) {
            fleet.make_folder(at);
            fleet.run(at);
        }
        Some(fleet)
    }

    /// The number of permanent slots. The slots of guests follow them.
    pub fn count(&self) -> usize {
        self.slots.borrow().len() - if self.plan.is_released { GUESTS } else { 0 }
    }

    /// The name of the process in a slot.
    pub fn name(&self, at: usize) -> String {
        let slots = self.slots.borrow();
        match slots[at].replica {
            Some(replica) => format!("replica-{replica}"),
            None => slots[at].name.clone(),
        }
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
        let mut text = String::from("cluster = \"chaos\"\ndata = \"data\"\n");
        if self.plan.is_quic {
            text += "transport = \"quic\"\n[certificates]\ndirectory = \"certs\"\n";
        } else {
            // The addresses are those of the test's own network namespaces.
            text += "access = \"open\"\n";
        }
        if let Some(etcd) = &self.etcd {
            let address = &etcd.address;
            writeln!(text, "[metadata]\nbackend = \"etcd\"\nendpoints = [\"{address}\"]\nprefix = \"flexlog/chaos\"")
                .unwrap();
        }
        if self.metadata.get() == Metadata::Replicated {
            // Two voters share a shard, so that the majority is sometimes lost. At most two are replaced at a time.
            let replicas = [self.replicas_of(0)[0], self.replicas_of(0)[REPLICAS - 1], self.replicas_of(1)[0]];
            let replicas = replicas.map(|at| format!("\"{}\"", self.name(at))).join(", ");
            writeln!(text, "[metadata]\nvoters = [\"root\", \"root-standby-1\", {replicas}]").unwrap();
        }
        // On a busy machine, a process that waits for the processor must not be declared dead all the time.
        let (detect, timeout) = (500 * self.slowness, 1000 * self.slowness);
        writeln!(text, "[failover]\ndetect_ms = {detect}\nreplica_timeout_ms = {timeout}").unwrap();
        let area_limit = if self.plan.has_small_areas { "32MiB" } else { "64MiB" };
        writeln!(text, "[storage]\narea_limit = \"{area_limit}\"\nsegment = \"8MiB\"").unwrap();
        let slots = self.slots.borrow();
        let address = |name: &str| slots.iter().find(|slot| slot.name == name).map(|slot| &slot.address);
        for (name, parent) in SEQUENCERS {
            write!(text, "[[sequencer]]\nname = \"{name}\"\naddress = \"{}\"\n", address(name).unwrap()).unwrap();
            if let Some(parent) = parent {
                writeln!(text, "parent = \"{parent}\"").unwrap();
            }
            let may_have_one = parent.is_some() || self.metadata.get() != Metadata::InRoot;
            if let Some(standby) = address(&format!("{name}-standby-1")).filter(|_| may_have_one) {
                writeln!(text, "standbys = [\"{standby}\"]").unwrap();
            }
        }
        for shard in 1..=SHARDS {
            write!(text, "[[shard]]\nid = {shard}\nleaf = \"leaf-{shard}\"\nmin_view = 2\n").unwrap();
            let replicas = slots.iter().filter_map(|slot| Some((slot.replica?, &slot.address)));
            for (replica, address) in replicas.skip((shard - 1) * REPLICAS).take(REPLICAS) {
                write!(text, "[[shard.replica]]\nid = {replica}\naddress = \"{address}\"\n").unwrap();
            }
            text += &self.guest_of(shard);
        }
        text + &self.guest_shard()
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

    fn command(&self, at: usize, program: &str) -> Command {
        match &self.net {
            Some(net) => net.command(&self.slots.borrow()[at].namespace, program),
            None => Command::new(program),
        }
    }

    /// The file for the output of a process or command.
    fn log_file(&self, name: &str) -> PathBuf {
        self.folder.path().join("logs").join(name)
    }

    /// Starts the process of a slot without waiting for it.
    pub fn run(&self, at: usize) {
        let log = File::options().create(true).append(true).open(self.log_file(&self.name(at))).unwrap();
        let file = if at < self.count() { self.file.clone() } else { self.file.with_extension("grown") };
        self.slots.borrow_mut()[at].topology = fs::read_to_string(&file).unwrap();
        self.slots.borrow_mut()[at].log_start = log.metadata().unwrap().len() as usize;
        let mut command = if self.is_released(at) { self.as_released(at) } else { self.command(at, binary()) };
        if !self.is_released(at) {
            command.args(words(&self.name(at))).arg(file);
        }
        command.env("FLEXLOG_LOG", std::env::var("FLEXLOG_LOG").unwrap_or_else(|_| "info".into()));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.slots.borrow_mut()[at].child = Some(Guard::spawn(&mut command));
    }

    /// Asserts that a started process has not exited, whatever happened to the others. There is one exception: a
    /// process whose topology file became outdated while it waited for the metadata exits, and is restarted here.
    /// Its word is not enough for that: the topology must have changed, and the process must not have been ready.
    pub fn assert_runs(&self, at: usize) {
        let ended = match &mut self.slots.borrow_mut()[at].child {
            Some(child) => child.try_wait().unwrap(),
            None => return,
        };
        let Some(status) = ended else { return };
        let name = self.name(at);
        let log = fs::read_to_string(self.log_file(&name)).unwrap().split_off(self.slots.borrow()[at].log_start);
        let last = log.rsplit("flexlog: ").next().unwrap();
        assert!(
            last.lines().next().is_some_and(|line| line.ends_with("is not the cluster that the metadata holds:")),
            "{name} ended by itself: {status}"
        );
        assert_eq!(status.code(), Some(1), "{name} crashed after it refused its topology file");
        assert!(!log.contains(&format!("ready {name} ")), "{name} refused its topology file after it was ready");
        assert!(self.slots.borrow()[at].topology != self.topology(), "{name} refused the current topology: {last}");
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

    /// The id of a running process.
    pub fn pid(&self, at: usize) -> Pid {
        self.slots.borrow()[at].child.as_ref().unwrap().pid()
    }

    /// Sends SIGKILL, and waits for the exit.
    pub fn kill(&self, at: usize) {
        self.assert_runs(at);
        self.slots.borrow_mut()[at].child.take().unwrap().kill();
    }

    /// Sends SIGTERM, and asserts a clean exit. A process that has just started may die of the signal, since it has no
    /// handler yet.
    pub async fn stop(&self, at: usize) {
        self.signal(at, Signal::TERM);
        let mut child = self.slots.borrow_mut()[at].child.take().unwrap();
        let status = tokio::task::spawn_blocking(move || child.wait().unwrap()).await.unwrap();
        let is_clean = status.success() || status.signal() == Some(Signal::TERM.as_raw());
        assert!(is_clean, "{} ended with {status} when it was asked to stop", self.name(at));
    }

    /// Sends a signal to a running process.
    pub fn signal(&self, at: usize, signal: Signal) {
        self.assert_runs(at);
        self.slots.borrow()[at].child.as_ref().unwrap().signal(signal);
    }

    /// Partitions a process from all others (`down`), or reconnects it (`up`).
    pub fn link(&self, at: usize, state: &str) {
        if let Some(net) = &self.net {
            net.link(&self.slots.borrow()[at].namespace, state);
        }
    }

    /// [`Net::block`] for two slots.
    pub fn block(&self, from: usize, to: usize, is_blocked: bool) {
        let slots = self.slots.borrow();
        self.net.as_ref().unwrap().block(&slots[from].namespace, &slots[to].namespace, is_blocked);
    }

    /// Deletes a killed replica's store, and starts a replica with a new id in its slot. The command may have to wait
    /// for the metadata, so it runs concurrently with other tasks. The caller holds [`Fleet::changing`].
    pub async fn replace(&self, at: usize) {
        let (old, new) = (self.slots.borrow()[at].replica.unwrap(), self.next_replica.get());
        assert!(new <= MAX_REPLICAS, "no more certificates");
        self.next_replica.set(new + 1);
        fs::remove_dir_all(self.data(at)).unwrap();
        self.slots.borrow_mut()[at].replica = Some(new);
        // Other processes use the new file only after the metadata has changed: before that it would be refused.
        let next = self.file.with_extension("next");
        self.write(&next);
        self.make_folder(at);
        let begun = Instant::now();
        loop {
            let mut command = self.command(at, binary());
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
    /// the command.
    pub async fn ask(&self, words: &[&str]) -> Result<String, String> {
        self.ask_as(Path::new(binary()), words, Stdio::null()).await
    }

    /// Like [`Fleet::ask`], with the given program and input. A hang or a crash fails the test.
    pub async fn ask_as(&self, program: &Path, words: &[&str], input: Stdio) -> Result<String, String> {
        let mut command = tokio::process::Command::new(program);
        command.args(words).args(["--cluster", &self.addresses(0)]);
        if self.plan.is_quic {
            command.arg("--certs").arg(self.folder.path().join("certs"));
        }
        let ended = tokio::time::timeout(self.patience(), command.stdin(input).kill_on_drop(true).output()).await;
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
        let at_once: Vec<usize> = (0..self.count()).collect();
        for at in &at_once {
            self.signal(*at, Signal::TERM);
        }
        for at in at_once {
            let mut child = self.slots.borrow_mut()[at].child.take().unwrap();
            let status = child.wait().unwrap();
            assert!(status.success(), "{} ended with {status} when it was asked to stop", self.name(at));
        }
        let replicas = (0..SHARDS).flat_map(|shard| self.replicas_of(shard));
        replicas
            .map(|at| {
                let report = |what: &str| {
                    let folder = self.data(at);
                    let output = Command::new(binary()).arg(what).arg(folder).arg("--json").output().unwrap();
                    let log = text(&output.stdout);
                    assert!(output.status.success(), "{what} of {}: {log}{}", self.name(at), text(&output.stderr));
                    json_lines(&log).pop().unwrap()
                };
                (at, report("verify")["replicas"][0].clone())
            })
            .collect()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for slot in self.slots.borrow_mut().iter_mut() {
            slot.child = None;
        }
        if std::thread::panicking() {
            show_logs(&self.folder.path().join("logs"));
        }
    }
}

/// Prints the end of each log in a folder, and copies them all to `FLEXLOG_CHAOS_KEEP` if that is set.
pub(crate) fn show_logs(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let all = fs::read_to_string(entry.path()).unwrap_or_default();
        eprintln!("--- {} logged:\n{}", entry.file_name().to_string_lossy(), last_lines(&all, LINES_SHOWN));
    }
    if let Some(keep) = std::env::var_os("FLEXLOG_CHAOS_KEEP") {
        let _ = fs::remove_dir_all(&keep);
        crate::copy_folder(folder, Path::new(&keep));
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
