//! An edge's part in the calls of one domain.
//!
//! Its owner [begins](Edge::begin) a call and runs the function on [the cache](Edge::cached), tells of the run's
//! [`will_write`](Edge::declared) and [end](Edge::ended), of [answers](Edge::received) and of [time](Edge::tick), and carries out the
//! [outputs](Edge::outputs). Times are of any clock that does not go back.

mod cache;

use std::collections::BTreeMap;
use std::time::Duration;

use self::cache::Cache;
use crate::call::{CallId, Exec, Input, Reply};
use crate::data::{Key, Keys, Place, Versioned, Versions};
use crate::message::{Answer, Call, Lineage, Request, Then, Verdict};
use crate::record::Term;
use crate::run::Outcome;
use crate::system::ONCE;

/// An edge's bounds for one domain.
#[derive(Debug, Clone)]
pub struct Config {
    /// The size of the cache.
    pub cache_bytes: usize,
    /// Calls under way.
    pub calls: usize,
    /// How long a call waits for a leader before it is sent.
    pub leader_timeout: Duration,
    /// How long a call takes at most.
    pub call_timeout: Duration,
}

impl Default for Config {
    fn default() -> Self {
        let (leader_timeout, call_timeout) = (Duration::from_secs(5), Duration::from_secs(30));
        Self { cache_bytes: 1 << 30, calls: 1024, leader_timeout, call_timeout }
    }
}

/// What an edge wants done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send this to the leader.
    Send(Request),
    /// Tell the user, and stop the call's run if that goes on.
    End(CallId, End),
}

/// How a call ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// The edge's run counts.
    Valid(Reply),
    /// The primary's run counts.
    Ran(Reply),
    /// Nothing was written: too many calls are under way.
    Busy,
    /// Nothing was written: no leader was reached.
    NoLeader,
    /// It may have happened, or may still.
    Unknown,
}

#[derive(Debug)]
struct Pending {
    input: Input,
    since: Duration,
    /// What the leader is asked, once the run has come that far.
    question: Option<(Versions, Then)>,
    /// The name and the last copy, once one was sent.
    sent: Option<(Exec, u32)>,
    /// The version of the run's writes, once it is known to count.
    valid: Option<Place>,
    outcome: Option<Outcome>,
}

impl Pending {
    fn has_intent(&self) -> bool {
        matches!(&self.question, Some((_, Then::Keys(keys))) if !keys.is_empty())
    }

    /// The next copy of what has no answer yet.
    fn request(&mut self, id: CallId, place: Place) -> Option<Request> {
        let (reads, then) = self.question.clone()?;
        // A valid call needs the leader again only if its run fails.
        if self.valid.is_some() && self.outcome.is_none() {
            return None;
        }
        let (exec, copy) = self.sent.map_or((Exec { place, id }, 1), |(exec, copy)| (exec, copy + 1));
        self.sent = Some((exec, copy));
        Some(match self.valid {
            Some(_) => Request::Finish { exec, copy },
            None => Request::Call(Call { exec, copy, input: self.input.clone(), reads, then }),
        })
    }
}

/// See the [module](self).
#[derive(Debug)]
pub struct Edge {
    config: Config,
    cache: Cache,
    calls: BTreeMap<CallId, Pending>,
    /// The last leader's term.
    term: Option<Term>,
    /// The last place that it has told of.
    place: Place,
    is_connected: bool,
    outputs: Vec<Output>,
}

impl Edge {
    /// One with an empty cache and no leader.
    #[must_use]
    pub fn new(config: Config) -> Self {
        let mut cache = Cache::default();
        cache.resize(config.cache_bytes);
        let (calls, outputs) = (BTreeMap::new(), Vec::new());
        Self { config, cache, calls, term: None, place: Place::default(), is_connected: false, outputs }
    }

    /// What is to be done, in order.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Whether a leader has welcomed it.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// About what the cache takes in memory.
    #[must_use]
    pub fn cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// Gives the cache another size.
    pub fn resize_cache(&mut self, bytes: usize) {
        self.cache.resize(bytes);
    }

    /// What a run reads. A reply that is not cached is taken as absent, since most requests are no retries.
    pub fn cached(&mut self, key: &Key) -> Option<Versioned> {
        self.cache.get(key).or_else(|| key.starts_with(ONCE).then(Versioned::default))
    }

    /// A call has come. Returns whether to run it; else it has ended.
    pub fn begin(&mut self, now: Duration, id: CallId, input: Input) -> bool {
        let has_room = self.calls.len() < self.config.calls;
        if has_room {
            self.calls
                .insert(id, Pending { input, since: now, question: None, sent: None, valid: None, outcome: None });
        } else {
            self.outputs.push(Output::End(id, End::Busy));
        }
        has_room
    }

    /// A call's run has said what it reads and may write. Returns whether the run is still of use.
    pub fn declared(&mut self, id: CallId, reads: &Versions, keys: &Keys) -> bool {
        let Some(call) = self.calls.get_mut(&id) else { return false };
        call.question = Some((reads.clone(), Then::Keys(keys.clone())));
        self.send(id);
        true
    }

