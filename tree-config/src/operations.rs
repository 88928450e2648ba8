//! Operations on a cluster's metadata, over any [`Metadata`] store.
//!
//! Each operation reads, decides, and commits on condition that nothing it read has changed. It retries after a
//! conflict, which means that another caller made progress. None keeps state between calls. A commit in doubt is
//! returned as [`CommitError::Unknown`], and each operation documents the effect of repeating it.

mod adopt;
mod create;
mod delete;
mod file_revision;
mod finalize;
mod grow;
mod labels;
mod layout;
mod lost_shard;
mod naming;
mod rebuild;
mod replace;
mod reservation;
mod reshape;
mod restore;
pub mod topics;
mod transfer;
mod tree;
mod view;
mod voters;

use std::collections::BTreeSet;

use flexlog_protocol::api::{BoundChange, RetentionChange};
use flexlog_protocol::limits::MAX_COLORS;
use flexlog_protocol::{Color, Epoch, Position, ReplicaId, ShardId, StoreId};
use futures::future::try_join_all;
use uuid::Uuid;

pub use self::adopt::{adopt, adopt_as, agree};
pub use self::create::{
    Deletions, create_color, is_created_since_forgetting, try_create_color, try_create_color_with_labels,
};
pub use self::delete::{delete_color, deleted_colors, end_forwarding, forgettable, tombstones};
pub use self::file_revision::{check_file_revision, record_file_revision};
pub use self::finalize::finalize;
pub use self::grow::{add_shard, remove_shard};
pub use self::labels::{LabelChange, replace_labels, try_replace_all_labels};
pub(crate) use self::layout::create_with_record;
pub use self::layout::{Layout, create_cluster};
pub(crate) use self::lost_shard::delete_colors_on;
pub use self::lost_shard::{give_up_shard, given_up_shards, note_served_without, reset_shard, served_for_transfers};
pub use self::naming::{DeletionBound, epoch_to_pass};
pub use self::rebuild::{name_lost_color, trust_store, trust_view};
pub use self::replace::replace_replica;
pub use self::reservation::{Reservation, release_names, reserve_names};
pub use self::reshape::{
    add_missing, allow_other_files, colors_on, remove_replica, removed_shards, set_min_view, set_position_stage,
    set_shard_stage, set_standbys,
};
pub use self::restore::{FilledColor, MAX_RESTORES, NewRestore, UnnamedColor, try_begin_restores, try_finish_restores};
pub use self::transfer::{
    MAX_MOVES, MAX_REASON_CHARS, abandon_transfer, begin_move, claim_transfer, fail_transfer, finish_transfer, locate,
    name_lost_transfer, note_served, set_balance, want_epoch,
};
pub use self::tree::{Tree, tree};
pub use self::view::{ViewChange, change_view};
pub use self::voters::set_voters;
pub use self::{
    create::NewColors,
    delete::{DeletedColors, forget_listed, forgettable_among},
};

use crate::fields::Stage;
use crate::identity::{self, IdentityRefusal, Opening, Step};
use crate::key::{Key, Kind, Value};
use crate::metadata::{CommitError, MAX_PAGE, Metadata, ReadError, Revision, Versioned};
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord, Holder, MAX_WIDTH, PositionRecord, ReplicaRecord, ShardRecord};
use crate::transaction::Transaction;

