//! Creates colors so that they number above everything that their name has had (I17).
//!
//! | the name may have belonged to | the new color |
//! |---|---|
//! | a deleted color of the same owner | is a successor, which that owner starts above all its numbers; if restored, it waits for a later epoch |
//! | a deleted color of another owner | waits until its owner serves in a later epoch than that one |
//! | a forgotten color, or one of a backup's cluster | waits until its owner serves above the epoch recorded for those |

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::slice;
use std::time::Duration;

use flexlog_protocol::api::{self, Failure};
use flexlog_protocol::{Color, Epoch, Labels, Position};
use flexlog_tree_config::features::Feature;
use flexlog_tree_config::operations::{self, Deletions, OperationError, Placement, Tree};
use flexlog_tree_config::{ClusterRecord, ColorName, ColorRecord, Key, Revision};
use tokio::time::timeout;

use super::catalog::{Catalog, color_name, metadata_failure, place};
use super::fence::Fence;
use super::mode::Mode;
use super::operations::renew;
use super::placement::Probes;
use super::position::PositionHolder;
use super::predecessor::check_deletions_are_known;
use super::versions::Versions;
use crate::logging;

/// How long a creation waits for the metadata watch to catch up.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Places and creates colors.
pub(super) struct Creator {
    probes: Probes,
    /// The bound that the last restore used.
    deletion_bound: Cell<operations::DeletionBound>,
    name: String,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    holder: Option<Rc<PositionHolder>>,
    versions: Rc<Versions>,
}

impl Creator {
    pub(super) fn new(
        name: &str,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        holder: Option<&Rc<PositionHolder>>,
        versions: &Rc<Versions>,
    ) -> Self {
        Self {
            probes: Probes::default(),
            deletion_bound: Cell::default(),
            name: name.to_owned(),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            holder: holder.cloned(),
            versions: Rc::clone(versions),
        }
    }

    /// See [`Probes::avoid_lost_shards`].
    pub(super) async fn avoid_lost_shards(
        &self,
        preferred: Placement,
        choose: impl Fn(&Tree) -> Result<Placement, Failure>,
    ) -> Placement {
        self.probes.avoid_lost_shards(&self.catalog, &self.mode, preferred, choose).await
    }

    /// Finds a color by name, or creates it with `labels` if `create` gives a placement.
    pub(super) async fn find_or_create(
        &self,
        fence: &Fence,
        name: &str,
        create: Option<api::Placement>,
        labels: &Labels,
    ) -> Result<ColorRecord, Failure> {
        let requested = match (self.catalog.lookup(name).await, create) {
            (Err(Failure::NoSuchColor(_)), Some(requested)) => requested,
            (Err(missing @ Failure::NoSuchColor(_)), None) => {
                self.check_gone(&[color_name(name)?]).await?;
                return Err(missing);
            }
            (found, _) => return found,
        };
        let name = color_name(name)?;
        let placement = self.place(&name, &requested).await?;
        let attempt = async |deletions| {
            operations::try_create_color_with_labels(fence, &name, &placement, deletions, labels).await
        };
        let record = self.create(fence, slice::from_ref(&name), &placement, metadata_failure, attempt).await?;
        // The color may belong to another shard.
        let _ = self.catalog.admit(&record);
        Ok(record)
    }

    /// Places a new color, on shards that can append if possible.
    pub(super) async fn place(&self, name: &ColorName, requested: &api::Placement) -> Result<Placement, Failure> {
        let placement = place(&self.catalog.tree(), name, requested)?;
        Ok(self.avoid_lost_shards(placement, |tree| place(tree, name, requested)).await)
    }

    /// Like [`Creator::take_names`], for colors that are empty and take appends at once.
    pub(super) async fn create<T>(
        &self,
        fence: &Fence,
        names: &[ColorName],
        placement: &Placement,
        failure: fn(OperationError) -> Failure,
        attempt: impl AsyncFn(Deletions) -> Result<Option<T>, OperationError>,
    ) -> Result<T, Failure> {
        let failure = |error| match error {
            // Clients retry until the restore has ended.
            OperationError::Transfer { .. } => Failure::NotReady(error.to_string()),
            error => failure(error),
        };
        let checked = async |deletions| {
            self.check_sealed(&names[0], placement).await?;
            attempt(deletions).await
        };
        self.take_names(fence, names, placement.owner, failure, checked).await
    }

    /// Fails while a shard serves a deleted color of such a name: a repeated deletion takes a missing name for success.
    pub(super) async fn check_gone(&self, names: &[ColorName]) -> Result<(), Failure> {
        if self.mode.is_single_process() {
            return Ok(());
        }
        let (version, cluster) = self.versioned_cluster().await.map_err(metadata_failure)?;
        // Another server may just have written the tombstone.
        self.wait_for_watch(version).await?;
        let unchecked: Vec<Vec<Color>> = names.iter().map(|name| self.catalog.tombstones().unchecked(name)).collect();
        let newest_of = |colors: &Vec<Color>| colors.iter().copied().min_by_key(|color| cluster.age_of(*color));
        let newest: Vec<Color> = unchecked.iter().filter_map(newest_of).collect();
        check_deletions_are_known(&self.catalog, &self.mode, &newest).await?;
        for color in unchecked.into_iter().flatten() {
            self.catalog.mark_checked(color);
        }
        Ok(())
    }

