//! An edge's part in the calls of one domain.
//!
//! The driver [begins](Edge::begin) a call and runs the function on [the cache](Edge::cached). It reports the run's
//! [`will_write`](Edge::declared) and [end](Edge::ended), the leader's [answers](Edge::received) and the
//! [time](Edge::tick), and carries out the [outputs](Edge::outputs). Times are those of any monotonic clock.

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

/// An edge's limits for one domain.
#[derive(Debug, Clone)]
pub struct Config {
    /// The capacity of the cache, in bytes.
    pub cache_bytes: usize,
    /// The maximum number of calls in flight.
    pub calls: usize,
    /// How long a call waits for a leader before it is sent.
    pub leader_timeout: Duration,
    /// The timeout of a whole call.
    pub call_timeout: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cache_bytes: 1 << 30,
            calls: 1024,
            leader_timeout: Duration::from_secs(5),
            call_timeout: Duration::from_secs(30),
        }
    }
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send this request to the leader.
    Send(Request),
    /// Answer the user, and stop the call's run if it has not ended.
    End(CallId, End),
}

/// The outcome of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// The edge's run has committed.
    Valid(Reply),
    /// The primary's run has committed.
    Ran(Reply),
    /// Nothing was written: too many calls are in flight.
    Busy,
    /// Nothing was written: no leader was reached.
    NoLeader,
    /// The call may have committed, or may still commit.
    Unknown,
}

#[derive(Debug)]
struct Pending {
    input: Input,
    since: Duration,
    /// The validation request for the leader, once the run has produced it.
    validation: Option<(Versions, Then)>,
    /// The call's id and the number of its last copy, once one was sent.
    sent: Option<(Exec, u32)>,
    /// The version of the run's writes, once it is known to commit.
    valid: Option<Place>,
    outcome: Option<Outcome>,
}

impl Pending {
    fn has_intent(&self) -> bool {
        matches!(&self.validation, Some((_, Then::Keys(keys))) if !keys.is_empty())
    }

    /// The next copy of the unanswered request.
    fn request(&mut self, id: CallId, place: Place) -> Option<Request> {
        let (reads, then) = self.validation.clone()?;
        // A valid call needs the leader again only if its run fails.
        if self.valid.is_some() && self.outcome.is_none() {
            return None;
        }
        let (exec, copy) = self.sent.map_or((Exec { place, id }, 1), |(exec, copy)| (exec, copy + 1));
        self.sent = Some((exec, copy));
        if self.valid.is_some() {
            return Some(Request::Finish { exec, copy });
        }
        Some(Request::Call(Call { exec, copy, input: self.input.clone(), reads, then }))
    }
}

/// An edge's state machine for one domain: its cache and its calls in flight.
#[derive(Debug)]
pub struct Edge {
    config: Config,
    cache: Cache,
    calls: BTreeMap<CallId, Pending>,
    /// The last leader's term.
    term: Option<Term>,
    /// The highest place that a leader has reported.
    place: Place,
    is_connected: bool,
    /// The calls that were refused as `Old`, and are resent at the leader's next heartbeat.
    refused: Vec<CallId>,
    outputs: Vec<Output>,
}

impl Edge {
    /// An edge with an empty cache and no leader.
    #[must_use]
    pub fn new(config: Config) -> Self {
        let mut cache = Cache::default();
        cache.resize(config.cache_bytes);
        Self {
            config,
            cache,
            calls: BTreeMap::new(),
            term: None,
            place: Place::default(),
            is_connected: false,
            refused: Vec::new(),
            outputs: Vec::new(),
        }
    }

    /// Removes and returns the pending outputs, in order.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Whether a leader has accepted this edge's connection.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// The cache's approximate size in memory.
    #[must_use]
    pub fn cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// Changes the size of the cache.
    pub fn resize_cache(&mut self, bytes: usize) {
        self.cache.resize(bytes);
    }

    /// Looks up a key for a run. A reply that is not cached is treated as absent, since most requests are not retries.
    pub fn cached(&mut self, key: &Key) -> Option<Versioned> {
        self.cache.get(key).or_else(|| key.starts_with(ONCE).then(Versioned::default))
    }

    /// A call has arrived. Returns whether to run it; otherwise it has ended.
    pub fn begin(&mut self, now: Duration, id: CallId, input: Input) -> bool {
        let has_space = self.calls.len() < self.config.calls;
        if has_space {
            self.calls
                .insert(id, Pending { input, since: now, validation: None, sent: None, valid: None, outcome: None });
        } else {
            self.outputs.push(Output::End(id, End::Busy));
        }
        has_space
    }

