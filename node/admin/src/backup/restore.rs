//! Restores the colors of a backup. Each gets its name only when all of its records are verified and stored.
//!
//! A restore does not record its progress: it recognizes a color that was already restored by its records.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::time::Instant;

use flexlog_client::{ColorInfo, Failure};
use flexlog_protocol::api::{BoundChange, Retention, RetentionChange};
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::holes::{Compacted, is_run};
use flexlog_protocol::topic::GROUPS_COLOR;
use flexlog_protocol::transfer::Scope;
use flexlog_protocol::{Color, Record, SeqNum};
use flexlog_tree_config::access::composed;
use flexlog_tree_config::operations::{MAX_TRANSFERS, Reservation};
use futures::{Stream, StreamExt, TryStreamExt, future, stream};
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::sleep;
use uuid::Uuid;

use super::epoch::{self, Choice};
use super::manifest::Entry;
use super::{Error, GIVE_UP_AFTER, LostRecords, RETRY_AFTER, Remarks, Repository, select};
use crate::Cluster;
use crate::cluster::shards_of;
use crate::control::Control;
use crate::import::{Import, epoch_extents, has_open_transaction};
use crate::operation::{NameOperation, Operation, Survey, Target, Transfer};
use crate::snapshot::{Records, Snapshot, shows};

/// Colors restored concurrently. Each occasionally needs one of a replica's 8 snapshots.
const COLORS: usize = 6;
const _: () = assert!(COLORS < MAX_TRANSFERS);
/// Chunks of a color that are read ahead.
const CHUNKS: usize = 3;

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

/// Restores the named colors and their cursors, or all if `names` is empty, from backup `id` or the newest.
///
/// # Errors
/// [`Error`]. Nothing is changed if the cluster has another color under one of the names.
pub async fn restore(
    cluster: &Cluster,
    repository: &Repository,
    id: Option<u64>,
    names: &[String],
    remark: Remarks<'_>,
) -> Result<Restored, Error> {
    restore_with(
        cluster,
        repository,
        &RestoreOptions { id, names: names.to_vec(), ..RestoreOptions::default() },
        remark,
    )
    .await
}

