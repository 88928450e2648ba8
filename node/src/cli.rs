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
mod up;
mod verify;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use flexlog_console::{
    Common, Running, Stop, amount, append, backup, count, moment, note, number, read, source, tags, terminal,
};
use flexlog_service::connect::{CONNECT_TIMEOUT, parse_address as address};
use flexlog_service::lifecycle;

/// A shared log: every color is a totally ordered, replicated log of its own.
#[derive(Parser)]
#[command(name = "flexlog", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a cluster in this process, or start the one in DIR again.
    Up(up::UpArgs),
    /// Run one node of a cluster. Start it on each machine, then run `flexlog cluster init` once.
    Serve(Box<serve::ServeArgs>),
    /// Append each line of a file or of standard input to a color, and print the numbers.
    Append(append::AppendArgs),
    /// Print one record, or all from one number on.
    Read(read::ReadArgs),
    /// Print the last records of a color or of several, and with --follow those that come.
    Tail(read::TailArgs),
    /// Forget a color's records up to and including a number.
    Trim(color::TrimArgs),
    /// Have tags forgotten that are over, so that there is room for new ones.
    Forget(forget::ForgetArgs),
    /// List the colors.
    Colors(Common),
    /// Say what a color holds: how many records and bytes, the first and the last.
    Info(color::info::InfoArgs),
    /// Create and delete colors, and say how long their records are kept.
    #[command(subcommand)]
    Color(color::ColorCommand),
    /// Copy the colors of a running cluster to a folder or a bucket; list, check or drop such backups.
    Backup(backup::BackupArgs),
    /// Bring the colors of a backup into a cluster that does not have them.
    Restore(backup::RestoreArgs),
    /// Say how the cluster is.
    Status(status::StatusArgs),
    /// List the nodes of a cluster, or remove one.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Turn rights on or off, and say what you may do.
    #[command(subcommand)]
    Rights(rights::RightsCommand),
    /// Make, list and revoke the tokens that name principals.
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Say what principals may do with the colors of a prefix.
    #[command(subcommand)]
    Role(role::RoleCommand),
    /// Bound the rate and the bytes of a principal or a prefix.
    #[command(subcommand)]
    Limit(role::LimitCommand),
    /// Print who did what, and what was refused.
    Audit(audit::AuditArgs),
    /// Say what is in the folder of a replica or a cluster, running or not. Changes nothing.
    Inspect(inspect::InspectArgs),
    /// Check every byte in the folder of a replica or a cluster that does not run. Changes nothing.
    Verify(verify::VerifyArgs),
    /// Run a position of the tree of a cluster, as its file describes it.
    Sequencer(process::SequencerArgs),
    /// Run a replica of a cluster, or several, as its file describes it.
    Replica(process::ReplicaArgs),
    /// Run a sequencer, a standby or a replica by its name, as a systemd unit does.
    Run(process::named::RunArgs),
    /// Free a process of its duties, so that stopping it makes no append wait.
    Drain(drain::DrainArgs),
    /// Create a cluster of nodes; run or change one that a topology file describes.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Replicate a cluster's metadata over some of its processes, say how they are, or bring an earlier copy forward.
    #[command(subcommand)]
    Metadata(metadata::MetadataCommand),
    /// Look at the file that describes a cluster.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Make and list the certificates by which the machines of a cluster know one another.
    #[cfg(feature = "quic")]
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Print the script by which a shell completes commands and options.
    Completions(manual::CompletionsArgs),
    /// Print a page of the manual, or write all of them into a folder.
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

/// Runs the command that the process was started with.
#[must_use]
pub fn main() -> ExitCode {
    main_with(std::env::args_os())
}

/// Like [`main`], but `--version` prints `version` after the program's name. `-V` prints the crate's version alone.
#[must_use]
pub fn main_with_version(version: &'static str) -> ExitCode {
    parse_and_run(Cli::command().long_version(version), std::env::args_os())
}

/// Runs a command given as its words, the program's name first.
#[must_use]
pub fn main_with(words: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> ExitCode {
    parse_and_run(Cli::command(), words)
}

fn parse_and_run(command: clap::Command, words: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> ExitCode {
    let matches = with_minus(command).get_matches_from(words);
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    lifecycle::raise_open_file_limit();
    flexlog_protocol::net::enable_address_cache();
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
