//! Running a domain's functions: a fresh instance for each run, on a thread, with nothing but its input and its data to go by.

pub(crate) mod abi;
mod engine;
mod host;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use flexlog_edge::run::{self, Outcome, Source, Stop};
use flexlog_edge::system::Code;
use flexlog_edge::{Data, Input, Key, Keys, Versioned, Versions};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) use self::engine::{EDGE_STACK_BYTES, Engine, Module, RUNS, THREAD_STACK_BYTES, is_function_name};
use self::host::AnySource;
use crate::metrics::Metrics;

/// A run that finds no room in this time does not begin.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// Compiled modules that a domain keeps: intents may need earlier ones.
const MODULES: usize = 4;
/// The label of a function that no module here has. Users must not be able to make labels up.
const OTHER: &str = "-";

#[derive(Args, Clone)]
pub(crate) struct RunArgs {
    /// How many functions of one domain run at once; more wait.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=RUNS as i64))]
    runs: u16,
    /// Let modules import `edge1_bench::pause`, which stands for work in measurements, and `edge1_bench::chance`, with which
    /// tests make runs differ.
    #[arg(long, hide = true)]
    pub(crate) allow_pause: bool,
    /// Set by `dev`.
    #[arg(skip)]
    pub(crate) runs_twice: bool,
}

/// Ends a run that is of no use any more.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cancel(Arc<AtomicBool>);

impl Cancel {
    fn is_set(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// What a run is given.
pub(crate) struct Task {
    pub(crate) input: Input,
    pub(crate) source: Box<dyn Source + Send>,
    /// Where the module is found if it is not compiled yet.
    pub(crate) data: Option<Data>,
    /// It finishes an intent, whose user may have been answered.
    pub(crate) is_finish: bool,
    pub(crate) cancel: Cancel,
}

type Slot = Arc<OnceLock<Result<Module, String>>>;

/// The functions of one domain on this node.
pub(crate) struct Functions {
    domain: String,
    engine: Arc<Engine>,
    /// By hash, the one that was used last at the end.
    modules: Mutex<Vec<([u8; 32], Slot)>>,
    room: Arc<Semaphore>,
    finish_room: Arc<Semaphore>,
    runs_twice: bool,
    metrics: Arc<Metrics>,
}

impl Functions {
    pub(crate) fn new(domain: &str, engine: Arc<Engine>, args: &RunArgs, metrics: Arc<Metrics>) -> Arc<Self> {
        let [room, finish_room] = [(); 2].map(|()| Arc::new(Semaphore::new(args.runs.into())));
        let (domain, runs_twice) = (domain.to_owned(), args.runs_twice);
        Arc::new(Self { domain, engine, modules: Mutex::default(), room, finish_room, runs_twice, metrics })
    }

    pub(crate) fn cancel(&self, run: &Cancel) {
        run.0.store(true, Ordering::SeqCst);
        self.engine.interrupt();
    }

    pub(crate) fn is_compiled(&self, code: &Code) -> bool {
        self.slot(code).get().is_some()
    }

    /// Takes its time.
    pub(crate) fn compile(&self, code: &Code, module: &[u8]) {
        if let Err(why) = self.slot(code).get_or_init(|| self.engine.compile(module)) {
            tracing::warn!(domain = self.domain, "the module {why}");
        }
    }

    /// The name of a function, for metrics.
    pub(crate) fn label<'a>(&self, function: &'a str) -> &'a str {
        let modules = self.modules.lock();
        let mut modules = modules.iter().filter_map(|(_, slot)| slot.get()?.as_ref().ok());
        if modules.any(|module| module.has(function)) { function } else { OTHER }
    }

    fn slot(&self, code: &Code) -> Slot {
        let mut modules = self.modules.lock();
        let known = modules.iter().position(|(hash, _)| *hash == code.hash);
        let slot = known.map_or_else(Slot::default, |at| modules.remove(at).1);
        if modules.len() == MODULES {
            modules.remove(0);
        }
        modules.push((code.hash, slot.clone()));
        slot
    }

    /// Runs a call once there is room, and hands `ended` its outcome and its log lines on the run's thread.
    pub(crate) fn spawn(self: &Arc<Self>, task: Task, ended: impl FnOnce(Outcome, Vec<String>) + Send + 'static) {
        let this = self.clone();
        tokio::spawn(async move {
            let Ok(room) = tokio::time::timeout(QUEUE_TIMEOUT, this.room(&task.input, task.is_finish)).await else {
                return drop(tokio::task::spawn_blocking(move || ended(Outcome::incomplete(), Vec::new())));
            };
            tokio::task::spawn_blocking(move || {
                let (input, data, is_finish) = (task.input.clone(), task.data.clone(), task.is_finish);
                let (outcome, lines) = this.run(task);
                let first = (this.runs_twice && outcome.reply().is_some()).then(|| outcome.clone());
                ended(outcome, lines);
                if let Some(first) = first {
                    let source = Box::new(Replay(first.reads.clone()));
                    let task = Task { input: input.clone(), source, data, is_finish, cancel: Cancel::default() };
                    if this.run(task).0 != first {
                        this.differs(Some(&input.function));
                    }
                }
                drop(room);
            });
        });
    }

    /// Functions that run away keep neither the system's calls nor the ends of intents waiting.
    async fn room(&self, input: &Input, is_finish: bool) -> Option<[OwnedSemaphorePermit; 2]> {
        if input.is_system() {
            return None;
        }
        let own = if is_finish { &self.finish_room } else { &self.room };
        Some([own.clone().acquire_owned().await.ok()?, self.engine.room().await?])
    }

    pub(crate) fn differs(&self, function: Option<&str>) {
        self.metrics.event(&self.domain, "differs");
        let next = "run one release on all nodes, and report the module";
        tracing::error!(domain = self.domain, function, "two runs on the same data gave different results: {next}");
    }

    /// Writes what a run has logged. A function's text is quoted, so it cannot pass for other lines.
    pub(crate) fn log(&self, function: &str, lines: &[String]) {
        for line in lines {
            tracing::info!(target: "function", domain = self.domain, function, line);
        }
    }

    fn run(&self, Task { input, source, data, is_finish, cancel }: Task) -> (Outcome, Vec<String>) {
        let mut lines = Vec::new();
        let outcome = run::execute(AnySource(source), &input, |run, code| {
            let slot = self.slot(code);
            let compile = |data: &Data| match code.module(data) {
                Some(module) => self.engine.compile(&module),
                None => Err("lacks parts".to_owned()),
            };
            let module = match data.as_ref().map_or_else(|| slot.get(), |data| Some(slot.get_or_init(|| compile(data))))
            {
                Some(Ok(module)) if !cancel.is_set() => module,
                Some(Err(why)) if data.is_some() => {
                    // The cause may pass, such as want of memory, and must not undo what a user was told.
                    tracing::error!(domain = self.domain, "the module {why}");
                    self.modules.lock().retain(|(hash, _)| *hash != code.hash);
                    let failed = Stop::trap(format_args!("has a module that {why}"));
                    return (run, Err(if is_finish { Stop::Incomplete } else { failed }));
                }
                _ => return (run, Err(Stop::Incomplete)),
            };
            let ended = host::call(module, run, &input, code.fuel.saturating_mul(1 + u64::from(is_finish)), cancel);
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

/// What a run has read, for a second one.
struct Replay(BTreeMap<Key, Versioned>);

impl Source for Replay {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        self.0.get(key).cloned()
    }

    fn declare(&mut self, _: &Versions, _: &Keys) -> bool {
        true
    }
}
