//! A cluster of `flexlog serve` processes, with its data on tmpfs.
//!
//! Methods take a node by its zero-based index; node 0 is named `node-1`. They block, and take `&self`, so that a
//! workload can run on other threads meanwhile. A cluster dereferences to its [`Group`], with a slot for each node.

mod checks;
mod degradation;
mod liveness;
mod resolver;
mod workload;

use std::fs;
use std::ops::Deref;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flexlog_client::Client;
use parking_lot::Mutex;
use serde_json::Value;
use tempfile::TempDir;

pub use self::degradation::Degradation;
use self::degradation::Rig;
pub use self::liveness::Liveness;
pub use self::workload::{Totals, Workload};
use crate::fleet::slowness;
use crate::group::Group;
use crate::namespaces::Net;
use crate::process::Signal;
use crate::wait::{Check, PATIENCE, poll};
use crate::{binary, copy_folder, free_addresses, json_lines, memory_folder, outcome};

/// The most nodes that a cluster in network namespaces can ever have, including removed ones.
pub const MAX_PARTITIONABLE: usize = 8;
/// The port of a node that has a network namespace.
const PORT: u16 = 7481;
/// The pause between two commands of a wait on an idle machine. Each one starts a process and asks every node.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of one connection attempt. It is short, so that a client soon tries another node.
const CONNECT: Duration = Duration::from_secs(2);
/// The operations that a load completes between two faults. It exceeds those that can be in flight at a fault.
const OPERATIONS_BETWEEN_FAULTS: u64 = 10;

/// The configuration of a cluster.
#[derive(Clone, Debug)]
#[must_use]
pub struct Plan {
    count: usize,
    zones: Vec<String>,
    options: Vec<String>,
    client_options: Vec<String>,
    program: PathBuf,
    is_partitionable: bool,
    /// Set if the cluster is degradable.
    rig_folder: Option<PathBuf>,
}

impl Plan {
    /// A cluster of `count` nodes on loopback. Each claims one core, which gives one shard for each node.
    pub fn new(count: usize) -> Self {
        Self {
            count,
            zones: Vec::new(),
            options: Vec::new(),
            client_options: Vec::new(),
            program: binary().into(),
            is_partitionable: false,
            rig_folder: None,
        }
    }

    /// Assigns these zones to the nodes in turn, also to those that are added later.
    pub fn zones(mut self, zones: &[&str]) -> Self {
        self.zones = owned(zones);
        self
    }

    /// Adds options for every `serve`. They replace the kit's values of the same options.
    pub fn options(mut self, options: &[&str]) -> Self {
        self.options.extend(owned(options));
        self
    }

    /// Adds options for every client command, such as a token or certificates.
    pub fn client_options(mut self, options: &[&str]) -> Self {
        self.client_options.extend(owned(options));
        self
    }

    /// Runs the nodes with another `flexlog` program. Client commands still use this build.
    pub fn program(mut self, program: &Path) -> Self {
        self.program = program.to_owned();
        self
    }

    /// Gives each node a network namespace, if the machine allows it, and a shared secret. Library clients and HTTP
    /// requests must then come from a thread that has called [`Net::enter_client`].
    pub fn partitionable(mut self) -> Self {
        self.is_partitionable = true;
        self
    }

    /// Starts the nodes, and waits until they listen. They have no cluster yet.
    pub fn launch(self) -> Nodes {
        let nodes = self.prepare();
        for node in nodes.all() {
            nodes.restart(node);
        }
        for node in nodes.all() {
            nodes.wait_until_listening(node);
        }
        nodes
    }

    /// Starts the nodes, runs `cluster init` with these options, and waits until the cluster has settled.
    pub fn start(self, init_options: &[&str]) -> Nodes {
        let nodes = self.launch();
        let timeout = format!("{}s", patience(nodes.slowness).as_secs());
        nodes.run(&[&["cluster", "init", "--timeout", &timeout], init_options].concat());
        nodes.wait_until_settled();
        nodes
    }

    /// Chooses the addresses and folders, and starts nothing. [`Nodes::restart`] starts a node.
    pub fn prepare(self) -> Nodes {
        let folder = memory_folder();
        fs::write(folder.path().join("secret"), "the shared secret of a test cluster\n").unwrap();
        let names: Vec<String> = (0..MAX_PARTITIONABLE).map(name).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let net = if self.is_partitionable { Net::new(&names) } else { None };
        let rig = self.rig_folder.clone().zip(net.as_ref()).map(|(folder, net)| Rig::new(folder, net));
        let group = Group::with_logs(folder.path().join("logs"), net);
        let nodes = Nodes { plan: self, slots: Mutex::default(), group, rig, slowness: slowness(), folder };
        let founders: Vec<String> = (0..nodes.plan.count).map(|_| nodes.address(nodes.add_node())).collect();
        for slot in nodes.slots.lock().iter_mut() {
            slot.peers = founders.join(",");
        }
        nodes
    }
}

