//! Garbage collection: values and results move into the store, and the log is trimmed of records that are not needed
//! any more.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use futures::StreamExt;
use futures::stream::{BoxStream, Peekable};

use super::engine::Engine;
use super::index::{Call, Index};
use super::journal::Journal;
use super::modes::Mode;
use super::outside::{Cell, Followed, StoreError};
use super::record::{self, Entry, Event, Id, WorkerId};
use super::state::{CALLS, MODES, RESULTS};

/// The most records that move at once, and their bytes.
const AT_ONCE: usize = 4096;
const BYTES_AT_ONCE: usize = 16 << 20;
/// A result can be had for so long: a day, in milliseconds.
const RESULT_MILLIS: u64 = 24 * 60 * 60 * 1000;
/// With so many calls and keys in the log, each of which has a tag, it is trimmed before its time: an eighth of a shard's tags.
const MAX_TAGS: u64 = flexlog_protocol::limits::MAX_TAG_TAILS as u64 / 8;

/// See the module. The first of the workers that are there does it; two do no harm.
pub(super) struct Collector {
    engine: Arc<Engine>,
    /// All below it is in the store.
    floor: SeqNum,
    /// The log from there on.
    records: Option<Pin<Box<Peekable<BoxStream<'static, Followed>>>>>,
    /// Where the floor was, when, and how many tags had been counted by then.
    floors: VecDeque<(u64, SeqNum, u64)>,
    tags: u64,
    trimmed: SeqNum,
}

impl Collector {
    pub fn new(engine: Arc<Engine>) -> Self {
        Self { engine, floor: SeqNum::MIN, records: None, floors: VecDeque::new(), tags: 0, trimmed: SeqNum::MIN }
    }

    pub async fn run(mut self) {
        loop {
            self.engine.host.sleep(self.engine.pace.fold).await;
            if !self.engine.is_first() {
                self.records = None;
            } else if let Some(oldest) = self.step().await {
                self.trim(oldest).await;
            }
        }
    }

    /// Moves into the store what no call needs in the log. Returns the first record that a new worker must find.
    pub async fn step(&mut self) -> Option<SeqNum> {
        let (settled, oldest) = self.engine.with_whole_index(|index| {
            index.quiet_since();
            index.settled().zip(index.oldest())
        })??;
        if let Err(error) = self.fold(settled).await {
            self.records = None;
            self.engine.pause(&error).await;
            return None;
        }
        Some(oldest)
    }

    /// Moves what is below `settled` into the store: of each key its last value.
    async fn fold(&mut self, settled: SeqNum) -> Result<(), StoreError> {
        let seen = self.engine.floor();
        let (_, floor) = self.engine.store.get(RESULTS, "").await?;
        if floor < seen {
            let (_, modes) = self.engine.with_index(Index::modes);
            let unlogged = modes
                .0
                .iter()
                .filter(|(_, table)| table.mode == Mode::LogReads || table.is_switching || table.from > floor.to_raw());
            let incomplete_tables: Vec<_> = unlogged.map(|(name, _)| name).collect();
            tracing::error!(%floor, %seen, ?incomplete_tables, "the store has lost writes: those that were logged are restored");
        }
        self.engine.saw_floor(floor);
        if floor != self.floor {
            // Another worker went on meanwhile.
            (self.floor, self.records) = (floor, None);
        }
        while self.floor < settled {
            let records = self.records.get_or_insert_with(|| {
                let records = self.engine.log.follow(None, self.floor);
                Box::pin(records.peekable())
            });
            let (mut cells, mut to) = (BTreeMap::new(), settled);
            let mut bytes = 0;
            for nth in 0.. {
                match records.as_mut().peek().await {
                    Some(Followed::Record(number, _)) if *number >= settled => break,
                    Some(Followed::Record(number, _)) if nth == AT_ONCE || bytes > BYTES_AT_ONCE => {
                        to = *number;
                        break;
                    }
                    // Another worker went on meanwhile, or the store went back.
                    Some(Followed::Trimmed(_)) => {
                        self.records = None;
                        if let Err(why) = self.engine.check_store().await {
                            self.engine.fail(why);
                        }
                        return Ok(());
                    }
                    Some(_) => {}
                    None => return Ok(()),
                }
                if let Some(Followed::Record(number, payload)) = records.next().await {
                    bytes += payload.len();
                    let entry = Entry::of(&payload).map_err(|why| StoreError { store: "the log".to_owned(), why })?;
                    self.tags += u64::from(matches!(entry.event, Event::Init(_)));
                    keep(entry, |table, key, value, expires| {
                        let is_new = cells
                            .insert((table.to_owned(), key), Cell { value, version: (number, 0), expires })
                            .is_none();
                        self.tags += u64::from(is_new && table != RESULTS);
                    });
                }
            }
            let cells = cells.into_iter().map(|((table, key), cell)| (table, key, cell)).collect();
            if !self.engine.store.advance(self.floor, to, cells).await? {
                self.records = None;
                return Ok(());
            }
            self.floor = to;
            self.engine.saw_floor(to);
        }
        Ok(())
    }

