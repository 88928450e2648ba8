//! The error type of administrative requests.

use flexlog_client::{AppendError, ColorError, ConnectError, Failure, NoAnswer, SeqNum, ShardId, StatusError};

/// The reason why an administrative request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A node refused the request.
    #[error("{0}")]
    Failed(Failure),
    /// A node does not answer.
    #[error(transparent)]
    NoAnswer(NoAnswer),
    /// An answer does not fit its request.
    #[error("the node at {0} gave an unexpected answer: use the command of its release, which `flexlog status` shows")]
    Unexpected(String),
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
    #[error(
        "shard {0} refused a step, because its leader changed or another process is running the same operation: try \
         again"
    )]
    Refused(ShardId),
    /// The shards were not all held at one moment.
    #[error("no consistent cut was taken, as shard {0} does not answer in time: see `flexlog status`")]
    NoCut(ShardId),
    /// A replica lacks a record that its image has.
    #[error("a replica of shard {shard} cannot find record {number}: try again, and check the replica's log")]
    Missing {
        /// The shard.
        shard: ShardId,
        /// The record.
        number: SeqNum,
    },
    /// The request cannot be fulfilled. The text gives the reason and an alternative.
    #[error("{0}")]
    Impossible(String),
    /// A step timed out. The text names it, and what to check.
    #[error("{0}")]
    Late(String),
}

impl From<StatusError> for Error {
    fn from(error: StatusError) -> Self {
        match error {
            StatusError::Failed { why, .. } => Self::Failed(why),
            StatusError::NoAnswer { source } => Self::NoAnswer(source),
            StatusError::Unexpected { address } => Self::Unexpected(address),
            stopped @ StatusError::Stopped { .. } => Self::Impossible(stopped.to_string()),
        }
    }
}

impl Error {
    /// Whether a retry may succeed, with a new snapshot or by resuming the import.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        use flexlog_client::AppendRefusal::Conflict;
        match self {
            Self::Failed(why) => matches!(why, Failure::NotReady(_) | Failure::Unreadable(_) | Failure::TooMany(_)),
            Self::NoAnswer(_) | Self::Refused(_) | Self::NoCut(_) | Self::Missing { .. } | Self::Late(_) => true,
            Self::Connect(error) => error.is_retryable(),
            Self::Color(error) => error.is_retryable(),
            // An append of an earlier attempt arrived first.
            Self::Append(AppendError::Refused { why: Conflict, .. }) => true,
            Self::Append(error) => error.is_retryable() || error.is_outcome_unknown(),
            Self::Unexpected(_) | Self::Impossible(_) => false,
        }
    }
}
