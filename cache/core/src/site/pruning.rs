//! Pruning: a snapshot as of a mark, and a trim up to that mark once every site has all earlier records.
//!
//! A trim may take effect long after it was requested, and a site that is added meanwhile must not need the trimmed
//! records. So a later mark announces the trim, which begins only once that mark is in the history.

use std::collections::BTreeSet;

use super::{Ledger, Output, Position, SiteCore};
use crate::{Millis, Name, Vector};

const RETRY_DELAY: Millis = 30_000;

#[derive(Debug)]
enum Stage {
    /// Waits until the history has grown enough, and at least until this time.
    Idle(Millis),
    /// The snapshot's mark is queued, with this sequence number.
    Marking(u64, Box<Ledger>),
    Writing(Position, Vector),
    Waiting(Position, Vector),
    /// The mark that announces the trim is queued, with this sequence number.
    Announcing(u64, Position),
}

#[derive(Debug)]
pub(super) struct Pruning {
    stage: Stage,
    /// The bytes appended since the last snapshot's mark.
    grown_bytes: usize,
    /// The size of that snapshot.
    size: usize,
    /// How many sites its mark names as removed.
    removed: usize,
    /// Set from an erasure until the next snapshot's mark, to the texts that were being merged. The snapshot waits for
    /// them, since only a merge drops a deleted text's content.
    pub(super) erasure: Option<BTreeSet<Name>>,
    problem: Option<String>,
}

impl Pruning {
    pub(super) fn new(size: usize) -> Self {
        Self { stage: Stage::Idle(0), grown_bytes: 0, size, removed: 0, erasure: None, problem: None }
    }

    pub(super) fn grow(&mut self, bytes: usize) {
        self.grown_bytes = self.grown_bytes.saturating_add(bytes);
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.problem.as_ref().map(|why| format!("the history is not trimmed, since no snapshot can be written: {why}"))
    }
}

impl SiteCore {
    pub(super) fn prune(&mut self, now: Millis) {
        let is_due = match &mut self.pruning.erasure {
            Some(merging) => {
                while merging.last().is_some_and(|name| !self.sessions.compacting.contains(name)) {
                    merging.pop_last();
                }
                merging.is_empty()
            }
            None => self.pruning.grown_bytes >= self.pruning.size.max(self.config.limits.snapshot_bytes),
        };
        self.pruning.stage = match std::mem::replace(&mut self.pruning.stage, Stage::Idle(now)) {
            // While a site is unreachable no snapshot could be used, and each new writer would add another.
            Stage::Idle(at) if is_due && now >= at && self.are_all_peers_reachable(now) => self.mark_snapshot(now),
            // A removed site that still runs cannot read past a first mark that is ahead of it, so that mark must
            // record the removal.
            Stage::Waiting(..) if self.pruning.removed != self.mark.group.removed.len() => {
                self.pruning.grown_bytes = usize::MAX;
                Stage::Idle(now)
            }
            // Use a mark that is due anyway: an extra one would grow the history, and could trigger snapshots
            // endlessly.
            Stage::Waiting(position, vector)
                if now >= self.next_mark_at && self.peers.values().all(|peer| peer.vector.covers(&vector)) =>
            {
                self.mark.start = position;
                self.queue_mark(now);
                Stage::Announcing(self.history.progress().0, position)
            }
            Stage::Announcing(at, position) if self.history.progress().1 >= at => {
                self.outputs.push(Output::Trim(position));
                Stage::Idle(now)
            }
            stage => stage,
        };
    }

    fn mark_snapshot(&mut self, now: Millis) -> Stage {
        let mut ledger = Box::new(self.ledger.clone());
        self.queue_mark(now);
        self.pruning.removed = self.mark.group.removed.len();
        self.pruning.erasure = None;
        ledger.forget(self.mark.forgotten);
        Stage::Marking(self.history.progress().0, ledger)
    }

    /// The record at this position has just been confirmed.
    pub(super) fn confirm_snapshot_mark(&mut self, position: Position) {
        let confirmed = self.history.progress().1;
        if matches!(self.pruning.stage, Stage::Marking(at, _) if at == confirmed)
            && let Stage::Marking(_, ledger) = std::mem::replace(&mut self.pruning.stage, Stage::Idle(0))
        {
            self.pruning.stage = Stage::Writing(position, ledger.vector().clone());
            self.pruning.grown_bytes = 0;
            self.outputs.push(Output::Snapshot(position, ledger));
        }
    }

    pub(super) fn on_snapshot_done(&mut self, now: Millis, outcome: Result<usize, String>) {
        let pruning = &mut self.pruning;
        let Stage::Writing(position, vector) = &pruning.stage else { return };
        match outcome {
            Ok(size) => {
                pruning.size = size;
                pruning.stage = Stage::Waiting(*position, vector.clone());
                pruning.problem = None;
            }
            Err(why) => {
                pruning.grown_bytes = usize::MAX;
                pruning.stage = Stage::Idle(now + RETRY_DELAY);
                pruning.problem = Some(why);
            }
        }
    }
}
