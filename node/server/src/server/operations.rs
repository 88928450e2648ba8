//! Executes an operator's [`Operation`], and locates moved colors.

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flexlog_admin::node::NodeOperation;
use flexlog_admin::operation::{NameOperation, Operation, Outcome, ShardOperation, Survey, Target, Transfer};
use flexlog_admin::upgrade::UpgradeOperation;
use flexlog_engine::standby::Input;
use flexlog_protocol::api::{self, ColorInfo, Failure};
use flexlog_protocol::{Color, Epoch, Position, ReplicaId};
use flexlog_tree_config::ColorRecord;
use flexlog_tree_config::operations::{self, OperationError, Placement, Tree};
use serde::Serialize;
use tokio::time::sleep;

use super::catalog::{Catalog, NotServed, color_name, metadata_failure, place};
use super::creation::Creator;
use super::deletion::Deleter;
use super::finalizer::Finalizer;
use super::lost_shards::give_up;
use super::mode::Mode;
use super::position::{PositionHolder, witness};
use super::rebalancer::Rebalancer;
use super::reconcile::Roster;
use super::versions::Versions;
use crate::error::is_transient;

/// How long an operation waits for the metadata to change, and the longest pause between two polls.
const WAIT: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// Maps transient errors to `NotReady`, which clients retry. Every operation is idempotent.
pub(crate) fn failure(error: OperationError) -> Failure {
    if is_transient(&error) { Failure::NotReady(error.to_string()) } else { metadata_failure(error) }
}

