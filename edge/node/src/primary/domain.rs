//! One domain at a primary: the protocol on a thread of its own, its edges' connections, and its runs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flexlog_edge::Value;
use flexlog_edge::message::{Answer, Verdict};
use flexlog_edge::primary::{
    self, Appended, Config, Connection, Encoded, Event, Host, Job, Last, LogError, Notice, Output, Read, RunId, Status,
};
use flexlog_edge::record::{Home, Number};
use flexlog_edge::system::{CODE, Code};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::Node;
use super::log::Colors;
use crate::metrics::Metrics;
use crate::net::{Accepted, DomainReport, Frame, FromPrimary, ToPrimary};
use crate::outbox::{self, Outbox};
use crate::wasm::{Cancel, Functions, Task};

/// Events that wait for the protocol; beyond them connections are not read.
const EVENTS: usize = 256;
/// Nothing is pushed to an edge for which more bytes wait, since its answers would wait behind that.
const PUSH_BACKLOG: usize = 64 << 10;
/// A trouble is logged once in this time, and is a problem for as long.
const TROUBLE: Duration = Duration::from_secs(10);

pub(super) struct Domain {
    name: String,
    events: mpsc::Sender<Event>,
    functions: Arc<Functions>,
    metrics: Arc<Metrics>,
    shared: Mutex<Shared>,
}

#[derive(Default)]
struct Shared {
    edges: BTreeMap<Connection, Peer>,
    connections: u64,
    runs: BTreeMap<RunId, Cancel>,
    status: Option<Status>,
    trouble: Option<(Instant, String)>,
}

/// Its connection ends when this is dropped.
struct Peer {
    outbox: Outbox<FromPrimary>,
    is_welcome: bool,
    _open: oneshot::Sender<()>,
}

impl Peer {
    /// Returns whether the edge keeps up.
    fn send(&mut self, mut answer: Answer) -> bool {
        self.is_welcome |= matches!(answer, Answer::Welcome(_));
        // What is only for the cache gives way first.
        match &mut answer {
            Answer::Written(..) if self.outbox.bytes() > PUSH_BACKLOG => return true,
            Answer::Verdict { verdict: Verdict::Ran { fresh, .. }, .. } if self.outbox.bytes() > outbox::BYTES / 16 => {
                fresh.clear();
            }
            _ => {}
        }
        let bytes = answer.bytes();
        self.outbox.push(FromPrimary::Answer(answer), bytes)
    }
}

impl Domain {
    pub(super) fn start(node: &Node, name: &str, first_home: Home) -> Result<Arc<Self>, String> {
        let (events, received) = mpsc::channel(EVENTS);
        let functions = Functions::new(name, node.engine.clone(), &node.runs, node.metrics.clone());
        let (name, metrics) = (name.to_owned(), node.metrics.clone());
        let domain = Arc::new(Self { name, events, functions, metrics, shared: Mutex::default() });
        let config = Config {
            push_bytes: usize::from(node.options.push_kib) << 10,
            domain_bytes: u64::from(node.options.domain_mib) << 20,
            checkpoint_bytes: u64::from(node.options.checkpoint_kib) << 10,
            ..Config::new(first_home, node.address.clone(), node.options.site.clone())
        };
        let colors = Colors::new(node.client.clone());
        let world = World { domain: domain.clone(), colors, events: received.into(), start: Instant::now() };
        let runtime = tokio::runtime::Handle::current();
        let thread = std::thread::Builder::new().name("domain".to_owned());
        let spawned = thread.spawn(move || runtime.block_on(primary::run(&world, &config)));
        spawned.map_err(|error| format!("cannot start a thread for '{}': {error}. Raise the limit", domain.name))?;
        Ok(domain)
    }

    pub(super) fn report(&self) -> DomainReport {
        let shared = self.shared.lock();
        let problem = shared.trouble.clone().filter(|(at, _)| at.elapsed() < TROUBLE * 3 / 2).map(|(_, what)| what);
        DomainReport { name: self.name.clone(), status: shared.status.clone(), problem }
    }

    pub(super) async fn relocate(&self, to: Home) {
        _ = self.events.send(Event::Move(to)).await;
    }

    /// Serves an edge until one side ends that, and gives the last message for it.
    pub(super) async fn serve(&self, connection: &mut Accepted) -> FromPrimary {
        let ((outbox, mut drain), (open, closed)) = (outbox::outbox(Duration::ZERO), oneshot::channel());
        let id = {
            let mut shared = self.shared.lock();
            shared.connections += 1;
            let id = Connection(shared.connections);
            shared.edges.insert(id, Peer { outbox, is_welcome: false, _open: open });
            id
        };
        let receive = async {
            let mut came = Vec::new();
            _ = self.events.send(Event::Connected(id)).await;
            while connection.receiver.recv(&mut came).await? {
                for Frame(message) in came.drain(..) {
                    if let ToPrimary::Request(request) = message {
                        _ = self.events.send(Event::Request(id, request)).await;
                    }
                }
            }
            Ok(())
        };
        let ended = tokio::select! {
            biased;
            sent = drain.send_all(&mut *connection.sender) => sent,
            _ = closed => Ok(()),
            received = receive => received,
        };
        if let Err(error) = ended {
            tracing::debug!(domain = self.name, "{error}");
        }
        let mut shared = self.shared.lock();
        shared.edges.remove(&id);
        FromPrimary::Elsewhere(shared.status.as_ref().and_then(|status| status.leader.clone()))
    }

