//! This site's history: following it as a standby, taking over, and appending as its only writer.
//!
//! Each append is conditional on the tail being directly after the last record that this process has read or written.
//! After a failure the process reads to the tail. Its own records show that the append succeeded, another process's
//! that it is deposed, and none that it may retry. An earlier attempt that is still in flight has the same condition,
//! or one that can never hold again, so at most one commits.

use std::collections::VecDeque;
use std::sync::Arc;

use super::parts::{self, Parts};
use super::{End, FormatError, Mark, Output, Position, Record, SiteCore};
use crate::limits::PATIENCE;
use crate::{Dot, Millis};

/// A standby takes over after this long without a record.
const TAKEOVER_TIMEOUT: Millis = 2000;
/// The interval of a standby's reads, and of a writer's retries after its second failure.
const POLL_INTERVAL: Millis = 100;
const BATCH_RECORDS: usize = 2048;
const BATCH_BYTES: usize = 2 << 20;
/// Above these queue sizes, records of other sites and transactions of caches wait.
const PEER_QUEUE_BYTES: usize = 8 << 20;
const CACHE_QUEUE_BYTES: usize = 64 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Standby,
    /// Its first mark is queued.
    Candidate,
    Writer,
    /// Another site has dots of this site that it lacks: it is deposed, or the history is an older copy. It stops
    /// appending.
    Behind,
    /// A read has begun since then. If that finds no other writer, the history is an older copy.
    Checking,
    Stopped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Io {
    ReadDue,
    Reading,
    ReadyToAppend,
    Appending(usize),
}

#[derive(Debug)]
pub(super) struct History {
    role: Role,
    io: Io,
    /// Whether a read has reached the tail.
    has_read: bool,
    /// No read begins before this.
    read_at: Millis,
    /// The position after the last record read or written.
    next: Position,
    /// Records that are applied to the ledger, and whose append is not confirmed.
    queue: VecDeque<(Arc<[u8]>, Option<Dot>)>,
    queue_bytes: usize,
    /// How many records have left the queue.
    confirmed: u64,
    /// When a writer's record was last read or confirmed.
    last_contact_at: Millis,
    failures: u32,
    parts: Parts,
    problem: Option<String>,
}

impl History {
    pub(super) fn new(now: Millis, first: Position) -> Self {
        Self {
            role: Role::Standby,
            io: Io::ReadDue,
            has_read: false,
            read_at: now,
            next: first,
            queue: VecDeque::new(),
            queue_bytes: 0,
            confirmed: 0,
            last_contact_at: now,
            failures: 0,
            parts: Parts::default(),
            problem: None,
        }
    }

    pub(super) fn is_writer(&self) -> bool {
        self.role == Role::Writer
    }

    pub(super) fn is_standby(&self) -> bool {
        self.role == Role::Standby && self.has_read
    }

    pub(super) fn is_behind(&self) -> bool {
        matches!(self.role, Role::Behind | Role::Checking)
    }

    pub(super) fn fall_behind(&mut self) {
        self.role = Role::Behind;
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.role == Role::Stopped
    }

    pub(super) fn close(&mut self) {
        self.role = Role::Stopped;
    }

    /// Whether the log has confirmed no append for too long.
    pub(super) fn is_stalled(&self, now: Millis) -> bool {
        !self.queue.is_empty() && now >= self.last_contact_at + PATIENCE
    }

    pub(super) fn has_room(&self) -> bool {
        self.queue_bytes < PEER_QUEUE_BYTES
    }

    pub(super) fn has_space_for_caches(&self) -> bool {
        self.queue_bytes < CACHE_QUEUE_BYTES
    }

    /// How many records were ever queued, and how many of them are in the history.
    pub(super) fn progress(&self) -> (u64, u64) {
        (self.confirmed + self.queue.len() as u64, self.confirmed)
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.problem.as_ref().filter(|_| self.failures > 1).map(|why| format!("requests to the log fail: {why}"))
    }

    fn fail(&mut self, now: Millis, why: String) {
        self.read_at = if self.failures == 0 { now } else { now + POLL_INTERVAL };
        self.io = Io::ReadDue;
        self.problem = Some(why);
        self.failures = self.failures.saturating_add(1);
    }
}

impl SiteCore {
    /// Applies a record to the ledger and queues it. `bytes` is its encoding, if the caller has that.
    pub(super) fn queue(&mut self, record: Record, bytes: Option<Vec<u8>>) {
        let mut parts = parts::split(bytes.unwrap_or_else(|| record.encode())).into_iter();
        while let Some(bytes) = parts.next() {
            self.history.queue_bytes += bytes.len();
            self.pruning.grow(bytes.len());
            // The record is durable only with its last part.
            let dot = if parts.len() == 0 { record.dot() } else { None };
            self.history.queue.push_back((bytes, dot));
        }
        self.ledger.add(record);
    }

