//! Creates colors so that they number above everything that their name has had (I17).
//!
//! | the name may have belonged to | the new color |
//! |---|---|
//! | a deleted color of the same owner | is a successor, which that owner starts above all its numbers; if restored, it waits for a later epoch |
//! | a deleted color of another owner | waits until its owner serves in a later epoch than that one |
//! | a forgotten color, or one of a backup's cluster | waits until its owner serves above the epoch recorded for those |

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::slice;
use std::time::{Duration, Instant};

use flexlog_protocol::api::{self, Failure};
use flexlog_protocol::topic::Definition;
use flexlog_protocol::{Color, Epoch, Position};
use flexlog_tree_config::operations::topics::BATCH;
use flexlog_tree_config::operations::{
    self, Deletions, NewColors, NewRestore, OperationError, Placement, Tree, UnnamedColor,
};
use flexlog_tree_config::{ClusterRecord, ColorName, ColorRecord, Key, Metadata};

use super::batcher::Batcher;
use super::catalog::{Catalog, color_name, metadata_failure, place};
use super::operations::{failure, renew};
use super::placement::Probes;
use super::predecessor::check_deletions_are_known;
use crate::server::clients::fence::Fence;
use crate::server::mode::Mode;
use crate::server::position::PositionHolder;

/// A creation that has waited this long is refused. Its client repeats it, unless that has given up.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// A color that waits for its batch.
#[derive(Clone)]
struct NewColor {
    name: ColorName,
    placement: Placement,
    definition: Definition,
    creator: Option<u64>,
    fence: Fence,
    /// The epoch that the owner is known to have passed.
    passed: Epoch,
    since: Instant,
}

/// What became of a [`NewColor`].
enum Outcome {
    Created(Box<ColorRecord>),
    Exists,
    Needs(Preparation),
    Again,
}

/// What must precede a creation. It may wait for a shard or an owner that is down, so it holds no lock.
enum Preparation {
    /// The shards must confirm the deletion of these colors.
    Check(Vec<Color>),
    /// The owner must serve above this epoch.
    Pass(Epoch),
}

/// Places and creates colors.
pub(crate) struct Creator {
    probes: Probes,
    /// The bound that the last restore used.
    deletion_bound: Cell<operations::DeletionBound>,
    queue: Batcher<NewColor, Result<Outcome, Failure>, Failure>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    holder: Option<Rc<PositionHolder>>,
}

impl Creator {
    pub(crate) fn new(catalog: &Rc<Catalog>, mode: &Rc<Mode>, holder: Option<&Rc<PositionHolder>>) -> Self {
        Self {
            probes: Probes::default(),
            deletion_bound: Cell::default(),
            queue: Batcher::pausing(BATCH),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            holder: holder.cloned(),
        }
    }

    /// See [`Probes::avoid_lost_shards`].
    pub(crate) async fn avoid_lost_shards(
        &self,
        preferred: Placement,
        choose: impl Fn(&Tree) -> Result<Placement, Failure>,
    ) -> Placement {
        self.probes.avoid_lost_shards(&self.catalog, &self.mode, preferred, choose).await
    }

    /// Finds a color by name, or creates it in one step if `create` gives a placement. Also returns whether this call
    /// has created it. Only a new color gets the `definition` and the `creator`.
    pub(crate) async fn find_or_create(
        &self,
        fence: &Fence,
        name: &str,
        create: Option<api::Placement>,
        definition: Definition,
        creator: Option<u64>,
    ) -> Result<(ColorRecord, bool), Failure> {
        let parsed = color_name(name)?;
        let existing = |record| (record, false);
        // The batch finds out whether a name that is unknown here is new.
        let is_known = self.catalog.has_heard_of(name).await;
        let requested = match create {
            Some(requested) if !is_known => requested,
            create => match (self.catalog.lookup(name).await, create) {
                (Err(Failure::NoSuchColor(_)), Some(requested)) => requested,
                (Err(missing @ Failure::NoSuchColor(_)), None) => {
                    self.check_gone(&[parsed]).await?;
                    return Err(missing);
                }
                (found, _) => return found.map(existing),
            },
        };
        let placement = match self.place(&parsed, &requested).await {
            Ok(placement) => placement,
            // The placement applies only to a new color.
            Err(why) => return self.catalog.lookup(name).await.map(existing).or(Err(why)),
        };
        let (fence, since) = (fence.clone(), Instant::now());
        let mut new = NewColor { name: parsed, placement, definition, creator, fence, passed: Epoch(0), since };
        loop {
            let outcome = self.queue.submit(new.clone(), async |batch| self.create_all(batch).await).await?;
            match outcome.transpose()? {
                Some(Outcome::Created(record)) => {
                    // The color may belong to another shard.
                    let _ = self.catalog.admit(&record);
                    return Ok((*record, true));
                }
                Some(Outcome::Exists) => match self.catalog.lookup(name).await {
                    Err(Failure::NoSuchColor(_)) => {}
                    found => return found.map(existing),
                },
                Some(Outcome::Needs(step)) => self.prepare(step, new.placement.owner, &mut new.passed).await?,
                Some(Outcome::Again) | None => {}
            }
        }
    }

