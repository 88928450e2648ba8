//! The inputs and outputs of a replica.

use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::api::{Answer, AppendRequest, Request, RequestId};
use flexlog_protocol::block::Block;
use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::journal::{JournalReady, JournalWrite, Page, ReadPages};
use flexlog_protocol::media::{Query, ReadError, Room};
use flexlog_protocol::peer::{LeaderEnvelope, PeerMessage, ToLeader, ToMember};
use flexlog_protocol::refill::{CopyRange, RefillMessage};
use flexlog_protocol::summary::{self, SummaryQuery};
use flexlog_protocol::{
    Append, Color, Entry, Epoch, Incarnation, Lsn, Position, Record, ReplicaId, SeqNum, Tag, Token, ViewNumber,
};

/// A client's connection, as the engine names it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ConnId(pub u64);

/// The id of a fetch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct FetchId(pub(crate) u64);

/// A read of the store. If it finds no record, there is none in its whole range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fetch {
    /// The id that [`Input::Fetched`] repeats.
    pub id: FetchId,
    /// The range and limits. The tag is separate, because a query can only borrow it.
    pub query: Query<'static>,
    /// Only records with this tag.
    pub tag: Option<Tag>,
    /// Only the last record below the end of the range; see `LogStore::prev`.
    pub is_backward: bool,
}

/// Records with their numbers, in order.
pub(crate) type Records = Vec<(SeqNum, Record)>;

/// Why a replica copies records from another one. It is encoded in the id `copy` of a [`PeerMessage`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyPurpose {
    /// An entry waits for an append that the peer knows only by its numbers. The id is 0.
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
    /// The color.
    pub color: Color,
    /// The first number that may be affected.
    pub number: SeqNum,
    /// The exclusive end of the affected numbers. Equal to `number` if they are unknown.
    pub end: SeqNum,
    /// A description of the damage and its location.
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

/// An event that a replica handles.
#[derive(Clone, Debug)]
pub enum Input {
    /// A client's request, other than appends and requests that the node answers itself.
    Request {
        /// The client.
        from: ConnId,
        /// The request.
        request: Request,
    },
    /// A client appends.
    Append {
        /// The client.
        from: ConnId,
        /// The appends.
        request: Arc<AppendRequest>,
    },
    /// A client has disconnected.
    Disconnected(ConnId),
    /// A client's send queue is full, so reads for it pause.
    Full(ConnId),
    /// A client's send queue has drained, so reads for it resume.
    Taken(ConnId),
    /// A message from the shard leader.
    Leader(LeaderEnvelope<ToMember>),
    /// The process at this position was replaced, or messages to it were lost.
    LeaderReplaced(Position),
    /// A message from another member.
    Peer {
        /// The member.
        from: ReplicaId,
        /// The message.
        message: PeerMessage,
    },
    /// The first `upto` of all [`Output::Persist`] since the start are durable.
    Durable {
        /// The number of durable writes.
        upto: u64,
    },
    /// Another replica's process was replaced, or messages to it were lost.
    PeerReplaced(ReplicaId),
    /// The free space in the members' stores. Unless it is [`Room::Enough`], new appends are refused: as
    /// [`Busy`](flexlog_protocol::api::AppendRefusal::Busy) if space will become free, otherwise as
    /// [`Full`](flexlog_protocol::api::AppendRefusal::Full).
    Room(Room),
    /// The store had no space for this append and wrote none of it. Its [`Output::Persist`] is treated as completed.
    StageRefused(Token),
    /// The store had no space for a [`Persist::Copy`] and wrote none of it. The write is treated as completed.
    CopyRefused,
    /// The store had no space for a [`Persist::Checkpoint`] and did not write it. The write is treated as completed.
    CheckpointRefused,
    /// Acknowledgements and commits will be delayed until other messages are sent, unless a tail is requested.
    CommitsDelayed,
    /// The store would benefit from a checkpoint.
    CheckpointWanted,
    /// The store has failed and accepts no more writes.
    StoreFailed(String),
    /// The shard continues without this member, and its leader will not notify it. Other members serve its readers.
    LeftOut,
    /// A color was deleted, so its readers fail. The node admits no new ones.
    ColorDeleted(Color),
    /// The result of an [`Output::Fetch`].
    Fetched {
        /// The id of the fetch.
        fetch: FetchId,
        /// The records in order, or the damage that prevented the read.
        result: Result<Vec<(SeqNum, Record)>, Damage>,
    },
    /// The records of an [`Output::Fetch`] are temporarily unavailable, but not known to be damaged.
    Unavailable {
        /// The id of the fetch.
        fetch: FetchId,
        /// The reason.
        why: String,
    },
    /// A scrub found damage.
    Damaged {
        /// The damaged range.
        damage: Damage,
        /// [`Replica::newest_fetch`](crate::Replica::newest_fetch) when the scrub's read began. The damage may have
        /// been repaired since.
        since: FetchId,
    },
    /// The time of [`Replica::next_deadline`](crate::Replica::next_deadline) has been reached.
    Tick,
    /// The store can take another chunk of a rewrite of its tag journal.
    JournalReady(JournalReady),
    /// The answer to [`Output::ReadPages`].
    Pages(ReadPages),
    /// The server has applied the metadata up to this view of the shard.
    ViewKnown(ViewNumber),
    /// The store has written more of a refill.
    RefillAdvanced,
    /// A refill has ended. Its ranges are durable, except for `missing`.
    Refilled { copy: u64, missing: Vec<CopyRange> },
    /// A read in flight has reached the archive, and may take long.
    ReadsArchive(FetchId),
    /// The records that an [`Output::Scan`] has found.
    Scanned { fetch: FetchId, records: Block },
    /// The answer to an [`Output::Summarize`].
    Summarized { fetch: FetchId, query: Box<SummaryQuery>, summary: Box<summary::Summary> },
    /// Asks which records are followed by `limit` bytes of visible records below `upto`, to within a 64th of that.
    /// [`Answer::Since`] has the number above them. If there are none, or the count is unfinished, the answer is
    /// that to a request for statistics.
    FindExcess { from: ConnId, id: RequestId, color: Color, upto: SeqNum, limit: u64 },
}

