//! Executes the steps of the cleaner's turns, through a client with a node's rights.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_client::{Client, Event, Log, PrevOutcome, SubscribeError, Subscription};
use flexlog_engine::cleaner::{MAX_KEYS, Observation, Progress, Segment, Step, Turn};
use flexlog_protocol::compaction::HORIZON_LABEL;
use flexlog_protocol::quota::{KAFKA_LEADER_TAG, KEY_PREFIX, PRODUCER_PREFIX, producer_of_state};
use flexlog_protocol::{Color, Compaction, Labels, Record, SeqNum, TombstoneHorizon};
use flexlog_replica::Replica;
use flexlog_tree_config::operations;
use futures::FutureExt;
use rustc_hash::FxHashMap;
use tokio::time::timeout;
use uuid::Uuid;

use super::segment;
use crate::access::unix_now;
use crate::metrics::Report;
use crate::server::NodeConnector;
use crate::server::catalog::Catalog;
use crate::server::driver::Driver;

/// The bytes after which a read lets the server's other tasks run.
const SLICE_BYTES: u64 = 64 << 10;
/// What a record counts besides its size, so that a budget also bounds the number of keys.
const RECORD_COST: u64 = 128;
/// The most records for which pages of tags are read together.
const RECORDS_AHEAD: usize = 256;
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The client is closed after this time without a turn.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most colors whose lookups are kept.
const MAX_LOGS: usize = 16_384;

/// Why a turn ended early.
pub(super) enum TurnError {
    /// It has exceeded its budget.
    TooLong,
    /// The policy has changed, or another server cleans now.
    Unwanted,
    Failed(String),
    /// No pass can succeed until the color is trimmed or changed.
    Impossible(String),
}

/// Whether a tag needs a record, and for how long.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pin {
    Free,
    /// Until an idempotency key or a producer expires.
    Expiring,
    Lasting,
}

impl TurnError {
    pub(super) fn failed(error: impl ToString) -> Self {
        Self::Failed(error.to_string())
    }
}

/// The events of a read.
struct Events {
    subscription: Subscription,
    /// Those that were taken early, so that the pages of their tags are read together.
    ahead: VecDeque<Option<Result<Event, SubscribeError>>>,
}

impl Events {
    async fn next(&mut self) -> Option<Result<Event, SubscribeError>> {
        if let Some(event) = self.ahead.pop_front().or_else(|| self.subscription.next().now_or_never()) {
            return event;
        }
        timeout(READ_TIMEOUT, self.subscription.next()).await.ok()?
    }
}

/// A color's turn.
pub(super) struct Job<'a> {
    pub(super) color: Color,
    pub(super) name: &'a str,
    pub(super) policy: &'a Compaction,
    pub(super) segment: Segment,
    pub(super) max_bytes: Option<u64>,
    /// The bytes that it may still read.
    pub(super) budget: u64,
    pub(super) is_wanted: &'a dyn Fn() -> bool,
}

pub(super) struct Runner {
    connect: NodeConnector,
    client: RefCell<Option<Client>>,
    logs: RefCell<FxHashMap<Color, Log>>,
    used: Cell<Instant>,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    report: Arc<Report>,
}

impl Runner {
    pub(super) fn new(
        connect: NodeConnector,
        driver: &Rc<Driver>,
        catalog: &Rc<Catalog>,
        report: &Arc<Report>,
    ) -> Self {
        Self {
            connect,
            client: RefCell::default(),
            logs: RefCell::default(),
            used: Cell::new(Instant::now()),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            report: Arc::clone(report),
        }
    }

    /// A running turn keeps its own handle of the client.
    pub(super) fn close_if_idle(&self) {
        if self.used.get().elapsed() >= IDLE_TIMEOUT {
            self.client.take();
            self.logs.take();
        }
    }

    async fn log(&self, color: Color, name: &str) -> Result<Log, TurnError> {
        self.used.set(Instant::now());
        if let Some(log) = self.logs.borrow().get(&color) {
            return Ok(log.clone());
        }
        let connected = self.client.borrow().clone();
        let client = match connected {
            Some(client) => client,
            None => {
                let (builder, connector) = (self.connect)();
                let client = builder.connect_with(connector).await.map_err(TurnError::failed)?;
                self.client.borrow_mut().get_or_insert(client).clone()
            }
        };
        let log = match client.existing_color(name).await {
            // An open value must not replace a committed one.
            Ok(log) if log.color() == color => log.committed_with_markers(),
            Err(error) if !error.is_no_such_color() => return Err(TurnError::failed(error)),
            // It is being moved, restored or deleted.
            _ => return Err(TurnError::Unwanted),
        };
        let mut logs = self.logs.borrow_mut();
        if logs.len() >= MAX_LOGS {
            logs.clear();
        }
        logs.insert(color, log.clone());
        Ok(log)
    }

