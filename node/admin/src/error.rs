//! Why an operator's request has failed.

use flexlog_client::{AppendError, ColorError, ConnectError, Failure, NoAnswer, SeqNum, ShardId, StatusError};

/// See the module.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A node says why not.
    #[error("{0}")]
    Failed(Failure),
    /// A node does not answer.
    #[error(transparent)]
    NoAnswer(NoAnswer),
    /// The node at this address does not know the request.
    #[error("the node at {0} is of an earlier release: update all processes first")]
    Outdated(String),
    /// A process cannot be reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// Colors cannot be looked up.
    #[error(transparent)]
    Color(#[from] ColorError),
    /// Records cannot be imported.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// A shard refuses a command.
    #[error("shard {0} has refused a step, since its leader has changed or another process does the same: try again")]
    Refused(ShardId),
    /// The shards were not all held at one moment.
    #[error("no consistent cut was taken, as shard {0} does not answer in time: see `flexlog status`")]
    NoCut(ShardId),
    /// A replica lacks a record that its image has.
    #[error("a replica of shard {shard} does not find the record {number}: try again, and check the replica's log")]
    Missing {
        /// The shard.
        shard: ShardId,
        /// The record.
        number: SeqNum,
    },
    /// What was asked for cannot be done. The text says why, and what can.
    #[error("{0}")]
    Impossible(String),
    /// Something did not happen in time. The text says what, and where to look.
    #[error("{0}")]
    Late(String),
}

impl From<StatusError> for Error {
    fn from(error: StatusError) -> Self {
        match error {
            StatusError::Failed { why, .. } => Self::Failed(why),
            StatusError::NoAnswer { source } => Self::NoAnswer(source),
            StatusError::Unexpected { address } => Self::Outdated(address),
            stopped @ StatusError::Stopped { .. } => Self::Impossible(stopped.to_string()),
        }
    }
}

impl Error {
    /// Whether the same may succeed when it is begun again, with a new snapshot or from where the import has come to.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        use flexlog_client::AppendRefusal::Conflict;
        match self {
            Self::Failed(why) => matches!(why, Failure::NotReady(_) | Failure::Unreadable(_) | Failure::TooMany(_)),
            Self::NoAnswer(_) | Self::Refused(_) | Self::NoCut(_) | Self::Missing { .. } | Self::Late(_) => true,
            Self::Connect(error) => error.is_retryable(),
            Self::Color(error) => error.is_retryable(),
            // An append of an earlier attempt has come first.
            Self::Append(AppendError::Refused { why: Conflict, .. }) => true,
            Self::Append(error) => error.is_retryable() || error.is_outcome_unknown(),
            Self::Outdated(_) | Self::Impossible(_) => false,
        }
    }
}
