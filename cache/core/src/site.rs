//! The state machine of one process of a site.
//!
//! The driver loads the snapshot that the history's first mark names, and creates a [`SiteCore`] from it. It passes
//! events to [`SiteCore::handle`], and performs [`SiteCore::outputs`] after each batch of them and at every [`TICK`].
//!
//! A record is applied to the [`Ledger`] as soon as it is queued for the history. That is safe, because nothing leaves
//! the process before it is in the history, and a process that finds another's records there is [`End::Deposed`] and
//! reloads the snapshot.

mod admission;
mod bootstrap;
mod erasure;
#[cfg(any(flexlog_fuzz, clippy))]
pub mod fuzz;
mod group;
mod history;
mod home;
mod ledger;
mod parts;
mod peers;
mod presence;
mod pruning;
mod recent;
mod record;
mod requests;
mod serving;
mod sessions;
mod users;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use flexlog_planted::planted_bug;

pub use self::admission::canonical;
pub use self::bootstrap::Beginning;
pub use self::erasure::Erasure;
pub use self::group::{Group, Member};
use self::history::History;
pub use self::ledger::Ledger;
pub use self::parts::Parts;
use self::peers::Peer;
pub use self::peers::writer_id;
use self::presence::Presences;
use self::pruning::Pruning;
use self::recent::Recent;
pub use self::record::{FormatError, Mark, Position, Record, Transaction};
use self::sessions::Sessions;
use self::users::Users;
use crate::limits::{HEARTBEAT, REMEMBERED_DAYS};
use crate::message::{Call, ToCache, ToSite};
pub use crate::yjs::is_update;
use crate::{Blob, Day, Json, Millis, Name, Scope, SiteId, Stop, Txn, Vector};

/// How often [`SiteCore::outputs`] must be called.
pub const TICK: Millis = 100;

/// Runs a call at the home site.
pub type Procedures = Arc<dyn Fn(&mut Txn<'_>, &Call) -> Result<Json, Stop> + Send + Sync>;

/// A site's resource limits. Those of a user apply to all of its connections to this site together.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Limits {
    /// The bytes of objects, runs and unstable transactions. Above it, writes that need space wait in their caches.
    pub site_bytes: usize,
    /// The connections of one user.
    pub user_connections: usize,
    /// The average rate at which a user may send, fetch and delete. Above it, the user is throttled.
    pub user_bytes_per_second: usize,
    /// The bytes that a user may write in a day. Above it, transactions wait in their caches.
    pub user_bytes_per_day: usize,
    /// The minimum growth of the history between two snapshots, in bytes.
    pub snapshot_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            site_bytes: 2000 << 20,
            user_connections: 64,
            user_bytes_per_second: 8 << 20,
            user_bytes_per_day: 256 << 20,
            snapshot_bytes: 64 << 20,
        }
    }
}

/// The configuration of one process of a site.
#[derive(Clone)]
pub struct Config {
    /// Distinguishes this core's marks from all others. Use [`writer_id`] of a random number.
    pub writer: u64,
    /// The cluster that stores the history. A history that was written in another cluster was restored from a backup.
    pub cluster: u128,
    /// The scopes that only procedures may write. Those that other sites declare apply too.
    pub strict: Vec<Scope>,
    /// The procedures.
    pub procedures: Procedures,
    /// The limits.
    pub limits: Limits,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config").field("strict", &self.strict).field("limits", &self.limits).finish_non_exhaustive()
    }
}

/// The id of a cache's connection. It is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub u64);

/// A subscription to another site's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stream {
    /// The site.
    pub site: SiteId,
    /// Distinguishes successive subscriptions.
    pub serial: u64,
}

/// An authenticated user.
#[derive(Debug, Clone)]
pub struct User {
    /// The user's name.
    pub who: String,
    /// The readable scopes.
    pub read: Vec<Scope>,
    /// The writable scopes.
    pub write: Vec<Scope>,
}

/// An input of a site. Inputs for a session or a stream that has ended are ignored.
#[derive(Debug)]
pub enum Input {
    /// The current date.
    Day(Day),
    /// The next record of an [`Output::Read`].
    Record(Position, Vec<u8>),
    /// The end of an [`Output::Read`]: a tail that was read after the request, and below which all records were
    /// delivered.
    ReadDone(Result<Position, String>),
    /// The outcome of an [`Output::Append`]. After an error, the records may or may not be in the history.
    Appended(Result<(), String>),
    /// The next record of another site's history. Trimmed records are skipped.
    Peer(Stream, Position, Vec<u8>),
    /// A stream has ended, and why.
    PeerFailed(Stream, String),
    /// The outcome of an [`Output::Snapshot`]: its length.
    SnapshotDone(Result<usize, String>),
    /// The outcome of an [`Output::Compact`]: the name, the number of updates, and their merge if it succeeded.
    Compacted(Name, usize, Option<Blob>),
    /// A cache has connected and was authenticated.
    Entered(SessionId, User),
    /// A message of a cache, and its length.
    Message(SessionId, ToSite, usize),
    /// A cache's connection has ended.
    Left(SessionId),
    /// Asks the process to stop, so that a standby can take over at once.
    Resign,
}

