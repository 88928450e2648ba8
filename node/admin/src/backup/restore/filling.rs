//! Creates, fills and names the colors that a cluster lacks, in concurrent [batches](super::batches).
//!
//! A batch takes one change of the metadata to create its colors without names, and one to name them. In between all
//! its colors are filled at once, so that their commands and appends share the shards' commits. A color that fails
//! continues on its own, with a new attempt.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flexlog_client::ColorInfo;
use flexlog_protocol::holes::{Compacted, is_run};
use flexlog_protocol::{Color, Epoch, Position, SeqNum, ShardId};
use flexlog_tree_config::operations::topics::BATCH;
use flexlog_tree_config::operations::{FilledColor, MAX_RESTORES, UnnamedColor};
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, future, stream};
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::sleep;
use uuid::Uuid;

use super::batches::{batches, definition, to_restore};
use super::reading::{self, Loaded};
use super::{Restored, retry, retry_call};
use crate::Cluster;
use crate::backup::manifest::Entry;
use crate::backup::{Error, Remarks, Repository};
use crate::control::Control;
use crate::import::{Import, epoch_extents, last_epoch};
use crate::operation::Transfer;

/// The batches in flight, and the colors that are read chunk by chunk at once. Each of those occasionally needs one
/// of a replica's 8 snapshots.
const CONCURRENCY: usize = 6;
/// The most colors without a name. Every change of the metadata rewrites their list.
const UNNAMED: usize = 2 * BATCH;
// An interrupted run leaves as many behind.
const _: () = assert!(2 * UNNAMED <= MAX_RESTORES);
/// Changes of the metadata pause this often, or the claim of a failover could conflict with one after another.
const PAUSE_EVERY: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// What the colors with one owner and the same shards share.
struct Site {
    /// The description of one of them.
    info: ColorInfo,
    /// An epoch in which the owner serves, above the restore's.
    next: Epoch,
}

type Sites = BTreeMap<(Position, Vec<ShardId>), Site>;

fn site_key(color: &UnnamedColor) -> (Position, Vec<ShardId>) {
    (color.transfer.to.owner(), color.shards.clone())
}

/// The records of a color that were sent, by this attempt or an earlier one.
#[derive(Default)]
struct Sent {
    end: Cell<SeqNum>,
    count: Cell<u64>,
}

pub(super) struct Filler<'a> {
    cluster: &'a Cluster,
    repository: &'a Repository,
    remark: Remarks<'a>,
    /// The number of shards that accept colors.
    shards: u32,
    /// The colors continue above this epoch.
    epoch: Epoch,
    /// A random number, by which servers recognize repeated requests.
    run: u64,
    /// Held during a change of the cluster's record, since concurrent ones would conflict. It has the last pause's end.
    turn: Mutex<Instant>,
    unnamed: Semaphore,
    streams: Semaphore,
    /// The first failure. After it nothing new begins, and the colors that are being filled finish.
    failure: RefCell<Option<Error>>,
    /// Whether the cluster has failed to abandon a color.
    is_unreachable: Cell<bool>,
}

