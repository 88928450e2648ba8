//! `flexlog metadata`: the processes that replicate a cluster's metadata, and copies of it.

mod forward;

use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use flexlog_server::process::{Options, Voters};
use flexlog_tree_config::raft::{self, Role, VoterStatus};
use flexlog_tree_config::record::Voter;
use flexlog_tree_config::topology::Topology;
use serde_json::json;

use super::process::named::role_of;
use super::{Stop, note, removal};

/// How long `apply` waits for all voters to have a copy, and how often it asks.
const APPLY_WITHIN: Duration = Duration::from_secs(30);
const ASK_EVERY: Duration = Duration::from_millis(100);

/// What is done with the metadata of a cluster.
#[derive(Subcommand)]
pub(crate) enum MetadataCommand {
    /// Show the leader and each voter's progress. Exits with 1 unless all of them vote.
    Status(ClusterArgs),
    /// Replicate a running cluster's metadata across the voters in the topology file.
    Apply {
        #[command(flatten)]
        cluster: ClusterArgs,
        /// Reduce the number of voters without asking for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Export the newest surviving copy of the metadata, so that a node or the root can start after most are lost.
    Export {
        /// The voters' `metadata` folders, or copies of them. They are not modified.
        #[arg(required = true, value_name = "FOLDER")]
        from: Vec<PathBuf>,
        /// The output folder, which is created.
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
    },
    /// Compare an old copy of a stopped cluster's metadata with its replicas, and update it with --yes.
    Forward(forward::ForwardArgs),
}

/// Which cluster, and how to print.
#[derive(Args)]
pub(crate) struct ClusterArgs {
    /// The topology file.
    #[arg(long, value_name = "FILE", default_value = "cluster.toml")]
    config: PathBuf,
    /// With QUIC: the process whose certificate to present [default: the root].
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Print one JSON object for each voter.
    #[arg(long)]
    json: bool,
}

type Statuses = [(Voter, Result<VoterStatus, String>)];

pub(crate) async fn run(command: MetadataCommand) -> Result<(), Stop> {
    let must_confirm = matches!(command, MetadataCommand::Apply { yes: false, .. });
    let (args, applies) = match command {
        MetadataCommand::Status(args) => (args, false),
        MetadataCommand::Apply { cluster, .. } => (cluster, true),
        MetadataCommand::Forward(args) => return forward::run(args).await,
        MetadataCommand::Export { from, to } => {
            let newest = raft::export(&from, &to)?.display();
            return Ok(writeln!(std::io::stdout(), "{} has the metadata of {newest}", to.display())?);
        }
    };
    if !args.config.exists() {
        note("a cluster of `flexlog serve` has no topology file: `flexlog node ls` shows its voters");
    }
    let topology = Topology::load(&args.config)?;
    let role = role_of(args.name.as_deref().unwrap_or(&topology.root().name));
    let options = Options::new(topology, role);
    let voters = Voters::of(&options)?;
    if applies {
        let removals = voters.removals().await?;
        removals.iter().for_each(|removal| note(&format!("{} {removal}", args.config.display())));
        if must_confirm && !removals.is_empty() {
            removal::confirm("fewer voters tolerate fewer failures").await?;
        }
        voters.apply().await?;
    } else if let Err(error) = voters.learn().await {
        note(&error.to_string());
    }
    let begun = Instant::now();
    let mut statuses = voters.statuses().await;
    while applies && !Voters::all_vote(&statuses) && begun.elapsed() < APPLY_WITHIN {
        tokio::time::sleep(ASK_EVERY).await;
        statuses = voters.statuses().await;
    }
    print(&statuses, args.json)?;
    if has_lost_majority(&statuses) {
        note(
            "most voters have no copy, so no leader can be elected: check that their data folders are on the right \
             volumes. If those are lost, keep the remaining copies, and recover with `flexlog metadata export`",
        );
    }
    match (Voters::all_vote(&statuses), applies) {
        (true, _) => Ok(()),
        (false, false) => Err(Stop::Told),
        (false, true) => Err(Stop::Failed(
            "not all voters vote yet: start the unreachable ones, which then join automatically".into(),
        )),
    }
}

/// Whether a voter still has a copy, but most have none and there is no leader to send them one.
fn has_lost_majority(statuses: &Statuses) -> bool {
    let count = |role| statuses.iter().filter(|(_, status)| status.as_ref().is_ok_and(|it| it.role == role)).count();
    count(Role::Empty) > statuses.len() / 2 && count(Role::Follower) > 0 && count(Role::Leader) == 0
}

fn print(statuses: &Statuses, as_json: bool) -> Result<(), Stop> {
    let mut out = std::io::stdout().lock();
    for (Voter { name, address }, status) in statuses {
        let (known, away) = (status.as_ref().ok(), status.as_ref().err());
        let warnings = known.map_or(&[][..], |status| &status.warnings);
        if as_json {
            let (role, revision) = (known.map(|it| it.role), known.map(|it| it.revision));
            let line = json!({
                "name": name, "address": address, "role": role, "revision": revision, "away": away, "warnings": warnings,
            });
            writeln!(out, "{line}")?;
            continue;
        }
        match status {
            Ok(VoterStatus { role: Role::Empty, .. }) => writeln!(out, "{name} at {address}: has no copy"),
            Ok(VoterStatus { role, revision, .. }) => {
                let role = match role {
                    Role::Leader => "leader",
                    Role::Follower => "follower",
                    Role::Single => "has the only copy",
                    Role::Learner | Role::Empty => "does not vote yet",
                };
                writeln!(out, "{name} at {address}: {role}, revision {revision}")
            }
            Err(why) => writeln!(out, "{name} at {address}: away: {why}"),
        }?;
        warnings.iter().try_for_each(|warning| writeln!(out, "  {warning}"))?;
    }
    Ok(())
}
