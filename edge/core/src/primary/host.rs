//! The interface between a primary and its driver.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::call::{Exec, Input};
use crate::data::{Data, Place, Value};
use crate::message::{Answer, Request};
use crate::record::{Home, Number};
use crate::run::{Outcome, Snapshot};
use crate::system::Code;

/// The log, clocks, randomness, edges, and threads for runs. A future of the log may be dropped at any time, and its
/// operation may still take effect.
pub trait Host {
    /// Appends all records or none, with consecutive numbers, if the color's last record is `after`, trimmed or not.
    fn append(
        &self,
        color: &str,
        after: Option<Number>,
        records: &[Encoded],
    ) -> impl Future<Output = Result<Appended, LogError>>;

    /// Appends a part of a checkpoint, without a condition.
    fn put(&self, color: &str, part: Value) -> impl Future<Output = Result<Number, LogError>>;

    /// The color's last record that is not trimmed.
    fn last(&self, color: &str, which: Last) -> impl Future<Output = Result<Option<(Number, Value)>, LogError>>;

    /// The first records at or after a number. It sees all that was acknowledged before it was called.
    fn read(&self, color: &str, from: Number) -> impl Future<Output = Result<Read, LogError>>;

    /// Whether [`Host::read`] would find no record and no trim.
    fn ends_before(&self, color: &str, from: Number) -> impl Future<Output = Result<bool, LogError>>;

    /// Removes all records up to and including a number.
    fn trim(&self, color: &str, upto: Number) -> impl Future<Output = Result<(), LogError>>;

    /// The time on a monotonic clock.
    fn now(&self) -> Duration;

    /// The time since 1970. It decides when alarms fire, and when keys and kept replies expire.
    fn date(&self) -> Duration;

    /// Waits until [`Host::now`] has reached a time.
    fn sleep_until(&self, time: Duration) -> impl Future<Output = ()>;

    /// 128 random bits.
    fn random(&self) -> u128;

    /// The next event. Dropping the future loses no event.
    fn event(&self) -> impl Future<Output = Event>;

    /// Carries out an output, without waiting.
    fn emit(&self, output: Output);

    /// Shows the current data, without waiting: before each status of a standby, when a leader begins, and after each
    /// of its batches, before the outputs that follow from that.
    fn observe(&self, _data: &Data) {}

    /// Whether the process is about to stop. A leader then invites a standby to take over, and leads until one does.
    fn is_stopping(&self) -> bool {
        false
    }
}

/// A record that is encoded for the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encoded {
    /// The payload.
    pub bytes: Value,
    /// Whether [`Last::Checkpoint`] finds it.
    pub is_checkpoint: bool,
}

/// The kind of record that [`Host::last`] looks up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Last {
    /// The last record of any kind.
    Record,
    /// The last checkpoint.
    Checkpoint,
}

/// The result of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Appended {
    /// The batch has committed, and its last record has this number.
    Upto(Number),
    /// The append's condition was false.
    Conflict,
}

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Read {
    /// Records, in order; none at the color's end.
    Records(Vec<(Number, Value)>),
    /// The requested records are trimmed, up to this number.
    Trimmed(Number),
}

/// The log has not answered an operation. It may have taken effect, or may still do so.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LogError(pub String);

/// An edge's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection(pub u64);

/// The unique id of a run at the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunId {
    pub(super) exec: Exec,
    pub(super) nth: u128,
}

impl RunId {
    /// The call that is run.
    #[must_use]
    pub fn exec(&self) -> Exec {
        self.exec
    }
}

/// An input of a primary.
#[derive(Debug)]
pub enum Event {
    /// An edge has connected. It is welcomed or [closed](Output::Close).
    Connected(Connection),
    /// An edge has sent a request.
    Request(Connection, Request),
    /// A [`Job`] has ended.
    Ran(RunId, Outcome),
    /// The domain is to move to a color that was never used. A primary that does not lead does nothing.
    Move(Home),
}

/// An action for the driver.
#[derive(Debug)]
pub enum Output {
    /// Send this answer on one connection.
    Send(Connection, Answer),
    /// Send this answer to all edges that were welcomed.
    Broadcast(Answer),
    /// End a connection: this primary does not lead.
    Close(Connection),
    /// End all connections, and stop all runs.
    Deposed,
    /// Run a function, and report its end.
    Run(Job),
    /// A run is no longer needed.
    Cancel(RunId),
    /// The current status.
    Status(Status),
    /// An event for logs and metrics.
    Notice(Notice),
}

/// A run that a primary asks for.
#[derive(Debug, Clone)]
pub struct Job {
    /// The run's id.
    pub id: RunId,
    /// The call's input.
    pub input: Input,
    /// The data that the run reads, including the module.
    pub snapshot: Snapshot,
    /// Whether the run finishes an intent. It must then succeed wherever an edge's run does, so it has twice the fuel
    /// and stack.
    pub is_finish: bool,
}

/// A domain's status, as one primary sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Whether this primary leads the domain.
    pub is_leading: bool,
    /// The address in the last `Lead`.
    pub leader: Option<String>,
    /// The domain's color and site.
    pub home: Home,
    /// The place of the domain's last record.
    pub place: Place,
    /// The deployed code.
    pub code: Option<Code>,
    /// The number of keys that have a value.
    pub keys: u64,
    /// The size of the data in memory, in bytes.
    pub bytes: u64,
    /// The number of open intents.
    pub intents: u64,
    /// The number of calls in the leader's queue.
    pub calls: u64,
}

/// An event for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// An operation has failed. The text names the next step.
    Trouble(String),
    /// An intent has ended by its edge's `Done`.
    Done,
    /// An intent has ended by a run of the primary.
    Finished,
    /// Two runs of an intent of this function gave different results.
    Differs(Exec),
    /// A run's result could not commit at once, and the call is queued again.
    Again,
    /// A checkpoint has committed.
    Checkpoint,
}
