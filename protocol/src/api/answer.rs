//! Answers from a node to a client.

use std::ops::Range;

use bytes::Bytes;

use super::{AppendRefusal, Appended, ColorInfo, Failure, FailureCode, RequestId, SpentTags, StatsReport, Status};
use crate::access::AppendNotice;
use crate::block::Block;
use crate::labels::LabelReply;
use crate::transaction::Stable;
use crate::{Record, ReplicaId, SeqNum, SessionId, Tag, Token};

/// From a node to a client. Any release may add variants, so a transport must pass on those that it does not know.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// These members have the appends in their shard log at these numbers.
    Appended(Appended),
    /// A member refuses an append.
    AppendRefused {
        /// The append.
        token: Token,
        /// The member that refuses.
        member: ReplicaId,
        /// The reason.
        why: AppendRefusal,
    },
    /// Refuses an append because a clone of the client uses its session.
    SessionShared {
        /// The append.
        token: Token,
        /// The member that refuses.
        member: ReplicaId,
        /// `Conflict` or `TooOld`.
        why: AppendRefusal,
    },
    /// The session has ended, and no copy of this append has a number under this token or will get one.
    NotStored {
        /// The append.
        token: Token,
        /// The member that refuses.
        member: ReplicaId,
    },
    /// Why appends to a color are refused or delayed.
    AppendNotice(AppendNotice),
    /// The result of a lookup.
    Color {
        /// The request's id.
        id: RequestId,
        /// The color.
        info: ColorInfo,
    },
    /// The color that this request, or an earlier copy of it, has created.
    Created {
        /// The request's id.
        id: RequestId,
        /// The color.
        info: ColorInfo,
    },
    /// Some colors in order of their names. An empty page is the last.
    Colors {
        /// The request's id.
        id: RequestId,
        /// The page.
        colors: Vec<ColorInfo>,
    },
    /// The node's status.
    Status {
        /// The request's id.
        id: RequestId,
        /// The report.
        status: Box<Status>,
    },
    /// The answer to a heartbeat.
    Pong {
        /// The request's id.
        id: RequestId,
        /// Set if the node holds its position of the tree. False for a standby, and for a node without a position.
        holder: bool,
    },
    /// The session for the requested nonce.
    SessionOpened {
        /// The request's id.
        id: RequestId,
        /// The session's id.
        session: SessionId,
    },
    /// A record.
    Record {
        /// The request's id.
        id: RequestId,
        /// The record's number.
        number: SeqNum,
        /// The record.
        record: Record,
        /// Whether the member knows that no transaction is open at or before the record.
        is_committed: bool,
    },
    /// The number names no record, and never will.
    Hole {
        /// The request's id.
        id: RequestId,
    },
    /// For a read: the number is at or below the trim point, of the color or of the reader's tag. For a subscription:
    /// the records from its offset up to and including `point` are trimmed, and it continues after `point`.
    Trimmed {
        /// The request's id.
        id: RequestId,
        /// The trim point, inclusive.
        point: SeqNum,
    },
    /// The number is not assigned yet, or did not settle within the request's wait time.
    NotYet {
        /// The request's id.
        id: RequestId,
        /// The next number of the color.
        tail: SeqNum,
    },
    /// There is no record at or before the number asked for.
    NothingBefore {
        /// The request's id.
        id: RequestId,
    },
    /// The number is not on this shard, and the color has other shards.
    Elsewhere {
        /// The request's id.
        id: RequestId,
    },
    /// The next number of a color.
    Tail {
        /// The request's id.
        id: RequestId,
        /// The tail, exclusive: no record has this number or a higher one.
        tail: SeqNum,
        /// Whether the member knows that no transaction is open below the tail.
        is_committed: bool,
    },
    /// The color is trimmed up to at least the number asked for.
    TrimDone {
        /// The request's id.
        id: RequestId,
        /// The trim point, inclusive.
        point: SeqNum,
    },
    /// The note is committed.
    Noted {
        /// The request's id.
        id: RequestId,
        /// For a decision: its final outcome.
        commit: bool,
    },
    /// A record's auxiliary data, or the reply to an operation.
    Aux {
        /// The request's id.
        id: RequestId,
        /// `None` if this node has no value cached.
        value: Option<Bytes>,
    },
    /// Everything that was appended after the time has this number or a higher one.
    Since {
        /// The request's id.
        id: RequestId,
        /// A conservative bound: some records from here on may have been appended shortly before the time.
        number: SeqNum,
    },
    /// The next record belongs to an atomic append that has been undecided for a second. A read ends with this answer;
    /// a subscription continues once the append is decided.
    Pending {
        /// The request's id.
        id: RequestId,
        /// The number.
        number: SeqNum,
        /// The decision, which is recorded at the shard of its session.
        decision: Token,
    },
    /// The next records of a subscription.
    Delivered {
        /// The subscription.
        id: RequestId,
        /// The records with their numbers, in ascending order.
        records: Block,
        /// Exclusive: every record below this number was delivered, or was never there.
        upto: SeqNum,
        /// Whether the member knows that no transaction is open below `upto`.
        is_committed: bool,
    },
    /// A color's statistics on one shard.
    Stats {
        /// The request's id.
        id: RequestId,
        /// The totals, or how to continue.
        report: StatsReport,
    },
    /// Tags whose records are all trimmed.
    SpentTags {
        /// The request's id.
        id: RequestId,
        /// The next batch.
        spent: SpentTags,
    },
    /// The labels of colors.
    Labels {
        /// The request's id.
        id: RequestId,
        /// The labels.
        reply: LabelReply,
    },
    /// The answer about tag slots or rate limits.
    Quota {
        /// The request's id.
        id: RequestId,
        /// Its meaning depends on the request.
        count: u64,
    },
    /// Where records of a color may have been removed.
    RemovedExtents {
        /// The request's id.
        id: RequestId,
        /// See [`Compacted::extents`](crate::holes::Compacted::extents).
        extents: Vec<Range<SeqNum>>,
        /// Ranges near the trim point in which no trim deletes or has deleted a record.
        trimmed_holes: Vec<Range<SeqNum>>,
        /// The [extents](crate::holes::epoch_extent) of the epochs that a trim of a tag has reached.
        tag_trimmed: Vec<Range<SeqNum>>,
    },
    /// The state of a Kafka producer.
    ProducerState {
        /// The request's id.
        id: RequestId,
        /// The [state tag](crate::quota::STATE_SEPARATOR) and the number of the producer's last record.
        state: Option<(Tag, SeqNum)>,
    },
    /// Up to where Kafka's transactions have ended.
    Stable {
        /// The request's id.
        id: RequestId,
        /// The point, and the holes below it.
        stable: Box<Stable>,
    },
    /// To a read of a snapshot: no member has an intact copy of its next records.
    Lost {
        /// The request's id.
        id: RequestId,
        /// The records are among these numbers.
        numbers: Range<SeqNum>,
        /// The damage.
        why: String,
    },
    /// The request failed. This also ends a subscription.
    Failed {
        /// The request's id.
        id: RequestId,
        /// The cause, for programs. It may be more precise than the variant of `why`.
        code: FailureCode,
        /// The reason.
        why: Failure,
    },
    /// The node is closing the connection.
    Closing {
        /// The human-readable reason.
        reason: String,
    },
}

