//! The writes that are not durable yet, and when they must be synced.
//!
//! Writes are counted from the start of the process. On the fast path a staged append waits for the entry that numbers
//! it, so that one sync covers both. So do the entries that open and close sessions. Every other write is urgent, and a
//! sync covers all writes before it.

use std::collections::VecDeque;

use flexlog_protocol::{Incarnation, Lsn, Time, Token};

/// The longest that a staged append waits for its entry before it is synced alone, in microseconds.
const MAX_DEFER_MICROS: u64 = 5_000;

/// A write that is not durable yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Write {
    Stage(Token),
    Entry(Lsn),
    Fence(Incarnation),
    Copy,
    Checkpoint(Lsn),
    /// A write that needs no action once it is durable.
    Other,
}

#[derive(Debug, Default)]
pub(crate) struct Writes {
    /// Oldest first. The first is number `durable + 1`.
    queue: VecDeque<Write>,
    durable: u64,
    /// The last write that the store is known to have accepted, and the last that was reported before it was durable.
    buffered: u64,
    reported: u64,
    /// The last write that must be synced at once, and when the later ones must be.
    urgent: u64,
    deadline: Option<Time>,
}

impl Writes {
    fn last(&self) -> u64 {
        self.durable + self.queue.len() as u64
    }

    pub(crate) fn push_urgent(&mut self, write: Write) {
        self.queue.push_back(write);
        self.sync_now();
    }

    pub(crate) fn push_deferred(&mut self, now: Time, write: Write) {
        self.queue.push_back(write);
        self.deadline.get_or_insert(now.after(MAX_DEFER_MICROS));
    }

    pub(crate) fn sync_now(&mut self) {
        self.urgent = self.last();
        self.deadline = None;
    }

    pub(crate) fn urgent(&self) -> u64 {
        self.urgent
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.deadline
    }

    pub(crate) fn tick(&mut self, now: Time) {
        if self.deadline.is_some_and(|at| at <= now) {
            self.sync_now();
        }
    }

    pub(crate) fn contains(&self, write: Write) -> bool {
        self.queue.contains(&write)
    }

    pub(crate) fn has_checkpoint(&self) -> bool {
        self.queue.iter().any(|write| matches!(write, Write::Checkpoint(_)))
    }

    /// Takes no action when the matching writes become durable.
    pub(crate) fn ignore(&mut self, matches: impl Fn(Write) -> bool) {
        self.queue.iter_mut().filter(|write| matches(**write)).for_each(|write| *write = Write::Other);
    }

    /// Like [`Self::ignore`], for one recent write.
    pub(crate) fn ignore_last(&mut self, write: Write) {
        if let Some(found) = self.queue.iter_mut().rfind(|other| **other == write) {
            *found = Write::Other;
        }
    }

    /// Removes the oldest write if it is among the first `upto`. Also returns whether it was reported already.
    pub(crate) fn pop_durable(&mut self, upto: u64) -> Option<(Write, bool)> {
        let write = self.queue.pop_front_if(|_| self.durable < upto)?;
        self.durable += 1;
        Some((write, self.durable <= self.reported))
    }

    /// Notes that the store has accepted all writes. Returns the appends for which that is new.
    pub(crate) fn mark_buffered(&mut self) -> impl Iterator<Item = Token> {
        let last = self.last();
        let after = std::mem::replace(&mut self.buffered, last);
        self.staged_between(after, last)
    }

    /// Notes that all buffered appends are reported. Returns those for which that is new.
    pub(crate) fn mark_reported(&mut self) -> impl Iterator<Item = Token> {
        let after = std::mem::replace(&mut self.reported, self.buffered);
        self.staged_between(after, self.buffered)
    }

    fn staged_between(&self, after: u64, upto: u64) -> impl Iterator<Item = Token> {
        let index = |number: u64| number.saturating_sub(self.durable) as usize;
        let writes = self.queue.range(index(after)..index(upto));
        writes.filter_map(|write| if let Write::Stage(token) = write { Some(*token) } else { None })
    }
}
