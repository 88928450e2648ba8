//! Administration of calls: listing them, showing their journals, and repairs.

mod blockers;
mod bulk;
mod failure;
mod listing;

use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::SeqNum;
use futures::FutureExt;
use futures::future::{Either, select};
use serde::{Deserialize, Serialize};

pub use self::blockers::{Blocker, BlockerKind};
pub use self::bulk::{Bulk, BulkAction, BulkFailure, BulkFilter, BulkReport};
pub use self::failure::CallFailure;
pub(crate) use self::listing::Selection;
pub use self::listing::{CallInfo, CallQuery, CallState, Filter, Holdup};
use super::attempt::Attempt;
use super::calling::CallError;
use super::diagnosis::Diagnosis;
use super::engine::Engine;
use super::history::EndedCall;
use super::index::Call;
use super::journal::{Journal, Stop};
use super::leftovers::{self, UnreadMessage};
use super::messages::unreadable;
use super::record::{Event, Id, Init, TimelineItem};
use crate::Error;

/// How long the check of one call may take.
const CHECK_TIME: Duration = Duration::from_secs(30);

/// A call that is stuck, or would be.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Stuck {
    /// Its id.
    #[serde(with = "as_text")]
    pub id: Id,
    /// Its function.
    pub function: String,
    /// The reason.
    pub why: String,
}

/// All that is known of a call. Values are JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JournalInfo {
    /// Its state, while it is unfinished.
    pub call: Option<CallInfo>,
    /// Its input, while the journal is kept.
    pub input: Option<String>,
    /// Its operations by position, while the journal is kept. Unlogged ones are included once the call has waited for a
    /// minute, or is stuck.
    pub operations: Vec<OperationInfo>,
    /// Its result. That of an awaited callee is kept only as long as its journal.
    pub result: Option<Result<String, Error>>,
    /// Its description, for a day after it has ended.
    pub ended: Option<EndedCall>,
    /// Once the journal is gone: its first and last operations, with shortened answers.
    pub summary: Option<Vec<OperationInfo>>,
    /// What its worker or its handler suspects to be wrong with its code.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Where its function crashed.
    pub stack: Option<String>,
    /// For a day after its end: the messages that neither it nor a later call of its key has taken.
    #[serde(default)]
    pub unread: Vec<UnreadMessage>,
}

impl JournalInfo {
    /// The operations from the journal, or else from the summary.
    #[must_use]
    pub fn timeline(&self) -> &[OperationInfo] {
        self.summary.as_ref().unwrap_or(&self.operations)
    }

    /// Says what [`JournalInfo::timeline`] lacks, if it is a summary.
    #[must_use]
    pub fn abridgement(&self) -> Option<String> {
        let (kept, all) = (self.summary.as_ref()?.len(), self.ended.as_ref()?.operations);
        Some(format!(
            "The journal is no longer kept. This summary has {kept} of {all} operations, with shortened texts"
        ))
    }

    /// The stack that explains its state: that of its failing effect, or else of its function's crash.
    #[must_use]
    pub fn current_stack(&self) -> Option<&str> {
        let Some(failure) = self.call.as_ref().and_then(|call| call.failure.as_ref()) else {
            return self.stack.as_deref();
        };
        self.operations.iter().find(|operation| Some(operation.position) == failure.position)?.stack.as_deref()
    }

    /// Adds what it lacks. The journal and the summary of an ended call each have parts that the other may not.
    fn add(&mut self, Diagnosis { warnings, mut failures, stack }: Diagnosis) {
        for warning in warnings {
            if !self.warnings.contains(&warning) {
                self.warnings.push(warning);
            }
        }
        self.stack = self.stack.take().or(stack);
        for operation in self.summary.as_mut().unwrap_or(&mut self.operations) {
            if let Some(failure) = failures.remove(&operation.position) {
                operation.error = Some(failure.error);
                operation.stack = failure.stack;
            }
        }
    }

    /// When the call began, in milliseconds since 1970.
    #[must_use]
    pub fn began(&self) -> Option<u64> {
        self.call.as_ref().map(|call| call.began).or(self.ended.as_ref().map(|call| call.began))
    }
}

/// An operation of a call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperationInfo {
    /// Its index among the call's operations, from 0.
    pub position: u32,
    /// Its kind and name, such as `run mail`. That of a call ends with the callee's id.
    pub what: String,
    /// `None` while it is open.
    pub answer: Option<Result<String, Error>>,
    /// When it was answered, in milliseconds since 1970. An unlogged operation has the time of the last logged one.
    pub at: Option<u64>,
    /// Of an effect that has not succeeded: its last recorded error.
    pub error: Option<String>,
    /// The stack of that error.
    pub stack: Option<String>,
}

