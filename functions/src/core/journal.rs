//! An invocation's journal: read from the log and the store, and appended to on condition of its last record.
//!
//! A *pin* says that a snapshot of all that came before is in the store, so the log need not keep that. It stands only where no
//! attempt gets further without a record behind it, and that record holds the floor from then on.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use serde::{Deserialize, Serialize};

use super::engine::Engine;
use super::outside::{Cell, NotAppended};
use super::record::{Answer, Asked, Entry, Event, Id, Init, Pin, WorkerId, journal, numbers};
use super::state::CALLS;

/// The position of the step at which an invocation got its key.
pub(super) const TURN: u32 = u32::MAX;
/// The position of steps that only move the cursor.
pub(super) const BARRIER: u32 = u32::MAX - 1;

/// Why an attempt ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Stop {
    /// The invocation has ended.
    Ended(Answer),
    /// Another attempt goes on with it, or has.
    Taken,
    /// It cannot go on.
    Stuck(String),
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Given {
    Answer(u32, Answer),
    /// From outside: only the first counts, and only for a promise.
    Promised(u32, Answer),
    Cancel,
    /// A place in the log, from which on it reads.
    Nothing,
}

/// Something that the function was given, or is to be.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Step {
    /// The number and the time of what is logged.
    pub logged: Option<(u64, u64)>,
    pub given: Given,
}

/// What the store keeps of a journal, as JSON.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Snapshot {
    /// Its last record.
    pub last: u64,
    /// What has been asked for at each position.
    pub asked: HashMap<u32, Asked>,
    /// The callee at each position.
    pub callees: HashMap<u32, Id>,
    /// What was not given yet, by number.
    pub known: BTreeMap<u64, Step>,
    /// What was given, in order.
    pub past: Vec<Step>,
    pub input: String,
}

impl Snapshot {
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.past.iter().chain(self.known.values())
    }

    /// Takes in the next record of the journal of `id`.
    fn take(&mut self, id: Id, number: u64, entry: Entry) {
        self.last = number;
        let given = match entry.event {
            Event::Init(Init { caller: Some(caller), .. }) if caller.id == id => {
                self.asked.insert(caller.position, caller.asked);
                self.callees.insert(caller.position, entry.id);
                (!caller.waits).then(|| Given::Answer(caller.position, Ok(format!("\"{}\"", entry.id))))
            }
            Event::End { answer, caller: Some((caller, position)), .. } if caller == id => {
                let is_awaited = self.callees.get(&position) == Some(&entry.id);
                planted_bug!(AnyCallee => let is_awaited = true);
                is_awaited.then_some(Given::Answer(position, answer))
            }
            Event::Step { position: BARRIER, .. } => Some(Given::Nothing),
            Event::Step { position, asked, answer } => {
                self.asked.insert(position, asked);
                Some(Given::Answer(position, answer))
            }
            Event::Write { position, asked, .. } => {
                self.asked.insert(position, asked);
                Some(Given::Answer(position, Ok("null".to_owned())))
            }
            Event::Answered { position, answer } => Some(Given::Promised(position, answer)),
            Event::Cancel => Some(Given::Cancel),
            Event::Retry { from: Some((position, answer)), .. } => {
                self.forget_from(position);
                answer.map(|json| Given::Answer(position, Ok(json)))
            }
            _ => None,
        };
        if let Some(given) = given {
            self.known.insert(number, Step { logged: Some((number, entry.at)), given });
        }
    }

    fn forget_from(&mut self, first: u32) {
        let stays = |position: u32| position < first || position == TURN;
        let is_kept = |step: &Step| !matches!(step.given, Given::Answer(at, _) | Given::Promised(at, _) if !stays(at));
        self.asked.retain(|position, _| stays(*position));
        self.callees.retain(|position, _| stays(*position));
        self.known.retain(|_, step| is_kept(step));
        self.past.retain(is_kept);
    }
}

/// See the module.
pub(super) struct Journal {
    pub engine: Arc<Engine>,
    pub id: Id,
    /// What a pin would say now.
    pub head: Pin,
    pub body: Snapshot,
    /// The last pin, or the first record.
    pub anchor: SeqNum,
    /// The first record behind that pin, or the first of all: no cursor is below it. `None`: the journal ends with the pin.
    pub base: Option<SeqNum>,
    /// How often it was taken over since it last got further.
    pub takes: u32,
    /// The store lacks the snapshot that the pin names.
    pub is_lost: bool,
    pub ended: Option<Answer>,
    has_snapshot: bool,
}

impl Journal {
    /// The journal as of its first record, or of a pin, without the snapshot. `None`: the entry is neither.
    pub fn at(engine: &Arc<Engine>, anchor: SeqNum, entry: Entry) -> Option<Self> {
        let (mut head, base) = match entry.event {
            Event::Init(init) => {
                (Pin { number: anchor.to_raw(), at: entry.at, init, stuck: None, snapshot: 0 }, Some(anchor))
            }
            Event::Pin(pin) => (pin, None),
            _ => return None,
        };
        let body =
            Snapshot { last: anchor.to_raw(), input: std::mem::take(&mut head.init.input), ..Snapshot::default() };
        let (engine, id) = (Arc::clone(engine), entry.id);
        Some(Self { engine, id, head, body, anchor, base, takes: 0, is_lost: false, ended: None, has_snapshot: false })
    }

