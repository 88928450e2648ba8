//! Carries the chunks of a refill from the donor's store to the learner's, with a bounded number in flight.
//!
//! The donor's files change during a pass, so the learner starts another for as long as the last one completed any
//! range. Its replica then copies the rest by number.

use std::collections::BTreeMap;

use flexlog_protocol::media::{LogStore, StoreError};
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::refill::{Chunks, CopyRange, REFILL_WINDOW, RefillMessage};
use flexlog_protocol::{Lsn, ReplicaId, Time};
use flexlog_replica::Input;

use crate::router::Router;
use crate::{Member, SlowRead};

/// The time after which a donor drops the pass of a silent learner, in microseconds. A pass keeps removed files open.
const IDLE_MICROS: u64 = 60_000_000;

/// A member's refills.
#[derive(Default)]
pub(crate) struct Refills {
    sending: BTreeMap<ReplicaId, Sending>,
    last_pass: u64,
    receiving: Option<Receiving>,
}

/// A donor's pass.
struct Sending {
    copy: u64,
    pass: u64,
    /// `None` while a read has it.
    chunks: Option<Chunks>,
    credit: usize,
    heard_at: Time,
}

/// The result of a donor's read.
pub(crate) struct ChunkRead {
    learner: ReplicaId,
    pass: u64,
    chunks: Chunks,
    message: RefillMessage,
}

/// A learner's refill.
struct Receiving {
    donor: ReplicaId,
    copy: u64,
    upto: Lsn,
    /// The ranges that were missing before the current pass.
    missing: Vec<CopyRange>,
    phase: Phase,
    /// The store's backlog when progress was last reported, plus the jobs added since.
    backlog: usize,
}

/// In all phases but `InPass`, the learner waits for its store's backlog.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    BeforeFirstPass,
    InPass,
    AfterPass,
    GivenUp,
}

impl<S: LogStore> Member<S> {
    fn send_refill(&self, to: ReplicaId, copy: u64, message: RefillMessage, router: &mut Router) {
        router.send_to_peer(self.id, to, PeerMessage::Refill { copy, message });
    }

    pub(crate) fn start_refill(&mut self, donor: ReplicaId, copy: u64, upto: Lsn, missing: Vec<CopyRange>) {
        self.end_pass(Phase::GivenUp);
        let phase = Phase::BeforeFirstPass;
        self.refills.receiving = Some(Receiving { donor, copy, upto, missing, phase, backlog: 0 });
    }

    /// Handles a message that the replica has accepted.
    pub(crate) fn on_refill(
        &mut self,
        now: Time,
        from: ReplicaId,
        copy: u64,
        message: RefillMessage,
        router: &mut Router,
    ) -> Result<(), StoreError> {
        let Refills { sending, last_pass, receiving } = &mut self.refills;
        match (message, self.store.refill()) {
            (RefillMessage::Start { ranges, .. }, Some(store)) => {
                *last_pass += 1;
                let (pass, chunks) = (*last_pass, Some(store.chunks(&ranges)));
                sending.insert(from, Sending { copy, pass, chunks, credit: REFILL_WINDOW, heard_at: now });
                self.read_chunk(from, router);
            }
            (RefillMessage::Start { .. }, None) => self.send_refill(from, copy, RefillMessage::End, router),
            (RefillMessage::Next, _) => {
                if let Some(sending) = sending.get_mut(&from).filter(|it| it.copy == copy) {
                    sending.credit = REFILL_WINDOW.min(sending.credit + 1);
                    sending.heard_at = now;
                    self.read_chunk(from, router);
                }
            }
            (RefillMessage::Chunk(chunk), Some(store)) => {
                let Some(receiving) = receiving.as_mut().filter(|it| it.phase == Phase::InPass) else { return Ok(()) };
                if store.add_chunk(chunk)? {
                    receiving.backlog += 1;
                } else {
                    self.end_pass(Phase::GivenUp);
                }
            }
            (RefillMessage::End, _) => self.end_pass(Phase::AfterPass),
            (RefillMessage::Offer | RefillMessage::Chunk(_), _) => {}
        }
        Ok(())
    }

