//! Moves and restores: a new color is filled without a name, and then takes the name in one transaction.
//!
//! [`restore`](super::restore) starts and finishes restores. Each operation is safe to repeat after a commit in doubt.

use flexlog_protocol::{Color, Epoch, Incarnation, Position};

use super::create::{Deletions, new_color};
use super::{FilledColor, OperationError, Placement, find_color, read, try_commit, try_finish_restores, update};
use crate::fields::{Balance, Transfer};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord, PositionRecord};
use crate::transaction::Transaction;

/// The most concurrent moves.
pub const MAX_MOVES: usize = 64;
pub(super) const CANCELLED: &str = "it was cancelled, or restarted by another process";
/// The length at which a failure's reason is truncated, in characters.
pub const MAX_REASON_CHARS: usize = 400;

/// Sets the cluster's load balancing.
///
/// # Errors
/// A read or the commit failed.
pub async fn set_balance(store: &dyn Metadata, balance: Balance) -> Result<(), OperationError> {
    update(store, Key::Cluster, |cluster: ClusterRecord| Ok(cluster.with_balance(balance))).await.map(drop)
}

/// The current color that an id refers to, following moves; a tombstone if that was deleted.
///
/// # Errors
/// A read failed.
pub async fn locate(store: &dyn Metadata, mut color: Color) -> Result<Option<ColorRecord>, OperationError> {
    loop {
        let found = super::color(store, color).await?;
        match found.as_ref().and_then(ColorRecord::moved_to) {
            Some(next) => color = next,
            None => return Ok(found),
        }
    }
}

/// Starts a move of the color `from`, which has this name.
///
/// # Errors
/// [`OperationError::Transfer`] if it is being moved elsewhere, or too many moves are in progress; the errors of
/// [`create_color`](super::create_color).
pub async fn begin_move(
    store: &dyn Metadata,
    name: &ColorName,
    from: Color,
    placement: &Placement,
    deletions: Deletions,
) -> Result<Transfer, OperationError> {
    let refused = |why: &str| Err(OperationError::Transfer { name: name.to_string(), why: why.to_owned() });
    loop {
        let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let Some(ColorRecord { name, .. }) = find_color(store, name).await?.filter(|record| record.color == from)
        else {
            return refused("it was moved or deleted meanwhile");
        };
        let mut transfers = cluster.transfers();
        if let Some(known) = transfers.iter().find(|known| known.name == name) {
            let (_, target): (_, ColorRecord) = read(store, &Key::Color(known.to)).await?;
            let is_same =
                (known.from, target.owner, &target.shards) == (Some(from), placement.owner, &placement.shards);
            match known.from {
                // The name is taken, so this restore cannot finish.
                None => abandon_transfer(store, known.to).await?,
                Some(_) if is_same && known.failure.is_none() => return Ok(known.clone()),
                Some(_) => return refused("it is being moved: wait for that, or run `flexlog color move --cancel`"),
            }
            continue;
        }
        if transfers.iter().filter(|known| known.from.is_some()).count() >= MAX_MOVES {
            return refused("64 moves are in progress: wait for one to finish (see `flexlog status`)");
        }
        let (record, cluster) = new_color(store, cluster, name.clone(), placement, deletions).await?;
        let attempt = next_attempt(&cluster);
        let transfer = Transfer { name, from: Some(from), to: record.color, attempt, failure: None, run: None };
        transfers.push(transfer.clone());
        // Every move ends with a change of its source, by which a server recognizes a late request.
        let (source_version, _): (_, ColorRecord) = read(store, &Key::Color(from)).await?;
        let transaction = Transaction::new()
            .put(Key::Color(record.color), record)
            .when(Key::Color(from), source_version)
            .replace(Key::Cluster, version, cluster.with_transfers(transfers).with_attempts(attempt));
        if try_commit(store, transaction).await? {
            return Ok(transfer);
        }
    }
}

/// Shards remember attempts. The epoch in the high bits keeps them increasing after the metadata is rebuilt.
pub(super) fn next_attempt(cluster: &ClusterRecord) -> u64 {
    (cluster.attempts() + 1).max(u64::from(cluster.next_epoch.0) << 32)
}

/// Starts a new attempt at a transfer, which fences all earlier ones. Returns `None` if the transfer has ended.
///
/// # Errors
/// A read or the commit failed.
pub async fn claim_transfer(store: &dyn Metadata, to: Color) -> Result<Option<Transfer>, OperationError> {
    loop {
        let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let mut transfers = cluster.transfers();
        let Some(transfer) = transfers.iter_mut().find(|known| known.to == to) else { return Ok(None) };
        transfer.attempt = next_attempt(&cluster);
        let claimed = transfer.clone();
        // The color gets a new version, by which a server recognizes a late claim.
        let (target_version, target): (_, ColorRecord) = read(store, &Key::Color(to)).await?;
        let transaction = Transaction::new()
            .replace(Key::Cluster, version, cluster.with_transfers(transfers).with_attempts(claimed.attempt))
            .replace(Key::Color(to), target_version, target);
        if try_commit(store, transaction).await? {
            return Ok(Some(claimed));
        }
    }
}

/// Marks a transfer as failed, unless an attempt after `attempt` has started. Its color can then never get the name.
///
/// # Errors
/// A read or the commit failed.
pub async fn fail_transfer(
    store: &dyn Metadata,
    to: Color,
    attempt: u64,
    why: &str,
) -> Result<Option<Transfer>, OperationError> {
    let failed = |cluster: ClusterRecord| {
        let mut transfers = cluster.transfers();
        if let Some(transfer) = transfers.iter_mut().find(|known| known.to == to && known.attempt <= attempt) {
            transfer.failure.get_or_insert_with(|| why.chars().take(MAX_REASON_CHARS).collect());
        }
        Ok(cluster.with_transfers(transfers))
    };
    Ok(update(store, Key::Cluster, failed).await?.transfers().into_iter().find(|known| known.to == to))
}