    /// Reads all of it. `None`: the log has nothing of it.
    pub async fn load(engine: &Arc<Engine>, id: Id) -> Option<Self> {
        let from = engine.with_index(|index| index.call(id).map(|call| call.anchor())).unwrap_or(SeqNum::MIN);
        let (entries, _) = engine.entries(&journal(id), from).await.ok()?;
        let is_anchor =
            |(_, entry): &(_, Entry)| entry.id == id && matches!(entry.event, Event::Init(_) | Event::Pin(_));
        let anchor = entries.iter().rposition(is_anchor)?;
        let mut entries = entries.into_iter().skip(anchor);
        let (anchor, entry) = entries.next()?;
        let mut journal = Self { has_snapshot: true, ..Self::at(engine, anchor, entry)? };
        if journal.is_pinned() {
            let json = engine.get(CALLS, &id.to_string(), SeqNum::MIN).await.0.and_then(|cell| cell.value);
            match json.and_then(|json| serde_json::from_str::<Snapshot>(&json).ok()) {
                Some(body) if body.last >= journal.head.snapshot => {
                    journal.body = Snapshot { last: body.last.max(anchor.to_raw()), ..body }
                }
                _ => journal.is_lost = true,
            }
        }
        let last = entries.fold(anchor, |_, (number, entry)| {
            journal.take(number, entry);
            number
        });
        // The snapshot is newer than what was read: its owner is at work.
        if journal.body.last > last.to_raw() { Box::pin(Self::load(engine, id)).await } else { Some(journal) }
    }

    pub fn is_pinned(&self) -> bool {
        self.base.is_none()
    }

    pub fn entry(&self, event: Event) -> Entry {
        Entry { at: self.engine.host.now(), id: self.id, event }
    }

    /// Its last record.
    pub fn end(&self, answer: Answer) -> Entry {
        let Pin { init, number, .. } = &self.head;
        let caller = init.caller.as_ref().filter(|caller| caller.waits).map(|caller| (caller.id, caller.position));
        let queue = init.queue().map(|queue| (queue, *number));
        self.entry(Event::End { answer, caller, queue, has_snapshot: self.has_snapshot })
    }

    fn take(&mut self, number: SeqNum, entry: Entry) {
        self.base.get_or_insert(number);
        match &entry.event {
            Event::Pin(pin) => (self.head, self.anchor, self.base) = (pin.clone(), number, None),
            Event::Take { owner } => (self.head.init.owner, self.takes) = (*owner, self.takes + 1),
            Event::Retry { version, .. } => {
                (self.head.init.owner, self.head.init.version, self.head.stuck) = (WorkerId::NOBODY, *version, None);
            }
            Event::End { answer, .. } if entry.id == self.id => self.ended = Some(answer.clone()),
            _ => self.takes = 0,
        }
        if number.to_raw() > self.body.last {
            self.body.take(self.id, number.to_raw(), entry);
        }
    }

    /// Takes in a record that was not appended here, unless it is known.
    pub fn hear(&mut self, number: SeqNum, entry: Entry) -> Result<(), Stop> {
        if number.to_raw() > self.body.last {
            if !matches!(entry.event, Event::End { .. } | Event::Answered { .. } | Event::Cancel) {
                return Err(Stop::Taken);
            }
            self.take(number, entry);
        }
        self.check_unfinished()
    }

    pub fn check_unfinished(&self) -> Result<(), Stop> {
        self.ended.clone().map_or(Ok(()), |answer| Err(Stop::Ended(answer)))
    }

    /// Appends entries right behind its last record. Returns whether they count; if not, it has taken in what came first.
    pub async fn append(&mut self, entries: &[Entry]) -> Result<bool, Stop> {
        let (tag, last) = (journal(self.id), SeqNum::from_raw(self.body.last));
        let condition = Some((tag.clone(), Some(last)));
        // What follows a pin must be in the index.
        let is_indexed = self.is_pinned();
        let first = match self.engine.append(entries, condition, is_indexed).await {
            Ok(first) => first,
            Err(NotAppended::Refused(why)) => return Err(Stop::Stuck(why)),
            Err(NotAppended::Moved) => {
                let (found, is_trimmed) = self.engine.entries(&tag, last.above()).await.map_err(|_| Stop::Taken)?;
                let first = found.first().filter(|_| !is_trimmed).ok_or(Stop::Taken)?.0;
                // An earlier try may have counted, whose answer was lost.
                if !found.iter().map(|(_, entry)| entry).take(entries.len()).eq(entries) {
                    return found.into_iter().try_for_each(|(number, entry)| self.hear(number, entry)).map(|()| false);
                }
                first
            }
        };
        numbers(first).zip(entries).for_each(|(number, entry)| self.take(number, entry.clone()));
        self.check_unfinished().map(|()| true)
    }

    /// Puts its snapshot into the store, and says so in the log. Returns as [`Journal::append`].
    pub async fn pin(&mut self, owner: WorkerId, stuck: Option<String>) -> Result<bool, Stop> {
        let mut pin = Pin { stuck, ..self.head.clone() };
        pin.init.owner = owner;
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
        let version = (SeqNum::from_raw(self.body.last), self.body.past.len() as u32);
        self.has_snapshot = true;
        self.engine.put(CALLS, &self.id.to_string(), Cell { value: Some(json), version, expires: 0 }).await;
        Ok(())
    }
}
