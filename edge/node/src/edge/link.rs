//! One domain at an edge: the protocol's [`Edge`], the runs of its calls, and their users.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flexlog_edge::edge::{Config, End, Output};
use flexlog_edge::message::Answer;
use flexlog_edge::run::{Outcome, Source};
use flexlog_edge::system::{CODE, Code, SystemCall};
use flexlog_edge::{CallId, Edge, Input, Key, Keys, Versioned, Versions};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::connection::{self, Route};
use crate::metrics::Metrics;
use crate::net::ToPrimary;
use crate::outbox::Outbox;
use crate::wasm::{Cancel, Functions, Task};

const TICK: Duration = Duration::from_millis(100);

pub(crate) struct Link {
    pub(super) domain: String,
    start: Instant,
    /// `None` for a command, which has all its calls run by the primary.
    node: Option<(Arc<Functions>, Arc<Metrics>)>,
    is_fetching: AtomicBool,
    inner: Mutex<Inner>,
}

struct Inner {
    edge: Edge,
    users: BTreeMap<CallId, User>,
    outbox: Option<Outbox<ToPrimary>>,
    /// Why there is no leader.
    trouble: Option<String>,
}

struct User {
    answer: oneshot::Sender<(End, Vec<String>)>,
    /// While the run goes on.
    run: Option<Cancel>,
    lines: Vec<String>,
}

impl Link {
    pub(crate) fn start(domain: &str, route: Route, node: Option<(Arc<Functions>, Arc<Metrics>)>) -> Arc<Self> {
        let inner = Inner { edge: Edge::new(Config::default()), users: BTreeMap::new(), outbox: None, trouble: None };
        let (domain, start, is_fetching) = (domain.to_owned(), Instant::now(), AtomicBool::new(false));
        let link = Arc::new(Self { domain, start, node, is_fetching, inner: Mutex::new(inner) });
        tokio::spawn(connection::keep(link.clone(), route));
        tokio::spawn(link.clone().keep_time());
        link
    }

    pub(crate) fn trouble(&self) -> Option<String> {
        self.inner.lock().trouble.clone()
    }

    pub(super) fn resize_cache(&self, bytes: usize) {
        self.inner.lock().edge.resize_cache(bytes);
    }

