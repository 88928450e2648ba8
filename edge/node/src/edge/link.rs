//! One domain at an edge or in a command: the protocol's [`Edge`], the runs of its calls, and their callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flexlog_edge::edge::{Config, End, Output};
use flexlog_edge::message::{Answer, Request};
use flexlog_edge::run::{Outcome, Source};
use flexlog_edge::system::{CODE, Code, SystemCall};
use flexlog_edge::{CallId, Edge, Input, Key, Keys, Versioned, Versions};
use flexlog_service::freeze::Receipt;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use super::connection::{self, Primaries};
use crate::metrics::Metrics;
use crate::net::ToPrimary;
use crate::outbox::Outbox;
use crate::panics::{self, Supervisor};
use crate::wasm::{Cancel, Functions, Task};

const TICK: Duration = Duration::from_millis(100);
/// The time for a closing link's last messages to reach the primary.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Link {
    pub(super) domain: String,
    start: Instant,
    /// `None` in a command, whose calls all run at the primary.
    local: Option<Local>,
    supervisor: Supervisor,
    phase: watch::Sender<Phase>,
    /// Restarts the connection after a panic has reset the protocol's state.
    was_reset: Notify,
    /// Held while a module is fetched.
    fetching: Arc<tokio::sync::Mutex<()>>,
    inner: Mutex<Inner>,
}

/// The resources with which an edge runs calls itself.
struct Local {
    functions: Arc<Functions>,
    metrics: Arc<Metrics>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Open,
    /// The last messages are being sent.
    Closing,
    Stopped,
    /// Stopped, because the domain no longer exists.
    Deleted,
}

struct Inner {
    config: Config,
    edge: Edge,
    callers: BTreeMap<CallId, Caller>,
    outbox: Option<Outbox<ToPrimary>>,
    /// The primary of the current or last connection.
    address: String,
    /// The reason why there is no leader.
    last_error: Option<String>,
    /// Whether one of the listed primaries accepted its last connection, as leader or not.
    reaches_primary: bool,
}

struct Caller {
    answer: oneshot::Sender<(End, Vec<String>)>,
    /// Set while the run is in progress.
    run: Option<Cancel>,
    lines: Vec<String>,
    /// `None` unless the call is a user's request.
    receipt: Option<Receipt>,
}

impl Caller {
    /// Whether the user may have repeated the call at another edge, and made later ones.
    fn may_have_left(&self) -> bool {
        self.answer.is_closed() || self.receipt.as_ref().is_some_and(Receipt::is_late)
    }
}

impl Link {
    pub(super) fn for_edge(
        domain: &str,
        primaries: Primaries,
        functions: Arc<Functions>,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        Self::start(domain, primaries, Config::default(), Some(Local { functions, metrics }))
    }

    /// Its tasks run until [`Link::stop`].
    pub(crate) fn for_command(domain: &str, primaries: Primaries, call_timeout: Duration) -> Arc<Self> {
        Self::start(domain, primaries, Config { call_timeout, ..Config::default() }, None)
    }

    fn start(domain: &str, primaries: Primaries, config: Config, local: Option<Local>) -> Arc<Self> {
        let edge = Edge::new(config.clone());
        let inner = Inner {
            config,
            edge,
            callers: BTreeMap::new(),
            outbox: None,
            address: String::new(),
            last_error: None,
            reaches_primary: false,
        };
        let link = Arc::new(Self {
            domain: domain.to_owned(),
            start: Instant::now(),
            supervisor: Supervisor::new(domain, local.as_ref().map(|local| local.metrics.clone())),
            local,
            phase: watch::Sender::new(Phase::Open),
            was_reset: Notify::new(),
            fetching: Arc::default(),
            inner: Mutex::new(inner),
        });
        tokio::spawn(link.clone().run(primaries));
        link
    }

    async fn run(self: Arc<Self>, primaries: Primaries) {
        let connect = || async {
            tokio::select! {
                () = connection::maintain(&self, &primaries) => {}
                () = self.was_reset.notified() => {}
            }
        };
        let disconnect = || {
            if *self.phase.borrow() < Phase::Stopped {
                self.disconnected("the connection is restarted after a panic".to_owned());
            }
        };
        tokio::select! {
            biased;
            () = self.reaches(Phase::Stopped) => {}
            _ = self.supervisor.keep_running(connect, disconnect) => {}
            _ = self.supervisor.keep_running(|| self.run_ticker(), || {}) => {}
        }
        self.reset(&mut self.inner.lock());
    }

    async fn reaches(&self, phase: Phase) {
        // It cannot fail, since `self` owns the sender.
        _ = self.phase.subscribe().wait_for(|current| *current >= phase).await;
    }

    fn advance(&self, phase: Phase) {
        self.phase.send_modify(|current| *current = phase.max(*current));
    }

