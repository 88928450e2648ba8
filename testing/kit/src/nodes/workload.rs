//! A [`Load`] on a cluster of nodes. It runs on its own thread, so that a test can inject faults with blocking calls.

use std::io::Write as _;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::rc::Rc;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use flexlog_client::{Client, ColorSpec};
use flexlog_protocol::SeqNum;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{JoinSet, LocalSet};

use super::{Nodes, connect, patience};
use crate::load::{Clients, HASTY, Load};
use crate::text;

/// The colors of the first shards' leaves.
const OF_LEAVES: [&str; 3] = ["of-leaf-1", "of-leaf-2", "of-leaf-3"];
/// The color that the program of a release appends to.
const OF_RELEASE: &str = "of-release";
/// The pause between two appends of a writer on an idle machine.
const PACE: Duration = Duration::from_millis(100);
/// The time after which a released program's append is killed on an idle machine. Its outcome is then unknown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(8);

/// The outcomes of a workload's appends.
#[derive(Clone, Copy, Debug)]
pub struct Totals {
    /// Acknowledged records.
    pub acknowledged: usize,
    /// Appends with an unknown outcome.
    pub unknown: usize,
    /// Appends that failed with the promise that nothing was appended.
    pub refused: u64,
}

/// A request to wait for this many more records in each color, and the channel for the answer.
type Growth = (usize, mpsc::Sender<()>);

/// Writers, subscribers and readers on colors of the leaves, of a zone and of the root.
pub struct Workload {
    requests: UnboundedSender<Growth>,
    thread: Option<JoinHandle<Totals>>,
}

struct Color {
    name: &'static str,
    owner: String,
    width: u32,
}

struct Setup {
    addresses: String,
    slowness: u32,
    colors: Vec<Color>,
    has_hasty_clients: bool,
    release: Option<PathBuf>,
}

impl Workload {
    /// Starts clients that wait out any fault. An append with an unknown outcome fails the test.
    pub fn patient(nodes: &Nodes) -> Self {
        Self::start(nodes, false, None)
    }

    /// Also starts clients with short timeouts, a pipelining writer, and the `flexlog` command of a release.
    pub fn mixed(nodes: &Nodes, release: Option<&Path>) -> Self {
        Self::start(nodes, true, release.map(Path::to_owned))
    }