    /// Runs a turn to its end.
    pub(super) async fn run(
        &self,
        mut job: Job<'_>,
        progress: Progress,
        now: impl Fn() -> u64,
    ) -> Result<Progress, TurnError> {
        let log = self.log(job.color, job.name).await?;
        let end = match log.read_prev(SeqNum::MAX).await.map_err(TurnError::failed)? {
            PrevOutcome::Record { number, .. } | PrevOutcome::Trimmed { point: number } => number.above(),
            PrevOutcome::Nothing => SeqNum::MIN,
        };
        let tag_slots = self.driver.engine().current_member().map(|member| member.tag_slots_of(job.color) as u64);
        let seen = Observation {
            end,
            tag_slots: tag_slots.ok_or(TurnError::Unwanted)?,
            segment: job.segment,
            max_bytes: job.max_bytes,
            now: now(),
        };
        let passes = progress.passes();
        let mut turn = Turn::new(job.policy.clone(), progress, seen, Uuid::new_v4().as_u128(), MAX_KEYS);
        let (mut is_confirmed, mut paused) = (false, None);
        while (job.is_wanted)() {
            match turn.step(now()) {
                Step::Read(numbers) => {
                    // A sweep pauses for each removal. A new subscription would read a whole window again.
                    let continued = paused.take().filter(|(_, next)| *next == numbers.start);
                    let mut events = continued.map_or_else(
                        || Events { subscription: log.subscribe(numbers.start), ahead: VecDeque::new() },
                        |(events, _)| events,
                    );
                    paused = self.read(&mut events, &mut job, &mut turn, numbers.end).await?.map(|next| (events, next));
                }
                Step::Announce(below) => self.announce(&job, below).await?,
                Step::Remove(removal) => {
                    // This server may not have learned yet that the policy had ended before these records came.
                    if !is_confirmed {
                        self.current_labels(&job).await?;
                        let segment = segment::find(job.name, None, self.catalog.metadata()).await;
                        if segment.map_err(TurnError::failed)? != job.segment {
                            return Err(TurnError::Unwanted);
                        }
                        is_confirmed = true;
                    }
                    let has_space = |it: &Replica| it.has_space_to_compact(job.color, &removal.ranges);
                    if !self.driver.engine().current_member().is_none_or(has_space) {
                        let why = "its shard has too many gaps: trim a compacted color, or move it to another shard";
                        return Err(TurnError::Impossible(why.to_owned()));
                    }
                    log.remove_records(&removal.ranges).await.map_err(TurnError::failed)?;
                    self.report.compaction.lock().removed_records += removal.records;
                }
                Step::Done(progress) => {
                    self.report.compaction.lock().passes += progress.passes() - passes;
                    return Ok(*progress);
                }
            }
        }
        Err(TurnError::Unwanted)
    }

    /// Passes the records below `end` to the turn. If that stops early, returns the number at which `events` continue.
    async fn read(
        &self,
        events: &mut Events,
        job: &mut Job<'_>,
        turn: &mut Turn,
        end: SeqNum,
    ) -> Result<Option<SeqNum>, TurnError> {
        let mut slice = 0;
        loop {
            let Some(event) = events.next().await else {
                return Err(TurnError::failed("its replicas deliver no records: check them with `flexlog status`"));
            };
            let (number, record) = match event.map_err(TurnError::failed)? {
                Event::Record { number, record } if number < end => (number, record),
                Event::Progress { upto } if upto < end => continue,
                Event::Trimmed { .. } => continue,
                Event::Record { .. } | Event::Progress { .. } => return Ok(None),
            };
            let cost = record.stored_len() as u64 + RECORD_COST;
            job.budget = job.budget.checked_sub(cost).ok_or(TurnError::TooLong)?;
            if turn.is_sweeping() && !record.tags().is_empty() {
                self.read_pages(job.color, number, &record, events).await?;
            }
            let pin = Cell::new(Some(Pin::Free));
            let continues = turn.record(number, &record, || {
                pin.set(self.pin_of(job.color, number, &record));
                pin.get() != Some(Pin::Free)
            });
            if pin.get().ok_or(TurnError::Unwanted)? == Pin::Expiring {
                turn.defer(number, &record);
            }
            if !continues {
                return Ok(Some(number.above()));
            }
            slice += cost;
            if slice >= SLICE_BYTES {
                slice = 0;
                tokio::task::yield_now().await;
                if !(job.is_wanted)() {
                    return Err(TurnError::Unwanted);
                }
            }
        }
    }

