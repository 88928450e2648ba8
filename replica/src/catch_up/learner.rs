//! The learner's side of a copy: the donor's snapshot, a refill from its files, the remaining records color by color,
//! and a checkpoint.
//!
//! Steps that may end the copy return the [`Snapshot`], for the replica to install.

use std::collections::VecDeque;

use bytes::Bytes;
use flexlog_protocol::journal::JournalReady;
use flexlog_protocol::peer::{PeerMessage, ToLeader};
use flexlog_protocol::refill::CopyRange;
use flexlog_protocol::{Color, Lsn, Record, ReplicaId, SeqNum, Time, limits, mark};

use super::COPY_LIMIT;
use crate::Output;
use crate::checkpoint::{Decoded, Decoder, Journal, Tables};
use crate::io::Io;
use crate::log::ShardLog;
use crate::message::{CopyPurpose, FetchId, Persist, Records, RestoreError};
use crate::state::State;
use crate::writes::Write;

/// Microseconds before a learner requests records again that its store had no space for. Meanwhile the store moves
/// records to SSD files.
const RETRY_MICROS: u64 = 100_000;

/// The state of a copy in progress.
#[derive(Debug)]
pub(crate) struct Learner {
    donor: ReplicaId,
    copy: u64,
    step: Step,
    /// The donor has offered a refill.
    pub(crate) may_refill: bool,
    /// Set after the store ran out of space: no request is sent before this time.
    retry_at: Option<Time>,
}

#[derive(Debug)]
enum Step {
    /// Receiving the snapshot's chunks.
    Snapshot(Box<Decoder>),
    /// The engine gets what it can from the donor's files.
    Refill(Box<Snapshot>),
    Records(Box<Transfer>),
    /// The snapshot's tags are written to a new journal.
    Saving(Box<Snapshot>),
    /// All records are written. The copy is durable once the checkpoint at this lsn is.
    Written(Lsn),
}

/// A donor's state as of a committed entry, and the journal that it has here.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) journal: Journal,
    pub(crate) state: State,
    /// The changes that turn the learner's own colors and tags into those of `state`, if the donor has sent only those.
    pub(crate) changes: Option<Vec<u8>>,
}

#[derive(Debug)]
struct Transfer {
    snapshot: Snapshot,
    /// The ranges still to copy. The first has been requested.
    remaining: VecDeque<CopyRange>,
    /// Ranges whose writes the store may still refuse.
    written: Vec<CopyRange>,
    batch: Option<Batch>,
    /// The store has the snapshot's trims and removals.
    is_trimmed: bool,
}

/// The received records of the first range below `covered`, held while they are checked against the store. An
/// interrupted copy, or one that ran out of space, may have left some of them there.
#[derive(Debug)]
struct Batch {
    color: Color,
    covered: SeqNum,
    unchecked: VecDeque<(SeqNum, Record)>,
    /// The fetch that checks the next records.
    fetch: FetchId,
    missing: Records,
}

impl Learner {
    /// Asks `donor` for a snapshot at or above `min_commit`. It may send only the changes to `base`.
    pub(crate) fn start(donor: ReplicaId, min_commit: Lsn, log: &ShardLog, base: Option<Tables>, io: &mut Io) -> Self {
        let copy = io.next_copy(CopyPurpose::CatchUp);
        // Without this, a donor of the preceding release would send all chunks at once.
        io.send_peer(donor, PeerMessage::NextState { copy });
        if base.is_some() {
            io.send_peer(donor, PeerMessage::HasState { copy, commit: log.commit() });
        }
        io.send_peer(donor, PeerMessage::CopyFrom { copy, behind: min_commit, runs: log.runs().to_vec() });
        let step = Step::Snapshot(Box::new(Decoder::with_base(base)));
        Self { donor, copy, step, may_refill: false, retry_at: None }
    }

    pub(crate) fn donor(&self) -> ReplicaId {
        self.donor
    }

    /// Whether a message belongs to this copy.
    pub(crate) fn expects(&self, from: ReplicaId, copy: u64) -> bool {
        (self.donor, self.copy) == (from, copy)
    }

    /// The lsn of the checkpoint that ends the copy, once it is written. The donor is no longer needed then.
    pub(crate) fn checkpoint(&self) -> Option<Lsn> {
        if let Step::Written(upto) = self.step { Some(upto) } else { None }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.retry_at
    }

    fn transfer(&mut self) -> Option<&mut Transfer> {
        if let Step::Records(transfer) = &mut self.step { Some(transfer) } else { None }
    }

