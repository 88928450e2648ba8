//! What the runtime needs of the world: a log, a store, and a host.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flexlog_protocol::{SeqNum, Tag};
use futures::future::BoxFuture;
use futures::stream::BoxStream;

/// A record that is to be appended.
#[derive(Clone, Debug)]
pub struct Appended {
    /// Its sub-streams.
    pub tags: Vec<Tag>,
    /// What it says.
    pub payload: Bytes,
}

/// Why records are not in the log, as far as is known.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotAppended {
    /// The tag's last number is another one. It may be that of these same records: then an earlier try counted, whose answer was
    /// lost.
    #[error("the journal went on")]
    Moved,
    /// The log will never take them.
    #[error("{0}")]
    Refused(String),
}

/// The records of a tag from some number on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Read {
    /// In order.
    pub records: Vec<(SeqNum, Bytes)>,
    /// The log begins above that number.
    pub is_trimmed: bool,
}

/// The last record of a tag up to some number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Last {
    /// This one.
    Record(SeqNum, Bytes),
    /// There is none above this number, up to which the log is trimmed.
    Trimmed(SeqNum),
    /// There is none.
    None,
}

/// What a subscription says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Followed {
    /// The next record.
    Record(SeqNum, Bytes),
    /// What was there up to this number is gone.
    Trimmed(SeqNum),
}

/// One color of the log. Calls wait, for as long as it takes, while the log is away or has no room.
#[async_trait]
pub trait Log: Send + Sync + 'static {
    /// Appends records that get neighbouring numbers, and returns the first. With `after` they count only if the tag's last number
    /// is still this one. An append whose answer is lost MUST be made again, with the same condition; one without a condition
    /// may then be there twice.
    ///
    /// # Errors
    /// [`NotAppended`].
    async fn append(&self, records: Vec<Appended>, after: Option<(Tag, Option<SeqNum>)>)
    -> Result<SeqNum, NotAppended>;

    /// The records with this tag at or after `from`, of all that was acknowledged before the call.
    async fn read(&self, tag: &Tag, from: SeqNum) -> Read;

    /// The last record with this tag at or before `upto`, of all that was acknowledged before the call.
    async fn last(&self, tag: &Tag, upto: SeqNum) -> Last;

    /// The records from `from` on, or from the first that is there, with this tag or all; and then each as it comes.
    fn follow(&self, tag: Option<&Tag>, from: SeqNum) -> BoxStream<'static, Followed>;

    /// Gives back all up to and including this number, and what is known of tags that have nothing above it, but for `keep`.
    async fn trim(&self, upto: SeqNum, keep: &Tag);
}

/// A value in the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cell {
    /// JSON; `None`: it was deleted.
    pub value: Option<String>,
    /// Where it was written: the record's number, and a count that orders the writes behind it which are not logged.
    pub version: (SeqNum, u32),
    /// When it may go, in milliseconds since 1970; 0 for never.
    pub expires: u64,
}

/// Why the store did not do it. Asking again is safe.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{store}: {why}")]
pub struct StoreError {
    /// Which store.
    pub store: String,
    /// What is the matter.
    pub why: String,
}

/// The state that left the log, by table and key, and the *floor*: the number up to which the log is in here.
///
/// Each call MUST be atomic, what it did MUST be durable once it returns, and a read MUST see all that was acknowledged before.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// A cell, if there is one, and the floor.
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError>;

    /// All cells of a table whose keys are above `after`, in order, `limit` at most; and the floor.
    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError>;

    /// Puts a cell if its version is above that of what is there, and its number not below the floor. Returns whether it did.
    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError>;

    /// If the floor is `from`: puts those cells whose versions are above what is there, and the floor is `to`. Cells that are
    /// deleted or expired may go once the floor has passed them. Returns whether the floor was `from`.
    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError>;
}

/// Time, chance, and tasks.
pub trait Host: Send + Sync + 'static {
    /// Milliseconds since 1970.
    fn now(&self) -> u64;
    /// Ends after this time.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
    /// Runs a task to its end.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Ends all tasks, and runs none from now on.
    fn stop(&self);
    /// A random value that no other worker draws.
    fn random(&self) -> u128;
}
