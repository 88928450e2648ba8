//! The list of calls, in order of arrival, and the keys that they wait for or hold.
//!
//! A call waits for each earlier one that it shares a key with, unless both only read that key. Once it starts it holds what it may
//! write, and counts as a reader no more. Holders never wait, so nothing deadlocks.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_planted::planted_bug;
use imbl::OrdSet;

use crate::call::Exec;
use crate::data::{Key, Keys};

/// A place in the list.
type Ticket = u64;

/// What a call needs.
#[derive(Debug, Clone, Default)]
pub(super) struct Claim {
    pub(super) reads: Keys,
    pub(super) writes: Keys,
    /// It may write every key there is.
    pub(super) is_all: bool,
}

#[derive(Debug)]
struct Entry {
    exec: Exec,
    claim: Claim,
    is_started: bool,
    /// Those that are looked at again when this one starts or leaves.
    behind: Vec<Ticket>,
}

#[derive(Debug, Default)]
struct Queue {
    readers: BTreeSet<Ticket>,
    writers: BTreeSet<Ticket>,
}

#[derive(Debug, Default)]
pub(super) struct Locks {
    entries: BTreeMap<Ticket, Entry>,
    tickets: BTreeMap<Exec, Ticket>,
    queues: BTreeMap<Key, Queue>,
    /// Those that claim all keys.
    for_all: BTreeSet<Ticket>,
    /// Those that may be able to start.
    woken: BTreeSet<Ticket>,
    held: OrdSet<Key>,
    next: Ticket,
}

impl Locks {
    /// Puts a call at the end. Returns the holders that it waits for.
    pub(super) fn join(&mut self, exec: Exec, claim: Claim) -> Vec<Exec> {
        planted_bug!(ReadThenWrite => let claim = Claim { writes: &claim.writes - &claim.reads, ..claim });
        let ticket = self.next;
        self.next += 1;
        let in_way: Vec<&Ticket> = if claim.is_all {
            self.entries.keys().collect()
        } else {
            claim.reads.union(&claim.writes).filter_map(|key| self.queues.get(key)?.writers.first()).collect()
        };
        let in_way = in_way.into_iter().filter_map(|ticket| self.entries.get(ticket));
        let holders = in_way.filter(|entry| entry.is_started).map(|entry| entry.exec).collect();
        for key in &claim.reads {
            self.queues.entry(key.clone()).or_default().readers.insert(ticket);
        }
        for key in &claim.writes {
            self.queues.entry(key.clone()).or_default().writers.insert(ticket);
        }
        if claim.is_all {
            self.for_all.insert(ticket);
        }
        self.tickets.insert(exec, ticket);
        self.entries.insert(ticket, Entry { exec, claim, is_started: false, behind: Vec::new() });
        self.woken.insert(ticket);
        holders
    }

    /// Starts the first call that waits for nobody, and gives the keys that others hold at this moment.
    pub(super) fn start_next(&mut self) -> Option<(Exec, OrdSet<Key>)> {
        loop {
            let ticket = self.woken.pop_first()?;
            if !self.entries.contains_key(&ticket) {
                continue;
            }
            // Each waits for the nearest one, so that a long queue is not looked through whenever its first leaves.
            if let Some(before) = self.nearest_conflict(ticket).and_then(|before| self.entries.get_mut(&before)) {
                before.behind.push(ticket);
                continue;
            }
            let entry = self.entries.get_mut(&ticket)?;
            let others = self.held.clone();
            entry.is_started = true;
            self.held.extend(entry.claim.writes.iter().cloned());
            self.woken.extend(entry.behind.drain(..));
            let (exec, reads) = (entry.exec, std::mem::take(&mut entry.claim.reads));
            self.dequeue(&reads, ticket, |queue| &mut queue.readers);
            return Some((exec, others));
        }
    }

    /// Takes a call off the list.
    pub(super) fn leave(&mut self, exec: Exec) {
        let Some(ticket) = self.tickets.remove(&exec) else { return };
        let Some(Entry { claim, is_started, behind, .. }) = self.entries.remove(&ticket) else { return };
        self.dequeue(&claim.reads, ticket, |queue| &mut queue.readers);
        self.dequeue(&claim.writes, ticket, |queue| &mut queue.writers);
        for key in claim.writes.iter().filter(|_| is_started) {
            self.held.remove(key);
        }
        self.for_all.remove(&ticket);
        self.woken.extend(behind);
    }

    /// Whether another call waits for a key of this holder.
    pub(super) fn is_awaited(&self, exec: Exec) -> bool {
        let Some((ticket, entry)) = self.tickets.get(&exec).and_then(|ticket| self.entries.get_key_value(ticket))
        else {
            return false;
        };
        let mut queues = entry.claim.writes.iter().filter_map(|key| self.queues.get(key));
        self.for_all.last() > Some(ticket)
            || (entry.claim.is_all && self.entries.len() > 1)
            || queues.any(|queue| !queue.readers.is_empty() || queue.writers.len() > 1)
    }

    fn nearest_conflict(&self, ticket: Ticket) -> Option<Ticket> {
        let claim = &self.entries.get(&ticket)?.claim;
        if claim.is_all {
            return self.entries.range(..ticket).next_back().map(|(before, _)| *before);
        }
        let queue = |key| self.queues.get(key);
        let writers = claim.reads.union(&claim.writes).filter_map(queue).map(|queue| &queue.writers);
        let readers = claim.writes.iter().filter_map(queue).map(|queue| &queue.readers);
        let all = writers.chain(readers).chain([&self.for_all]);
        all.filter_map(|tickets| tickets.range(..ticket).next_back()).max().copied()
    }

    fn dequeue(&mut self, keys: &Keys, ticket: Ticket, side: fn(&mut Queue) -> &mut BTreeSet<Ticket>) {
        for key in keys {
            let Some(queue) = self.queues.get_mut(key) else { continue };
            side(queue).remove(&ticket);
            if queue.readers.is_empty() && queue.writers.is_empty() {
                self.queues.remove(key);
            }
        }
    }
}
