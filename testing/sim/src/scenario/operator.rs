//! Creates, moves, deletes, forgets and restores colors. The decisions are the product's metadata operations, called
//! in the server's order. Clients keep using a color after its deletion, and for a while after it is forgotten.

use std::cell::RefCell;
use std::collections::BTreeMap;

use flexlog_engine::jobs::JobError;
use flexlog_engine::jobs::forgetting::{Cluster, LAST_ATTEMPT, ShardStep, forget_batch};
use flexlog_protocol::transfer::{Command, Phase, PhaseChange};
use flexlog_protocol::{Color, Epoch, Position, SeqNum, ShardId};
use flexlog_tree_config::operations::{self, DeletionBound, Deletions, Placement};
use flexlog_tree_config::{ColorName, ColorRecord, Metadata};
use futures::FutureExt;

use super::Checked;
use super::pace::Pace;
use crate::bug::Bug;
use crate::catalog::{Memory, done, is_deleted};
use crate::invariants::i17_positions_are_not_reused::{Recreated, highest_position};
use crate::invariants::{i15_moves_keep_everything as i15, liveness};
use crate::shape::{place_of, position_of, shard_id, shard_of};
use crate::transfers::Move;
use crate::transfers::mover::{self, Contents};
use crate::transfers::tool::{Port, Step, Stop};
use crate::world::World;

pub(super) struct Operator<'a, 'w> {
    pub(super) pace: Pace<'a, 'w>,
    store: Memory,
    /// The highest position that a reader has reached under each name, as of its last deletion.
    saved: BTreeMap<ColorName, SeqNum>,
    bound: DeletionBound,
}

pub(super) fn placement(owner: usize, shards: &[usize]) -> Placement {
    Placement { owner: position_of(owner), shards: shards.iter().copied().map(shard_id).collect() }
}

fn shards_of(record: &ColorRecord) -> Vec<usize> {
    record.shards.iter().copied().map(shard_of).collect()
}

fn present<T>(found: Option<T>) -> Checked<T> {
    found.ok_or_else(|| liveness::stuck("the metadata lacks a record, or refuses its only writer"))
}

impl<'a, 'w> Operator<'a, 'w> {
    pub(super) fn new(pace: Pace<'a, 'w>) -> Self {
        Self { store: pace.store.clone(), pace, saved: BTreeMap::new(), bound: DeletionBound::default() }
    }

    pub(super) fn world(&mut self) -> &mut World {
        self.pace.play.world
    }

    /// Any shards that the cluster still has, mostly under the owner of `earlier`.
    pub(super) fn any_placement(&mut self, earlier: &ColorRecord) -> Checked<Placement> {
        let tree = done(operations::tree(&self.store))?;
        let world = self.world();
        loop {
            let owner = if world.chooser.one_in(2) { place_of(earlier.owner) } else { world.any_place() };
            let mut shards = world.any_shards_below(owner);
            shards.retain(|shard| tree.shard(shard_id(*shard)).is_some());
            if !shards.is_empty() {
                return Ok(placement(owner, &shards));
            }
        }
    }

    fn record(&self, color: Color) -> Checked<ColorRecord> {
        present(done(operations::color(&self.store, color))?)
    }

    fn deleted(&self, name: &ColorName) -> Checked<Vec<Color>> {
        let all = done(operations::tombstones(&self.store))?;
        Ok(all.iter().filter(|record| record.name == *name && is_deleted(record)).map(|record| record.color).collect())
    }

    fn renew(&mut self, position: Position, above: Epoch) -> Checked<Epoch> {
        done(operations::want_epoch(&self.store, position, above))?;
        self.pace.until("a position serves in a later epoch", |_| {
            Ok(Some(done(operations::served_for_transfers(&self.store, position))?).filter(|served| *served > above))
        })
    }

    fn take_name(&mut self, name: &ColorName, owner: Position) -> Checked<Deletions> {
        let mut cluster = present(done(operations::cluster(&self.store))?)?;
        if self.world().is_bug(Bug::ForgottenEpochIgnored) {
            cluster.more.remove("forgotten_epoch");
        }
        let owners: Vec<_> = self.deleted(name)?.into_iter().map(Color::owner).collect();
        if let Some(floor) = done(operations::epoch_to_pass(&self.store, &cluster, owner, &owners))? {
            self.renew(owner, floor)?;
        }
        let mut deletions = Deletions::default();
        deletions.has_name = owners.contains(&owner);
        Ok(deletions)
    }