/// Abandons a restore, or a failed move whose source is open again, and deletes the new color.
///
/// # Errors
/// A read or the commit failed.
pub async fn abandon_transfer(store: &dyn Metadata, to: Color) -> Result<(), OperationError> {
    loop {
        let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let mut transfers = cluster.transfers();
        let is_meant = |known: &mut Transfer| known.to == to && (known.from.is_none() || known.failure.is_some());
        let Some(transfer) = transfers.extract_if(.., is_meant).next() else { return Ok(()) };
        let (target_version, target): (_, ColorRecord) = read(store, &Key::Color(to)).await?;
        let mut transaction = Transaction::new()
            .replace(Key::Cluster, version, cluster.with_transfers(transfers))
            .replace(Key::Color(to), target_version, target.into_tombstone());
        if let Some(from) = transfer.from {
            let (version, source): (_, ColorRecord) = read(store, &Key::Color(from)).await?;
            transaction = transaction.replace(Key::Color(from), version, source.with_move_failure(transfer.failure));
        }
        if try_commit(store, transaction).await? {
            return Ok(());
        }
    }
}

/// Ends a transfer in an older copy of the metadata. Its new color may have been used since, so it is named `lost-ID`.
///
/// # Errors
/// A read or the commit failed.
pub async fn name_lost_transfer(store: &dyn Metadata, to: Color) -> Result<(), OperationError> {
    let name = ColorName::new(format!("lost-{to}")).map_err(|error| OperationError::Layout(error.to_string()))?;
    loop {
        let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let mut transfers = cluster.transfers();
        if transfers.extract_if(.., |known| known.to == to).next().is_none() {
            return Ok(());
        }
        let (_, target): (_, ColorRecord) = read(store, &Key::Color(to)).await?;
        let transaction = Transaction::new()
            .replace(Key::Cluster, version, cluster.with_transfers(transfers))
            .put(Key::Color(to), ColorRecord { name: name.clone(), ..target })
            .put(Key::ColorName(name.clone()), to);
        if try_commit(store, transaction).await? {
            return Ok(());
        }
    }
}

/// Gives the new color its name. In a move it also gets the source's retention and labels, and the source becomes a
/// tombstone that points to it.
///
/// # Errors
/// [`OperationError::Transfer`] if this attempt is not the current one, or the name is unavailable; read and commit
/// errors.
pub async fn finish_transfer(store: &dyn Metadata, to: Color, attempt: u64) -> Result<(), OperationError> {
    loop {
        let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let (target_version, target): (_, ColorRecord) = read(store, &Key::Color(to)).await?;
        let refused = |why: &str| Err(OperationError::Transfer { name: target.name.to_string(), why: why.to_owned() });
        let mut transfers = cluster.transfers();
        let from = match transfers.extract_if(.., |known| known.to == to).next() {
            None if !target.is_tombstone() || target.moved_to().is_some() => return Ok(()),
            Some(Transfer { from, attempt: current, failure: None, .. }) if current == attempt => from,
            _ => return refused(CANCELLED),
        };
        let Some(from) = from else {
            let filled = [FilledColor { to, attempt, definition: None }];
            match try_finish_restores(store, store, (version, cluster), &filled).await? {
                Some(_) => return Ok(()),
                None => continue,
            }
        };
        let (source_version, source): (_, ColorRecord) = read(store, &Key::Color(from)).await?;
        if source.is_tombstone() {
            return refused("it was deleted meanwhile");
        }
        let named = Key::ColorName(target.name.clone());
        let finished = ColorRecord { retention: source.retention, ..target }
            .with_labels(source.labels())
            .with_label_change(source.label_change())
            .with_unfinished(source.unfinished());
        let transaction = Transaction::new()
            .replace(Key::Cluster, version, cluster.with_transfers(transfers))
            .replace(Key::Color(from), source_version, source.into_tombstone().with_moved_to(Some(to)))
            .replace(Key::Color(to), target_version, finished)
            .put(named, to);
        if try_commit(store, transaction).await? {
            return Ok(());
        }
    }
}

/// Asks a position's holder to serve in an epoch above `above`, and to record that. Returns the updated position.
///
/// # Errors
/// [`OperationError::EpochsExhausted`]; read and commit errors.
pub async fn want_epoch(
    store: &dyn Metadata,
    position: Position,
    above: Epoch,
) -> Result<PositionRecord, OperationError> {
    let (key, wanted) = (Key::Position(position), above.next().ok_or(OperationError::EpochsExhausted(position))?);
    loop {
        let (version, record): (_, PositionRecord) = read(store, &key).await?;
        if record.wanted_epoch().max(record.served_epoch()) >= wanted {
            return Ok(record);
        }
        let (cluster_version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let (record, next_epoch) = (record.with_wanted_epoch(wanted), cluster.next_epoch.max(wanted));
        let transaction = Transaction::new()
            .replace(Key::Cluster, cluster_version, ClusterRecord { next_epoch, ..cluster })
            .replace(key.clone(), version, record.clone());
        if try_commit(store, transaction).await? {
            return Ok(record);
        }
    }
}

/// Records that everything below a position has sealed to this incarnation.
///
/// # Errors
/// A read or the commit failed.
pub async fn note_served(store: &dyn Metadata, by: Incarnation) -> Result<(), OperationError> {
    let noted = |record: PositionRecord| {
        let served = record.served_epoch().max(by.epoch);
        Ok(record.with_served_epoch(served))
    };
    update(store, Key::Position(by.position), noted).await.map(drop)
}
