//! The `flexlog` command: its arguments, error reporting and exit codes.
//!
//! Exit codes: 0 done, 1 the request was refused (the message says what, and what to do), 2 wrong usage; `verify` has its own.

mod audit;
#[cfg(feature = "quic")]
mod cert;
mod cluster;
mod color;
mod config;
mod drain;
mod forget;
mod help;
mod http;
mod inspect;
mod kafka;
mod logging;
mod manual;
mod metadata;
mod node;
mod output;
mod process;
mod removal;
mod rights;
mod role;
mod serve;
mod status;
mod storage;
mod token;
mod transaction;
mod up;
mod verify;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use flexlog_console::{
    Common, Running, Stop, amount, append, backup, count, moment, note, number, perf, read, source, suggest, tags,
    terminal,
};
use flexlog_service::connect::{CONNECT_TIMEOUT, parse_address as address};
use flexlog_service::{lifecycle, variables};

/// A shared log: every color is a totally ordered, replicated log of its own.
#[derive(Parser)]
#[command(name = "flexlog", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a whole cluster in one process.
    Up(up::UpArgs),
    /// Run one node of a cluster; start one per machine, then run `flexlog cluster init`.
    Serve(Box<serve::ServeArgs>),
    /// Append lines from a file or standard input, and print their record numbers.
    Append(append::AppendArgs),
    /// Print one record or a range of records.
    Read(read::ReadArgs),
    /// Print the latest records of one or more colors, or follow new ones.
    Tail(read::TailArgs),
    /// Delete a color's records up to and including a number.
    Trim(color::TrimArgs),
    /// Free the slots of finished tags.
    Forget(forget::ForgetArgs),
    /// List the colors.
    Colors(Common),
    /// Show a color's size, first and last record, and settings.
    Info(color::info::InfoArgs),
    /// Create, configure, move and delete colors.
    #[command(subcommand)]
    Color(color::ColorCommand),
    /// Back up a running cluster to a folder or bucket; list, verify or prune backups.
    Backup(backup::BackupArgs),
    /// Restore colors from a backup into a cluster that does not have them.
    Restore(backup::RestoreArgs),
    /// Show the cluster's status.
    Status(status::StatusArgs),
    /// Measure append and read performance on a temporary color.
    Perf(perf::PerfArgs),
    /// List, describe or abort the transactions of Kafka's producers.
    #[command(subcommand)]
    Transaction(transaction::TransactionCommand),
    /// List or remove nodes.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Enable or disable access control, or show your permissions.
    #[command(subcommand)]
    Rights(rights::RightsCommand),
    /// Create, list and revoke access tokens.
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Grant, list and revoke roles on color prefixes.
    #[command(subcommand)]
    Role(role::RoleCommand),
    /// Manage rate and connection limits.
    #[command(subcommand)]
    Limit(role::LimitCommand),
    /// Print the audit log.
    Audit(audit::AuditArgs),
    /// Show the contents of a data folder, even while it is in use (read-only).
    Inspect(inspect::InspectArgs),
    /// Check a stopped replica's or cluster's data folder for corruption (read-only).
    Verify(verify::VerifyArgs),
    /// Run a sequencer from a topology file.
    Sequencer(process::SequencerArgs),
    /// Run or replace replicas from a topology file.
    Replica(process::ReplicaArgs),
    /// Run a sequencer, standby or replica by name, for example from systemd.
    Run(process::named::RunArgs),
    /// Move work off a process, so that stopping it delays no append.
    Drain(drain::DrainArgs),
    /// Create, configure, upgrade or recover a cluster.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Inspect, replicate or recover a cluster's metadata.
    #[command(subcommand)]
    Metadata(metadata::MetadataCommand),
    /// Validate a topology file.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Create and list TLS certificates.
    #[cfg(feature = "quic")]
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Print a shell completion script.
    Completions(manual::CompletionsArgs),
    /// Print a man page, or write all pages to a folder.
    Man(manual::ManArgs),
}