/// Why an operation on the metadata failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OperationError {
    /// The store could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The commit failed or is in doubt. Only [`create_cluster`] returns a conflict.
    #[error(transparent)]
    Commit(#[from] CommitError),
    /// A required record is missing.
    #[error("the metadata has no record of {0}: create the cluster first, or check the number")]
    Missing(Key),
    /// A record's kind does not match its key. No store of this version writes that.
    #[error("the metadata holds a record of another kind under {0}: restore a backup")]
    Misplaced(Key),
    /// All epochs are used up.
    #[error("position {0} cannot be claimed: all 4294967295 epochs of the cluster are used up")]
    EpochsExhausted(Position),
    /// The position is too large to be encoded in a color's id.
    #[error("position {0} cannot own colors: only those up to {max} can", max = Color::MAX_OWNER)]
    Owner(Position),
    /// The cluster has reached its limit of colors.
    #[error("the cluster has {0} colors, and the limit is {MAX_COLORS}: delete some")]
    TooManyColors(u64),
    /// The store is not the replica's.
    #[error(transparent)]
    Refused(#[from] IdentityRefusal),
    /// A new cluster's records are inconsistent.
    #[error("the cluster cannot be created: {0}")]
    Layout(String),
    /// Another process is creating the cluster.
    #[error("the cluster is being created by another process: try again in a moment")]
    BeingCreated,
    /// The width is out of range.
    #[error("a color is 1 to {MAX_WIDTH} shards wide, not {0}")]
    Width(u32),
    /// The width exceeds the number of shards below the owner.
    #[error(
        "a color of width {width} needs as many shards, and below sequencer '{owner}' there are {shards}: choose a smaller \
         width, or an owner above more shards"
    )]
    TooWide {
        /// The name of the owner.
        owner: String,
        /// How many shards are below it.
        shards: usize,
        /// The width that was asked for.
        width: u32,
    },
    /// A requested shard is not below the color's owner.
    #[error("shard {shard} is not below position {owner}: choose a shard that is, or an owner above it")]
    NotBelow {
        /// The shard.
        shard: ShardId,
        /// The owner.
        owner: Position,
    },
    /// A new replica's id is or was in use.
    #[error("the number {0} is or was another replica's: numbers are never reused, so choose a higher one")]
    Taken(ReplicaId),
    /// The replica to be replaced has the only copy of its records.
    #[error(
        "replica {replica} is the only one of shard {shard} that has its records: none could take its place. Start it, and \
         wait until others are in the view (`flexlog status`)"
    )]
    LastCopy {
        /// The replica.
        replica: ReplicaId,
        /// Its shard.
        shard: ShardId,
    },
    /// A requested shard is joining or leaving.
    #[error("shard {0} accepts no new colors while it is being added or removed")]
    NotActive(ShardId),
    /// A move or restore is refused, or a restore has reserved the name.
    #[error("color '{name}': {why}")]
    Transfer {
        /// The color.
        name: String,
        /// The reason, for display.
        why: String,
    },
    /// The change of the tree is invalid, for this reason.
    #[error("{0}")]
    Shape(String),
    /// The topology file differs from the cluster.
    #[error("{file} is not the cluster that the metadata holds:\n{}", .differences.join("\n"))]
    Differs {
        /// The topology's file.
        file: String,
        /// Every difference, with what to do about it.
        differences: Vec<String>,
    },
}

/// A type of record that a [`Value`] holds.
pub(crate) trait Stored: TryFrom<Value> + Into<Value> + Clone + PartialEq {
    /// The record that was found under `key`.
    fn found(key: &Key, value: Value) -> Result<Self, OperationError> {
        Self::try_from(value).map_err(|_| OperationError::Misplaced(key.clone()))
    }
}

impl<T: TryFrom<Value> + Into<Value> + Clone + PartialEq> Stored for T {}

/// The record under `key`, if there is one, with its version.
async fn find<T: Stored>(store: &dyn Metadata, key: &Key) -> Result<Option<(Revision, T)>, OperationError> {
    store.get(key).await?.map(|found| Ok((found.version, T::found(key, found.value)?))).transpose()
}

/// The record under `key`, which must be there.
pub(crate) async fn read<T: Stored>(store: &dyn Metadata, key: &Key) -> Result<(Revision, T), OperationError> {
    find(store, key).await?.ok_or_else(|| OperationError::Missing(key.clone()))
}

/// Commits; `false` after a conflict.
pub(crate) async fn try_commit(store: &dyn Metadata, transaction: Transaction) -> Result<bool, OperationError> {
    Ok(commit_revision(store, transaction).await?.is_some())
}