    /// Gives back what is in the store for a while, unless a call that has not ended begins there.
    async fn trim(&mut self, oldest: SeqNum) {
        let now = self.engine.host.now();
        let keep = self.engine.pace.keep.as_millis() as u64;
        if self.floors.back().is_none_or(|(_, floor, _)| *floor < self.floor) {
            self.floors.push_back((now, self.floor, self.tags));
        }
        let mut upto = None;
        while let Some((_, floor, _)) =
            self.floors.pop_front_if(|(at, _, tags)| *at + keep <= now || *tags + MAX_TAGS < self.tags)
        {
            upto = Some(floor);
        }
        if let Some(upto) = upto.map(|upto| upto.min(oldest).min(self.floor))
            && upto > self.trimmed
            && let Some(last) = upto.below()
        {
            self.engine.log.trim(last, &record::modes()).await;
            self.trimmed = upto;
        }
    }
}

/// What of a record is kept in the store: table, key, value, and until when.
fn keep(entry: Entry, mut put: impl FnMut(&str, String, Option<String>, u64)) {
    match entry.event {
        Event::Write { table, key, value, .. } => put(&table, key, value, 0),
        Event::Mode { after, .. } => put(MODES, String::new(), serde_json::to_string(&after).ok(), 0),
        Event::End { answer, caller, has_snapshot, .. } => {
            // No client asks for the result of a call that another one waited for.
            if caller.is_none() {
                put(RESULTS, entry.id.to_string(), serde_json::to_string(&answer).ok(), entry.at + RESULT_MILLIS);
            }
            if has_snapshot {
                put(CALLS, entry.id.to_string(), None, 0);
            }
        }
        _ => {}
    }
}

impl Engine {
    fn is_first(&self) -> bool {
        self.with_whole_index(|index| index.is_first(self.me)) == Some(true)
    }

    /// Pins calls that no worker runs, so that they hold up neither the trim nor a switch; and ends switches.
    pub(super) async fn tend(self: Arc<Self>) {
        loop {
            self.host.sleep(self.pace.fold).await;
            if self.is_first() {
                let due = self.with_index(|index| {
                    let due = index.calls().filter(|(id, call)| self.needs_pin(index, **id, call));
                    due.map(|(id, _)| *id).collect::<Vec<_>>()
                });
                futures::stream::iter(due).for_each_concurrent(16, |id| self.pin(id)).await;
                self.end_switch().await;
            }
        }
    }

    fn needs_pin(&self, index: &Index, id: Id, call: &Call) -> bool {
        let is_pinned = matches!(call.pin, Some((_, None)));
        let pace = if is_pinned { self.pace.pin_again } else { self.pace.pin };
        let is_due = call.pinned_at + pace.as_millis() as u64 <= self.host.now()
            || index.switch().is_some_and(|switch| call.anchor() < switch || !is_pinned);
        is_due && is_at_rest(is_pinned, call.init.owner) && (call.stuck.is_some() || index.owner(id, call).is_none())
    }

    async fn pin(self: &Arc<Self>, id: Id) {
        if let Some(mut journal) = Journal::load(self, id).await
            && journal.ended.is_none()
            && is_at_rest(journal.is_pinned(), journal.head.init.owner)
        {
            // Where the journal went on meanwhile, it is looked at again.
            _ = journal.pin(WorkerId::NOBODY, journal.head.stuck.clone()).await;
        }
    }
}

/// Whether no attempt, however long it was paused, can have got further than the journal says.
fn is_at_rest(is_pinned: bool, owner: WorkerId) -> bool {
    planted_bug!(PinsAnywhere => return true);
    planted_bug!(NoRepin => return false);
    is_pinned || owner == WorkerId::NOBODY
}
