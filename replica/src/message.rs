//! What a member is told, and what it wants done.

use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::api::{Answer, AppendRequest, Request, StagedReport};
use flexlog_protocol::media::{Query, ReadError, Room};
use flexlog_protocol::peer::{LeaderEnvelope, PeerMessage, ToLeader, ToMember};
use flexlog_protocol::{
    Append, Color, Entry, Epoch, Incarnation, Lsn, Position, Record, ReplicaId, SeqNum, Tag, Token, ViewNumber,
};

/// A client's connection, as the engine names it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ConnId(pub u64);

/// Names a fetch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct FetchId(pub(crate) u64);

/// A read of the store. If it finds no record, there is none in its whole range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fetch {
    /// Names it in [`Input::Fetched`].
    pub id: FetchId,
    /// Which records, and how many; but for the tag, which a query can only borrow.
    pub query: Query<'static>,
    /// Only records with this tag.
    pub tag: Option<Tag>,
    /// Only the last record below the end of the range; see `LogStore::prev`.
    pub is_backward: bool,
}

/// Records with their numbers, in order.
pub(crate) type Records = Vec<(SeqNum, Record)>;

/// Why a replica copies records from another one. It travels in the id `copy` of a [`PeerMessage`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyPurpose {
    /// An entry waits for an append that the other knows by its numbers alone. The id is 0.
    Pull,
    /// A learner catches up. The id is a serial number from 1 on.
    CatchUp,
    /// A record is damaged. The id is a serial number with the highest bit set.
    Repair,
}

impl CopyPurpose {
    const REPAIR_BIT: u64 = 1 << 63;

    /// The purpose of the copy with this id.
    #[must_use]
    pub fn of(copy: u64) -> Self {
        match copy {
            0 => Self::Pull,
            Self::REPAIR_BIT.. => Self::Repair,
            _ => Self::CatchUp,
        }
    }

    pub(crate) fn id(self, serial: u64) -> u64 {
        match self {
            Self::Pull => 0,
            Self::CatchUp => serial,
            Self::Repair => Self::REPAIR_BIT | serial,
        }
    }
}

/// Numbers whose records cannot be read as they were written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    /// The log.
    pub color: Color,
    /// The first number that may be affected.
    pub number: SeqNum,
    /// Exclusive: no number from here on is. The same as `number` where it is not known which are.
    pub end: SeqNum,
    /// What is wrong, and where.
    pub why: String,
}

impl From<ReadError> for Damage {
    fn from(error: ReadError) -> Self {
        let why = error.to_string();
        let (ReadError::Damaged { color, number, end, .. }
        | ReadError::Io { color, number, end, .. }
        | ReadError::Unavailable { color, number, end, .. }) = error;
        Self { color, number, end, why }
    }
}

/// What a member is told.
#[derive(Clone, Debug)]
pub enum Input {
    /// A client asks for something; appends and what the node itself answers aside.
    Request {
        /// The client.
        from: ConnId,
        /// What it asks.
        request: Request,
    },
    /// A client appends.
    Append {
        /// The client.
        from: ConnId,
        /// What it appends.
        request: Arc<AppendRequest>,
    },
    /// A client is gone.
    Disconnected(ConnId),
    /// A client does not take what it is sent: nothing more is read for it for now.
    Full(ConnId),
    /// It has taken what there was.
    Taken(ConnId),
    /// The shard leader speaks.
    Leader(LeaderEnvelope<ToMember>),
    /// The process at this position is another one than before, or does not have all that was said to it.
    LeaderReplaced(Position),
    /// Another member speaks.
    Peer {
        /// The member.
        from: ReplicaId,
        /// What it says.
        message: PeerMessage,
    },
    /// The first `upto` of all [`Output::Persist`] since the start are durable.
    Durable {
        /// How many.
        upto: u64,
    },
    /// The process of another replica is another one than before, or something that was said to it is lost.
    PeerReplaced(ReplicaId),
    /// What room the members' stores have for appends. New ones are refused while that is not [`Room::Enough`]: as
    /// [`Busy`](flexlog_protocol::api::AppendRefusal::Busy) where there will be, else as
    /// [`Full`](flexlog_protocol::api::AppendRefusal::Full).
    Room(Room),
    /// The store had no room for this append: nothing of it is there. Its [`Output::Persist`] counts as done.
    StageRefused(Token),
    /// The store had no room for a [`Persist::Copy`]: nothing of it is there, and it counts as done.
    CopyRefused,
    /// The store had no room for a [`Persist::Checkpoint`]: it is not there, and counts as done.
    CheckpointRefused,
    /// Acknowledgements and commits are about to wait for other messages, unless a tail is asked for.
    CommitsDelayed,
    /// A checkpoint would be of use.
    CheckpointWanted,
    /// The store failed and takes nothing any more.
    StoreFailed(String),
    /// The shard goes on without this member, which will not hear of it: others serve its readers.
    LeftOut,
    /// A color was deleted: its readers are told. The node lets no more come.
    ColorDeleted(Color),
    /// What an [`Output::Fetch`] found; the records in order, or why one cannot be read.
    Fetched {
        /// Which.
        fetch: FetchId,
        /// What.
        result: Result<Vec<(SeqNum, Record)>, Damage>,
    },
    /// What an [`Output::Fetch`] asked for cannot be had now, and is not known to be damaged.
    Unavailable {
        /// Which.
        fetch: FetchId,
        /// Why not.
        why: String,
    },
    /// A scrub found this damaged.
    Damaged {
        /// What.
        damage: Damage,
        /// What [`Replica::newest_fetch`](crate::Replica::newest_fetch) was when that read began: it may have been repaired since.
        since: FetchId,
    },
    /// The time has come that [`Replica::next_deadline`](crate::Replica::next_deadline) named.
    Tick,
}

