//! A cluster whose file is edited, and whose processes are started and stopped one by one.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use flexlog_client::status::TreeInfo;
use flexlog_client::{Client, ClientBuilder};
use flexlog_testkit::cluster::make_certificates;
use flexlog_testkit::history::{Dial, PATIENCE};
use flexlog_testkit::process::{Guard, Signal};
use flexlog_testkit::{On, binary, folder, free_port, outcome, until};
use tempfile::TempDir;

pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

pub struct Rig {
    /// Each with its parent and its number of standbys.
    pub sequencers: BTreeMap<&'static str, (Option<&'static str>, usize)>,
    /// Each with its leaf and its replicas.
    pub shards: BTreeMap<u32, (&'static str, Vec<u32>)>,
    /// By the name of the process. One that has none is given one when the file is written.
    pub addresses: BTreeMap<String, String>,
    /// What the file begins with.
    pub head: &'static str,
    /// Not `Process`: tests rely on the order of standard output and standard error, so both go to one file.
    pub running: BTreeMap<String, Guard>,
    is_quic: bool,
    folder: TempDir,
}

impl Rig {
    /// A root over `leaf-1`, which leads shard 1 with the replicas 1 to 3. Nothing runs yet.
    pub fn new(is_quic: bool) -> Option<Self> {
        let rig = Self {
            sequencers: [("root", (None, 0)), ("leaf-1", (Some("root"), 0))].into(),
            shards: [(1, ("leaf-1", vec![1, 2, 3]))].into(),
            addresses: BTreeMap::new(),
            head: "",
            running: BTreeMap::new(),
            is_quic,
            folder: folder(On::Tmpfs)?,
        };
        if is_quic {
            let sequencers = ["root", "leaf-1", "leaf-2"].map(|name| [name.to_owned(), format!("{name}-standby-1")]);
            let names = sequencers.concat().into_iter().chain((1..=9).map(|id| format!("replica-{id}")));
            make_certificates(&rig.path("certs"), &Vec::from_iter(names), &[]);
        }
        Some(rig)
    }

