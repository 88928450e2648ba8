//! `flexlog run`: a process of a cluster by the name that `status`, its folder and its certificate have.

use clap::Args;
use flexlog_protocol::ReplicaId;
use flexlog_server::context::Context;
use flexlog_server::process::ProcessRole;

use super::FileArgs;
use crate::cli::Stop;

/// Arguments of `flexlog run`.
#[derive(Args)]
pub(crate) struct RunArgs {
    /// A sequencer's name, NAME-standby-N, or replica-ID.
    name: String,
    /// Start from an old copy of the metadata if no newer one survives. Colors whose names are lost are named
    /// `lost-ID`.
    #[arg(long)]
    rebuild_metadata: bool,
    #[command(flatten)]
    file: FileArgs,
    #[command(flatten)]
    http: super::HttpArgs,
}

pub(crate) async fn run(args: RunArgs) -> Result<(), Stop> {
    let role = role_of(&args.name);
    if args.rebuild_metadata && !matches!(role, ProcessRole::Replica(_)) {
        return Err(Stop::Usage(format!("--rebuild-metadata is for replicas: start '{}' without it", args.name)));
    }
    super::run(vec![role], Context::default(), args.file, &args.http, args.rebuild_metadata).await
}

/// A topology has no sequencer whose name looks like that of a replica or a standby.
pub(in crate::cli) fn role_of(name: &str) -> ProcessRole {
    let replica = || Some(ProcessRole::Replica(ReplicaId(name.strip_prefix("replica-")?.parse().ok()?)));
    let standby = || {
        let (of, number) = name.rsplit_once("-standby-")?;
        Some(ProcessRole::Standby { of: of.to_owned(), number: number.parse().ok()? })
    };
    replica().or_else(standby).unwrap_or_else(|| ProcessRole::Sequencer(name.to_owned()))
}
