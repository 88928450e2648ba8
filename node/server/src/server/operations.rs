//! Executes an operator's [`Operation`], and locates moved colors.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flexlog_admin::operation::{NameOperation, Operation, Outcome, ShardOperation, Survey, Target, Transfer};
use flexlog_engine::standby::Input;
use flexlog_protocol::api::{self, ColorInfo, Failure, Hello, Role};
use flexlog_protocol::net::ClientConnection;
use flexlog_protocol::record::EXTENDED_WIRE_VERSION;
use flexlog_protocol::transfer::WIRE_VERSION;
use flexlog_protocol::{Color, Epoch, Position};
use flexlog_tree_config::ColorRecord;
use flexlog_tree_config::operations::{self, OperationError, Placement, Tree};
use flexlog_tree_config::record::CHANGES_FORMAT;
use futures::future::join_all;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::catalog::{NotServed, color_name, metadata_failure, place};
use super::{Server, hello};
use crate::error::is_transient;

/// Timeout for learning a process's protocol version.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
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

impl Server {
    /// The current color that an id refers to, following moves.
    pub(super) async fn locate(&self, color: Color) -> Result<ColorInfo, Failure> {
        match operations::locate(&*self.metadata, color).await.map_err(failure)? {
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

    pub(super) async fn operate(self: &Rc<Self>, json: &[u8]) -> Result<Bytes, Failure> {
        match serde_json::from_slice(json) {
            Ok(ShardOperation::GiveUp(shard)) => return reply(self.give_up(shard).await?),
            Ok(ShardOperation::GivenUp) => {
                return reply(operations::given_up_shards(&*self.metadata).await.map_err(failure)?);
            }
            Ok(ShardOperation::Drained) => return reply(self.drained()),
            _ => {}
        }
        if let Ok(operation) = serde_json::from_slice(json) {
            return self.operate_node(operation).await;
        }
        let metadata = &*self.metadata;
        match serde_json::from_slice(json) {
            Ok(NameOperation::Reserve(names, above)) => {
                self.prepare().await?;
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
            self.prepare().await?;
        }
        match operation {
            Operation::Prepare => reply(self.prepare().await?),
            Operation::Move { name, target } => reply(self.begin_move(&name, &target).await?),
            Operation::Restore { name, target } => reply(self.begin_restore(&name, &target).await?),
            // The placement would move the leaders back.
            Operation::Balance(balance) if balance.leaders && self.node.is_some() => Err(Failure::Metadata(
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
            Operation::Renew { position, above } => reply(self.renew(position, above).await?),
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
                self.drive_standby(Input::TakeOver);
                reply(())
            }
        }
    }

    /// Fails unless all processes support shard commands. One that does not would lose its link to its shard.
    pub(super) async fn check_prepared(&self) -> Result<(), Failure> {
        if !self.catalog.is_prepared.get() {
            let cluster = operations::cluster(&*self.metadata).await.map_err(failure)?;
            self.catalog.is_prepared.set(cluster.is_some_and(|cluster| cluster.format >= CHANGES_FORMAT));
        }
        let unprepared = || Failure::Unsupported("commands to shards before the cluster is prepared".to_owned());
        self.catalog.is_prepared.get().then_some(()).ok_or_else(unprepared)
    }

    /// Checks that all processes support shard commands, and records that in the metadata. An unreachable process is
    /// skipped: if it is of an older release, it will not start again.
    pub(super) async fn prepare(&self) -> Result<(), Failure> {
        if self.check_prepared().await.is_ok() {
            return Ok(());
        }
        if let Some(outdated) = self.older_than(WIRE_VERSION).await? {
            return Err(Failure::Metadata(format!(
                "this needs all processes to be updated, and those at {outdated} are of an earlier release"
            )));
        }
        operations::prepare(&*self.metadata).await.map_err(failure)
    }

    /// Refuses the feature `what` while a reachable process does not support extended records and labels.
    pub(super) async fn require_extensions(&self, what: &str) -> Result<(), Failure> {
        if !self.catalog.has_extensions.get()
            && let Some(outdated) = self.older_than(EXTENDED_WIRE_VERSION).await?
        {
            return Err(Failure::Unsupported(format!("{what}: upgrade the processes at {outdated}")));
        }
        self.catalog.has_extensions.set(true);
        Ok(())
    }

    /// Lists the addresses of the reachable processes that lack this version of the protocol, if there are any.
    async fn older_than(&self, version: u32) -> Result<Option<String>, Failure> {
        let Some(peers) = self.peers.as_ref().filter(|_| !self.is_single_process()) else { return Ok(None) };
        let all = self.process_addresses().await.map_err(failure)?;
        let own: Hello = hello(self.cluster, Role::Client);
        let outdated = async |address| {
            let dialed = timeout(HELLO_TIMEOUT, peers.transport.dial(address, &own, &self.access.key)).await;
            let connection: ClientConnection = dialed.ok()?.ok()?;
            (connection.hello.version < version).then_some(address)
        };
        let outdated: Vec<&str> =
            join_all(all.iter().map(String::as_str).map(outdated)).await.into_iter().flatten().collect();
        Ok((!outdated.is_empty()).then(|| outdated.join(", ")))
    }

    /// The addresses of all processes of a multi-process cluster.
    pub(super) async fn process_addresses(&self) -> Result<BTreeSet<String>, OperationError> {
        let Some(peers) = self.peers.as_ref().filter(|_| !self.is_single_process()) else { return Ok(BTreeSet::new()) };
        let tree = operations::tree(&*self.metadata).await?;
        let positions = tree.positions.iter().flat_map(|it| [&*it.address, super::address_of(it)]);
        let others = tree.replicas.iter().flat_map(|it| &it.addresses).chain(peers.standbys.values().flatten());
        Ok(positions.map(str::to_owned).chain(others.cloned()).collect())
    }

    async fn begin_move(self: &Rc<Self>, name: &str, target: &Target) -> Result<Option<Transfer>, Failure> {
        let record = self.catalog.lookup(name).await?;
        let metadata = &*self.metadata;
        let tree = operations::tree(metadata).await.map_err(failure)?;
        let placement = resolve(&tree, &record.name, target, Some(&record))?;
        if (placement.owner, &placement.shards) == (record.owner, &record.shards) {
            return Ok(None);
        }
        let placement =
            self.avoid_lost_shards(placement, |tree| resolve(tree, &record.name, target, Some(&record))).await;
        let from = Some(record.color);
        operations::try_begin_transfer(metadata, &record.name, from, &placement, self.deletions())
            .await
            .map_err(failure)
    }

    /// Starts a restore, abandoning any interrupted restore of the same name.
    async fn begin_restore(self: &Rc<Self>, name: &str, target: &Target) -> Result<Transfer, Failure> {
        let name = color_name(name)?;
        let metadata = &*self.metadata;
        let placement = resolve(&operations::tree(metadata).await.map_err(failure)?, &name, target, None)?;
        // The backup's owner may have no other shard than the lost one.
        let anywhere = Target { owner: None, ..target.clone() };
        let choose =
            |tree: &Tree| resolve(tree, &name, target, None).or_else(|_| resolve(tree, &name, &anywhere, None));
        let placement = self.avoid_lost_shards(placement, choose).await;
        let before = operations::cluster(metadata).await.map_err(failure)?.map(|cluster| cluster.transfers());
        let begin =
            async |deletions| operations::try_begin_transfer(metadata, &name, None, &placement, deletions).await;
        let transfer = self.take_name(&name, placement.owner, failure, begin).await?;
        for earlier in before.iter().flatten().filter(|earlier| earlier.name == transfer.name) {
            self.free_if_abandoned(earlier.to).await?;
        }
        self.pass_deletions(&name, transfer.to).await?;
        Ok(transfer)
    }

    /// Deletes an abandoned color locally. A cluster's only server does not watch its metadata, and would keep the
    /// records.
    async fn free_if_abandoned(self: &Rc<Self>, color: Color) -> Result<(), Failure> {
        let record = operations::color(&*self.metadata, color).await.map_err(failure)?;
        if let Some(tombstone) = record.filter(ColorRecord::is_tombstone) {
            self.color_deleted(&tombstone);
        }
        Ok(())
    }

    pub(super) async fn renew(self: &Rc<Self>, position: Position, above: Epoch) -> Result<Epoch, Failure> {
        let metadata = &*self.metadata;
        let record = operations::want_epoch(metadata, position, above).await.map_err(failure)?;
        let name = record.name.clone();
        if self.peers.is_none() {
            self.catalog.update_tree(|tree| tree.take(&record.into()));
            self.check_position();
        }
        let served =
            async || Ok(Some(operations::served_for_transfers(metadata, position).await?).filter(|it| *it > above));
        let not_serving = || Failure::NotReady(format!("sequencer '{name}' does not serve: see `flexlog status`"));
        wait_for(served).await?.ok_or_else(not_serving)
    }

    async fn survey(&self) -> Result<Survey, OperationError> {
        let Some(cluster) = operations::cluster(&*self.metadata).await? else { return Ok(Survey::default()) };
        let tree = operations::tree(&*self.metadata).await?;
        let shards = tree.shards_below(Position(0)).map(|record| (record.shard, record.leaf)).collect();
        Ok(Survey { transfers: cluster.transfers(), balance: cluster.balance(), shards, voters: cluster.voters() })
    }

    /// The outcome of a transfer; `None` while it is in progress.
    async fn outcome(&self, transfer: &Transfer) -> Result<Option<Outcome>, OperationError> {
        let cluster = operations::cluster(&*self.metadata).await?;
        if cluster.is_some_and(|cluster| cluster.transfers().iter().any(|known| known.to == transfer.to)) {
            return Ok(None);
        }
        Ok(Some(match operations::color(&*self.metadata, transfer.from.unwrap_or_default()).await? {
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
            "there is no shard {shard} that takes colors: `flexlog status` names all"
        )));
    }
    let leaf = shards.first().and_then(|shard| tree.shard(*shard)).filter(|_| width == 1).map(|record| record.leaf);
    let kept = present.map(|record| record.owner).filter(|owner| is_below(*owner, &shards));
    let owner = if target.owner.is_some() { None } else { leaf.or(kept) };
    Ok(Placement { owner: owner.unwrap_or(default_placement.owner), shards })
}
