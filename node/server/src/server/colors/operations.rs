//! The operations of moves and restores, and the location of moved colors.

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flexlog_admin::control::ColorToRestore;
use flexlog_admin::operation::{Outcome, Survey, Target, Transfer};
use flexlog_protocol::api::{self, ColorInfo, Failure};
use flexlog_protocol::limits::MAX_FRAME_BYTES;
use flexlog_protocol::{Color, Epoch, Position, labels};
use flexlog_tree_config::operations::topics::BATCH;
use flexlog_tree_config::operations::{self, FilledColor, OperationError, Placement, Tree, UnnamedColor};
use flexlog_tree_config::{ColorRecord, Metadata};
use serde::Serialize;
use tokio::time::sleep;

use super::catalog::{Catalog, NotServed, color_name, metadata_failure, place};
use super::creation::Creator;
use super::deletion::Deleter;
use crate::error::is_transient;
use crate::server::clients::fence::Fence;
use crate::server::mode::Mode;
use crate::server::position::PositionHolder;

/// How long an operation waits for the metadata to change, and the longest pause between two polls.
const WAIT: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_millis(20);
/// It leaves space for the fields around the reply.
const MAX_REPLY_BYTES: usize = MAX_FRAME_BYTES - 1024;

/// Maps transient errors to `NotReady`, which clients retry. Every operation is idempotent.
pub(crate) fn failure(error: OperationError) -> Failure {
    if is_transient(&error) { Failure::NotReady(error.to_string()) } else { metadata_failure(error) }
}

/// Refuses a reply that would outgrow its frame, which would close the connection.
pub(crate) fn reply(value: impl Serialize) -> Result<Bytes, Failure> {
    let json = serde_json::to_vec(&value).map_err(|error| Failure::Metadata(error.to_string()))?;
    if json.len() > MAX_REPLY_BYTES {
        let bytes = json.len();
        return Err(Failure::Metadata(format!(
            "the reply has {bytes} bytes, but the limit is {MAX_REPLY_BYTES}: ask for fewer entries"
        )));
    }
    Ok(json.into())
}

/// Polls until `poll` returns a value, for at most [`WAIT`].
async fn wait_for<T>(poll: impl AsyncFn() -> Result<Option<T>, OperationError>) -> Result<Option<T>, Failure> {
    let begun = Instant::now();
    loop {
        match poll().await.map_err(failure)? {
            None if begun.elapsed() < WAIT => sleep((begun.elapsed() / 8).min(MAX_PAUSE)).await,
            found => return Ok(found),
        }
    }
}

/// Starts, ends and reports moves and restores.
pub(crate) struct Transfers {
    name: String,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    creator: Rc<Creator>,
    deleter: Rc<Deleter>,
}

