//! The messages that a call has not taken when it ends.
//!
//! Those that were sent to its key are *held* for the later calls of that function and key. The others are *dropped*,
//! and stay readable for a day. Both happen in the append that ends the call, so no crash separates them from its end.
//!
//! ```text
//! flexlog.held     HASH OF FUNCTION AND KEY   the key's segments, oldest first
//!                  SEGMENT/INDEX              a held message
//! flexlog.unread   CALL                       what that call has left
//!                  MESSAGE'S KEY              a dropped message
//! ```
//!
//! Only the oldest unfinished call of a function and key has messages for the key, or takes any. So only that call
//! changes the key's segments, on condition of its journal. A message's cell has the same content whoever writes it,
//! so cells that do not fit into the last append are written before it, without a condition.

use std::collections::VecDeque;

use flexlog_planted::planted_bug;
use flexlog_protocol::limits::MAX_TOKEN_BYTES;
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::inbox::PUT_BACK;
use super::journal::{BARRIER, Journal, Stop};
use super::record::{Entry, Event, Id, Message, Route, Signature, hash};
use super::signals::delayed_callee;
use super::state::Tables;

/// The store's table of held messages, which never expire.
pub(super) const HELD: &str = "flexlog.held";
/// Its table of what ended calls have left, which expires with their results.
pub(super) const UNREAD: &str = "flexlog.unread";
/// The space for messages in the append that ends a call.
const INLINE_BYTES: usize = 64 << 10;
/// An upper bound for a record's tags and header.
const RECORD_OVERHEAD_BYTES: usize = 1024;
const READS_AT_ONCE: usize = 64;

/// A message that no call has taken.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnreadMessage {
    /// Its name.
    pub name: String,
    /// Its value, as JSON.
    pub value: String,
    /// It waits for the next call of its key. Otherwise no call takes it unless it is sent again.
    pub held: bool,
}

/// The held messages of one name that one call has left. Field names are short, since a key may have thousands.
#[derive(Clone, Serialize, Deserialize)]
struct Segment {
    #[serde(rename = "n")]
    name_hash: u64,
    #[serde(rename = "i")]
    id: u64,
    /// The index of the first that is not taken.
    #[serde(rename = "s")]
    start: usize,
    #[serde(rename = "e")]
    end: usize,
}

/// The held messages of a key.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Held(VecDeque<Segment>);

impl Held {
    pub fn count(&self) -> usize {
        self.0.iter().map(|segment| segment.end - segment.start).sum()
    }

    fn oldest(&self, name: &str) -> Option<usize> {
        let name_hash = hash(&[name]) as u64;
        self.0.iter().position(|segment| segment.name_hash == name_hash)
    }
}

/// What a call has left.
#[derive(Default, Serialize, Deserialize)]
struct Report {
    /// The id and the length of each segment.
    held: Vec<(u64, usize)>,
    /// The messages' keys.
    dropped: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
struct StoredMessage {
    /// That of its record.
    number: u64,
    key: u64,
    name: String,
    value: Box<RawValue>,
}

/// A cell to write, or with `None` to delete.
struct Change {
    table: &'static str,
    key: String,
    value: Option<String>,
}

impl Change {
    fn new(table: &'static str, key: String, value: &impl Serialize) -> Result<Self, Stop> {
        let json = serde_json::to_string(value).map_err(unstorable)?;
        Ok(Self { table, key, value: Some(json) })
    }

    fn of_message(table: &'static str, key: String, number: u64, message: &Message) -> Result<Self, Stop> {
        let value = RawValue::from_string(message.value.clone()).map_err(unstorable)?;
        Self::new(table, key, &StoredMessage { number, key: message.key, name: message.name.clone(), value })
    }

    fn bytes(&self) -> usize {
        RECORD_OVERHEAD_BYTES + self.value.as_ref().map_or(0, String::len)
    }

    fn into_event(self) -> Event {
        let Self { table, key, value } = self;
        let signature = Signature::of_runtime("leftovers");
        Event::Write { position: BARRIER, signature, table: table.to_owned(), key, value }
    }
}

fn unstorable(error: serde_json::Error) -> Stop {
    Stop::Stuck(format!("one of its messages cannot be stored ({error}): retry it on a version that takes it"))
}

fn held_cell(segment: u64, index: usize) -> String {
    format!("{segment:016x}/{index}")
}

fn dropped_cell(key: u64) -> String {
    format!("{key:016x}")
}

impl Journal {
    /// The name of the cell with its key's segments.
    fn held_name(&self) -> Option<String> {
        let init = &self.head.init;
        Some(format!("{:032x}", hash(&[&init.function, init.key.as_deref()?])))
    }

