//! `flexlog sequencer` and `flexlog replica`: one process of a cluster of several.

pub(super) mod named;

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use flexlog_client::Client;
use flexlog_protocol::{ReplicaId, SeqNum};
use flexlog_server::context::Context;
use flexlog_server::http::Entrance;
use flexlog_server::process::{self, Options, ProcessRole, Ready};
use flexlog_service::lifecycle;
use flexlog_tree_config::topology::Topology;

use super::http::{Http, HttpArgs};
use super::output::announce;
use super::{Stop, logging};

/// Where the cluster is described.
#[derive(Args)]
pub(crate) struct FileArgs {
    /// The topology file: see `flexlog config check`.
    #[arg(long, value_name = "FILE", default_value = "cluster.toml")]
    config: PathBuf,
    /// The maximum count of numbers per color and epoch. Small values test epoch rollover.
    #[arg(long, value_name = "N", default_value_t = SeqNum::MAX_COUNT, hide = true,
          value_parser = clap::value_parser!(u32).range(1..))]
    numbers_per_epoch: u32,
    #[command(flatten)]
    log: logging::LogArgs,
}

/// Arguments of `flexlog sequencer`.
#[derive(Args)]
pub(crate) struct SequencerArgs {
    /// The sequencer's name in the topology file.
    name: String,
    /// Run its Nth standby, which takes over if the active sequencer fails.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    standby: Option<u16>,
    #[command(flatten)]
    file: FileArgs,
    #[command(flatten)]
    http: HttpArgs,
}

/// Arguments of `flexlog replica`.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ReplicaArgs {
    #[command(subcommand)]
    command: Option<ReplicaCommand>,
    /// The replica's id in the topology file. Several replicas of different shards run on one thread each.
    #[arg(required = true, value_name = "ID")]
    ids: Vec<u32>,
    /// Start from an old copy of the metadata if no newer one survives. Colors whose names are lost are named
    /// `lost-ID`.
    #[arg(long)]
    rebuild_metadata: bool,
    #[command(flatten)]
    tags: super::storage::TagMemoryArg,
    #[command(flatten)]
    file: FileArgs,
    #[command(flatten)]
    http: HttpArgs,
}

#[derive(Subcommand)]
enum ReplicaCommand {
    /// Replace a lost or retired replica. First replace it in the topology file, then run this command, then start the
    /// new replica, which joins its shard automatically.
    Replace {
        /// The id of the replica to remove permanently.
        old: u32,
        /// The id of the new replica, which must never have been used.
        new: u32,
        #[command(flatten)]
        file: FileArgs,
    },
}

pub(crate) async fn run_sequencer(args: SequencerArgs) -> Result<(), Stop> {
    let role = match args.standby {
        None => ProcessRole::Sequencer(args.name),
        Some(number) => ProcessRole::Standby { of: args.name, number: number.into() },
    };
    run(vec![role], Context::default(), args.file, &args.http, false).await
}

pub(crate) async fn run_replica(args: ReplicaArgs) -> Result<(), Stop> {
    match args.command {
        Some(ReplicaCommand::Replace { old, new, file }) => {
            let _spans = logging::start(&file.log);
            let topology = Topology::load(&file.config)?;
            let record = process::replace(&topology, ReplicaId(old), ReplicaId(new)).await?;
            let shard = record.shard;
            Ok(writeln!(std::io::stdout(), "replica {new} is in the place of replica {old} in shard {shard}")?)
        }
        None => {
            let roles = args.ids.into_iter().map(|id| ProcessRole::Replica(ReplicaId(id)));
            run(roles.collect(), args.tags.context(), args.file, &args.http, args.rebuild_metadata).await
        }
    }
}

async fn run(
    roles: Vec<ProcessRole>,
    context: Context,
    file: FileArgs,
    http: &HttpArgs,
    rebuild_metadata: bool,
) -> Result<(), Stop> {
    let _spans = logging::start(&file.log);
    let topology = Topology::load(&file.config)?;
    let numbers_per_epoch = file.numbers_per_epoch;
    let options = |role| Options { numbers_per_epoch, rebuild_metadata, ..Options::new(topology.clone(), role) };
    let door = http.door();
    let (http, own) = start_http(http, &context, &topology, &roles)?;
    let (opener, mut starting) = (http.opener.clone(), roles.len());
    let ready = |Ready { name, address }| {
        address.iter().for_each(|at| announce(&format!("ready {name} {at}")));
        starting -= 1;
        if starting == 0 {
            opener.open(Entrance::At(own.clone())).iter().for_each(|line| announce(line));
            lifecycle::notify_ready();
        }
    };
    let stopped = http.until(lifecycle::shutdown_signal_after_recovery()?);
    Ok(match <[_; 1]>::try_from(roles) {
        Ok([role]) => process::run(door, context, options(role), ready, stopped).await,
        Err(roles) => {
            process::run_together(door, context, roles.into_iter().map(options).collect(), ready, stopped).await
        }
    }?)
}

/// The one HTTP port of a process, however many replicas it runs, and the process's own addresses.
fn start_http(
    args: &HttpArgs,
    context: &Context,
    topology: &Topology,
    roles: &[ProcessRole],
) -> Result<(Http, Vec<String>), Stop> {
    let own = roles.iter().map(|role| process::name_and_address(topology, role));
    let (_names, own): (Vec<_>, Vec<_>) = own.collect::<Result<_, _>>().map_err(Stop::Failed)?;
    let builder = Client::builder();
    #[cfg(feature = "quic")]
    let builder = match &topology.transport {
        flexlog_tree_config::topology::Transport::Quic { certificates } => {
            // Loading the process's own certificate gives the clearest error about the folder.
            _names.iter().try_for_each(|name| flexlog_client::Credentials::load(certificates, name).map(drop))?;
            // The port presents no certificate, so it cannot bypass a cluster's requirement for one.
            builder.tls(flexlog_client::Authority::load(&certificates.join("ca.pem"))?)
        }
        flexlog_tree_config::topology::Transport::Tcp => builder,
    };
    Ok((
        args.start(context, own.first().map_or("", String::as_str), &Vec::from_iter(topology.addresses()), builder)?,
        own,
    ))
}
