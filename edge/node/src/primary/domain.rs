//! One domain at a primary: its connections and its runs. The protocol has a thread of its own.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flexlog_edge::admin::AdminCall;
use flexlog_edge::message::{Answer, Call, Request, Then, Verdict};
use flexlog_edge::primary::{Connection, Event, Job, Notice, Output, RunId, Status};
use flexlog_edge::record::Home;
use flexlog_edge::{CallId, Data, Exec, Input, Keys, Reply, Versions};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use super::catalog::{self, Catalog};
use super::peer::Peer;
use super::registry::Registry;
use super::{Node, host, poll_until};
use crate::metrics::Metrics;
use crate::net::{AcceptedConnection, Deployed, Details, DomainReport, Frame, FromPrimary, ToPrimary};
use crate::outbox::{self, Drain};
use crate::panics::{self, Supervisor};
use crate::wasm::{Cancel, Compilation, Functions, Task};

/// The capacity of the protocol's event queue. Beyond that, connections are not read.
const EVENT_QUEUE_CAPACITY: usize = 256;
/// A recurring error is logged once per this interval, and is reported as a problem for a little longer.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// How long a warning waits for the log to say whether its domain was deleted.
const DELETION_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest that a call can take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for a stopping leader to append its invitation to the standbys.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a primary that is still compiling leaves the lead to one that is not.
const CLAIM_DELAY: Duration = Duration::from_millis(1500);

pub(super) struct Domain {
    pub(super) name: String,
    pub(super) node: Arc<Node>,
    pub(super) supervisor: Supervisor,
    registry: Weak<Registry>,
    events: mpsc::Sender<Event>,
    functions: Arc<Functions>,
    deletion: Notify,
    catalog: Mutex<Catalog>,
    shared: Mutex<Shared>,
}

#[derive(Default)]
struct Shared {
    peers: BTreeMap<Connection, Peer>,
    last_connection: u64,
    runs: BTreeMap<RunId, Cancel>,
    status: Option<Status>,
    last_error: Option<(Instant, String)>,
}

impl Shared {
    fn is_leading(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.is_leading)
    }
}

/// A peer's entry in its domain, which is removed when this is dropped.
struct Registration<'a> {
    domain: &'a Domain,
    id: Connection,
    answers: Drain<FromPrimary>,
    closed: oneshot::Receiver<()>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.domain.shared.lock().peers.remove(&self.id);
    }
}

