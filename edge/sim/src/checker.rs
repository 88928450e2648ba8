//! The invariants. The checker sees every record when it is appended, and in the end every user's answer.

mod retries;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use flexlog_edge::edge::End;
use flexlog_edge::listing::{self, Scan};
use flexlog_edge::primary::Config;
use flexlog_edge::record::{self, Body, Commit, FORMAT, Number, Record, Term};
use flexlog_edge::run::Outcome;
use flexlog_edge::{CallId, Data, Key, Reply, State, Value, Writes, alarm};
use flexlog_history::calls::{self, Call};

use crate::edges::UserCall;
use crate::function::{KEYS, TORN};
use crate::{Checked, Time};

struct Committed {
    commit: Commit,
    time: Time,
    /// For each write, its index in the history of its key.
    versions: Vec<(String, u64)>,
}

/// An entry in the history of a key.
#[derive(Debug, Clone)]
struct Write {
    time: Time,
    value: Option<Value>,
    expires: Option<Time>,
}

const INITIAL_HISTORY: &[Write] = &[Write { time: 0, value: None, expires: None }];

pub(crate) struct Checker {
    /// The primary of the last `Lead`.
    pub(crate) leader: usize,
    term: Option<Term>,
    color: String,
    /// The result of all records.
    state: State,
    places: u64,
    intents: BTreeMap<CallId, BTreeSet<Key>>,
    commits: BTreeMap<CallId, Committed>,
    histories: BTreeMap<Key, Vec<Write>>,
    once_lifetime: Time,
}

/// The values that a run has read. A page is a read of every key in the range that it covers, present or not, so that
/// a phantom is a wrong read.
fn values_read(run: &Outcome) -> Vec<(Key, Option<Value>)> {
    let mut values = Vec::new();
    for (key, read) in &run.reads {
        if let Some(scan) = Scan::from_key(key) {
            let page = read.value.as_deref().and_then(listing::decode_page).unwrap_or_default();
            let covered = scan.covered_by(&page);
            let is_absent = |key: &&str| covered.contains(key) && page.iter().all(|(listed, _)| **listed != **key);
            values.extend(KEYS.into_iter().filter(is_absent).map(|key| (key.into(), None)));
            values.extend(page.into_iter().map(|(key, entry)| (key, entry.value)));
        } else if !key.starts_with("~ttl/") {
            // Expiry times are checked by their effects.
            values.push((key.clone(), read.value.clone()));
        }
    }
    values
}

/// The expiry time that a commit gives a key.
fn expiry(writes: &Writes, key: &str) -> Option<Time> {
    let value = writes.get(format!("~ttl/{key}").as_str())?.as_ref()?;
    record::decode(&[&[FORMAT][..], value].concat()).ok()
}

