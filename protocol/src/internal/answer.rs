//! Answers from a node to a client.

use std::ops::Range;

use bytes::Bytes;

use super::FailureCode;
use crate::access::{AccessRefusal, AppendNotice};
use crate::api::{
    self, AppendRefusal, Appended, ColorInfo, Failure, RequestId, SpentTags, StagedReport, StatsReport, Status,
};
use crate::block::Block;
use crate::labels::LabelReply;
use crate::quota::QuotaRequest;
use crate::transaction::Stable;
use crate::wire::legacy;
use crate::{Record, ReplicaId, SeqNum, SessionId, Tag, Token, extend_enum};

extend_enum! {
    /// From a node to a client.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum Answer extends api::Answer {
        Appended(appended: Appended),
        AppendRefused { token: Token, member: ReplicaId, why: AppendRefusal },
        Color { id: RequestId, info: ColorInfo },
        Colors { id: RequestId, colors: Vec<ColorInfo> },
        Status { id: RequestId, status: Box<Status> },
        Pong { id: RequestId, holder: bool },
        SessionOpened { id: RequestId, session: SessionId },
        Record { id: RequestId, number: SeqNum, record: Record },
        Hole { id: RequestId },
        Trimmed { id: RequestId, point: SeqNum },
        NotYet { id: RequestId, tail: SeqNum },
        NothingBefore { id: RequestId },
        Elsewhere { id: RequestId },
        Tail { id: RequestId, tail: SeqNum },
        TrimDone { id: RequestId, point: SeqNum },
        Noted { id: RequestId, commit: bool },
        Aux { id: RequestId, value: Option<Bytes> },
        Since { id: RequestId, number: SeqNum },
        Pending { id: RequestId, number: SeqNum, decision: Token },
        Delivered { id: RequestId, records: Block, upto: SeqNum },
        Closing { reason: String },
    }
    added {
        /// The request failed. `why` has the text, in the variant that has the same consequence for a released client.
        Failed { id: RequestId, code: FailureCode, why: Failure },
        /// Refuses an append because a clone of the client uses its session. `why` is `Conflict` or `TooOld`.
        SessionShared { token: Token, member: ReplicaId, why: AppendRefusal },
        /// The session has ended, and no copy of this append has a number under this token or will get one.
        NotStored { token: Token, member: ReplicaId },
        Staged(StagedReport),
        AppendNotice(AppendNotice),
        Stats { id: RequestId, report: StatsReport },
        SpentTags { id: RequestId, spent: SpentTags },
        Labels { id: RequestId, reply: LabelReply },
        /// See [`Compacted::extents`](crate::holes::Compacted::extents).
        /// `trimmed_holes` are ranges near the trim point in which no trim deletes or has deleted a record.
        /// `tag_trimmed` are the [extents](crate::holes::epoch_extent) of the epochs that a trim of a tag has reached.
        RemovedExtents {
            id: RequestId,
            extents: Vec<Range<SeqNum>>,
            trimmed_holes: Vec<Range<SeqNum>>,
            tag_trimmed: Vec<Range<SeqNum>>
        },
        /// The [state tag](crate::quota::STATE_SEPARATOR) and the number of a producer's last record.
        ProducerState { id: RequestId, state: Option<(Tag, SeqNum)> },
        Stable { id: RequestId, stable: Box<Stable> },
        /// To a read of a snapshot: its next records are among `numbers`, and no member has an intact copy of those.
        Lost { id: RequestId, numbers: Range<SeqNum>, why: String },
        /// `count` is 0 except for [`QuotaRequest::Tags`].
        Quota { id: RequestId, count: u64 },
    }
    into_released {
        Self::Failed { id, why, .. } => Some(Released::Failed { id, why }),
        Self::SessionShared { token, member, why } => Some(Released::AppendRefused { token, member, why }),
        Self::NotStored { token, member } => {
            Some(Released::AppendRefused { token, member, why: AppendRefusal::SessionExpired })
        }
        Self::RemovedExtents { .. } | Self::ProducerState { .. } | Self::Stable { .. } => None,
        Self::Lost { id, why, .. } => Some(Released::Failed { id, why: Failure::Unreadable(why) }),
        Self::Staged(report) => Some(report.to_answer()),
        Self::AppendNotice(notice) => Some(notice.to_answer()),
        Self::Stats { id, report } => Some(report.to_answer(id)),
        Self::SpentTags { id, spent } => Some(spent.to_answer(id)),
        Self::Labels { id, reply } => Some(reply.to_answer(id)),
        Self::Quota { id, count } => Some(QuotaRequest::answer(id, count)),
    }
    decode { legacy::answers::unsolicited }
    from_released {
        Released::Failed { id, why } => Self::failed(id, why),
    }
}

impl Answer {
    /// A failure whose code follows from `why`.
    #[must_use]
    pub fn failed(id: RequestId, why: Failure) -> Self {
        Self::Failed { id, code: why.code(), why }
    }
}

impl FailureCode {
    /// The kind of refusal, if this is a code of access control.
    #[must_use]
    pub fn access_refusal(self) -> Option<AccessRefusal> {
        match self {
            Self::Unauthenticated => Some(AccessRefusal::Unauthenticated),
            Self::Denied => Some(AccessRefusal::Denied),
            Self::OverLimit => Some(AccessRefusal::OverLimit),
            _ => None,
        }
    }
}

impl From<AccessRefusal> for FailureCode {
    fn from(refusal: AccessRefusal) -> Self {
        match refusal {
            AccessRefusal::Unauthenticated => Self::Unauthenticated,
            AccessRefusal::Denied => Self::Denied,
            AccessRefusal::OverLimit => Self::OverLimit,
        }
    }
}
