//! The content of a journal, which the store keeps as JSON at a pin. The renamed fields keep their stored names.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use flexlog_planted::planted_bug;
use serde::{Deserialize, Serialize};

use super::{BARRIER, TURN};
use crate::Error;
use crate::core::diagnosis::{Failure, MAX_FAILURES, MAX_WARNINGS, WARNING};
use crate::core::inbox::{Inbox, RECEIVE, RETURN};
use crate::core::record::{Answer, Caller, Entry, Event, Id, Init, Progress, Signature, TimelineItem, preview};
use crate::core::request::ASK;

/// Something that a function receives.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::core) enum Input {
    Answer(u32, Answer),
    /// An answer from outside. Only the first counts, and only for a promise.
    Promised(u32, Answer),
    Cancel,
    /// Only moves the read point.
    #[serde(rename = "Nothing")]
    Barrier,
}

#[derive(Clone, Serialize, Deserialize)]
pub(in crate::core) struct Step {
    /// The number and the time of its record; `None` if it is unlogged.
    pub logged: Option<(u64, u64)>,
    #[serde(rename = "given")]
    pub input: Input,
}

#[derive(Clone, Serialize, Deserialize)]
pub(in crate::core) struct Signal {
    /// The number of its record.
    pub number: u64,
    pub value: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(in crate::core) struct Snapshot {
    /// The number of the last record.
    pub last: u64,
    /// The operation at each position.
    #[serde(rename = "asked")]
    pub signatures: HashMap<u32, Signature>,
    /// The known [fingerprints](Signature::fingerprint), which the JSON of a signature lacks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fingerprints: BTreeMap<u32, u32>,
    /// Likewise the [memos](Signature::memo).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub memos: BTreeMap<u32, Box<str>>,
    /// The promises that the function no longer waits for.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub dropped: BTreeSet<u32>,
    /// The callee at each position.
    pub callees: HashMap<u32, Id>,
    /// The state of operations that have no answer.
    #[serde(default)]
    pub progress: HashMap<u32, Progress>,
    /// The logged steps that no attempt has delivered yet, by number.
    #[serde(rename = "known")]
    pub undelivered: BTreeMap<u64, Step>,
    /// The steps in the order of their delivery, including unlogged ones.
    #[serde(rename = "past")]
    pub delivered: Vec<Step>,
    pub input: String,
    /// The first signal of each name. The function receives it by a step of each wait.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub signals: BTreeMap<String, Signal>,
    #[serde(default, skip_serializing_if = "Inbox::is_unused")]
    pub inbox: Inbox,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The [failures](Signature::failure) of the effects that have not succeeded.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failures: BTreeMap<u32, Failure>,
    /// The number of the last record by which an operator has removed operations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewound: Option<u64>,
}

impl Snapshot {
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.delivered.iter().chain(self.undelivered.values())
    }

    /// Whether the function has got its turn, or made an operation.
    pub fn has_begun(&self) -> bool {
        !self.signatures.is_empty() || !self.delivered.is_empty()
    }

    pub fn is_cancelled(&self) -> bool {
        self.steps().any(|step| matches!(step.input, Input::Cancel))
    }

    pub fn signal_bytes(&self) -> usize {
        self.signals.values().map(|signal| signal.value.len()).sum()
    }

    /// Keeps only what the sender of a signal or a message needs.
    pub fn forget_operations(&mut self, keeps_callees: bool) {
        let Self { last, signals, inbox, callees, .. } = std::mem::take(self);
        let callees = if keeps_callees { callees } else { HashMap::new() };
        *self = Self { last, signals, inbox, callees, ..Self::default() };
    }

    /// Whether this warning is new, and within the limit.
    pub fn takes_warning(&self, text: &str) -> bool {
        self.warnings.len() < MAX_WARNINGS && !self.warnings.iter().any(|known| known == text)
    }

    pub fn add_warning(&mut self, text: String) {
        if self.takes_warning(&text) {
            self.warnings.push(text);
        }
    }

    /// Makes the next try of each effect due by this time.
    pub(super) fn end_pauses(&mut self, time: u64) {
        for progress in self.progress.values_mut() {
            if let Progress::Tries { not_before, .. } = progress {
                *not_before = time.min(*not_before);
            }
        }
    }

    /// Adds an unlogged answer as the next step to deliver.
    pub fn push_unlogged(&mut self, position: u32, signature: Signature, answer: Answer) {
        self.signatures.insert(position, signature);
        self.delivered.push(Step { logged: None, input: Input::Answer(position, answer) });
    }