    /// One attempt to create colors in one transaction. Returns no outcomes after a conflict.
    async fn create_all(&self, colors: Vec<NewColor>) -> Result<Vec<Result<Outcome, Failure>>, Failure> {
        let _guard = self.catalog.lock_changes().await;
        let (version, cluster) = self.catalog.current_cluster(&self.mode, metadata_failure).await?;
        let mut batch = NewColors::after(version, cluster.clone());
        let mut outcomes = Vec::new();
        for new in &colors {
            outcomes.push(if new.since.elapsed() > MAX_WAIT {
                Err(Failure::NotReady(format!("color '{}' has waited too long for its creation: try again", new.name)))
            } else {
                self.add(&mut batch, &cluster, new).await.map_err(retry_restores(metadata_failure))
            });
        }
        let committed = batch.try_commit(self.catalog.metadata()).await.map_err(metadata_failure)?;
        let Some(revision) = committed else { return Ok(Vec::new()) };
        for (new, outcome) in colors.iter().zip(&outcomes) {
            if let Ok(Outcome::Created(record)) = outcome {
                new.fence.set_limit(Key::Color(record.color), revision);
            }
        }
        Ok(outcomes)
    }

    async fn add(
        &self,
        batch: &mut NewColors,
        cluster: &ClusterRecord,
        new: &NewColor,
    ) -> Result<Outcome, OperationError> {
        let NewColor { name, placement, definition, creator, fence, passed, .. } = new;
        let local = self.catalog.local();
        if operations::find_color(local, name).await?.is_some() {
            return Ok(Outcome::Exists);
        }
        let deletions = match self.judge(fence, cluster, slice::from_ref(name), placement.owner, *passed).await? {
            Ok(deletions) => deletions,
            Err(step) => return Ok(Outcome::Needs(step)),
        };
        // The owner notes the shards that it lacks without a change of the cluster's record.
        check_sealed(if *passed > Epoch(0) { self.catalog.metadata() } else { local }, name, placement).await?;
        let record = batch.add(local, name, placement, deletions, definition, *creator).await?;
        Ok(record.map_or(Outcome::Again, |record| Outcome::Created(Box::new(record))))
    }

    /// Places a new color, on shards that can append if possible.
    pub(crate) async fn place(&self, name: &ColorName, requested: &api::Placement) -> Result<Placement, Failure> {
        let placement = place(&self.catalog.tree(), name, requested)?;
        Ok(self.avoid_lost_shards(placement, |tree| place(tree, name, requested)).await)
    }

    /// Like [`Creator::take_names`], for colors that are empty and take appends at once.
    pub(crate) async fn create<T>(
        &self,
        fence: &Fence,
        names: &[ColorName],
        placement: &Placement,
        failure: fn(OperationError) -> Failure,
        attempt: impl AsyncFn(Deletions) -> Result<Option<T>, OperationError>,
    ) -> Result<T, Failure> {
        let checked = async |deletions| {
            check_sealed(self.catalog.metadata(), &names[0], placement).await?;
            attempt(deletions).await
        };
        self.take_names(fence, names, placement.owner, retry_restores(failure), checked).await
    }

