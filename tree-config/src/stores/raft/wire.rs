//! Raft's messages as release `776c075` encodes them, which openraft's own message types no longer do.
//!
//! Votes, log ids, entries and memberships are openraft's types; `tests/formats.rs` pins their encoding. That release
//! neither sends nor reads [`Marks`].

use openraft::raft::{AppendError, VoteResponse};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};

use super::marks::Marks;
use super::stamps::{Stamp, Tenure};
use super::{Entry, Id, LogId, SnapshotMeta, Types, Vote};

/// A request of one member to another.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Rpc {
    /// Returns an [`AppendReply`].
    Append {
        vote: Vote,
        prev_log_id: Option<LogId>,
        entries: Vec<Entry>,
        leader_commit: Option<LogId>,
        #[serde(default)]
        marks: Marks,
        /// Identify the leader's log up to `prev_log_id` and `leader_commit`. Earlier releases ignore them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        stamps: Vec<Stamp>,
        /// The last one up to the leader of `prev_log_id`. Earlier releases ignore it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tenure: Option<Tenure>,
    },
    /// Returns a [`VoteReply`].
    Vote {
        vote: Vote,
        last_log_id: Option<LogId>,
        #[serde(default)]
        marks: Marks,
        /// The leader has asked for this election, so its lease does not count.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_handover: bool,
    },
    /// Asks a follower to stand for election as soon as it has the last entry of the leader with this vote.
    Campaign { vote: Vote, last_log_id: Option<LogId>, marks: Marks },
    /// The next chunk of a snapshot.
    Chunk { offset: usize, text: String },
    /// Installs the chunks received on this connection as a snapshot. Returns an [`InstallReply`].
    Install {
        vote: Vote,
        #[serde(serialize_with = "with_snapshot_id")]
        meta: SnapshotMeta,
        bytes: usize,
        #[serde(default)]
        marks: Marks,
        /// Those of the leader's commits. Earlier releases ignore them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tenures: Vec<Tenure>,
    },
}

/// Asks whether the member `to` would grant this vote.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PreVote {
    pub(super) to: Id,
    pub(super) vote: Vote,
    pub(super) last_log_id: Option<LogId>,
    pub(super) marks: Marks,
}

/// Carries marks, so that a member with an earlier copy is refused before it raises its vote.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PreVoteReply {
    pub(super) reply: VoteReply,
    pub(super) marks: Marks,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AppendReply {
    Success,
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VoteReply {
    pub(super) vote: Vote,
    pub(super) vote_granted: bool,
    pub(super) last_log_id: Option<LogId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct InstallReply {
    pub(super) vote: Vote,
}

/// openraft's form of an [`AppendReply`].
pub(super) type AppendResponse = Result<Option<LogId>, AppendError<Types>>;

impl AppendReply {
    /// The reply to a request for the entries up to `last`.
    pub(super) fn new(response: AppendResponse, last: Option<LogId>) -> Self {
        match response {
            Ok(stored) if stored == last => Self::Success,
            Ok(stored) => Self::PartialSuccess(stored),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// The response to a request for the entries after `prev` up to `last`. `None` if the reply cannot belong to it.
    pub(super) fn into_response(self, prev: Option<LogId>, last: Option<LogId>) -> Option<AppendResponse> {
        match self {
            Self::Success => Some(Ok(last)),
            Self::PartialSuccess(stored) => (prev..=last).contains(&stored).then_some(Ok(stored)),
            Self::Conflict => prev.map(|log_id| Err(AppendError::Conflict { log_id, hint: None })),
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

impl From<VoteResponse<Types>> for VoteReply {
    fn from(response: VoteResponse<Types>) -> Self {
        Self { vote: response.vote, vote_granted: response.vote_granted, last_log_id: response.last_log_id }
    }
}

/// Encodes a snapshot's description with the id that the format has, and openraft does not.
pub(super) fn with_snapshot_id<S: Serializer>(meta: &SnapshotMeta, serializer: S) -> Result<S::Ok, S::Error> {
    let id = |last: LogId| format!("T{}-N{}-{}", last.leader_id.term, last.leader_id.node_id, last.index);
    let mut fields = serializer.serialize_struct("SnapshotMeta", 3)?;
    fields.serialize_field("last_log_id", &meta.last_log_id)?;
    fields.serialize_field("last_membership", &meta.last_membership)?;
    fields.serialize_field("snapshot_id", &meta.last_log_id.map(id).unwrap_or_default())?;
    fields.end()
}