impl Domain {
    pub(super) fn start(
        node: &Arc<Node>,
        registry: Weak<Registry>,
        name: &str,
        first_home: Home,
    ) -> Result<Arc<Self>, String> {
        let (events, receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let domain = Arc::new(Self {
            name: name.to_owned(),
            node: node.clone(),
            supervisor: Supervisor::new(name, Some(node.metrics.clone())),
            registry,
            events,
            functions: Functions::new(name, node.engine.clone(), &node.runs, node.metrics.clone()),
            deletion: Notify::new(),
            catalog: Mutex::default(),
            shared: Mutex::default(),
        });
        let runtime = tokio::runtime::Handle::current();
        let own = domain.clone();
        let thread = std::thread::Builder::new().name("domain".to_owned());
        let spawned = thread.spawn(move || runtime.block_on(host::run(own, first_home, receiver)));
        spawned.map_err(|error| format!("cannot start a thread for '{name}': {error}. Raise the limit on threads"))?;
        Ok(domain)
    }

    /// Ends the domain's thread and its connections.
    pub(super) fn mark_deleted(&self) {
        self.deletion.notify_one();
    }

    pub(super) async fn deleted(&self) {
        self.deletion.notified().await;
    }

    pub(super) fn is_leading(&self) -> bool {
        self.shared.lock().is_leading()
    }

    pub(super) fn report(&self) -> DomainReport {
        let problem = self.problem();
        DomainReport { name: self.name.clone(), status: self.shared.lock().status.clone(), problem }
    }

    fn problem(&self) -> Option<String> {
        let last_error = self.shared.lock().last_error.clone();
        if let Some((_, message)) = last_error.filter(|(since, _)| since.elapsed() < WARNING_INTERVAL * 3 / 2) {
            return Some(message);
        }
        if self.catalog.lock().is_importing {
            return Some("an import is not finished: if it has stopped, run `flexlog-edge import` again".to_owned());
        }
        self.live_module()?.result()?.err().map(|why| format!("the module {why}"))
    }

    pub(super) fn deployments(&self) -> Vec<Deployed> {
        self.catalog.lock().deployments.clone()
    }

    pub(super) fn details(&self) -> Details {
        self.catalog.lock().details.clone()
    }

    fn live_module(&self) -> Option<Compilation> {
        let live = self.catalog.lock().live?;
        self.functions.modules.peek(&live)
    }

    /// Whether the domain is loaded and its module compiled, or it has a problem that waiting would not solve.
    pub(super) fn is_prepared(&self) -> bool {
        let is_loaded = self.shared.lock().status.is_some();
        let is_compiled = self.live_module().is_none_or(|module| module.result().is_some());
        (is_loaded && is_compiled) || self.problem().is_some()
    }

    pub(super) fn observe(&self, data: &Data) {
        self.catalog.lock().update(data, &self.functions.modules);
    }

    /// Never returns in a process that is stopping.
    pub(super) async fn wait_before_claim(&self) {
        if let Some(module) = self.live_module() {
            _ = tokio::time::timeout(CLAIM_DELAY, module.finished()).await;
        }
        if self.node.is_stopping() {
            std::future::pending::<()>().await;
        }
    }

    pub(super) async fn relocate(&self, to: Home) {
        _ = self.events.send(Event::Move(to)).await;
    }

    /// In a stopping process: closes each connection once its calls are answered, and waits until the standbys are
    /// invited. If one takes over sooner, the edges resend their calls to it.
    pub(super) async fn hand_over(&self) {
        // Wakes the leader. No peer has this id.
        _ = self.events.try_send(Event::Connected(Connection(0)));
        let is_drained = || {
            let mut shared = self.shared.lock();
            shared.peers.retain(|_, peer| peer.unanswered > 0);
            shared.peers.is_empty()
        };
        poll_until(DRAIN_TIMEOUT, is_drained).await;
        poll_until(RESIGN_TIMEOUT, || !self.should_resign()).await;
    }

    /// Whether it is stopping, and has not invited the standbys yet. A leader at another site than the domain's does
    /// not, since after a restart it would have to wait like any distant standby.
    pub(super) fn should_resign(&self) -> bool {
        let is_home_leader = |status: &Status| {
            status.is_leading && status.leader.is_some() && status.home.site == self.node.options.site
        };
        self.node.is_stopping() && self.shared.lock().status.as_ref().is_some_and(is_home_leader)
    }

    /// The message that sends a peer to the leader.
    pub(super) fn redirect(&self) -> FromPrimary {
        FromPrimary::Elsewhere(self.shared.lock().status.as_ref().and_then(|status| status.leader.clone()))
    }

    /// `None` unless this primary leads, and is not stopping.
    fn register(&self) -> Option<Registration<'_>> {
        let mut shared = self.shared.lock();
        if !shared.is_leading() || self.node.is_stopping() {
            return None;
        }
        let (outbox, answers) = outbox::outbox(Duration::ZERO);
        let (open, closed) = oneshot::channel();
        shared.last_connection += 1;
        let id = Connection(shared.last_connection);
        shared.peers.insert(id, Peer::new(outbox, open));
        Some(Registration { domain: self, id, answers, closed })
    }

    /// Serves an edge or a command until one side ends the connection, and returns the last message for it.
    pub(super) async fn serve(&self, connection: &mut AcceptedConnection) -> FromPrimary {
        self.supervisor.catch_async(self.exchange(connection)).await;
        self.redirect()
    }