/// A write that the store must make, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Persist {
    /// A client's append, to be staged.
    Stage(Arc<Append>),
    /// An entry of the shard log.
    Entry(Arc<Entry>),
    /// The promise to follow this incarnation and no older one.
    Fence(Incarnation),
    /// Records that are settled elsewhere, with the numbers from `first` on.
    Copy {
        /// The color.
        color: Color,
        /// The first number.
        first: SeqNum,
        /// The records, in order.
        records: Vec<Record>,
    },
    /// Another member's intact copy of a record that is damaged here.
    Repair {
        /// The color.
        color: Color,
        /// Its number.
        number: SeqNum,
        /// The intact record.
        record: Record,
    },
    /// Truncates all entries above `upto`.
    Truncate {
        /// The last entry that stays.
        upto: Lsn,
        /// The removed entries, in order.
        entries: Vec<Arc<Entry>>,
    },
    /// Records that the log is committed up to this entry, so that the member knows it after a restart.
    Commit(Lsn),
    /// The member's state as of this entry.
    Checkpoint {
        /// The entry.
        upto: Lsn,
        /// The state.
        state: Bytes,
    },
}

/// An action that the engine performs for a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// A write, ordered after all earlier ones.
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
    /// Trim a color. The write that records the trim's commit has already been requested.
    Trim {
        /// The color.
        color: Color,
        /// The inclusive trim point.
        upto: SeqNum,
    },
    /// Trim a tag; see `LogStore::trim_tag`.
    TrimTag {
        /// The color.
        color: Color,
        /// The sub-stream.
        tag: Tag,
        /// The inclusive trim point.
        upto: SeqNum,
    },
    /// Mark numbers as holes; see `LogStore::void`.
    Void {
        /// The color.
        color: Color,
        /// The first number.
        first: SeqNum,
        /// The count of numbers, all in one epoch.
        count: u32,
    },
    /// Discard these staged appends.
    DropStaged(Vec<Token>),
    /// A message to the shard leader.
    ToLeader(LeaderEnvelope<ToLeader>),
    /// A message to another member.
    ToPeer {
        /// The member.
        to: ReplicaId,
        /// The message.
        message: PeerMessage,
    },
    /// An answer to a client.
    Answer {
        /// The client.
        to: ConnId,
        /// The answer.
        answer: Answer,
    },
    /// A record is damaged here, and another member is asked for it. Emitted once, however many readers request it.
    Damaged(Damage),
    /// A record is damaged here, and no other member has an intact copy.
    Lost(Damage),
    /// The member has stopped accepting writes. It still serves settled records.
    Stopped(String),
    /// Changes the store's tag journal.
    Journal(JournalWrite),
    /// Reads pages of that journal. Answered by [`Input::Pages`].
    ReadPages(Vec<Page>),
    /// A page is damaged. The member fetches all tags from another one, if there is one.
    PageDamaged(String),
    /// Lets the store discard the records of these holes.
    Remove { color: Color, numbers: NumberSet },
    /// Gets as much as possible of `ranges` from the donor's files, and answers with [`Input::Refilled`].
    StartRefill { donor: ReplicaId, copy: u64, upto: Lsn, ranges: Vec<CopyRange> },
    /// A peer's message that the engine should act on.
    Refill { from: ReplicaId, copy: u64, message: RefillMessage },
    /// A fetch for a subscription, which [`Input::Scanned`] may answer too.
    Scan(Fetch),
    /// Asks the store for a summary, under the id of `fallback`. If it has none, that is fetched instead.
    Summarize { query: Box<SummaryQuery>, fallback: Box<Fetch> },
}

/// The reason why a member cannot start from its store's contents.
#[derive(Debug, thiserror::Error)]
#[error(
    "the store does not hold a replica's state: {0}. It is damaged, or of another version: replace the replica, or restore a backup"
)]
pub struct RestoreError(pub(crate) String);

/// A member's positions and counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The last entry of its log.
    pub last: Lsn,
    /// The last entry that it knows to be committed.
    pub commit: Lsn,
    /// The view in force at the commit.
    pub view: ViewNumber,
    /// The epoch of the leader that it follows; 0 without one.
    pub epoch: Epoch,
    /// The number of open sessions.
    pub sessions: u64,
    /// The number of colors with numbers.
    pub colors: u64,
    /// The number of staged appends.
    pub staged: u64,
    /// The number of occupied tag slots.
    pub tags: u64,
    /// The reason why it stopped accepting writes, if it has.
    pub stopped: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_id_encodes_the_purpose() {
        for (purpose, id) in [(CopyPurpose::Pull, 0), (CopyPurpose::CatchUp, 5), (CopyPurpose::Repair, (1 << 63) + 5)] {
            assert_eq!((purpose.id(5), CopyPurpose::of(id)), (id, purpose));
        }
    }
}