pub(crate) fn reply(value: impl Serialize) -> Result<Bytes, Failure> {
    serde_json::to_vec(&value).map(Bytes::from).map_err(|error| Failure::Metadata(error.to_string()))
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

/// Executes operators' commands.
pub(super) struct Operations {
    name: String,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    holder: Option<Rc<PositionHolder>>,
    rebalancer: Rc<Rebalancer>,
    creator: Rc<Creator>,
    deleter: Rc<Deleter>,
    versions: Rc<Versions>,
    finalizer: Rc<Finalizer>,
}

impl Operations {
    #[expect(clippy::too_many_arguments, reason = "they list what this part may touch")]
    pub(super) fn new(
        name: &str,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        holder: Option<&Rc<PositionHolder>>,
        rebalancer: &Rc<Rebalancer>,
        creator: &Rc<Creator>,
        deleter: &Rc<Deleter>,
        versions: &Rc<Versions>,
        finalizer: &Rc<Finalizer>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            holder: holder.cloned(),
            rebalancer: Rc::clone(rebalancer),
            creator: Rc::clone(creator),
            deleter: Rc::clone(deleter),
            versions: Rc::clone(versions),
            finalizer: Rc::clone(finalizer),
        }
    }

    /// The current color that an id refers to, following moves.
    pub(super) async fn locate(&self, color: Color) -> Result<ColorInfo, Failure> {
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

    pub(super) async fn operate(&self, json: &[u8]) -> Result<Bytes, Failure> {
        match serde_json::from_slice(json) {
            Ok(ShardOperation::GiveUp(shard)) => {
                return reply(give_up(&self.catalog, &self.mode, &self.versions, shard).await?);
            }
            Ok(ShardOperation::GivenUp) => {
                return reply(operations::given_up_shards(self.catalog.metadata()).await.map_err(failure)?);
            }
            Ok(ShardOperation::ProbeHolder(position, epoch)) => {
                return reply(witness::probe_holder(&self.catalog, &self.mode, position, epoch).await);
            }
            Ok(ShardOperation::Drained) => return reply(self.roster().map(Roster::drained).unwrap_or_default()),
            _ => {}
        }
        match serde_json::from_slice(json) {
            Ok(UpgradeOperation::IsFinalized) => return reply(self.catalog.tree().is_finalized()),
            Ok(UpgradeOperation::IsFullyFinalized) => return reply(self.catalog.tree().is_fully_finalized()),
            Ok(UpgradeOperation::AllowsRemoval) => return reply(self.catalog.tree().allows_removal()),
            Ok(UpgradeOperation::Finalize) => return reply(self.finalizer.finalize().await?),
            Err(_) => {}
        }
        if let Ok(operation) = serde_json::from_slice(json) {
            return self.operate_node(operation).await;
        }
        let metadata = self.catalog.metadata();
        match serde_json::from_slice(json) {
            Ok(NameOperation::Reserve(names, above)) => {
                self.versions.prepare().await?;
                return reply(operations::reserve_names(metadata, &names, above).await.map_err(failure)?);
            }
            Ok(NameOperation::Reservations) => {
                let cluster = operations::cluster(metadata).await.map_err(failure)?;
                return reply(cluster.map(|cluster| cluster.reservations()).unwrap_or_default());
            }
            Ok(NameOperation::Release(names)) => {
                return reply(operations::release_names(metadata, &names).await.map_err(failure)?);
            }
            _ => {}
        }
        if json == super::forgetting::PROBE {
            return reply(true);
        }
        let unknown = |_| Failure::Unsupported("this operation: update the node".to_owned());
        let operation = serde_json::from_slice(json).map_err(unknown)?;
        if let Operation::Move { .. } | Operation::Restore { .. } | Operation::Balance(_) | Operation::Renew { .. } =
            operation
        {
            self.versions.prepare().await?;
        }
        match operation {
            Operation::Prepare => reply(self.versions.prepare().await?),
            Operation::Move { name, target } => reply(self.begin_move(&name, &target).await?),
            Operation::Restore { name, target } => reply(self.begin_restore(&name, &target).await?),
            // The placement would move the leaders back.
            Operation::Balance(balance) if balance.leaders && self.mode.is_node() => Err(Failure::Metadata(
                "nodes spread their leaders by themselves: run `flexlog cluster balance colors`".to_owned(),
            )),
            Operation::Balance(balance) => {
                operations::set_balance(metadata, balance).await.map_err(failure)?;
                self.rebalancer.wake();
                reply(())
            }
            Operation::Epoch(position) => {
                let holder = operations::position(metadata, position).await.map_err(failure)?.holder;
                reply(holder.map_or(Epoch(0), |holder| holder.epoch))
            }
            Operation::Renew { position, above } => {
                reply(renew(&self.catalog, &self.mode, self.holder.as_ref(), position, above).await?)
            }
            Operation::Survey => reply(self.survey().await.map_err(failure)?),
            Operation::Claim(to) => reply(operations::claim_transfer(metadata, to).await.map_err(failure)?),
            Operation::Finish { to, attempt } => {
                reply(operations::finish_transfer(metadata, to, attempt).await.map_err(failure)?)
            }
            Operation::Fail { to, attempt, why } => {
                reply(operations::fail_transfer(metadata, to, attempt, &why).await.map_err(failure)?)
            }
            Operation::Abandon(to) => {
                operations::abandon_transfer(metadata, to).await.map_err(failure)?;
                reply(self.free_if_abandoned(to).await?)
            }
            Operation::Await(transfer) => {
                reply(wait_for(async || self.outcome(&transfer).await).await?.unwrap_or(Outcome::UnderWay))
            }
            Operation::Drain { replica, is_drained } => reply(self.drain(replica, is_drained)?),
            Operation::TakeOver => {
                if let Some(holder) = &self.holder {
                    holder.drive_standby(Input::TakeOver);
                }
                reply(())
            }
        }
    }

    /// Executes a node's operation, if this server is a gateway.
    async fn operate_node(&self, operation: NodeOperation) -> Result<Bytes, Failure> {
        match &*self.mode {
            Mode::Gateway { operator, .. } => operator(operation).await,
            Mode::Hosted { .. } => {
                Err(Failure::Metadata(format!("use the address of the node, without '/{}'", self.name)))
            }
            Mode::Up { .. } | Mode::UpShard { .. } | Mode::Topology { .. } => Err(Failure::Unsupported(
                "operations on nodes here: this cluster was not started with `flexlog serve`".to_owned(),
            )),
        }
    }

    fn roster(&self) -> Option<&Roster> {
        self.holder.as_deref().map(PositionHolder::roster)
    }

    fn drain(&self, replica: ReplicaId, is_drained: bool) -> Result<(), Failure> {
        if self.roster().is_some_and(|roster| roster.drain(replica, is_drained)) {
            return Ok(());
        }
        Err(Failure::Metadata(format!("'{}' does not lead replica {replica} now: try again", self.name)))
    }

    async fn begin_move(&self, name: &str, target: &Target) -> Result<Option<Transfer>, Failure> {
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
        let from = Some(record.color);
        operations::try_begin_transfer(metadata, &record.name, from, &placement, self.creator.deletions())
            .await
            .map_err(failure)
    }

    /// Starts a restore, abandoning any interrupted restore of the same name.
    async fn begin_restore(&self, name: &str, target: &Target) -> Result<Transfer, Failure> {
        let name = color_name(name)?;
        let metadata = self.catalog.metadata();
        let placement = resolve(&operations::tree(metadata).await.map_err(failure)?, &name, target, None)?;
        // The backup's owner may have no other shard than the lost one.
        let anywhere = Target { owner: None, ..target.clone() };
        let choose =
            |tree: &Tree| resolve(tree, &name, target, None).or_else(|_| resolve(tree, &name, &anywhere, None));
        let placement = self.creator.avoid_lost_shards(placement, choose).await;
        let before = operations::cluster(metadata).await.map_err(failure)?.map(|cluster| cluster.transfers());
        let begin =
            async |deletions| operations::try_begin_transfer(metadata, &name, None, &placement, deletions).await;
        let transfer = self.creator.take_names(std::slice::from_ref(&name), placement.owner, failure, begin).await?;
        for earlier in before.iter().flatten().filter(|earlier| earlier.name == transfer.name) {
            self.free_if_abandoned(earlier.to).await?;
        }
        self.creator.pass_deletions(&name, transfer.to).await?;
        Ok(transfer)
    }

    /// Deletes an abandoned color locally. A cluster's only server does not watch its metadata, and would keep the
    /// records.
    async fn free_if_abandoned(&self, color: Color) -> Result<(), Failure> {
        let record = operations::color(self.catalog.metadata(), color).await.map_err(failure)?;
        if let Some(tombstone) = record.filter(ColorRecord::is_tombstone) {
            self.deleter.color_deleted(&tombstone);
        }
        Ok(())
    }

    async fn survey(&self) -> Result<Survey, OperationError> {
        let Some(cluster) = operations::cluster(self.catalog.metadata()).await? else { return Ok(Survey::default()) };
        let tree = operations::tree(self.catalog.metadata()).await?;
        let shards = tree.shards_below(Position(0)).map(|record| (record.shard, record.leaf)).collect();
        Ok(Survey { transfers: cluster.transfers(), balance: cluster.balance(), shards, voters: cluster.voters() })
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
pub(super) async fn renew(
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
