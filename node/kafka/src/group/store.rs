//! Keeps the state of groups and transactional ids in the color `kafka.groups`, which every gateway follows.
//!
//! Each of them is a tag, and each append is conditional on the tag's last number. So a change is stored only if its writer
//! has seen all earlier ones, whichever gateways take themselves for the coordinator.

use std::cell::{Ref, RefCell};
use std::time::{Duration, Instant, SystemTime};

use flexlog_client::{AppendError, Client, Condition, Event, Log, PrevOutcome, Record, SeqNum, Tag};
use flexlog_protocol::quota::KEY_PREFIX;
use flexlog_protocol::transaction::mark_ending;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::membership::Membership;
use super::state::{Change, Entry, GROUP_OVERHEAD_BYTES, State, StoredGroup};
use crate::error::{Code, Error, Result};
use crate::internal::{self, GROUPS};
use crate::transaction::state::{Outcome, Serial};

/// The size of all groups, which every gateway has in memory. While rights are on, one principal gets half.
pub(super) const MAX_BYTES: usize = 64 << 20;
/// The size of one group's offsets, and of its members, so that each fits into a record.
const MAX_PART_BYTES: usize = 1_000_000;
/// The size of one group's pending offsets, so that a whole group fits into an append.
const MAX_PENDING_BYTES: usize = 900_000;
/// A group is copied forward after this many bytes of records since its base, or twice the size of all groups.
const MIN_COPY_BYTES: u64 = 1 << 20;
/// How long a request waits for the log.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How often a gateway looks whether another has created the color.
const LOOK_EVERY: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_millis(200);

pub(crate) fn unix_millis() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64)
}

pub(crate) fn unix_secs() -> i64 {
    unix_millis() / 1000
}

/// What an append changes.
#[derive(Clone, Copy)]
pub(crate) enum Key<'a> {
    Group(&'a str),
    Transaction(&'a str),
}

impl Key<'_> {
    /// Nodes forget a tag with this prefix once its records are trimmed.
    fn tag(self) -> Result<Tag> {
        let (kind, name) = match self {
            Self::Group(name) => ("", name),
            Self::Transaction(id) => ("t", id),
        };
        Ok(Tag::new(format!("{KEY_PREFIX}{kind}{}", &blake3::hash(name.as_bytes()).to_hex()[..32]))?)
    }

    fn last_in(self, state: &State) -> Option<SeqNum> {
        match self {
            Self::Group(name) => state.get(name).map(|group| group.last),
            Self::Transaction(id) => state.transactions.get(id).map(|stored| stored.last),
        }
    }
}

/// The number after a color's last record.
async fn end_of(log: &Log) -> Result<SeqNum> {
    Ok(match log.read_prev(SeqNum::MAX).await? {
        PrevOutcome::Record { number, .. } | PrevOutcome::Trimmed { point: number } => number.above(),
        PrevOutcome::Nothing => SeqNum::MIN,
    })
}

/// Gives up after a while, and turns the log's failures into the one on which consumers retry.
async fn bounded<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    let outcome = timeout(TIMEOUT, step).await.unwrap_or_else(|_| Err(Error::unavailable("the log does not answer")));
    outcome.map_err(|error| match error.code {
        _ if error.is_unavailable() || error.is_unknown_topic() || error.code == Code::POLICY_VIOLATION => {
            Code::COORDINATOR_NOT_AVAILABLE.because(format_args!("the groups in '{GROUPS}': {}", error.message))
        }
        _ => error,
    })
}

/// Whether a change would make a group's offsets, now or at a commit, too large for an append.
fn exceeds_offsets(group: &StoredGroup, change: &Change) -> bool {
    match change {
        Change::Offsets(changes) => group.offset_bytes_after(changes) > MAX_PART_BYTES,
        Change::Pending(changes) => {
            let committed = Vec::from_iter(changes.iter().map(|((key, _), it)| (key.clone(), it.clone())));
            group.pending_bytes + group.growth(change) > MAX_PENDING_BYTES
                || group.offset_bytes_after(&committed) > MAX_PART_BYTES
        }
        _ => false,
    }
}