    fn read_chunk(&mut self, learner: ReplicaId, router: &mut Router) {
        if let Some(sending) = self.refills.sending.get_mut(&learner).filter(|it| it.credit > 0)
            && let Some(mut chunks) = sending.chunks.take()
        {
            sending.credit -= 1;
            let pass = sending.pass;
            router.reads.push(SlowRead::of_chunk(self.index, move || {
                let message = chunks.next().map_or(RefillMessage::End, RefillMessage::Chunk);
                ChunkRead { learner, pass, chunks, message }
            }));
        }
    }

    pub(crate) fn on_chunk_read(
        &mut self,
        ChunkRead { learner, pass, chunks, message }: ChunkRead,
        router: &mut Router,
    ) {
        let all = &mut self.refills.sending;
        let Some(sending) = all.get_mut(&learner).filter(|it| it.pass == pass) else { return };
        let copy = sending.copy;
        sending.chunks = Some(chunks);
        if message == RefillMessage::End {
            all.remove(&learner);
        }
        self.send_refill(learner, copy, message, router);
        self.read_chunk(learner, router);
    }

    /// Ends the learner's pass, if it is in one, and keeps what has arrived.
    fn end_pass(&mut self, next: Phase) {
        if let Some(receiving) = self.refills.receiving.as_mut().filter(|it| it.phase == Phase::InPass)
            && let Some(store) = self.store.refill()
        {
            store.end_pass();
            receiving.backlog += 1;
            receiving.phase = next;
        }
    }

    /// Drops the refills that nobody waits for. This may give the store work.
    pub(crate) fn drop_stale_refills(&mut self, now: Time) {
        self.refills.sending.retain(|_, sending| now < sending.heard_at.after(IDLE_MICROS));
        if self.refills.receiving.as_ref().is_some_and(|it| !self.replica.awaits_refill(it.donor, it.copy)) {
            self.end_pass(Phase::GivenUp);
            self.refills.receiving = None;
        }
    }

    /// Acts on the jobs that a learner's store has finished.
    pub(crate) fn advance_refill(&mut self, router: &mut Router) {
        let (Some(receiving), None) = (&mut self.refills.receiving, &self.failed) else { return };
        let backlog = self.store.refill().map_or(0, |store| store.backlog());
        let finished = std::mem::replace(&mut receiving.backlog, backlog).saturating_sub(backlog);
        let Receiving { donor, copy, phase, .. } = *receiving;
        if finished > 0 {
            router.tell_member(self.index, Input::RefillAdvanced);
        }
        if phase == Phase::InPass {
            for _ in 0..finished {
                self.send_refill(donor, copy, RefillMessage::Next, router);
            }
        } else if backlog == 0 {
            self.next_pass(router);
        }
    }

    /// Starts a pass if it may be of use, and otherwise ends the refill.
    fn next_pass(&mut self, router: &mut Router) {
        let Some(mut receiving) = self.refills.receiving.take() else { return };
        let Receiving { donor, copy, upto, phase, .. } = receiving;
        let mut ranges = Vec::new();
        if let Some(store) = self.store.refill() {
            let missing = store.missing(&receiving.missing);
            if phase == Phase::BeforeFirstPass || phase == Phase::AfterPass && missing != receiving.missing {
                ranges = store.begin_pass(upto, &missing);
            }
            receiving.missing = missing;
        }
        if ranges.is_empty() {
            router.tell_member(self.index, Input::Refilled { copy, missing: receiving.missing });
        } else {
            self.refills.receiving = Some(Receiving { phase: Phase::InPass, ..receiving });
            self.send_refill(donor, copy, RefillMessage::Start { upto, ranges }, router);
        }
    }
}
