//! Errors, one type per operation. Each says in one sentence what has failed and what to do next, and answers `is_retryable` and
//! `is_outcome_unknown`.

use std::fmt::Display;
use std::time::Duration;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::{Answer, AppendRefusal, Failure};
use flexlog_protocol::{RecordError, SeqNum};

/// The node did not answer in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{address} did not answer within {} ms{}", after.as_millis(), because(trouble.as_deref()))]
pub struct NoAnswer {
    /// The node.
    pub address: String,
    /// The time it had.
    pub after: Duration,
    /// What is known of the reason: why there is no connection, or what the node is not ready for.
    pub trouble: Option<String>,
}

impl NoAnswer {
    /// Whether it is for rights that there was no answer, and how.
    #[must_use]
    pub fn access_refusal(&self) -> Option<AccessRefusal> {
        AccessRefusal::of_text(self.trouble.as_deref()?)
    }
}

fn because(trouble: Option<&str>) -> String {
    trouble.map_or_else(|| ": it may be overloaded, try again".to_owned(), |trouble| format!(": {trouble}"))
}

pub(crate) fn stopped(address: &str) -> String {
    format!("the client for {address} has stopped, as it was closed or its tokio runtime is gone: connect again")
}

fn not_appended(color: &str, address: &str, why: impl Display) -> String {
    format!("nothing was appended to color '{color}' at {address}: {why}")
}

fn maybe_appended(color: &str, why: impl Display) -> String {
    format!("the append to color '{color}' may take effect, so read the color's end before appending again: {why}")
}

/// Whether a refusal passes without a change to the append or to the cluster.
pub(crate) fn is_transient_refusal(why: AppendRefusal) -> bool {
    why.is_retryable() && why != AppendRefusal::Full
}

/// As [`is_transient_refusal`], of other requests.
pub(crate) fn is_transient(why: &Failure) -> bool {
    matches!(why, Failure::NotReady(_) | Failure::TooManySessions | Failure::TooMany(_))
        || why.access_refusal() == Some(AccessRefusal::OverLimit)
}

/// Whether a request that failed like this may have changed something. The others are rejected for what they ask.
fn may_have_effect(why: &Failure) -> bool {
    use Failure::{BadName, NoSuchColor, Placement, TooManyColors, TrimBeyondTail, Unsupported};
    why.access_refusal().is_none()
        && !matches!(
            why,
            BadName { .. } | NoSuchColor(_) | Placement(_) | TooManyColors(_) | TrimBeyondTail { .. } | Unsupported(_)
        )
}

/// Why an append has no number.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The records break a bound. Nothing was sent.
    #[error("cannot append to color '{color}': {source}")]
    Invalid {
        /// The color's name.
        color: String,
        /// Which bound.
        source: RecordError,
    },
    /// Every replica's storage is full. Nothing was appended.
    #[error(
        "color '{color}' at {address} takes no appends, as its storage is full: trim colors, or give the replicas more room \
         (`flexlog status` says where)"
    )]
    Full {
        /// The color's name.
        color: String,
        /// The node.
        address: String,
    },
    /// The replicas refused it. Nothing was appended.
    #[error("{}", not_appended(color, address, why))]
    Refused {
        /// The color's name.
        color: String,
        /// The node.
        address: String,
        /// Why.
        why: AppendRefusal,
    },
    /// No session could be opened. Nothing was appended.
    #[error("{}", not_appended(color, address, why))]
    NoSession {
        /// The color's name.
        color: String,
        /// The node.
        address: String,
        /// Why.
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
        /// What it met: of a condition on a tag the tag's last number, of one on the tail the color's next. `None` where the tag
        /// has no record, or the replicas do not know any more what it was.
        last: Option<SeqNum>,
    },
    /// The deadline passed before it was sent. Nothing was appended.
    #[error("nothing was appended to color '{color}', so it is safe to append again: {source}")]
    NotSent {
        /// The color's name.
        color: String,
        /// The node, the time, and what was in the way.
        source: NoAnswer,
    },
    /// It was sent, and it is not known whether it was appended.
    #[error("{}", maybe_appended(color, source))]
    OutcomeUnknown {
        /// The color's name.
        color: String,
        /// The node, the time, and what was in the way.
        source: NoAnswer,
    },
    /// It was sent, then its session expired, and it is not known whether it was appended.
    #[error("{}", maybe_appended(color, format_args!("its session at {address} expired before the answer")))]
    SessionExpired {
        /// The color's name.
        color: String,
        /// The node.
        address: String,
    },
    /// It was sent more than once, and refused at last.
    #[error("{}", maybe_appended(color, format_args!("{address} refused only a retry of it: {why}")))]
    RefusedLater {
        /// The color's name.
        color: String,
        /// The node.
        address: String,
        /// Why.
        why: AppendRefusal,
    },
    /// The client was closed, or the runtime that it ran on is gone; it is not known whether it was appended.
    #[error("{}", stopped(address))]
    Stopped {
        /// The node.
        address: String,
    },
}