/// Lets options that take an amount, a number or a time accept a leading minus, so that their parsers can explain why
/// `-5` is invalid. For all others, a minus begins the next option.
fn with_minus(command: clap::Command) -> clap::Command {
    const AMOUNTS: [&str; 6] = ["N", "K", "SIZE", "AGE", "TIME", "PERCENT"];
    let takes_amount = |arg: &clap::Arg| {
        let names = arg.get_value_names().unwrap_or_default();
        !arg.is_positional() && names.iter().any(|name| AMOUNTS.contains(&name.as_str()))
    };
    let command = command.mut_args(|arg| if takes_amount(&arg) { arg.allow_hyphen_values(true) } else { arg });
    command.mut_subcommands(with_minus)
}

/// Runs the command that the process was started with. `--version` prints `version`, and `-V` the crate's alone.
pub fn main(version: &'static str) -> ExitCode {
    parse_and_run(Cli::command().long_version(version), std::env::args_os())
}

/// Runs a command given as its words, the program's name first.
pub fn main_with(words: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> ExitCode {
    parse_and_run(Cli::command(), words)
}

fn parse_and_run(command: clap::Command, words: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> ExitCode {
    let cli: Cli = variables::parse_from(help::decorate(with_minus(command), flexlog_service::help::width()), words);
    lifecycle::raise_open_file_limit();
    flexlog_net::enable_address_cache();
    let (message, code) = match flexlog_console::block_on(start(cli.command)) {
        Ok(()) | Err(Stop::OutputClosed) => return ExitCode::SUCCESS,
        Err(Stop::Told) => return ExitCode::FAILURE,
        Err(Stop::Failed(message)) => (message, 1),
        Err(Stop::Usage(message)) => (message, 2),
    };
    note(&message);
    ExitCode::from(code)
}

fn start(command: Command) -> Running {
    match command {
        Command::Up(args) => Box::pin(up::run(args)),
        Command::Serve(args) => Box::pin(serve::run(*args)),
        Command::Append(args) => append::run(args),
        Command::Read(args) => read::run_read(args),
        Command::Tail(args) => read::run_tail(args),
        Command::Trim(args) => Box::pin(color::run_trim(args)),
        Command::Forget(args) => Box::pin(forget::run(args)),
        Command::Colors(args) => Box::pin(color::run_colors(args)),
        Command::Info(args) => Box::pin(color::info::run(args)),
        Command::Color(command) => Box::pin(color::run_color(command)),
        Command::Backup(args) => backup::run(args),
        Command::Restore(args) => backup::run_restore(args),
        Command::Status(args) => Box::pin(status::run(args)),
        Command::Perf(args) => {
            output::note_if_unoptimized(false);
            perf::run(args)
        }
        Command::Transaction(command) => Box::pin(transaction::run(command)),
        Command::Node(command) => Box::pin(node::run(command)),
        Command::Rights(command) => Box::pin(rights::run(command)),
        Command::Token(command) => Box::pin(token::run(command)),
        Command::Role(command) => Box::pin(role::run(command)),
        Command::Limit(command) => Box::pin(role::run_limit(command)),
        Command::Audit(args) => Box::pin(audit::run(args)),
        Command::Inspect(args) => Box::pin(async move { inspect::run(&args) }),
        Command::Verify(args) => Box::pin(async move { verify::run(&args) }),
        Command::Sequencer(args) => Box::pin(process::run_sequencer(args)),
        Command::Replica(args) => Box::pin(process::run_replica(args)),
        Command::Run(args) => Box::pin(process::named::run(args)),
        Command::Drain(args) => Box::pin(drain::run(args)),
        Command::Cluster(command) => Box::pin(cluster::run(command)),
        Command::Metadata(command) => Box::pin(metadata::run(command)),
        Command::Config(command) => Box::pin(async move { config::run(&command) }),
        #[cfg(feature = "quic")]
        Command::Cert(command) => Box::pin(async move { cert::run(command) }),
        Command::Completions(args) => Box::pin(async move { manual::run_completions(&args) }),
        Command::Man(args) => Box::pin(async move { manual::run_man(&args) }),
    }
}

/// A folder on the command line, made absolute for messages and for the status report.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
