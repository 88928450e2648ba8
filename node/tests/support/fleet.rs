//! A cluster whose processes are started, killed, stopped, cut off and replaced one by one: a root, an inner position, two
//! leaves with a standby each, and two shards of three replicas. Where network namespaces can be made each process has one.
//! What a process says goes to a file, the end of which is shown when a test fails.

mod growth;
mod update;

use std::cell::{Cell, RefCell};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use flexlog_client::Client;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use self::growth::{GUESTS, Growth};
use super::cluster::{make_certificates, words};
use super::history::{Dial, Etcd};
use super::net::Net;
use super::{BINARY, On, folder, free_addresses, json_lines, release, text};

pub const SHARDS: usize = 2;
pub const REPLICAS: usize = 3;
const PORT: u16 = 7400;
const SEQUENCERS: [(&str, Option<&str>); 4] =
    [("root", None), ("inner", Some("root")), ("leaf-1", Some("inner")), ("leaf-2", Some("inner"))];
/// So many replicas may be replaced, that there are certificates for.
const MAX_REPLICAS: u32 = 60;
/// One attempt to connect: a node that is cut off is asked again soon.
const CONNECT: Duration = Duration::from_secs(2);
/// How long a command may take on a machine that is not busy, whatever happens to the cluster meanwhile.
const COMMAND: Duration = Duration::from_secs(120);
/// How many lines of each process are shown.
const LAST_WORDS: usize = 25;
/// A process that does nothing starts and ends in this time where it has a core for itself, in milliseconds.
const USUAL_START: u128 = 8;

/// How the processes reach one another, and where the metadata is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Plan {
    pub is_quic: bool,
    pub metadata: Metadata,
    /// It begins on the first release, which has the metadata in the root, and has places to grow into.
    pub is_released: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Metadata {
    InRoot,
    /// Over the root, its standby, and three replicas.
    Replicated,
    InEtcd,
}

/// A slot for a process, which is killed and restarted in it and, if it is a replica, replaced.
struct Place {
    /// Of its namespace.
    space: String,
    /// Of a sequencer's process.
    name: String,
    /// Whether it runs the first release.
    is_released: bool,
    address: String,
    child: Option<Child>,
    /// Of a replica: its number, and whether its folder is on a disk.
    replica: Option<u32>,
    on_disk: bool,
}

pub struct Fleet {
    plan: Plan,
    file: PathBuf,
    places: RefCell<Vec<Place>>,
    next_replica: Cell<u32>,
    /// To be held by the thread that changes the cluster's shape: each time there is a new file.
    pub changing: tokio::sync::Mutex<()>,
    /// The program of the first release.
    pub released: Option<PathBuf>,
    /// Where the metadata is now.
    metadata: Cell<Metadata>,
    growth: RefCell<Growth>,
    dial: Dial,
    etcd: Option<Etcd>,
    pub net: Option<Net>,
    /// How many times as long as usual things take on this machine now.
    pub slowness: u32,
    disk: TempDir,
    folder: TempDir,
}

impl Fleet {
    /// Starts one. `None`, said loudly, where this machine has not what it needs.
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
        let place = |(at, (name, address)): (usize, (&String, &String))| {
            let replica = (sequencers..count).contains(&at).then(|| (at - sequencers + 1) as u32);
            Place {
                space: name.clone(),
                name: name.clone(),
                is_released: plan.is_released && at < count && name != "root-standby-1",
                address: address.clone(),
                child: None,
                replica,
                // The last of each shard.
                on_disk: replica.is_some_and(|replica| (replica as usize).is_multiple_of(REPLICAS)),
            }
        };
        let places: Vec<Place> = names.iter().zip(&addresses).enumerate().map(place).collect();
        let certificates = plan.is_quic.then(|| certificates(folder.path(), &names[..sequencers], net.as_ref()));
        let dial = Dial::new(certificates.as_deref(), CONNECT);
        let file = folder.path().join("cluster.toml");
        let next_replica = Cell::new((SHARDS * REPLICAS) as u32 + 1);
        let places = RefCell::new(places);
        let fleet = Self {
            plan,
            file,
            places,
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
        fs::create_dir(fleet.folder.path().join("said")).unwrap();
        fs::create_dir(fleet.folder.path().join("data")).unwrap();
        fleet.write(&fleet.file);
        // The first release does not know the key.
        let known = fs::read_to_string(&fleet.file).unwrap().replace("access = \"open\"\n", "");
        fs::write(fleet.file.with_extension("released"), known).unwrap();
        for at in (0..fleet.count()).filter(|at| !plan.is_released || fleet.is_released(*at)) {
            fleet.make_folder(at);
            fleet.run(at);
        }
        Some(fleet)
    }

