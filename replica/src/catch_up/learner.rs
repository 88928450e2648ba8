//! The learner's side of a copy: the donor's snapshot, then its records color by color, then a checkpoint.
//!
//! Steps that may end the copy return the [`Snapshot`], for the replica to install.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use flexlog_protocol::peer::{PeerMessage, ToLeader};
use flexlog_protocol::{Color, Lsn, Record, ReplicaId, SeqNum, Time, limits};

use super::COPY_LIMIT;
use crate::color::{ColorState, Colors};
use crate::io::{Io, Write};
use crate::log::ShardLog;
use crate::message::{CopyPurpose, FetchId, Persist, Records};
use crate::state::State;

/// Microseconds after which a learner asks again for what its store had no room for: records move on to SSD files meanwhile.
const RETRY_MICROS: u64 = 100_000;

/// A copy under way.
#[derive(Debug)]
pub(crate) struct Learner {
    donor: ReplicaId,
    copy: u64,
    step: Step,
    /// The store had no room: nothing is asked for before this time.
    retry_at: Option<Time>,
}

#[derive(Debug)]
enum Step {
    /// The snapshot comes in pieces.
    Snapshot(BytesMut),
    Records(Box<Transfer>),
    /// All is written, and will be durable with the checkpoint as of this entry.
    Written(Lsn),
}

/// A donor's state as of a committed entry, as it was sent and decoded.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) bytes: Bytes,
    pub(crate) state: State,
}

/// Numbers of a color: the first, and the exclusive end.
type Span = (Color, SeqNum, SeqNum);

#[derive(Debug)]
struct Transfer {
    snapshot: Snapshot,
    /// Still to copy; the first is being asked for.
    left: VecDeque<Span>,
    /// Written, but may yet be refused by the store.
    written: Vec<Span>,
    batch: Option<Batch>,
}

/// All records of the first span below `covered`, until it is known which of them the store has already: a copy that was
/// broken off, or that there was no room for, may have left some.
#[derive(Debug)]
struct Batch {
    color: Color,
    covered: SeqNum,
    unchecked: VecDeque<(SeqNum, Record)>,
    /// The read that checks the next of them.
    fetch: FetchId,
    missing: Records,
}

impl Learner {
    /// Asks `donor` for a snapshot at or above `behind`.
    pub(crate) fn start(donor: ReplicaId, behind: Lsn, log: &ShardLog, io: &mut Io) -> Self {
        let copy = io.next_copy(CopyPurpose::CatchUp);
        io.send_peer(donor, PeerMessage::CopyFrom { copy, behind, runs: log.runs().to_vec() });
        Self { donor, copy, step: Step::Snapshot(BytesMut::new()), retry_at: None }
    }

    pub(crate) fn donor(&self) -> ReplicaId {
        self.donor
    }

    /// Whether a message belongs to this copy.
    pub(crate) fn expects(&self, from: ReplicaId, copy: u64) -> bool {
        (self.donor, self.copy) == (from, copy)
    }

    /// The checkpoint that ends the copy, once it is written: the donor is not needed any more.
    pub(crate) fn checkpoint(&self) -> Option<Lsn> {
        if let Step::Written(upto) = self.step { Some(upto) } else { None }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.retry_at
    }

    fn transfer(&mut self) -> Option<&mut Transfer> {
        if let Step::Records(transfer) = &mut self.step { Some(transfer) } else { None }
    }

    /// Takes a piece of the snapshot. Returns all of them with the last.
    pub(crate) fn on_piece(&mut self, piece: &[u8], is_last: bool) -> Option<Bytes> {
        let Step::Snapshot(bytes) = &mut self.step else { return None };
        bytes.extend_from_slice(piece);
        is_last.then(|| std::mem::take(bytes).freeze())
    }