    pub(super) fn drive_history(&mut self, now: Millis) {
        let is_stalled = self.history.is_stalled(now);
        if let Some(end) = self.end.clone().filter(|_| self.history.queue.is_empty() || is_stalled) {
            return self.stop(end);
        }
        let history = &mut self.history;
        if history.role == Role::Behind && matches!(history.io, Io::ReadDue | Io::ReadyToAppend) {
            history.role = Role::Checking;
            history.io = Io::ReadDue;
        }
        match history.io {
            Io::ReadDue if now >= history.read_at => {
                history.io = Io::Reading;
                self.outputs.push(Output::Read(history.next));
            }
            Io::ReadyToAppend if !history.queue.is_empty() => {
                let mut bytes = 0;
                let records = history.queue.iter().take(BATCH_RECORDS).map(|(record, _)| record.clone());
                let fits = |record: &Arc<[u8]>| {
                    bytes += record.len();
                    bytes - record.len() < BATCH_BYTES
                };
                let records: Vec<Arc<[u8]>> = records.take_while(fits).collect();
                history.io = Io::Appending(records.len());
                self.outputs.push(Output::Append(history.next, records));
            }
            _ => {}
        }
    }

    pub(super) fn on_appended(&mut self, now: Millis, outcome: Result<(), String>) {
        let Io::Appending(count) = self.history.io else { return };
        match outcome {
            Ok(()) => {
                (0..count).for_each(|_| self.confirm(now, self.history.next));
                self.history.io = Io::ReadyToAppend;
            }
            Err(why) => self.history.fail(now, why),
        }
    }

    /// Confirms that the first queued record is in the history, at this position.
    fn confirm(&mut self, now: Millis, position: Position) {
        let history = &mut self.history;
        let Some((bytes, dot)) = history.queue.pop_front() else { return };
        history.queue_bytes -= bytes.len();
        history.confirmed += 1;
        history.next = Position(position.0 + 1);
        history.last_contact_at = now;
        history.failures = 0;
        if history.role == Role::Candidate {
            history.role = Role::Writer;
        }
        dot.into_iter().for_each(|dot| self.durable.add(dot));
        self.confirm_snapshot_mark(position);
    }

    pub(super) fn on_own_record(&mut self, now: Millis, position: Position, bytes: &[u8]) {
        if self.history.queue.front().is_some_and(|(queued, _)| **queued == *bytes) {
            return self.confirm(now, position);
        }
        self.history.next = Position(position.0 + 1);
        let Some(bytes) = self.history.parts.push(bytes.to_vec()) else {
            self.yield_to_writer(now);
            return;
        };
        let record = match Record::decode(&bytes) {
            Ok(Record::Add(site, address)) => return self.change_group(|group| group.add(site, address)),
            Ok(Record::Remove(site)) => return self.change_group(|group| group.remove(site)),
            Ok(record) => record,
            // An operator's order, or an append to the wrong color. A damaged record would show as a missing dot.
            Err(FormatError::Foreign) => return self.erase_if_ordered(&bytes),
            Err(error) => return self.stop(End::Unreadable(position, error)),
        };
        if !self.yield_to_writer(now) {
            return;
        }
        self.pruning.grow(bytes.len());
        match (record.dot(), record) {
            (Some(dot), record) if dot.n == self.ledger.vector().get(dot.site) + 1 => {
                self.durable.add(dot);
                self.ledger.add(record);
            }
            (None, Record::Mark(mark)) if mark.vector == *self.ledger.vector() => self.adopt(*mark),
            _ => self.stop(End::Unreadable(position, FormatError::Foreign)),
        }
    }

    /// Another process has appended. Returns whether this one continues, as a standby.
    fn yield_to_writer(&mut self, now: Millis) -> bool {
        match self.history.role {
            Role::Standby => {}
            // Its mark can no longer be appended, and has changed nothing.
            Role::Candidate => {
                self.history.role = Role::Standby;
                self.history.queue_bytes = 0;
                self.history.queue.clear();
            }
            Role::Writer | Role::Behind | Role::Checking | Role::Stopped => {
                self.stop(End::Deposed);
                return false;
            }
        }
        self.history.last_contact_at = now;
        true
    }

    /// Adopts the state in the writer's mark.
    fn adopt(&mut self, mut mark: Mark) {
        if mark.forgotten > self.mark.forgotten {
            self.ledger.forget(mark.forgotten);
        }
        self.stabilize(&mark.stable);
        // An operator's record may precede a mark that was queued before the writer read that record.
        mark.group.join(&self.mark.group);
        mark.day = mark.day.max(self.mark.day);
        self.mark = mark;
    }

    pub(super) fn on_read_done(&mut self, now: Millis, outcome: Result<Position, String>) {
        let history = &mut self.history;
        match outcome {
            _ if history.io != Io::Reading => return,
            Ok(tail) => {
                history.next = history.next.max(tail);
                history.io = Io::ReadyToAppend;
            }
            Err(why) => return history.fail(now, why),
        }
        match history.role {
            Role::Standby => {}
            Role::Checking => return self.stop(End::Restored),
            _ => return,
        }
        history.failures = 0;
        history.has_read = true;
        if self.mark.cluster != self.config.cluster {
            self.stop(End::Restored);
        } else if self.mark.writer.is_some() && now < history.last_contact_at + TAKEOVER_TIMEOUT {
            history.io = Io::ReadDue;
            history.read_at = now + POLL_INTERVAL;
        } else {
            history.role = Role::Candidate;
            self.queue_mark(now);
        }
    }
}
