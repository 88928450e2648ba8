//! Errors, one type per operation. Each message says what failed and what to do next, and each type has `is_retryable`
//! and `is_outcome_unknown`.

use std::fmt::Display;
use std::time::Duration;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::{Answer, AppendRefusal, Failure};
use flexlog_protocol::{RecordError, SeqNum};

/// The node did not answer in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{address} did not answer within {} ms{}", after.as_millis(), because(trouble.as_deref()))]
pub struct NoAnswer {
    /// The node's address.
    pub address: String,
    /// The timeout that expired.
    pub after: Duration,
    /// The cause, if known: why there is no connection, or why the node is not ready.
    pub trouble: Option<String>,
}

impl NoAnswer {
    /// The refusal by access control, if that is why there was no answer.
    #[must_use]
    pub fn access_refusal(&self) -> Option<AccessRefusal> {
        AccessRefusal::of_text(self.trouble.as_deref()?)
    }
}

fn because(trouble: Option<&str>) -> String {
    trouble.map_or_else(|| ": it may be overloaded, try again".to_owned(), |trouble| format!(": {trouble}"))
}

pub(crate) fn stopped(address: &str) -> String {
    format!(
        "the client for {address} has stopped, as it was closed, its tokio runtime has ended, or it was inherited \
         through a fork: connect again"
    )
}

fn not_appended(color: &str, address: &str, why: impl Display) -> String {
    format!("nothing was appended to color '{color}' at {address}: {why}")
}

fn maybe_appended(color: &str, why: impl Display) -> String {
    format!("the append to color '{color}' may take effect, so read the color's end before appending again: {why}")
}

/// Whether a refusal is temporary: a retry may succeed without a change to the append or the cluster.
pub(crate) fn is_transient_refusal(why: AppendRefusal) -> bool {
    why.is_retryable() && why != AppendRefusal::Full
}

/// Like [`is_transient_refusal`], for requests other than appends.
pub(crate) fn is_transient(why: &Failure) -> bool {
    matches!(why, Failure::NotReady(_) | Failure::TooManySessions | Failure::TooMany(_))
        || why.access_refusal() == Some(AccessRefusal::OverLimit)
}

/// Whether a request with this failure may have changed something. Invalid and unauthorized requests never do.
fn may_have_effect(why: &Failure) -> bool {
    use Failure::{BadName, NoSuchColor, Placement, TooManyColors, TrimBeyondTail, Unsupported};
    why.access_refusal().is_none()
        && !matches!(
            why,
            BadName { .. } | NoSuchColor(_) | Placement(_) | TooManyColors(_) | TrimBeyondTail { .. } | Unsupported(_)
        )
}

/// Why an append returned no number.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The records exceed a limit. Nothing was sent.
    #[error("cannot append to color '{color}': {source}")]
    Invalid {
        /// The color's name.
        color: String,
        /// The violated limit.
        source: RecordError,
    },
    /// Every replica's storage is full. Nothing was appended.
    #[error(
        "color '{color}' at {address} takes no appends, as its storage is full: trim colors, or give the replicas \
         more space (`flexlog status` says where)"
    )]
    Full {
        /// The color's name.
        color: String,
        /// The node's address.
        address: String,
    },
    /// The replicas refused it. Nothing was appended.
    #[error("{}", not_appended(color, address, why))]
    Refused {
        /// The color's name.
        color: String,
        /// The node's address.
        address: String,
        /// The reason for the refusal.
        why: AppendRefusal,
    },
    /// No session could be opened. Nothing was appended.
    #[error("{}", not_appended(color, address, why))]
    NoSession {
        /// The color's name.
        color: String,
        /// The node's address.
        address: String,
        /// The cause of the failure.
        why: Failure,
    },
    /// Its condition did not hold: another append came first. Nothing was appended.
    #[error(
        "nothing was appended to color '{color}', as the condition is false{}: read the newer records, then append again",
        met(*last)
    )]
    ConditionFailed {
        /// The color's name.
        color: String,
        /// The number that the condition found: the tag's last number, or the color's tail. `None` if the tag has no
        /// record, or if the replicas no longer remember the number.
        last: Option<SeqNum>,
    },
    /// The deadline passed before it was sent. Nothing was appended.
    #[error("nothing was appended to color '{color}', so it is safe to append again: {source}")]
    NotSent {
        /// The color's name.
        color: String,
        /// The node, the timeout and the cause.
        source: NoAnswer,
    },
    /// It was sent, and it is not known whether it was appended.
    #[error("{}", maybe_appended(color, source))]
    OutcomeUnknown {
        /// The color's name.
        color: String,
        /// The node, the timeout and the cause.
        source: NoAnswer,
    },
    /// It was sent, then its session expired, and it is not known whether it was appended.
    #[error("{}", maybe_appended(color, format_args!("its session at {address} expired before the answer")))]
    SessionExpired {
        /// The color's name.
        color: String,
        /// The node's address.
        address: String,
    },
    /// A retry was refused, but an earlier attempt may have been appended.
    #[error("{}", maybe_appended(color, format_args!("{address} refused only a retry of it: {why}")))]
    RefusedLater {
        /// The color's name.
        color: String,
        /// The node's address.
        address: String,
        /// The reason for the refusal.
        why: AppendRefusal,
    },
    /// The client was closed, or its runtime has shut down. The records may have been appended.
    #[error("{}", stopped(address))]
    Stopped {
        /// The node's address.
        address: String,
    },
}

