//! The state of the session model. Seqs count from 0, and an append's number is the index of its entry.

use crate::words::{List, Set};

pub(super) const CLIENTS: usize = 2;
pub(super) const MEMBERS: usize = 2;
pub(super) const SEQS: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct State {
    /// The leader's log. It is empty if a failover has lost the opening.
    pub(super) log: List<Entry, { SEQS + 2 }>,
    pub(super) members: [Member; MEMBERS],
    pub(super) clients: [[Append; SEQS]; CLIENTS],
    /// Whether the leader was asked to close the session.
    pub(super) is_closing: bool,
    pub(super) disconnects: u8,
    pub(super) restarts: u8,
    pub(super) failovers: u8,
}

/// Stands for the bytes and the stamp of an append under a given seq.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Identity {
    /// It was made before the snapshot.
    Inherited,
    /// This clone made it.
    Of(u8),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Entry {
    #[default]
    Open,
    /// An earlier leader's entry has no digest.
    Assign {
        seq: u8,
        digest: Option<Identity>,
    },
    Close,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Member {
    /// The length of its log.
    pub(super) accepted: u8,
    pub(super) phase: Phase,
    pub(super) slots: [Slot; SEQS],
}

/// What a member knows of the session.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Phase {
    #[default]
    Open,
    /// It has asked for the closing, and accepts no further append.
    Closing,
    /// It knows that the closing has committed.
    Closed,
    /// It no longer keeps the closed session.
    Evicted,
}

/// A token at a member.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Slot {
    /// The records in the store.
    pub(super) copy: Option<Identity>,
    pub(super) memory: Memory,
    /// The clients that have sent this copy over their current connection.
    pub(super) senders: Set,
}

/// What a member remembers of a token without reading its store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Memory {
    #[default]
    Complete,
    /// A restart has lost the identity.
    NumberOnly,
    /// The low mark of the connection that sent the copy has passed it.
    ForgottenBySender,
    /// It is below the low mark for any other reason.
    Forgotten,
}

/// An append at its client.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Append {
    pub(super) outcome: Outcome,
    pub(super) lanes: [Lane; MEMBERS],
    /// A member may have accepted it before the sends that `lanes` describes.
    pub(super) sent_earlier: bool,
}

/// The last send of an append over the current connection to a member.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Lane {
    #[default]
    Unsent,
    Waiting,
    Refused,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Outcome {
    #[default]
    Open,
    Acknowledged(u8),
    /// The client has given up.
    Unknown,
    /// The client may use a new token.
    NotStored,
    /// After `NotStored`, it was stored in the clone's own session.
    Moved,
    /// After `NotStored`, it failed to keep the order.
    Overtaken,
}

impl Slot {
    pub(super) fn is_forgotten(self) -> bool {
        matches!(self.memory, Memory::ForgottenBySender | Memory::Forgotten)
    }
}

impl Append {
    pub(super) fn finish(&mut self, outcome: Outcome) {
        *self = Self { outcome, ..Self::default() };
    }
}

impl State {
    /// The length of the log that both members have.
    pub(super) fn commit(&self) -> u8 {
        self.members[0].accepted.min(self.members[1].accepted)
    }

    /// The number of a token in the leader's log.
    pub(super) fn number(&self, token: usize) -> Option<u8> {
        let assigns = |entry: &Entry| matches!(entry, Entry::Assign { seq, .. } if usize::from(*seq) == token);
        self.log.iter().position(assigns).map(|index| index as u8)
    }

    pub(super) fn is_numbered_at(&self, member: usize, seq: usize) -> bool {
        self.number(seq).is_some_and(|number| number < self.members[member].accepted)
    }

    pub(super) fn committed_number(&self, seq: usize) -> Option<u8> {
        self.number(seq).filter(|number| *number < self.commit())
    }

    /// Whether the first `length` entries close the session.
    pub(super) fn is_closed_within(&self, length: u8) -> bool {
        self.log[..usize::from(length)].contains(&Entry::Close)
    }

    pub(super) fn disconnect(&mut self, client: usize, member: usize) {
        for slot in &mut self.members[member].slots {
            slot.senders = slot.senders.without(client);
        }
        for append in &mut self.clients[client] {
            append.sent_earlier |= append.lanes[member] != Lane::Unsent;
            append.lanes[member] = Lane::Unsent;
        }
    }

    /// Merges states that differ only in what no process can observe.
    pub(super) fn retire(&mut self) {
        for append in self.clients.iter_mut().flatten().filter(|append| append.sent_earlier) {
            append.lanes = append.lanes.map(|lane| if lane == Lane::Refused { Lane::Waiting } else { lane });
        }
        self.is_closing &= !self.log.contains(&Entry::Close);
        for member in self.members.iter_mut().filter(|member| member.phase == Phase::Evicted) {
            member.slots = member.slots.map(|slot| Slot { copy: slot.copy, ..Slot::default() });
        }
    }
}
