//! The invariants. The judge sees every record when it is appended, and in the end what each user was told.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use flexlog_edge::edge::End;
use flexlog_edge::primary::Config;
use flexlog_edge::record::{Body, Commit, Number, Record, Term};
use flexlog_edge::run::Outcome;
use flexlog_edge::{CallId, Data, Key, Reply, State, Value, Writes};
use flexlog_history::calls::{self, Call};

use crate::edges::UserCall;
use crate::function::TORN;
use crate::{Checked, Time};

/// A commit, and the count of each of its writes among those of its key.
struct Counted {
    commit: Commit,
    versions: Vec<(String, u64)>,
}

pub(crate) struct Judge {
    /// The primary of the last `Lead`.
    pub(crate) leader: usize,
    term: Option<Term>,
    color: String,
    /// Of all records.
    state: State,
    places: u64,
    intents: BTreeMap<CallId, BTreeSet<Key>>,
    commits: BTreeMap<CallId, Counted>,
    /// What each key has had from the beginning, and since when.
    values: BTreeMap<Key, Vec<(Time, Option<Value>)>>,
    once_lifetime: Time,
}

const BEGINNING: [(Time, Option<Value>); 1] = [(0, None)];

impl Judge {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            leader: 0,
            term: None,
            color: config.first_home.color.clone(),
            state: State::new(config.first_home.clone(), config.commit_bytes),
            places: 0,
            intents: BTreeMap::new(),
            commits: BTreeMap::new(),
            values: BTreeMap::new(),
            once_lifetime: config.once_lifetime.as_millis() as Time,
        }
    }

    /// The values as of the last record.
    pub(crate) fn data(&self) -> &Data {
        self.state.data()
    }

    /// Whether an open intent may write the key.
    pub(crate) fn is_held(&self, key: &Key) -> bool {
        self.intents.values().any(|held| held.contains(key))
    }

    pub(crate) fn has_no_intents(&self) -> bool {
        self.intents.is_empty()
    }

    pub(crate) fn appended(&mut self, now: Time, color: &str, record: Record) -> Checked {
        if let Body::Lead(address) = &record.body {
            (self.term, self.leader) = (Some(record.term), address.parse().unwrap_or_default());
        }
        if color != self.color || self.term != Some(record.term) {
            return Err(format!("N7: one who does not lead has appended {record:?} to {color}"));
        }
        self.places += 1;
        if record.place.0 != self.places {
            return Err(format!("N1: record {} gives a version a second time: {record:?}", self.places));
        }
        match &record.body {
            Body::Intent(intent) => {
                let id = intent.exec.id;
                if self.commits.contains_key(&id) || self.intents.contains_key(&id) {
                    return Err(format!("N2: {id:?} has an intent behind another of its records"));
                }
                self.are_free(id, intent.keys.iter().chain(intent.reads.keys()))?;
                self.intents.insert(id, intent.keys.clone());
            }
            Body::Commit(commit) => self.committed(now, commit)?,
            Body::Moved(to) => (self.color, self.term) = (to.color.clone(), None),
            Body::Lead(_) | Body::Beat | Body::Checkpoint(_) => {}
        }
        self.state.apply(Number(0), record, 0);
        Ok(())
    }

    fn are_free<'a>(&self, id: CallId, mut keys: impl Iterator<Item = &'a Key>) -> Checked {
        let held = keys.find(|key| self.is_held(key));
        held.map_or(Ok(()), |key| Err(format!("N4: {id:?} uses {key}, which an intent holds")))
    }

    fn committed(&mut self, now: Time, commit: &Commit) -> Checked {
        let id = commit.exec.id;
        if self.commits.contains_key(&id) {
            return Err(format!("N2: {id:?} has two commits"));
        }
        self.intents.remove(&id);
        self.are_free(id, commit.writes.keys())?;
        let mut versions = Vec::new();
        for (key, value) in &commit.writes {
            let values = self.values.entry(key.clone()).or_insert_with(|| BEGINNING.to_vec());
            versions.push((key.to_string(), values.len() as u64));
            values.push((now, value.clone()));
        }
        self.commits.insert(id, Counted { commit: commit.clone(), versions });
        Ok(())
    }

    pub(crate) fn loaded(&self, state: &State) -> Checked {
        if (state.place(), state.data()) == (self.state.place(), self.state.data()) {
            return Ok(());
        }
        Err(format!("N3: a primary that starts has {:?}, and the records say {:?}", state.data(), self.state.data()))
    }

    /// Whether all that users were told, and all that was written, can have happened one call at a time.
    pub(crate) fn check(&self, calls: &[UserCall]) -> Checked {
        let mut history = Vec::new();
        for (id, call) in (0..).map(CallId).zip(calls) {
            history.extend(self.counted(id, call)?);
        }
        self.check_retries(calls)?;
        for (id, own) in self.commits.range(CallId(calls.len() as u128)..) {
            let writes = own.versions.clone();
            history.push(Call { name: format!("{id:?}"), called: 0, returned: None, reads: Vec::new(), writes });
        }
        calls::check(&history).map_err(|why| format!("N1: {why}"))
    }

    /// Of the calls with one idempotency key, one counts as long as its reply must be kept.
    pub(crate) fn has_no_replies(&self) -> bool {
        !self.state.data().above(Bound::Unbounded).any(|(key, _)| key.starts_with("~once/"))
    }

    fn check_retries(&self, calls: &[UserCall]) -> Checked {
        let mut last = BTreeMap::new();
        for (id, call) in (0..).map(CallId).zip(calls) {
            let (Some(once), Some(counted)) = (&call.input.once, self.commits.get(&id)) else { continue };
            if let Some((_, version)) = counted.versions.iter().find(|(key, _)| **key == **once) {
                last.insert((once, *version as usize), call.called);
            }
        }
        for ((once, version), called) in last {
            let next = self.values.get(once).and_then(|values| values.get(version + 1));
            if next.is_some_and(|(time, value)| value.is_some() || *time < called + self.once_lifetime) {
                return Err(format!("N2: the reply in {once} is replaced, or deleted early"));
            }
        }
        Ok(())
    }

    /// What a call has read and written, if it counted.
    fn counted(&self, id: CallId, call: &UserCall) -> Checked<Option<Call>> {
        let (counted, none) = (self.commits.get(&id), Writes::new());
        let writes = counted.map_or(&none, |counted| &counted.commit.writes);
        let logged = counted.and_then(|counted| counted.commit.reply.as_ref());
        let (returned, reply, is_edges) = match &call.end {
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
        let runs = if is_edges { call.edge_run.as_slice() } else { &call.primary_runs };
        let fits = |run: &&Outcome| run.writes == *writes && reply.is_none_or(|reply| run.reply() == Some(reply));
        let runs: Vec<_> = runs.iter().filter(fits).collect();
        let is_refusal = |reply: &Reply| matches!(reply.status, 503 | 507) && writes.is_empty();
        if (runs.is_empty() && !reply.is_some_and(is_refusal)) || logged.is_some_and(|logged| Some(logged) != reply) {
            return Err(format!("N3: {id:?} came to {reply:?}, and the log has {writes:?} with {logged:?}"));
        }
        let mut reads = Vec::new();
        // Any of these runs may be the one that counted.
        for (key, read) in runs.first().iter().flat_map(|run| &run.reads) {
            if runs.iter().all(|run| run.reads.get(key).is_some_and(|other| other.value == read.value)) {
                let version = self.version(key, &read.value, call.called, returned);
                let version = version.map_err(|why| format!("N1: {id:?} read {:?} in {key}, {why}", read.value))?;
                reads.extend(version.map(|version| (key.to_string(), version)));
            }
        }
        let writes = counted.map(|counted| counted.versions.clone()).unwrap_or_default();
        Ok(Some(Call { name: format!("{id:?}"), called: call.called, returned, reads, writes }))
    }

    /// The count of the write that a call has read; `None` if the key had that value twice during the call.
    fn version(&self, key: &Key, value: &Option<Value>, called: Time, returned: Option<Time>) -> Checked<Option<u64>> {
        let values = self.values.get(key).map_or(&BEGINNING[..], |values| values);
        let mut fitting = (0..values.len()).filter(|at| {
            values[*at].1 == *value
                && returned.is_none_or(|returned| values[*at].0 <= returned)
                && values.get(at + 1).is_none_or(|(replaced, _)| *replaced >= called)
        });
        let first = fitting.next().ok_or("which the log did not have during the call")?;
        Ok(fitting.next().is_none().then_some(first as u64))
    }
}