    /// With `leaf-2` too, which leads shard 2 with the replicas 4 to 6.
    pub fn add_second_leaf(&mut self) {
        self.sequencers.insert("leaf-2", (Some("root"), 0));
        self.shards.insert(2, ("leaf-2", vec![4, 5, 6]));
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Writes the file, and gives the names of its processes.
    pub fn write(&mut self) -> Vec<String> {
        let (mut file, mut names) = (format!("data = \"data\"\n{}", self.head), Vec::new());
        if self.is_quic {
            file += "transport = \"quic\"\n[certificates]\ndirectory = \"certs\"\n";
        }
        file += "[failover]\ndetect_ms = 1000\n[storage]\narea_limit = \"64MiB\"\nsegment = \"8MiB\"\n";
        let mut address = |name: String| {
            names.push(name.clone());
            format!("{:?}", self.addresses.entry(name).or_insert_with(|| format!("127.0.0.1:{}", free_port())))
        };
        for (name, (parent, standbys)) in &self.sequencers {
            let standbys = Vec::from_iter((1..=*standbys).map(|n| address(format!("{name}-standby-{n}")))).join(", ");
            let own = address((*name).to_owned());
            writeln!(file, "[[sequencer]]\nname = {name:?}\naddress = {own}").unwrap();
            file.extend(parent.map(|parent| format!("parent = {parent:?}\n")));
            file.extend((!standbys.is_empty()).then(|| format!("standbys = [{standbys}]\n")));
        }
        for (shard, (leaf, replicas)) in &self.shards {
            writeln!(file, "[[shard]]\nid = {shard}\nleaf = {leaf:?}").unwrap();
            for id in replicas {
                writeln!(file, "[[shard.replica]]\nid = {id}\naddress = {}", address(format!("replica-{id}"))).unwrap();
            }
        }
        fs::write(self.path("cluster.toml"), file).unwrap();
        names
    }

    pub fn start_all(&mut self) {
        let names = self.write();
        names.iter().for_each(|name| self.spawn(name, "cluster.toml"));
        names.iter().for_each(|name| self.hears(name, &format!("ready {name}")));
    }

    /// Runs a command in the background, under a name.
    pub fn spawn_as(&mut self, name: &str, mut command: Command) {
        let said = File::create(self.path(&format!("{name}.said"))).unwrap();
        command.env("FLEXLOG_LOG", "info").stdin(Stdio::null()).stdout(said.try_clone().unwrap()).stderr(said);
        assert!(self.running.insert(name.to_owned(), Guard::spawn(&mut command)).is_none(), "{name} runs");
    }

    pub fn spawn(&mut self, name: &str, file: &str) {
        let mut command = Command::new(binary());
        command.args(["run", name, "--http", "none", "--config"]).arg(self.path(file));
        self.spawn_as(name, command);
    }

    pub fn said(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.said"))).unwrap()
    }

    pub fn hears(&self, name: &str, what: &str) {
        until(&format!("{name} to print {what}"), || self.said(name).contains(what));
    }

    pub fn signal(&self, name: &str, signal: Signal) {
        self.running[name].signal(signal);
    }

    /// Waits for its end. Its output, or that as an error if it has failed.
    pub fn ended(&mut self, name: &str) -> Result<String, String> {
        let process = self.running.get_mut(name).unwrap();
        let status = until(&format!("{name} to exit"), || process.try_wait().unwrap());
        self.running.remove(name);
        if status.success() { Ok(self.said(name)) } else { Err(self.said(name)) }
    }

    pub fn stop(&mut self, name: &str) {
        self.signal(name, Signal::TERM);
        self.ended(name).unwrap();
    }

    pub fn kill(&mut self, name: &str) {
        self.signal(name, Signal::KILL);
        self.ended(name).unwrap_err();
    }

    pub fn apply(&self, more: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(["cluster", "apply", "--yes"]).arg(self.path("cluster.toml")).args(more);
        command
    }

    /// Those of the processes that run.
    pub fn seeds(&self) -> String {
        Vec::from_iter(self.running.keys().rev().filter_map(|name| self.addresses.get(name).cloned())).join(",")
    }

    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(words).args(["--cluster", &self.seeds()]);
        if self.is_quic {
            command.arg("--certs").arg(self.path("certs"));
        }
        command
    }

    pub fn run(&self, words: &[&str]) -> Result<String, String> {
        outcome(self.command(words), "")
    }

    pub fn builder(&self) -> ClientBuilder {
        let certificates = self.is_quic.then(|| self.path("certs"));
        let builder = Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE);
        builder.dialer(Dial::new(certificates.as_deref(), Duration::from_secs(2)))
    }

    pub fn tree(&self) -> TreeInfo {
        block_on(async { self.builder().connect(self.seeds()).await.unwrap().status().await.unwrap().tree })
    }

    pub fn members(&self, shard: u32) -> Vec<u32> {
        let place = self.tree().shards.into_iter().find(|place| place.shard.0 == shard).unwrap();
        place.view.members.iter().map(|member| member.0).collect()
    }

    /// The process that holds a position.
    pub fn holder(&self, position: &str) -> String {
        let holder = self.tree().positions.into_iter().find(|known| known.name == position).unwrap().holder;
        self.addresses.iter().find(|(_, address)| **address == holder).unwrap().0.clone()
    }

    /// A color's owner and shards.
    pub fn place(&self, color: &str) -> (String, Vec<u32>) {
        let info =
            block_on(async { self.builder().connect(self.seeds()).await.unwrap().color_info(color).await }).unwrap();
        (info.owner, info.shards.iter().map(|info| info.shard.0).collect())
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        for name in self.running.keys().filter(|_| std::thread::panicking()) {
            let said = self.said(name);
            let lines = Vec::from_iter(said.lines());
            eprintln!("--- {name} said:\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
        }
    }
}
