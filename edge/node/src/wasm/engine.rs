//! The WebAssembly engine: its memory pool, and the rules that make a module behave the same on every machine.

use std::sync::Arc;

use flexlog_edge::limits::NAME_BYTES;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wasmtime::{Config, ExternType, InstancePre, Linker, PoolingAllocationConfig, WasmFeatures};

use super::compiler::{self, Compiler};
use super::host::{self, Context};
use crate::Result;

/// The most concurrent runs that a node can be configured for.
pub(crate) const MAX_RUNS: usize = 1024;
/// The stack of a function at an edge. Primaries give twice as much, since frames differ between machines.
pub(crate) const EDGE_STACK_BYTES: usize = 512 << 10;
pub(crate) const THREAD_STACK_BYTES: usize = 16 * EDGE_STACK_BYTES;
pub(super) const MEMORY_BYTES: usize = 64 << 20;
pub(super) const TABLE_ELEMENTS: usize = 20_000;
/// The prefix of the exports that are functions.
pub(super) const EXPORT: &str = "edge1:";
pub(super) const BUILD_ADVICE: &str = "build it with `cargo build --release --target wasm32-unknown-unknown`";
/// The address space that the pool must leave for the rest of the process.
const SPARE_ADDRESS_BYTES: u64 = 1 << 30;

/// The memory layout, which decides how out-of-bounds accesses are caught. Results and fuel do not depend on it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// Each run reserves every address that it can form, so accesses need no check.
    Guarded,
    /// Each run reserves only its memory, and the compiled code checks accesses.
    Compact,
}

impl Layout {
    /// The address space of one run's memory, and of the guard after it.
    fn reservation(self) -> (u64, u64) {
        match self {
            Self::Guarded => (4 << 30, 32 << 20),
            Self::Compact => (MEMORY_BYTES as u64, 64 << 10),
        }
    }

    /// The address space that this many runs and their threads need.
    fn address_bytes(self, runs: usize) -> u64 {
        let (memory, guard) = self.reservation();
        runs as u64 * (memory + guard + THREAD_STACK_BYTES as u64) + SPARE_ADDRESS_BYTES
    }

    /// The settings that compiled code depends on.
    pub(super) fn config(self) -> Config {
        let (memory, guard) = self.reservation();
        let mut config = Config::new();
        config.memory_reservation(memory).memory_guard_size(guard).memory_may_move(false);
        config.consume_fuel(true).epoch_interruption(true).cranelift_nan_canonicalization(true);
        config.wasm_features(WasmFeatures::RELAXED_SIMD | WasmFeatures::THREADS | WasmFeatures::MEMORY64, false);
        config.wasm_backtrace_max_frames(None);
        config
    }
}

pub(super) struct EngineConfig {
    /// The concurrent runs, of all domains, whose address space is reserved at the start.
    pub(super) pooled_runs: usize,
    /// Whether further runs, up to [`MAX_RUNS`] in all, reserve their own while they last.
    pub(super) may_overflow: bool,
    pub(super) stack_bytes: usize,
    pub(super) allow_pause: bool,
}

pub(crate) struct Engine {
    linker: Linker<Context>,
    /// For the runs that find the pool full. Mapping a memory for each makes them a little slower to start.
    overflow: Option<Linker<Context>>,
    layout: Layout,
    compiler: Arc<Compiler>,
    pool_slots: Arc<Semaphore>,
    all_slots: Arc<Semaphore>,
}

/// The right to run a function. The fields are dropped in order, so without overflow a free slot is one of the pool.
pub(super) struct Slot {
    pooled: Option<OwnedSemaphorePermit>,
    _any: OwnedSemaphorePermit,
}

pub(crate) struct Module {
    pub(super) linked: InstancePre<Context>,
    /// A copy for the overflow engine, made when a run first needs it.
    overflow: Mutex<Option<InstancePre<Context>>>,
    functions: Vec<String>,
}

impl Module {
    pub(crate) fn functions(&self) -> &[String] {
        &self.functions
    }

    pub(super) fn has(&self, function: &str) -> bool {
        self.functions.binary_search_by(|own| own.as_str().cmp(function)).is_ok()
    }
}

impl Engine {
    /// Reserves the address space of the pool now, so that none of its runs lacks it. Prefers the faster layout.
    pub(super) fn new(config: &EngineConfig, compiler: Arc<Compiler>) -> Result<Arc<Self>> {
        let (layout, engine) = match Self::reserve(config, Layout::Guarded) {
            Ok(engine) => (Layout::Guarded, engine),
            Err(why) => {
                let engine = Self::reserve(config, Layout::Compact).map_err(|why| {
                    format!("{why}. Lower --runs or --total-runs, or raise the limit on virtual memory (ulimit -v)")
                })?;
                tracing::warn!("{why}. Functions check their memory accesses instead: lower --runs for more speed");
                (Layout::Compact, engine)
            }
        };
        let linker = host::linker(&engine, config.allow_pause).map_err(|error| format!("{error:#}"))?;
        // Under a limit, further runs could take the address space that the rest of the process needs.
        let overflow = (config.may_overflow && getrlimit(Resource::As).current.is_none()).then(|| {
            let engine = wasmtime::Engine::new(layout.config().max_wasm_stack(config.stack_bytes))?;
            host::linker(&engine, config.allow_pause)
        });
        let overflow = overflow.transpose().map_err(|error| format!("{error:#}"))?;
        let all_runs = if overflow.is_some() { MAX_RUNS } else { config.pooled_runs };
        let [pool_slots, all_slots] = [config.pooled_runs, all_runs].map(|runs| Arc::new(Semaphore::new(runs)));
        Ok(Arc::new(Self { linker, overflow, layout, compiler, pool_slots, all_slots }))
    }