    /// Starts on the records that the snapshot covers, and that a store with `own` colors may lack.
    pub(crate) fn copy_records(&mut self, snapshot: Snapshot, own: &Colors, io: &mut Io) -> Option<Snapshot> {
        let lacking = |(color, theirs): (Color, &ColorState)| {
            let (upto, _) = theirs.end()?;
            let end = own.get(color).and_then(ColorState::end).map_or(SeqNum::MIN, |(end, _)| end);
            let from = theirs.trim_point().map_or(end, |trim| end.max(trim.above()));
            (from < upto).then_some((color, from, upto))
        };
        let mut left: Vec<Span> = snapshot.state.colors.iter().filter_map(lacking).collect();
        left.sort_unstable();
        self.step = Step::Records(Box::new(Transfer { snapshot, left: left.into(), written: Vec::new(), batch: None }));
        io.send_leader(ToLeader::Learning);
        self.advance(io)
    }

    /// Asks for the next records, or ends the copy if there are none.
    fn advance(&mut self, io: &mut Io) -> Option<Snapshot> {
        if let Some(&(color, from, upto)) = self.transfer()?.left.front() {
            io.send_peer(self.donor, PeerMessage::CopyRead { copy: self.copy, color, from, upto });
            return None;
        }
        // The store may still refuse some of them, and what the snapshot covers is not copied again.
        if io.writes.contains(&Write::Copy) {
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
        let (_, first, upto) = *transfer.left.front().filter(|(asked, ..)| *asked == color)?;
        let fits = records.first().is_none_or(|(number, _)| *number >= first)
            && records.last().is_none_or(|(number, _)| *number < upto)
            && covered > first;
        if !fits {
            io.stop(format!("replica {} sent records of color {color} that it was not asked for", self.donor));
            return None;
        }
        let (unchecked, fetch) = (records.into(), FetchId::default());
        transfer.batch = Some(Batch { color, covered, unchecked, fetch, missing: Vec::new() });
        self.check_batch(io)
    }

    /// Looks the next records of the batch up in the store, or writes the missing ones once all are checked.
    fn check_batch(&mut self, io: &mut Io) -> Option<Snapshot> {
        let Transfer { left, written, batch, .. } = self.transfer()?;
        if let Some(Batch { color, covered, unchecked, fetch, .. }) = batch
            && let Some((from, _)) = unchecked.front()
        {
            *fetch = io.fetch(*color, None, *from..*covered, COPY_LIMIT);
            return None;
        }
        let Batch { color, covered, missing, .. } = batch.take()?;
        let (_, first, upto) = left.front_mut().filter(|(asked, ..)| *asked == color)?;
        written.extend(missing.first().map(|(first, _)| (color, *first, *upto)));
        *first = covered;
        if covered >= *upto {
            left.pop_front();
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

    /// `stored`: the next records that the store has of the batch's numbers.
    pub(crate) fn on_fetched(&mut self, fetch: FetchId, stored: &Records, io: &mut Io) -> Option<Snapshot> {
        let batch = self.transfer()?.batch.as_mut().filter(|batch| batch.fetch == fetch)?;
        let last = stored.last().map_or(SeqNum::MAX, |(last, _)| *last);
        let is_stored = |number: &SeqNum| stored.binary_search_by_key(number, |(number, _)| *number).is_ok();
        if batch.unchecked.front().is_some_and(|(first, _)| is_stored(first)) {
            // It is progress, though there is nothing to write.
            io.send_leader(ToLeader::Learning);
        }
        while let Some((number, record)) = batch.unchecked.pop_front_if(|(number, _)| *number <= last) {
            if !is_stored(&number) {
                batch.missing.push((number, record));
            }
        }
        self.check_batch(io)
    }

    /// Some copied records are durable.
    pub(crate) fn on_durable(&mut self, io: &mut Io) -> Option<Snapshot> {
        let transfer = self.transfer().filter(|_| !io.writes.contains(&Write::Copy))?;
        transfer.written.clear();
        if transfer.left.is_empty() { self.advance(io) } else { None }
    }

    /// The store had no room for some copied records: they are asked for again after a moment, and answers that are on their
    /// way do not count. If there is never room the leader will see no progress.
    pub(crate) fn on_refused(&mut self, io: &mut Io) -> Option<Snapshot> {
        let Transfer { left, written, batch, .. } = self.transfer()?;
        for (color, from, upto) in written.drain(..).rev() {
            match left.front_mut() {
                Some((next, first, _)) if *next == color => *first = from,
                _ => left.push_front((color, from, upto)),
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