fn met(last: Option<SeqNum>) -> String {
    last.map_or_else(String::new, |last| format!(" (it would hold with {last})"))
}

impl AppendError {
    /// Whether nothing was appended, and a retry may succeed without a change to the append or the cluster.
    ///
    /// ```
    /// use flexlog_client::{AppendError, AppendRefusal};
    ///
    /// let refused = |why| AppendError::Refused { color: "orders".into(), address: "127.0.0.1:7480".into(), why };
    /// assert!(refused(AppendRefusal::Busy).is_retryable() && !refused(AppendRefusal::Full).is_retryable());
    /// ```
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotSent { .. } => true,
            Self::NoSession { why, .. } => is_transient(why),
            Self::Refused { why, .. } => is_transient_refusal(*why),
            _ => false,
        }
    }

    /// Whether the records may be in the log, or may still be appended.
    ///
    /// If not, nothing was appended, and a retry cannot create duplicates.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Invalid { .. }
            | Self::Full { .. }
            | Self::Refused { .. }
            | Self::NoSession { .. }
            | Self::ConditionFailed { .. }
            | Self::NotSent { .. } => false,
            Self::OutcomeUnknown { .. }
            | Self::SessionExpired { .. }
            | Self::RefusedLater { .. }
            | Self::Stopped { .. } => true,
        }
    }
}

/// The failure of a call, before it is converted into the error type of its operation.
#[derive(Debug)]
pub(crate) enum CallError {
    NoAnswer(NoAnswer),
    Failed(Failure),
    Stopped,
    Unexpected,
}

impl CallError {
    /// The error of a call that did not return the expected answer.
    pub(crate) fn of(outcome: Result<Answer, Self>) -> Self {
        outcome.err().unwrap_or(Self::Unexpected)
    }
}

