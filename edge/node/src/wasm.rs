//! Runs a domain's functions. Each run has a fresh instance and a thread, and sees only its input and its data.

mod abi;
mod check;
mod compiler;
mod engine;
mod host;
mod modules;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use flexlog_edge::run::{self, Outcome, Source, Stop};
use flexlog_edge::system::Code;
use flexlog_edge::{Data, Input, Key, Keys, Versioned, Versions};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) use self::check::{check, too_large};
use self::compiler::CompilerArgs;
pub(crate) use self::compiler::{ChildArgs, Compiler, run_child};
use self::engine::{EDGE_STACK_BYTES, EngineConfig, Slot};
pub(crate) use self::engine::{Engine, MAX_RUNS, THREAD_STACK_BYTES, is_function_name};
use self::host::AnySource;
use self::modules::Compiled;
pub(crate) use self::modules::{Compilation, Modules};
use crate::Result;
use crate::metrics::Metrics;
use crate::panics::{self, Supervisor};

/// A run that gets no slot in this time does not start.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// The metrics label of a function that no module here has. Users must not be able to invent labels.
const OTHER: &str = "-";

#[derive(Args, Clone)]
pub(crate) struct RunArgs {
    /// How many functions of one domain run at once; more wait.
    #[arg(long, value_name = "N", default_value_t = 64,
          value_parser = clap::value_parser!(u16).range(1..=MAX_RUNS as i64))]
    runs: u16,
    /// How many functions of all domains run at once. Each reserves 4 GiB of address space at the start, or 72 MiB if
    /// that is not available [default: 1024, of which only --runs and half as many again are reserved at the start].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_RUNS as i64))]
    total_runs: Option<u16>,
    #[command(flatten)]
    compiler: CompilerArgs,
    /// Let modules import `edge1_bench::pause`, which simulates work in measurements, and `edge1_bench::chance`, with
    /// which tests make runs differ.
    #[arg(long, hide = true)]
    pub(crate) allow_pause: bool,
    /// Set by `dev`.
    #[arg(skip)]
    pub(crate) runs_twice: bool,
}

impl RunArgs {
    pub(crate) fn compiler(&self) -> Arc<Compiler> {
        Compiler::new(&self.compiler)
    }

    pub(crate) fn edge_engine(&self, compiler: Arc<Compiler>) -> Result<Arc<Engine>> {
        self.engine(EDGE_STACK_BYTES, compiler)
    }

    pub(crate) fn primary_engine(&self, compiler: Arc<Compiler>) -> Result<Arc<Engine>> {
        self.engine(2 * EDGE_STACK_BYTES, compiler)
    }

    fn engine(&self, stack_bytes: usize, compiler: Arc<Compiler>) -> Result<Arc<Engine>> {
        // The surplus keeps one busy domain from blocking the others.
        let pooled = self.total_runs.unwrap_or(self.runs + (self.runs / 2).max(4));
        let pooled_runs = MAX_RUNS.min(pooled.into());
        let may_overflow = self.total_runs.is_none();
        Engine::new(&EngineConfig { pooled_runs, may_overflow, stack_bytes, allow_pause: self.allow_pause }, compiler)
    }
}

/// Stops a run whose result is no longer needed.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cancel(Arc<AtomicBool>);