    /// Applies the next record of the journal of `id`.
    pub(super) fn apply(&mut self, id: Id, number: u64, entry: Entry) {
        self.last = number;
        let input = match entry.event {
            // These come with the end of a call, or with a held message.
            Event::Write { position: BARRIER, .. }
            | Event::Init(Init { caller: Some(Caller { position: BARRIER, .. }), .. }) => None,
            Event::Signal { name, value } => {
                planted_bug!(LastSignalWins => drop(self.signals.remove(&name)));
                self.signals.entry(name).or_insert(Signal { number, value });
                None
            }
            Event::Message(message) => {
                self.inbox.add(number, message);
                None
            }
            Event::Init(Init { caller: Some(caller), .. }) if caller.id == id => {
                self.signatures.insert(caller.position, caller.signature);
                self.callees.insert(caller.position, entry.id);
                (!caller.waits).then(|| Input::Answer(caller.position, Ok(format!("\"{}\"", entry.id))))
            }
            Event::End { answer, caller: Some((caller, position)), .. } if caller == id => {
                let is_awaited = self.callees.get(&position) == Some(&entry.id);
                planted_bug!(AnyCallee => let is_awaited = true);
                is_awaited.then_some(Input::Answer(position, answer))
            }
            Event::Step { position: BARRIER, signature, answer } => {
                match (&*signature.what, answer) {
                    (WARNING, Ok(text)) => self.add_warning(text),
                    (RETURN, Ok(position)) => self.return_message(&position),
                    _ => {}
                }
                Some(Input::Barrier)
            }
            Event::Step { position, signature, answer } => {
                if answer.is_ok() {
                    self.failures.remove(&position);
                    if let Some(name) = signature.what.strip_prefix(RECEIVE) {
                        self.inbox.take(position, name);
                    }
                }
                self.sign(position, signature);
                self.progress.remove(&position);
                Some(Input::Answer(position, answer))
            }
            Event::Write { position, signature, .. } => {
                self.signatures.insert(position, signature);
                Some(Input::Answer(position, Ok("null".to_owned())))
            }
            Event::Progress { position, signature, progress, is_dropped } => {
                self.sign(position, signature);
                if is_dropped {
                    self.dropped.insert(position);
                }
                self.progress.insert(position, progress);
                None
            }
            Event::Answered { position, answer } => Some(Input::Promised(position, answer)),
            Event::Cancel => Some(Input::Cancel),
            Event::Retry { from: Some((position, answer)), .. } => {
                self.forget_from(position);
                self.rewound = Some(number);
                answer.map(|json| Input::Answer(position, Ok(json)))
            }
            _ => None,
        };
        if let Some(input) = input {
            self.undelivered.insert(number, Step { logged: Some((number, entry.at)), input });
        }
    }

    fn return_message(&mut self, position: &str) {
        let Ok(position) = position.parse::<u32>() else { return };
        let name = self.signatures.get(&position).and_then(|it| it.what.strip_prefix(RECEIVE));
        let value = self.delivered.iter().chain(self.undelivered.values()).rev().find_map(|step| match &step.input {
            Input::Answer(at, Ok(value)) if *at == position => Some(value),
            _ => None,
        });
        if let Some((name, value)) = name.zip(value) {
            self.inbox.put_back(position, name, value.clone());
        }
    }

    fn sign(&mut self, position: u32, mut signature: Signature) {
        if !signature.memo.is_empty() {
            self.memos.insert(position, std::mem::take(&mut signature.memo));
        }
        if signature.fingerprint != 0 {
            self.fingerprints.insert(position, signature.fingerprint);
        }
        if let Some(failure) = signature.failure.take() {
            self.keep_failure(position, *failure);
        }
        self.signatures.insert(position, signature);
    }

    /// At the limit, an effect that has ended gives way to this one.
    fn keep_failure(&mut self, position: u32, failure: Failure) {
        if self.failures.len() >= MAX_FAILURES && !self.failures.contains_key(&position) {
            let Some(ended) = self.failures.keys().find(|at| !self.progress.contains_key(at)).copied() else { return };
            self.failures.remove(&ended);
        }
        self.failures.insert(position, failure);
    }

    fn forget_from(&mut self, first: u32) {
        // The forgotten waits take their messages again.
        for step in self.delivered.iter().chain(self.undelivered.values()).rev() {
            if let Input::Answer(position, Ok(value)) = &step.input
                && *position >= first
                && let Some(name) = self.signatures.get(position).and_then(|it| it.what.strip_prefix(RECEIVE))
            {
                self.inbox.put_back(*position, name, value.clone());
            }
        }
        let stays = |position: u32| position < first || position == TURN;
        let is_kept = |step: &Step| !matches!(step.input, Input::Answer(at, _) | Input::Promised(at, _) if !stays(at));
        self.signatures.retain(|position, _| stays(*position));
        self.memos.retain(|position, _| stays(*position));
        self.failures.retain(|position, _| stays(*position));
        self.fingerprints.retain(|position, _| stays(*position));
        // The replay records again which promises it drops.
        self.dropped.clear();
        self.callees.retain(|position, _| stays(*position));
        self.progress.retain(|position, _| stays(*position));
        self.undelivered.retain(|_, step| is_kept(step));
        self.delivered.retain(is_kept);
    }

    /// The number of operations, and at most `limit` of them by position: the first and the last ones. Texts are cut to
    /// `bytes`. `began` is the time of the call's first record.
    pub fn timeline(&self, began: u64, limit: usize, bytes: usize) -> (u32, Vec<TimelineItem>) {
        let mut answers: BTreeMap<u32, (u64, Option<&Answer>)> = BTreeMap::new();
        let mut now = began;
        for step in self.steps() {
            now = step.logged.map_or(now, |(_, at)| at);
            if let Input::Answer(position, answer) | Input::Promised(position, answer) = &step.input {
                answers.entry(*position).or_insert((now, Some(answer)));
            }
        }
        for (position, signature) in &self.signatures {
            if *position == TURN || signature.what == ASK {
                answers.remove(position);
            } else {
                answers.entry(*position).or_insert((now, None));
            }
        }
        let count = answers.len();
        let omitted = limit / 2..count.saturating_sub(limit - limit / 2);
        let kept = answers.into_iter().enumerate().filter(|(nth, _)| !omitted.contains(nth));
        let items = kept.map(|(_, (position, (at, answer)))| {
            let what = preview(self.signatures.get(&position).map_or("from outside", Signature::name), bytes);
            let what = if let Some(callee) = self.callees.get(&position) { format!("{what} {callee}") } else { what };
            let answer = answer.map(|answer| match answer {
                Ok(json) => Ok(preview(json, bytes)),
                Err(Error::Failed(why)) => Err(Error::Failed(preview(why, bytes))),
                Err(other) => Err(other.clone()),
            });
            TimelineItem { position, what, at, answer }
        });
        (count as u32, items.collect())
    }
}
