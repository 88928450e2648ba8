//! One run of a function: what it sees, what it may do, and its outcome. Edges and primaries share this code, so a run
//! that is repeated on the same versions gives the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flexlog_planted::planted_bug;

use crate::admin;
use crate::alarm::{self, Alarm};
use crate::call::{Input, Reply};
use crate::callers;
use crate::data::{Data, Key, Keys, Value, Versioned, Versions, Writes, bytes_of};
use crate::idempotency::Idempotent;
use crate::limits::{
    KEY_BYTES, KEYS, KEYS_OF_CALL, PAGE_KEYS, READ_BYTES, READ_KEY_BYTES, REPLY_BYTES, VALUE_BYTES, WRITE_BYTES,
    WRITE_BYTES_OF_CALL,
};
use crate::listing::{Listing, Page, Scan};
use crate::reserved::{FORMAT, FORMAT_2, FORMAT_3_KEY, FORMAT_3_READ, expiry_key, lock_key, millis};
use crate::system::{self, CODE, Code};
use crate::view::View;

/// The data that a run reads: an edge's cache, or a primary's snapshot.
pub trait Source {
    /// A key's value and version; `None` if they are not known here. The key may describe a [`Scan`].
    fn get(&mut self, key: &Key) -> Option<Versioned>;

    /// The run has finished reading, and writes only `keys`. Returns whether it should continue.
    fn declare(&mut self, reads: &Versions, keys: &Keys) -> bool;

    /// Whether the run finishes an intent, and so must repeat its edge's run.
    fn finishes_intent(&self) -> bool {
        false
    }
}

/// A primary's [`Source`].
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The domain as of the moment at which the call happens.
    pub data: Data,
    /// The leader's date at that moment, in milliseconds since 1970. It decides which keys have expired.
    pub(crate) date: u64,
    /// The keys that the call has locked; `None` for all.
    pub(crate) held: Option<Keys>,
    pub(crate) finishes_intent: bool,
}

impl Source for Snapshot {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        Some(View { data: &self.data, date: self.date }.get(key))
    }

    fn declare(&mut self, _: &Versions, keys: &Keys) -> bool {
        self.held.as_ref().is_none_or(|held| keys.is_subset(held))
    }

    fn finishes_intent(&self) -> bool {
        self.finishes_intent
    }
}

/// The reason why a run ends before its function does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stop {
    /// The call has failed with this reply, and writes nothing.
    Failed(Reply),
    /// The run cannot continue on this node now. The call has not failed.
    Incomplete,
}

impl Stop {
    /// The failure for a trap or an exceeded limit. `why` continues "the function".
    pub fn trap(why: impl std::fmt::Display) -> Self {
        Self::Failed(Reply::error(500, format_args!("the function {why}; nothing was written")))
    }
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The values that the run has read, excluding its own writes.
    pub reads: BTreeMap<Key, Versioned>,
    /// The writes; empty unless the run succeeded.
    pub writes: Writes,
    /// The keys that it wrote or intended to write, however it ended.
    pub keys: Keys,
    /// The function's reply, or the reason why there is none.
    pub end: Result<Reply, Stop>,
}

impl Outcome {
    /// The outcome of a run that has not begun.
    #[must_use]
    pub fn incomplete() -> Self {
        Self { reads: BTreeMap::new(), writes: Writes::new(), keys: Keys::new(), end: Err(Stop::Incomplete) }
    }

    /// The user's reply if the run commits.
    #[must_use]
    pub fn reply(&self) -> Option<&Reply> {
        match &self.end {
            Ok(reply) | Err(Stop::Failed(reply)) => Some(reply),
            Err(Stop::Incomplete) => None,
        }
    }

    pub(crate) fn versions(&self) -> Versions {
        versions(&self.reads)
    }

    /// The current values for an edge that has read the versions `known`. They are those of `view`, since the run's own
    /// may be older than what was pushed meanwhile. If they have outgrown a call's limits, some are omitted.
    pub(crate) fn fresh(&self, known: &Versions, view: View<'_>) -> Vec<(Key, Versioned)> {
        let is_stale = |key: &&Key| known.get(*key) != Some(&view.version(key));
        let keys: BTreeSet<_> = self.reads.keys().filter(is_stale).chain(self.writes.keys()).collect();
        let mut space = READ_BYTES + WRITE_BYTES + 2 * KEYS_OF_CALL * READ_KEY_BYTES;
        view.within(keys.into_iter().cloned(), &mut space)
    }

    /// Turns the failure of an alarm's call into the write that schedules its next attempt. Other outcomes stay.
    pub(crate) fn record_alarm_failure(&mut self, input: &Input) {
        if let Some(key) = alarm::fired_by(input)
            && let Err(Stop::Failed(reply)) = &self.end
            && let Some(alarm) = self.reads.get(key).and_then(|read| Alarm::decode(read.value.as_ref()?))
        {
            self.writes = alarm.record_failure(key.clone(), input, reply);
            self.end = Ok(reply.clone());
        }
    }
}