    /// The messages that are held for its key. The call must be the oldest of its function and key.
    pub async fn load_held(&mut self) -> Result<&Held, Stop> {
        if self.held.is_none()
            && let Some(name) = self.held_name()
        {
            self.held = self.engine.tables.read_cell(HELD, &name).await?;
        }
        Ok(&*self.held.get_or_insert_default())
    }

    fn replace_held(&self, held: &Held) -> Result<Change, Stop> {
        let key = self.held_name().unwrap_or_default();
        if held.0.is_empty() { Ok(Change { table: HELD, key, value: None }) } else { Change::new(HELD, key, held) }
    }

    /// The next message of a name, with the number of its record. Held ones are older than those of the inbox.
    pub async fn next_message(&mut self, name: &str) -> Result<Option<(u64, Message)>, Stop> {
        let own = self.body.inbox.oldest(name).cloned();
        let is_own_first = matches!(own, Some((PUT_BACK, _)));
        planted_bug!(OvertakesHeld => let is_own_first = own.is_some());
        if is_own_first {
            return Ok(own);
        }
        let held = self.load_held().await?;
        let Some(segment) = held.oldest(name).map(|at| &held.0[at]) else { return Ok(own) };
        let cell = held_cell(segment.id, segment.start);
        // If another attempt has taken it, this one cannot make the call stuck any more.
        let lost = || Stop::Stuck(format!("the store has lost the message {cell} of {HELD}: restore its backup"));
        let StoredMessage { number, key, name, value } =
            self.engine.tables.read_cell(HELD, &cell).await?.ok_or_else(lost)?;
        Ok(Some((number, Message { name, value: value.get().to_owned(), key, receipt: None, route: Route::Held })))
    }

    /// The records that move the next held message to the front of the inbox.
    pub fn adopt(&self, message: Message) -> Result<Vec<Entry>, Stop> {
        let mut held = self.held.clone().unwrap_or_default();
        let at = held.oldest(&message.name).ok_or(Stop::Taken)?;
        let segment = &mut held.0[at];
        let deletion = Change { table: HELD, key: held_cell(segment.id, segment.start), value: None };
        segment.start += 1;
        if segment.start == segment.end {
            held.0.remove(at);
        }
        let events = [deletion.into_event(), self.replace_held(&held)?.into_event(), Event::Message(message)];
        Ok(events.into_iter().map(|event| self.entry(event)).collect())
    }

    /// The records that must be appended with the end of a call that has unread messages.
    pub(super) async fn leave_messages(&mut self) -> Result<Vec<Entry>, Stop> {
        let mut report = Report::default();
        let mut cells = Vec::new();
        let mut changes = Vec::new();
        let dropped = match delayed_callee(self) {
            Some(callee) => self.settle_with_callee(callee, &mut report).await?,
            None => self.body.inbox.unread_for_call(),
        };
        for message in &dropped {
            report.dropped.push(message.key);
            cells.push(Change::of_message(UNREAD, dropped_cell(message.key), 0, message)?);
        }
        if self.body.inbox.has_unread_for_key() {
            let mut held = self.load_held().await?.clone();
            self.hold(&mut held, &mut report, &mut cells)?;
            changes.push(self.replace_held(&held)?);
        }
        planted_bug!(DropsLeftovers => changes.clear());
        if !report.held.is_empty() || !report.dropped.is_empty() {
            changes.push(Change::new(UNREAD, self.id.to_string(), &report)?);
        }
        changes.extend(self.write_ahead(cells).await?);
        Ok(changes.into_iter().map(|change| self.entry(change.into_event())).collect())
    }

    /// Adds the inbox's messages for the key to the held ones.
    fn hold(&self, held: &mut Held, report: &mut Report, cells: &mut Vec<Change>) -> Result<(), Stop> {
        let inbox = &self.body.inbox;
        for run in inbox.unread_for_key() {
            let Some((number, first)) = run.first() else { continue };
            // Between two returns of a message, its queue only shrinks at the front and grows at the back.
            let id = hash(&[&format!("{} {} {}", self.id, first.key, inbox.returns)]) as u64;
            for (index, (number, message)) in run.iter().enumerate() {
                cells.push(Change::of_message(HELD, held_cell(id, index), *number, message)?);
            }
            let segment = Segment { name_hash: hash(&[&first.name]) as u64, id, start: 0, end: run.len() };
            if *number == PUT_BACK {
                held.0.push_front(segment);
            } else {
                held.0.push_back(segment);
            }
            report.held.push((id, run.len()));
        }
        Ok(())
    }