/// Like [`restore`], with more options.
///
/// # Errors
/// As [`restore`].
pub async fn restore_with(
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
    let mut cluster = cluster.clone();
    cluster.restore_epoch.checked = Some(choice.epoch);
    let cluster = &cluster;
    let mut entries = select::entries(repository, manifest, options, remark).await?;
    let twins = select::remove_twins(&mut entries);
    let shards = retry_call(async || cluster.operate::<Survey>(&Operation::Survey).await).await?.shards.len() as u32;
    let colors = retry_call(async || cluster.client().colors().await).await?;
    let mut existing: BTreeMap<_, _> = colors.iter().map(|info| (composed(&info.name), info)).collect();
    // An exact name takes precedence over another normalization form.
    existing.extend(colors.iter().map(|info| (info.name.clone(), info)));
    select::unlabel_without_application(&mut entries);
    let (mut there, mut missing) = (Vec::new(), Vec::new());
    for entry in &entries {
        match existing.get(&entry.name).or_else(|| existing.get(&composed(&entry.name))) {
            Some(info) => there.push((entry, *info)),
            None => missing.push(entry),
        }
    }
    let run = Run {
        cluster,
        repository,
        shards,
        remark,
        is_origin,
        id: Uuid::new_v4().as_u64_pair().1,
        turn: Mutex::default(),
    };
    if options.only_missing {
        run.skip_existing(&there, &mut missing).await?;
    } else {
        run.resume(id, &there).await?;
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
    let outcome = run.restore_all(missing, choice, &mut done).await;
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
async fn retry<T>(progress: &Cell<SeqNum>, mut attempt: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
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
    retry(&Cell::default(), async || call().await.map_err(Into::into)).await
}

struct Run<'a> {
    cluster: &'a Cluster,
    repository: &'a Repository,
    /// The number of shards that accept colors.
    shards: u32,
    remark: Remarks<'a>,
    /// Whether the backup is of this cluster.
    is_origin: bool,
    /// A random number, by which servers recognize its repeated requests.
    id: u64,
    /// Held during a change of the cluster's record. Concurrent ones would conflict until they time out.
    turn: Mutex<()>,
}

impl Run<'_> {
    /// The current id of the very color that was backed up, if the cluster has it.
    async fn original(&self, entry: &Entry, info: &ColorInfo) -> Result<Option<Color>, Error> {
        if !self.is_origin {
            return Ok(None);
        }
        if info.color == entry.image.color {
            return Ok(Some(info.color));
        }
        Ok(retry_call(async || self.cluster.locate(entry.image.color).await).await?.map(|now| now.color))
    }

    /// Checks that an earlier run has restored the existing colors, and completes them.
    async fn resume(&self, id: u64, existing: &[(&Entry, &ColorInfo)]) -> Result<(), Error> {
        let compare = async |(entry, info): &(&Entry, &ColorInfo)| {
            let is_original = self.original(entry, info).await? == Some(info.color);
            if !is_original && retry_call(async || self.is_restored(entry, info).await).await? {
                return Ok(());
            }
            Err(Error::Impossible(format!(
                "color '{}' exists, and was not restored from backup {id}, so nothing was changed: delete it, choose \
                 others with --color or --missing, or restore it under another name with --color and --rename",
                entry.name
            )))
        };
        stream::iter(existing).map(compare).buffered(COLORS).try_collect::<()>().await?;
        // A restore may have been interrupted just before this step.
        for (entry, info) in
            existing.iter().filter(|(entry, info)| info.retention.is_unlimited() && !entry.retention.is_unlimited())
        {
            let read_new = async || {
                let snapshot = Snapshot::take(self.cluster, &shards_of(info), Scope::Color(info.color), false).await?;
                snapshot.read(info.color, entry.image.end, SeqNum::MAX).next().await
            };
            if retry_call(read_new).await?.is_none() {
                self.set_retention(entry).await?;
            } else {
                (self.remark)(&format!("color '{}' is in use, so it does not get the backup's retention", entry.name));
            }
        }
        Ok(())
    }

    /// Takes from `missing` what belongs to a color whose name a different color has now. A cursor, for example, would
    /// skip records there.
    async fn skip_existing(&self, existing: &[(&Entry, &ColorInfo)], missing: &mut Vec<&Entry>) -> Result<(), Error> {
        let mut wanted: BTreeSet<String> = missing.iter().map(|entry| composed(&entry.name)).collect();
        for (entry @ Entry { name, .. }, info) in existing {
            if self.original(entry, info).await? == Some(info.color) {
                continue;
            }
            if self.is_origin {
                (self.remark)(&format!(
                    "color '{name}' is skipped, though it was deleted and created again: unless a restore did that, \
                     get its old records with --color and --rename"
                ));
            }
            let family = select::family_suffixes(&entry.labels).map(|suffix| composed(&format!("{name}{suffix}")));
            let family: Vec<String> = family.filter(|member| wanted.contains(member)).collect();
            if family.is_empty() || retry_call(async || self.is_restored(entry, info).await).await? {
                continue;
            }
            for member in family {
                (self.remark)(&format!(
                    "color '{member}' is skipped, as the cluster's '{name}' differs from the backup's: to restore it \
                     all the same, name only it with --color"
                ));
                wanted.remove(&member);
            }
        }
        missing.retain(|entry| wanted.contains(&composed(&entry.name)));
        Ok(())
    }

    /// Sends an operation that changes the cluster's record.
    async fn change<T: DeserializeOwned>(&self, operation: &Control) -> Result<T, crate::Error> {
        let _turn = self.turn.lock().await;
        self.cluster.control(operation).await
    }

    /// The records that a color had at the cut, from the chunk with `from` on.
    fn records(&self, entry: &Entry, from: SeqNum) -> impl Stream<Item = Result<Records, Error>> + Unpin {
        let chunks = stream::iter(&entry.chunks).filter(move |chunk| future::ready(chunk.last >= from));
        chunks.map(|chunk| self.repository.records(*chunk)).buffered(CHUNKS).map_ok(|mut records| {
            let mut holes = entry.compacted.holes.probe();
            records.retain(|(number, record)| !holes.contains(*number) && shows(&entry.image, *number, record));
            records
        })
    }

    /// Reserves all names, then restores the colors and counts them in `done`.
    async fn restore_all(&self, missing: Vec<&Entry>, choice: Choice, done: &mut Restored) -> Result<(), Error> {
        let names = Vec::from_iter(missing.iter().map(|entry| entry.name.as_str()));
        let Some(names) = Reservation::of(&names) else { return Ok(()) };
        // This may refuse the restore, so it precedes any change.
        if choice.is_clock_behind {
            choice.record(self.repository, self.remark).await?;
        }
        let reserve = NameOperation::Reserve(names, choice.epoch);
        if retry_call(async || self.cluster.send_if_supported::<()>(&reserve).await).await?.is_none() {
            (self.remark)(
                "the node runs an earlier release, which cannot reserve names: start clients after the restore",
            );
        }
        if !choice.is_clock_behind {
            choice.record(self.repository, self.remark).await?;
        }

        // After a failure the restores in flight still finish, so that no color is left half filled.
        let has_failed = Cell::new(false);
        let mut failure = None;
        let wanted = stream::iter(missing).take_while(|_| future::ready(!has_failed.get()));
        let mut restores = wanted.map(async |entry| (entry, self.restore(entry).await)).buffer_unordered(COLORS);
        while let Some((entry, outcome)) = restores.next().await {
            match outcome.map_err(|error| Error::NotRestored { name: entry.name.clone(), source: Box::new(error) }) {
                Ok(records) => {
                    done.colors += 1;
                    done.records += records;
                }
                Err(error) if has_failed.replace(true) => (self.remark)(&error.to_string()),
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Restores one color, and returns its number of records.
    async fn restore(&self, entry: &Entry) -> Result<u64, Error> {
        let name = &entry.name;
        let sent = Cell::default();
        let records = Cell::new(0);
        let transfer = retry(&sent, async || self.begin(entry).await).await?;
        let to = transfer.to;
        let mut first = Some(transfer);
        let filled = retry(&sent, async || {
            let transfer = match first.take() {
                None => self.change(&Control::Claim(to)).await?,
                first => first,
            };
            match transfer {
                Some(transfer) => self.fill(entry, &transfer, &sent, &records).await,
                // The answer to its last step was lost.
                None => self.cluster.locate(to).await?.ok_or_else(|| {
                    Error::Impossible("another process has cancelled this restore, or is running it too".to_owned())
                }),
            }
        });
        let info = match filled.await {
            Ok(info) => info,
            Err(error) => {
                if let Err(why) = self.cluster.operate::<()>(&Operation::Abandon(to)).await {
                    (self.remark)(&format!(
                        "a part of '{name}' takes space until `flexlog color move --cancel`: {why}"
                    ));
                }
                return Err(error);
            }
        };
        let (owner, width) = (&info.owner, info.shards.len() as u32);
        if (owner, width) != (&entry.owner, entry.width) {
            (self.remark)(&format!(
                "color '{name}' has the owner '{owner}' and the width {width}, as this cluster has no place \
                 for '{}' and {}",
                entry.owner, entry.width
            ));
        }
        self.set_retention(entry).await?;
        Ok(records.get())
    }

    async fn begin(&self, entry: &Entry) -> Result<Transfer, Error> {
        let begin = async |owner| {
            let target = Target { owner, width: Some(entry.width.min(self.shards)), shards: Vec::new() };
            self.change(&Control::Restore { name: entry.name.clone(), target, run: Some(self.id) }).await
        };
        match begin(Some(entry.owner.clone())).await {
            Err(crate::Error::Failed(Failure::Placement(_))) => Ok(begin(None).await?),
            begun => Ok(begun?),
        }
    }

    /// `count` records below `sent` were sent, by this attempt or an earlier one.
    async fn fill(
        &self,
        entry: &Entry,
        transfer: &Transfer,
        sent: &Cell<SeqNum>,
        count: &Cell<u64>,
    ) -> Result<ColorInfo, Error> {
        let mut import = Import::begin(self.cluster, transfer).await?;
        import.copy_removals(&entry.image, &removals(entry)).await?;
        let mut chunks = self.records(entry, import.next_number());
        while let Some(records) = chunks.try_next().await? {
            count.set(count.get() + records.iter().filter(|(number, _)| *number >= sent.get()).count() as u64);
            sent.set(records.last().map_or(SeqNum::MIN, |(last, _)| last.above()).max(sent.get()));
            import.push_from(&entry.image, records).await?;
        }
        let info = import.info().clone();
        if !entry.labels.is_empty() {
            self.cluster.client().import_labels(&entry.name, info.color, &entry.labels).await?;
        }
        import.open(&entry.image, None).await?;
        // Repeated by itself, since a new attempt would cancel a request that is only slow.
        let finish = Control::Finish { to: transfer.to, attempt: transfer.attempt };
        retry_call(async || self.change::<()>(&finish).await).await?;
        Ok(info)
    }

    async fn set_retention(&self, entry: &Entry) -> Result<(), Error> {
        if entry.retention.is_unlimited() {
            return Ok(());
        }
        let bound = |bound: Option<NonZeroU64>| bound.map_or(BoundChange::Keep, BoundChange::Set);
        let Retention { max_age_secs, max_bytes } = entry.retention;
        let change = RetentionChange { max_age_secs: bound(max_age_secs), max_bytes: bound(max_bytes) };
        retry_call(async || self.cluster.client().set_retention(&entry.name, change).await).await.map(drop)
    }

    /// Whether a color is a restored copy of `entry`. It may since have been appended to, in a later epoch, and trimmed
    /// by its retention.
    async fn is_restored(&self, entry: &Entry, info: &ColorInfo) -> Result<bool, Error> {
        self.cluster.operate::<()>(&Operation::Prepare).await?;
        let snapshot = Snapshot::take(self.cluster, &shards_of(info), Scope::Color(info.color), false).await?;
        let (image, Entry { image: wanted, retention, .. }) = (snapshot.color(info.color).unwrap_or_default(), entry);
        let may_be_trimmed = !retention.is_unlimited() && *retention == info.retention;
        if image.trim < wanted.trim || image.trim > wanted.trim && !may_be_trimmed {
            return Ok(false);
        }
        let upto = match wanted.end.epoch().next() {
            Some(next) if wanted.end > SeqNum::MIN => SeqNum::first_of(next),
            _ => SeqNum::MAX,
        };
        let (mut reader, mut read) = (snapshot.read(info.color, SeqNum::MIN, upto), Records::new().into_iter());
        let mut next = async || -> Result<Option<(SeqNum, Record)>, Error> {
            if read.len() == 0 {
                read = reader.next().await?.unwrap_or_default().into_iter();
            }
            Ok(read.next())
        };
        let is_trimmed = |number: SeqNum, record: &Record| {
            // The cleaner may have run since.
            let is_removed =
                entry.labels.contains_key(POLICY_LABEL) && snapshot.compacted(info.color).holes.contains(number);
            is_removed || Some(number) <= image.trim || !record.tags().is_empty() && !shows(&image, number, record)
        };
        let mut chunks = self.records(entry, image.trim.unwrap_or_default());
        while let Some(records) = chunks.try_next().await? {
            for (number, record) in records.iter().filter(|(number, record)| !is_trimmed(*number, record)) {
                let is_same = |(at, own): (SeqNum, Record)| (at, own.full_crc()) == (*number, record.full_crc());
                if !next().await?.is_some_and(is_same) {
                    return Ok(false);
                }
            }
        }
        Ok(next().await?.is_none())
    }
}

/// Lost records are imported as removed ones where possible, so that Kafka's offsets stay the same.
fn removals(entry: &Entry) -> Compacted {
    let mut removals = entry.compacted.clone();
    if !entry.lost_records.is_empty() && !entry.image.color.is_wide() {
        // A lost range can span epochs, and so include numbers that never had a record.
        for extent in epoch_extents(&entry.image, &entry.compacted) {
            let runs = entry.lost_records.iter().map(|lost| lost.start.max(extent.start)..lost.end.min(extent.end));
            for run in runs.filter(is_run) {
                removals.holes.insert(run.clone());
                removals.extents.insert(run);
            }
        }
    }
    removals
}
