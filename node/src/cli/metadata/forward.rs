//! `flexlog metadata forward`: updates an earlier copy of the metadata from the replicas, and lists unrecoverable
//! changes.
//!
//! It does offline what `--rebuild-metadata` does at a start. What one replica adds does not depend on the others, so it may be
//! run for one at a time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{ClusterId, ShardId};
use flexlog_replica::Replica;
use flexlog_server::stores;
use flexlog_storage_pm::inspect::{self, Superblock};
use flexlog_tree_config::metadata::MAX_PAGE;
use flexlog_tree_config::operations::{self, Tree};
use flexlog_tree_config::record::StoreState;
use flexlog_tree_config::{Embedded, Metadata};

use crate::cli::inspect::Folders;
use crate::cli::output::Output;
use crate::cli::{Stop, absolute, count};

const GIVEN_UP: &str = "given up, since only the newest metadata has it:
  the names of colors that were created after the copy, and such colors without records
  later changes of retention
  later deletions: those colors are listed again, so delete them again
  later changes of rights: revoked tokens and roles count again, and new ones do not
  later moves, and changes of the cluster's shape";

/// Arguments of `flexlog metadata forward`.
#[derive(Args)]
pub(crate) struct ForwardArgs {
    /// The folder with the old metadata, or the data folder of `flexlog up`, which includes its replicas.
    #[arg(value_name = "METADATA_FOLDER")]
    metadata: PathBuf,
    /// The folders of stopped replicas, or their parent folders. They are not modified.
    #[arg(value_name = "REPLICA_FOLDER")]
    replicas: Vec<PathBuf>,
    /// The folder of the SSD files, if the replicas were started with --ssd.
    #[arg(long, value_name = "DIR")]
    ssd: Option<PathBuf>,
    /// Update the metadata instead of only reporting the differences.
    #[arg(long)]
    yes: bool,
}

/// A replica's state, read from its folder.
struct Found {
    path: PathBuf,
    store: Superblock,
    /// How many of its openings the metadata knows.
    known_opened: u64,
    shard: ShardId,
    core: Replica,
}

pub(super) async fn run(args: ForwardArgs) -> Result<(), Stop> {
    let given = absolute(&args.metadata);
    let no_metadata = || {
        Stop::Failed(format!(
            "{} has no metadata: name the folder with the copy of `journal`. Without any copy, start `flexlog up` once \
             with --rebuild-metadata",
            given.display()
        ))
    };
    let folder = [given.join("metadata"), given.clone()].into_iter().find(|folder| folder.join("journal").is_file());
    let folder = folder.ok_or_else(no_metadata)?;
    if args.replicas.is_empty() && folder == given {
        return Err(Stop::Usage("no replica folders were given: list them after the metadata's folder".to_owned()));
    }
    let metadata = Embedded::open(&folder)?;
    let cluster = operations::cluster(&metadata).await?.ok_or_else(no_metadata)?;
    let (tree, mut all) = (operations::tree(&metadata).await?, Vec::new());
    for above in if args.replicas.is_empty() { std::slice::from_ref(&given) } else { &args.replicas } {
        for (path, ssd) in Folders::at(above, args.ssd.as_deref()).replicas()? {
            all.push(read(path, ssd.as_deref(), cluster.id, &tree)?);
        }
    }
    let (lacks, mut output) = (lacks(&metadata, &tree, &all).await?, Output::new(false));
    if lacks.is_empty() {
        output.line(&format!("{} lacks nothing of {}", metadata.describe(), count(all.len(), "replica")))?;
    } else {
        output.line(&format!("{} lacks:", metadata.describe()))?;
        output.lines(lacks.iter().map(|line| format!("  {line}")))?;
        output.lines(GIVEN_UP.lines().map(str::to_owned))?;
    }
    output.lines(moved_away(&metadata, &all).await?)?;
    for transfer in cluster.transfers() {
        let name = transfer.name;
        output.line(&format!(
            "the copy was taken during a move or restore of '{name}': check that color after the start"
        ))?;
    }
    let is_read = |replica| all.iter().any(|found| found.store.replica == replica);
    for record in tree.replicas.iter().filter(|record| !is_read(record.replica)) {
        output.line(&format!(
            "replica {} was not read: run this command for it too before starting the cluster",
            record.replica
        ))?;
    }
    // Flush first, so that a closed output cannot interrupt the update.
    output.flush()?;
    if !lacks.is_empty() {
        if args.yes {
            write(&metadata, &all).await?;
        }
        output.line(if args.yes {
            "it was brought forward"
        } else {
            "nothing was changed: add --yes to continue with this copy"
        })?;
    }
    output.flush()
}

