//! `flexlog cluster up`: every process of a cluster on this machine, started, watched, and stopped together.
//!
//! It is for experiments: a process that exits is not restarted, so that a user can kill one and watch the failover.

mod apply;
mod balance;
mod finalize;
mod give_up;
pub(super) mod init;
mod prune_archive;
mod recover;
mod set;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Subcommand;
use flexlog_service::{lifecycle, logging};
use flexlog_tree_config::topology::{Sequencer, Topology, Transport};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::Stop;
use super::config::census;
use super::http::{HttpAddress, HttpArgs};
use super::output::{announce, things_to_try};

/// How long processes may take to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// What is done with a whole cluster.
#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster from waiting `flexlog serve` nodes. Safe to repeat.
    Init(init::InitArgs),
    /// Show or change the settings of a cluster of `flexlog serve` nodes.
    Set(set::SetArgs),
    /// Run all processes of a topology file on this machine. --http applies to the first replica.
    Up {
        /// The topology file.
        file: PathBuf,
        /// The maximum count of numbers per color and epoch. Small values test epoch rollover.
        #[arg(long, value_name = "N", hide = true)]
        numbers_per_epoch: Option<u32>,
        #[command(flatten)]
        log: logging::LogArgs,
        #[command(flatten)]
        http: HttpArgs,
    },
    /// Apply a changed topology file to a running cluster: shards, replicas, sequencers, standbys and addresses.
    Apply(apply::ApplyArgs),
    /// Balance colors across shards, or leaders across hosts, by load.
    Balance(balance::BalanceArgs),
    /// Compare the records of all replicas. Exits with 1 if some differ, and with 2 if some could not be read.
    Compare(super::Common),
    /// Recover a cluster of `flexlog serve` nodes that has lost its majority of voters.
    Recover(recover::RecoverArgs),
    /// Remove a shard that has lost all replicas, and delete its colors so that they can be restored.
    GiveUp(give_up::GiveUpArgs),
    /// Delete the archived objects that no replica owns, such as those of a wiped node.
    PruneArchive(prune_archive::PruneArchiveArgs),
    /// Finish an upgrade: turn on the new release's formats. The cluster can then not be rolled back.
    Finalize(finalize::FinalizeArgs),
}

/// The name of each process, and the arguments that start it.
fn processes(topology: &Topology) -> Vec<(String, Vec<String>)> {
    let words = |words: &[&str]| words.iter().map(ToString::to_string).collect();
    let mut all: Vec<_> =
        topology.sequencers().iter().map(|it| (it.name.clone(), words(&["sequencer", &it.name]))).collect();
    for Sequencer { name, standbys, .. } in topology.sequencers() {
        let standby = |n| (Topology::standby_name(name, n), words(&["sequencer", name, "--standby", &format!("{n}")]));
        all.extend((1..=standbys.len()).map(standby));
    }
    let replicas = topology.shards().iter().flat_map(|shard| &shard.replicas);
    all.extend(replicas.map(|it| (Topology::replica_name(it.id), words(&["replica", &it.id.to_string()]))));
    all
}

