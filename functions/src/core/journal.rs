//! A call's journal. It is read from the log and the store, and extended on condition of its last record.
//!
//! A *pin* says that the store has a snapshot of everything before it, so the log need not keep that. It is written
//! only where no attempt gets further without another record, and that record then holds the floor.

mod snapshot;

use std::collections::HashSet;
use std::sync::Arc;

use flexlog_protocol::SeqNum;
use futures::FutureExt;

pub(super) use self::snapshot::{Input, Snapshot, Step};
use super::diagnosis::{Diagnosis, MAX_ANSWER_BYTES, WARNING};
use super::engine::Engine;
use super::leftovers::{HELD, Held};
use super::outside::{Cell, NotAppended};
use super::record::{
    Answer, Entry, Event, Id, Parked, Pin, Signature, Summary, TimelineItem, WorkerId, numbers, preview, tags,
};
use super::rerun;
use super::state::CALLS;
use super::triggers::dead_letter;
use crate::Error;

/// The position of the step at which a call got its key and passed its limits.
pub(super) const TURN: u32 = u32::MAX;
/// The position of steps that only move the read point, and of the records that come with a failure.
pub(super) const BARRIER: u32 = u32::MAX - 1;
/// The most operations in a summary, and the most bytes of each text there.
const SUMMARY_OPERATIONS: usize = 32;
const SUMMARY_BYTES: usize = 64;
/// Beside a result of this size a record has no space for a timeline.
const LARGE_RESULT: usize = super::record::MAX_VALUE_BYTES - (16 << 10);

/// Why an attempt ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Stop {
    /// The call has ended.
    Ended(Answer),
    /// Another attempt continues the call, or has ended it.
    Taken,
    /// The call needs an operator.
    Stuck(String),
    /// The call only waits, and leaves memory.
    Parked,
}

#[derive(Clone)]
pub(super) struct Journal {
    pub engine: Arc<Engine>,
    pub id: Id,
    /// The content of the next pin.
    pub head: Pin,
    pub body: Snapshot,
    /// The last pin, or else the first record.
    pub anchor: SeqNum,
    /// The lowest read point: the first record, or the first after the last pin. `None`: the journal ends with a pin.
    pub base: Option<SeqNum>,
    /// The takeovers since its last progress.
    pub takeovers: u32,
    /// The last known record of an operation, or the end. The function had received all records before it.
    pub last_reaction: u64,
    /// The store lacks the snapshot that the pin names.
    pub is_lost: bool,
    pub ended: Option<Answer>,
    /// The call only repeats a stored result, which has this input hash.
    pub repeats: Option<u64>,
    /// See [`Journal::load_held`]. `None`: they are not loaded.
    pub held: Option<Held>,
    /// The cells of unread messages that need not be appended with the end.
    pub written_ahead: HashSet<String>,
    has_snapshot: bool,
}

impl Journal {
    /// The journal as of its first record or a pin, without the snapshot. `None`: the entry is neither.
    pub fn at(engine: &Arc<Engine>, anchor: SeqNum, entry: Entry) -> Option<Self> {
        let (mut head, base) = match entry.event {
            Event::Init(init) => (Pin::first(anchor, entry.at, init), Some(anchor)),
            Event::Pin(pin) => (pin, None),
            _ => return None,
        };
        let input = std::mem::take(&mut head.init.input);
        Some(Self {
            engine: Arc::clone(engine),
            id: entry.id,
            head,
            body: Snapshot { last: anchor.to_raw(), input, ..Snapshot::default() },
            anchor,
            base,
            takeovers: 0,
            last_reaction: 0,
            is_lost: false,
            ended: None,
            repeats: None,
            held: None,
            written_ahead: HashSet::new(),
            has_snapshot: false,
        })
    }

    /// Reads the whole journal. `None`: the log has neither its first record nor a pin.
    pub async fn load(engine: &Arc<Engine>, id: Id) -> Option<Self> {
        let from = engine.with_index(|index| index.call(id).map(|call| call.anchor())).unwrap_or(SeqNum::MIN);
        let (entries, _) = engine.entries(&tags::journal(id), from).await.ok()?;
        let is_anchor =
            |(_, entry): &(_, Entry)| entry.id == id && matches!(entry.event, Event::Init(_) | Event::Pin(_));
        let anchor = entries.iter().rposition(is_anchor)?;
        let mut entries = entries.into_iter().skip(anchor);
        let (anchor, entry) = entries.next()?;
        let mut journal = Self { has_snapshot: true, ..Self::at(engine, anchor, entry)? };
        if journal.is_pinned() {
            let json = engine.tables.get(CALLS, &id.to_string(), SeqNum::MIN).await.0.and_then(|cell| cell.value);
            match json.and_then(|json| serde_json::from_str::<Snapshot>(&json).ok()) {
                Some(body) if body.last >= journal.head.snapshot => {
                    journal.body = Snapshot { last: body.last.max(anchor.to_raw()), ..body }
                }
                _ => journal.is_lost = true,
            }
        }
        let mut last = anchor;
        for (number, entry) in entries {
            journal.apply(number, entry);
            last = number;
        }
        // A snapshot that is newer than the records shows that the owner has pinned again meanwhile.
        if journal.body.last > last.to_raw() { Box::pin(Self::load(engine, id)).await } else { Some(journal) }
    }