/// An action for a site's driver. Outputs must be performed in order.
#[derive(Debug)]
pub enum Output {
    /// Read this site's history from this position to its tail. If part of that was trimmed, reload the snapshot.
    Read(Position),
    /// Append these records to this site's history atomically, on condition that this position is its tail.
    Append(Position, Vec<Arc<[u8]>>),
    /// Subscribe to another site's history at this address and position, replacing any other stream of that site.
    Follow(Stream, String, Position),
    /// Stop reading a site.
    Unfollow(SiteId),
    /// Write the snapshot for the mark at this position.
    Snapshot(Position, Box<Ledger>),
    /// Trim this site's history before this position, and then the snapshots of earlier marks.
    Trim(Position),
    /// Merge these Yjs updates of a name.
    Compact(Name, Vec<Blob>),
    /// Send a message; after [`ToCache::Bye`] end the connection.
    Send(SessionId, ToCache),
    /// Read no message from this cache before this time.
    Throttle(SessionId, Millis),
    /// The core has ended. This is its last output.
    End(End),
}

/// Why a core ends.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum End {
    /// It has stopped after [`Input::Resign`].
    #[error("it has resigned")]
    Resigned,
    /// Another process has taken over. Reload the snapshot.
    #[error("another process has written the history")]
    Deposed,
    /// The site was removed from its group permanently.
    #[error("this site was removed: delete its colors, and add it as a new site if it is to serve again")]
    Removed,
    /// The history lacks records that this site wrote, so continuing would reuse dots.
    #[error(
        "the history is a restored or older copy: delete its colors and add it as a new site, or if no other site is \
         left run `flexlog-cache-site recover`"
    )]
    Restored,
    /// This site's history cannot be decoded.
    #[error("record {0:?} of the history {1}")]
    Unreadable(Position, FormatError),
}

/// The status of a process, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The site.
    pub site: SiteId,
    /// Whether this process is the writer.
    pub is_writer: bool,
    /// Whether it has read the history to its end, and found another process to be the writer.
    pub is_standby: bool,
    /// Why it serves no caches.
    pub unavailable: Option<String>,
    /// Current problems with the log, snapshots and other sites.
    pub problems: Vec<String>,
    /// Connected caches.
    pub caches: usize,
    /// Stable objects.
    pub objects: usize,
    /// The bytes that count against [`Limits::site_bytes`].
    pub bytes: usize,
    /// Transactions that are not known to be at enough sites.
    pub unstable: usize,
    /// Calls without an answer.
    pub open_calls: usize,
}

/// One process of a site: its writer, or a standby.
#[derive(Debug)]
pub struct SiteCore {
    config: Config,
    ledger: Ledger,
    history: History,
    /// The newest mark in the history or its queue, updated with later changes.
    mark: Mark,
    /// When the next mark is due.
    next_mark_at: Millis,
    /// The dots whose append is confirmed.
    durable: Vector,
    peers: BTreeMap<SiteId, Peer>,
    streams: u64,
    pruning: Pruning,
    sessions: Sessions,
    users: Users,
    presences: Presences,
    recent: Recent,
    /// Transactions accepted since [`SiteCore::take_accepted`].
    accepted: u64,
    /// Why the core is ending. A writer reports it only after its queue is appended.
    end: Option<End>,
    outputs: Vec<Output>,
}

impl SiteCore {
    /// Starts as a standby, from the first mark of the history, its position, and its snapshot.
    #[must_use]
    pub fn new(config: Config, now: Millis, (position, first): (Position, Mark), ledger: Ledger) -> Self {
        Self {
            config,
            history: History::new(now, position),
            durable: ledger.vector().clone(),
            pruning: Pruning::new(ledger.bytes()),
            ledger,
            mark: first,
            next_mark_at: 0,
            peers: BTreeMap::new(),
            streams: 0,
            sessions: Sessions::default(),
            users: Users::default(),
            presences: Presences::default(),
            recent: Recent::default(),
            accepted: 0,
            end: None,
            outputs: Vec::new(),
        }
    }

    /// Handles an input.
    pub fn handle(&mut self, now: Millis, input: Input) {
        if self.history.is_stopped() {
            return;
        }
        match input {
            Input::Day(day) => self.advance_day(day),
            Input::Record(position, bytes) => self.on_own_record(now, position, &bytes),
            Input::ReadDone(outcome) => self.on_read_done(now, outcome),
            Input::Appended(outcome) => self.on_appended(now, outcome),
            Input::Peer(stream, position, bytes) => self.on_peer_record(now, stream, position, bytes),
            Input::PeerFailed(stream, why) => self.on_peer_failed(now, stream, why),
            Input::SnapshotDone(outcome) => self.on_snapshot_done(now, outcome),
            Input::Compacted(name, count, merged) => self.on_compacted(name, count, merged),
            Input::Entered(session, user) => self.on_session_start(now, session, user),
            Input::Message(session, message, length) => self.on_message(now, session, message, length),
            Input::Left(session) => self.forget_session(session),
            Input::Resign => self.hand_over(End::Resigned),
        }
    }

