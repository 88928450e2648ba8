//! The compiled modules of one domain on this node, and the compilations in progress.

use std::sync::Arc;
use std::time::Duration;

use flexlog_edge::system::Code;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::engine::{Engine, Module};
use crate::metrics::Metrics;
use crate::panics::Supervisor;

/// The number of compiled modules that a domain caches. Open intents and rollbacks need earlier ones.
const CAPACITY: usize = 4;
/// A failure may be transient. It is remembered for this time, or for ten times its duration if that is longer.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The error continues a sentence that begins with "the module".
pub(crate) type Compiled = Result<Arc<Module>, String>;

struct Finished {
    result: Compiled,
    retry_at: Instant,
}

/// A compilation that is waiting, running or finished.
#[derive(Clone)]
pub(crate) struct Compilation(watch::Receiver<Option<Finished>>);

impl Compilation {
    /// `None` until it has finished.
    pub(crate) fn result(&self) -> Option<Compiled> {
        self.0.borrow().as_ref().map(|finished| finished.result.clone())
    }

    pub(crate) async fn finished(mut self) -> Compiled {
        // The sender is dropped early only when the process stops.
        _ = self.0.wait_for(Option::is_some).await;
        self.result().unwrap_or_else(|| Err("was not compiled, since the node is stopping: try again".to_owned()))
    }

    fn is_due_for_retry(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|finished| finished.result.is_err() && finished.retry_at <= Instant::now())
    }
}

#[derive(Default)]
struct Cache {
    /// By hash, with the most recently used last.
    entries: Vec<([u8; 32], Compilation)>,
    /// The deployed module, which is never evicted.
    live: Option<[u8; 32]>,
}

impl Cache {
    fn get(&mut self, code: &Code) -> Option<Compilation> {
        let index = self.entries.iter().position(|(hash, _)| *hash == code.hash)?;
        let (hash, compilation) = self.entries.remove(index);
        if compilation.is_due_for_retry() {
            return None;
        }
        self.entries.push((hash, compilation.clone()));
        Some(compilation)
    }

    fn insert(&mut self, code: &Code, compilation: Compilation) {
        if self.entries.len() == CAPACITY
            && let Some(oldest) = self.entries.iter().position(|(hash, _)| Some(*hash) != self.live)
        {
            self.entries.remove(oldest);
        }
        self.entries.push((code.hash, compilation));
    }
}

pub(crate) struct Modules {
    domain: String,
    engine: Arc<Engine>,
    metrics: Arc<Metrics>,
    cache: Mutex<Cache>,
    /// A domain compiles one module at a time, so that it cannot occupy all of the node's compilers.
    compile_lock: tokio::sync::Mutex<()>,
    /// Calls wait for the live module, so it does not queue behind the others.
    live_compile_lock: tokio::sync::Mutex<()>,
}

impl Modules {
    pub(super) fn new(domain: &str, engine: Arc<Engine>, metrics: Arc<Metrics>) -> Arc<Self> {
        let (cache, compile_lock, live_compile_lock) = Default::default();
        Arc::new(Self { domain: domain.to_owned(), engine, metrics, cache, compile_lock, live_compile_lock })
    }

    /// The compilation of a module, unless it must be started.
    pub(crate) fn get(&self, code: &Code) -> Option<Compilation> {
        self.cache.lock().get(code)
    }

    /// The last compilation of a module, even if it has failed and is due for a retry.
    pub(crate) fn peek(&self, code: &Code) -> Option<Compilation> {
        self.cache.lock().entries.iter().find(|(hash, _)| *hash == code.hash).map(|(_, entry)| entry.clone())
    }

    pub(crate) fn set_live(&self, code: Option<&Code>) {
        self.cache.lock().live = code.map(|code| code.hash);
    }

    pub(super) fn has_function(&self, function: &str) -> bool {
        let cache = self.cache.lock();
        cache.entries.iter().filter_map(|(_, entry)| entry.result()?.ok()).any(|module| module.has(function))
    }

    /// Starts compiling a module in the background, unless that has been done. `None` if `read` does not find it.
    pub(crate) fn compile(
        self: &Arc<Self>,
        code: &Code,
        read: impl FnOnce() -> Option<Vec<u8>>,
    ) -> Option<Compilation> {
        let mut cache = self.cache.lock();
        if let Some(known) = cache.get(code) {
            return Some(known);
        }
        let bytes = read()?;
        let (sender, receiver) = watch::channel(None);
        cache.insert(code, Compilation(receiver.clone()));
        let this = self.clone();
        let code = *code;
        let is_live = cache.live == Some(code.hash);
        tokio::spawn(async move {
            let compile_lock = if is_live { &this.live_compile_lock } else { &this.compile_lock };
            let _guard = tokio::select! {
                compile_lock = compile_lock.lock() => compile_lock,
                // It was evicted, and nobody waits for it.
                () = sender.closed() => return,
            };
            sender.send_replace(Some(this.compile_now(&code, bytes).await));
        });
        Some(Compilation(receiver))
    }

    async fn compile_now(&self, code: &Code, bytes: Vec<u8>) -> Finished {
        let started = Instant::now();
        let supervisor = Supervisor::new(&self.domain, Some(self.metrics.clone()));
        let result = supervisor.catch_async(self.engine.compile(bytes)).await;
        let result = result.unwrap_or_else(|| Err("was not compiled because of a bug: see the node's log".to_owned()));
        let domain = &self.domain;
        let module = code.name();
        let elapsed = started.elapsed();
        match &result {
            Ok(_) => tracing::info!(domain, module, ?elapsed, "compiled a module"),
            Err(why) => tracing::warn!(domain, module, "the module {why}"),
        }
        self.metrics.event(domain, if result.is_ok() { "compiled" } else { "compile_failed" });
        Finished { result: result.map(Arc::new), retry_at: Instant::now() + RETRY_AFTER.max(10 * elapsed) }
    }
}