    /// How many places it has for good. Those of its guests are behind them.
    pub fn count(&self) -> usize {
        self.places.borrow().len() - if self.plan.is_released { GUESTS } else { 0 }
    }

    pub fn name(&self, at: usize) -> String {
        let places = self.places.borrow();
        match places[at].replica {
            Some(replica) => format!("replica-{replica}"),
            None => places[at].name.clone(),
        }
    }

    /// The places of a shard's replicas, from 0 up, and those of the sequencers.
    pub fn replicas_of(&self, shard: usize) -> Vec<usize> {
        let first = self.count() - (SHARDS - shard) * REPLICAS;
        (first..first + REPLICAS).collect()
    }

    pub fn sequencers(&self) -> Vec<usize> {
        (0..self.count() - SHARDS * REPLICAS).collect()
    }

    pub fn is_on_disk(&self, at: usize) -> bool {
        self.places.borrow()[at].on_disk
    }

    /// Writes the file of the cluster as it is now.
    fn write(&self, file: &Path) {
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
            // Two of one shard, so that most voters are away now and then. Two are replaced at a time at most.
            let replicas = [self.replicas_of(0)[0], self.replicas_of(0)[REPLICAS - 1], self.replicas_of(1)[0]];
            let replicas = replicas.map(|at| format!("\"{}\"", self.name(at))).join(", ");
            writeln!(text, "[metadata]\nvoters = [\"root\", \"root-standby-1\", {replicas}]").unwrap();
        }
        // A process that waits for its turn on a busy machine is not to be taken for dead all the time.
        let (detect, timeout) = (500 * self.slowness, 1000 * self.slowness);
        writeln!(text, "[failover]\ndetect_ms = {detect}\nreplica_timeout_ms = {timeout}").unwrap();
        text += "[storage]\narea_limit = \"64MiB\"\nsegment = \"8MiB\"\n";
        let places = self.places.borrow();
        let address = |name: &str| places.iter().find(|place| place.name == name).map(|place| &place.address);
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
            let replicas = places.iter().filter_map(|place| Some((place.replica?, &place.address)));
            for (replica, address) in replicas.skip((shard - 1) * REPLICAS).take(REPLICAS) {
                write!(text, "[[shard.replica]]\nid = {replica}\naddress = \"{address}\"\n").unwrap();
            }
            text += &self.guest_of(shard);
        }
        fs::write(file, text + &self.guest_shard()).unwrap();
    }

    /// The folder of a replica, where its store is.
    fn data(&self, at: usize) -> PathBuf {
        let root = if self.is_on_disk(at) { self.disk.path().to_owned() } else { self.folder.path().join("data") };
        root.join(self.name(at))
    }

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
            Some(net) => net.command(&self.places.borrow()[at].space, program),
            None => Command::new(program),
        }
    }

    /// The file that gets what a process or a command says.
    fn said(&self, name: &str) -> PathBuf {
        self.folder.path().join("said").join(name)
    }

    pub fn run(&self, at: usize) {
        let said = File::options().create(true).append(true).open(self.said(&self.name(at))).unwrap();
        let file = if at < self.count() { self.file.clone() } else { self.file.with_extension("grown") };
        let mut command = if self.is_released(at) { self.as_released(at) } else { self.command(at, BINARY) };
        if !self.is_released(at) {
            command.args(words(&self.name(at))).arg(file);
        }
        command.env("FLEXLOG_LOG", std::env::var("FLEXLOG_LOG").unwrap_or_else(|_| "info".into()));
        command.stdin(Stdio::null()).stdout(said.try_clone().unwrap()).stderr(said);
        let child = command.spawn().unwrap();
        self.places.borrow_mut()[at].child = Some(child);
    }

    /// The process must be running: none ends by itself, whatever happens to others. But one that read the file, waited for
    /// the metadata, and then found a replica replaced says that it has an old file, and is started again with the new one.
    pub fn assert_runs(&self, at: usize) {
        let ended = match &mut self.places.borrow_mut()[at].child {
            Some(child) => child.try_wait().unwrap(),
            None => return,
        };
        let Some(status) = ended else { return };
        let said = fs::read_to_string(self.said(&self.name(at))).unwrap();
        let last = said.rsplit("flexlog: ").next().unwrap();
        assert!(
            last.lines().next().is_some_and(|line| line.ends_with("is not the cluster that the metadata holds:")),
            "{} ended by itself: {status}",
            self.name(at)
        );
        self.run(at);
    }

    /// Whether a process of this name has ever said that it is ready. A voter does so once it votes.
    pub fn was_ready(&self, at: usize) -> bool {
        self.times_ready(at) > 0
    }

    fn times_ready(&self, at: usize) -> usize {
        let said = fs::read_to_string(self.said(&self.name(at))).unwrap();
        said.matches(&format!("ready {} ", self.name(at))).count()
    }

    pub fn pid(&self, at: usize) -> Pid {
        Pid::from_child(self.places.borrow()[at].child.as_ref().unwrap())
    }

    /// `kill -9`.
    pub fn kill(&self, at: usize) {
        self.assert_runs(at);
        let mut child = self.places.borrow_mut()[at].child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// SIGTERM, which must end it well. One that has only just been started has not asked for the signal yet.
    pub async fn stop(&self, at: usize) {
        self.signal(at, Signal::TERM);
        let mut child = self.places.borrow_mut()[at].child.take().unwrap();
        let status = tokio::task::spawn_blocking(move || child.wait().unwrap()).await.unwrap();
        let is_well = status.success() || status.signal() == Some(Signal::TERM.as_raw());
        assert!(is_well, "{} ended with {status} when it was asked to stop", self.name(at));
    }

    pub fn signal(&self, at: usize, signal: Signal) {
        self.assert_runs(at);
        kill_process(self.pid(at), signal).unwrap();
    }

    /// Cuts a process off, or joins it again.
    pub fn link(&self, at: usize, state: &str) {
        if let Some(net) = &self.net {
            net.link(&self.places.borrow()[at].space, state);
        }
    }

    /// Removes a killed replica's store, and gives its place to one with a new number. The command may have to wait for the
    /// metadata, so it runs beside everything else. The caller has [`Fleet::changing`].
    pub async fn replace(&self, at: usize) {
        let (old, new) = (self.places.borrow()[at].replica.unwrap(), self.next_replica.get());
        assert!(new <= MAX_REPLICAS, "no more certificates");
        self.next_replica.set(new + 1);
        fs::remove_dir_all(self.data(at)).unwrap();
        self.places.borrow_mut()[at].replica = Some(new);
        // Others go by it once the metadata has it: before that it would be refused.
        let next = self.file.with_extension("next");
        self.write(&next);
        self.make_folder(at);
        let begun = Instant::now();
        loop {
            let mut command = self.command(at, BINARY);
            command.args(["replica", "replace", &old.to_string(), &new.to_string(), "--config"]).arg(&next);
            command.stdin(Stdio::null());
            let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
            if output.status.success() {
                break;
            }
            let said = text(&output.stderr);
            assert!(begun.elapsed() < Duration::from_secs(60), "replica {old} is not replaced by {new}: {said}");
        }
        fs::rename(next, &self.file).unwrap();
        self.run(at);
    }

    /// Where clients find the cluster, beginning with a replica of choice.
    fn addresses(&self, first: usize) -> String {
        let places = self.places.borrow();
        let mut replicas: Vec<&str> = places[..self.count()]
            .iter()
            .filter(|place| place.replica.is_some())
            .map(|place| place.address.as_str())
            .collect();
        let count = replicas.len();
        replicas.rotate_left(first % count);
        replicas.join(",")
    }

    /// A client that gives up after `patience`.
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

    /// The numbers of a shard's replicas, which are to be its view.
    pub fn members(&self, shard: usize) -> Vec<u32> {
        let places = self.places.borrow();
        let mut all: Vec<u32> = self.replicas_of(shard).into_iter().map(|at| places[at].replica.unwrap()).collect();
        all.sort_unstable();
        all
    }

    /// Runs a command for this cluster: what it prints, or why it has failed. It is killed if this is dropped.
    pub async fn ask(&self, words: &[&str]) -> Result<String, String> {
        self.ask_as(Path::new(BINARY), words, Stdio::null()).await
    }

    /// The same by any program, with input. A command neither hangs nor crashes.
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

    /// How long a command may take on this machine now.
    pub fn patience(&self) -> Duration {
        COMMAND * self.slowness
    }

    /// `flexlog status --json`, of the processes that answer.
    pub async fn status(&self) -> Result<Value, String> {
        Ok(json_lines(&self.ask(&["status", "--json", "--interval", "0"]).await?).remove(0))
    }

    /// Ends all in order, and gives each replica's report once its folder was found to have no fault: place and report.
    pub fn stop_and_verify(&self) -> Vec<(usize, Value)> {
        let at_once: Vec<usize> = (0..self.count()).collect();
        for at in &at_once {
            self.signal(*at, Signal::TERM);
        }
        for at in at_once {
            let mut child = self.places.borrow_mut()[at].child.take().unwrap();
            let status = child.wait().unwrap();
            assert!(status.success(), "{} ended with {status} when it was asked to stop", self.name(at));
        }
        let replicas = (0..SHARDS).flat_map(|shard| self.replicas_of(shard));
        replicas
            .map(|at| {
                let look = |what: &str| {
                    let folder = self.data(at);
                    let output = Command::new(BINARY).arg(what).arg(folder).arg("--json").output().unwrap();
                    let said = text(&output.stdout);
                    assert!(output.status.success(), "{what} of {}: {said}{}", self.name(at), text(&output.stderr));
                    json_lines(&said).pop().unwrap()
                };
                (at, look("verify")["replicas"][0].clone())
            })
            .collect()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for place in self.places.borrow_mut().iter_mut() {
            if let Some(mut child) = place.child.take() {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
        if std::thread::panicking() {
            let said = self.folder.path().join("said");
            for entry in fs::read_dir(&said).into_iter().flatten().flatten() {
                let all = fs::read_to_string(entry.path()).unwrap_or_default();
                let lines: Vec<&str> = all.lines().collect();
                let last = lines[lines.len().saturating_sub(LAST_WORDS)..].join("\n");
                eprintln!("--- {} said:\n{last}", entry.file_name().to_string_lossy());
            }
            if let Some(keep) = std::env::var_os("FLEXLOG_CHAOS_KEEP") {
                let _ = fs::remove_dir_all(&keep);
                super::copy_folder(&said, Path::new(&keep));
            }
        }
    }
}

/// See [`Fleet::slowness`]: the worst of a few looks, 1 to 10.
fn slowness() -> u32 {
    let look = || {
        let begun = Instant::now();
        let status = Command::new(BINARY).arg("--version").stdout(Stdio::null()).status().unwrap();
        assert!(status.success());
        begun.elapsed().as_millis() / USUAL_START
    };
    (0..8).map(|_| look()).max().unwrap_or_default().clamp(1, 10) as u32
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

/// Makes all that are needed; gives their folder.
fn certificates(folder: &Path, sequencers: &[String], net: Option<&Net>) -> PathBuf {
    let replicas = (1..=MAX_REPLICAS).map(|id| format!("replica-{id}"));
    let names: Vec<String> = sequencers.iter().cloned().chain(replicas).collect();
    let certificates = folder.join("certs");
    make_certificates(&certificates, &names, &net.map(Net::hosts).unwrap_or_default());
    certificates
}
