//! Compiles modules in child processes, whose processor time and memory the kernel limits.
//!
//! A child is this same executable. It reads a module from standard input, and writes machine code to standard output.

use std::io::{self, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, Output, Stdio};
use std::sync::Arc;

use clap::Args;
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use tokio::sync::Semaphore;

use super::engine::{Layout, invalid, one_line};

/// Ordinary code of the maximum size takes about a third of this. An unoptimized compiler is many times slower.
const DEFAULT_SECONDS: u32 = if cfg!(debug_assertions) { 900 } else { 30 };
const DEFAULT_MIB: u32 = 1024;
const DEFAULT_COMPILERS: u16 = 4;
/// The exit code of a child that has found the module invalid.
const INVALID: u8 = 3;

/// The limits of one compilation.
#[derive(Args, Clone, Copy)]
struct Limits {
    /// The processor time that compiling one module may take.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_SECONDS,
          value_parser = clap::value_parser!(u32).range(1..))]
    compile_seconds: u32,
    /// The memory that compiling one module may take.
    #[arg(long, value_name = "MIB", default_value_t = DEFAULT_MIB, value_parser = clap::value_parser!(u32).range(1..))]
    compile_mib: u32,
}

#[derive(Args, Clone)]
pub(super) struct CompilerArgs {
    #[command(flatten)]
    limits: Limits,
    /// How many modules are compiled at once.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_COMPILERS,
          value_parser = clap::value_parser!(u16).range(1..=256))]
    compilers: u16,
}

impl Default for CompilerArgs {
    fn default() -> Self {
        let limits = Limits { compile_seconds: DEFAULT_SECONDS, compile_mib: DEFAULT_MIB };
        Self { limits, compilers: DEFAULT_COMPILERS }
    }
}

#[derive(Args)]
pub(crate) struct ChildArgs {
    #[command(flatten)]
    limits: Limits,
    #[arg(long)]
    compact: bool,
}

/// The output of a child that has succeeded.
struct Artifact {
    source: blake3::Hash,
    layout: Layout,
    bytes: Vec<u8>,
}

pub(crate) struct Compiler {
    limits: Limits,
    children: Semaphore,
    /// Only if engines share this compiler, as in `dev`: the latest artifact, so that a module is compiled once.
    latest: Mutex<Option<Arc<Artifact>>>,
}

impl Compiler {
    pub(super) fn new(args: &CompilerArgs) -> Arc<Self> {
        Arc::new(Self {
            limits: args.limits,
            children: Semaphore::new(args.compilers.into()),
            latest: Mutex::default(),
        })
    }