    fn reserve(
        &EngineConfig { pooled_runs: runs, stack_bytes, .. }: &EngineConfig,
        layout: Layout,
    ) -> Result<wasmtime::Engine, String> {
        let needed = layout.address_bytes(runs);
        let failed = |why| format!("cannot reserve {} MiB of address space for {runs} runs: {why}", needed >> 20);
        if let Some(limit) = getrlimit(Resource::As).current.filter(|limit| *limit < needed) {
            return Err(failed(format!("the limit is {} MiB", limit >> 20)));
        }
        let mut pool = PoolingAllocationConfig::new();
        pool.total_core_instances(runs as u32).total_memories(runs as u32).total_tables(runs as u32);
        pool.max_memory_size(MEMORY_BYTES).table_elements(TABLE_ELEMENTS).linear_memory_keep_resident(64 << 10);
        let mut config = layout.config();
        config.allocation_strategy(pool).max_wasm_stack(stack_bytes);
        wasmtime::Engine::new(&config).map_err(|error| failed(format!("{error:#}")))
    }

    /// Waits for a free slot, and takes one of the pool if there is any.
    pub(super) async fn slot(&self) -> Option<Slot> {
        let any = self.all_slots.clone().acquire_owned().await.ok()?;
        Some(Slot { pooled: self.pool_slots.clone().try_acquire_owned().ok(), _any: any })
    }

    /// The module as a run in this slot instantiates it; `None` if the machine lacks the memory.
    pub(super) fn linked(&self, module: &Module, slot: &Slot) -> Option<InstancePre<Context>> {
        let (None, Some(linker)) = (&slot.pooled, &self.overflow) else { return Some(module.linked.clone()) };
        let mut linked = module.overflow.lock();
        if linked.is_none() {
            let copy = compiler::copy_to(linker.engine(), module.linked.module());
            match copy.and_then(|copy| linker.instantiate_pre(&copy)) {
                Ok(copy) => *linked = Some(copy),
                Err(error) => tracing::error!("cannot run a function: {error:#}; give this node more memory"),
            }
        }
        linked.clone()
    }

    /// Makes all runs check whether they are cancelled.
    pub(super) fn interrupt(&self) {
        self.overflow.iter().chain([&self.linker]).for_each(|linker| linker.engine().increment_epoch());
    }

    /// Checks that a module is well-formed, without compiling it. The error is as that of [`Engine::compile`].
    pub(super) fn validate(&self, bytes: &[u8]) -> Result<(), String> {
        wasmtime::Module::validate(self.linker.engine(), bytes).map_err(|error| invalid(&format!("{error:#}")))
    }

    /// Compiles a module in a child process. The error continues a sentence that begins with "the module".
    pub(super) async fn compile(&self, bytes: Vec<u8>) -> Result<Module, String> {
        let module = self.compiler.compile(self.linker.engine(), self.layout, bytes).await?;
        let linked = self.linker.instantiate_pre(&module).map_err(|error| {
            let rule = "a function must be deterministic, so it has no clock, randomness, files or network of its own";
            format!("has an unknown import ({}): {rule}; {BUILD_ADVICE}", one_line(&format!("{error:#}")))
        })?;
        let is_function =
            |kind| matches!(kind, ExternType::Func(kind) if kind.params().len() + kind.results().len() == 0);
        let exports = module.exports().filter(|export| is_function(export.ty()));
        let names =
            exports.filter_map(|export| export.name().strip_prefix(EXPORT)).filter(|name| is_function_name(name));
        let mut functions: Vec<String> = names.map(str::to_owned).collect();
        functions.sort_unstable();
        if functions.is_empty() || !matches!(module.get_export("memory"), Some(ExternType::Memory(_))) {
            return Err("exports no function, or no memory: name its functions in `edge_fn::export!`".to_owned());
        }
        Ok(Module { linked, overflow: Mutex::default(), functions })
    }
}

/// Shortens and flattens a message, which may quote names from a module.
pub(super) fn one_line(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(1024)];
    start.split_whitespace().collect::<Vec<_>>().join(" ").replace(char::is_control, " ")
}

/// Explains wasmtime's refusal of a module.
pub(super) fn invalid(error: &str) -> String {
    let rule = format!("no threads, no relaxed SIMD, and one memory of at most {} MiB", MEMORY_BYTES >> 20);
    format!(
        "is damaged, or is not deterministic or too large ({}): it may have {rule}; {BUILD_ADVICE}",
        one_line(error)
    )
}

pub(crate) fn is_function_name(name: &str) -> bool {
    (1..=NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}