    /// Adds a chunk of the snapshot at `upto`. Returns the state after the last chunk.
    pub(crate) fn on_snapshot_chunk(
        &mut self,
        upto: Lsn,
        chunk: &Bytes,
        is_last: bool,
        io: &mut Io,
    ) -> Result<Option<Decoded>, RestoreError> {
        let Step::Snapshot(decoder) = &mut self.step else { return Ok(None) };
        decoder.add(chunk)?;
        if is_last {
            return std::mem::take(decoder).finish(upto).map(Some);
        }
        io.send_peer(self.donor, PeerMessage::NextState { copy: self.copy });
        io.send_leader(ToLeader::Learning);
        Ok(None)
    }

    /// Delays the end of the copy until the snapshot's tags are in its journal.
    pub(crate) fn start_saving(&mut self, snapshot: Snapshot) {
        self.step = Step::Saving(Box::new(snapshot));
    }

    pub(crate) fn is_saving(&self) -> bool {
        matches!(self.step, Step::Saving(_))
    }

    /// Writes a chunk of the snapshot's tags.
    pub(crate) fn save(&mut self, store: JournalReady, io: &mut Io) -> Option<Snapshot> {
        let Step::Saving(snapshot) = &mut self.step else { return None };
        io.send_leader(ToLeader::Learning);
        if !snapshot.journal.advance_rewrite(store, &mut snapshot.state, io) {
            return None;
        }
        let snapshot = std::mem::take(&mut **snapshot);
        self.step = Step::Written(snapshot.state.log.commit());
        Some(snapshot)
    }

    /// Starts copying the records that the snapshot covers and that may be missing in the local state `own`.
    pub(crate) fn copy_records(&mut self, snapshot: Snapshot, own: &State, io: &mut Io) -> Option<Snapshot> {
        let missing_range = |color| {
            let donor_state = snapshot.state.colors.get(color)?;
            let (upto, _) = donor_state.end()?;
            let end = own.colors.end(color).unwrap_or(SeqNum::MIN);
            let from = donor_state.trim_point().map_or(end, |trim| end.max(trim.above()));
            (from < upto).then_some((color, from, upto))
        };
        let remaining: Vec<CopyRange> = snapshot.state.differing(own).into_iter().filter_map(missing_range).collect();
        io.send_leader(ToLeader::Learning);
        if !self.may_refill || remaining.is_empty() {
            return self.copy_by_number(snapshot, remaining, io);
        }
        let upto = snapshot.state.log.commit();
        io.out.push(Output::StartRefill { donor: self.donor, copy: self.copy, upto, ranges: remaining });
        self.step = Step::Refill(Box::new(snapshot));
        None
    }

    pub(crate) fn is_refilling(&self) -> bool {
        matches!(self.step, Step::Refill(_))
    }

    pub(crate) fn on_refilled(&mut self, copy: u64, missing: Vec<CopyRange>, io: &mut Io) -> Option<Snapshot> {
        mark!("a refill ends");
        let snapshot = match &mut self.step {
            Step::Refill(snapshot) if copy == self.copy => std::mem::take(&mut **snapshot),
            _ => return None,
        };
        self.copy_by_number(snapshot, missing, io)
    }

    fn copy_by_number(&mut self, snapshot: Snapshot, remaining: Vec<CopyRange>, io: &mut Io) -> Option<Snapshot> {
        self.step = Step::Records(Box::new(Transfer {
            snapshot,
            remaining: remaining.into(),
            written: Vec::new(),
            batch: None,
            is_trimmed: false,
        }));
        self.advance(io)
    }

    /// Requests the next records, or ends the copy if there are none.
    fn advance(&mut self, io: &mut Io) -> Option<Snapshot> {
        if let Some(&(color, from, upto)) = self.transfer()?.remaining.front() {
            io.send_peer(self.donor, PeerMessage::CopyRead { copy: self.copy, color, from, upto });
            return None;
        }
        // Wait for the writes: the store may still refuse some, and records that an installed snapshot covers are never
        // copied again.
        if io.writes.contains(Write::Copy) {
            return None;
        }
        let snapshot = std::mem::take(&mut self.transfer()?.snapshot);
        self.step = Step::Written(snapshot.state.log.commit());
        Some(snapshot)
    }

    pub(crate) fn on_copied(
        &mut self,
        color: Color,
        records: Records,
        covered: SeqNum,
        io: &mut Io,
    ) -> Option<Snapshot> {
        let transfer = self.transfer()?;
        let (_, first, upto) = *transfer.remaining.front().filter(|(asked, ..)| *asked == color)?;
        let is_in_range = records.first().is_none_or(|(number, _)| *number >= first)
            && records.last().is_none_or(|(number, _)| *number < upto)
            && covered > first;
        if !is_in_range {
            io.stop(format!("replica {} sent records of color {color} that it was not asked for", self.donor));
            return None;
        }
        let unchecked = records.into();
        let fetch = FetchId::default();
        transfer.batch = Some(Batch { color, covered, unchecked, fetch, missing: Vec::new() });
        self.check_batch(io)
    }

