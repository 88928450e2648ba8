//! A member's writes: submitting them to its store, memory fences, checkpoints and background work.

use std::mem;

use flexlog_protocol::media::{LogStore, Room, StoreError};
use flexlog_protocol::transaction::is_ending;
use flexlog_protocol::{Color, SeqNum, Time, mark};
use flexlog_replica::{Damage, Input, Persist};

use super::{Member, StoreAt};
use crate::admission::stored_bytes;
use crate::router::Router;

/// What became of a write that did not fail the store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Submitted,
    /// It did not fit, or follows an append that did not.
    Refused,
}

impl<S: LogStore> Member<S> {
    /// Submits a write. `announced` is the space that the members assume. The caller refuses an append.
    pub(crate) fn write(
        &mut self,
        write: &Persist,
        announced: Room,
        router: &mut Router,
    ) -> Result<Outcome, StoreError> {
        let result = match write {
            Persist::Stage(append) if self.refusing.stands_before(append) => return Ok(Outcome::Refused),
            Persist::Stage(append) if self.replica.is_numbered(append.token()) => {
                mark!("a numbered append uses the reserve");
                self.store.stage_in_reserve(append)
            }
            // The replica bounds these.
            Persist::Stage(append) if announced == Room::None && is_ending(append) => {
                self.store.stage_in_reserve(append)
            }
            Persist::Stage(append) => self.store.stage(append),
            Persist::Entry(entry) => self.store.append(entry),
            Persist::Fence(incarnation) => self.store.seal(*incarnation),
            Persist::Copy { color, first, records } => self.store.copy(*color, *first, records),
            Persist::Repair { color, number, record } => self.store.repair(*color, *number, record).map(|written| {
                self.repaired += u64::from(written);
                if written && self.begins_repairs(*color, *number, true) {
                    tracing::warn!(store = self.path, %color, %number, "a damaged record was written again");
                }
            }),
            Persist::Truncate { upto, entries } => {
                tracing::info!(
                    replica = %self.id, after = %upto, entries = entries.len(),
                    "rolling back entries that are not known to be committed"
                );
                self.store.truncate(*upto, entries)
            }
            Persist::Commit(upto) => self.store.commit(*upto),
            Persist::Checkpoint { upto, state } if self.replica.ends_copy_at(*upto) => {
                self.store.checkpoint_after_copy(*upto, state)
            }
            Persist::Checkpoint { upto, state } => self.store.checkpoint(*upto, state),
        };
        let outcome = if result.is_ok() { Outcome::Submitted } else { Outcome::Refused };
        match (result, write) {
            // If an append or a copy fitted, a checkpoint may fit too.
            (Ok(()), Persist::Stage(append)) => {
                self.checkpoint_blocked = false;
                self.sync_limit.on_staged(stored_bytes(append));
            }
            (Ok(()), Persist::Copy { .. }) => (self.copy_refused, self.checkpoint_blocked) = (false, false),
            (Ok(()), _) | (Err(StoreError::Full { .. }), Persist::Stage(_)) => {}
            (Err(error @ StoreError::Full { .. }), Persist::Copy { .. }) => {
                if !mem::replace(&mut self.copy_refused, true) {
                    tracing::warn!(
                        replica = %self.id, %error, "no space for records copied from another replica; trim colors or add space"
                    );
                }
                router.tell_member(self.index, Input::CopyRefused);
            }
            (Err(error @ StoreError::Full { .. }), Persist::Repair { color, number, .. }) => {
                mark!("a repair does not fit");
                if self.begins_repairs(*color, *number, false) {
                    tracing::warn!(
                        store = self.path, %color, %number, %error,
                        "no space to repair a damaged record; trim colors or add space"
                    );
                }
            }
            // The space reserved for checkpoints is used up. The next attempt may succeed after a trim.
            (Err(error @ StoreError::Full { .. }), Persist::Checkpoint { upto, .. }) => {
                mark!("a checkpoint does not fit");
                tracing::warn!(replica = %self.id, %error, "no space for a checkpoint; trim colors or add space");
                self.checkpoint_blocked = true;
                // The replica may have written the checkpoint that ends its copy since, and would take this for that.
                if self.replica.ends_copy_at(*upto) {
                    router.tell_member(self.index, Input::CheckpointRefused);
                }
            }
            (Err(error), _) => return Err(error),
        }
        Ok(outcome)
    }

    /// Notes a repair, and returns whether it is the first of a range with the same outcome.
    fn begins_repairs(&mut self, color: Color, number: SeqNum, is_written: bool) -> bool {
        self.next_repair.replace((color, number.above(), is_written)) != Some((color, number, is_written))
    }

    /// Starts one fence for all writes since the previous fence, unless that is in flight or all of them can wait.
    pub(crate) fn start_fence(&mut self, now: Time) -> Result<(), StoreError> {
        let is_due = self.replica.urgent_writes() > self.covered || self.sync_limit.left(1) == 0;
        if self.fence.is_none() && is_due && self.failed.is_none() {
            self.fences.begin(now);
            self.sync_limit.on_sync_started(now);
            self.fence = Some(self.store.fence()?);
            self.covered = self.written;
        }
        Ok(())
    }

    /// Tells the replica if the fence in flight has completed.
    pub(crate) fn poll_fence(&mut self, router: &mut Router) -> Result<(), StoreError> {
        let Some(id) = self.fence else { return Ok(()) };
        if self.store.fenced().inspect_err(|_| self.fence = None)? >= id {
            self.fence = None;
            self.fences.end();
            router.tell_member(self.index, Input::Durable { upto: self.covered });
        }
        Ok(())
    }

    /// Hands out the store's next background work, unless some is in flight.
    pub(crate) fn start_work(&mut self, now: Time, router: &mut Router) -> Result<(), StoreError> {
        if self.working || self.failed.is_some() {
            return Ok(());
        }
        let work = self.store.background(now, self.replica.commit());
        self.damage.extend(self.store.take_damage().into_iter().map(Damage::from));
        if let Some(work) = work? {
            self.working = true;
            router.work.push((StoreAt(self.index), work));
        }
        Ok(())
    }

    /// Asks the replica for the pages of tags, the tag journal and the checkpoint that are due.
    pub(crate) fn request_checkpoint(&mut self, router: &mut Router) {
        if self.failed.is_none() && self.replica.wants_pages() {
            router.tell_member(self.index, Input::Tick);
        }
        if self.failed.is_none()
            && let Some(store) = self.store.journal().and_then(|journal| journal.ready())
            && self.replica.wants_journal_rewrite(store.is_damaged)
        {
            mark!("a tag journal is rewritten");
            router.tell_member(self.index, Input::JournalReady(store));
        }
        // Wait until the previous checkpoint is durable: only then does the store know whether it needs another.
        // Entries are not held back as appends are, so a store that is short of space cannot wait for a pause.
        let is_due = || self.store.room() != Room::Enough && !self.replica.is_writing_checkpoint();
        let may_write = !self.checkpoint_blocked && self.failed.is_none();
        // A replica without a leader learns of no new commits, so a checkpoint gains nothing, unless the replica is
        // a learner or is waiting for records: then it frees the space of records that moved to SSD files.
        let replica = &self.replica;
        let is_useful = replica.is_led() || replica.is_learning() || replica.is_waiting_for_records();
        // The request repeats immediately until the checkpoint is written, so never request one that cannot be
        // written.
        let is_wanted = may_write && is_useful && replica.may_write_checkpoint() && self.store.checkpoint_wanted();
        if is_wanted && (self.fence.is_none() || is_due()) {
            router.tell_member(self.index, Input::CheckpointWanted);
        }
    }
}
