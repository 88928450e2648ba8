//! Plants bugs of the cores from outside: it changes their messages, their runs and their operations on the log so that
//! they act like the naive version.

mod log;

use std::collections::{BTreeMap, BTreeSet};

use flexlog_edge::admin::AdminCall;
use flexlog_edge::alarm::Alarm;
use flexlog_edge::edge::End;
use flexlog_edge::http::HttpRequest;
use flexlog_edge::listing::{self, Scan};
use flexlog_edge::message::{Answer, Call, Request, Then, Verdict};
use flexlog_edge::primary::{Config, Connection, Event, Job};
use flexlog_edge::record::{Number, to_bytes};
use flexlog_edge::run::{Outcome, Source};
use flexlog_edge::system::CODE;
use flexlog_edge::{CallId, Data, Edge, Exec, Input, Key, Keys, Place, Value, Versioned, Versions, Writes, alarm};

pub(crate) use self::log::LogInjector;
use crate::world::World;
use crate::{Bug, Planted};

/// A call whose id has this place is never taken for one that may be forgotten.
const LAST_PLACE: Place = Place(u64::MAX);

/// The planted bug, and the state that planting it needs.
#[derive(Default)]
pub(crate) struct Injector {
    pub(crate) planted: Option<Planted>,
    /// The calls that one incarnation of a primary has received and not answered.
    waiting: BTreeSet<(usize, u64, CallId)>,
    /// Calls as their edges sent them, by connection, so that a verdict can be given their id again.
    originals: BTreeMap<(u64, CallId), Call>,
    /// The calls of which a later copy was refused.
    refused: BTreeSet<CallId>,
    /// For each record of each color, a heartbeat record with the same term and place.
    heartbeats: BTreeMap<String, BTreeMap<Number, Value>>,
}

/// A run's source, with some of its answers replaced.
pub(crate) struct InjectedSource<S> {
    source: S,
    /// This key seems to have no value.
    hidden: Option<Key>,
    /// All keys under `~once/` except this one seem to have no value.
    only_reply: Option<Key>,
    /// Users' keys are read from this data, expired or not.
    unexpired: Option<Data>,
    /// This module seems to be deployed.
    code: Option<Versioned>,
}

impl<S> InjectedSource<S> {
    pub(crate) fn tamper_with_expiry(&mut self, planted: Option<Planted>, data: Data, is_finish: bool) {
        self.unexpired = (planted == Some(Planted::ExpiredRead) && !is_finish).then_some(data);
    }
}

impl<S: Source> Source for InjectedSource<S> {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        let read = self.source.get(key)?;
        let is_index = key.starts_with("~once/") && self.only_reply.as_ref().is_some_and(|reply| reply != key);
        Some(match (&self.code, &self.unexpired) {
            (Some(code), _) if **key == *CODE => code.clone(),
            (_, Some(data)) if !key.starts_with('~') => data.get(key),
            _ if is_index || self.hidden.as_ref() == Some(key) => Versioned { value: None, ..read },
            _ => read,
        })
    }

    fn declare(&mut self, reads: &Versions, keys: &Keys) -> bool {
        self.source.declare(reads, keys)
    }

    fn finishes_intent(&self) -> bool {
        self.source.finishes_intent()
    }
}

impl Injector {
    pub(crate) fn bug(&self) -> Option<Bug> {
        self.planted.and_then(Planted::core)
    }

    pub(crate) fn has(&self, planted: Planted) -> bool {
        self.planted == Some(planted)
    }

    fn is(&self, bug: Bug) -> bool {
        self.has(bug.into())
    }

    /// Changes a run of the primary, for the checker too.
    pub(crate) fn tamper_with_run(&self, input: &Input, outcome: &mut Outcome) {
        if self.has(Planted::StaleAlarmRetry) && matches!(AdminCall::of(input), Some(AdminCall::RetryAlarms(_))) {
            for (key, read) in &outcome.reads {
                if let Some(Alarm { function, time, payload, .. }) = read.value.as_deref().and_then(Alarm::decode) {
                    outcome.keys.insert(key.clone());
                    outcome.writes.insert(key.clone(), Some(to_bytes(&Alarm::new(function, time, payload)).into()));
                }
            }
        }
        if self.has(Planted::AlarmTwice) {
            outcome.writes.retain(|key, value| value.is_some() || Some(key) != alarm::fired_by(input));
        }
    }

    /// [`Bug::FullDomain`]: the primary does not know the limit, which is applied to the writes of its intents instead.
    pub(crate) fn tamper_with_config(&self, config: Config) -> Config {
        if self.is(Bug::FullDomain) { Config { domain_bytes: u64::MAX, ..config } } else { config }
    }

    /// `current` is the domain's newest data, for a run that finishes an intent.
    pub(crate) fn source<S>(&self, source: S, input: &Input, current: Option<&Data>) -> InjectedSource<S> {
        let hidden = input.once.clone().filter(|_| self.is(Bug::RetryRunsAgain));
        let code = current.filter(|_| self.is(Bug::NewCode)).map(|data| data.get(CODE));
        let only_reply = input.once.clone().filter(|_| self.has(Planted::ReencodedRetry));
        InjectedSource { source, hidden, only_reply, unexpired: None, code }
    }

    /// Called before an edge learns that its run has ended.
    pub(crate) fn before_run_ends(&self, edge: &mut Edge, outcome: &Outcome) {
        if self.is(Bug::GuessedVersion) {
            let guesses = outcome.writes.iter().filter_map(|(key, value)| {
                let version = Place(outcome.reads.get(key)?.version.0 + 1);
                Some((key.clone(), Versioned::written(value.clone(), version)))
            });
            edge.received(Answer::Written(Place::default(), guesses.collect()));
        }
    }