    /// Looks up the next records of the batch in the store, or writes the missing ones once all are checked.
    fn check_batch(&mut self, io: &mut Io) -> Option<Snapshot> {
        let Transfer { remaining, written, batch, .. } = self.transfer()?;
        if let Some(Batch { color, covered, unchecked, fetch, .. }) = batch
            && let Some((from, _)) = unchecked.front()
        {
            *fetch = io.fetch(*color, None, *from..*covered, COPY_LIMIT);
            return None;
        }
        let Batch { color, covered, missing, .. } = batch.take()?;
        let (_, first, upto) = remaining.front_mut().filter(|(asked, ..)| *asked == color)?;
        written.extend(missing.first().map(|(first, _)| (color, *first, *upto)));
        *first = covered;
        if covered >= *upto {
            remaining.pop_front();
        }
        // Consecutive records go in one write.
        let mut missing = missing.into_iter().peekable();
        while let Some((first, record)) = missing.next() {
            let mut records = vec![record];
            while records.len() < limits::MAX_RECORDS_PER_TOKEN
                && let Some((_, record)) = missing.next_if(|(n, _)| first.plus(records.len() as u32) == Some(*n))
            {
                records.push(record);
            }
            io.persist(Persist::Copy { color, first, records });
        }
        self.advance(io)
    }

    /// Continues the check of a batch. `stored` has the next records that the store holds in the batch's range.
    pub(crate) fn on_fetched(&mut self, fetch: FetchId, stored: &Records, io: &mut Io) -> Option<Snapshot> {
        let batch = self.transfer()?.batch.as_mut().filter(|batch| batch.fetch == fetch)?;
        let last = stored.last().map_or(SeqNum::MAX, |(last, _)| *last);
        let is_stored = |number: &SeqNum| stored.binary_search_by_key(number, |(number, _)| *number).is_ok();
        if batch.unchecked.front().is_some_and(|(first, _)| is_stored(first)) {
            mark!("a learner already has copied records");
            // Report progress, although there is nothing to write.
            io.send_leader(ToLeader::Learning);
        }
        while let Some((number, record)) = batch.unchecked.pop_front_if(|(number, _)| *number <= last) {
            if !is_stored(&number) {
                batch.missing.push((number, record));
            }
        }
        self.check_batch(io)
    }

    /// Whether records are being written that the store has not refused.
    pub(crate) fn has_unrefused_writes(&self) -> bool {
        matches!(&self.step, Step::Records(transfer) if !transfer.written.is_empty())
    }

    /// Called when copied records have become durable.
    pub(crate) fn on_durable(&mut self, io: &mut Io) -> Option<Snapshot> {
        let transfer = self.transfer().filter(|_| !io.writes.contains(Write::Copy))?;
        transfer.written.clear();
        if transfer.remaining.is_empty() { self.advance(io) } else { None }
    }

    /// The snapshot's trims that the local state lacks, and its removals if they differ. Each copy returns them once.
    pub(crate) fn take_discards(&mut self, own: &State) -> (Vec<Output>, Vec<Output>) {
        let Some(transfer) = self.transfer().filter(|it| !it.is_trimmed) else { return Default::default() };
        transfer.is_trimmed = true;
        let state = &transfer.snapshot.state;
        let colors = state.differing(own);
        let is_known = state.removals(&colors).eq(own.removals(&colors));
        let removals = if is_known { Vec::new() } else { state.removals(&colors).collect() };
        (state.trims_since(own), removals)
    }

    /// Called when the store had no space for copied records. They are requested again after a delay, and answers in
    /// flight are ignored. If space never becomes free, the leader sees no progress.
    pub(crate) fn on_refused(&mut self, io: &mut Io) -> Option<Snapshot> {
        let Transfer { remaining, written, batch, .. } = self.transfer()?;
        for (color, from, upto) in written.drain(..).rev() {
            mark!("copied records are refused");
            match remaining.front_mut() {
                Some((next, first, end)) if (*next, *end) == (color, upto) => *first = from,
                _ => remaining.push_front((color, from, upto)),
            }
        }
        *batch = None;
        self.copy = io.next_copy(CopyPurpose::CatchUp);
        self.retry_at = Some(io.now.after(RETRY_MICROS));
        None
    }

    pub(crate) fn tick(&mut self, io: &mut Io) -> Option<Snapshot> {
        self.retry_at.take_if(|at| *at <= io.now)?;
        self.advance(io)
    }
}