    /// A call's run has declared what it reads and may write. Returns whether the run is still needed.
    pub fn declared(&mut self, id: CallId, reads: &Versions, keys: &Keys) -> bool {
        let Some(call) = self.calls.get_mut(&id) else { return false };
        call.validation = Some((reads.clone(), Then::Keys(keys.clone())));
        self.send(id);
        true
    }

    /// A call's run has ended.
    pub fn ended(&mut self, id: CallId, outcome: Outcome) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let is_validation_started = call.validation.is_some();
        call.validation.get_or_insert_with(|| {
            let values = outcome.reply().map(|_| Then::Values(outcome.writes.clone()));
            (outcome.versions(), values.unwrap_or_else(|| Then::Unknown(outcome.keys.clone())))
        });
        call.outcome = Some(outcome);
        if is_validation_started { self.try_complete(id) } else { self.send(id) }
    }

    /// A message of the leader has arrived.
    pub fn received(&mut self, answer: Answer) {
        match answer {
            Answer::Welcome(lineage) => self.on_welcome(&lineage),
            Answer::Alive(place) => {
                self.place = self.place.max(place);
                std::mem::take(&mut self.refused).into_iter().for_each(|id| self.send(id));
            }
            Answer::Differs(_) => self.cache.clear(),
            Answer::Written(place, values) => {
                self.place = self.place.max(place);
                values.into_iter().for_each(|(key, entry)| self.cache.refresh(key, entry));
            }
            Answer::Verdict { exec, copy, place, verdict } => {
                self.place = self.place.max(place);
                self.on_verdict(exec, copy, verdict);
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

    /// Ends a call whose user no longer waits for it, so that it is not sent again. An earlier copy may still commit.
    pub fn abandon(&mut self, id: CallId) {
        if self.calls.contains_key(&id) {
            self.end(id, End::Unknown);
        }
    }

    fn end_if(&mut self, should_end: impl Fn(&Pending) -> bool) {
        let unsent = if self.is_connected { End::Busy } else { End::NoLeader };
        for (id, call) in self.calls.extract_if(.., |_, call| should_end(call)) {
            self.outputs.push(Output::End(id, if call.sent.is_some() { End::Unknown } else { unsent.clone() }));
        }
    }

    fn on_welcome(&mut self, lineage: &Lineage) {
        if self.term.is_some_and(|term| !lineage.has(term, self.place)) {
            // The known versions may name other values in this log.
            self.cache.clear();
            self.end_if(|_| true);
        }
        self.term = lineage.terms.last().map(|(term, _)| *term);
        self.place = lineage.place;
        self.refused.clear();
        self.is_connected = true;
        let mut waiting: Vec<_> = self.calls.iter().map(|(id, call)| (call.since, *id)).collect();
        waiting.sort_unstable();
        waiting.into_iter().for_each(|(_, id)| self.send(id));
    }

    fn send(&mut self, id: CallId) {
        let call = self.calls.get_mut(&id).filter(|_| self.is_connected);
        self.outputs.extend(call.and_then(|call| call.request(id, self.place)).map(Output::Send));
    }

    fn on_verdict(&mut self, exec: Exec, copy: u32, verdict: Verdict) {
        let id = exec.id;
        // The result of an older copy may not be in the log, and then the newest one can still write.
        let Some(call) = self.calls.get_mut(&id).filter(|call| call.sent == Some((exec, copy))) else { return };
        match verdict {
            Verdict::Valid(version) => {
                call.valid = Some(version);
                self.try_complete(id);
            }
            Verdict::Ran { reply, fresh } => {
                fresh.into_iter().for_each(|(key, entry)| self.cache.put(key, entry));
                self.end(id, End::Ran(reply));
            }
            // An earlier copy may commit.
            Verdict::Busy | Verdict::Old if copy > 1 => self.end(id, End::Unknown),
            Verdict::Busy => self.end(id, End::Busy),
            Verdict::Old => {
                // A leader that cannot reach the log sends no heartbeat. The call then stays unsent, and so cannot
                // commit.
                call.sent = None;
                self.refused.push(id);
            }
        }
    }

    /// Answers the user once the run has ended and is known to commit.
    fn try_complete(&mut self, id: CallId) {
        let Some(call) = self.calls.get(&id) else { return };
        let (Some(version), Some(outcome), Some((exec, _))) = (call.valid, &call.outcome, call.sent) else { return };
        // The primary has more fuel and stack, and may succeed.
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