    /// Clients begin to use a color that has got its name.
    fn publish(&mut self, record: ColorRecord) -> ColorRecord {
        let saved = self.saved.get(&record.name).copied().unwrap_or_default();
        self.world().transfers.recreated.push(Recreated { color: record.color, saved });
        self.world().shape.put_color(record.color, shards_of(&record));
        record
    }

    pub(super) fn create(&mut self, name: &str, placement: &Placement) -> Checked<ColorRecord> {
        let name = present(ColorName::new(name).ok())?;
        let deletions = self.take_name(&name, placement.owner)?;
        let record = present(done(operations::try_create_color(&self.store, &name, placement, deletions))?)?;
        Ok(self.publish(record))
    }

    /// Waits until a client has seen a new record of a color.
    pub(super) fn await_append(&mut self, color: Color) -> Checked {
        let end = self.world().history.color(color).end.unwrap_or_default();
        self.pace.until("a color gets another record", |world| {
            Ok(world.history.color(color).shown.range(end..).next().map(|_| ()))
        })
    }

    pub(super) fn delete(&mut self, color: Color) -> Checked {
        done(operations::delete_color(&self.store, color))?;
        self.announce_tombstones()
    }

    /// Notes how far the readers of newly deleted colors have come, and tells the servers.
    fn announce_tombstones(&mut self) -> Checked {
        let world = &mut *self.pace.play.world;
        for record in done(operations::tombstones(&self.store))? {
            if !world.history.color(record.color).is_deleted {
                let saved = self.saved.entry(record.name.clone()).or_default();
                *saved = highest_position(&world.history, &[], record.color).max(*saved);
                if is_deleted(&record) {
                    world.color_deleted(record.color)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn give_up(&mut self, shard: usize) -> Checked {
        present(done(operations::give_up_shard(&self.store, shard_id(shard)))?.then_some(()))?;
        for record in done(operations::tombstones(&self.store))? {
            self.world().history.color(record.color).lost_shard =
                record.shards.contains(&shard_id(shard)).then_some(shard);
        }
        self.announce_tombstones()
    }

    pub(super) fn relocate(&mut self, source: &ColorRecord) -> Checked<ColorRecord> {
        let placement = self.any_placement(source)?;
        let transfer =
            done(operations::begin_move(&self.store, &source.name, source.color, &placement, Deletions::default()))?;
        let target = self.record(transfer.to)?;
        let world = self.world();
        world.history.color(target.color).source = Some(source.color);
        world.transfers.moves.push(Move::new(source.color, shards_of(source), target.color, shards_of(&target)));
        self.pace.until("a color is moved", |world| {
            if world.transfers.tools[0].is_none() {
                world.start_mover(0, false);
            }
            world.run_tool(0)?;
            Ok(world.transfers.running().is_none().then_some(()))
        })?;
        done(operations::finish_transfer(&self.store, transfer.to, transfer.attempt))?;
        self.world().shape.put_color(source.color, shards_of(source));
        Ok(target)
    }

    pub(super) fn back_up(&mut self, record: &ColorRecord) -> Checked<Contents> {
        self.pace.perform("a color is backed up", |port| mover::back_up(port, record.color, shards_of(record)))
    }

    /// Restores the name of a deleted color. The clock is no help: it is behind the cluster's epochs.
    pub(super) fn restore(&mut self, deleted: &ColorRecord, backup: &Contents) -> Checked<ColorRecord> {
        let name = &deleted.name;
        let placement = self.any_placement(deleted)?;
        let is_planted = self.world().is_bug(Bug::RestoredInOldEpoch);
        let deletions = if is_planted { Deletions::default() } else { self.take_name(name, placement.owner)? };
        let new = [operations::NewRestore { name: name.clone(), placement, deletions }];
        let cluster = done(operations::versioned_cluster(&self.store))?;
        let begun = present(done(operations::try_begin_restores(&self.store, &self.store, cluster, &new, None))?)?;
        let transfer = present(begun.into_iter().next())?.transfer;
        let target = self.record(transfer.to)?;
        if target.color.is_successor() {
            self.bound = done(self.bound.covering(&self.store, &self.deleted(name)?))?;
            self.renew(target.owner, self.bound.epoch())?;
        }
        let next = self.renew(target.owner, backup.epoch())?;
        self.world().history.color(target.color).source = Some(backup.color);
        let plan = Move::new(backup.color, Vec::new(), target.color, shards_of(&target));
        self.pace.perform("a color is restored", |port| mover::restore(port, plan.clone(), backup.clone(), next))?;
        done(operations::finish_transfer(&self.store, transfer.to, transfer.attempt))?;
        i15::restored(&self.world().history, backup, target.color)?;
        Ok(self.publish(target))
    }

    /// Forgets a batch, if there are at least `threshold` tombstones for it.
    pub(super) fn forget(&mut self, threshold: usize) -> Checked {
        if done(operations::forgettable(&self.store))?.len() < threshold {
            return Ok(());
        }
        let tombstones = done(operations::tombstones(&self.store))?;
        // The root's holder may crash before the last step.
        let renews = self.world().chooser.one_in(2);
        let holder = RootHolder { store: self.store.clone(), renews, operator: RefCell::new((&mut *self, Ok(()))) };
        let forgotten = forget_batch(&holder, tombstones).now_or_never();
        holder.operator.into_inner().1?;
        let colors = present(forgotten.and_then(Result::ok))?;
        self.world().transfers.forgotten.extend(&colors);
        self.pace.pass("clients use forgotten colors", 3)?;
        self.retire(&colors);
        Ok(())
    }

    /// Clients stop using these colors.
    fn retire(&mut self, colors: &[Color]) {
        let shape = &mut self.world().shape;
        shape.colors.retain(|(color, _)| !colors.contains(color));
        // The client of a shard that was given up has no others.
        for shard in shape.shards.iter_mut().filter(|shard| shard.colors.iter().any(|color| !colors.contains(color))) {
            shard.colors.retain(|color| !colors.contains(color));
        }
    }

    /// Leaves only live colors to the final audit.
    pub(super) fn finish(&mut self) -> Checked {
        self.forget(1)?;
        self.retire(&done(operations::deleted_colors(&self.store))?);
        Ok(())
    }
}

/// The cluster of a batch. Each of its steps takes turns until it has succeeded.
struct RootHolder<'o, 'a, 'w> {
    store: Memory,
    renews: bool,
    /// With the first violation.
    operator: RefCell<(&'o mut Operator<'a, 'w>, Checked)>,
}

impl RootHolder<'_, '_, '_> {
    fn step(&self, act: impl FnOnce(&mut Operator<'_, '_>) -> Checked) {
        let (operator, checked) = &mut *self.operator.borrow_mut();
        if checked.is_ok() {
            *checked = act(operator);
        }
    }
}

impl Cluster for RootHolder<'_, '_, '_> {
    fn metadata(&self) -> &dyn Metadata {
        &self.store
    }

    fn local_copy(&self) -> &dyn Metadata {
        &self.store
    }

    async fn settle(&self, _: &[ColorRecord]) {
        self.step(|operator| operator.announce_tombstones());
    }

    async fn shards(&self) -> Result<Vec<ShardId>, JobError> {
        Ok(operations::tree(&self.store).await?.shards.iter().map(|record| record.shard).collect())
    }

    async fn run_on(&self, shard: ShardId, step: ShardStep, colors: &[Color]) -> Result<(), JobError> {
        for &color in colors {
            self.step(|operator| {
                let is_forgetting = step == ShardStep::Forget;
                let [is_repeated, repeats_drop] = [(); 2].map(|()| is_forgetting && operator.world().chooser.one_in(4));
                let steps = if is_repeated { vec![step, ShardStep::Drop, step] } else { vec![step] };
                let run = |port| run_steps(port, color, shard_of(shard), steps.clone(), repeats_drop);
                operator.pace.perform("a shard drops or forgets a color", run)
            });
        }
        self.step(|operator| operator.pace.pass("clients use colors that only have tombstones", 1));
        Ok(())
    }

    fn on_forgotten(&self, _: &[Color]) {}

    async fn renew(&self, position: Position, above: Epoch) {
        if self.renews {
            self.step(|_| done(operations::want_epoch(&self.store, position, above)).map(drop));
        }
    }
}

/// `repeats_drop`: the command of an earlier attempt arrives late.
pub(super) async fn run_steps(
    port: Port,
    color: Color,
    shard: usize,
    steps: Vec<ShardStep>,
    repeats_drop: bool,
) -> Step {
    let send = async |command| -> Step<bool> { Ok(port.try_command(&port.members(&[shard]).await, command).await?[0]) };
    for step in steps {
        if !step.run(color, &send).await? {
            return Err(Stop::GivesUp);
        }
    }
    if repeats_drop {
        send(Command::Enter(PhaseChange { color, attempt: LAST_ATTEMPT, phase: Phase::Dropped })).await?;
    }
    Ok(())
}
