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
mod wasm;

use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::{Parser, Subcommand};
use flexlog_service::http::server::Server;
use flexlog_service::lifecycle;
use flexlog_service::logging::LogArgs;

use self::metrics::Metrics;

type Result<T = (), E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// Functions near their users, as consistent as at home. An edge runs a function on cached data while the primary, beside the log,
/// checks that this data is current.
#[derive(Parser)]
#[command(name = "flexlog-edge", version, long_version = flexlog_version::with_commit!())]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    logging: LogArgs,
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

/// Announces readiness, waits for a shutdown signal, and then lets the open requests of `servers` finish.
async fn serve_until_stopped(addresses: &str, servers: Vec<Server>, metrics: &Metrics) -> Result {
    let stopped = lifecycle::shutdown_signal()?;
    metrics.set_ready(true);
    say(format_args!("ready {addresses}"));
    lifecycle::notify_ready();
    stopped.await;
    metrics.set_ready(false);
    futures::future::join_all(servers.into_iter().map(Server::stop)).await;
    Ok(())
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
    let Cli { command, logging } = Cli::parse();
    let level = if matches!(command, Command::Admin(_)) { "error" } else { "warn,flexlog_edge=info,function=info" };
    logging.init("flexlog-edge", level);
    lifecycle::raise_open_file_limit();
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