/// Defines the error type of an idempotent operation. `$what` describes the operation, using the fields. `$writes` says
/// whether the operation changes anything.
macro_rules! operation {
    (
        $(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* }
        what = $what:expr, writes = $writes:literal
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
        pub enum $name {
            /// The node reported a failure.
            #[error("cannot {} at {address}: {why}", $name::what($($field),*))]
            Failed {
                $($(#[$field_doc])* $field: $type,)*
                /// The node's address.
                address: String,
                /// The cause of the failure.
                why: Failure,
            },
            /// The node did not answer in time. Retrying is safe.
            #[error("cannot {}: {source}", $name::what($($field),*))]
            NoAnswer {
                $($(#[$field_doc])* $field: $type,)*
                /// The node, the timeout and the cause.
                source: NoAnswer,
            },
            /// The node's answer does not match the request.
            #[error("cannot {}, as the answer of {address} is not understood: update this client", $name::what($($field),*))]
            Unexpected {
                $($(#[$field_doc])* $field: $type,)*
                /// The node's address.
                address: String,
            },
            /// The client was closed, or its runtime has shut down.
            #[error("{}", stopped(address))]
            Stopped {
                /// The node's address.
                address: String,
            },
        }

        impl $name {
            /// Whether a retry may succeed without a change to the call or the cluster. Retrying is always safe.
            #[must_use]
            pub fn is_retryable(&self) -> bool {
                matches!(self, Self::NoAnswer { .. }) || matches!(self, Self::Failed { why, .. } if is_transient(why))
            }

            /// Whether the requested change may have been made, wholly or in part. Always false for a read.
            #[must_use]
            pub fn is_outcome_unknown(&self) -> bool {
                $writes && !matches!(self, Self::Failed { why, .. } if !may_have_effect(why))
            }

            /// The refusal by access control, if that is why the call failed.
            #[must_use]
            pub fn access_refusal(&self) -> Option<AccessRefusal> {
                if let Self::Failed { why, .. } = self { why.access_refusal() } else { None }
            }

            #[allow(clippy::ptr_arg, reason = "the messages pass references to the fields")]
            fn what($($field: &$type),*) -> String {
                $what
            }

            pub(crate) fn new(error: CallError, address: String, $($field: $type),*) -> Self {
                match error {
                    CallError::NoAnswer(source) => Self::NoAnswer { $($field,)* source },
                    CallError::Failed(why) => Self::Failed { $($field,)* address, why },
                    CallError::Unexpected => Self::Unexpected { $($field,)* address },
                    CallError::Stopped => Self::Stopped { address },
                }
            }
        }
    };
}

operation!(
    /// Why a color cannot be looked up, created or changed.
    ColorError {
        /// The color's name; empty when listing all colors.
        color: String,
    }
    what = if color.is_empty() { "list the colors".to_owned() } else { format!("access color '{color}'") },
    writes = true
);

impl ColorError {
    /// Whether there is no color of that name.
    #[must_use]
    pub fn is_no_such_color(&self) -> bool {
        matches!(self, Self::Failed { why: Failure::NoSuchColor(_), .. })
    }
}

operation!(
    /// Why a read of a record or of the tail failed.
    ReadError {
        /// The color's name.
        color: String,
        /// A description of what was requested.
        what: String,
    }
    what = format!("read {what} of color '{color}'"), writes = false
);

operation!(
    /// Why a color cannot be trimmed.
    TrimError {
        /// The color's name.
        color: String,
        /// The requested trim point.
        upto: SeqNum,
    }
    what = format!("trim color '{color}' up to {upto}"), writes = true
);

operation!(
    /// Why a record's auxiliary value cannot be read or set.
    AuxError {
        /// The color's name.
        color: String,
        /// The record's number.
        number: SeqNum,
    }
    what = format!("access the auxiliary value of {number} in color '{color}'"), writes = true
);

operation!(
    /// Why a node's status cannot be read.
    StatusError {}
    what = "get the status".to_owned(), writes = false
);

/// Why a subscription ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubscribeError {
    /// The node ended it with a failure.
    #[error("the subscription to color '{color}' at {address} ended, without a gap up to here: {why}")]
    Failed {
        /// The color's name.
        color: String,
        /// The node's address.
        address: String,
        /// The cause of the failure.
        why: Failure,
    },
    /// Records were trimmed before they were delivered; see [`fail_on_trim`](crate::Subscription::fail_on_trim).
    #[error(
        "color '{color}' was trimmed up to {point} before it was read from {next}: to accept the loss, continue from {}",
        point.above()
    )]
    Trimmed {
        /// The color's name.
        color: String,
        /// The first number that was not delivered.
        next: SeqNum,
        /// The trim point of the color or the tag, inclusive.
        point: SeqNum,
    },
    /// The client was closed, or its runtime has shut down.
    #[error("{}", stopped(address))]
    Stopped {
        /// The node's address.
        address: String,
    },
}

impl SubscribeError {
    /// Whether a new subscription, starting after the last delivered record, may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Failed { why, .. } if is_transient(why))
    }

    /// Always false: a subscription changes nothing.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        false
    }
}