    /// Fails while a shard serves a deleted color of such a name: a repeated deletion takes a missing name for success.
    pub(crate) async fn check_gone(&self, names: &[ColorName]) -> Result<(), Failure> {
        if self.mode.is_single_process() {
            return Ok(());
        }
        // Another server may just have written the tombstone.
        let (_, cluster) = self.catalog.current_cluster(&self.mode, metadata_failure).await?;
        let unchecked: Vec<Vec<Color>> = names.iter().map(|name| self.catalog.tombstones().unchecked(name)).collect();
        let newest_of = |colors: &Vec<Color>| colors.iter().copied().min_by_key(|color| cluster.age_of(*color));
        let newest: Vec<Color> = unchecked.iter().filter_map(newest_of).collect();
        check_deletions_are_known(&self.catalog, &self.mode, &newest).await?;
        for color in unchecked.into_iter().flatten() {
            self.catalog.mark_checked(color);
        }
        Ok(())
    }

    /// Repeats `attempt`, which creates colors of these names and this owner, until it returns a value. Before each
    /// attempt it moves the owner to a later epoch if a name requires that. There must be at least one name.
    async fn take_names<T>(
        &self,
        fence: &Fence,
        names: &[ColorName],
        owner: Position,
        failure: impl Fn(OperationError) -> Failure,
        attempt: impl AsyncFn(Deletions) -> Result<Option<T>, OperationError>,
    ) -> Result<T, Failure> {
        let mut passed = Epoch(0);
        loop {
            let guard = self.catalog.lock_changes().await;
            let (version, cluster) = self.catalog.current_cluster(&self.mode, &failure).await?;
            match self.judge(fence, &cluster, names, owner, passed).await.map_err(&failure)? {
                Ok(mut deletions) => {
                    deletions.version = Some(version);
                    if let Some(created) = attempt(deletions).await.map_err(&failure)? {
                        return Ok(created);
                    }
                }
                Err(step) => {
                    drop(guard);
                    self.prepare(step, owner, &mut passed).await?;
                }
            }
        }
    }

    /// Creates the unnamed colors of a restore in one transaction. The names must be composed.
    pub(crate) async fn begin_restores(
        &self,
        fence: &Fence,
        colors: &[(ColorName, Placement)],
        run: Option<u64>,
    ) -> Result<Vec<UnnamedColor>, Failure> {
        let mut passed = BTreeMap::<Position, Epoch>::new();
        loop {
            let guard = self.catalog.lock_changes().await;
            let current = self.catalog.current_cluster(&self.mode, failure).await?;
            let (mut ready, mut unchecked, mut floors) = (Vec::new(), Vec::new(), BTreeMap::new());
            for (name, placement) in colors {
                let owner = placement.owner;
                let passed = passed.get(&owner).copied().unwrap_or_default();
                match self.judge(fence, &current.1, slice::from_ref(name), owner, passed).await.map_err(failure)? {
                    Ok(deletions) => {
                        ready.push(NewRestore { name: name.clone(), placement: placement.clone(), deletions });
                    }
                    Err(Preparation::Check(colors)) => unchecked.extend(colors),
                    Err(Preparation::Pass(floor)) => {
                        let highest = floors.entry(owner).or_insert(floor);
                        *highest = floor.max(*highest);
                    }
                }
            }
            if ready.len() == colors.len() {
                let begun = operations::try_begin_restores(fence, self.catalog.local(), current, &ready, run).await;
                match begun.map_err(failure)? {
                    Some(unnamed) => return Ok(unnamed),
                    None => continue,
                }
            }
            drop(guard);
            self.check_deletions(unchecked).await?;
            for (owner, floor) in floors {
                self.prepare(Preparation::Pass(floor), owner, passed.entry(owner).or_default()).await?;
            }
        }
    }