    /// Refuses a shard that the owner serves without: a deposed leader could still number there in an earlier epoch.
    async fn check_sealed(&self, name: &ColorName, placement: &Placement) -> Result<(), OperationError> {
        let owner = operations::position(self.catalog.metadata(), placement.owner).await?;
        let (epoch, missing) = owner.served_without();
        match placement.shards.iter().find(|shard| epoch > owner.served_epoch() && missing.contains(shard)) {
            Some(shard) => Err(OperationError::Transfer {
                name: name.to_string(),
                why: format!("its shard {shard} does not answer: see `flexlog status`"),
            }),
            None => Ok(()),
        }
    }

    /// Repeats `attempt`, which creates colors of these names and this owner, until it returns a value. Before each
    /// attempt it moves the owner to a later epoch if a name requires that. There must be at least one name.
    pub(super) async fn take_names<T>(
        &self,
        fence: &Fence,
        names: &[ColorName],
        owner: Position,
        failure: impl Fn(OperationError) -> Failure,
        attempt: impl AsyncFn(Deletions) -> Result<Option<T>, OperationError>,
    ) -> Result<T, Failure> {
        let mut passed = Epoch(0);
        let mut checked: Vec<Color> = Vec::new();
        loop {
            let guard = self.catalog.lock_changes().await;
            let (version, cluster) = self.versioned_cluster().await.map_err(&failure)?;
            self.wait_for_watch(version).await?;
            // Older ones were checked when the next was created.
            let newest_of = |name: &ColorName| {
                let tombstones = self.catalog.tombstones();
                tombstones.named(name).min_by_key(|color| cluster.age_of(*color))
            };
            let newest: Vec<Color> = names.iter().filter_map(newest_of).collect();
            // A late request must not bring a deleted name back. Further names are a topic's partitions.
            if let Some(deleted) = newest.first() {
                fence.check(&Key::Color(*deleted)).await.map_err(&failure)?;
            }
            if newest != checked && !self.mode.is_single_process() {
                drop(guard);
                check_deletions_are_known(&self.catalog, &self.mode, &newest).await?;
                checked = newest;
                continue;
            }
            let owners: BTreeSet<Position> =
                names.iter().flat_map(|name| self.catalog.tombstones().owners_of(name)).collect();
            let earlier_owners = Vec::from_iter(owners);
            let floor = operations::epoch_to_pass(self.catalog.metadata(), &cluster, owner, &earlier_owners)
                .await
                .map_err(&failure)?;
            if let Some(floor) = floor.filter(|floor| *floor > passed) {
                // An owner that is down must not block the colors of others.
                drop(guard);
                self.pass_epoch(&names[0], owner, floor).await?;
                passed = floor;
                continue;
            }
            let mut deletions = self.deletions();
            deletions.version = Some(version);
            deletions.has_name = earlier_owners.contains(&owner);
            if let Some(created) = attempt(deletions).await.map_err(&failure)? {
                return Ok(created);
            }
        }
    }

    /// The number of tombstones, for a new color whose name needs no check.
    pub(super) fn deletions(&self) -> Deletions {
        let mut deletions = Deletions::default();
        deletions.tombstones = self.catalog.deleted();
        deletions
    }

    pub(super) async fn versioned_cluster(&self) -> Result<(Revision, ClusterRecord), OperationError> {
        let found = self.catalog.metadata().get(&Key::Cluster).await?.ok_or(OperationError::Missing(Key::Cluster))?;
        let cluster = found.value.try_into().map_err(|_| OperationError::Misplaced(Key::Cluster))?;
        Ok((found.version, cluster))
    }

    /// Waits until the catalog has all tombstones up to `revision`. A cluster's only server writes them all itself.
    async fn wait_for_watch(&self, revision: Revision) -> Result<(), Failure> {
        let mut applied = self.catalog.applied();
        let caught_up = applied.wait_for(|applied| self.mode.is_only_server() || *applied >= revision);
        let lagging = |_| Failure::NotReady(format!("'{}' is catching up with the metadata: try again", self.name));
        timeout(WATCH_TIMEOUT, caught_up).await.map(drop).map_err(lagging)
    }

    /// Moves the owner of a color that is being restored past the epochs of the deleted colors of its name.
    pub(super) async fn pass_deletions(&self, name: &ColorName, color: Color) -> Result<(), Failure> {
        // `take_names` has dealt with those of other owners.
        if !color.is_successor() {
            return Ok(());
        }
        let deleted: Vec<Color> = self.catalog.tombstones().named(name).collect();
        let known = self.deletion_bound.get();
        let bound = known.covering(self.catalog.metadata(), &deleted).await.map_err(metadata_failure)?;
        self.deletion_bound.set(bound);
        renew(&self.catalog, &self.mode, self.holder.as_ref(), color.owner(), bound.epoch()).await.map(drop)
    }

    async fn pass_epoch(&self, name: &ColorName, owner: Position, floor: Epoch) -> Result<(), Failure> {
        match self.versions.require(Feature::ShardCommands).await {
            // Creating a color must keep working during a rolling upgrade.
            Err(Failure::Metadata(why)) => {
                logging::warn!(%name, why, "a recreated color may reuse its name's numbers; restart its readers at 0.0");
                Ok(())
            }
            Err(why) => Err(why),
            Ok(()) => renew(&self.catalog, &self.mode, self.holder.as_ref(), owner, floor).await.map(drop),
        }
    }
}