    fn start(nodes: &Nodes, has_hasty_clients: bool, release: Option<PathBuf>) -> Self {
        let setup = Setup {
            addresses: nodes.addresses(),
            slowness: nodes.slowness,
            colors: colors(nodes),
            has_hasty_clients,
            release,
        };
        let (requests, receiver) = unbounded_channel();
        let work = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            LocalSet::new().block_on(&runtime, setup.run(receiver))
        };
        // A thread inherits the network namespace of the one that spawns it.
        let thread = nodes.as_client(|| std::thread::spawn(work));
        let mut workload = Self { requests, thread: Some(thread) };
        workload.grow(2);
        workload
    }

    /// Waits until each color has `by` more acknowledged records, and the subscribers have received them.
    pub fn grow(&mut self, by: usize) {
        let (done, answer) = mpsc::channel();
        if self.requests.send((by, done)).is_err() || answer.recv().is_err() {
            let panic = self.thread.take().unwrap().join().unwrap_err();
            std::panic::resume_unwind(panic);
        }
    }

    /// Stops the clients, and checks the history of each color against what the cluster holds now.
    pub fn finish(mut self) -> Totals {
        self.grow(2);
        drop(self.requests);
        self.thread.unwrap().join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

fn colors(nodes: &Nodes) -> Vec<Color> {
    let status = nodes.status().unwrap();
    let shards = status["shards"].as_array().unwrap();
    let color = |name, owner: &str, width| Color { name, owner: owner.to_owned(), width };
    let leaves = shards.iter().map(|shard| shard["leaf"].as_str().unwrap());
    let mut colors: Vec<Color> = OF_LEAVES.into_iter().zip(leaves).map(|(name, leaf)| color(name, leaf, 1)).collect();
    colors.push(color("wide", "root", shards.len().min(2) as u32));
    let positions = status["positions"].as_array().unwrap();
    let has_child = |id| positions.iter().any(|position| position["parent"] == id);
    let zone = positions.iter().find(|position| !position["parent"].is_null() && has_child(position["id"].clone()));
    colors.extend(zone.map(|zone| color("of-zone", zone["name"].as_str().unwrap(), 1)));
    colors
}

impl Setup {
    async fn client(&self, timeout: Duration) -> Client {
        connect(&self.addresses, timeout, self.slowness).await
    }

    async fn run(self, mut requests: UnboundedReceiver<Growth>) -> Totals {
        let of_release = self.release.as_ref().map(|_| OF_RELEASE);
        let load = Rc::new(Load::new(self.colors.iter().map(|color| color.name).chain(of_release)));
        let patient = self.client(patience(self.slowness)).await;
        let mut tasks = self.spawn_tasks(&load, &patient).await;
        let serve = async {
            while let Some((by, done)) = requests.recv().await {
                load.grow(by, patience(self.slowness)).await;
                load.until_read(patience(self.slowness)).await;
                let _ = done.send(());
            }
            load.stop();
        };
        // A task's panic ends the workload at once, before later failures can hide it.
        let supervise = async {
            while let Some(outcome) = tasks.join_next().await {
                outcome.unwrap();
            }
        };
        tokio::join!(serve, supervise);
        let acknowledged = load.acknowledged().iter().sum();
        let totals = Totals { acknowledged, unknown: load.unknown(), refused: load.not_appended.get() };
        load.judge(&[patient]).await;
        totals
    }

    async fn spawn_tasks(&self, load: &Rc<Load>, patient: &Client) -> JoinSet<()> {
        let pace = PACE * self.slowness;
        let mut clients = Clients {
            patient: patient.clone(),
            subscriber: self.client(patience(self.slowness)).await,
            reader: self.client(Duration::from_secs(5)).await,
            hasty: None,
            pipelining: None,
        };
        if self.has_hasty_clients {
            clients.hasty = Some(self.client(HASTY * self.slowness).await);
            clients.pipelining = Some(self.client(HASTY * self.slowness).await);
        }
        let mut tasks = JoinSet::new();
        for color in &self.colors {
            let spec = ColorSpec::new(color.name).owner(color.owner.as_str()).width(NonZeroU32::new(color.width));
            patient.ensure_color(spec).await.unwrap();
            load.spawn(&mut tasks, &clients, color.name, color.width, pace);
        }
        if let Some(program) = self.release.clone() {
            patient.ensure_color(ColorSpec::new(OF_RELEASE)).await.unwrap();
            let release = Release { program, addresses: self.addresses.clone(), slowness: self.slowness };
            let append = async move |payload: &str| release.append(payload).await;
            tasks.spawn_local(Rc::clone(load).write_with(OF_RELEASE, 2 * pace, append));
            tasks.spawn_local(Rc::clone(load).tail(clients.subscriber, OF_RELEASE));
        }
        tasks
    }
}

/// The `flexlog` command of a release, as a client.
struct Release {
    program: PathBuf,
    addresses: String,
    slowness: u32,
}

impl Release {
    /// Appends one record. Returns `None` if the command fails or takes too long.
    async fn append(&self, payload: &str) -> Option<SeqNum> {
        let (input, mut pipe) = std::io::pipe().unwrap();
        writeln!(pipe, "{payload}").unwrap();
        drop(pipe);
        let mut command = tokio::process::Command::new(&self.program);
        command.args(["append", OF_RELEASE, "--cluster", &self.addresses]);
        command.stdin(Stdio::from(input)).kill_on_drop(true);
        let output = tokio::time::timeout(RELEASE_TIMEOUT * self.slowness, command.output()).await.ok()?.unwrap();
        if !output.status.success() {
            eprintln!("the released client failed: {}", text(&output.stderr).trim_end());
            return None;
        }
        Some(text(&output.stdout).trim().parse().unwrap())
    }
}