    /// Ends the link's tasks and calls at once.
    pub(crate) fn stop(&self) {
        self.advance(Phase::Stopped);
    }

    /// Waits for all calls, which end by their timeout at the latest, and then delivers their last messages.
    pub(super) async fn close(&self) {
        while !self.inner.lock().callers.is_empty() {
            tokio::time::sleep(TICK / 10).await;
        }
        self.advance(Phase::Closing);
        // Without its outbox the connection sends what is queued, and ends.
        let is_connected = self.with(|inner| inner.outbox.take().is_some() && inner.edge.is_connected());
        if is_connected {
            _ = tokio::time::timeout(CLOSE_TIMEOUT, self.reaches(Phase::Stopped)).await;
        }
        self.stop();
    }

    pub(super) fn is_closing(&self) -> bool {
        *self.phase.borrow() == Phase::Closing
    }

    pub(super) fn mark_deleted(&self) {
        tracing::info!(domain = self.domain, "the domain has been deleted");
        self.advance(Phase::Deleted);
    }

    pub(crate) fn is_deleted(&self) -> bool {
        *self.phase.borrow() == Phase::Deleted
    }

    pub(crate) async fn deleted(&self) {
        self.reaches(Phase::Deleted).await;
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.inner.lock().edge.is_connected()
    }

    /// The address of the leader, while it is connected.
    pub(crate) fn leader(&self) -> Option<String> {
        let inner = self.inner.lock();
        inner.edge.is_connected().then(|| inner.address.clone())
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        self.inner.lock().last_error.clone()
    }

    pub(super) fn reaches_primary(&self) -> bool {
        self.inner.lock().reaches_primary
    }

    pub(super) fn set_reaches_primary(&self, reaches_primary: bool) {
        self.inner.lock().reaches_primary = reaches_primary;
    }

    pub(super) fn resize_cache(&self, bytes: usize) {
        self.with(|inner| {
            inner.config.cache_bytes = bytes;
            inner.edge.resize_cache(bytes);
        });
    }