impl Checker {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            leader: 0,
            term: None,
            color: config.first_home.color.clone(),
            state: State::new(config.first_home.clone(), config.commit_bytes),
            places: 0,
            intents: BTreeMap::new(),
            commits: BTreeMap::new(),
            histories: BTreeMap::new(),
            once_lifetime: config.once_lifetime.as_millis() as Time,
        }
    }

    /// The values as of the last record.
    pub(crate) fn data(&self) -> &Data {
        self.state.data()
    }

    /// Whether an open intent may write the key, or a key in the range that it describes.
    pub(crate) fn is_held(&self, key: &Key) -> bool {
        match Scan::from_key(key) {
            Some(scan) => self.intents.values().flatten().any(|held| scan.contains(held)),
            None => self.intents.values().any(|held| held.contains(key)),
        }
    }

    pub(crate) fn has_no_intents(&self) -> bool {
        self.intents.is_empty()
    }

    pub(crate) fn has_no_replies(&self) -> bool {
        !self.state.data().above(Bound::Unbounded).any(|(key, _)| key.starts_with("~once/"))
    }

    fn history(&self, key: &str) -> &[Write] {
        self.histories.get(key).map_or(INITIAL_HISTORY, Vec::as_slice)
    }

    pub(crate) fn on_append(&mut self, now: Time, color: &str, record: Record) -> Checked {
        if let Body::Lead(address) = &record.body
            && let Ok(leader) = address.parse()
        {
            self.term = Some(record.term);
            self.leader = leader;
        }
        if color != self.color || self.term != Some(record.term) {
            return Err(format!("N7: a primary that does not lead has appended {record:?} to {color}"));
        }
        self.places += 1;
        if record.place.0 != self.places {
            return Err(format!("N1: record {} reuses a version: {record:?}", self.places));
        }
        match &record.body {
            Body::Intent(intent) => {
                let id = intent.exec.id;
                if self.commits.contains_key(&id) || self.intents.contains_key(&id) {
                    return Err(format!("N2: {id:?} has an intent after another of its records"));
                }
                self.check_unlocked(id, intent.keys.iter().chain(intent.reads.keys()))?;
                self.intents.insert(id, intent.keys.clone());
            }
            Body::Commit(commit) => self.committed(now, commit)?,
            Body::Moved(to) => {
                self.color = to.color.clone();
                self.term = None;
            }
            Body::Lead(_) | Body::Beat | Body::Checkpoint(_) => {}
        }
        self.state.apply(Number(0), record, 0);
        Ok(())
    }

    fn check_unlocked<'a>(&self, id: CallId, mut keys: impl Iterator<Item = &'a Key>) -> Checked {
        let held = keys.find(|key| self.is_held(key));
        held.map_or(Ok(()), |key| Err(format!("N4: {id:?} uses {key:?}, which an intent holds")))
    }

    fn committed(&mut self, now: Time, commit: &Commit) -> Checked {
        let id = commit.exec.id;
        if self.commits.contains_key(&id) {
            return Err(format!("N2: {id:?} has two commits"));
        }
        self.intents.remove(&id);
        self.check_unlocked(id, commit.writes.keys())?;
        let mut versions = Vec::new();
        for (key, value) in &commit.writes {
            let history = self.histories.entry(key.clone()).or_insert_with(|| INITIAL_HISTORY.to_vec());
            versions.push((key.to_string(), history.len() as u64));
            history.push(Write { time: now, value: value.clone(), expires: expiry(&commit.writes, key) });
        }
        self.commits.insert(id, Committed { commit: commit.clone(), time: now, versions });
        Ok(())
    }

    pub(crate) fn check_loaded(&self, state: &State) -> Checked {
        if (state.place(), state.data()) == (self.state.place(), self.state.data()) {
            return Ok(());
        }
        Err(format!("N3: a primary that starts has {:?}, and the records say {:?}", state.data(), self.state.data()))
    }

    /// N4: the snapshot that a primary takes for an export has the writes of all acknowledged calls.
    pub(crate) fn check_export(&self, primary: usize, snapshot: &Data) -> Checked {
        let is_leader = primary == self.leader && self.term.is_some();
        // An expiry mark is no call's write, and takes no lock. It only resets the expiry times that have passed.
        let is_marked = |key: &str| {
            let expiring = key.strip_prefix("~ttl/");
            expiring.is_some_and(|key| self.data().expiry(key).is_some_and(|time| time.is_zero()))
                && snapshot.get(key).value.is_some()
        };
        let [exported, committed] =
            [snapshot, self.data()].map(|data| data.above(Bound::Unbounded).filter(|(key, _)| !is_marked(key)));
        if is_leader && !(self.has_no_intents() && exported.eq(committed)) {
            return Err(format!("N4: an export of {snapshot:?} lacks writes"));
        }
        Ok(())
    }

    /// Whether all answers and all writes can have happened one call at a time.
    pub(crate) fn check(&self, calls: &[UserCall], internal_calls: &BTreeMap<CallId, UserCall>) -> Checked {
        let mut history = Vec::new();
        let own = internal_calls.iter().map(|(id, call)| (*id, call));
        for (id, call) in (0..).map(CallId).zip(calls).chain(own) {
            history.extend(self.effects(id, call)?);
        }
        self.check_retries(calls)?;
        self.check_timers(internal_calls)?;
        calls::check(&history).map_err(|why| format!("N1: {why}"))
    }

    /// The reads and writes of a call, if it took effect.
    fn effects(&self, id: CallId, call: &UserCall) -> Checked<Option<Call>> {
        let committed = self.commits.get(&id);
        let none = Writes::new();
        let writes = committed.map_or(&none, |committed| &committed.commit.writes);
        let logged = committed.and_then(|committed| committed.commit.reply.as_ref());
        let (returned, reply, ran_at_edge) = match &call.end {
            Some((time, End::Valid(reply))) => (Some(*time), Some(reply), true),
            Some((time, End::Ran(reply))) => (Some(*time), Some(reply), false),
            Some((_, End::Busy | End::NoLeader)) if !writes.is_empty() => {
                return Err(format!("N3: {id:?} was refused, and wrote {writes:?}"));
            }
            _ if writes.is_empty() => return Ok(None),
            _ => (None, logged, logged.is_none()),
        };
        if reply.is_some_and(|reply| reply.status == TORN) {
            return Err(format!("N5: {id:?} has seen two values of a key"));
        }
        let runs = if ran_at_edge { call.edge_run.as_slice() } else { &call.primary_runs };
        let is_match = |run: &&Outcome| run.writes == *writes && reply.is_none_or(|reply| run.reply() == Some(reply));
        let runs: Vec<_> = runs.iter().filter(is_match).map(values_read).collect();
        // A refused alarm records its failure.
        let wrote_nothing = writes.keys().all(|key| Some(key) == alarm::fired_by(&call.input));
        let is_refusal = |reply: &Reply| matches!(reply.status, 503 | 507) && wrote_nothing;
        if (runs.is_empty() && !reply.is_some_and(is_refusal)) || logged.is_some_and(|logged| Some(logged) != reply) {
            return Err(format!("N3: {id:?} ended with {reply:?}, and the log has {writes:?} with {logged:?}"));
        }
        let mut reads = Vec::new();
        // Any of these runs may be the one that committed.
        for read @ (key, value) in runs.first().into_iter().flatten() {
            if runs.iter().all(|run| run.contains(read)) {
                let version = self.version(key, value.as_ref(), call.called, returned.unwrap_or(Time::MAX));
                let version = version.map_err(|why| format!("N1: {id:?} read {value:?} in {key}, {why}"))?;
                reads.extend(version.map(|version| (key.to_string(), version)));
            }
        }
        let writes = committed.map(|committed| committed.versions.clone()).unwrap_or_default();
        Ok(Some(Call { name: format!("{id:?}"), called: call.called, returned, reads, writes }))
    }

    /// The index of the write that a call has read; `None` if the key had that value twice during the call.
    fn version(&self, key: &str, value: Option<&Value>, called: Time, returned: Time) -> Checked<Option<u64>> {
        let history = self.history(key);
        let mut candidates = (0..history.len()).filter(|at| {
            let write = &history[*at];
            let is_live = write.value.as_ref() == value && write.expires.is_none_or(|expires| called < expires);
            let has_expired = value.is_none() && write.expires.is_some_and(|expires| expires <= returned);
            (is_live || has_expired)
                && write.time <= returned
                && history.get(at + 1).is_none_or(|next| next.time >= called)
        });
        let first = candidates.next().ok_or("which the key did not have during the call")?;
        Ok(candidates.next().is_none().then_some(first as u64))
    }
}
