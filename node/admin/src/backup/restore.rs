//! Restores the colors of a backup. Each gets its name only when all of its records are verified and stored.
//!
//! A restore does not record its progress: it recognizes a color that was already restored by its records.

mod batches;
mod existing;
mod filling;
mod reading;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Instant;

use flexlog_protocol::topic::GROUPS_COLOR;
use flexlog_tree_config::access::composed;
use flexlog_tree_config::operations::Reservation;
use tokio::time::sleep;

use self::existing::Existing;
use self::filling::Filler;
use super::epoch::{self, Choice};
use super::manifest::Entry;
use super::{Error, GIVE_UP_AFTER, LostRecords, RETRY_AFTER, Remarks, Repository, select};
use crate::Cluster;
use crate::control::Control;
use crate::import::has_open_transaction;
use crate::operation::Survey;

/// The result of a restore.
#[derive(Debug, Default)]
pub struct Restored {
    /// The backup's id.
    pub id: u64,
    /// The number of restored colors.
    pub colors: u64,
    /// The number of their records.
    pub records: u64,
    /// The number of colors that an earlier run restored, or with [`RestoreOptions::only_missing`] that exist.
    pub skipped: u64,
}

/// What to restore. The default is all colors of the [newest](super::newest) backup, preferably the cluster's own.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The id of the backup.
    pub id: Option<u64>,
    /// Only these colors and their cursors.
    pub names: Vec<String>,
    /// Another name for the single color in `names`.
    pub new_name: Option<String>,
    /// Skip the names that the cluster has, and include the colors of shards that were given up before the backup.
    pub only_missing: bool,
}

/// Restores the colors that `options` selects.
///
/// # Errors
/// [`Error`]. Nothing is changed if the cluster has another color under one of the names.
pub async fn restore(
    cluster: &Cluster,
    repository: &Repository,
    options: &RestoreOptions,
    remark: Remarks<'_>,
) -> Result<Restored, Error> {
    let id = match options.id {
        Some(id) => id,
        None => select::newest(repository, Some(cluster.client().cluster()), remark).await?,
    };
    let manifest = repository.chosen(Some(id)).await?;
    let is_origin = manifest.summary.cluster == cluster.client().cluster();
    let choice = Choice::make(repository, id, epoch::latest_in(&manifest)).await?;
    let mut entries = select::entries(repository, manifest, options, remark).await?;
    let twins = select::remove_twins(&mut entries);
    let shards = retry_call(async || cluster.control::<Survey>(&Control::Survey).await).await?.shards.len() as u32;
    let colors = retry_call(async || cluster.client().colors().await).await?;
    let mut by_name: BTreeMap<_, _> = colors.iter().map(|info| (composed(&info.name), info)).collect();
    // An exact name takes precedence over another normalization form.
    by_name.extend(colors.iter().map(|info| (info.name.clone(), info)));
    select::unlabel_without_application(&mut entries);
    let (mut there, mut missing) = (Vec::new(), Vec::new());
    for entry in &entries {
        match by_name.get(&entry.name).or_else(|| by_name.get(&composed(&entry.name))) {
            Some(info) => there.push((entry, *info)),
            None => missing.push(entry),
        }
    }
    let existing = Existing { cluster, repository, remark, is_origin };
    if options.only_missing {
        existing.skip_families(&there, &mut missing).await?;
    } else {
        existing.require_restored(id, &there).await?;
    }
    for records in missing.iter().flat_map(|entry| LostRecords::of(entry)) {
        remark(&format!("the backup lacks {records}: no replica had an intact copy, but an older backup may have one"));
    }
    if missing.iter().all(|entry| entry.name != GROUPS_COLOR) {
        for Entry { name, .. } in missing.iter().filter(|entry| has_open_transaction(&entry.image)) {
            remark(&format!(
                "'{name}' has records of a Kafka transaction that was open at the backup. Without the color \
                 '{GROUPS_COLOR}' they are aborted, even if other partitions have committed theirs"
            ));
        }
    }

    let mut done = Restored { id, skipped: there.len() as u64, ..Restored::default() };
    let mut outcome = reserve(cluster, repository, &missing, choice, remark).await;
    if outcome.is_ok() {
        outcome = Filler::new(cluster, repository, remark, shards, choice.epoch).restore_all(&missing, &mut done).await;
    }
    // This includes the reservation of an interrupted run.
    let is_own = |names: &Reservation| names.is_within(entries.iter().map(|entry| entry.name.as_str()));
    let release = async || Ok::<_, Error>(cluster.release_names(is_own).await?);
    let released = if outcome.is_ok() { retry_call(release).await } else { release().await };
    if let Err(why) = released {
        remark(&format!("the names of the colors stay reserved until the restore is run again: {why}"));
    }
    outcome?;
    if !twins.is_empty() {
        return Err(Error::Impossible(format!(
            "all colors were restored except '{}': another name differs only in how its accents are encoded. Restore \
             each with --color NAME --rename NEW",
            twins.join("', '")
        )));
    }
    Ok(done)
}

/// Retries after transient errors, until they have lasted for some time in which `progress` has not advanced.
async fn retry<T, P: Copy + Ord>(
    progress: &Cell<P>,
    mut attempt: impl AsyncFnMut() -> Result<T, Error>,
) -> Result<T, Error> {
    let mut first_failure = None;
    loop {
        let before = progress.get();
        let outcome = attempt().await;
        if progress.get() > before {
            first_failure = None;
        }
        let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
        match outcome {
            Err(error) if error.is_transient() && failing_for < GIVE_UP_AFTER => sleep(RETRY_AFTER).await,
            outcome => return outcome,
        }
    }
}

/// Like [`retry`], for a step without partial progress.
async fn retry_call<T, E: Into<Error>>(call: impl AsyncFn() -> Result<T, E>) -> Result<T, Error> {
    retry(&Cell::new(()), async || call().await.map_err(Into::into)).await
}

/// Reserves the names of the colors, and leaves the restore's marker in the repository.
async fn reserve(
    cluster: &Cluster,
    repository: &Repository,
    entries: &[&Entry],
    choice: Choice,
    remark: Remarks<'_>,
) -> Result<(), Error> {
    let names = Vec::from_iter(entries.iter().map(|entry| entry.name.as_str()));
    let Some(names) = Reservation::of(&names) else { return Ok(()) };
    // This may refuse the restore, so it precedes any change.
    if choice.is_clock_behind {
        choice.record(repository, remark).await?;
    }
    let reserve = Control::Reserve(names, choice.epoch);
    retry_call(async || cluster.control::<()>(&reserve).await).await?;
    if !choice.is_clock_behind {
        choice.record(repository, remark).await?;
    }
    Ok(())
}