impl Cancel {
    fn is_set(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// The description of one run.
pub(crate) struct Task {
    pub(crate) input: Input,
    pub(crate) source: Box<dyn Source + Send>,
    /// At a primary: the snapshot, from which the module is compiled if necessary.
    pub(crate) data: Option<Data>,
    /// Whether the run finishes an intent, whose user may have been answered.
    pub(crate) is_finish: bool,
    pub(crate) cancel: Cancel,
}

/// The permits of a run: one of its domain's slots, and one of the node's. A system call has neither.
#[derive(Default)]
struct Permits {
    _domain: Option<OwnedSemaphorePermit>,
    node: Option<Slot>,
}

/// The functions of one domain on this node.
pub(crate) struct Functions {
    domain: String,
    engine: Arc<Engine>,
    pub(crate) modules: Arc<Modules>,
    call_slots: Arc<Semaphore>,
    finish_slots: Arc<Semaphore>,
    /// The key for the random bits of calls that bring none. It never leaves this process.
    secret: [u8; 32],
    runs_twice: bool,
    metrics: Arc<Metrics>,
    supervisor: Supervisor,
}

impl Functions {
    pub(crate) fn new(domain: &str, engine: Arc<Engine>, args: &RunArgs, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self {
            domain: domain.to_owned(),
            modules: Modules::new(domain, engine.clone(), metrics.clone()),
            engine,
            call_slots: Arc::new(Semaphore::new(args.runs.into())),
            finish_slots: Arc::new(Semaphore::new(args.runs.into())),
            secret: rand::random(),
            runs_twice: args.runs_twice,
            supervisor: Supervisor::new(domain, Some(metrics.clone())),
            metrics,
        })
    }

    pub(crate) fn cancel(&self, run: &Cancel) {
        run.0.store(true, Ordering::SeqCst);
        self.engine.interrupt();
    }

    /// The name of a function, for metrics.
    pub(crate) fn label<'a>(&self, function: &'a str) -> &'a str {
        if self.modules.has_function(function) { function } else { OTHER }
    }

    /// Runs a call once it has a slot, and passes its outcome and its log lines to `ended`, on the run's thread. A run
    /// that cannot start, or panics, is incomplete.
    pub(crate) fn spawn(self: &Arc<Self>, task: Task, ended: impl FnOnce(Outcome, Vec<String>) + Send + 'static) {
        let this = self.clone();
        tokio::spawn(async move {
            let admission = this.admit(&task.input, task.data.as_ref(), task.is_finish);
            let permits = this.supervisor.catch_async(admission).await.flatten();
            tokio::task::spawn_blocking(move || {
                let Some(permits) = permits else { return ended(Outcome::incomplete(), Vec::new()) };
                let slot = permits.node.as_ref();
                let input = task.input.clone();
                let data = task.data.clone();
                let is_finish = task.is_finish;
                let (outcome, lines) = this.run_supervised(task, slot);
                let first = (this.runs_twice && outcome.reply().is_some()).then(|| outcome.clone());
                ended(outcome, lines);
                if let Some(first) = first {
                    let source = Box::new(Replay(first.reads.clone()));
                    let task = Task { input: input.clone(), source, data, is_finish, cancel: Cancel::default() };
                    if this.run_supervised(task, slot).0 != first {
                        this.report_mismatch(Some(&input.function));
                    }
                }
                drop(permits);
            });
        });
    }

    /// Waits for the module, and only then for a slot, which other domains could use meanwhile. System calls need
    /// neither, and intents have their own slots, so runaway functions delay neither of them. `None` after a timeout.
    async fn admit(&self, input: &Input, data: Option<&Data>, is_finish: bool) -> Option<Permits> {
        if input.is_system() {
            return Some(Permits::default());
        }
        if let Some(data) = data
            && let Some(code) = Code::in_data(data)
            && let Some(compilation) = self.modules.compile(&code, || code.module(data))
        {
            // The run reports a failure.
            _ = compilation.finished().await;
        }
        let own = if is_finish { &self.finish_slots } else { &self.call_slots };
        let acquire = async {
            let domain = own.clone().acquire_owned().await.ok()?;
            Some(Permits { _domain: Some(domain), node: Some(self.engine.slot().await?) })
        };
        tokio::time::timeout(QUEUE_TIMEOUT, acquire).await.ok()?
    }

    pub(crate) fn report_mismatch(&self, function: Option<&str>) {
        self.metrics.event(&self.domain, "differs");
        let next = "run one release on all nodes, and report the module";
        tracing::error!(domain = self.domain, function, "two runs on the same data gave different results: {next}");
    }

    /// Logs the lines of a run. A function's text is quoted, so it cannot pass for other lines.
    pub(crate) fn log(&self, function: &str, lines: &[String]) {
        for line in lines {
            tracing::info!(target: "function", domain = self.domain, function, line);
        }
    }

    /// A primary waits for a module. An edge gets `None` unless it is compiled, and leaves the call to the primary.
    fn module(&self, code: &Code, data: Option<&Data>) -> Option<Compiled> {
        let Some(data) = data else { return self.modules.get(code)?.result().filter(Result::is_ok) };
        let Some(compilation) = self.modules.compile(code, || code.module(data)) else {
            return Some(Err("lacks parts: deploy it again".to_owned()));
        };
        Some(compilation.result().unwrap_or_else(|| Handle::current().block_on(compilation.finished())))
    }

    fn run_supervised(&self, task: Task, slot: Option<&Slot>) -> (Outcome, Vec<String>) {
        self.supervisor.catch(|| self.run(task, slot)).unwrap_or_else(|| (Outcome::incomplete(), Vec::new()))
    }

    fn run(
        &self,
        Task { input, source, data, is_finish, cancel }: Task,
        slot: Option<&Slot>,
    ) -> (Outcome, Vec<String>) {
        panics::inject("run", &input.function);
        let mut lines = Vec::new();
        let outcome = run::execute(AnySource(source), &input, |run, code| {
            let module = match self.module(code, data.as_ref()) {
                Some(Ok(module)) if !cancel.is_set() => module,
                // The cause may be transient, and must not undo an intent whose user was answered.
                Some(Err(why)) if !is_finish => return (run, Err(Stop::trap(format_args!("has a module that {why}")))),
                _ => return (run, Err(Stop::Incomplete)),
            };
            let Some(linked) = slot.and_then(|slot| self.engine.linked(&module, slot)) else {
                return (run, Err(Stop::Incomplete));
            };
            let fuel = code.fuel.saturating_mul(1 + u64::from(is_finish));
            let ended = host::call(&module, &linked, run, &input, &self.secret, fuel, cancel);
            let function = if module.has(&input.function) { &input.function } else { OTHER };
            let end = match &ended.end {
                Ok(_) => "replied",
                Err(Stop::Failed(_)) => "failed",
                Err(Stop::Incomplete) => "stopped",
            };
            self.metrics.runs.with_label_values(&[&self.domain, function, end]).inc();
            self.metrics.fuel.with_label_values(&[&self.domain, function]).inc_by(ended.fuel);
            lines = ended.lines;
            (ended.run, ended.end)
        });
        (outcome, lines)
    }
}

/// The reads of a run, as the source of a second one.
struct Replay(BTreeMap<Key, Versioned>);

impl Source for Replay {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        self.0.get(key).cloned()
    }

    fn declare(&mut self, _: &Versions, _: &Keys) -> bool {
        true
    }
}