fn met(last: Option<SeqNum>) -> String {
    last.map_or_else(String::new, |last| format!(" (it would hold with {last})"))
}

impl AppendError {
    /// Whether nothing was appended, and the same append may go well later without a change to it or to the cluster.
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

    /// Whether the records may be in the log, or may still get there.
    ///
    /// If not, nothing was appended, and appending them again cannot double them.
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

/// Why a call has failed, without the operation that it was for.
#[derive(Debug)]
pub(crate) enum CallError {
    NoAnswer(NoAnswer),
    Failed(Failure),
    Stopped,
    Unexpected,
}

impl CallError {
    /// Of a call that has not brought the answer that was expected.
    pub(crate) fn of(outcome: Result<Answer, Self>) -> Self {
        outcome.err().unwrap_or(Self::Unexpected)
    }
}

/// The error of an idempotent operation. `$what` says what cannot be done, from the fields; `$writes` whether that changes anything.
macro_rules! operation {
    (
        $(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* }
        what = $what:expr, writes = $writes:literal
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
        pub enum $name {
            /// The node says why not.
            #[error("cannot {} at {address}: {why}", $name::what($($field),*))]
            Failed {
                $($(#[$field_doc])* $field: $type,)*
                /// The node.
                address: String,
                /// Why.
                why: Failure,
            },
            /// The node did not answer in time. Asking again is safe.
            #[error("cannot {}: {source}", $name::what($($field),*))]
            NoAnswer {
                $($(#[$field_doc])* $field: $type,)*
                /// The node, the time, and what was in the way.
                source: NoAnswer,
            },
            /// The node answered something that does not belong to the request.
            #[error("cannot {}, as the answer of {address} is not understood: update this client", $name::what($($field),*))]
            Unexpected {
                $($(#[$field_doc])* $field: $type,)*
                /// The node.
                address: String,
            },
            /// The client was closed, or the runtime that it ran on is gone.
            #[error("{}", stopped(address))]
            Stopped {
                /// The node.
                address: String,
            },
        }

        impl $name {
            /// Whether the same call may succeed later, without a change to it or to the cluster. To repeat it is always safe.
            #[must_use]
            pub fn is_retryable(&self) -> bool {
                matches!(self, Self::NoAnswer { .. }) || matches!(self, Self::Failed { why, .. } if is_transient(why))
            }

            /// Whether a change that was asked for may have been made, wholly or in part. Never so of a read.
            #[must_use]
            pub fn is_outcome_unknown(&self) -> bool {
                $writes && !matches!(self, Self::Failed { why, .. } if !may_have_effect(why))
            }

            /// Whether it is for rights that this has failed, and how.
            #[must_use]
            pub fn access_refusal(&self) -> Option<AccessRefusal> {
                if let Self::Failed { why, .. } = self { why.access_refusal() } else { None }
            }

            #[allow(clippy::ptr_arg, reason = "they are the fields, as the messages have them")]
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
        /// Its name; empty where all were asked for.
        color: String,
    }
    what = if color.is_empty() { "list the colors".to_owned() } else { format!("get color '{color}'") }, writes = true
);

impl ColorError {
    /// Whether there is no color of that name.
    #[must_use]
    pub fn is_no_such_color(&self) -> bool {
        matches!(self, Self::Failed { why: Failure::NoSuchColor(_), .. })
    }
}

operation!(
    /// Why a number, a tail or a neighbour cannot be read.
    ReadError {
        /// The color's name.
        color: String,
        /// What was asked for.
        what: String,
    }
    what = format!("read {what} of color '{color}'"), writes = false
);

operation!(
    /// Why a color cannot be trimmed.
    TrimError {
        /// The color's name.
        color: String,
        /// As asked.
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
    /// The node says why.
    #[error("the subscription to color '{color}' at {address} ended, without a gap up to here: {why}")]
    Failed {
        /// The color's name.
        color: String,
        /// The node.
        address: String,
        /// Why.
        why: Failure,
    },
    /// The client was closed, or the runtime that it ran on is gone.
    #[error("{}", stopped(address))]
    Stopped {
        /// The node.
        address: String,
    },
}

impl SubscribeError {
    /// Whether a new subscription, from behind the last record that came, may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Failed { why, .. } if is_transient(why))
    }

    /// Never: a subscription changes nothing.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        false
    }
}