fn versions(reads: &BTreeMap<Key, Versioned>) -> Versions {
    reads.iter().map(|(key, read)| (key.clone(), read.version)).collect()
}

/// The data as a function sees it. After an error the function must end.
#[derive(Debug)]
pub struct Run<S> {
    source: S,
    /// A key's first read pins its version and value.
    reads: BTreeMap<Key, Versioned>,
    writes: Writes,
    /// The keys that were written or declared.
    keys: Keys,
    is_declared: bool,
    /// Whether the run is validated only at its end, so that it never becomes an intent.
    defers_validation: bool,
    touched: Keys,
    read_bytes: usize,
    write_bytes: usize,
    max_write_bytes: usize,
    firing: Option<Alarm>,
}

impl<S: Source> Run<S> {
    /// The source that the run reads from.
    pub fn source(&self) -> &S {
        &self.source
    }

    /// The alarm that this run fires; `None` for a request.
    pub fn firing(&self) -> Option<&Alarm> {
        self.firing.as_ref()
    }

    /// Keeps a primary of format 1 from validating the run. Call it before a function that may list keys or use
    /// timers: such a primary would accept their writes and then ignore them.
    pub fn require_format_2(&mut self) {
        self.reads.insert(FORMAT.into(), FORMAT_2);
    }

    /// Keeps a primary of format 1 or 2 from validating the run, and from finishing its intent.
    pub fn require_format_3(&mut self) {
        self.reads.insert(FORMAT_3_KEY.into(), FORMAT_3_READ);
    }

    /// The value of a key. Only the run's own writes change it during the run.
    ///
    /// # Errors
    /// A rule or limit is broken, or the source does not have the key.
    pub fn get(&mut self, key: &str) -> Result<Option<Value>, Stop> {
        let key = self.touch(key)?;
        self.read(key)
    }