    /// Returns the outputs that are due.
    pub fn outputs(&mut self, now: Millis) -> Vec<Output> {
        if !self.history.is_stopped() {
            if self.is_writing() {
                self.follow_peers(now);
                self.answer_calls();
                self.prune(now);
                if now >= self.next_mark_at && !self.history.is_stalled(now) {
                    self.queue_mark(now);
                }
            }
            self.serve(now);
            self.drive_history(now);
        }
        std::mem::take(&mut self.outputs)
    }

    /// Whether the history's queue has space for records of other sites. The driver pauses their streams otherwise.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.history.has_room()
    }

    /// Whether [`SiteCore::outputs`] has more to do at once.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.has_calls_to_answer() || self.sessions.work >= serving::MAX_BATCH_WORK_BYTES
    }

    /// The site's state.
    #[must_use]
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// The current group and day, as the next mark will record them.
    #[must_use]
    pub fn mark(&self) -> &Mark {
        &self.mark
    }

    /// The process's role, problems and sizes.
    #[must_use]
    pub fn report(&self, now: Millis) -> Report {
        Report {
            site: self.mark.site,
            is_writer: self.is_writing(),
            is_standby: self.history.is_standby(),
            unavailable: self.unavailable(now),
            problems: self.problems(now),
            caches: self.sessions.len(),
            objects: self.ledger.store().objects().len(),
            bytes: self.ledger.bytes(),
            unstable: self.ledger.unstable(),
            open_calls: self.ledger.open_calls(),
        }
    }

    /// How many transactions and calls it has accepted from caches since the last call of this.
    pub fn take_accepted(&mut self) -> u64 {
        std::mem::take(&mut self.accepted)
    }

    fn problems(&self, now: Millis) -> Vec<String> {
        let is_full = self.ledger.bytes() > self.config.limits.site_bytes;
        let full = is_full.then(|| "the site is full: remove objects, or raise its limit".to_owned());
        let own =
            [self.history.problem(), self.pruning.problem(), self.presences.problem(now), full].into_iter().flatten();
        let unknown = self.unknown_site().map(|site| {
            format!(
                "caches wait for what they have seen of site {site}, which this one does not know: if it is lost, \
                 remove it with --unknown"
            )
        });
        own.chain(self.peer_problems(now)).chain(unknown).collect()
    }

    /// The site's day never decreases, even if its clock does.
    fn advance_day(&mut self, day: Day) {
        planted_bug!(DayFalls => return self.mark.day = day);
        self.mark.day = self.mark.day.max(day);
    }

    /// Whether it may queue records.
    fn is_writing(&self) -> bool {
        self.history.is_writer() && self.end.is_none()
    }

    /// Ends after appending a last mark, which hands the history over to the next process.
    fn hand_over(&mut self, end: End) {
        if self.is_writing() {
            let mark = Mark { writer: None, problems: Vec::new(), ..self.next_mark() };
            self.queue(Record::Mark(Box::new(mark)), None);
            self.end = Some(end);
        } else if self.end.is_none() {
            self.stop(end);
        }
    }

    /// Ends at once.
    fn stop(&mut self, end: End) {
        self.disconnect_all(&format!("it has stopped: {end}"));
        self.history.close();
        self.end = Some(end.clone());
        self.outputs.push(Output::End(end));
    }

    fn next_mark(&self) -> Mark {
        Mark {
            writer: Some(self.config.writer),
            is_first: false,
            vector: self.ledger.vector().clone(),
            stable: self.ledger.stable().clone(),
            ..self.mark.clone()
        }
    }

    fn queue_mark(&mut self, now: Millis) {
        self.next_mark_at = now + HEARTBEAT;
        self.mark.group.set_strict(self.mark.site, &self.config.strict);
        // No site accepts a transaction of such a run any more, and all accepted ones have been copied.
        let days = self.peers.values().map(|peer| peer.last_mark.as_ref().map_or(Day(0), |last_mark| last_mark.day));
        let forgotten = days.fold(self.mark.day, Day::min).minus(REMEMBERED_DAYS);
        if forgotten > self.mark.forgotten && self.history.is_writer() && self.are_removals_complete() {
            self.mark.forgotten = forgotten;
            self.ledger.forget(forgotten);
        }
        let mark = Mark { problems: self.problems(now), ..self.next_mark() };
        self.queue(Record::Mark(Box::new(mark)), None);
    }
}