/// The name of a node, as `node ls` shows it.
pub fn name(node: usize) -> String {
    format!("node-{}", node + 1)
}

/// The time after which a wait counts as a hang. Recovery takes several timeouts, which grow with the slowness.
fn patience(slowness: u32) -> Duration {
    PATIENCE * slowness.div_ceil(3)
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// The settings of a node, which outlive its processes.
struct Slot {
    address: String,
    http: String,
    peers: String,
    program: PathBuf,
    options: Vec<String>,
}

/// A running cluster. Its processes are killed when it is dropped.
pub struct Nodes {
    plan: Plan,
    slots: Mutex<Vec<Slot>>,
    group: Group,
    rig: Option<Rig>,
    /// The factor by which this machine is currently slower than an idle one, from 1 to 10.
    pub slowness: u32,
    folder: TempDir,
}

impl Nodes {
    /// A settled cluster of `count` nodes with the default settings.
    pub fn start(count: usize) -> Self {
        Plan::new(count).start(&[])
    }

    fn add_node(&self) -> usize {
        let mut slots = self.slots.lock();
        let node = self.add_slot(&name(slots.len()));
        let [address, http] = match &self.net {
            Some(net) => [PORT, PORT + 1000].map(|port| format!("{}:{port}", net.host(&name(node)))),
            None => free_addresses(2).try_into().unwrap(),
        };
        let address = if self.rig.is_some() { format!("{}.flexlog.test:{PORT}", name(node)) } else { address };
        slots.push(Slot {
            address,
            http,
            peers: String::new(),
            program: self.plan.program.clone(),
            options: self.plan.options.clone(),
        });
        node
    }

    /// The address of a node.
    pub fn address(&self, node: usize) -> String {
        self.slots.lock()[node].address.clone()
    }

    /// The address of a node's HTTP port.
    pub fn http(&self, node: usize) -> String {
        self.slots.lock()[node].http.clone()
    }

    /// The zone of a node, if the plan has zones.
    pub fn zone(&self, node: usize) -> Option<&str> {
        self.plan.zones.iter().cycle().nth(node).map(String::as_str)
    }

    /// A node's `--dir`.
    pub fn dir(&self, node: usize) -> PathBuf {
        match &self.rig {
            Some(rig) => rig.volume(node).join("data"),
            None => self.folder.path().join(name(node)),
        }
    }

    /// A folder for the test's own files, which is deleted with the cluster.
    pub fn scratch(&self) -> &Path {
        self.folder.path()
    }

    /// The addresses of all nodes for `--cluster`. Those that should answer come first.
    pub fn addresses(&self) -> String {
        let (reachable, others): (Vec<usize>, Vec<usize>) = self.all().partition(|node| self.is_reachable(*node));
        reachable.into_iter().chain(others).map(|node| self.address(node)).collect::<Vec<_>>().join(",")
    }

    /// Starts a new node that names `peer` in `--peers`, and returns its index without waiting for it to join.
    pub fn add(&self, peer: usize) -> usize {
        let node = self.prepare_node(peer);
        self.restart(node);
        node
    }

    /// Like [`Nodes::add`], but does not start the node.
    pub fn prepare_node(&self, peer: usize) -> usize {
        let node = self.add_node();
        self.set_peers(node, [peer]);
        node
    }

    /// Adds options for the later starts of one node. They replace the kit's values of the same options.
    pub fn add_options(&self, node: usize, options: &[&str]) {
        self.slots.lock()[node].options.extend(owned(options));
    }

    /// Sets `--peers` for the later starts of one node.
    pub fn set_peers(&self, node: usize, peers: impl IntoIterator<Item = usize>) {
        let peers: Vec<String> = peers.into_iter().map(|peer| self.address(peer)).collect();
        self.slots.lock()[node].peers = peers.join(",");
    }

    /// Sets the program for the later starts of one node.
    pub fn set_program(&self, node: usize, program: &Path) {
        self.slots.lock()[node].program = program.to_owned();
    }

    /// Gives a node on loopback a new address for its later starts.
    pub fn change_address(&self, node: usize) {
        self.slots.lock()[node].address = free_addresses(1).remove(0);
    }

    /// Gives two nodes that are not running each other's IP addresses and ports.
    pub fn exchange_addresses(&self, one: usize, other: usize) {
        self.exchange_hosts(one, other);
        let mut slots = self.slots.lock();
        let [one, other] = slots.get_disjoint_mut([one, other]).unwrap();
        std::mem::swap(&mut one.address, &mut other.address);
        std::mem::swap(&mut one.http, &mut other.http);
    }

    /// The command that runs a node.
    pub fn serve_command(&self, node: usize) -> Command {
        let slots = self.slots.lock();
        let slot = &slots[node];
        let mut defaults = vec![
            ("--dir", self.dir(node).display().to_string()),
            ("--name", name(node)),
            ("--listen", slot.address.clone()),
            ("--http", slot.http.clone()),
            ("--peers", slot.peers.clone()),
            ("--cores", "1".to_owned()),
            ("--area-limit", "64MiB".to_owned()),
            ("--segment", "8MiB".to_owned()),
        ];
        if self.rig.is_none() {
            // On a busy machine, a process that waits for the processor must not be declared dead all the time.
            defaults.push(("--detect", format!("{}ms", 500 * self.slowness)));
            defaults.push(("--replica-timeout", format!("{}ms", 1000 * self.slowness)));
        }
        defaults.extend(self.zone(node).map(|zone| ("--zone", zone.to_owned())));
        if self.net.is_some() {
            defaults.push(("--access", "open".to_owned()));
            defaults.push(("--secret-file", self.secret_file().display().to_string()));
        }
        let mut command = self.command_in(node, slot.program.to_str().unwrap());
        command.arg("serve").args(&slot.options);
        for (option, value) in defaults {
            if !slot.options.iter().any(|given| given == option) {
                command.args([option, &value]);
            }
        }
        if let Some(rig) = &self.rig {
            rig.preload(node, &mut command);
        }
        command.env("FLEXLOG_LOG", std::env::var("FLEXLOG_LOG").unwrap_or_else(|_| "info".into()));
        command
    }

    /// A file with a secret. The nodes use it if they run in network namespaces.
    pub fn secret_file(&self) -> PathBuf {
        self.folder.path().join("secret")
    }

    /// Starts a node that is not running, without waiting for it.
    pub fn restart(&self, node: usize) {
        self.spawn(node, &mut self.serve_command(node)).unwrap();
    }

    /// Sends SIGKILL, and waits for the exit.
    pub fn kill(&self, node: usize) {
        self.assert_running();
        self.group.kill(node);
    }

    /// Kills and restarts each node in turn, under a load that counts its `completed` operations. The load must make
    /// progress after each step. While the first node is down, `restart_client` restarts the log's client process.
    pub fn kill_in_turn(&self, completed: &AtomicU64, mut restart_client: impl FnMut()) {
        let wait_for_progress = |when: &str| {
            let target = completed.load(Ordering::Relaxed) + OPERATIONS_BETWEEN_FAULTS;
            self.wait_until(&format!("progress {when}"), || completed.load(Ordering::Relaxed) >= target);
        };
        wait_for_progress("before any fault");
        for node in self.all() {
            self.kill(node);
            wait_for_progress(&format!("without {}", name(node)));
            if node == 0 {
                restart_client();
                wait_for_progress("after the client's restart");
            }
            self.restart(node);
            self.wait_until_ready(node);
            self.wait_until_settled();
            wait_for_progress(&format!("after the return of {}", name(node)));
        }
    }

    /// Sends SIGTERM to these nodes at once, and asserts that they exit cleanly.
    pub fn stop(&self, nodes: &[usize]) {
        self.assert_running();
        for (node, status) in nodes.iter().zip(self.terminate(nodes, PATIENCE).unwrap()) {
            // A process that has just started has no handler yet.
            let died_at_start = status.signal() == Some(Signal::TERM.as_raw()) && !self.was_ready(*node);
            assert!(status.success() || died_at_start, "{} ended with {status} on SIGTERM", name(*node));
        }
    }

    /// Waits for a node that is expected to exit.
    pub fn wait_for_exit(&self, node: usize) -> ExitStatus {
        self.take(node).exit_within(PATIENCE).unwrap()
    }

    /// Deletes the folder of a node that is not running.
    pub fn wipe(&self, node: usize) {
        assert!(!self.is_started(node), "{} is running", name(node));
        if self.dir(node).exists() {
            fs::remove_dir_all(self.dir(node)).unwrap();
        }
    }

    /// Copies a node's folder, and returns the copy. A running node is frozen meanwhile, as by a volume snapshot.
    pub fn snapshot(&self, node: usize) -> TempDir {
        let copy = memory_folder();
        let is_running = self.is_started(node);
        if is_running {
            self.freeze(node);
        }
        copy_folder(&self.dir(node), copy.path());
        if is_running {
            self.thaw(node);
        }
        copy
    }

    /// Replaces the folder of a node that is not running by a [snapshot](Nodes::snapshot).
    pub fn restore(&self, node: usize, snapshot: &TempDir) {
        self.wipe(node);
        copy_folder(snapshot.path(), &self.dir(node));
    }

    /// The folders of a node's replicas, sorted.
    pub fn stores(&self, node: usize) -> Vec<PathBuf> {
        fn collect(folder: &Path, stores: &mut Vec<PathBuf>) {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let id = name.to_str().and_then(|name| name.strip_prefix("replica-"));
                if id.is_some_and(|id| id.parse::<u32>().is_ok()) {
                    stores.push(entry.path());
                } else {
                    collect(&entry.path(), stores);
                }
            }
        }
        let mut stores = Vec::new();
        collect(&self.dir(node), &mut stores);
        stores.sort();
        stores
    }

    fn was_ready(&self, node: usize) -> bool {
        self.log(node).lines().any(|line| line.starts_with("ready "))
    }

    /// A client command for all nodes.
    pub fn command(&self, words: &[&str]) -> Command {
        self.command_at(&self.addresses(), words)
    }

    /// A client command for these addresses.
    pub fn command_at(&self, addresses: &str, words: &[&str]) -> Command {
        let mut command = match &self.net {
            Some(net) => net.command("client", binary()),
            None => Command::new(binary()),
        };
        command.args(words).args(["--cluster", addresses]).args(&self.plan.client_options);
        if self.net.is_some() && self.plan.client_options.is_empty() {
            command.arg("--token-file").arg(self.secret_file());
        }
        command
    }

    /// Runs a client command. Returns its standard output, or both output streams as the error if it fails.
    pub fn try_run(&self, words: &[&str]) -> Result<String, String> {
        outcome(self.command(words), "")
    }

    /// Runs a client command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn run(&self, words: &[&str]) -> String {
        self.run_with(words, "")
    }

    /// Like [`Nodes::run`], with this standard input.
    #[track_caller]
    pub fn run_with(&self, words: &[&str], input: &str) -> String {
        match outcome(self.command(words), input) {
            Ok(output) => output,
            Err(output) => panic!("{words:?} failed: {output}"),
        }
    }

    /// The output of `status --json`.
    pub fn status(&self) -> Result<Value, String> {
        Ok(json_lines(&self.try_run(&["status", "--json", "--interval", "0"])?).remove(0))
    }

    /// The output of `node ls --json`.
    pub fn list(&self) -> Result<Value, String> {
        Ok(json_lines(&self.try_run(&["node", "ls", "--json"])?).remove(0))
    }

    /// Like [`crate::until`], for checks that run commands: it polls less often, and fails as soon as a node exits.
    #[track_caller]
    pub fn wait_until<C: Check>(&self, what: &str, mut check: impl FnMut() -> C) -> C::Value {
        let limit = patience(self.slowness);
        let outcome = poll(limit, POLL_INTERVAL * self.slowness.div_ceil(2), || {
            self.assert_running();
            check()
        });
        match outcome {
            Ok(value) => value,
            Err(state) => panic!("waited {limit:?} for '{what}': {state}"),
        }
    }

    /// Waits until the node's output since its last start contains `text`.
    #[track_caller]
    pub fn wait_for_log(&self, node: usize, text: &str) {
        self.wait_until(&format!("{} logs '{text}'", name(node)), || self.log(node).contains(text));
    }

    /// Waits until a node accepts connections.
    #[track_caller]
    pub fn wait_until_listening(&self, node: usize) {
        let address = self.address(node);
        self.as_client(|| self.wait_until("the node listens", || std::net::TcpStream::connect(&address).map(drop)));
    }

    /// Waits until a node's `/ready` answers 200.
    #[track_caller]
    pub fn wait_until_ready(&self, node: usize) {
        let is_ready = || match crate::http::request(&self.http(node), "GET /ready", "", b"") {
            Ok(response) if response.status == 200 => Ok(()),
            Ok(response) => Err(crate::text(&response.body)),
            Err(error) => Err(error.to_string()),
        };
        self.as_client(|| self.wait_until(&format!("{} is ready", name(node)), is_ready));
    }

    /// Runs `action` on a thread in the clients' network namespace.
    fn as_client<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        let Some(net) = &self.net else { return action() };
        let enter_and_act = || {
            net.enter_client();
            action()
        };
        let outcome = std::thread::scope(|scope| scope.spawn(enter_and_act).join());
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// A client without credentials, with `timeout` for its appends and requests.
    pub async fn client(&self, timeout: Duration) -> Client {
        connect(&self.addresses(), timeout, self.slowness).await
    }
}

async fn connect(addresses: &str, timeout: Duration, slowness: u32) -> Client {
    let attempt = async || {
        let builder = Client::builder().append_timeout(timeout).request_timeout(timeout);
        builder.connect_timeout(CONNECT * slowness).connect(addresses).await
    };
    crate::wait::eventually("a client connects", attempt).await
}

impl Deref for Nodes {
    type Target = Group;

    fn deref(&self) -> &Group {
        &self.group
    }
}
