//! The `flexlog` command: what it understands, how it says what went wrong, and how it ends.
//!
//! Exit codes: 0 done, 1 the request was refused (the message says what, and what to do), 2 wrong usage; `verify` has its own.

mod amount;
mod append;
mod audit;
mod backup;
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
mod lines;
mod logging;
mod manual;
mod metadata;
mod moment;
mod node;
mod output;
mod printed;
mod process;
mod progress;
mod read;
mod removal;
mod rights;
mod role;
mod serve;
mod source;
mod status;
mod storage;
mod tags;
mod terminal;
mod token;
mod up;
mod verify;

use std::ffi::OsString;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::ExitCode;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use flexlog_client::{Client, ClientBuilder};
use flexlog_protocol::SeqNum;
use flexlog_server::files;
use flexlog_service::connect::{CONNECT_TIMEOUT, ClusterArgs, CredentialArgs, parse_address as address};
use flexlog_service::lifecycle;

use self::output::Output;

/// Why a command did not do what it was asked.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The message says what is wrong and what to do.
    Failed(String),
    /// It was asked for something that cannot be done: the message says what.
    Usage(String),
    /// What is wrong is on standard output already.
    Told,
    /// The reader of the output has gone away.
    OutputClosed,
}

impl<E: std::error::Error + 'static> From<E> for Stop {
    fn from(error: E) -> Self {
        let advice = files::advice(&error).map(|advice| format!(": {advice}"));
        Self::Failed(format!("{error}{}", advice.unwrap_or_default()))
    }
}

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

/// Where the cluster is, and how to print.
#[derive(Args)]
pub(crate) struct Common {
    #[command(flatten)]
    address: ClusterArgs,
    #[command(flatten)]
    credentials: CredentialArgs,
    /// Print one JSON object a line, payloads in base64.
    #[arg(long)]
    json: bool,
}

impl Common {
    async fn connect(&self) -> Result<Client, Stop> {
        Ok(self.builder(CONNECT_TIMEOUT)?.connect(&self.address.cluster).await?)
    }

    async fn operator(&self) -> Result<flexlog_admin::Cluster, Stop> {
        Ok(flexlog_admin::Cluster::new(self.connect().await?, self.builder(CONNECT_TIMEOUT)?))
    }

    /// A client as the options say; an attempt of it to connect may take `timeout`.
    fn builder(&self, timeout: Duration) -> Result<ClientBuilder, Stop> {
        Ok(self.credentials.builder(timeout)?)
    }

    /// What is to be done about the certificates that this command shows.
    fn warnings(&self) -> Vec<String> {
        self.credentials.warnings()
    }

    fn output(&self) -> Output {
        Output::new(self.json)
    }
}

/// Gives what begins with a minus to the options that take an amount, a number or a time: `-5` is none, and their parsers say
/// so. For all others it begins the next option.
fn with_minus(command: clap::Command) -> clap::Command {
    const AMOUNTS: [&str; 6] = ["N", "K", "SIZE", "AGE", "TIME", "PERCENT"];
    let takes_amount = |arg: &clap::Arg| {
        let names = arg.get_value_names().unwrap_or_default();
        !arg.is_positional() && names.iter().any(|name| AMOUNTS.contains(&name.as_str()))
    };
    let command = command.mut_args(|arg| if takes_amount(&arg) { arg.allow_hyphen_values(true) } else { arg });
    command.mut_subcommands(with_minus)
}

/// A number on the command line.
fn number(text: &str) -> Result<SeqNum, String> {
    // Quotes are what `jq` leaves around it.
    text.trim().trim_matches('"').parse::<SeqNum>().map_err(|error| error.to_string())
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
    let (message, code) = match run(cli.command) {
        Ok(()) | Err(Stop::OutputClosed) => return ExitCode::SUCCESS,
        Err(Stop::Told) => return ExitCode::FAILURE,
        Err(Stop::Failed(message)) => (message, 1),
        Err(Stop::Usage(message)) => (message, 2),
    };
    note(&message);
    ExitCode::from(code)
}

fn run(command: Command) -> Result<(), Stop> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Stop::Failed(format!("cannot start: {error}")))?;
    let result = runtime.block_on(async {
        match command {
            Command::Up(args) => up::run(args).await,
            Command::Serve(args) => serve::run(*args).await,
            Command::Append(args) => append::run(args).await,
            Command::Read(args) => read::run_read(args).await,
            Command::Tail(args) => read::run_tail(args).await,
            Command::Trim(args) => color::run_trim(args).await,
            Command::Forget(args) => forget::run(args).await,
            Command::Colors(args) => color::run_colors(args).await,
            Command::Info(args) => color::info::run(args).await,
            Command::Color(command) => color::run_color(command).await,
            Command::Backup(args) => backup::run(args).await,
            Command::Restore(args) => backup::run_restore(args).await,
            Command::Status(args) => status::run(args).await,
            Command::Node(command) => node::run(command).await,
            Command::Rights(command) => rights::run(command).await,
            Command::Token(command) => token::run(command).await,
            Command::Role(command) => role::run(command).await,
            Command::Limit(command) => role::run_limit(command).await,
            Command::Audit(args) => audit::run(args).await,
            Command::Inspect(args) => inspect::run(&args),
            Command::Verify(args) => verify::run(&args),
            Command::Sequencer(args) => process::run_sequencer(args).await,
            Command::Replica(args) => process::run_replica(args).await,
            Command::Run(args) => process::named::run(args).await,
            Command::Drain(args) => drain::run(args).await,
            Command::Cluster(command) => cluster::run(command).await,
            Command::Metadata(command) => metadata::run(command).await,
            Command::Config(command) => config::run(&command),
            #[cfg(feature = "quic")]
            Command::Cert(command) => cert::run(command),
            Command::Completions(args) => manual::run_completions(&args),
            Command::Man(args) => manual::run_man(&args),
        }
    });
    // A thread that still reads standard input must not hold the process.
    runtime.shutdown_background();
    result
}

/// A remark on standard error.
#[expect(clippy::print_stderr, reason = "this is where the command speaks to its user")]
fn note(message: &str) {
    eprintln!("{}", terminal::remark(message));
}

/// A number and its noun: `1 shard`, `2 shards`.
fn count(n: impl TryInto<u8> + Display + Copy, noun: &str) -> String {
    format!("{n} {noun}{}", if matches!(n.try_into(), Ok(1)) { "" } else { "s" })
}

/// A folder on the command line, made absolute for messages and for the status report.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// What `future` gives without waiting. It may be awaited afterwards.
fn at_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    match Pin::new(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