    /// A call's run has ended.
    pub fn ended(&mut self, id: CallId, outcome: Outcome) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let is_asked = call.question.is_some();
        call.question.get_or_insert_with(|| {
            let values = outcome.reply().map(|_| Then::Values(outcome.writes.clone()));
            (outcome.versions(), values.unwrap_or_else(|| Then::Unknown(outcome.keys.clone())))
        });
        call.outcome = Some(outcome);
        if is_asked { self.conclude(id) } else { self.send(id) }
    }

    /// The leader has said something.
    pub fn received(&mut self, answer: Answer) {
        match answer {
            Answer::Welcome(lineage) => self.welcomed(&lineage),
            Answer::Alive(place) => self.place = self.place.max(place),
            Answer::Differs(_) => self.cache.clear(),
            Answer::Written(place, values) => {
                self.place = self.place.max(place);
                values.into_iter().for_each(|(key, held)| self.cache.refresh(&key, held));
            }
            Answer::Verdict { exec, copy, place, verdict } => {
                self.place = self.place.max(place);
                self.judged(exec, copy, verdict);
            }
        }
    }

    /// The connection has ended.
    pub fn disconnected(&mut self) {
        self.is_connected = false;
    }

    /// Ends the calls that have waited too long.
    pub fn tick(&mut self, now: Duration) {
        let Config { leader_timeout, call_timeout, .. } = self.config;
        let is_connected = self.is_connected;
        self.end_if(|call| {
            let waits_for_leader = call.sent.is_none() && !is_connected;
            now.saturating_sub(call.since) >= if waits_for_leader { leader_timeout } else { call_timeout }
        });
    }

    fn end_if(&mut self, is_over: impl Fn(&Pending) -> bool) {
        let unsent = if self.is_connected { End::Busy } else { End::NoLeader };
        for (id, call) in self.calls.extract_if(.., |_, call| is_over(call)) {
            self.outputs.push(Output::End(id, if call.sent.is_some() { End::Unknown } else { unsent.clone() }));
        }
    }

    fn welcomed(&mut self, lineage: &Lineage) {
        if self.term.is_some_and(|term| !lineage.has(term, self.place)) {
            // The versions that were heard of may name other values in this log.
            self.cache.clear();
            self.end_if(|_| true);
        }
        (self.term, self.place) = (lineage.terms.last().map(|(term, _)| *term), lineage.place);
        self.is_connected = true;
        let mut waiting: Vec<_> = self.calls.iter().map(|(id, call)| (call.since, *id)).collect();
        waiting.sort_unstable();
        waiting.into_iter().for_each(|(_, id)| self.send(id));
    }

    fn send(&mut self, id: CallId) {
        let call = self.calls.get_mut(&id).filter(|_| self.is_connected);
        self.outputs.extend(call.and_then(|call| call.request(id, self.place)).map(Output::Send));
    }

    fn judged(&mut self, exec: Exec, copy: u32, verdict: Verdict) {
        let id = exec.id;
        // What an older copy came to may not be in the log, and then the newest one can still write.
        let Some(call) = self.calls.get_mut(&id).filter(|call| call.sent == Some((exec, copy))) else { return };
        match verdict {
            Verdict::Valid(version) => {
                call.valid = Some(version);
                self.conclude(id);
            }
            Verdict::Ran { reply, fresh } => {
                fresh.into_iter().for_each(|(key, held)| self.cache.put(key, held));
                self.end(id, End::Ran(reply));
            }
            // An earlier copy may count.
            Verdict::Busy | Verdict::Old if copy > 1 => self.end(id, End::Unknown),
            Verdict::Busy => self.end(id, End::Busy),
            Verdict::Old => {
                call.sent = None;
                self.send(id);
            }
        }
    }

    /// Answers the user once the run has ended and is known to count.
    fn conclude(&mut self, id: CallId) {
        let Some(call) = self.calls.get(&id) else { return };
        let (Some(version), Some(outcome), Some((exec, _))) = (call.valid, &call.outcome, call.sent) else { return };
        // The primary has more fuel and stack, and may get through.
        if call.has_intent() && outcome.end.is_err() {
            return self.send(id);
        }
        for (key, value) in &outcome.writes {
            // The primary may have finished the intent, and pushed a later write.
            if self.cache.version(key) <= Some(version) {
                self.cache.put(key.clone(), Versioned::written(value.clone(), version));
            }
        }
        if call.has_intent() && self.is_connected {
            self.outputs.push(Output::Send(Request::Done { exec, writes: outcome.writes.clone() }));
        }
        self.end(id, outcome.reply().cloned().map_or(End::Busy, End::Valid));
    }

    fn end(&mut self, id: CallId, end: End) {
        self.calls.remove(&id);
        self.outputs.push(Output::End(id, end));
    }
}