    fn emit(self: &Arc<Self>, output: Output) {
        let mut shared = self.shared.lock();
        match output {
            Output::Send(id, answer) => {
                if shared.edges.get_mut(&id).is_some_and(|edge| !edge.send(answer)) {
                    tracing::warn!(domain = self.name, "an edge does not take its answers, and is disconnected");
                    shared.edges.remove(&id);
                }
            }
            Output::Broadcast(answer) => shared.edges.retain(|_, edge| !edge.is_welcome || edge.send(answer.clone())),
            Output::Close(id) => drop(shared.edges.remove(&id)),
            Output::Deposed => {
                shared.edges.clear();
                std::mem::take(&mut shared.runs).values().for_each(|run| self.functions.cancel(run));
            }
            Output::Run(job) => self.run(shared.runs.entry(job.id).or_default().clone(), job),
            Output::Cancel(id) => shared.runs.remove(&id).iter().for_each(|run| self.functions.cancel(run)),
            Output::Status(status) => {
                self.observe(shared.status.as_ref(), &status);
                shared.status = Some(status);
            }
            Output::Notice(Notice::Trouble(what)) => {
                self.metrics.event(&self.name, "trouble");
                if shared.trouble.as_ref().is_none_or(|(at, _)| at.elapsed() >= TROUBLE) {
                    tracing::warn!(domain = self.name, "{what}");
                    shared.trouble = Some((Instant::now(), what));
                }
            }
            Output::Notice(Notice::Differs(_)) => self.functions.differs(None),
            Output::Notice(Notice::Done) => self.metrics.event(&self.name, "intent_done"),
            Output::Notice(Notice::Finished) => self.metrics.event(&self.name, "intent_finished"),
            Output::Notice(Notice::Again) => self.metrics.event(&self.name, "rejoined"),
            Output::Notice(Notice::Checkpoint) => self.metrics.event(&self.name, "checkpoint"),
        }
    }

    fn run(self: &Arc<Self>, cancel: Cancel, Job { id, input, snapshot, is_finish }: Job) {
        let (domain, function, data) = (self.clone(), input.function.clone(), Some(snapshot.data.clone()));
        let task = Task { input, source: Box::new(snapshot), data, is_finish, cancel };
        let data = task.data.clone();
        self.functions.spawn(task, move |outcome, lines| {
            let deployed = outcome.writes.get(CODE).and_then(|code| postcard::from_bytes::<Code>(code.as_ref()?).ok());
            if domain.shared.lock().runs.remove(&id).is_some() && outcome.reply().is_some() {
                domain.functions.log(&function, &lines);
            }
            _ = domain.events.blocking_send(Event::Ran(id, outcome));
            // Else the first call would compile it while it holds keys.
            if let Some((code, module)) = deployed.and_then(|code| Some((code, code.module(&data?)?))) {
                domain.functions.compile(&code, &module);
            }
        });
    }

    fn observe(&self, before: Option<&Status>, now: &Status) {
        if before.is_some_and(|before| before.is_leading) != now.is_leading {
            let role = if now.is_leading { "leads" } else { "stands by" };
            tracing::info!(domain = self.name, color = now.home.color, "this primary {role}");
        }
        let Metrics { leading, data_bytes, intents, waiting, .. } = &*self.metrics;
        for (gauge, value) in
            [(leading, now.is_leading.into()), (data_bytes, now.bytes), (intents, now.intents), (waiting, now.calls)]
        {
            gauge.with_label_values(&[&self.name]).set(value as i64);
        }
    }
}

/// What the protocol sees of this process.
struct World {
    domain: Arc<Domain>,
    colors: Colors,
    events: tokio::sync::Mutex<mpsc::Receiver<Event>>,
    start: Instant,
}

impl Host for World {
    async fn append(&self, color: &str, after: Option<Number>, records: &[Encoded]) -> Result<Appended, LogError> {
        self.colors.append(color, after, records).await
    }

    async fn put(&self, color: &str, part: Value) -> Result<Number, LogError> {
        self.colors.put(color, part).await
    }

    async fn last(&self, color: &str, which: Last) -> Result<Option<(Number, Value)>, LogError> {
        self.colors.last(color, which).await
    }

    async fn read(&self, color: &str, from: Number) -> Result<Read, LogError> {
        self.colors.read(color, from).await
    }

    async fn ends_before(&self, color: &str, from: Number) -> Result<bool, LogError> {
        self.colors.ends_before(color, from).await
    }

    async fn trim(&self, color: &str, upto: Number) -> Result<(), LogError> {
        self.colors.trim(color, upto).await
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn date(&self) -> Duration {
        crate::date()
    }

    async fn sleep_until(&self, time: Duration) {
        tokio::time::sleep_until(self.start + time).await;
    }

    fn random(&self) -> u128 {
        rand::random()
    }

    async fn event(&self) -> Event {
        match self.events.lock().await.recv().await {
            Some(event) => event,
            None => std::future::pending().await,
        }
    }

    fn emit(&self, output: Output) {
        self.domain.emit(output);
    }
}
