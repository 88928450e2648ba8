//! The errors of the Rust client, sorted into the statuses of the C API.

use std::fmt::Display;

use flexlog_client::{
    AccessRefusal, AppendError, AppendRefusal, AtomicAppendError, AuxError, ColorError, ConnectError, CredentialsError,
    Failure, Labels, ReadError, RecordError, SeqNum, SubscribeError, TrimError,
};

use crate::result::Status;

/// Why a call failed.
#[derive(Debug, Clone)]
pub(crate) struct Error {
    pub status: Status,
    pub message: String,
    pub is_retryable: bool,
    pub is_outcome_unknown: bool,
    /// The number that a false condition met.
    pub number: Option<SeqNum>,
    /// The labels that a compare-and-set met.
    pub labels: Option<Labels>,
}

impl Error {
    pub(crate) fn new(status: Status, message: impl Display) -> Self {
        Self {
            status,
            message: message.to_string(),
            is_retryable: false,
            is_outcome_unknown: false,
            number: None,
            labels: None,
        }
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(Status::Invalid, message)
    }

    pub(crate) fn null(argument: &str) -> Self {
        Self::invalid(format_args!("the argument '{argument}' is NULL: check the result of the call that made it"))
    }

    /// Replaces the Rust client's message, which speaks of its runtime.
    pub(crate) fn closed(is_outcome_unknown: bool) -> Self {
        let message = if is_outcome_unknown {
            "the client was closed before the answer, so the request may take effect: connect again, and check"
        } else {
            "the client is closed, and the request has changed nothing: connect again"
        };
        Self { is_outcome_unknown, ..Self::new(Status::Closed, message) }
    }

    /// The same error, of a request that is known to have changed nothing.
    pub(crate) fn without_effect(self) -> Self {
        if self.status == Status::Closed { Self::closed(false) } else { Self { is_outcome_unknown: false, ..self } }
    }

    pub(crate) fn forked() -> Self {
        let message = "the handle belongs to a client from before the fork: call flexlog_connect in this process";
        Self::new(Status::Forked, message)
    }

    pub(crate) fn panicked() -> Self {
        let message = "libflexlog failed internally: connect again, and report the message on standard error as a bug";
        Self { is_outcome_unknown: true, ..Self::new(Status::Internal, message) }
    }
}

fn failure_status(why: &Failure) -> Status {
    match why {
        Failure::NoSuchColor(_) => Status::NoSuchColor,
        Failure::BadName { .. } | Failure::TrimBeyondTail { .. } | Failure::Unsupported(_) => Status::Invalid,
        _ if why.is_unknown_position() => Status::Invalid,
        Failure::TooMany(_) | Failure::TooManyColors(_) => Status::OverLimit,
        Failure::NotReady(_) | Failure::TooManySessions => Status::Unavailable,
        _ => Status::Failed,
    }
}

fn refusal_status(why: AppendRefusal) -> Status {
    match why {
        AppendRefusal::NoSuchColor => Status::NoSuchColor,
        AppendRefusal::Unsupported => Status::Invalid,
        AppendRefusal::Full | AppendRefusal::TagsFull | AppendRefusal::HolesFull => Status::Full,
        AppendRefusal::Busy | AppendRefusal::NotReady => Status::Unavailable,
        _ => Status::Failed,
    }
}

fn access_status(refusal: AccessRefusal) -> Status {
    match refusal {
        AccessRefusal::Unauthenticated => Status::Unauthenticated,
        AccessRefusal::Denied => Status::Denied,
        AccessRefusal::OverLimit => Status::OverLimit,
        _ => Status::Failed,
    }
}

/// Implements `From` for errors of the client, which have the same methods but no common trait. Each pattern gives a
/// status, and optionally a number.
macro_rules! from_client_error {
    ($($name:ident { $($pattern:pat => $status:expr $(; $number:expr)?),+ $(,)? })+) => {$(
        impl From<$name> for Error {
            fn from(error: $name) -> Self {
                use $name::*;
                let (status, number) = match &error {
                    $($pattern => ($status, None $(.or($number))?),)+
                };
                if status == Status::Closed {
                    return Self::closed(error.is_outcome_unknown());
                }
                Self {
                    status: error.access_refusal().map_or(status, access_status),
                    message: error.to_string(),
                    is_retryable: error.is_retryable(),
                    is_outcome_unknown: error.is_outcome_unknown(),
                    number,
                    labels: None,
                }
            }
        }
    )+};
}

/// The same for the errors of idempotent requests, which have the same variants too.
macro_rules! from_request_error {
    ($($name:ident),+) => {
        from_client_error! {$(
            $name {
                Failed { why, .. } => failure_status(why),
                NoAnswer { .. } => Status::Unavailable,
                Unexpected { .. } => Status::Failed,
                Stopped { .. } => Status::Closed,
            }
        )+}
    };
}

from_request_error!(AuxError, ColorError, ReadError, TrimError);

from_client_error! {
    AppendError {
        Invalid { .. } => Status::Invalid,
        Full { .. } => Status::Full,
        Refused { why, .. } | RefusedLater { why, .. } => refusal_status(*why),
        NoSession { why, .. } => failure_status(why),
        ConditionFailed { last, .. } => Status::ConditionFailed; *last,
        NotSent { .. } | OutcomeUnknown { .. } | SessionExpired { .. } => Status::Unavailable,
        Stopped { .. } => Status::Closed,
    }
    AtomicAppendError {
        Nothing | OtherClient { .. } | Invalid { .. } => Status::Invalid,
        Refused { why, .. } => refusal_status(*why),
        NoSession { why, .. } => failure_status(why),
        NotAcknowledged { .. } | Aborted { .. } | OutcomeUnknown { .. } => Status::Unavailable,
        Stopped { .. } => Status::Closed,
    }
    ConnectError {
        Unreachable { .. } | TimedOut { .. } | Broken(_) => Status::Unavailable,
        Refused { .. } => Status::Failed,
    }
    SubscribeError {
        Failed { why, .. } => failure_status(why),
        Trimmed { .. } => Status::Failed,
        Stopped { .. } => Status::Closed,
    }
}

impl From<RecordError> for Error {
    fn from(error: RecordError) -> Self {
        Self::invalid(error)
    }
}

impl From<CredentialsError> for Error {
    fn from(error: CredentialsError) -> Self {
        Self::invalid(error)
    }
}
