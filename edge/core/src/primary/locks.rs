//! The queue of calls, in order of arrival, and the keys that they wait for or have locked.
//!
//! A call waits for each earlier one with which it shares a key, unless both only read that key. A call that lists a
//! range reads every key in it, present or not. Once a call starts, it locks what it may write, and no longer blocks
//! others as a reader. A call that holds locks never waits, so there is no deadlock.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_planted::planted_bug;
use imbl::OrdSet;

use crate::call::Exec;
use crate::data::{Key, Keys};
use crate::listing::Scan;

/// A position in the queue.
type Ticket = u64;

/// The keys that a call needs.
#[derive(Debug, Clone, Default)]
pub(super) struct Claim {
    /// Includes the keys of scans.
    pub(super) reads: Keys,
    pub(super) writes: Keys,
    /// Whether the call may write any key.
    pub(super) is_global: bool,
}

#[derive(Debug)]
struct Entry {
    exec: Exec,
    claim: Claim,
    is_started: bool,
    /// The calls to check again when this one starts or leaves.
    waiters: Vec<Ticket>,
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
    /// The ranges of the calls that have not started yet.
    scans: BTreeMap<Ticket, Vec<Scan>>,
    /// The calls that claim all keys.
    global_claims: BTreeSet<Ticket>,
    /// The calls that may be able to start.
    woken: BTreeSet<Ticket>,
    held: OrdSet<Key>,
    next: Ticket,
}

fn overlaps(scans: &[Scan], writes: &Keys) -> bool {
    writes.iter().any(|key| scans.iter().any(|scan| scan.contains(key)))
}

impl Locks {
    /// Appends a call to the queue. Returns the lock holders that it waits for.
    pub(super) fn enqueue(&mut self, exec: Exec, claim: Claim) -> Vec<Exec> {
        planted_bug!(ReadThenWrite => let claim = Claim { writes: &claim.writes - &claim.reads, ..claim });
        let ticket = self.next;
        self.next += 1;
        let scans: Vec<Scan> = claim.reads.iter().filter_map(|key| Scan::from_key(key)).collect();
        if !scans.is_empty() {
            self.scans.insert(ticket, scans);
        }
        let blocking: Vec<&Ticket> = if claim.is_global {
            self.entries.keys().collect()
        } else {
            self.queues_of(ticket, &claim).filter_map(|queue| queue.writers.first()).collect()
        };
        let blocking = blocking.into_iter().filter_map(|ticket| self.entries.get(ticket));
        let holders = blocking.filter(|entry| entry.is_started).map(|entry| entry.exec).collect();
        for key in &claim.reads {
            self.queues.entry(key.clone()).or_default().readers.insert(ticket);
        }
        for key in &claim.writes {
            self.queues.entry(key.clone()).or_default().writers.insert(ticket);
        }
        if claim.is_global {
            self.global_claims.insert(ticket);
        }
        self.tickets.insert(exec, ticket);
        self.entries.insert(ticket, Entry { exec, claim, is_started: false, waiters: Vec::new() });
        self.woken.insert(ticket);
        holders
    }

    /// Starts the first call that is not blocked, and returns the keys that others hold at this moment.
    pub(super) fn start_next(&mut self) -> Option<(Exec, OrdSet<Key>)> {
        loop {
            let ticket = self.woken.pop_first()?;
            if !self.entries.contains_key(&ticket) {
                continue;
            }
            // Each call waits for its nearest conflict, so that a long queue is not searched whenever its head leaves.
            if let Some(before) = self.nearest_conflict(ticket).and_then(|before| self.entries.get_mut(&before)) {
                before.waiters.push(ticket);
                continue;
            }
            let entry = self.entries.get_mut(&ticket)?;
            let others = self.held.clone();
            entry.is_started = true;
            self.held.extend(entry.claim.writes.iter().cloned());
            self.woken.extend(entry.waiters.drain(..));
            let exec = entry.exec;
            let reads = std::mem::take(&mut entry.claim.reads);
            self.scans.remove(&ticket);
            self.dequeue(&reads, ticket, |queue| &mut queue.readers);
            return Some((exec, others));
        }
    }

    /// Removes a call from the queue.
    pub(super) fn remove(&mut self, exec: Exec) {
        let Some(ticket) = self.tickets.remove(&exec) else { return };
        let Some(Entry { claim, is_started, waiters, .. }) = self.entries.remove(&ticket) else { return };
        self.dequeue(&claim.reads, ticket, |queue| &mut queue.readers);
        self.dequeue(&claim.writes, ticket, |queue| &mut queue.writers);
        for key in claim.writes.iter().filter(|_| is_started) {
            self.held.remove(key);
        }
        self.global_claims.remove(&ticket);
        self.scans.remove(&ticket);
        self.woken.extend(waiters);
    }

    /// Whether another call waits for a key of this holder.
    pub(super) fn is_awaited(&self, exec: Exec) -> bool {
        let Some((ticket, entry)) = self.tickets.get(&exec).and_then(|ticket| self.entries.get_key_value(ticket))
        else {
            return false;
        };
        let mut queues = entry.claim.writes.iter().filter_map(|key| self.queues.get(key));
        self.global_claims.last() > Some(ticket)
            || (entry.claim.is_global && self.entries.len() > 1)
            || queues.any(|queue| !queue.readers.is_empty() || queue.writers.len() > 1)
            || self.scans.values().any(|scans| overlaps(scans, &entry.claim.writes))
    }

    /// The queues of all keys that a call reads or writes, and of those in its ranges.
    fn queues_of<'a: 'b, 'b>(&'a self, ticket: Ticket, claim: &'b Claim) -> impl Iterator<Item = &'a Queue> + 'b {
        let scans = self.scans.get(&ticket).into_iter().flatten();
        let scanned = scans.flat_map(|scan| scan.walk(|interval| self.queues.range::<str, _>(interval)));
        claim.reads.union(&claim.writes).filter_map(|key| self.queues.get(key)).chain(scanned.map(|(_, queue)| queue))
    }

    fn nearest_conflict(&self, ticket: Ticket) -> Option<Ticket> {
        let claim = &self.entries.get(&ticket)?.claim;
        if claim.is_global {
            return self.entries.range(..ticket).next_back().map(|(before, _)| *before);
        }
        let writers = self.queues_of(ticket, claim).map(|queue| &queue.writers);
        let readers = claim.writes.iter().filter_map(|key| self.queues.get(key)).map(|queue| &queue.readers);
        let all = writers.chain(readers).chain([&self.global_claims]);
        let nearest = all.filter_map(|tickets| tickets.range(..ticket).next_back()).max().copied();
        if claim.writes.is_empty() {
            return nearest;
        }
        let mut nearer_scans = self.scans.range(nearest.unwrap_or(0)..ticket);
        nearer_scans.rfind(|(_, scans)| overlaps(scans, &claim.writes)).map(|(scanner, _)| *scanner).or(nearest)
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