/// A write that the store must make, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Persist {
    /// Records of a client.
    Stage(Arc<Append>),
    /// An entry of the shard log.
    Entry(Arc<Entry>),
    /// The promise to follow this incarnation and no older one.
    Fence(Incarnation),
    /// Records that are settled elsewhere, with the numbers from `first` on.
    Copy {
        /// The log.
        color: Color,
        /// The first number.
        first: SeqNum,
        /// The records, in order.
        records: Vec<Record>,
    },
    /// A record that is damaged here, as another member has it.
    Repair {
        /// The log.
        color: Color,
        /// Its number.
        number: SeqNum,
        /// What it is.
        record: Record,
    },
    /// These entries, all that are above `upto`, are truncated.
    Truncate {
        /// The last entry that stays.
        upto: Lsn,
        /// What goes, in order.
        entries: Vec<Arc<Entry>>,
    },
    /// Everything up to this entry is committed: after a restart the member knows it.
    Commit(Lsn),
    /// The member's state as of this entry.
    Checkpoint {
        /// The entry.
        upto: Lsn,
        /// The state.
        state: Bytes,
    },
}

/// What a member wants done.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Write this, after what was said before.
    Persist(Persist),
    /// Read records.
    Fetch(Fetch),
    /// Read a staged append, and send it to `to` as [`PeerMessage::Pulled`], or [`PeerMessage::NotHere`].
    FetchStaged {
        /// The append.
        token: Token,
        /// The member that pulls it.
        to: ReplicaId,
    },
    /// Forget these numbers. What says that this was committed is among the writes that were asked for before.
    Trim {
        /// The log.
        color: Color,
        /// Inclusive.
        upto: SeqNum,
    },
    /// Records are gone under a tag; see `LogStore::trim_tag`.
    TrimTag {
        /// The log.
        color: Color,
        /// The sub-stream.
        tag: Tag,
        /// Inclusive.
        upto: SeqNum,
    },
    /// Numbers name nothing; see `LogStore::void`.
    Void {
        /// The log.
        color: Color,
        /// The first of them.
        first: SeqNum,
        /// How many, all of one epoch.
        count: u32,
    },
    /// Forget these staged appends.
    DropStaged(Vec<Token>),
    /// To a client that has asked for it. It is no [`Answer`] yet, so that those of several members can be merged.
    Staged {
        /// The client.
        to: ConnId,
        /// What is staged here.
        report: StagedReport,
    },
    /// To the shard leader.
    ToLeader(LeaderEnvelope<ToLeader>),
    /// To another member.
    ToPeer {
        /// The member.
        to: ReplicaId,
        /// What to say.
        message: PeerMessage,
    },
    /// To a client.
    Answer {
        /// The client.
        to: ConnId,
        /// What to say.
        answer: Answer,
    },
    /// A record is damaged here; another member is asked for it. Said once, however many want to read it.
    Damaged(Damage),
    /// The same, and no other member has it.
    Lost(Damage),
    /// The member cannot go on, and takes nothing any more. Reads of what is settled go on.
    Stopped(String),
}

/// Why a member cannot start from what its store holds.
#[derive(Debug, thiserror::Error)]
#[error("the store does not hold a replica's state: {0}. It may be of another version; restore it from another member")]
pub struct RestoreError(pub(crate) String);

/// A member in numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The last entry of its log.
    pub last: Lsn,
    /// The last entry it knows committed.
    pub commit: Lsn,
    /// The view in force there.
    pub view: ViewNumber,
    /// The epoch of the leader that it follows; 0 without one.
    pub epoch: Epoch,
    /// Open sessions.
    pub sessions: u64,
    /// Colors with numbers.
    pub colors: u64,
    /// Tokens staged.
    pub staged: u64,
    /// Places for tags that are taken.
    pub tags: u64,
    /// Why it takes nothing any more.
    pub stopped: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_purpose_of_a_copy_has_its_bits_on_the_wire() {
        for (purpose, id) in [(CopyPurpose::Pull, 0), (CopyPurpose::CatchUp, 5), (CopyPurpose::Repair, (1 << 63) + 5)] {
            assert_eq!((purpose.id(5), CopyPurpose::of(id)), (id, purpose));
        }
    }
}