    /// The answer that an edge gets instead of this one.
    pub(crate) fn tamper_with_received_answer(&mut self, edge: &mut Edge, mut answer: Answer) -> Answer {
        match (self.bug(), &mut answer) {
            (Some(Bug::NeverHealed), Answer::Verdict { verdict: Verdict::Ran { fresh, .. }, .. }) => {
                fresh.retain(|(key, new)| edge.cached(key).is_none_or(|cached| cached.version <= new.version));
            }
            (Some(Bug::RefusedTwice), Answer::Verdict { exec, copy: 2.., verdict: Verdict::Busy, .. }) => {
                self.refused.insert(exec.id);
            }
            _ => {}
        }
        answer
    }

    /// The answer that a user gets instead of this.
    pub(crate) fn tamper_with_end(&self, id: CallId, end: End) -> End {
        if end == End::Unknown && self.refused.contains(&id) { End::Busy } else { end }
    }
}

impl World {
    /// The event that a primary gets from a connection instead of this one.
    pub(crate) fn tamper_with_event(&mut self, at: usize, mut event: Event) -> Event {
        if let Event::Request(_, Request::Call(call)) = &mut event {
            self.tamper_with_ranges(call);
        }
        match (self.injector.bug(), &mut event) {
            (Some(bug), Event::Request(connection, Request::Call(call))) => {
                let id = call.exec.id;
                let is_waiting = !self.injector.waiting.insert((at, self.primaries[at].incarnation, id));
                match bug {
                    Bug::TwiceInList if is_waiting => call.exec.place = Place(u64::MAX - u64::from(call.copy)),
                    Bug::LateCopy if !is_waiting => {
                        self.injector.originals.insert((connection.0, id), call.clone());
                        call.copy = 1;
                    }
                    Bug::ForgottenName => _ = self.injector.originals.insert((connection.0, id), call.clone()),
                    _ => {}
                }
            }
            (Some(Bug::FullDomain), Event::Request(_, Request::Done { writes, .. })) => self.drop_if_full(writes),
            _ => {}
        }
        event
    }

    fn tamper_with_ranges(&self, call: &mut Call) {
        let is_range = |key: &Key| Scan::from_key(key).is_some();
        match (self.injector.planted, &call.then) {
            (Some(Planted::Phantom), Then::Values(_)) => {
                let reads = self.calls[call.exec.id.0 as usize].edge_run.iter().flat_map(|run| &run.reads);
                let pages = reads.filter(|(key, _)| is_range(key));
                let listed = pages.filter_map(|(_, page)| listing::decode_page(page.value.as_ref()?)).flatten();
                call.reads.retain(|key, _| !is_range(key));
                // A key that the run has also read by itself must stay as it was read.
                for (key, entry) in listed {
                    call.reads.entry(key).or_insert(entry.version);
                }
            }
            // A version that is never current makes the primary run the call, without a claim on the range.
            (Some(Planted::UnlockedRange), _) if call.reads.keys().any(is_range) => {
                call.reads.retain(|key, _| !is_range(key));
                call.reads.insert(CODE.into(), LAST_PLACE);
            }
            _ => {}
        }
    }

    /// The answer that a primary sends instead of this one, if any.
    pub(crate) fn tamper_with_sent_answer(&mut self, at: usize, to: Connection, mut answer: Answer) -> Option<Answer> {
        let Answer::Verdict { exec, copy, verdict, .. } = &mut answer else { return Some(answer) };
        let incarnation = self.primaries[at].incarnation;
        self.injector.waiting.remove(&(at, incarnation, exec.id));
        let Some(original) = self.injector.originals.remove(&(to.0, exec.id)) else { return Some(answer) };
        if self.injector.is(Bug::ForgottenName) && *verdict == Verdict::Old {
            let call = Call { exec: Exec { place: LAST_PLACE, ..original.exec }, ..original.clone() };
            self.injector.originals.insert((to.0, exec.id), original);
            self.after(0, move |world| world.send_event(at, incarnation, Event::Request(to, Request::Call(call))));
            return None;
        }
        *exec = original.exec;
        *copy = original.copy.max(*copy);
        Some(answer)
    }

    /// The job that a primary's host runs instead of this one.
    pub(crate) fn tamper_with_job(&self, mut job: Job) -> Job {
        if self.injector.has(Planted::LocalRandom) && job.is_finish {
            let random = HttpRequest::parse(&job.input.bytes).and_then(|request| request.random);
            let length = job.input.bytes.len() - random.map_or(0, |bits| bits.len());
            job.input.bytes = Value::from(&job.input.bytes[..length]);
        }
        match self.injector.bug() {
            Some(Bug::MovedInput) if job.is_finish => job.snapshot.data = self.checker.data().clone(),
            Some(Bug::SlowFinish) => job.is_finish = false,
            _ => {}
        }
        job
    }

    /// The outcome that a primary learns of its run instead of this one.
    pub(crate) fn tamper_with_outcome(&self, mut outcome: Outcome, is_finish: bool) -> Outcome {
        if self.injector.has(Planted::UnlockedRange) && !is_finish {
            outcome.reads.retain(|key, _| Scan::from_key(key).is_none() || !self.checker.is_held(key));
        }
        match self.injector.bug() {
            Some(Bug::WriteSkew) if !is_finish => outcome.reads.retain(|key, _| !self.checker.is_held(key)),
            Some(Bug::FullDomain) if is_finish => self.drop_if_full(&mut outcome.writes),
            _ => {}
        }
        outcome
    }

    fn drop_if_full(&self, writes: &mut Writes) {
        if self.checker.data().bytes() >= self.setup.primary.domain_bytes && writes.values().any(Option::is_some) {
            writes.clear();
        }
    }
}