    pub(super) fn label<'a>(&self, function: &'a str) -> &'a str {
        self.local.as_ref().map_or(function, |local| local.functions.label(function))
    }

    /// Calls a function of the domain's module. If this future is dropped, only a call that was sent continues.
    pub(super) async fn call(self: &Arc<Self>, input: Input, receipt: Option<Receipt>) -> End {
        let Some(Local { functions, .. }) = &self.local else { return self.call_primary(input).await };
        let id = CallId(rand::random());
        let cancel = Cancel::default();
        let (has_begun, answer) = self.begin(id, &input, Some(cancel.clone()), receipt);
        let function = input.function.clone();
        if has_begun {
            let task = Task { input, source: Box::new(Cached(self.clone(), id)), data: None, is_finish: false, cancel };
            let link = self.clone();
            functions.spawn(task, move |outcome, lines| link.ended(id, outcome, lines));
        }
        let (end, lines) = answer.await.unwrap_or((End::Unknown, Vec::new()));
        match end {
            End::Valid(_) => functions.log(&function, &lines),
            End::Ran(_) => self.fetch_module(functions),
            End::Busy | End::NoLeader | End::Unknown => {}
        }
        end
    }

    /// Sends a call to the primary, without a run at the edge.
    pub(crate) async fn call_primary(&self, input: Input) -> End {
        let id = CallId(rand::random());
        let (_, answer) = self.begin(id, &input, None, None);
        self.ended(id, Outcome::incomplete(), Vec::new());
        answer.await.map_or(End::Unknown, |(end, _)| end)
    }

    fn begin(
        &self,
        id: CallId,
        input: &Input,
        run: Option<Cancel>,
        receipt: Option<Receipt>,
    ) -> (bool, oneshot::Receiver<(End, Vec<String>)>) {
        let (answer, answered) = oneshot::channel();
        let has_begun = self.with(|inner| {
            panics::inject("link", &input.function);
            if *self.phase.borrow() >= Phase::Stopped {
                _ = answer.send((End::NoLeader, Vec::new()));
                return false;
            }
            inner.callers.insert(id, Caller { answer, run, lines: Vec::new(), receipt });
            inner.edge.begin(self.start.elapsed(), id, input.clone())
        });
        (has_begun, answered)
    }

    fn ended(&self, id: CallId, outcome: Outcome, lines: Vec<String>) {
        self.with(|inner| {
            if let Some(caller) = inner.callers.get_mut(&id) {
                caller.run = None;
                caller.lines = lines;
            }
            inner.edge.ended(id, outcome);
        });
    }

    /// Fetches and compiles the module in the background, if necessary. Until then calls run at the primary.
    fn fetch_module(self: &Arc<Self>, functions: &Functions) {
        let code = self.with(|inner| inner.edge.cached(&CODE.into())).and_then(|cached| cached.value);
        let Some(code) = code.and_then(|code| postcard::from_bytes::<Code>(&code).ok()) else { return };
        if functions.modules.get(&code).is_some() {
            return;
        }
        let Ok(fetching) = self.fetching.clone().try_lock_owned() else { return };
        let link = self.clone();
        let modules = functions.modules.clone();
        tokio::spawn(async move {
            let requests = code.parts().map(|key| link.call_primary(SystemCall::Get(key).input()));
            let ends = futures::future::join_all(requests).await;
            let parts =
                ends.into_iter().filter_map(|end| if let End::Ran(part) = end { Some(part.body) } else { None });
            // If a part is missing, the next call tries again, perhaps with another module.
            link.supervisor.catch(|| modules.compile(&code, || code.join(parts)));
            drop(fetching);
        });
    }

    pub(super) fn connected(&self, address: &str, outbox: Outbox<ToPrimary>) {
        let mut inner = self.inner.lock();
        inner.address = address.to_owned();
        inner.outbox = Some(outbox);
    }

    pub(super) fn received(&self, answers: Vec<Answer>) {
        if let Some(local) = &self.local
            && answers.iter().any(|answer| matches!(answer, Answer::Differs(_)))
        {
            local.functions.report_mismatch(None);
        }
        self.with(|inner| {
            answers.into_iter().for_each(|answer| inner.edge.received(answer));
            if inner.edge.is_connected() && inner.last_error.take().is_some() && self.local.is_some() {
                tracing::info!(domain = self.domain, "connected to a leader");
            }
        });
    }

    pub(super) fn disconnected(&self, why: String) {
        self.with(|inner| {
            inner.edge.disconnected();
            inner.outbox = None;
            if inner.last_error.is_none() && self.local.is_some() {
                tracing::warn!(domain = self.domain, "no leader: {why}");
            }
            inner.last_error = Some(why);
        });
    }

    async fn run_ticker(&self) {
        loop {
            tokio::time::sleep(TICK).await;
            let (is_connected, bytes) = self.with(|Inner { edge, .. }| {
                edge.tick(self.start.elapsed());
                (edge.is_connected(), edge.cache_bytes())
            });
            if let Some(Local { metrics, .. }) = &self.local {
                metrics.connected.with_label_values(&[&self.domain]).set(is_connected.into());
                metrics.cache_bytes.with_label_values(&[&self.domain]).set(bytes as i64);
            }
        }
    }

    /// Takes one step of the protocol, and carries out its outputs. A panic resets the protocol's state.
    fn with<T: Default>(&self, step: impl FnOnce(&mut Inner) -> T) -> T {
        let inner = &mut *self.inner.lock();
        let result = self.supervisor.catch(|| {
            let result = step(inner);
            self.handle_outputs(inner);
            result
        });
        result.unwrap_or_else(|| {
            self.reset(inner);
            self.was_reset.notify_one();
            T::default()
        })
    }

    fn handle_outputs(&self, inner: &mut Inner) {
        let mut has_abandoned = false;
        for output in inner.edge.outputs() {
            match output {
                Output::Send(Request::Call(call))
                    if inner.callers.get(&call.exec.id).is_some_and(Caller::may_have_left) =>
                {
                    inner.edge.abandon(call.exec.id);
                    has_abandoned = true;
                }
                Output::Send(request) => {
                    let bytes = request.bytes();
                    // Without its outbox the connection ends, and the next one resends everything.
                    inner.outbox.take_if(|outbox| !outbox.push(ToPrimary::Request(request), bytes));
                }
                Output::End(id, end) => {
                    if let Some(caller) = inner.callers.remove(&id) {
                        self.answer(caller, end);
                    }
                }
            }
        }
        if has_abandoned {
            self.handle_outputs(inner);
        }
    }

    fn answer(&self, Caller { answer, run, lines, .. }: Caller, end: End) {
        if let (Some(run), Some(local)) = (run, &self.local) {
            local.functions.cancel(&run);
        }
        _ = answer.send((end, lines));
    }

    /// Forgets the cache and all calls, as a restart of the process would.
    fn reset(&self, inner: &mut Inner) {
        inner.edge = Edge::new(inner.config.clone());
        inner.outbox = None;
        std::mem::take(&mut inner.callers).into_values().for_each(|caller| self.answer(caller, End::Unknown));
    }
}

/// The cache, as the source of one call's run.
struct Cached(Arc<Link>, CallId);

impl Source for Cached {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        self.0.with(|inner| inner.edge.cached(key))
    }

    fn declare(&mut self, reads: &Versions, keys: &Keys) -> bool {
        self.0.with(|inner| inner.edge.declared(self.1, reads, keys))
    }
}