/// Reads a replica's folder, and refuses one that the metadata cannot be brought forward to.
fn read(path: PathBuf, ssd: Option<&Path>, cluster: ClusterId, tree: &Tree) -> Result<Found, Stop> {
    let refuse = |why: String| Stop::Failed(format!("{} {why}. Nothing was changed", path.display()));
    let (store, mut recovered) = inspect::recover(&path, ssd)?;
    // A store notes commits late, and the last entries may be those that end a move or a restore.
    recovered.committed = recovered.entries.last().map_or(recovered.committed, |last| last.lsn);
    let replica = store.replica;
    if store.cluster != cluster {
        let found = store.cluster;
        return Err(refuse(format!(
            "belongs to cluster {found}, but the metadata to {cluster}: name folders of the same cluster"
        )));
    }
    let record = tree.replica(replica).ok_or_else(|| {
        refuse(format!(
            "has replica {replica}, which the metadata does not have. If it has replaced another, or was removed, leave \
             its folder out. If its shard is new too, only `flexlog up --rebuild-metadata` can add that; a cluster of \
             processes needs a newer copy"
        ))
    })?;
    let known_opened = match record.store {
        StoreState::Fresh => 0,
        StoreState::Opened { store: id, n } | StoreState::Opening { store: id, n, .. } => {
            if id != store.store || n > store.opened {
                let why = "is not the folder that the cluster used last: name the newest one, or leave it out";
                return Err(refuse(why.to_owned()));
            }
            n
        }
    };
    let (core, _) = Replica::restore(replica, record.shard, recovered).map_err(|error| {
        refuse(format!("has a log that cannot be used: {error}. Leave it out, and replace the replica"))
    })?;
    if let Some(color) = core.numbered_colors(|color| tree.position(color.owner()).is_none()).next() {
        return Err(refuse(format!(
            "has color {color} of a sequencer that the metadata does not have: use a newer copy"
        )));
    }
    Ok(Found { path, store, known_opened, shard: record.shard, core })
}

impl Found {
    fn log(&self) -> [(&Path, &Replica); 1] {
        [(&self.path, &self.core)]
    }
}

/// What [`write`] adds, in words.
async fn lacks(metadata: &dyn Metadata, tree: &Tree, all: &[Found]) -> Result<Vec<String>, Stop> {
    let (mut lines, mut views, mut colors) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
    for found @ Found { store, known_opened, shard, core, .. } in all {
        if store.opened > *known_opened {
            lines.push(format!("{} of replica {}", count(store.opened - known_opened, "start"), store.replica));
        }
        let known = tree.shard(*shard).map(|record| record.view.number);
        if let Some(number) = core.view().map(|view| view.number).filter(|number| Some(*number) > known) {
            views.entry(*shard).and_modify(|newest| *newest = number.max(*newest)).or_insert(number);
        }
        let nameless = stores::nameless_colors(metadata, *shard, &found.log()).await?;
        for color in nameless.into_keys().chain(stores::filled_colors(metadata, &found.log()).await?) {
            // Another replica of the shard may be behind.
            let phase = colors.entry((color, *shard)).or_insert(Phase::Importing);
            *phase = core.phase(color).max(*phase);
        }
    }
    lines.extend(views.iter().map(|(shard, number)| format!("view {number} of shard {shard}")));
    lines.extend(colors.iter().map(|((color, shard), phase)| {
        let state = match phase {
            Phase::Open => "",
            Phase::Importing => "; it was still being filled by a move or a restore",
            Phase::Closing | Phase::Closed => "; it was being moved, and takes no appends",
            Phase::Dropped => "; it was moved on or deleted, and has no records",
        };
        format!("the color with id {color} on shard {shard}: it will be called lost-{color}{state}")
    }));
    Ok(lines)
}

/// A line for each color that the metadata names, and that its shard does not serve any more.
async fn moved_away(metadata: &dyn Metadata, all: &[Found]) -> Result<Vec<String>, Stop> {
    let mut lines = Vec::new();
    let mut after = None;
    loop {
        let page = operations::colors_by_name(metadata, after.as_ref(), MAX_PAGE).await?;
        let Some(last) = page.last() else { return Ok(lines) };
        after = Some(last.name.clone());
        for record in &page {
            let name = &record.name;
            match all.iter().map(|found| found.core.phase(record.color)).max() {
                Some(Phase::Dropped) => lines.push(format!(
                    "'{name}' was moved or deleted after the copy, and cannot be used: if it was moved, its records are in \
                     a color lost-ID. Delete '{name}' after the start"
                )),
                Some(Phase::Closing | Phase::Closed) => lines.push(format!(
                    "'{name}' was closed for a move after the copy, and takes no appends: its records, and any later \
                     ones, are in a color lost-ID if that move has ended"
                )),
                Some(Phase::Open | Phase::Importing) | None => {}
            }
        }
    }
}

async fn write(metadata: &dyn Metadata, all: &[Found]) -> Result<(), Stop> {
    for found @ Found { store, shard, .. } in all {
        stores::rebuild(metadata, *shard, &found.log()).await?;
        operations::trust_store(metadata, store.replica, store.store, store.opened).await?;
        if let Some((path, lacks)) = stores::lacking(metadata, *shard, &found.log()).await? {
            let (what, path) = (metadata.describe(), path.display());
            return Err(Stop::Failed(format!("{what} contradicts {path}: {lacks}. Use another copy")));
        }
    }
    Ok(())
}