    /// Sets the value of a key, or deletes it. An expiry time that the key had is removed.
    ///
    /// # Errors
    /// A rule or limit is broken.
    pub fn put(&mut self, key: &str, value: Option<Value>) -> Result<(), Stop> {
        let key = self.touch(key)?;
        if value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES) {
            return Err(Stop::trap(format_args!("put more than {VALUE_BYTES} bytes into one value: split it")));
        }
        if self.writes.contains_key(&key) {
            self.forget_write(&expiry_key(&key));
        }
        self.write(key, value)
    }

    /// Sets the value of a key until a time since 1970. Calls that the leader admits from then on find the key absent.
    ///
    /// # Errors
    /// A rule or limit is broken.
    pub fn put_until(&mut self, key: &str, value: Value, expires: Duration) -> Result<(), Stop> {
        self.put(key, Some(value))?;
        self.write(expiry_key(key), Some(system::encode(&millis(expires))))
    }

    /// One page of the keys with a prefix, including the run's own writes.
    ///
    /// # Errors
    /// A rule or limit is broken, or the source does not have the page.
    pub fn list(&mut self, listing: &Listing<'_>) -> Result<Page, Stop> {
        if self.is_declared {
            return Err(Stop::trap("listed keys after will_write: list them before it"));
        }
        if listing.prefix.starts_with('~') {
            return Err(Stop::trap("listed a prefix that begins with ~, as only the system's keys do: use another"));
        }
        if listing.prefix.len().max(listing.after.map_or(0, str::len)) > KEY_BYTES {
            return Err(Stop::trap(format_args!("listed with a prefix or key of more than {KEY_BYTES} bytes")));
        }
        if !(1..=PAGE_KEYS).contains(&listing.limit) {
            return Err(Stop::trap(format_args!("listed {} keys: a page has 1 to {PAGE_KEYS}", listing.limit)));
        }
        // No key is empty, so this asks for the first page. A stored intent may have found an empty page
        // instead. So intents are finished that way, and a run with such a listing makes none.
        if listing.is_reverse && listing.after == Some("") && !self.source.finishes_intent() {
            self.defers_validation = true;
            return self.read_page(&Listing { after: None, ..*listing });
        }
        self.read_page(listing)
    }

    /// As [`Run::list`], of any prefix.
    pub(crate) fn read_page(&mut self, listing: &Listing<'_>) -> Result<Page, Stop> {
        let mut scan = Scan::new(listing);
        scan.extend_for_deletions(&self.writes);
        let key = self.count(scan.key())?;
        let stored = system::decode(&self.read(key)?.unwrap_or_default())?;
        Ok(scan.merge(stored, &self.writes, listing.limit))
    }

    /// The alarm with this name, pending or failed.
    ///
    /// # Errors
    /// A rule or limit is broken, or the source does not have the alarm.
    pub fn alarm(&mut self, name: &str) -> Result<Option<Alarm>, Stop> {
        let key = self.touch_alarm(name)?;
        system::read_as(self, &key)
    }

    /// Sets, replaces or cancels the alarm with this name.
    ///
    /// # Errors
    /// A rule or limit is broken.
    pub fn set_alarm(&mut self, name: &str, alarm: Option<&Alarm>) -> Result<(), Stop> {
        let key = self.touch_alarm(name)?;
        alarm.map_or(Ok(()), Alarm::check).map_err(invalid_alarm)?;
        self.write(key, alarm.map(system::encode))
    }

    /// Declares that the run reads no new key, and writes only these keys and those written so far. An alarm is named
    /// by its [key](alarm::key).
    ///
    /// # Errors
    /// A rule or limit is broken, or the source ends the run.
    pub fn will_write<'a>(&mut self, keys: impl IntoIterator<Item = &'a str>) -> Result<(), Stop> {
        if std::mem::replace(&mut self.is_declared, true) {
            return Err(Stop::trap("called will_write twice: name all keys in one call"));
        }
        for key in keys {
            let key = match alarm::name(key) {
                Some(name) => self.touch_alarm(name)?,
                None => self.touch(key)?,
            };
            self.keys.insert(key);
        }
        if self.defers_validation || self.source.declare(&versions(&self.reads), &self.keys) {
            Ok(())
        } else {
            Err(Stop::Incomplete)
        }
    }

    fn touch(&mut self, key: &str) -> Result<Key, Stop> {
        if key.is_empty() || key.len() > KEY_BYTES {
            return Err(Stop::trap(format_args!("used a key of {} bytes: a key has 1 to {KEY_BYTES}", key.len())));
        }
        if key.starts_with('~') {
            return Err(Stop::trap("used a key that begins with ~, as only the system's do: put a prefix before it"));
        }
        match self.touched.get(key) {
            Some(key) => Ok(key.clone()),
            None => self.count(key.into()),
        }
    }

    fn touch_alarm(&mut self, name: &str) -> Result<Key, Stop> {
        self.count(alarm::key(name).map_err(invalid_alarm)?)
    }

    /// Counts a key towards the limit of [`KEYS`].
    fn count(&mut self, key: Key) -> Result<Key, Stop> {
        self.touched.insert(key.clone());
        if self.touched.len() > KEYS {
            return Err(Stop::trap(format_args!("touched more than {KEYS} keys: split the work into several calls")));
        }
        Ok(key)
    }

    /// As [`Run::get`], of any key.
    pub(crate) fn read(&mut self, key: Key) -> Result<Option<Value>, Stop> {
        planted_bug!(TornRead => if self.reads.contains_key(&key) && !self.writes.contains_key(&key) {
            return self.source.get(&key).map(|read| read.value).ok_or(Stop::Incomplete);
        });
        if let Some(value) = self.writes.get(&key).or_else(|| self.reads.get(&key).map(|read| &read.value)) {
            return Ok(value.clone());
        }
        planted_bug!(UnreadKey => if self.is_declared && self.keys.contains(&key) { return self.read_new(key) });
        if self.is_declared {
            return Err(Stop::trap("read a new key after will_write: read all keys before it"));
        }
        self.read_new(key)
    }

    /// Reads a key from the source, which pins its version and value.
    fn read_new(&mut self, key: Key) -> Result<Option<Value>, Stop> {
        let read = self.source.get(&key).ok_or(Stop::Incomplete)?;
        let value = read.value.clone();
        self.read_bytes += value.as_ref().map_or(0, |value| value.len());
        self.reads.insert(key, read);
        planted_bug!(EndlessAnswer => return Ok(value));
        if self.read_bytes > READ_BYTES {
            return Err(Stop::trap(format_args!(
                "read more than {READ_BYTES} bytes: split the work into several calls"
            )));
        }
        Ok(value)
    }

    /// As [`Run::put`], of any key.
    pub(crate) fn write(&mut self, key: Key, value: Option<Value>) -> Result<(), Stop> {
        if !self.keys.contains(lock_key(&key)) {
            if self.is_declared {
                return Err(Stop::trap("wrote a key that will_write did not name: name it there"));
            }
            self.keys.insert(key.clone());
        }
        self.write_bytes += bytes_of(&key, value.as_ref());
        if let Some(before) = self.writes.insert(key.clone(), value) {
            self.write_bytes -= bytes_of(&key, before.as_ref());
        }
        if self.write_bytes > self.max_write_bytes {
            return Err(Stop::trap(format_args!(
                "wrote more than {WRITE_BYTES} bytes: split the work into several calls"
            )));
        }
        Ok(())
    }

    fn forget_write(&mut self, key: &str) {
        if let Some(value) = self.writes.remove(key) {
            self.write_bytes -= bytes_of(key, value.as_ref());
        }
    }

    pub(crate) fn has_written(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Raises the limit on writes after the function has ended, for what the system adds to them.
    pub(crate) fn allow_system_bytes(&mut self) {
        self.max_write_bytes = WRITE_BYTES_OF_CALL;
    }
}