impl Answer {
    /// A failure whose code follows from `why`.
    #[must_use]
    pub fn failed(id: RequestId, why: Failure) -> Self {
        Self::Failed { id, code: why.code(), why }
    }

    /// The id of the request that it answers, if that has one.
    #[must_use]
    pub fn id(&self) -> Option<RequestId> {
        match self {
            Self::Appended(_)
            | Self::AppendRefused { .. }
            | Self::SessionShared { .. }
            | Self::NotStored { .. }
            | Self::Closing { .. }
            | Self::AppendNotice(_) => None,
            Self::Color { id, .. }
            | Self::Created { id, .. }
            | Self::Colors { id, .. }
            | Self::Status { id, .. }
            | Self::Pong { id, .. }
            | Self::SessionOpened { id, .. }
            | Self::Record { id, .. }
            | Self::Hole { id }
            | Self::Trimmed { id, .. }
            | Self::NotYet { id, .. }
            | Self::NothingBefore { id }
            | Self::Elsewhere { id }
            | Self::Tail { id, .. }
            | Self::TrimDone { id, .. }
            | Self::RemovedExtents { id, .. }
            | Self::ProducerState { id, .. }
            | Self::Stable { id, .. }
            | Self::Lost { id, .. }
            | Self::Noted { id, .. }
            | Self::Aux { id, .. }
            | Self::Stats { id, .. }
            | Self::SpentTags { id, .. }
            | Self::Labels { id, .. }
            | Self::Quota { id, .. }
            | Self::Since { id, .. }
            | Self::Pending { id, .. }
            | Self::Delivered { id, .. }
            | Self::Failed { id, .. } => Some(*id),
        }
    }
}