impl OperationInfo {
    pub(super) fn new(TimelineItem { position, what, at, answer }: TimelineItem) -> Self {
        Self { position, what, at: answer.is_some().then_some(at), answer, error: None, stack: None }
    }

    /// Its last error, unless its answer is a failure, which has that text.
    #[doc(hidden)]
    #[must_use]
    pub fn hidden_error(&self) -> Option<&str> {
        if matches!(self.answer, Some(Err(Error::Failed(_)))) { None } else { self.error.as_deref() }
    }
}

/// Writes an id as text in JSON.
pub(crate) mod as_text {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::Id;

    pub fn serialize<S: Serializer>(id: &Id, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(id)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Id, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }

    pub mod optional {
        use serde::{Deserialize, Deserializer, Serialize, Serializer};

        use super::Id;

        pub fn serialize<S: Serializer>(id: &Option<Id>, serializer: S) -> Result<S::Ok, S::Error> {
            id.map(|id| id.to_string()).serialize(serializer)
        }

        pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Id>, D::Error> {
            let text = Option::<String>::deserialize(deserializer)?;
            text.map(|text| text.parse().map_err(serde::de::Error::custom)).transpose()
        }
    }
}

/// The function and the key that a call's caller asked for. They differ from its own if it is delayed.
pub(super) fn target(init: &Init) -> (&str, Option<&str>) {
    match &init.options.target {
        Some((function, key)) => (function, key.as_deref()),
        None => (&init.function, init.key.as_deref()),
    }
}

fn is_of_function(call: &Call, function: &str) -> bool {
    call.init.function == function || target(&call.init).0 == function
}

/// A worker's operations for operators. They keep no state.
#[derive(Clone, Copy)]
pub(crate) struct Admin<'a> {
    pub(super) engine: &'a Arc<Engine>,
}

