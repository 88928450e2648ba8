//! Which modules are taken, and how they are compiled so that they do the same on every machine.

use std::sync::Arc;

use flexlog_edge::limits::{MODULE_BYTES, NAME_BYTES};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wasmtime::{Config, ExternType, InstancePre, Linker, PoolingAllocationConfig, WasmFeatures};

use super::host::{self, Context};
use crate::Result;

/// Runs at once on one node, of all domains.
pub(crate) const RUNS: usize = 1024;
/// The stack of a function at an edge. Primaries give twice as much, since frames differ between machines.
pub(crate) const EDGE_STACK_BYTES: usize = 512 << 10;
pub(crate) const THREAD_STACK_BYTES: usize = 16 * EDGE_STACK_BYTES;
pub(super) const MEMORY_BYTES: usize = 64 << 20;
pub(super) const TABLE_ELEMENTS: usize = 20_000;
/// What the exports of functions begin with.
pub(super) const EXPORT: &str = "edge1:";

pub(crate) struct Engine {
    linker: Linker<Context>,
    room: Arc<Semaphore>,
}

pub(crate) struct Module {
    pub(super) linked: InstancePre<Context>,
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
    /// One with room for so many runs at once. Their memory is reserved now, so that none fails for want of it.
    pub(crate) fn new(runs: usize, stack_bytes: usize, allow_pause: bool) -> Result<Arc<Self>> {
        let mut pool = PoolingAllocationConfig::new();
        pool.total_core_instances(runs as u32).total_memories(runs as u32).total_tables(runs as u32);
        pool.max_memory_size(MEMORY_BYTES).table_elements(TABLE_ELEMENTS).linear_memory_keep_resident(64 << 10);
        let mut config = Config::new();
        config.allocation_strategy(pool).max_wasm_stack(stack_bytes).wasm_backtrace_max_frames(None);
        config.consume_fuel(true).epoch_interruption(true).cranelift_nan_canonicalization(true);
        config.wasm_features(WasmFeatures::RELAXED_SIMD | WasmFeatures::THREADS | WasmFeatures::MEMORY64, false);
        let engine = wasmtime::Engine::new(&config).map_err(|error| {
            format!(
                "cannot reserve addresses for {runs} functions: {error:#}. Lift the limit on virtual memory (ulimit -v)"
            )
        })?;
        let linker = host::linker(&engine, allow_pause).map_err(|error| format!("{error:#}"))?;
        Ok(Arc::new(Self { linker, room: Arc::new(Semaphore::new(runs)) }))
    }

    pub(super) async fn room(&self) -> Option<OwnedSemaphorePermit> {
        self.room.clone().acquire_owned().await.ok()
    }

    /// Has all runs look whether they are cancelled.
    pub(super) fn interrupt(&self) {
        self.linker.engine().increment_epoch();
    }

    /// The error goes on a sentence about the module, and says what to do.
    pub(crate) fn compile(&self, bytes: &[u8]) -> Result<Module, String> {
        const BUILD: &str = "build it with `cargo build --release --target wasm32-unknown-unknown`";
        if bytes.len() > MODULE_BYTES {
            return Err(format!("has more than {MODULE_BYTES} bytes: {BUILD}, and with `strip = true`"));
        }
        if !bytes.starts_with(b"\0asm\x01\0\0\0") {
            return Err(format!("is not a core WebAssembly module: {BUILD}"));
        }
        let one_line = |error| {
            format!("{error:#}").split_whitespace().collect::<Vec<_>>().join(" ").replace(char::is_control, " ")
        };
        let module = wasmtime::Module::from_binary(self.linker.engine(), bytes).map_err(|error| {
            let rule = format!("no threads, no relaxed SIMD, and one memory of at most {} MiB", MEMORY_BYTES >> 20);
            format!(
                "is damaged, or is not deterministic or too large ({}): it may have {rule}; {BUILD}",
                one_line(error)
            )
        })?;
        let linked = self.linker.instantiate_pre(&module).map_err(|error| {
            let rule = "a function must be deterministic, so it has no clock, chance, files or network of its own";
            format!("imports what is not there ({}): {rule}; {BUILD}", one_line(error))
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
        Ok(Module { linked, functions })
    }
}

pub(crate) fn is_function_name(name: &str) -> bool {
    (1..=NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}
