//! A call from its arrival to its verdict.

use std::time::Duration;

use flexlog_planted::planted_bug;
use imbl::OrdSet;

use super::{Leader, ReadVerdict, Requester, Unproven};
use crate::admin::AdminCall;
use crate::call::{Exec, Input, Reply};
use crate::data::{Key, Place, Versions, Writes};
use crate::deployment;
use crate::listing::Scan;
use crate::message::{Call, Then, Verdict};
use crate::primary::host::{Connection, Notice, RunId};
use crate::primary::locks::Claim;
use crate::record::{Body, Commit, Intent};
use crate::reserved::{DATE, IMPORT, lock_key};
use crate::run::{Outcome, Snapshot, Stop};
use crate::view::View;

/// The number of runs after which a call claims all keys, so that the next one commits.
const MAX_RUNS: u32 = 4;

/// A call in the queue.
#[derive(Debug)]
pub(super) struct Entry {
    /// `None` for an internal call.
    pub(super) requester: Option<Requester>,
    input: Input,
    /// The versions that the edge has read, and its run's effect if they are current.
    reads: Versions,
    then: Then,
    /// The last run of the primary.
    outcome: Option<Outcome>,
    runs: u32,
    /// The run in progress, and the keys that others held at its snapshot.
    running: Option<(RunId, OrdSet<Key>)>,
    claim: Claim,
    since: Duration,
    /// The sequence number of the first log request after the call's arrival.
    proof: u64,
    /// The number of expiry marks that must be in the log before the call is answered.
    marks: u64,
    pub(super) bytes: usize,
}

impl Entry {
    fn verdict(&self, version: Place, view: View<'_>) -> Verdict {
        let Some((outcome, reply)) = self.outcome.as_ref().and_then(|outcome| Some((outcome, outcome.reply()?))) else {
            return Verdict::Valid(version);
        };
        let fresh = if self.input.is_system() { Vec::new() } else { outcome.fresh(&self.reads, view) };
        Verdict::Ran { reply: reply.clone(), fresh }
    }
}

/// Whether a read, of a key or of a range, includes one of the locked keys.
fn reads_locked(read: &str, locked: &OrdSet<Key>) -> bool {
    match Scan::from_key(read) {
        Some(scan) => scan.walk(|interval| locked.range::<_, str>(interval)).next().is_some(),
        None => locked.contains(lock_key(read)),
    }
}

