//! The command `flexlog-edge`: edges and primaries that run functions near their users, and the commands that operate
//! them. The protocol is in the crate `flexlog_edge`; this crate adds clocks, sockets, the log and WebAssembly.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "it is a command")]

mod admin;
mod dev;
mod edge;
mod metrics;
mod net;
mod outbox;
mod panics;
mod primary;
mod wasm;
mod watch;

use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::{Parser, Subcommand};
use flexlog_service::lifecycle;
use flexlog_service::logging::LogArgs;
use tokio::signal::unix::{SignalKind, signal};

use self::metrics::Metrics;

type Result<T = (), E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// Linearizable functions near their users. An edge runs a function on cached data while the primary, next to the log,
/// checks that this data is current.
#[derive(Parser)]
#[command(name = "flexlog-edge", version, long_version = flexlog_version::with_commit!())]
#[command(term_width = flexlog_service::help::width())]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    logging: LogArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Run a log, a primary and edges in one process, and deploy a module whenever its file changes. Each call runs
    /// twice, and a difference is logged.
    Dev(dev::DevArgs),
    /// Run a primary, next to the log. For each domain one primary leads, and the others stand by.
    Primary(primary::PrimaryArgs),
    /// Run an edge, near users. It serves /DOMAIN/FUNCTION/ARGUMENTS, and its routes.
    Edge(edge::EdgeArgs),
    #[command(flatten)]
    Admin(admin::Command),
    /// The child process in which a node compiles a module.
    #[command(hide = true)]
    Compile(wasm::ChildArgs),
}

/// Prints a line on standard output, which may be closed.
fn say(line: impl std::fmt::Display) {
    _ = writeln!(std::io::stdout(), "{line}");
}

/// The time since 1970.
fn date() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Completes at the first SIGTERM or SIGINT. A second one ends the process at once.
fn shutdown_signal() -> Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(async move {
        for _ in 0..2 {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        }
        tracing::warn!("second signal: exiting without waiting for calls");
        std::process::exit(1);
    });
    Ok(lifecycle::shutdown_signal()?)
}

fn announce_ready(addresses: &str, metrics: &Metrics) {
    metrics.set_ready(true);
    say(format_args!("ready {addresses}"));
    lifecycle::notify_ready();
}

fn block_on(command: impl Future<Output = Result>) -> Result {
    lifecycle::raise_open_file_limit();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.enable_all().max_blocking_threads(2 * wasm::MAX_RUNS).thread_stack_size(wasm::THREAD_STACK_BYTES);
    let runtime = builder.build()?;
    let outcome = runtime.block_on(command);
    // Every answered call is in the log, so runs that are still in progress can be abandoned. The runtime is not shut
    // down, since the domains' threads would panic at their next timer before the process exits.
    std::mem::forget(runtime);
    outcome
}

fn main() -> ExitCode {
    let Cli { command, logging } = flexlog_service::variables::parse();
    let level = if matches!(command, Command::Admin(_)) { "error" } else { "warn,flexlog_edge=info,function=info" };
    logging.init("flexlog-edge", level);
    let outcome = match command {
        Command::Dev(args) => block_on(dev::run(args)),
        Command::Primary(args) => block_on(primary::run(args)),
        Command::Edge(args) => block_on(edge::run(args)),
        Command::Admin(command) => block_on(admin::run(command)),
        Command::Compile(args) => return wasm::run_child(&args),
    };
    if let Err(error) = &outcome {
        eprintln!("flexlog-edge: {error}");
    }
    ExitCode::from(u8::from(outcome.is_err()))
}
