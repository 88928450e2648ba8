//! The command `flexlog-edge`: edges and primaries that run functions near their users, and what operates them. The protocol is in
//! the crate `flexlog_edge`; here are its clocks, sockets, log and WebAssembly.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "it is a command")]

mod admin;
mod dev;
mod edge;
mod metrics;
mod net;
mod outbox;
mod primary;
mod server;
mod wasm;

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::{Parser, Subcommand, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

type Result<T = (), E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// Functions near their users, as consistent as at home. An edge runs a function on cached data while the primary, beside the log,
/// checks that this data is current.
#[derive(Parser)]
#[command(name = "flexlog-edge", version, long_version = flexlog_version::with_commit!())]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// How lines of the log are written to standard error.
    #[arg(long, global = true, value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
}

#[derive(Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

#[derive(Subcommand)]
enum Command {
    /// Run a log, a primary and edges in one process, with a module deployed. Each call runs twice, and a difference is logged.
    Dev(dev::DevArgs),
    /// Run a primary, beside the log. For each domain one of them leads; the others stand by.
    Primary(primary::PrimaryArgs),
    /// Run an edge, near users. It serves /DOMAIN/FUNCTION/ARGUMENTS.
    Edge(edge::EdgeArgs),
    #[command(flatten)]
    Admin(admin::Command),
}

/// A line on standard output, which may be closed.
fn say(line: impl std::fmt::Display) {
    _ = writeln!(std::io::stdout(), "{line}");
}

/// The time since 1970.
fn date() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Says where it serves, and waits for a signal to stop.
async fn serve_until_stopped(addresses: &str) -> Result {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    say(format_args!("ready {addresses}"));
    tokio::select! {
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}

async fn run(command: Command) -> Result {
    match command {
        Command::Dev(args) => dev::run(args).await,
        Command::Primary(args) => primary::run(args).await,
        Command::Edge(args) => edge::run(args).await,
        Command::Admin(command) => admin::run(command).await,
    }
}

fn main() -> ExitCode {
    let Cli { command, log_format } = Cli::parse();
    let level = if matches!(command, Command::Admin(_)) { "error" } else { "warn,flexlog_edge=info,function=info" };
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    match log_format {
        LogFormat::Text => log.with_ansi(std::io::stderr().is_terminal()).init(),
        LogFormat::Json => log.json().flatten_event(true).init(),
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.enable_all().max_blocking_threads(2 * wasm::RUNS).thread_stack_size(wasm::THREAD_STACK_BYTES);
    let outcome = builder.build().map_err(Into::into).and_then(|runtime| {
        let outcome = runtime.block_on(run(command));
        // Whatever was answered is in the log, so nothing has to be waited for.
        runtime.shutdown_background();
        outcome
    });
    if let Err(error) = &outcome {
        eprintln!("flexlog-edge: {error}");
    }
    ExitCode::from(u8::from(outcome.is_err()))
}