impl<'a> Filler<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        repository: &'a Repository,
        remark: Remarks<'a>,
        shards: u32,
        epoch: Epoch,
    ) -> Self {
        Self {
            cluster,
            repository,
            remark,
            shards,
            epoch,
            run: Uuid::new_v4().as_u64_pair().1,
            turn: Mutex::new(Instant::now()),
            unnamed: Semaphore::new(UNNAMED),
            streams: Semaphore::new(CONCURRENCY),
            failure: RefCell::default(),
            is_unreachable: Cell::new(false),
        }
    }

    /// Restores the colors, and counts them in `done`.
    pub(super) async fn restore_all(self, entries: &[&Entry], done: &mut Restored) -> Result<(), Error> {
        let wanted = stream::iter(batches(entries)).take_while(|_| future::ready(!self.has_failed()));
        let mut restored = wanted.map(|batch| self.restore_batch(batch)).buffer_unordered(CONCURRENCY);
        while let Some(counts) = restored.next().await {
            done.colors += counts.len() as u64;
            done.records += counts.iter().sum::<u64>();
        }
        self.failure.take().map_or(Ok(()), Err)
    }

    fn has_failed(&self) -> bool {
        self.failure.borrow().is_some()
    }

    fn fail(&self, entry: &Entry, error: Error) {
        let error = Error::NotRestored { name: entry.name.clone(), source: Box::new(error) };
        if self.has_failed() {
            (self.remark)(&error.to_string());
        } else {
            self.failure.replace(Some(error));
        }
    }

    /// Returns the number of records of each color that it has restored.
    async fn restore_batch(&self, batch: &[&Entry]) -> Vec<u64> {
        let _unnamed = self.unnamed.acquire_many(batch.len() as u32).await;
        if self.has_failed() {
            return Vec::new();
        }
        let colors = batch.iter().map(|entry| to_restore(entry, self.shards)).collect();
        let begin = Control::BeginRestores { run: self.run, colors };
        let beginning = retry_call(async || self.change::<Vec<UnnamedColor>>(&begin).await);
        let (begun, loaded) = tokio::join!(beginning, reading::load_small(self.repository, batch));
        let unnamed = match begun {
            Ok(unnamed) => unnamed,
            Err(error) => {
                self.fail(batch[0], error);
                return Vec::new();
            }
        };
        let restored = async { self.fill_and_name(batch, &unnamed, loaded?).await }.await;
        let restored = restored.unwrap_or_else(|error| {
            self.fail(batch[0], error);
            BTreeMap::new()
        });
        for UnnamedColor { transfer, .. } in unnamed.iter().filter(|color| !restored.contains_key(&color.transfer.to)) {
            self.abandon(transfer).await;
        }
        restored.into_values().collect()
    }

    /// Returns the colors that have got their names, each with its number of records.
    async fn fill_and_name(
        &self,
        batch: &[&Entry],
        unnamed: &[UnnamedColor],
        loaded: Vec<Option<Loaded>>,
    ) -> Result<BTreeMap<Color, u64>, Error> {
        let sites = self.sites(batch, unnamed).await?;
        let site_of = |color: &UnnamedColor| &sites[&site_key(color)];
        let colors = batch.iter().zip(unnamed);
        let fills = (colors.clone().zip(loaded))
            .map(|((entry, color), loaded)| self.fill(entry, &color.transfer, site_of(color), loaded));
        let outcomes = join_all(fills).await;

        let (mut filled, mut counts) = (Vec::new(), BTreeMap::new());
        for ((entry, color), outcome) in colors.zip(outcomes) {
            let Some((attempt, records)) = outcome else { continue };
            let to = color.transfer.to;
            filled.push(FilledColor { to, attempt, definition: definition(entry) });
            counts.insert(to, records);
            let (owner, width) = (&site_of(color).info.owner, color.shards.len() as u32);
            if (owner, width) != (&entry.owner, entry.width) {
                (self.remark)(&format!(
                    "color '{}' has the owner '{owner}' and the width {width}, as this cluster has no place for '{}' \
                     and {}",
                    entry.name, entry.owner, entry.width
                ));
            }
        }
        if !filled.is_empty() {
            // Repeated by itself, since a new attempt would cancel a request that is only slow.
            let finish = Control::FinishRestores(filled);
            retry_call(async || self.change::<()>(&finish).await).await?;
        }
        Ok(counts)
    }

    /// Learns the addresses of the batch's shards, and moves its owners to the restore's epoch.
    async fn sites(&self, batch: &[&Entry], unnamed: &[UnnamedColor]) -> Result<Sites, Error> {
        let above = batch.iter().map(|entry| last_epoch(&entry.image)).fold(self.epoch, Epoch::max);
        let colors = unnamed.iter().map(|color| (site_key(color), color));
        let find = async |(key, color): (_, &UnnamedColor)| {
            let to = color.transfer.to;
            let asking =
                async || tokio::try_join!(self.cluster.locate(to), self.cluster.renew(to.owner(), above, None));
            let (info, next) = retry_call(asking).await?;
            Ok::<_, Error>((key, Site { info: info.ok_or_else(cancelled)?, next }))
        };
        Ok(try_join_all(BTreeMap::from_iter(colors).into_iter().map(find)).await?.into_iter().collect())
    }

    /// Fills a color and opens it. Returns the attempt that has succeeded and the number of records, or notes the
    /// failure.
    async fn fill(
        &self,
        entry: &Entry,
        transfer: &Transfer,
        site: &Site,
        loaded: Option<Loaded>,
    ) -> Option<(u64, u64)> {
        let sent = Sent::default();
        let mut unused = Some(ColorInfo { color: transfer.to, name: entry.name.clone(), ..site.info.clone() });
        let mut attempt = async |loaded| {
            let import = match unused.take() {
                Some(info) => Import::begin_empty(self.cluster, info, transfer.attempt).await?,
                None => {
                    let claimed: Option<Transfer> = self.change(&Control::Claim(transfer.to)).await?;
                    Import::begin(self.cluster, &claimed.ok_or_else(cancelled)?).await?
                }
            };
            self.copy(entry, import, loaded, site.next, &sent).await
        };
        let first = if loaded.is_some() { Some(attempt(loaded).await) } else { None };
        let outcome = match first {
            Some(outcome) if !outcome.as_ref().is_err_and(Error::is_transient) => outcome,
            _ => {
                let _stream = self.streams.acquire().await;
                if self.has_failed() {
                    return None;
                }
                retry(&sent.end, async || attempt(None).await).await
            }
        };
        match outcome {
            Ok(attempt) => Some((attempt, sent.count.get())),
            Err(error) => {
                self.fail(entry, error);
                None
            }
        }
    }

    /// Returns the import's attempt.
    async fn copy(
        &self,
        entry: &Entry,
        mut import: Import,
        loaded: Option<Loaded>,
        next: Epoch,
        sent: &Sent,
    ) -> Result<u64, Error> {
        import.copy_removals(&entry.image, &removals(entry)).await?;
        let mut chunks = reading::records(self.repository, entry, loaded, import.next_number());
        while let Some(records) = chunks.try_next().await? {
            let new = records.iter().filter(|(number, _)| *number >= sent.end.get()).count();
            sent.count.set(sent.count.get() + new as u64);
            sent.end.set(records.last().map_or(SeqNum::MIN, |(last, _)| last.above()).max(sent.end.get()));
            import.push_from(&entry.image, records).await?;
        }
        import.open(&entry.image, next).await?;
        Ok(import.attempt())
    }

    async fn abandon(&self, transfer: &Transfer) {
        if self.is_unreachable.get() {
            return;
        }
        if let Err(why) = self.change::<()>(&Control::Abandon(transfer.to)).await {
            self.is_unreachable.set(true);
            (self.remark)(&format!(
                "parts of colors such as '{}' take space until the restore is run again, or cancelled as `flexlog \
                 status` says: {why}",
                transfer.name
            ));
        }
    }

    /// Sends an operation that changes the cluster's record.
    async fn change<T: DeserializeOwned>(&self, operation: &Control) -> Result<T, crate::Error> {
        let mut paused = self.turn.lock().await;
        let begun = Instant::now();
        let reply = self.cluster.control(operation).await;
        if paused.elapsed() >= PAUSE_EVERY {
            sleep(begun.elapsed().min(MAX_PAUSE)).await;
            *paused = Instant::now();
        }
        reply
    }
}

fn cancelled() -> Error {
    Error::Impossible("another process has cancelled this restore, or is running it too".to_owned())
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