    pub fn is_pinned(&self) -> bool {
        self.base.is_none()
    }

    pub fn is_parked(&self) -> bool {
        self.is_pinned() && self.head.parked.is_some()
    }

    /// Applies the records since the last one, for a reader that does not run the call. `false`: some are trimmed.
    pub async fn refresh(&mut self) -> bool {
        let from = SeqNum::from_raw(self.body.last).above();
        let Ok((entries, false)) = self.engine.entries(&tags::journal(self.id), from).await else { return false };
        for (number, entry) in entries {
            self.apply(number, entry);
        }
        true
    }

    /// The time of the last logged answer, or else of the first record.
    pub fn last_answer_time(&self) -> u64 {
        self.body.steps().filter_map(|step| step.logged).last().map_or(self.head.at, |(_, at)| at)
    }

    /// All operations, by position.
    pub fn timeline(&self) -> Vec<TimelineItem> {
        self.body.timeline(self.head.at, usize::MAX, usize::MAX).1
    }

    pub fn diagnosis(&self) -> Diagnosis {
        let Snapshot { warnings, failures, .. } = &self.body;
        Diagnosis { warnings: warnings.clone(), failures: failures.clone(), stack: self.head.stack.clone() }
    }

    pub fn warning(&self, text: String) -> Entry {
        self.entry(Event::Step { position: BARRIER, signature: Signature::of_runtime(WARNING), answer: Ok(text) })
    }

    pub fn entry(&self, event: Event) -> Entry {
        Entry { at: self.engine.host.now(), id: self.id, event }
    }

    /// A step that belongs to no operation: [`TURN`] or [`BARRIER`].
    pub fn marker(&self, position: u32, what: &str) -> Entry {
        let signature = Signature::of_runtime(what);
        self.entry(Event::Step { position, signature, answer: Ok("null".to_owned()) })
    }

    /// The last records, which must be appended together.
    pub async fn ending(&mut self, answer: Answer) -> Result<Vec<Entry>, Stop> {
        self.ending_with(answer, Vec::new()).await
    }

    /// As [`Journal::ending`], in an append that also has these warnings.
    pub async fn ending_with(&mut self, answer: Answer, warnings: Vec<String>) -> Result<Vec<Entry>, Stop> {
        let mut entries = if self.body.inbox.count > 0 { self.leave_messages().boxed().await? } else { Vec::new() };
        if let Err(error) = &answer
            && self.repeats.is_none()
            && !self.is_lost
        {
            entries.extend(rerun::keep_input(self));
            entries.extend(dead_letter::start(self, error)?);
        }
        entries.push(self.end(answer, warnings));
        Ok(entries)
    }

    fn end(&self, answer: Answer, warnings: Vec<String>) -> Entry {
        let Pin { init, number, .. } = &self.head;
        self.entry(Event::End {
            caller: init.caller.as_ref().filter(|caller| caller.waits).map(|caller| (caller.id, caller.position)),
            queue: init.queue().map(|queue| (queue, *number)),
            has_snapshot: self.has_snapshot,
            input_hash: self.repeats.unwrap_or(init.options.input_hash),
            summary: self.repeats.is_none().then(|| Box::new(self.summary(&answer, warnings))),
            answer,
        })
    }

    fn summary(&self, answer: &Answer, warnings: Vec<String>) -> Summary {
        let Pin { init, at, .. } = &self.head;
        let bytes = if let Ok(text) | Err(Error::Failed(text)) = answer { text.len() } else { 0 };
        let is_large = bytes > LARGE_RESULT;
        let (operations, timeline) =
            self.body.timeline(*at, if is_large { 0 } else { SUMMARY_OPERATIONS }, SUMMARY_BYTES);
        let own = || (preview(&init.function, 256), init.key.as_deref().map(|key| preview(key, 256)));
        let (function, key) = init.options.target.clone().unwrap_or_else(own);
        let mut diagnosis = self.diagnosis();
        diagnosis.warnings.extend(warnings);
        Summary {
            function,
            key,
            version: init.version,
            began: *at,
            input: preview(&self.body.input, 256),
            trace: init.options.trace,
            caller: init.caller.as_ref().map(|caller| caller.id),
            operations,
            timeline,
            diagnosis: if bytes > MAX_ANSWER_BYTES { Diagnosis::default() } else { diagnosis.abridged() },
        }
    }