    /// The error continues a sentence that begins with "the module".
    pub(super) async fn compile(
        self: &Arc<Self>,
        engine: &wasmtime::Engine,
        layout: Layout,
        module: Vec<u8>,
    ) -> Result<wasmtime::Module, String> {
        let is_shared = Arc::strong_count(self) > 1;
        let _permit = self.children.acquire().await;
        let source = blake3::hash(&module);
        let limits = self.limits;
        let latest = self.latest.lock().clone().filter(|latest| latest.source == source && latest.layout == layout);
        let artifact = match latest {
            Some(artifact) => artifact,
            None => {
                let bytes = blocking(move || compile_in_child(limits, layout, &module)).await?;
                Arc::new(Artifact { source, layout, bytes })
            }
        };
        if is_shared {
            *self.latest.lock() = Some(artifact.clone());
        }
        let engine = engine.clone();
        blocking(move || load(&engine, &artifact)).await
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, String> + Send + 'static) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| format!("was not compiled ({error}): try again"))?
}

#[allow(unsafe_code, reason = "machine code from another process can only be loaded on trust")]
fn load(engine: &wasmtime::Engine, artifact: &Artifact) -> Result<wasmtime::Module, String> {
    // SAFETY: the bytes must be the unchanged output of `Engine::precompile_module`. An `Artifact` is only ever the
    // whole standard output of a successful child of this executable, read from a private pipe. wasmtime itself checks
    // that its version and settings match.
    let module = unsafe { wasmtime::Module::deserialize(engine, &artifact.bytes) };
    module.map_err(|error| invalid(&format!("{error:#}")))
}

/// Loads a compiled module into another engine that has the same layout.
#[allow(unsafe_code, reason = "wasmtime moves machine code between engines only as bytes")]
pub(super) fn copy_to(engine: &wasmtime::Engine, module: &wasmtime::Module) -> wasmtime::Result<wasmtime::Module> {
    let bytes = module.serialize()?;
    // SAFETY: the bytes are the unchanged output of `Module::serialize`.
    unsafe { wasmtime::Module::deserialize(engine, bytes) }
}

fn compile_in_child(limits: Limits, layout: Layout, module: &[u8]) -> Result<Vec<u8>, String> {
    const ADVICE: &str = "make its functions smaller or fewer, or raise the nodes'";
    let Limits { compile_seconds, compile_mib } = limits;
    let Output { status, stdout, stderr } = spawn_and_wait(limits, layout, module)
        .map_err(|error| format!("was not compiled, since no process could be started ({error}): try again"))?;
    let message = one_line(&String::from_utf8_lossy(&stderr));
    if status.success() {
        Ok(stdout)
    } else if status.code() == Some(INVALID.into()) {
        Err(invalid(&message))
    } else if status.signal() == Some(Signal::XCPU.as_raw()) {
        Err(format!("takes more than {compile_seconds} s to compile: {ADVICE} --compile-seconds"))
    } else {
        // A failed allocation aborts the process, or overflows its stack.
        Err(format!(
            "was not compiled within {compile_mib} MiB of memory ({status}; {message}): {ADVICE} --compile-mib"
        ))
    }
}

/// This program's path. The one in `/proc` stays valid when an upgrade replaces the file, but a chroot may lack it.
fn own_program() -> std::ffi::OsString {
    const IN_PROC: &str = "/proc/self/exe";
    if std::fs::read_link(IN_PROC).is_ok() { IN_PROC.into() } else { std::env::args_os().next().unwrap_or_default() }
}

fn spawn_and_wait(limits: Limits, layout: Layout, module: &[u8]) -> io::Result<Output> {
    let mut command = Command::new(own_program());
    command.arg0("flexlog-edge").arg("compile").args((layout == Layout::Compact).then_some("--compact"));
    command.arg(format!("--compile-seconds={}", limits.compile_seconds));
    command.arg(format!("--compile-mib={}", limits.compile_mib));
    // Ctrl-C must not reach it, since the calls that are being drained may need the module.
    command.process_group(0).env_remove("RUST_BACKTRACE").env("FLEXLOG_LOG", "error");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    if let Some(mut input) = child.stdin.take() {
        // The child reads everything before it writes. If it dies first, its status says why.
        _ = input.write_all(module);
    }
    child.wait_with_output()
}

/// The main function of a child.
pub(crate) fn run_child(args: &ChildArgs) -> ExitCode {
    let layout = if args.compact { Layout::Compact } else { Layout::Guarded };
    let compile = || -> wasmtime::Result<()> {
        let engine = wasmtime::Engine::new(&layout.config())?;
        let mut module = Vec::new();
        io::stdin().read_to_end(&mut module)?;
        restrict(args.limits)?;
        let mut output = io::stdout().lock();
        output.write_all(&engine.precompile_module(&module)?)?;
        Ok(output.flush()?)
    };
    let Err(error) = compile() else { return ExitCode::SUCCESS };
    eprintln!("{error:#}");
    let is_failure = error.is::<io::Error>() || error.is::<wasmtime::OutOfMemory>();
    if is_failure { ExitCode::FAILURE } else { ExitCode::from(INVALID) }
}

fn restrict(limits: Limits) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let lower = |resource, limit: u64| {
        let maximum = getrlimit(resource).maximum;
        setrlimit(resource, Rlimit { current: Some(limit.min(maximum.unwrap_or(u64::MAX))), maximum })
    };
    // The executable and the input are mapped already, and do not count.
    let usage = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = usage.split(' ').next().and_then(|pages| pages.parse().ok()).unwrap_or(0);
    lower(Resource::Core, 0)?;
    lower(Resource::Cpu, limits.compile_seconds.into())?;
    lower(Resource::As, pages * rustix::param::page_size() as u64 + (u64::from(limits.compile_mib) << 20))?;
    Ok(())
}