    async fn exchange(&self, connection: &mut AcceptedConnection) {
        let Some(mut peer) = self.register() else { return };
        let id = peer.id;
        let receive = async {
            let mut frames = Vec::new();
            _ = self.events.send(Event::Connected(id)).await;
            while connection.receiver.recv(&mut frames).await? {
                for Frame(message) in frames.drain(..) {
                    if let ToPrimary::Request(request) = message {
                        self.receive(id, request).await;
                    }
                }
            }
            Ok(())
        };
        let ended = tokio::select! {
            biased;
            sent = peer.answers.send_all(&mut *connection.sender) => sent,
            _ = &mut peer.closed => Ok(()),
            received = receive => received,
        };
        if let Err(error) = ended {
            tracing::debug!(domain = self.name, "{error}");
        }
        // A stopping primary has queued its last answers.
        if self.node.is_stopping() {
            self.shared.lock().peers.remove(&id);
            _ = peer.answers.send_all(&mut *connection.sender).await;
        }
    }

    /// Passes a request to the protocol, unless this process answers it itself.
    async fn receive(&self, id: Connection, mut request: Request) {
        let mut verdict = None;
        if let Request::Call(Call { input, .. }) = &mut request {
            panics::inject("connection", &input.function);
            if input.is_system() {
                verdict = self.prepare_system_call(input).await.err();
            }
        }
        {
            let mut shared = self.shared.lock();
            let place = shared.status.as_ref().map(|status| status.place).unwrap_or_default();
            // The edge resends an unanswered call on its next connection.
            let Some(peer) = shared.peers.get_mut(&id) else { return };
            if let Request::Call(Call { exec, copy, .. }) = request {
                if self.node.is_stopping() {
                    // `Old` tells the edge that its call has not been sent yet, which is only true of a first copy.
                    if copy > 1 {
                        return;
                    }
                    verdict = Some(Verdict::Old);
                }
                if let Some(verdict) = verdict {
                    peer.unanswered += 1;
                    if !peer.send(Answer::Verdict { exec, copy, place, verdict }) {
                        shared.peers.remove(&id);
                    }
                    return;
                }
            }
            peer.unanswered += usize::from(!matches!(request, Request::Done { .. }));
        }
        _ = self.events.send(Event::Request(id, request)).await;
    }

    /// Timestamps a system call, and holds back a deployment until its module is compiled. The protocol has not seen
    /// the call yet, so it delays no other.
    async fn prepare_system_call(&self, input: &mut Input) -> Result<(), Verdict> {
        let compilation = catalog::deployed_by(input).and_then(|code| {
            let catalog = self.catalog.lock();
            let is_live = catalog.live.is_some_and(|live| live.hash == code.hash);
            // If parts are missing, the call itself fails.
            catalog.compile(&code, &self.functions.modules).map(|compilation| (compilation, is_live))
        });
        // The deployment of a live module may be the copy of a call that has committed, so it is not refused.
        if let Some((compilation, is_live)) = compilation
            && let Err(why) = compilation.finished().await
            && !is_live
        {
            let reply = Reply::error(422, format_args!("the module {why}. It was not deployed"));
            return Err(Verdict::Ran { reply, fresh: Vec::new() });
        }
        input.time = crate::date();
        Ok(())
    }

    /// The data after all acknowledged calls. `None` if this primary does not lead, or ceases to.
    pub(super) async fn snapshot(&self) -> Option<Data> {
        let mut peer = self.register()?;
        let exec = {
            let mut shared = self.shared.lock();
            let exec = Exec { place: shared.status.as_ref()?.place, id: CallId(rand::random()) };
            shared.peers.get_mut(&peer.id)?.export = Some((exec, None));
            exec
        };
        let input = AdminCall::Snapshot.input();
        let call = Call { exec, copy: 1, input, reads: Versions::new(), then: Then::Unknown(Keys::new()) };
        self.receive(peer.id, Request::Call(call)).await;
        match peer.answers.next().await?.pop()? {
            FromPrimary::Answer(Answer::Verdict { verdict: Verdict::Ran { reply, .. }, .. }) if reply.status == 200 => {
                self.shared.lock().peers.get_mut(&peer.id)?.export.take()?.1
            }
            _ => None,
        }
    }

    /// Ends all connections and runs, and forgets the status.
    pub(super) fn reset(self: &Arc<Self>) {
        self.handle_output(Output::Deposed);
        self.shared.lock().status = None;
        *self.catalog.lock() = Catalog::default();
        self.node.metrics.leading.with_label_values(&[&self.name]).set(0);
    }