    /// What the deleted colors of these names mean for new ones, or what must be done first. This server must have
    /// applied all changes up to `cluster`.
    async fn judge(
        &self,
        fence: &Fence,
        cluster: &ClusterRecord,
        names: &[ColorName],
        owner: Position,
        passed: Epoch,
    ) -> Result<Result<Deletions, Preparation>, OperationError> {
        let local = self.catalog.local();
        // Older ones were checked when the next was created.
        let newest_of = |name| self.catalog.tombstones().named(name).min_by_key(|color| cluster.age_of(*color));
        let mut newest: Vec<Color> = names.iter().filter_map(newest_of).collect();
        // A late request must not bring a deleted name back. Further names are a topic's partitions.
        if let Some(deleted) = newest.first() {
            fence.check(local, &Key::Color(*deleted)).await?;
        }
        newest.retain(|color| self.catalog.tombstones().is_unchecked(*color));
        if !newest.is_empty() && !self.mode.is_single_process() {
            return Ok(Err(Preparation::Check(newest)));
        }
        let owners: BTreeSet<Position> =
            names.iter().flat_map(|name| self.catalog.tombstones().owners_of(name)).collect();
        let floor = operations::epoch_to_pass(local, cluster, owner, &Vec::from_iter(owners.iter().copied())).await?;
        if let Some(floor) = floor.filter(|floor| *floor > passed) {
            return Ok(Err(Preparation::Pass(floor)));
        }
        let mut deletions = self.deletions();
        deletions.has_name = owners.contains(&owner);
        Ok(Ok(deletions))
    }

    async fn prepare(&self, step: Preparation, owner: Position, passed: &mut Epoch) -> Result<(), Failure> {
        match step {
            Preparation::Check(colors) => self.check_deletions(colors).await?,
            Preparation::Pass(floor) => {
                renew(&self.catalog, &self.mode, self.holder.as_ref(), owner, floor).await?;
                *passed = floor;
            }
        }
        Ok(())
    }

    async fn check_deletions(&self, colors: Vec<Color>) -> Result<(), Failure> {
        check_deletions_are_known(&self.catalog, &self.mode, &colors).await?;
        for color in colors {
            self.catalog.mark_checked(color);
        }
        Ok(())
    }

    /// The number of tombstones, for a new color whose name needs no check.
    pub(crate) fn deletions(&self) -> Deletions {
        let mut deletions = Deletions::default();
        deletions.tombstones = self.catalog.deleted();
        deletions
    }

    /// Moves the owners of colors that are being restored past the epochs of the deleted colors of their names.
    pub(crate) async fn pass_deletions(&self, colors: &[UnnamedColor]) -> Result<(), Failure> {
        let (mut owners, mut deleted) = (BTreeSet::new(), Vec::new());
        // `begin_restores` has dealt with those of other owners.
        for UnnamedColor { transfer, .. } in colors.iter().filter(|color| color.transfer.to.is_successor()) {
            owners.insert(transfer.to.owner());
            deleted.extend(self.catalog.tombstones().named(&transfer.name));
        }
        if owners.is_empty() {
            return Ok(());
        }
        // The copy has reached a version that was read after the shards had confirmed these deletions.
        let known = self.deletion_bound.get();
        let bound = known.covering(self.catalog.local(), &deleted).await.map_err(metadata_failure)?;
        self.deletion_bound.set(bound);
        for owner in owners {
            renew(&self.catalog, &self.mode, self.holder.as_ref(), owner, bound.epoch()).await?;
        }
        Ok(())
    }
}

/// Makes a refusal because of a restore retryable: clients wait until that has ended.
fn retry_restores(failure: fn(OperationError) -> Failure) -> impl Fn(OperationError) -> Failure {
    move |error| match error {
        OperationError::Transfer { .. } => Failure::NotReady(error.to_string()),
        error => failure(error),
    }
}

/// Refuses a shard that the owner serves without: a deposed leader could still number there in an earlier epoch.
async fn check_sealed(store: &dyn Metadata, name: &ColorName, placement: &Placement) -> Result<(), OperationError> {
    let owner = operations::position(store, placement.owner).await?;
    let (epoch, missing) = owner.served_without();
    match placement.shards.iter().find(|shard| epoch > owner.served_epoch() && missing.contains(shard)) {
        Some(shard) => Err(OperationError::Transfer {
            name: name.to_string(),
            why: format!("its shard {shard} does not answer: see `flexlog status`"),
        }),
        None => Ok(()),
    }
}
