//! Sends the donor's state to learners.
//!
//! A learner asks for each chunk after the first, so that neither the engine nor the link handles a large state at once.

use std::collections::BTreeMap;

use flexlog_protocol::media::LogEnd;
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::refill::RefillMessage;
use flexlog_protocol::{Lsn, ReplicaId, Time};

use super::pin::Pin;
use crate::STEP_PAUSE_MICROS;
use crate::checkpoint::{Encoder, Journal};
use crate::io::Io;
use crate::state::State;

/// How long a snapshot is kept for a silent learner, in microseconds.
const IDLE_MICROS: u64 = 30_000_000;

/// Decoding takes longer than writing, so a message has less than a chunk of the journal.
const PIECES_PER_CHUNK: usize = 4;

/// A learner's request for a snapshot at or above `min_commit`. `runs` has the last lsn of each epoch in its log.
#[derive(Debug)]
pub(crate) struct SnapshotRequest {
    pub(crate) peer: ReplicaId,
    pub(crate) copy: u64,
    pub(crate) min_commit: Lsn,
    pub(crate) runs: Vec<LogEnd>,
}

#[derive(Debug)]
struct Transfer {
    copy: u64,
    same: Lsn,
    upto: Lsn,
    encoder: Encoder,
    /// At this time the next chunk is sent if it was asked for, and the transfer is dropped otherwise.
    due: Time,
    is_asked: bool,
}

impl Transfer {
    /// Sends a chunk. Returns whether more follow.
    fn send(&mut self, peer: ReplicaId, chunk_bytes: usize, io: &mut Io) -> bool {
        let Self { copy, same, upto, .. } = *self;
        if self.encoder.is_stuck() {
            let why = format!("a page of the tags of replica {} is damaged", io.id);
            io.send_peer(peer, PeerMessage::CannotCopy { copy, why, damaged: true });
            return false;
        }
        let (piece, whole) = self.encoder.next_chunk(chunk_bytes.div_ceil(PIECES_PER_CHUNK));
        io.send_peer(peer, PeerMessage::CopyState { copy, same, upto, piece, whole });
        self.due = io.now.after(IDLE_MICROS);
        self.is_asked = false;
        !whole
    }
}

/// The snapshots that learners wait for.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    /// Requests that wait for the local commit to reach their `min_commit`.
    requests: Vec<SnapshotRequest>,
    /// The copy for which each peer has named the commit of its own state, and that commit.
    known: BTreeMap<ReplicaId, (u64, Lsn)>,
    transfers: BTreeMap<ReplicaId, Transfer>,
}

impl Snapshots {
    pub(crate) fn request(&mut self, request: SnapshotRequest) {
        self.cancel(request.peer);
        self.requests.push(request);
    }

    pub(crate) fn cancel(&mut self, peer: ReplicaId) {
        self.requests.retain(|request| request.peer != peer);
        self.transfers.remove(&peer);
    }

    pub(crate) fn on_has_state(&mut self, peer: ReplicaId, copy: u64, commit: Lsn) {
        self.known.insert(peer, (copy, commit));
    }

    pub(crate) fn on_next_state(&mut self, peer: ReplicaId, copy: u64, now: Time) {
        if let Some(transfer) = self.transfers.get_mut(&peer).filter(|transfer| transfer.copy == copy) {
            // Without a pause, a learner in the same engine would keep it from its clients.
            transfer.due = now.after(STEP_PAUSE_MICROS);
            transfer.is_asked = true;
        }
    }

    /// Answers the requests that the commit has reached.
    pub(crate) fn start(&mut self, state: &mut State, pin: &mut Pin, journal: &Journal, io: &mut Io) {
        let (upto, chunk_bytes) = (state.log.commit(), journal.chunk_bytes());
        for SnapshotRequest { peer, copy, runs, .. } in self.requests.extract_if(.., |it| it.min_commit <= upto) {
            state.tags.merge_all();
            pin.start(peer, upto, io.now);
            let same = state.log.common_prefix_end(&runs);
            io.send_peer(peer, PeerMessage::Refill { copy, message: RefillMessage::Offer });
            let known = self.known.remove(&peer).filter(|(of, commit)| *of == copy && *commit <= same.min(upto));
            let encoder = Encoder::new(state, journal, known.map(|(_, commit)| commit));
            let mut transfer = Transfer { copy, same, upto, encoder, due: io.now, is_asked: true };
            if transfer.send(peer, chunk_bytes, io) {
                self.transfers.insert(peer, transfer);
            }
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.transfers.values().map(|transfer| transfer.due).min()
    }

    pub(crate) fn tick(&mut self, chunk_bytes: usize, io: &mut Io) {
        self.transfers.retain(|peer, it| it.due > io.now || it.is_asked && it.send(*peer, chunk_bytes, io));
    }
}