/// Commits; `None` after a conflict.
async fn commit_revision(store: &dyn Metadata, transaction: Transaction) -> Result<Option<Revision>, OperationError> {
    match store.commit(transaction).await {
        Ok(revision) => Ok(Some(revision)),
        Err(CommitError::Conflict { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Read-modify-write of one record, retried after a conflict. Returns the updated record. An unchanged record is not
/// written.
async fn update<T: Stored>(
    store: &dyn Metadata,
    key: Key,
    change: impl Fn(T) -> Result<T, OperationError>,
) -> Result<T, OperationError> {
    loop {
        let (version, before) = read::<T>(store, &key).await?;
        let after = change(before.clone())?;
        let transaction = Transaction::new().replace(key.clone(), version, after.clone());
        if after == before || try_commit(store, transaction).await? {
            return Ok(after);
        }
    }
}

/// The `wanted` records of a kind, ordered by key. They are read in pages, so they are not a snapshot.
async fn list<T: Stored>(
    store: &dyn Metadata,
    kind: Kind,
    wanted: impl Fn(&T) -> bool,
) -> Result<Vec<T>, OperationError> {
    let (mut records, mut after) = (Vec::new(), None);
    loop {
        let page = store.list(kind, after.as_ref(), MAX_PAGE).await?;
        let Some((last, _)) = page.entries.last() else { return Ok(records) };
        after = Some(last.clone());
        for (key, found) in page.entries {
            records.extend(Some(T::found(&key, found.value)?).filter(&wanted));
        }
    }
}

/// The cluster, or `None` before it was created.
///
/// # Errors
/// A read failed.
pub async fn cluster(store: &dyn Metadata) -> Result<Option<ClusterRecord>, OperationError> {
    Ok(find(store, &Key::Cluster).await?.map(|(_, record)| record))
}

/// The replica.
///
/// # Errors
/// [`OperationError::Missing`], and read errors.
pub async fn replica(store: &dyn Metadata, replica: ReplicaId) -> Result<ReplicaRecord, OperationError> {
    Ok(read(store, &Key::Replica(replica)).await?.1)
}

/// The shard.
///
/// # Errors
/// [`OperationError::Missing`], and read errors.
pub async fn shard(store: &dyn Metadata, shard: ShardId) -> Result<ShardRecord, OperationError> {
    Ok(read(store, &Key::Shard(shard)).await?.1)
}

/// Claims a position from the holder of epoch `from` (`None` if it was never claimed): takes a fresh epoch and records
/// the new holder in one transaction. Returns `None` if another process has claimed it meanwhile.
///
/// Epochs of one position strictly grow, and no two claims of a cluster are given the same one.
///
/// Repeating it with the same `uuid` and `from` after a commit in doubt does not claim twice. A process can use one
/// uuid for all its claims, because their epochs differ.
///
/// # Errors
/// [`OperationError::Missing`] without the cluster or the position, [`OperationError::EpochsExhausted`], read and
/// commit errors.
pub async fn take_over(
    store: &dyn Metadata,
    position: Position,
    from: Option<Epoch>,
    uuid: Uuid,
    address: &str,
) -> Result<Option<Epoch>, OperationError> {
    let key = Key::Position(position);
    loop {
        let (version, place): (_, PositionRecord) = read(store, &key).await?;
        match &place.holder {
            // An earlier commit in doubt succeeded.
            Some(holder) if holder.uuid == uuid && Some(holder.epoch) > from => return Ok(Some(holder.epoch)),
            holder if holder.as_ref().map(|holder| holder.epoch) != from => return Ok(None),
            _ => {}
        }
        let (cluster_version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let epoch = cluster.next_epoch;
        let next_epoch = epoch.next().ok_or(OperationError::EpochsExhausted(position))?;
        let holder = Holder { epoch, uuid, address: address.to_owned() };
        let transaction = Transaction::new()
            .replace(Key::Cluster, cluster_version, ClusterRecord { next_epoch, ..cluster })
            .replace(key.clone(), version, PositionRecord { holder: Some(holder), ..place });
        if try_commit(store, transaction).await? {
            return Ok(Some(epoch));
        }
    }
}

/// The position.
///
/// # Errors
/// [`OperationError::Missing`], and read errors.
pub async fn position(store: &dyn Metadata, position: Position) -> Result<PositionRecord, OperationError> {
    Ok(read(store, &Key::Position(position)).await?.1)
}

/// Finds a color by name, in any Unicode normalization form.
///
/// # Errors
/// A read failed.
pub async fn find_color(store: &dyn Metadata, name: &ColorName) -> Result<Option<ColorRecord>, OperationError> {
    for form in name.forms() {
        if let Some((_, color)) = find::<Color>(store, &Key::ColorName(form)).await? {
            // Name and record are written in one transaction. The record stays, though it may be a tombstone by now.
            let (_, record): (_, ColorRecord) = read(store, &Key::Color(color)).await?;
            return Ok(Some(record).filter(|record| !record.is_tombstone()));
        }
    }
    Ok(None)
}

/// The cluster's record, and its version.
///
/// # Errors
/// [`OperationError::Missing`] without a cluster; a read failed.
pub async fn versioned_cluster(store: &dyn Metadata) -> Result<(Revision, ClusterRecord), OperationError> {
    read(store, &Key::Cluster).await
}

/// The color of this id, or its tombstone; `None` if it never existed or is forgotten.
///
/// # Errors
/// A read failed.
pub async fn color(store: &dyn Metadata, color: Color) -> Result<Option<ColorRecord>, OperationError> {
    Ok(find(store, &Key::Color(color)).await?.map(|(_, record)| record))
}

/// The most reads that a listing has in flight: half of a remote store's limit, so that others are not starved.
const READS_AT_ONCE: usize = 32;

/// The records of these ids with their versions, in the same order.
async fn find_colors(
    store: &dyn Metadata,
    colors: &[Color],
) -> Result<Vec<Option<(Revision, ColorRecord)>>, OperationError> {
    let keys: Vec<Key> = colors.iter().copied().map(Key::Color).collect();
    let mut found = Vec::with_capacity(keys.len());
    for keys in keys.chunks(READS_AT_ONCE) {
        let reads: Vec<_> = keys.iter().map(|key| find::<ColorRecord>(store, key)).collect();
        found.extend(try_join_all(reads).await?);
    }
    Ok(found)
}

/// Up to `limit` colors after the name `after`, in byte order of their names. It may include a concurrently deleted
/// color.
///
/// # Errors
/// A read failed.
pub async fn colors_by_name(
    store: &dyn Metadata,
    after: Option<&ColorName>,
    limit: usize,
) -> Result<Vec<ColorRecord>, OperationError> {
    let after = after.map(|name| Key::ColorName(name.clone()));
    let page = store.list(Kind::ColorName, after.as_ref(), limit).await?;
    let mut colors = Vec::with_capacity(page.entries.len());
    let record = async |(key, found): &(Key, Versioned)| {
        let key = Key::Color(Color::found(key, found.value.clone())?);
        read(store, &key).await.map(|(_, record): (_, ColorRecord)| record)
    };
    for names in page.entries.chunks(READS_AT_ONCE) {
        colors.extend(try_join_all(Vec::from_iter(names.iter().map(&record))).await?);
    }
    Ok(colors)
}

/// Where new colors go. [`Tree::place`] chooses the shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placement {
    /// The position that assigns their numbers.
    pub owner: Position,
    /// Their shards, in ascending order and all below the owner.
    pub shards: Vec<ShardId>,
}

/// Checks that the shards of a placement are active, below its owner.
async fn check_placement(store: &dyn Metadata, placement: &Placement) -> Result<(), OperationError> {
    let owner = placement.owner;
    position(store, owner).await?;
    let mut below = BTreeSet::from([owner]);
    for shard in &placement.shards {
        let record = read::<ShardRecord>(store, &Key::Shard(*shard)).await?.1;
        if record.stage() != Stage::Active {
            return Err(OperationError::NotActive(*shard));
        }
        let (mut at, mut path) = (record.leaf, Vec::new());
        while !below.contains(&at) {
            path.push(at);
            at = position(store, at).await?.parent.ok_or(OperationError::NotBelow { shard: *shard, owner })?;
        }
        below.extend(path);
    }
    Ok(())
}

/// Changes a color's retention, following moves, and returns the updated record. A tombstone is left unchanged.
///
/// Safe to repeat after a commit in doubt.
///
/// # Errors
/// [`OperationError::Missing`] without the color; read and commit errors.
pub async fn set_retention(
    store: &dyn Metadata,
    mut color: Color,
    change: RetentionChange,
) -> Result<ColorRecord, OperationError> {
    let unchanged = topics::Unchanged {
        max_age: change.max_age_secs == BoundChange::Keep,
        max_bytes: change.max_bytes == BoundChange::Keep,
        compaction: true,
    };
    let changed = move |record: ColorRecord| {
        Ok(if record.is_tombstone() {
            record
        } else {
            ColorRecord { retention: change.apply(record.retention), ..record }.with_shared_change(None, unchanged)
        })
    };
    loop {
        let record = update(store, Key::Color(color), changed).await?;
        let Some(next) = record.moved_to() else { return Ok(record) };
        color = next;
    }
}

/// The colors that have a retention, or at least one of these labels.
///
/// # Errors
/// Read errors.
pub async fn with_retention_or_label(store: &dyn Metadata, names: &[&str]) -> Result<Vec<ColorRecord>, OperationError> {
    let has_label = |record: &ColorRecord| record.labels().keys().any(|name| names.contains(&name.as_str()));
    list(store, Kind::Color, |record: &ColorRecord| {
        !record.is_tombstone() && (!record.retention.is_unlimited() || has_label(record))
    })
    .await
}

/// Step 2 of opening a replica's store (see [`crate::identity`]): the store has made `intent(n, nonce)` durable.
///
/// Once this is done the store makes `n + 1` durable, keeping the nonce. Safe to repeat, with the same nonce, after a
/// crash or a commit in doubt.
///
/// # Errors
/// [`OperationError::Refused`]: the store must not be used. [`OperationError::Missing`] without the replica; read and
/// commit errors.
pub async fn begin_open(
    store: &dyn Metadata,
    replica: ReplicaId,
    id: StoreId,
    n: u64,
    nonce: Uuid,
) -> Result<(), OperationError> {
    open_step(store, replica, Opening { store: id, n, nonce }, identity::begin).await
}

/// Step 4 of opening a replica's store (see [`crate::identity`]): the store has made `n + 1` durable, where `n` and the
/// nonce are those that [`begin_open`] was called with.
///
/// Once this is done the store may accept and report. Safe to repeat after a crash or a commit in doubt.
///
/// # Errors
/// As [`begin_open`].
pub async fn finish_open(
    store: &dyn Metadata,
    replica: ReplicaId,
    id: StoreId,
    n: u64,
    nonce: Uuid,
) -> Result<(), OperationError> {
    open_step(store, replica, Opening { store: id, n, nonce }, identity::finish).await
}

async fn open_step(
    store: &dyn Metadata,
    replica: ReplicaId,
    seen: Opening,
    next_step: fn(ReplicaId, &crate::StoreState, Opening) -> Result<Step, IdentityRefusal>,
) -> Result<(), OperationError> {
    let advanced = move |record: ReplicaRecord| match next_step(replica, &record.store, seen)? {
        Step::Done => Ok(record),
        Step::Write(store) => Ok(ReplicaRecord { store, ..record }),
    };
    update(store, Key::Replica(replica), advanced).await.map(drop)
}