    /// Gives a delayed call's callee the messages that it lacks. Returns them if it has ended.
    async fn settle_with_callee(&self, callee: Id, report: &mut Report) -> Result<Vec<Message>, Stop> {
        let target = Journal::load(&self.engine, callee).await.filter(|target| !target.is_lost);
        let missing = target.as_ref().map(|target| self.body.inbox.missing_in(&target.body.inbox)).unwrap_or_default();
        if target.is_some_and(|target| target.ended.is_none()) {
            for message in &missing {
                self.engine.append_message(callee, message, None).await.map_err(|why| Stop::Stuck(why.to_string()))?;
            }
            return Ok(Vec::new());
        }
        report.dropped = self.engine.tables.report_of(callee).await?.dropped;
        Ok(missing)
    }

    /// Writes cells until the rest fits into the last append, and returns that rest.
    async fn write_ahead(&mut self, mut cells: Vec<Change>) -> Result<Vec<Change>, Stop> {
        cells.retain(|cell| !self.written_ahead.contains(&cell.key));
        let mut rest: usize = cells.iter().map(Change::bytes).sum();
        while rest > INLINE_BYTES {
            let (mut keys, mut entries, mut bytes) = (Vec::new(), Vec::new(), 0);
            while bytes < MAX_TOKEN_BYTES / 2
                && let Some(cell) = cells.pop()
            {
                bytes += cell.bytes();
                keys.push(cell.key.clone());
                entries.push(Entry { id: Id(0), ..self.entry(cell.into_event()) });
            }
            self.engine.append(&entries, None, false).await.map_err(|why| Stop::Stuck(why.to_string()))?;
            self.written_ahead.extend(keys);
            rest -= bytes;
        }
        Ok(cells)
    }
}

impl Tables {
    async fn read_cell<T: DeserializeOwned>(&self, table: &str, key: &str) -> Result<Option<T>, Stop> {
        let Some(json) = self.read_now(table, key).await? else { return Ok(None) };
        let damaged = |error| Stop::Stuck(format!("{key} of {table} is damaged ({error}): restore a backup"));
        serde_json::from_str(&json).map_err(damaged)
    }

    async fn report_of(&self, id: Id) -> Result<Report, Stop> {
        Ok(self.read_cell(UNREAD, &id.to_string()).await?.unwrap_or_default())
    }

    /// Whether an ended call has dropped the message with this key.
    pub(super) async fn has_dropped(&self, id: Id, key: u64) -> Result<bool, Stop> {
        planted_bug!(ConfirmsDropped => return Ok(false));
        Ok(self.report_of(id).await?.dropped.contains(&key))
    }

    /// The messages that an ended call has left, and that no later one has taken.
    pub(super) async fn unread_messages(&self, id: Id) -> Result<Vec<UnreadMessage>, Stop> {
        let report = self.report_of(id).await?;
        let mut reads = Vec::new();
        for (segment, length) in report.held {
            for index in 0..length {
                reads.push(self.unread_message(HELD, held_cell(segment, index)));
            }
        }
        for key in report.dropped {
            reads.push(self.unread_message(UNREAD, dropped_cell(key)));
        }
        let found: Vec<_> = stream::iter(reads).buffered(READS_AT_ONCE).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    async fn unread_message(&self, table: &str, key: String) -> Result<Option<UnreadMessage>, Stop> {
        let Some(StoredMessage { name, value, .. }) = self.read_cell(table, &key).await? else { return Ok(None) };
        Ok(Some(UnreadMessage { name, value: value.get().to_owned(), held: table == HELD }))
    }
}

/// The warnings of a call that has left these messages.
pub(super) fn warnings(unread: &[UnreadMessage]) -> Vec<String> {
    let held = unread.iter().filter(|message| message.held).count();
    let dropped = unread.len() - held;
    let mut warnings = Vec::new();
    if held > 0 {
        warnings.push(format!("the next call of its key gets its unread messages ({held}): start one if none waits"));
    }
    if dropped > 0 {
        warnings.push(format!("it has ended with unread messages ({dropped}): send them to another call"));
    }
    warnings
}