impl Transfers {
    pub(crate) fn new(
        name: &str,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        creator: &Rc<Creator>,
        deleter: &Rc<Deleter>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            creator: Rc::clone(creator),
            deleter: Rc::clone(deleter),
        }
    }

    /// The current color that an id refers to, following moves.
    pub(crate) async fn locate(&self, color: Color) -> Result<ColorInfo, Failure> {
        match self.catalog.finder().locate(color).await.map_err(failure)? {
            Some(record) if record.is_tombstone() => Err(Failure::deleted(color)),
            Some(record) => {
                // Never return a partial list: a mover would take it for all of the color's shards.
                let shards = record.shards.len();
                let info = self.catalog.info(record);
                let stale = || Failure::NotReady(format!("'{}' does not know all shards of the color yet", self.name));
                (info.shards.len() == shards).then_some(info).ok_or_else(stale)
            }
            None => Err(NotServed::NoSuchColor.failure(color)),
        }
    }

    pub(crate) async fn begin_move(
        &self,
        fence: &Fence,
        name: &str,
        target: &Target,
    ) -> Result<Option<Transfer>, Failure> {
        let metadata = self.catalog.metadata();
        // Not from the mirror, where the color may still be at a target that it has left.
        let found = operations::find_color(metadata, &color_name(name)?).await.map_err(metadata_failure)?;
        let record = found.ok_or_else(|| Failure::NoSuchColor(format!("named '{name}'")))?;
        let tree = operations::tree(metadata).await.map_err(failure)?;
        let placement = resolve(&tree, &record.name, target, Some(&record))?;
        if (placement.owner, &placement.shards) == (record.owner, &record.shards) {
            return Ok(None);
        }
        let placement =
            self.creator.avoid_lost_shards(placement, |tree| resolve(tree, &record.name, target, Some(&record))).await;
        let begun = operations::begin_move(fence, &record.name, record.color, &placement, self.creator.deletions());
        begun.await.map(Some).map_err(failure)
    }

    /// Starts the restores of a batch of colors, abandoning another run's restores of the same names.
    pub(crate) async fn begin_restores(
        &self,
        fence: &Fence,
        colors: &[ColorToRestore],
        run: Option<u64>,
    ) -> Result<Vec<UnnamedColor>, Failure> {
        check_batch(colors.len())?;
        let (_, cluster) = self.catalog.current_cluster(&self.mode, failure).await?;
        let mut placed = Vec::new();
        for ColorToRestore { name, target } in colors {
            let name = color_name(name)?;
            // The backup's owner may be missing here, or have no other shard than a lost one.
            let choose = |tree: &Tree| {
                resolve(tree, &name, target, None)
                    .or_else(|_| resolve(tree, &name, &Target { owner: None, ..target.clone() }, None))
            };
            let preferred = choose(&self.catalog.tree())?;
            placed.push((name.composed(), self.creator.avoid_lost_shards(preferred, choose).await));
        }
        // Another run was interrupted, and may have had another backup.
        for earlier in cluster.transfers() {
            let is_replaced = earlier.from.is_none() && (run.is_none() || earlier.run != run);
            if is_replaced && placed.iter().any(|(name, _)| *name == earlier.name) {
                self.abandon(fence, earlier.to).await?;
            }
        }
        let unnamed = self.creator.begin_restores(fence, &placed, run).await?;
        self.creator.pass_deletions(&unnamed).await?;
        Ok(unnamed)
    }

    /// Names a batch of restored colors. Returns the records of those with labels or a retention.
    pub(crate) async fn finish_restores(&self, colors: &[FilledColor]) -> Result<Vec<ColorRecord>, Failure> {
        check_batch(colors.len())?;
        for definition in colors.iter().filter_map(|color| color.definition.as_ref()) {
            labels::check(&definition.labels)?;
        }
        let _guard = self.catalog.lock_changes().await;
        loop {
            let current = self.catalog.current_cluster(&self.mode, failure).await?;
            let finished =
                operations::try_finish_restores(self.catalog.metadata(), self.catalog.local(), current, colors);
            if let Some(defined) = finished.await.map_err(failure)? {
                return Ok(defined);
            }
        }
    }

    pub(crate) async fn abandon(&self, store: &dyn Metadata, to: Color) -> Result<(), Failure> {
        operations::abandon_transfer(store, to).await.map_err(failure)?;
        // A cluster's only server does not watch its metadata, and would keep the records.
        let record = operations::color(store, to).await.map_err(failure)?;
        if let Some(tombstone) = record.filter(ColorRecord::is_tombstone) {
            self.deleter.color_deleted(&tombstone);
        }
        Ok(())
    }

    pub(crate) async fn survey(&self) -> Result<Survey, OperationError> {
        let Some(cluster) = operations::cluster(self.catalog.metadata()).await? else { return Ok(Survey::default()) };
        let tree = operations::tree(self.catalog.metadata()).await?;
        let shards = tree.shards_below(Position(0)).map(|record| (record.shard, record.leaf)).collect();
        Ok(Survey { transfers: cluster.transfers(), balance: cluster.balance(), shards, voters: cluster.voters() })
    }

    pub(crate) async fn await_outcome(&self, transfer: &Transfer) -> Result<Outcome, Failure> {
        Ok(wait_for(async || self.outcome(transfer).await).await?.unwrap_or(Outcome::UnderWay))
    }

    /// The outcome of a transfer; `None` while it is in progress.
    async fn outcome(&self, transfer: &Transfer) -> Result<Option<Outcome>, OperationError> {
        let cluster = operations::cluster(self.catalog.metadata()).await?;
        if cluster.is_some_and(|cluster| cluster.transfers().iter().any(|known| known.to == transfer.to)) {
            return Ok(None);
        }
        Ok(Some(match operations::color(self.catalog.metadata(), transfer.from.unwrap_or_default()).await? {
            Some(source) if source.moved_to() == Some(transfer.to) => Outcome::Moved,
            source => Outcome::Failed(source.and_then(|it| it.move_failure()).unwrap_or("it was deleted".to_owned())),
        }))
    }
}

