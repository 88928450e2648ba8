//! A replica's inputs and outputs with the messages of [`flexlog_protocol::internal`]. They may gain variants.

use std::sync::Arc;

use flexlog_protocol::api::{AppendRequest, RequestId, StagedReport};
use flexlog_protocol::block::Block;
use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::internal::{
    Answer, CopyRange, JournalWrite, PeerMessage, RefillMessage, Request, ToLeader, ToMember,
};
use flexlog_protocol::media::Room;
use flexlog_protocol::peer::LeaderEnvelope;
use flexlog_protocol::summary::{Summary, SummaryQuery};
use flexlog_protocol::{Color, Lsn, Position, Record, ReplicaId, SeqNum, Tag, Token, ViewNumber, extend_enum};

use crate::message::{ConnId, Damage, Fetch, FetchId, Persist};

extend_enum! {
    /// An event that a replica handles.
    #[derive(Clone, Debug)]
    pub enum Input extends crate::Input {
        Request { from: ConnId, request: Request },
        Append { from: ConnId, request: Arc<AppendRequest> },
        Disconnected(conn: ConnId),
        Full(conn: ConnId),
        Taken(conn: ConnId),
        Leader(message: LeaderEnvelope<ToMember>),
        LeaderReplaced(position: Position),
        Peer { from: ReplicaId, message: PeerMessage },
        Durable { upto: u64 },
        PeerReplaced(replica: ReplicaId),
        Room(room: Room),
        StageRefused(token: Token),
        CopyRefused,
        CheckpointRefused,
        CommitsDelayed,
        CheckpointWanted,
        StoreFailed(why: String),
        LeftOut,
        ColorDeleted(color: Color),
        Fetched { fetch: FetchId, result: Result<Vec<(SeqNum, Record)>, Damage> },
        Unavailable { fetch: FetchId, why: String },
        Damaged { damage: Damage, since: FetchId },
        Tick,
    }
    added {
        /// The store can take another chunk of a rewrite of its tag journal.
        JournalReady { is_damaged: bool },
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
        Summarized { fetch: FetchId, query: Box<SummaryQuery>, summary: Box<Summary> },
        /// Asks which records are followed by `limit` bytes of visible records below `upto`, to within a 64th of that.
        /// [`Answer::Since`] has the number above them. If there are none, or the count is unfinished, the answer is
        /// that to a request for statistics.
        FindExcess { from: ConnId, id: RequestId, color: Color, upto: SeqNum, limit: u64 },
    }
    into_released {
        Self::Scanned { fetch, records } => Some(Released::Fetched { fetch, result: Ok(records.to_records()) }),
        Self::FindExcess { .. } | Self::JournalReady { .. } | Self::ReadsArchive(_) | Self::ViewKnown(_) => None,
        Self::RefillAdvanced | Self::Refilled { .. } | Self::Summarized { .. } => None,
    }
}

extend_enum! {
    /// An action that the engine performs for a replica.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum Output extends crate::Output {
        Persist(persist: Persist),
        Fetch(fetch: Fetch),
        FetchStaged { token: Token, to: ReplicaId },
        Trim { color: Color, upto: SeqNum },
        TrimTag { color: Color, tag: Tag, upto: SeqNum },
        Void { color: Color, first: SeqNum, count: u32 },
        DropStaged(tokens: Vec<Token>),
        Staged { to: ConnId, report: StagedReport },
        ToLeader(message: LeaderEnvelope<ToLeader>),
        ToPeer { to: ReplicaId, message: PeerMessage },
        Answer { to: ConnId, answer: Answer },
        Damaged(damage: Damage),
        Lost(damage: Damage),
        Stopped(why: String),
    }
    added {
        /// Changes the store's tag journal.
        Journal(JournalWrite),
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
    into_released {
        Self::Scan(fetch) => Some(Released::Fetch(fetch)),
        Self::Summarize { fallback, .. } => Some(Released::Fetch(*fallback)),
        Self::StartRefill { .. } | Self::Refill { .. } | Self::Journal(_) | Self::Remove { .. } => None,
    }
}