fn invalid_alarm(why: String) -> Stop {
    Stop::trap(format_args!("used an invalid alarm: {why}"))
}

/// Runs a call. `function` stands for the domain's module; it returns the run together with its reply.
pub fn execute<S: Source>(
    source: S,
    input: &Input,
    function: impl FnOnce(Run<S>, &Code) -> (Run<S>, Result<Reply, Stop>),
) -> Outcome {
    let mut run = Run {
        source,
        reads: BTreeMap::new(),
        writes: Writes::new(),
        keys: Keys::new(),
        is_declared: false,
        defers_validation: false,
        touched: Keys::new(),
        read_bytes: 0,
        write_bytes: 0,
        max_write_bytes: WRITE_BYTES,
        firing: None,
    };
    let end = match begin(&mut run, input) {
        Ok(Dispatch::Function(code, idempotent)) => {
            let end;
            (run, end) = function(run, &code);
            end.and_then(|reply| finish(&mut run, idempotent, reply))
        }
        Ok(Dispatch::Answered(reply)) => Ok(reply),
        Err(stop) => Err(stop),
    };
    let writes = if end.is_ok() { run.writes } else { Writes::new() };
    let mut outcome = Outcome { reads: run.reads, writes, keys: run.keys, end };
    outcome.record_alarm_failure(input);
    outcome
}

enum Dispatch<'a> {
    /// The call needs no function.
    Answered(Reply),
    Function(Code, Option<Idempotent<'a>>),
}

fn begin<'a, S: Source>(run: &mut Run<S>, input: &'a Input) -> Result<Dispatch<'a>, Stop> {
    let mut idempotent = None;
    if let Some(key) = alarm::fired_by(input) {
        run.firing = system::read_as::<S, Alarm>(run, key)?.filter(|alarm| alarm.is_fired_by(input));
        if run.firing.is_none() {
            return Ok(Dispatch::Answered(Reply::new(200, Value::default())));
        }
        run.write(key.clone(), None)?;
    } else if input.is_system() {
        return system::execute(run, input).map(Dispatch::Answered);
    } else if let Some(reply_key) = &input.once {
        let call = idempotent.insert(Idempotent::new(input, reply_key.clone()));
        if let Some(reply) = call.look_up(run)? {
            return Ok(Dispatch::Answered(reply));
        }
        run.keys.extend(call.keys());
    }
    let Some(deployed) = run.read(CODE.into())? else {
        admin::refuse_during_import(run, 503)?;
        return Err(system::failed(404, "this domain has no module: `flexlog-edge deploy` gives it one"));
    };
    let (code, callers) = callers::decode_after::<Code>(&deployed)?;
    if let Some(call) = &mut idempotent {
        call.identify_by(run, callers);
    }
    Ok(Dispatch::Function(code, idempotent))
}

fn finish<S: Source>(run: &mut Run<S>, idempotent: Option<Idempotent<'_>>, reply: Reply) -> Result<Reply, Stop> {
    if reply.bytes() > REPLY_BYTES {
        return Err(Stop::trap(format_args!("replied with more than {REPLY_BYTES} bytes: reply in pages")));
    }
    if let Some(idempotent) = idempotent {
        idempotent.store_reply(run, &reply)?;
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::Place;
    use crate::http::HttpRequest;

    fn apply(data: &mut Data, writes: Writes) {
        for (key, value) in writes {
            data.set(key, Versioned::written(value, Place(1)));
        }
    }

    #[test]
    fn an_empty_after_gives_the_first_page_except_in_a_stored_intent() {
        let mut data = Data::default();
        apply(&mut data, Writes::from([(CODE.into(), Some(system::encode(&Code::of(b"", 1))))]));
        apply(&mut data, Writes::from([("a".into(), Some(Value::default()))]));
        let input = HttpRequest::default().input("f", None).unwrap();
        for finishes_intent in [false, true] {
            // It holds no key, so a declaration that reaches it ends the run.
            let snapshot = Snapshot { data: data.clone(), date: 0, held: Some(Keys::new()), finishes_intent };
            let outcome = execute(snapshot, &input, |mut run, _| {
                let page = run.list(&Listing { after: Some(""), is_reverse: true, ..Listing::new("", 9) }).unwrap();
                assert_eq!(page.entries.is_empty(), finishes_intent);
                let end = run.will_write(["b"]).map(|()| Reply::new(200, Value::default()));
                (run, end)
            });
            assert_eq!(outcome.end == Err(Stop::Incomplete), finishes_intent);
        }
    }
}