fn check_batch(colors: usize) -> Result<(), Failure> {
    if colors > BATCH {
        return Err(Failure::Unsupported(format!("{colors} colors in one step of a restore: send at most {BATCH}")));
    }
    Ok(())
}

/// Resolves a target to a placement. Whatever the target leaves open is kept from the `present` placement, as far as
/// that fits.
fn resolve(
    tree: &Tree,
    name: &flexlog_tree_config::ColorName,
    target: &Target,
    present: Option<&ColorRecord>,
) -> Result<Placement, Failure> {
    let mut shards = target.shards.clone();
    shards.sort_unstable();
    shards.dedup();
    let given = u32::try_from(shards.len()).ok().filter(|count| *count > 0);
    if given.zip(target.width).is_some_and(|(given, width)| given != width) {
        return Err(Failure::Placement(
            "the width differs from the number of shards: give only one of them".to_owned(),
        ));
    }
    let width = given.or(target.width).or(present.map(|record| record.width)).unwrap_or(1);
    let default_placement = place(tree, name, &api::Placement { owner: target.owner.clone(), width })?;
    let is_below =
        |owner, shards: &[_]| shards.iter().all(|shard| tree.shards_below(owner).any(|it| it.shard == *shard));
    if shards.is_empty() {
        let top = if target.owner.is_some() { default_placement.owner } else { Position(0) };
        match present.filter(|record| record.width == width && is_below(top, &record.shards)) {
            Some(record) if target.owner.is_none() => {
                return Ok(Placement { owner: record.owner, shards: record.shards.clone() });
            }
            Some(record) => shards.clone_from(&record.shards),
            None => return Ok(default_placement),
        }
    }
    if let Some(shard) = shards.iter().find(|shard| !is_below(Position(0), &[**shard])) {
        return Err(Failure::Placement(format!(
            "there is no shard {shard} that takes colors: `flexlog status --tree` lists the shards"
        )));
    }
    let leaf = shards.first().and_then(|shard| tree.shard(*shard)).filter(|_| width == 1).map(|record| record.leaf);
    let kept = present.map(|record| record.owner).filter(|owner| is_below(*owner, &shards));
    let owner = if target.owner.is_some() { None } else { leaf.or(kept) };
    Ok(Placement { owner: owner.unwrap_or(default_placement.owner), shards })
}

/// Has a position serve in an epoch above `above`, and returns that epoch. `holder` is that of this server.
pub(crate) async fn renew(
    catalog: &Catalog,
    mode: &Mode,
    holder: Option<&Rc<PositionHolder>>,
    position: Position,
    above: Epoch,
) -> Result<Epoch, Failure> {
    let metadata = catalog.metadata();
    let record = operations::want_epoch(metadata, position, above).await.map_err(failure)?;
    let name = record.name.clone();
    if mode.is_only_server() {
        catalog.update_tree(|tree| tree.take(&record.into()));
        if let Some(holder) = holder {
            holder.check_position();
        }
    }
    let served =
        async || Ok(Some(operations::served_for_transfers(metadata, position).await?).filter(|it| *it > above));
    let not_serving = || Failure::NotReady(format!("sequencer '{name}' does not serve: see `flexlog status`"));
    wait_for(served).await?.ok_or_else(not_serving)
}