    fn apply(&mut self, number: SeqNum, entry: Entry) {
        self.base.get_or_insert(number);
        let is_reaction = match entry.event {
            Event::Step { .. } | Event::Write { .. } | Event::Progress { .. } | Event::Init(_) => true,
            Event::End { .. } => entry.id == self.id,
            _ => false,
        };
        if is_reaction {
            self.last_reaction = number.to_raw();
        }
        match &entry.event {
            Event::Pin(pin) => {
                self.head = pin.clone();
                self.anchor = number;
                self.base = None;
            }
            Event::Take { owner, version } => {
                self.head.init.assign(*owner, *version);
                self.takeovers += 1;
            }
            Event::Retry { version, .. } => {
                // Moving calls to another version must not use up their limited tries.
                if *version == self.head.init.version && number.to_raw() > self.body.last {
                    self.body.end_pauses(entry.at);
                }
                self.head.init.assign(WorkerId::NOBODY, Some(*version));
                self.head.stuck = None;
                self.head.stack = None;
            }
            Event::End { answer, .. } if entry.id == self.id => self.ended = Some(answer.clone()),
            Event::Answered { .. } | Event::Message(_) if self.ended.is_some() => return,
            Event::Write { table, .. } if table == HELD => self.held = None,
            Event::Admitted { .. } => {
                self.head.entered.push(number.to_raw());
                self.takeovers = 0;
            }
            // An effect records a try before it begins, and may then kill its worker.
            Event::Progress { progress: super::record::Progress::Tries { not_before: 0, .. }, .. } => {}
            _ => self.takeovers = 0,
        }
        if number.to_raw() > self.body.last {
            self.body.apply(self.id, number.to_raw(), entry);
        }
    }

    /// Applies a record that another writer has appended, unless it is known.
    pub fn on_record(&mut self, number: SeqNum, entry: Entry) -> Result<(), Stop> {
        if number.to_raw() > self.body.last {
            let is_ending = matches!(entry.event, Event::End { .. } | Event::Write { position: BARRIER, .. });
            let is_from_outside = matches!(
                entry.event,
                Event::Answered { .. } | Event::Signal { .. } | Event::Message(_) | Event::Cancel
            );
            if !is_ending && !is_from_outside {
                return Err(Stop::Taken);
            }
            self.apply(number, entry);
        }
        self.check_unfinished()
    }

    pub fn check_unfinished(&self) -> Result<(), Stop> {
        self.ended.clone().map_or(Ok(()), |answer| Err(Stop::Ended(answer)))
    }

    /// Appends entries directly after the last record. Returns whether they committed; if not, the records that came
    /// first have been applied.
    pub async fn append(&mut self, entries: &[Entry]) -> Result<bool, Stop> {
        let tag = tags::journal(self.id);
        let last = SeqNum::from_raw(self.body.last);
        // The record after a pin holds the floor, so the index must have it.
        let first = match self.engine.append(entries, Some((tag.clone(), Some(last))), self.is_pinned()).await {
            Ok(first) => first,
            Err(NotAppended::Refused(why)) => return Err(Stop::Stuck(why)),
            Err(NotAppended::Moved) => {
                let (found, is_trimmed) = self.engine.entries(&tag, last.above()).await.map_err(|_| Stop::Taken)?;
                let first = found.first().filter(|_| !is_trimmed).ok_or(Stop::Taken)?.0;
                // An earlier try may have committed, whose answer was lost.
                if !found.iter().map(|(_, entry)| entry).take(entries.len()).eq(entries) {
                    return found
                        .into_iter()
                        .try_for_each(|(number, entry)| self.on_record(number, entry))
                        .map(|()| false);
                }
                first
            }
        };
        numbers(first).zip(entries).for_each(|(number, entry)| self.apply(number, entry.clone()));
        if let Some(Entry { at, event: Event::End { answer, summary: Some(summary), .. }, .. }) = entries.last()
            && let Some(hook) = &self.engine.config.on_end
        {
            hook(self.id, *at, answer, summary);
        }
        self.check_unfinished().map(|()| true)
    }

    /// Puts the snapshot into the store, and appends a pin. Returns as [`Journal::append`].
    pub async fn pin(&mut self, owner: WorkerId, stuck: Option<String>) -> Result<bool, Stop> {
        let parked = if self.is_parked() && stuck.is_none() { self.head.parked.clone() } else { None };
        let mut pin = Pin { stuck, parked, ..self.head.clone() };
        pin.init.owner = owner;
        self.append_pin(pin).await
    }

    /// As [`Journal::pin`], for a call that only waits.
    pub async fn park(&mut self, parked: Parked) -> Result<bool, Stop> {
        self.append_pin(Pin { parked: Some(parked), ..self.head.clone() }).await
    }

    async fn append_pin(&mut self, mut pin: Pin) -> Result<bool, Stop> {
        pin.has_messages |= !self.body.inbox.is_unused() && !pin.init.options.is_seeded;
        if !self.is_pinned() {
            pin.snapshot = self.body.last;
            self.save().await?;
        }
        self.append(&[self.entry(Event::Pin(pin))]).await
    }

    async fn save(&mut self) -> Result<(), Stop> {
        if self.is_lost {
            return Ok(());
        }
        let json = serde_json::to_string(&self.body).map_err(|error| Stop::Stuck(error.to_string()))?;
        let version = (SeqNum::from_raw(self.body.last), self.body.delivered.len() as u32);
        self.has_snapshot = true;
        self.engine.tables.put(CALLS, &self.id.to_string(), Cell { value: Some(json), version, expires: 0 }).await;
        Ok(())
    }
}
