//! Carries the chunks of a refill from the donor's store to the learner's, with a bounded number in flight.
//!
//! The donor's files change during a pass, so the learner starts another for as long as the last one completed any
//! range. Its replica then copies the rest by number.

use std::collections::BTreeMap;

use flexlog_protocol::media::LogStore;
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::refill::{Chunks, CopyRange, REFILL_WINDOW, RefillMessage};
use flexlog_protocol::{Lsn, ReplicaId, Time};
use flexlog_replica::Input;

use crate::{Engine, Message, SlowRead};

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

impl<S: LogStore> Engine<S> {
    fn send_refill(&mut self, index: usize, to: ReplicaId, copy: u64, message: RefillMessage) {
        self.send_to_peer(self.members[index].id, to, PeerMessage::Refill { copy, message });
    }

    pub(crate) fn start_refill(
        &mut self,
        index: usize,
        donor: ReplicaId,
        copy: u64,
        upto: Lsn,
        missing: Vec<CopyRange>,
    ) {
        self.end_pass(index, Phase::GivenUp);
        let phase = Phase::BeforeFirstPass;
        self.members[index].refills.receiving = Some(Receiving { donor, copy, upto, missing, phase, backlog: 0 });
    }

    /// Handles a message that the member's replica has accepted.
    pub(crate) fn on_refill(&mut self, index: usize, from: ReplicaId, copy: u64, message: RefillMessage) {
        let member = &mut self.members[index];
        let Refills { sending, last_pass, receiving } = &mut member.refills;
        match (message, member.store.refill()) {
            (RefillMessage::Start { ranges, .. }, Some(store)) => {
                *last_pass += 1;
                let (pass, chunks) = (*last_pass, Some(store.chunks(&ranges)));
                sending.insert(from, Sending { copy, pass, chunks, credit: REFILL_WINDOW, heard_at: self.now });
                self.read_chunk(index, from);
            }
            (RefillMessage::Start { .. }, None) => self.send_refill(index, from, copy, RefillMessage::End),
            (RefillMessage::Next, _) => {
                if let Some(sending) = sending.get_mut(&from).filter(|it| it.copy == copy) {
                    sending.credit = REFILL_WINDOW.min(sending.credit + 1);
                    sending.heard_at = self.now;
                    self.read_chunk(index, from);
                }
            }
            (RefillMessage::Chunk(chunk), Some(store)) => {
                let Some(receiving) = receiving.as_mut().filter(|it| it.phase == Phase::InPass) else { return };
                match store.add_chunk(chunk) {
                    Ok(true) => receiving.backlog += 1,
                    Ok(false) => self.end_pass(index, Phase::GivenUp),
                    Err(error) => self.fail(index, &error.to_string()),
                }
            }
            (RefillMessage::End, _) => self.end_pass(index, Phase::AfterPass),
            (RefillMessage::Offer | RefillMessage::Chunk(_), _) => {}
        }
    }

    fn read_chunk(&mut self, index: usize, learner: ReplicaId) {
        if let Some(sending) = self.members[index].refills.sending.get_mut(&learner).filter(|it| it.credit > 0)
            && let Some(mut chunks) = sending.chunks.take()
        {
            sending.credit -= 1;
            let pass = sending.pass;
            self.reads.push(SlowRead::of_chunk(index, move || {
                let message = chunks.next().map_or(RefillMessage::End, RefillMessage::Chunk);
                ChunkRead { learner, pass, chunks, message }
            }));
        }
    }

    pub(crate) fn on_chunk_read(&mut self, index: usize, ChunkRead { learner, pass, chunks, message }: ChunkRead) {
        let all = &mut self.members[index].refills.sending;
        let Some(sending) = all.get_mut(&learner).filter(|it| it.pass == pass) else { return };
        let copy = sending.copy;
        sending.chunks = Some(chunks);
        if message == RefillMessage::End {
            all.remove(&learner);
        }
        self.send_refill(index, learner, copy, message);
        self.read_chunk(index, learner);
    }

    /// Ends the learner's pass, if it is in one, and keeps what has arrived.
    fn end_pass(&mut self, index: usize, next: Phase) {
        let member = &mut self.members[index];
        if let Some(receiving) = member.refills.receiving.as_mut().filter(|it| it.phase == Phase::InPass)
            && let Some(store) = member.store.refill()
        {
            store.end_pass();
            receiving.backlog += 1;
            receiving.phase = next;
        }
    }

    /// Drops the refills that nobody waits for. This may give a store work.
    pub(crate) fn drop_stale_refills(&mut self) {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            member.refills.sending.retain(|_, sending| self.now < sending.heard_at.after(IDLE_MICROS));
            if member.refills.receiving.as_ref().is_some_and(|it| !member.replica.awaits_refill(it.donor, it.copy)) {
                self.end_pass(index, Phase::GivenUp);
                self.members[index].refills.receiving = None;
            }
        }
    }

    /// Acts on the jobs that the learners' stores have finished.
    pub(crate) fn advance_refills(&mut self) {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            let (Some(receiving), None) = (&mut member.refills.receiving, &member.failed) else { continue };
            let backlog = member.store.refill().map_or(0, |store| store.backlog());
            let finished = std::mem::replace(&mut receiving.backlog, backlog).saturating_sub(backlog);
            let Receiving { donor, copy, phase, .. } = *receiving;
            if finished > 0 {
                self.queue.push_back(Message::Member(index, Input::RefillAdvanced));
            }
            if phase == Phase::InPass {
                for _ in 0..finished {
                    self.send_refill(index, donor, copy, RefillMessage::Next);
                }
            } else if backlog == 0 {
                self.next_pass(index);
            }
        }
    }

    /// Starts a pass if it may be of use, and otherwise ends the refill.
    fn next_pass(&mut self, index: usize) {
        let member = &mut self.members[index];
        let Some(mut receiving) = member.refills.receiving.take() else { return };
        let Receiving { donor, copy, upto, phase, .. } = receiving;
        let mut ranges = Vec::new();
        if let Some(store) = member.store.refill() {
            let missing = store.missing(&receiving.missing);
            if phase == Phase::BeforeFirstPass || phase == Phase::AfterPass && missing != receiving.missing {
                ranges = store.begin_pass(upto, &missing);
            }
            receiving.missing = missing;
        }
        if ranges.is_empty() {
            self.queue.push_back(Message::Member(index, Input::Refilled { copy, missing: receiving.missing }));
        } else {
            member.refills.receiving = Some(Receiving { phase: Phase::InPass, ..receiving });
            self.send_refill(index, donor, copy, RefillMessage::Start { upto, ranges });
        }
    }
}