/// T7: an offset that was sent later wins, whichever is committed first. The removals of earlier ones are explicit, so
/// that gateways of all releases derive the same state.
fn with_outdated(group: &StoredGroup, entry: Entry) -> Vec<Entry> {
    let outdated = group.outdated_by(&entry.change);
    if outdated.is_empty() {
        return vec![entry];
    }
    let (group, owner) = (entry.group.clone(), entry.owner.clone());
    let removal = Entry { group, owner, used_at: entry.used_at, is_base: false, change: Change::Pending(outdated) };
    vec![entry, removal]
}

/// Whether an append that begins with this entry is a step in ending a transaction, which a full shard takes too.
fn ends_transaction(state: &State, entry: &Entry) -> bool {
    match &entry.change {
        Change::Transaction(Some(new)) => {
            let old = state.transactions.get(&entry.group).map(|stored| stored.transaction.phase);
            old.is_some_and(|old| old.is_unfinished() && old != new.phase)
        }
        Change::Settle { .. } => true,
        // It stands for the settlement of a missing group.
        Change::Delete => state.get(&entry.group).is_none(),
        Change::Transaction(None) | Change::Members(..) | Change::Offsets(_) | Change::Pending(_) => false,
    }
}

pub(crate) struct Store {
    client: Client,
    /// `None` until the color is found. The first change creates it, so that a backup can still be restored before.
    log: RefCell<Option<Log>>,
    found: Notify,
    state: RefCell<State>,
    /// All records below this number are applied. `None` while the state is being read from the start.
    applied: watch::Sender<Option<SeqNum>>,
}

impl Store {
    pub fn new(client: Client) -> Self {
        let (log, found, state, applied) = Default::default();
        Self { client, log, found, state, applied }
    }