    /// Waits until [`Self::pin_of`] has the pages for a record.
    async fn read_pages(
        &self,
        color: Color,
        number: SeqNum,
        record: &Record,
        events: &mut Events,
    ) -> Result<(), TurnError> {
        let misses = |number, record: &Record| {
            let engine = self.driver.engine();
            let Some(member) = engine.current_member().filter(|member| member.has_pages()) else { return Vec::new() };
            record.tags().iter().filter_map(|tag| member.is_last_of_tag(color, tag, number).err()).collect()
        };
        let mut waited = misses(number, record);
        if !waited.is_empty() && events.ahead.is_empty() {
            events.ahead.extend(std::iter::from_fn(|| events.subscription.next().now_or_never()).take(RECORDS_AHEAD));
            for event in &events.ahead {
                if let Some(Ok(Event::Record { number, record })) = event {
                    misses(*number, record);
                }
            }
        }
        while waited.iter().any(|miss| !miss.is_over()) {
            if !self.driver.wait_for_pages(&waited).await {
                return Err(TurnError::failed("the pages of its tags cannot be read: see the server's log"));
            }
            // Others may have left the cache meanwhile.
            waited.extend(misses(number, record));
        }
        Ok(())
    }

    /// Whether a record is the last of a tag with a slot: conditional writers and retries read it. `None` if the
    /// member cannot tell now.
    fn pin_of(&self, color: Color, number: SeqNum, record: &Record) -> Option<Pin> {
        // The tags of a wide color have no slots.
        if color.is_wide() {
            return Some(Pin::Free);
        }
        let engine = self.driver.engine();
        // The leader of a Kafka partition needs only its slot, and so does a producer with a state tag.
        let has_state = record.tags().iter().any(|tag| producer_of_state(tag.as_bytes()).is_some());
        let needs_only_slot =
            |tag: &[u8]| tag == KAFKA_LEADER_TAG.as_bytes() || has_state && tag.starts_with(PRODUCER_PREFIX.as_bytes());
        let mut pin = Pin::Free;
        for tag in record.tags().iter().filter(|tag| !needs_only_slot(tag.as_bytes())) {
            if engine.current_member()?.is_last_of_tag(color, tag, number).ok()?? {
                let expires = tag.as_bytes().starts_with(KEY_PREFIX.as_bytes());
                pin = pin.max(if expires { Pin::Expiring } else { Pin::Lasting });
            }
        }
        Some(pin)
    }

    /// The color's labels in the metadata, if they still have the job's policy.
    async fn current_labels(&self, job: &Job<'_>) -> Result<Labels, TurnError> {
        let record = operations::color(self.catalog.metadata(), job.color).await.map_err(TurnError::failed)?;
        let labels = record.filter(|record| !record.is_tombstone()).ok_or(TurnError::Unwanted)?.labels();
        match Compaction::of(&labels) {
            Ok(Some(policy)) if policy == *job.policy => Ok(labels),
            _ => Err(TurnError::Unwanted),
        }
    }

    async fn announce(&self, job: &Job<'_>, below: SeqNum) -> Result<(), TurnError> {
        loop {
            let expected = self.current_labels(job).await?;
            let horizon = TombstoneHorizon::of(&expected).map_err(TurnError::failed)?.advanced(below, unix_now());
            let mut labels = expected.clone();
            labels.insert(HORIZON_LABEL.to_owned(), horizon.to_string());
            flexlog_protocol::labels::check(&labels).map_err(TurnError::failed)?;
            let change = Uuid::new_v4().as_u64_pair().1;
            let replaced = operations::replace_labels(self.catalog.metadata(), job.color, change, &expected, &labels);
            if replaced.await.map_err(TurnError::failed)?.label_change() == Some(change) {
                return Ok(());
            }
        }
    }
}