impl Admin<'_> {
    pub async fn journal(self, id: Id) -> Result<JournalInfo, CallError> {
        self.engine.catch_up().await?;
        let mut info = JournalInfo::default();
        let journal = Journal::load(self.engine, id).await;
        let is_complete = journal.as_ref().is_some_and(|journal| !journal.is_lost);
        let has_read_all = is_complete && journal.as_ref().is_some_and(|journal| journal.body.inbox.count == 0);
        if let Some(journal) = journal {
            info.call = self.info(id);
            info.operations = journal.timeline().into_iter().map(OperationInfo::new).collect();
            info.add(journal.diagnosis());
            info.input = is_complete.then_some(journal.body.input);
            info.result = journal.ended;
            if info.result.is_none() {
                return Ok(info);
            }
        }
        if let Some(ended) = self.engine.ended_call(id).await? {
            info.ended = Some(ended.call);
            info.summary = (!is_complete).then_some(ended.timeline);
            info.add(ended.diagnosis);
        }
        if info.result.is_none() {
            info.result = match self.engine.ended_with(id).await {
                Err(CallError::NoCall(_)) if info.ended.is_some() => None,
                result => result?,
            };
        }
        if !has_read_all {
            info.unread = self.engine.tables.unread_messages(id).boxed().await.map_err(unreadable)?;
            info.warnings.extend(leftovers::warnings(&info.unread));
        }
        Ok(info)
    }

    /// As [`JournalInfo::current_stack`], without the cost of describing the call and its operations.
    pub async fn current_stack(self, call: &CallInfo) -> Option<String> {
        let mut diagnosis = Journal::load(self.engine, call.id).await?.diagnosis();
        match &call.failure {
            Some(failure) => diagnosis.failures.remove(&failure.position?)?.stack,
            None => diagnosis.stack,
        }
    }

    /// Cancels a call, and fails if it has ended.
    pub async fn cancel_unfinished(self, id: Id) -> Result<(), CallError> {
        if self.engine.signal(id, Event::Cancel).await? { Ok(()) } else { Err(has_ended(id)) }
    }

    async fn unfinished(self, id: Id) -> Result<Journal, CallError> {
        self.engine.check_running()?;
        match Journal::load(self.engine, id).await {
            Some(journal) if journal.ended.is_none() => Ok(journal),
            _ => Err(self.engine.ended_with(id).await.err().unwrap_or_else(|| has_ended(id))),
        }
    }

    pub async fn kill(self, id: Id) -> Result<(), CallError> {
        let killed = Err(Error::failed("it was killed"));
        loop {
            let mut journal = self.unfinished(id).await?;
            // The index must know whether its consumer wants a dead letter.
            if journal.head.init.options.is_triggered {
                self.engine.catch_up().await?;
            }
            let appended = match journal.ending(killed.clone()).await {
                Ok(ending) => journal.append(&ending).await,
                Err(stop) => Err(stop),
            };
            match appended {
                // A listing that follows must not show the call.
                Err(Stop::Ended(answer)) if answer == killed => {
                    return self.engine.reach(SeqNum::from_raw(journal.body.last)).await;
                }
                Err(Stop::Stuck(why)) => return Err(CallError::Refused(why)),
                // Its owner keeps appending. A takeover stops that attempt.
                _ => _ = self.engine.signal(id, Event::Take { owner: self.engine.me, version: None }).await?,
            }
        }
    }

    pub async fn retry(
        self,
        id: Id,
        version: Option<u32>,
        from: Option<(u32, Option<String>)>,
    ) -> Result<(), CallError> {
        self.engine.catch_up().await?;
        loop {
            let mut journal = self.unfinished(id).await?;
            let (function, version) =
                (journal.head.init.function.clone(), version.unwrap_or(journal.head.init.version));
            let conflict = |why| Err(CallError::Conflict(why));
            if self.engine.with_index(|index| index.server(id, &function, version)).is_none() {
                return conflict(format!(
                    "no worker serves {function} in version {version}: start one, or name another version"
                ));
            }
            let has_waited = journal.is_pinned()
                || journal.last_answer_time() + super::millis(self.engine.timing.pin) <= self.engine.host.now();
            let has_owner = self.engine.with_index(|index| index.has_live_owner(&journal.head.init));
            if journal.head.stuck.is_none() && has_owner && !has_waited {
                // Only the same code repeats the unlogged operations, which the journal lacks until its pin.
                let is_plain = version == journal.head.init.version && from.is_none();
                match self.next_attempt(id) {
                    Some(time) if is_plain && time > self.engine.host.now() => {}
                    Some(_) if is_plain => {
                        return conflict(format!("call {id} is making its next attempt now: retry it if that fails"));
                    }
                    _ => {
                        return conflict(format!(
                            "call {id} is running: retry it once it is stuck, has lost its worker, or has waited for a \
                             minute"
                        ));
                    }
                }
            }
            match journal.append(&[journal.entry(Event::Retry { version, from: from.clone() })]).await {
                Ok(true) => return self.engine.catch_up().await,
                Err(Stop::Stuck(why)) => return Err(CallError::Refused(why)),
                _ => {}
            }
        }
    }

    /// See [`CallFailure::next_attempt`]. `None`: the call is not failing.
    fn next_attempt(self, id: Id) -> Option<u64> {
        let state = self.engine.state.lock();
        let waiting = listing::waiting(&state, id, state.index.call(id)?).into_owned();
        waiting.failure.map(|failure| failure.next_attempt)
    }

    /// The unfinished calls of this worker's functions that would be stuck on this version.
    pub async fn check_version(self, version: u32) -> Result<Vec<Stuck>, CallError> {
        if !self.engine.handlers.served().iter().any(|(_, served)| *served == version) {
            return Err(CallError::Conflict(format!(
                "this worker does not serve version {version}: ask one that does"
            )));
        }
        let mut found = Vec::new();
        for CallInfo { id, function, is_delayed, .. } in self.list(&Filter::default()).await? {
            // A delayed call runs none of the function's code itself.
            if is_delayed {
                continue;
            }
            let is_elsewhere = self.engine.handlers.is_keyed(&function).is_none()
                && self.engine.with_index(|index| index.server(id, &function, version)).is_some();
            while !is_elsewhere && let Ok(mut journal) = self.unfinished(id).await {
                journal.head.init.version = version;
                let why = match select(Attempt::check(journal).boxed(), self.engine.host.sleep(CHECK_TIME)).await {
                    // The call has made progress meanwhile.
                    Either::Left((Err(Stop::Taken), _)) => continue,
                    Either::Left((Err(Stop::Stuck(why)), _)) => why,
                    Either::Left(_) => break,
                    Either::Right(_) => format!("its code or the store did not answer within {CHECK_TIME:?}"),
                };
                found.push(Stuck { id, function, why });
                break;
            }
        }
        self.engine.check_running().map(|()| found)
    }

    /// The metrics in Prometheus' text format.
    pub fn metrics(self) -> String {
        self.engine.with_index(|index| {
            self.engine.metrics.unfinished.set(index.calls().len() as i64);
            self.engine.metrics.stuck.set(index.calls().filter(|(_, call)| call.stuck.is_some()).count() as i64);
            self.engine.metrics.workers.set(index.workers() as i64);
        });
        self.engine.metrics.text()
    }
}

pub(crate) fn has_ended(id: Id) -> CallError {
    CallError::Conflict(format!(
        "call {id} has ended: `flexlog-functions show {id}` shows its result, and `rerun` repeats a failed call"
    ))
}