    /// The borrow must not be held across an await.
    pub fn state(&self) -> Ref<'_, State> {
        self.state.borrow()
    }

    /// Whether the state is whole, if possibly a moment old.
    pub fn is_loaded(&self) -> bool {
        self.applied.borrow().is_some()
    }

    async fn open(&self, creates: bool) -> Result<Option<Log>> {
        if let Some(log) = &*self.log.borrow() {
            return Ok(Some(log.clone()));
        }
        let found = match creates {
            true => Some(internal::create(&self.client, internal::spec(GROUPS)).await?),
            false => internal::open(&self.client, GROUPS).await?,
        };
        let Some(found) = found else { return Ok(None) };
        self.found.notify_one();
        Ok(Some(self.log.borrow_mut().get_or_insert(found).clone()))
    }

    async fn wait_for(&self, number: SeqNum) {
        // The sender is never dropped.
        let _ = self.applied.subscribe().wait_for(|applied| *applied >= Some(number)).await;
    }

    /// Waits until the state is whole and `is_done`.
    pub async fn wait_until(&self, is_done: impl Fn(&State) -> bool) {
        let _ = self.applied.subscribe().wait_for(|applied| applied.is_some() && is_done(&self.state())).await;
    }

    /// Waits until the state has every change that was stored before the call.
    pub async fn catch_up(&self) -> Result<()> {
        bounded(async {
            if let Some(log) = self.open(false).await? {
                // The tail is cheaper, and usually decides.
                let tail = log.tail().await?;
                if *self.applied.borrow() < Some(tail) {
                    self.wait_for(end_of(&log).await?).await;
                }
            }
            Ok(())
        })
        .await
    }

    pub async fn run(&self) -> ! {
        loop {
            let Ok(Some(log)) = self.open(false).await else {
                let _ = timeout(LOOK_EVERY, self.found.notified()).await;
                continue;
            };
            let Err(error) = self.follow(&log).await;
            tracing::warn!(error = error.message, "the Kafka gateway reads its consumer groups again");
            self.reset();
            self.log.take();
            sleep(RETRY_AFTER).await;
        }
    }

    /// Like [`Store::run`], for a command: it ends at the first failure.
    pub async fn follow_once(&self) -> Error {
        match self.open(false).await {
            Ok(Some(log)) => self.follow(&log).await.map_or_else(|error| error, |never| match never {}),
            Ok(None) => std::future::pending().await,
            Err(error) => error,
        }
    }

    fn reset(&self) {
        self.applied.send_replace(None);
        self.state.take();
    }

    async fn follow(&self, log: &Log) -> Result<!> {
        let mut events = log.subscribe(SeqNum::MIN);
        let (mut next, mut end) = (SeqNum::MIN, end_of(log).await?);
        loop {
            if next >= end {
                self.applied.send_replace(Some(next));
            }
            next = match events.next().await.ok_or_else(|| Error::unavailable("the subscription has ended"))?? {
                Event::Record { number, record } => {
                    let size = record.payload().len() + 128;
                    match Entry::decode(record.payload().clone()) {
                        Ok(entry) => self.state.borrow_mut().apply(number, size, entry, Instant::now()),
                        Err(_) => tracing::warn!(%number, "a record in '{GROUPS}' is not a gateway's, and is ignored"),
                    }
                    number.above()
                }
                Event::Trimmed { point } => {
                    // The bases that replace the trimmed records were appended before the trim.
                    self.reset();
                    end = end_of(log).await?;
                    point.above()
                }
                Event::Progress { upto } => upto,
            };
        }
    }

    /// Appends the entries that `decide` derives from the stored state, and waits until they are applied.
    pub async fn append(&self, key: Key<'_>, decide: impl Fn(&State) -> Result<Vec<Entry>>) -> Result<()> {
        bounded(async {
            let log = self.open(true).await?.ok_or_else(|| Error::unavailable("the color is missing"))?;
            let tag = key.tag()?;
            let mut met = None;
            loop {
                self.wait_for(met.flatten().map_or(SeqNum::MIN, SeqNum::above)).await;
                let (is_ending, entries, known) = {
                    let state = self.state();
                    let entries = decide(&state)?;
                    (entries.first().is_some_and(|it| ends_transaction(&state, it)), entries, key.last_in(&state))
                };
                let record = |entry: Entry| {
                    let record = Record::with_tags(entry.encode()?, vec![tag.clone()])?;
                    Ok(if is_ending { mark_ending(record)? } else { record })
                };
                let records = entries.into_iter().flat_map(Entry::split).map(record).collect::<Result<Vec<_>>>()?;
                if records.is_empty() {
                    return Ok(());
                }
                // A deleted group's tag has a last number too.
                let last = met.unwrap_or(known);
                match log.append_batch_if(records, &[Condition::Tag { tag: tag.clone(), last }]).await {
                    Ok(numbers) => {
                        self.wait_for(numbers.end).await;
                        return Ok(());
                    }
                    Err(AppendError::ConditionFailed { last, .. }) => met = Some(last),
                    Err(error) => return Err(error.into()),
                }
            }
        })
        .await
    }

    /// Stores the change that `decide` derives from the group's stored state. `user` owns the group if nobody does.
    pub async fn change(
        &self,
        name: &str,
        user: &str,
        decide: impl Fn(Option<&StoredGroup>) -> Result<Option<Change>>,
    ) -> Result<()> {
        self.append(Key::Group(name), |state| {
            let stored = state.get(name);
            let Some(mut change) = decide(stored)? else { return Ok(Vec::new()) };
            let owner = stored.map(|group| &*group.owner).filter(|owner| !owner.is_empty()).unwrap_or(user);
            let new = StoredGroup::default();
            let (group, creation) = stored.map_or((&new, GROUP_OVERHEAD_BYTES), |group| (group, 0));
            let has_room = |change: &Change| {
                let growth = creation + group.growth(change);
                let is_within_share = owner.is_empty() || state.bytes_of(owner) + growth <= MAX_BYTES / 2;
                growth == 0 || is_within_share && state.bytes() + growth <= MAX_BYTES
            };
            if let Change::Members(version, membership) = &change
                && (membership.bytes() > MAX_PART_BYTES || !has_room(&change))
            {
                tracing::warn!(group = name, "a group is stored without its members, and rebalances at a takeover");
                change =
                    Change::Members(*version, Membership { generation: membership.generation, ..Default::default() });
            }
            if matches!(change, Change::Delete) && !group.pending.is_empty() {
                let why = format_args!("an open transaction has offsets for the group '{name}': wait for its end");
                return Err(Code::NON_EMPTY_GROUP.because(why));
            }
            if exceeds_offsets(group, &change) {
                let why =
                    format_args!("the offsets of the group '{name}' exceed 1 MB: delete some, or use several groups");
                return Err(Code::INVALID_COMMIT_OFFSET_SIZE.because(why));
            }
            if !has_room(&change) {
                let why = "the consumer groups, or this principal's, have reached their size limit: delete some";
                let is_commit = matches!(change, Change::Offsets(_) | Change::Pending(_));
                return Err(if is_commit { Code::INVALID_COMMIT_OFFSET_SIZE } else { Code::GROUP_MAX_SIZE_REACHED }
                    .because(why));
            }
            let entry = Entry {
                group: name.into(),
                owner: owner.into(),
                used_at: unix_secs(),
                is_base: stored.is_none(),
                change,
            };
            Ok(with_outdated(group, entry))
        })
        .await
    }

    /// Commits or drops the group's offsets from an ending transaction. Even without any it changes the group's tag,
    /// which voids those that are late.
    pub async fn settle(&self, name: &str, id: &str, serial: Serial) -> Result<()> {
        self.append(Key::Group(name), |state| {
            let Some(transaction) = state.transactions.ending(id, serial) else { return Ok(Vec::new()) };
            let is_committed = transaction.outcome_to_apply() == Some(Outcome::Commit);
            let entry =
                |owner, change| Entry { group: name.into(), owner, used_at: unix_secs(), is_base: false, change };
            let Some(group) = state.get(name) else { return Ok(vec![entry(String::new(), Change::Delete)]) };
            Ok(with_outdated(group, entry(group.owner.clone(), Change::Settle { producer: serial.0, is_committed })))
        })
        .await
    }

    /// Deletes all groups' offsets in a deleted topic. Those without an id would apply to a new topic of that name.
    pub async fn forget_topic(&self, topic: &str, id: Uuid) -> Result<()> {
        self.catch_up().await?;
        let partitions = |group: &StoredGroup| {
            let range = (topic.to_owned(), i32::MIN)..=(topic.to_owned(), i32::MAX);
            let offsets = group.offsets.range(range).filter(|(_, committed)| committed.belongs_to(id));
            Vec::from_iter(offsets.map(|(key, _)| (key.clone(), None)))
        };
        let names = self.names(|_, group| !partitions(group).is_empty());
        for name in names {
            self.change(&name, "", |stored| Ok(stored.map(partitions).map(Change::Offsets))).await?;
        }
        Ok(())
    }

    /// The names of the groups that are `wanted`.
    pub fn names(&self, wanted: impl Fn(&str, &StoredGroup) -> bool) -> Vec<String> {
        self.state().groups().filter(|(name, group)| wanted(name, group)).map(|(name, _)| name.clone()).collect()
    }

    /// Whether enough has been appended since a base to copy it forward.
    pub fn needs_copy(&self, base_bytes: u64) -> bool {
        let state = self.state();
        state.applied_bytes - base_bytes > MIN_COPY_BYTES.max(2 * (state.bytes() + state.transactions.bytes()) as u64)
    }

    pub async fn copy_forward(&self, name: &str) -> Result<()> {
        self.append(Key::Group(name), |state| Ok(state.get(name).map(|group| group.copy(name)).unwrap_or_default()))
            .await
    }

    /// The last number that nothing needs.
    pub fn last_unneeded(&self) -> Option<SeqNum> {
        let state = self.state();
        let oldest =
            state.groups().map(|(_, group)| group.base).chain(state.transactions.all().map(|(_, it)| it.last)).min();
        oldest.or(*self.applied.borrow()).filter(|_| self.is_loaded())?.below()
    }

    pub async fn trim(&self, upto: SeqNum) -> Result<()> {
        let Some(log) = self.open(false).await? else { return Ok(()) };
        Ok(log.trim(upto).await.map(drop)?)
    }
}