impl Leader<'_> {
    pub(super) fn on_call(&mut self, from: Option<Connection>, call: Call) {
        let exec = call.exec;
        let requester = from.map(|connection| Requester { connection, copy: call.copy });
        if let Some(entry) = self.calls.get_mut(&exec) {
            if entry.requester.is_none_or(|known| known.copy < call.copy) {
                entry.requester = requester;
            }
            return;
        }
        let bytes = call.bytes();
        let is_overloaded = self.load.calls >= self.config.calls || self.load.bytes + bytes > self.config.call_bytes;
        let immediate = if let Some(open) = self.state.intents.get(&exec) {
            Verdict::Valid(open.place)
        } else if let Some(summary) = self.state.commits.get(&exec) {
            summary.verdict()
        } else if exec.place < self.state.head.forgotten {
            Verdict::Old
        } else if !call.is_within_limits() {
            Verdict::Ran { reply: Reply::error(413, "the call is too large: send less"), fresh: Vec::new() }
        } else if is_overloaded && from.is_some() {
            // The leader's own calls are bounded, and may free space in the domain.
            Verdict::Busy
        } else {
            let Call { input, reads, then, .. } = call;
            let is_global = AdminCall::is_snapshot(&input);
            let claim = Claim { reads: reads.keys().cloned().collect(), writes: then.keys(), is_global };
            self.load.calls += 1;
            self.load.bytes += bytes;
            self.enqueue(exec, claim.clone());
            let proof = self.last_sent + 1;
            let since = self.now;
            let entry = Entry {
                requester,
                input,
                reads,
                then,
                outcome: None,
                runs: 0,
                running: None,
                claim,
                since,
                proof,
                marks: 0,
                bytes,
            };
            self.calls.insert(exec, entry);
            return;
        };
        self.answer(exec, requester, immediate);
    }

    /// An intent that blocks the call is finished here, so that keys are locked for a run and not for a round trip.
    fn enqueue(&mut self, exec: Exec, claim: Claim) {
        self.locks.enqueue(exec, claim).into_iter().for_each(|holder| self.run_intent(holder));
    }

    pub(super) fn start_calls(&mut self) {
        while let Some((exec, held)) = self.locks.start_next() {
            self.start(exec, held);
        }
    }

    /// Admits a call; this is its linearization point. No other call holds a key that it has claimed.
    fn start(&mut self, exec: Exec, held_by_others: OrdSet<Key>) {
        let is_full = self.is_full();
        // The leader's own deletions do not reveal an expiry to any caller.
        let is_deletion =
            self.calls.get(&exec).is_some_and(|entry| entry.requester.is_none() && entry.input.is_system());
        let marks = if is_deletion { 0 } else { self.mark_expired_keys() };
        let Some(entry) = self.calls.get_mut(&exec) else { return };
        entry.marks = marks;
        let view = View { data: &self.state.data, date: self.date };
        // A run of the primary that could not commit at once is validated like an edge's.
        if let Some(outcome) = entry.outcome.take() {
            if outcome.reply().is_some() && view.has_versions(&outcome.versions()) {
                return self.commit_run(exec, outcome);
            }
        } else if view.has_versions(&entry.reads) && (!is_full || entry.claim.writes.is_empty()) {
            match &mut entry.then {
                Then::Keys(keys) if keys.is_empty() => return self.decide(exec, Writes::new()),
                Then::Keys(keys) => {
                    let mut reads = entry.reads.clone();
                    // Whoever finishes the intent must find the same keys expired.
                    if !view.data.expiry_schedule().is_empty() {
                        reads.insert(DATE.into(), Place(view.date));
                    }
                    let intent = Intent { exec, input: entry.input.clone(), reads, keys: keys.clone() };
                    return self.queue.push_back(Body::Intent(intent));
                }
                Then::Values(writes) => {
                    let writes = std::mem::take(writes);
                    return self.decide(exec, writes);
                }
                Then::Unknown(_) => {}
            }
        }
        // The user has timed out, and a long queue of such runs would delay the deployment that fixes them.
        if self.now >= entry.since + self.config.call_timeout {
            let late = Reply::refusal(503, "the call has waited too long, and nothing was written: try again");
            return self.commit_run(exec, Outcome { end: Err(Stop::Failed(late)), ..Outcome::incomplete() });
        }
        let held = (!entry.claim.is_global).then(|| entry.claim.writes.clone());
        let input = entry.input.clone();
        let snapshot = Snapshot { data: view.data.clone(), date: view.date, held, finishes_intent: false };
        let id = self.start_run(exec, input, snapshot, false);
        self.calls.entry(exec).and_modify(|entry| entry.running = Some((id, held_by_others)));
    }

    pub(super) fn is_full(&self) -> bool {
        self.state.data.bytes() >= self.config.domain_bytes
    }

    pub(super) fn on_run_ended(&mut self, id: RunId, mut outcome: Outcome) {
        let exec = id.exec;
        let Some(entry) = self.calls.get_mut(&exec) else { return };
        let Some((_, held_by_others)) = entry.running.take_if(|(running, _)| *running == id) else { return };
        let claim = &mut entry.claim;
        if claim.is_global && outcome.reply().is_none() {
            outcome.end = Err(Stop::Failed(Reply::refusal(503, "the primary cannot run the function now: try again")));
        }
        let holds_writes = claim.is_global || outcome.writes.keys().all(|key| claim.writes.contains(lock_key(key)));
        planted_bug!(OtherKey => let holds_writes = true);
        let has_read_held = outcome.reads.keys().any(|read| reads_locked(read, &held_by_others));
        if outcome.reply().is_some() && holds_writes && !has_read_held {
            return self.commit_run(exec, outcome);
        }
        entry.runs += 1;
        claim.reads.extend(outcome.reads.keys().cloned());
        claim.writes.extend(outcome.keys.iter().cloned());
        claim.is_global = entry.runs >= MAX_RUNS;
        entry.outcome = Some(outcome);
        let claim = claim.clone();
        self.locks.remove(exec);
        self.enqueue(exec, claim);
        self.notice(Notice::Again);
    }

    /// Commits a run of the primary, if there is space for its writes.
    fn commit_run(&mut self, exec: Exec, mut outcome: Outcome) {
        let is_deployment = outcome.writes.keys().all(|key| deployment::is_deployment_key(key) || **key == *IMPORT);
        if self.is_full() && !is_deployment && self.state.data.grows_by(&outcome.writes) {
            let why =
                "the domain is full, and nothing was written: delete values, or raise the primaries' --domain-mib";
            outcome.writes.clear();
            outcome.end = Err(Stop::Failed(Reply::refusal(507, why)));
            if let Some(entry) = self.calls.get(&exec) {
                outcome.record_alarm_failure(&entry.input);
            }
        }
        let writes = outcome.writes.clone();
        self.calls.entry(exec).and_modify(|entry| entry.outcome = Some(outcome));
        self.decide(exec, writes);
    }

    fn decide(&mut self, exec: Exec, writes: Writes) {
        let Some(entry) = self.calls.get(&exec) else { return };
        // An older copy may still arrive, and must find that the call is over.
        let has_copies = entry.requester.is_some_and(|requester| requester.copy > 1);
        if has_copies || !writes.is_empty() {
            let reply = entry.outcome.as_ref().and_then(Outcome::reply).cloned();
            return self.queue.push_back(Body::Commit(Commit { exec, writes, reply }));
        }
        let Some(entry) = self.calls.remove(&exec) else { return };
        self.locks.remove(exec);
        match entry.requester {
            Some(requester) => {
                let verdict = entry.verdict(Place::ABSENT, self.view());
                let read = ReadVerdict { exec, requester, verdict, bytes: entry.bytes, marks: entry.marks };
                self.after_proof(entry.proof, Unproven::Verdict(read));
            }
            None => self.release_load(entry.bytes),
        }
    }

    /// Answers a call without an intent, once its commit is in the log.
    pub(super) fn on_committed(&mut self, exec: Exec, place: Place) {
        let Some(entry) = self.calls.remove(&exec) else { return };
        self.locks.remove(exec);
        self.release_load(entry.bytes);
        self.answer(exec, entry.requester, entry.verdict(place, self.view()));
    }
}