    pub(super) fn reset_after_panic(self: &Arc<Self>) {
        self.reset();
        let message = "it was restarted after a panic: see the primary's log, and report this bug";
        self.shared.lock().last_error = Some((Instant::now(), message.to_owned()));
    }

    pub(super) fn handle_output(self: &Arc<Self>, output: Output) {
        let metrics = &self.node.metrics;
        let mut shared = self.shared.lock();
        match output {
            Output::Send(id, answer) => {
                if shared.peers.get_mut(&id).is_some_and(|peer| !peer.send(answer)) {
                    tracing::warn!(domain = self.name, "an edge does not read its answers, and is disconnected");
                    shared.peers.remove(&id);
                }
            }
            Output::Broadcast(answer) => shared.peers.retain(|_, peer| !peer.is_welcomed || peer.send(answer.clone())),
            Output::Close(id) => drop(shared.peers.remove(&id)),
            Output::Deposed => {
                shared.peers.clear();
                std::mem::take(&mut shared.runs).values().for_each(|run| self.functions.cancel(run));
            }
            Output::Run(job) => self.run(&mut shared, job),
            Output::Cancel(id) => shared.runs.remove(&id).iter().for_each(|run| self.functions.cancel(run)),
            Output::Status(status) => {
                self.record_status(shared.is_leading(), &status);
                shared.status = Some(status);
            }
            Output::Notice(Notice::Trouble(message)) => {
                metrics.event(&self.name, "trouble");
                if shared.last_error.as_ref().is_none_or(|(since, _)| since.elapsed() >= WARNING_INTERVAL) {
                    tokio::spawn(self.clone().warn_unless_deleted(message.clone()));
                    shared.last_error = Some((Instant::now(), message));
                }
            }
            Output::Notice(Notice::Differs(_)) => self.functions.report_mismatch(None),
            Output::Notice(Notice::Done) => metrics.event(&self.name, "intent_done"),
            Output::Notice(Notice::Finished) => metrics.event(&self.name, "intent_finished"),
            Output::Notice(Notice::Again) => metrics.event(&self.name, "rejoined"),
            Output::Notice(Notice::Checkpoint) => metrics.event(&self.name, "checkpoint"),
        }
    }

    /// Another primary may delete the domain's colors before this one has read the deletion. The errors that follow are
    /// expected.
    async fn warn_unless_deleted(self: Arc<Self>, warning: String) {
        let Some(registry) = self.registry.upgrade() else { return };
        _ = tokio::time::timeout(DELETION_CHECK_TIMEOUT, registry.refresh()).await;
        if !registry.is_deleted(&self) {
            tracing::warn!(domain = self.name, "{warning}");
        }
    }

    fn run(self: &Arc<Self>, shared: &mut Shared, Job { id, input, snapshot, is_finish }: Job) {
        if input.is_system() {
            let mut exports = shared.peers.values_mut().filter_map(|peer| peer.export.as_mut());
            if let Some((_, data)) = exports.find(|(exec, _)| *exec == id.exec()) {
                *data = Some(snapshot.data.clone());
            }
        }
        let cancel = shared.runs.entry(id).or_default().clone();
        let domain = self.clone();
        let function = input.function.clone();
        let task = Task { input, data: Some(snapshot.data.clone()), source: Box::new(snapshot), is_finish, cancel };
        self.functions.spawn(task, move |outcome, lines| {
            if domain.shared.lock().runs.remove(&id).is_some() && outcome.reply().is_some() {
                domain.functions.log(&function, &lines);
            }
            _ = domain.events.blocking_send(Event::Ran(id, outcome));
        });
    }

    fn record_status(&self, was_leading: bool, now: &Status) {
        if was_leading != now.is_leading {
            let role = if now.is_leading { "leads" } else { "stands by" };
            tracing::info!(domain = self.name, color = now.home.color, "this primary {role}");
        }
        let Metrics { leading, data_bytes, intents, waiting, .. } = &*self.node.metrics;
        for (gauge, value) in
            [(leading, now.is_leading.into()), (data_bytes, now.bytes), (intents, now.intents), (waiting, now.calls)]
        {
            gauge.with_label_values(&[&self.name]).set(value as i64);
        }
    }
}
