//! Starts and finishes the restores of many colors in one transaction each.
//!
//! Both are conditional on the version of the cluster's record. Every creation, move and deletion changes that, so all
//! reads may come from a `copy` that has reached the version. Both are safe to repeat after a commit in doubt.

use std::collections::BTreeSet;

use flexlog_protocol::topic::Definition;
use flexlog_protocol::{Color, Epoch, ShardId};
use serde::{Deserialize, Serialize};

use super::create::{Deletions, new_colors};
use super::transfer::{CANCELLED, next_attempt};
use super::{OperationError, Placement, find_color, position, read, try_commit};
use crate::fields::Transfer;
use crate::key::Key;
use crate::metadata::{Metadata, Revision};
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord};
use crate::transaction::Transaction;

/// The most colors that restores fill at once. The cluster's record lists them.
pub const MAX_RESTORES: usize = 512;

/// A color to be restored.
#[derive(Clone, Debug)]
pub struct NewRestore {
    /// Its future name, in composed form.
    pub name: ColorName,
    /// Where it goes.
    pub placement: Placement,
    /// What is known of the deleted colors of that name.
    pub deletions: Deletions,
}

/// A color that a restore may fill.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnnamedColor {
    /// Its name, id and attempt.
    pub transfer: Transfer,
    /// Its shards.
    pub shards: Vec<ShardId>,
}

/// A color that has all of its records, and is open on its shards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FilledColor {
    /// The color.
    pub to: Color,
    /// The attempt that has filled it.
    pub attempt: u64,
    /// The labels and the retention that it gets with its name; `None` leaves them as they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<Definition>,
}

fn refused<T>(name: &ColorName, why: &str) -> Result<T, OperationError> {
    Err(OperationError::Transfer { name: name.to_string(), why: why.to_owned() })
}

/// Creates an unnamed color for each of at most [`BATCH`](super::topics::BATCH) names, and returns them in that order.
/// A repeat with the same `run` returns the same ones. Returns `None` after a conflict.
///
/// # Errors
/// [`OperationError::Transfer`] if a name is taken, also by another run, or too many restores are in progress; the errors of
/// [`create_color`](super::create_color). No color is created then.
pub async fn try_begin_restores(
    store: &dyn Metadata,
    copy: &dyn Metadata,
    (version, mut cluster): (Revision, ClusterRecord),
    colors: &[NewRestore],
    run: Option<u64>,
) -> Result<Option<Vec<UnnamedColor>>, OperationError> {
    let mut transfers = cluster.transfers();
    let mut names = BTreeSet::new();
    for NewRestore { name, .. } in colors {
        if !names.insert(name) {
            return refused(name, "the request has its name twice: correct the program that sent it");
        }
        if find_color(copy, name).await?.is_some() {
            return refused(name, "it already exists");
        }
    }

    for known in transfers.iter().filter(|known| names.contains(&known.name)) {
        if known.from.is_some() {
            return refused(&known.name, "it is being moved: wait for that, or run `flexlog color move --cancel`");
        }
        if known.run != run {
            return refused(&known.name, "another process is restoring it: run only one restore of a color at a time");
        }
    }

    // Colors that are placed alike share the checks of their placement.
    let mut new = Vec::from_iter(colors.iter().filter(|new| transfers.iter().all(|known| known.name != new.name)));
    let restores = transfers.iter().filter(|known| known.from.is_none()).count();
    let mut transaction = Transaction::new();
    let mut shards = Vec::new();
    if let Some(first) = new.first().filter(|_| restores + new.len() > MAX_RESTORES) {
        let why =
            "other restores are filling too many colors: wait for them, or cancel those that `flexlog status` names";
        return refused(&first.name, why);
    }
    while let Some(&NewRestore { placement, deletions, .. }) = new.first().as_ref() {
        let alike = new.extract_if(.., |other| (&other.placement, &other.deletions) == (placement, deletions));
        let names = alike.map(|other| other.name.clone()).collect();
        let (records, counted) = new_colors(copy, cluster, names, placement, *deletions).await?;
        let attempts = next_attempt(&counted)..;
        cluster = counted;
        for (record, attempt) in records.into_iter().zip(attempts) {
            cluster = cluster.with_attempts(attempt);
            let name = record.name.clone();
            transfers.push(Transfer { name, from: None, to: record.color, attempt, failure: None, run });
            shards.push((record.color, &placement.shards));
            transaction = transaction.put(Key::Color(record.color), record);
        }
    }

    let mut unnamed = Vec::new();
    for transfer in colors.iter().filter_map(|new| transfers.iter().find(|known| known.name == new.name)) {
        let shards = match shards.iter().find(|(color, _)| *color == transfer.to) {
            Some((_, shards)) => (*shards).clone(),
            None => read::<ColorRecord>(copy, &Key::Color(transfer.to)).await?.1.shards,
        };
        unnamed.push(UnnamedColor { transfer: transfer.clone(), shards });
    }
    let is_done = transaction.puts.is_empty()
        || try_commit(store, transaction.replace(Key::Cluster, version, cluster.with_transfers(transfers))).await?;
    Ok(is_done.then_some(unnamed))
}

/// Gives at most [`BATCH`](super::topics::BATCH) restored colors their names and definitions. Returns the records of
/// those with a definition, or `None` after a conflict.
///
/// # Errors
/// [`OperationError::Transfer`] if an attempt is not the current one, or a name is taken; read and commit errors. No
/// color is named then.
pub async fn try_finish_restores(
    store: &dyn Metadata,
    copy: &dyn Metadata,
    (version, cluster): (Revision, ClusterRecord),
    colors: &[FilledColor],
) -> Result<Option<Vec<ColorRecord>>, OperationError> {
    let mut transfers = cluster.transfers();
    let mut transaction = Transaction::new();
    let mut defined = Vec::new();
    let mut owners = BTreeSet::new();
    for FilledColor { to, attempt, definition } in colors {
        let key = Key::Color(*to);
        let Some(transfer) = transfers.extract_if(.., |known| known.to == *to).next() else {
            let (_, record): (_, ColorRecord) = read(copy, &key).await?;
            if record.is_tombstone() && record.moved_to().is_none() {
                return refused(&record.name, CANCELLED);
            }
            // An earlier copy of the request has named it.
            if definition.is_some() && !record.is_tombstone() {
                defined.push(record);
            }
            continue;
        };
        if transfer.from.is_some() || transfer.failure.is_some() || transfer.attempt != *attempt {
            return refused(&transfer.name, CANCELLED);
        }
        if find_color(copy, &transfer.name).await?.is_some() {
            return refused(&transfer.name, "it was created meanwhile");
        }
        if let Some(definition) = definition {
            let (version, record): (_, ColorRecord) = read(copy, &key).await?;
            let record = record.with_definition(definition.clone());
            transaction = transaction.replace(key, version, record.clone());
            defined.push(record);
        }
        transaction = transaction.put(Key::ColorName(transfer.name), *to);
        owners.insert(to.owner());
    }
    if owners.is_empty() {
        return Ok(Some(defined));
    }

    // The backup's cluster may have had names that the backup lacks. They must continue above it too.
    let mut restored_epoch = cluster.restored_epoch();
    for owner in owners {
        let wanted = position(copy, owner).await?.wanted_epoch();
        restored_epoch = restored_epoch.max(Epoch(wanted.0.saturating_sub(1)));
    }
    let cluster = cluster.with_restored_epoch(restored_epoch).with_transfers(transfers);
    Ok(try_commit(store, transaction.replace(Key::Cluster, version, cluster)).await?.then_some(defined))
}