/// Lists all missing certificates before anything starts. An invalid certificate is an error.
#[cfg(feature = "quic")]
pub(super) fn missing_certificates(topology: &Topology, certificates: &Path) -> Result<Vec<String>, Stop> {
    use flexlog_net::quic::{Credentials, CredentialsError};

    let mut missing = Vec::new();
    for (name, _) in processes(topology) {
        match Credentials::load(certificates, &name) {
            Ok(_) => {}
            Err(CredentialsError::Unreadable { path, .. }) if path == certificates.join(format!("{name}.pem")) => {
                missing.push(name);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(missing)
}

#[cfg(feature = "quic")]
fn check_certificates(topology: &Topology) -> Result<(), Stop> {
    let Transport::Quic { certificates } = &topology.transport else { return Ok(()) };
    let missing = missing_certificates(topology, certificates)?;
    if missing.is_empty() {
        return Ok(());
    }
    let dir = certificates.display();
    let files: Vec<String> = missing.iter().map(|name| format!("{name}.pem")).collect();
    Err(Stop::Failed(format!(
        "processes of {} have no certificate in {dir}: {} cannot be read. `flexlog cert issue {} --dir {dir}` \
         creates them; add --host for a process whose address is not this machine's",
        topology.file.display(),
        files.join(", "),
        missing.join(" "),
    )))
}

/// What a process prints, or that it has ended.
enum Event {
    /// Its line `ready`, or with it the line `http` that follows.
    Ready(Option<String>),
    Line(String),
    Ended,
}

/// Events, each with the name of its process. They are dropped once the command does not listen any more.
type Events = mpsc::Sender<(String, Event)>;

pub(crate) async fn run(command: ClusterCommand) -> Result<(), Stop> {
    let (file, numbers_per_epoch, log, http) = match command {
        ClusterCommand::Up { file, numbers_per_epoch, log, http } => (file, numbers_per_epoch, log, http),
        ClusterCommand::Init(args) => return init::run(args).await,
        ClusterCommand::Set(args) => return set::run(args).await,
        ClusterCommand::Apply(args) => return apply::run(args).await,
        ClusterCommand::Balance(args) => return balance::run(args).await,
        ClusterCommand::Compare(common) => return flexlog_console::compare::run(common).await,
        ClusterCommand::Recover(args) => return recover::run(args).await,
        ClusterCommand::GiveUp(args) => return give_up::run(args).await,
        ClusterCommand::PruneArchive(args) => return prune_archive::run(args).await,
        ClusterCommand::Finalize(args) => return finalize::run(args).await,
    };
    let topology = Topology::load(&file)?;
    #[cfg(feature = "quic")]
    check_certificates(&topology)?;
    let mut stopped = std::pin::pin!(lifecycle::shutdown_signal()?);
    let (sender, mut events) = mpsc::channel(256);
    let first_replica = topology.shards().iter().flat_map(|shard| &shard.replicas).next();
    let (entrance, mut http_line) = (first_replica.map(|replica| Topology::replica_name(replica.id)), None);
    let mut children = Vec::new();
    for (name, words) in processes(&topology) {
        let words = [words, log.to_arguments(), http.words(entrance.as_ref() == Some(&name))].concat();
        match start(&name, &words, &file, numbers_per_epoch, sender.clone()) {
            Ok(child) => children.push((name, child)),
            Err(error) => {
                stop(children).await;
                return Err(error.into());
            }
        }
    }
    let mut awaited: BTreeSet<String> = children.iter().map(|(name, _)| name.clone()).collect();
    let outcome = loop {
        let (name, event) = tokio::select! {
            Some(event) = events.recv() => event,
            () = &mut stopped => break Ok(()),
        };
        match event {
            // The line about HTTP follows.
            Event::Ready(None) if http.place != Some(HttpAddress::Nowhere) => {}
            Event::Ready(line) => {
                if entrance.as_ref() == Some(&name) {
                    http_line = line;
                }
                if awaited.remove(&name) && awaited.is_empty() {
                    announce_ready(&topology, &file);
                    http_line.iter().for_each(|line| announce(line));
                }
            }
            Event::Line(line) => relay(&logging::with_source(&name, &line)),
            Event::Ended => {
                relay(&format!("{name}: ended"));
                if awaited.contains(&name) {
                    break Err(Stop::Failed(format!("{name} exited before it was ready: see its output above")));
                }
                if children.iter_mut().all(|(_, child)| !matches!(child.try_wait(), Ok(None))) {
                    break Err(Stop::Failed("all processes have exited: see their output above".to_owned()));
                }
            }
        }
    };
    stop(children).await;
    // Relay their last output. All have exited, so this loop ends.
    drop(sender);
    while let Some((name, event)) = events.recv().await {
        if let Event::Line(line) = event {
            relay(&logging::with_source(&name, &line));
        }
    }
    outcome
}

fn start(name: &str, words: &[String], file: &Path, numbers: Option<u32>, events: Events) -> io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(words).arg("--config").arg(file).env_remove("FLEXLOG_HTTP");
    if let Some(numbers) = numbers {
        command.arg("--numbers-per-epoch").arg(numbers.to_string());
    }
    command.env_remove(lifecycle::NOTIFY_SOCKET);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    // Only this process gets the terminal's signals; it stops the others in order.
    let mut child = command.process_group(0).spawn()?;
    let (name, out, err) = (name.to_owned(), child.stdout.take(), child.stderr.take());
    tokio::spawn(async move {
        let printed = |line: String| match line.split_once(' ') {
            Some(("ready", _)) => Event::Ready(None),
            Some(("http" | "https", _)) => Event::Ready(Some(line)),
            _ => Event::Line(line),
        };
        // Report its last lines before its exit.
        tokio::join!(forward(out, &name, printed, &events), forward(err, &name, Event::Line, &events));
        let _ = events.send((name, Event::Ended)).await;
    });
    Ok(child)
}

async fn forward(pipe: Option<impl AsyncRead + Unpin>, name: &str, event: fn(String) -> Event, events: &Events) {
    let Some(mut lines) = pipe.map(|pipe| BufReader::new(pipe).lines()) else { return };
    while let Ok(Some(line)) = lines.next_line().await {
        let _ = events.send((name.to_owned(), event(line))).await;
    }
}

/// Asks all processes to end, replicas and sequencers at once, and kills those that do not.
async fn stop(children: Vec<(String, Child)>) {
    for pid in children.iter().filter_map(|(_, child)| Pid::from_raw(child.id()?.cast_signed())) {
        // It may have ended by itself.
        let _ = kill_process(pid, Signal::TERM);
    }
    for (name, mut child) in children {
        if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
            relay(&format!("{name} did not stop in {} s and is killed", STOP_TIMEOUT.as_secs()));
            let _ = child.kill().await;
        }
    }
}

/// Ignores write errors: a closed output must not stop the cluster.
fn relay(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

fn announce_ready(topology: &Topology, file: &Path) {
    let Some(replica) = topology.shards().iter().flat_map(|shard| &shard.replicas).next() else { return };
    let certificates =
        if let Transport::Quic { certificates } = &topology.transport { Some(certificates.as_path()) } else { None };
    let next = things_to_try(Some(&replica.address), &topology.data, certificates);
    announce(&format!("ready: {} of {}\n{next}", census(topology), file.display()));
    lifecycle::notify_ready();
}