    pub(super) fn label<'a>(&self, function: &'a str) -> &'a str {
        self.node.as_ref().map_or(function, |(functions, _)| functions.label(function))
    }

    /// Runs a function of the domain's module. The call goes on if this is dropped.
    pub(super) async fn call(self: &Arc<Self>, input: Input) -> End {
        let Some((functions, _)) = &self.node else { return self.call_primary(input).await };
        let (id, cancel) = (CallId(rand::random()), Cancel::default());
        let (is_begun, answer) = self.begin(id, &input, Some(cancel.clone()));
        let (function, link) = (input.function.clone(), self.clone());
        if is_begun {
            let task = Task { input, source: Box::new(Cached(self.clone(), id)), data: None, is_finish: false, cancel };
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

    /// Has the primary run a call.
    pub(crate) async fn call_primary(&self, input: Input) -> End {
        let id = CallId(rand::random());
        let (_, answer) = self.begin(id, &input, None);
        self.ended(id, Outcome::incomplete(), Vec::new());
        answer.await.map_or(End::Unknown, |(end, _)| end)
    }

    fn begin(&self, id: CallId, input: &Input, run: Option<Cancel>) -> (bool, oneshot::Receiver<(End, Vec<String>)>) {
        let (answer, answered) = oneshot::channel();
        let is_begun = self.with(|inner| {
            inner.users.insert(id, User { answer, run, lines: Vec::new() });
            inner.edge.begin(self.start.elapsed(), id, input.clone())
        });
        (is_begun, answered)
    }

    fn ended(&self, id: CallId, outcome: Outcome, lines: Vec<String>) {
        self.with(|inner| {
            if let Some(user) = inner.users.get_mut(&id) {
                (user.run, user.lines) = (None, lines);
            }
            inner.edge.ended(id, outcome);
        });
    }

    /// Fetches and compiles the module in the background, if that is not done. Until then calls run at the primary.
    fn fetch_module(self: &Arc<Self>, functions: &Arc<Functions>) {
        let code = self.inner.lock().edge.cached(&CODE.into()).and_then(|held| held.value);
        let Some(code) = code.and_then(|code| postcard::from_bytes::<Code>(&code).ok()) else { return };
        if functions.is_compiled(&code) || self.is_fetching.swap(true, Ordering::SeqCst) {
            return;
        }
        let (link, functions) = (self.clone(), functions.clone());
        tokio::spawn(async move {
            let parts = code.parts().map(|key| link.call_primary(SystemCall::Get(key).input()));
            let parts = futures::future::join_all(parts).await.into_iter();
            // Where a part is missing another module is deployed, and the next call tells which.
            if let Some(module) =
                code.join(parts.filter_map(|end| if let End::Ran(part) = end { Some(part.body) } else { None }))
            {
                _ = tokio::task::spawn_blocking(move || functions.compile(&code, &module)).await;
            }
            link.is_fetching.store(false, Ordering::SeqCst);
        });
    }

    pub(super) fn connected(&self, outbox: Outbox<ToPrimary>) {
        self.inner.lock().outbox = Some(outbox);
    }

    pub(super) fn received(&self, answers: Vec<Answer>) {
        if let Some((functions, _)) =
            self.node.as_ref().filter(|_| answers.iter().any(|answer| matches!(answer, Answer::Differs(_))))
        {
            functions.differs(None);
        }
        self.with(|inner| {
            answers.into_iter().for_each(|answer| inner.edge.received(answer));
            if inner.edge.is_connected() && inner.trouble.take().is_some() && self.node.is_some() {
                tracing::info!(domain = self.domain, "a leader is reached");
            }
        });
    }

    pub(super) fn disconnected(&self, why: String) {
        let mut inner = self.inner.lock();
        inner.edge.disconnected();
        inner.outbox = None;
        if inner.trouble.is_none() && self.node.is_some() {
            tracing::warn!(domain = self.domain, "no leader: {why}");
        }
        inner.trouble = Some(why);
    }

    async fn keep_time(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK).await;
            let (is_connected, bytes) = self.with(|Inner { edge, .. }| {
                edge.tick(self.start.elapsed());
                (edge.is_connected(), edge.cache_bytes())
            });
            if let Some((_, metrics)) = &self.node {
                metrics.connected.with_label_values(&[&self.domain]).set(is_connected.into());
                metrics.cache_bytes.with_label_values(&[&self.domain]).set(bytes as i64);
            }
        }
    }

    /// Tells the protocol something, and does what follows.
    fn with<T>(&self, tell: impl FnOnce(&mut Inner) -> T) -> T {
        let inner = &mut *self.inner.lock();
        let told = tell(inner);
        for output in inner.edge.outputs() {
            match output {
                Output::Send(request) => {
                    let bytes = request.bytes();
                    // Without its outbox the connection ends, and the next one sends all again.
                    inner.outbox.take_if(|outbox| !outbox.push(ToPrimary::Request(request), bytes));
                }
                Output::End(id, end) => {
                    let Some(User { answer, run, lines }) = inner.users.remove(&id) else { continue };
                    if let (Some(run), Some((functions, _))) = (run, &self.node) {
                        functions.cancel(&run);
                    }
                    _ = answer.send((end, lines));
                }
            }
        }
        told
    }
}

/// The cache, for one call's run.
struct Cached(Arc<Link>, CallId);

impl Source for Cached {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        self.0.inner.lock().edge.cached(key)
    }

    fn declare(&mut self, reads: &Versions, keys: &Keys) -> bool {
        self.0.with(|inner| inner.edge.declared(self.1, reads, keys))
    }
}
