//! Kafka's error codes, and their mapping from the log's errors.

use std::fmt::Display;

use flexlog_client::{
    AccessRefusal, AppendError, AppendRefusal, ColorError, Failure, ReadError, RecordError, SubscribeError, TrimError,
};
use flexlog_service::share::Exhausted;

/// An error code of Kafka's protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Code(pub i16);

impl Code {
    pub const NONE: Self = Self(0);
    pub const OFFSET_OUT_OF_RANGE: Self = Self(1);
    pub const CORRUPT_MESSAGE: Self = Self(2);
    pub const UNKNOWN_TOPIC_OR_PARTITION: Self = Self(3);
    pub const LEADER_NOT_AVAILABLE: Self = Self(5);
    pub const NOT_LEADER_OR_FOLLOWER: Self = Self(6);
    pub const REQUEST_TIMED_OUT: Self = Self(7);
    pub const MESSAGE_TOO_LARGE: Self = Self(10);
    pub const OFFSET_METADATA_TOO_LARGE: Self = Self(12);
    pub const COORDINATOR_LOAD_IN_PROGRESS: Self = Self(14);
    pub const COORDINATOR_NOT_AVAILABLE: Self = Self(15);
    pub const NOT_COORDINATOR: Self = Self(16);
    pub const INVALID_TOPIC: Self = Self(17);
    pub const NOT_ENOUGH_REPLICAS: Self = Self(19);
    pub const INVALID_REQUIRED_ACKS: Self = Self(21);
    pub const ILLEGAL_GENERATION: Self = Self(22);
    pub const INCONSISTENT_GROUP_PROTOCOL: Self = Self(23);
    pub const INVALID_GROUP_ID: Self = Self(24);
    pub const UNKNOWN_MEMBER_ID: Self = Self(25);
    pub const INVALID_SESSION_TIMEOUT: Self = Self(26);
    pub const REBALANCE_IN_PROGRESS: Self = Self(27);
    pub const INVALID_COMMIT_OFFSET_SIZE: Self = Self(28);
    pub const TOPIC_AUTHORIZATION_FAILED: Self = Self(29);
    pub const GROUP_AUTHORIZATION_FAILED: Self = Self(30);
    pub const INVALID_TIMESTAMP: Self = Self(32);
    pub const UNSUPPORTED_SASL_MECHANISM: Self = Self(33);
    pub const ILLEGAL_SASL_STATE: Self = Self(34);
    pub const UNSUPPORTED_VERSION: Self = Self(35);
    pub const TOPIC_ALREADY_EXISTS: Self = Self(36);
    pub const INVALID_PARTITIONS: Self = Self(37);
    pub const INVALID_REPLICATION_FACTOR: Self = Self(38);
    pub const INVALID_REPLICA_ASSIGNMENT: Self = Self(39);
    pub const INVALID_CONFIG: Self = Self(40);
    pub const INVALID_REQUEST: Self = Self(42);
    pub const UNSUPPORTED_FOR_MESSAGE_FORMAT: Self = Self(43);
    pub const POLICY_VIOLATION: Self = Self(44);
    pub const OUT_OF_ORDER_SEQUENCE_NUMBER: Self = Self(45);
    pub const DUPLICATE_SEQUENCE_NUMBER: Self = Self(46);
    pub const INVALID_PRODUCER_EPOCH: Self = Self(47);
    pub const INVALID_TXN_STATE: Self = Self(48);
    pub const INVALID_PRODUCER_ID_MAPPING: Self = Self(49);
    pub const INVALID_TRANSACTION_TIMEOUT: Self = Self(50);
    pub const CONCURRENT_TRANSACTIONS: Self = Self(51);
    pub const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: Self = Self(53);
    pub const SECURITY_DISABLED: Self = Self(54);
    pub const OPERATION_NOT_ATTEMPTED: Self = Self(55);
    pub const KAFKA_STORAGE_ERROR: Self = Self(56);
    pub const SASL_AUTHENTICATION_FAILED: Self = Self(58);
    pub const NON_EMPTY_GROUP: Self = Self(68);
    pub const GROUP_ID_NOT_FOUND: Self = Self(69);
    pub const FENCED_LEADER_EPOCH: Self = Self(74);
    pub const UNSUPPORTED_COMPRESSION_TYPE: Self = Self(76);
    pub const MEMBER_ID_REQUIRED: Self = Self(79);
    pub const GROUP_MAX_SIZE_REACHED: Self = Self(81);
    pub const FENCED_INSTANCE_ID: Self = Self(82);
    pub const GROUP_SUBSCRIBED_TO_TOPIC: Self = Self(86);
    pub const INVALID_RECORD: Self = Self(87);
    pub const UNSTABLE_OFFSET_COMMIT: Self = Self(88);
    pub const PRODUCER_FENCED: Self = Self(90);
    pub const UNKNOWN_TOPIC_ID: Self = Self(100);
    pub const TRANSACTIONAL_ID_NOT_FOUND: Self = Self(105);
    pub const MISMATCHED_ENDPOINT_TYPE: Self = Self(114);
    pub const INVALID_REGULAR_EXPRESSION: Self = Self(128);

    pub fn because(self, message: impl Display) -> Error {
        Error { code: self, message: message.to_string() }
    }

    /// The code of an outcome.
    pub fn of<T>(outcome: &Result<T>) -> Self {
        outcome.as_ref().err().map_or(Self::NONE, |error| error.code)
    }
}

/// A failure of a request or one of its parts. Few responses have a field for the message, so it is logged too.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Error {
    pub code: Code,
    pub message: String,
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// A temporary failure of the log. Clients refresh their metadata and retry.
    pub fn unavailable(message: impl Display) -> Self {
        Code::NOT_LEADER_OR_FOLLOWER.because(message)
    }

    pub fn is_unavailable(&self) -> bool {
        [Code::NOT_LEADER_OR_FOLLOWER, Code::REQUEST_TIMED_OUT, Code::KAFKA_STORAGE_ERROR].contains(&self.code)
    }

    pub fn is_unknown_topic(&self) -> bool {
        self.code == Code::UNKNOWN_TOPIC_OR_PARTITION
    }

    /// Gives a temporary failure the code on which clients retry this kind of request.
    pub fn retried_as(self, code: Code) -> Self {
        if self.is_unavailable() { Self { code, ..self } } else { self }
    }

    /// Replaces `PRODUCER_FENCED` where a client does not know it.
    pub fn fenced_as(self, code: Code) -> Self {
        if self.code == Code::PRODUCER_FENCED { Self { code, ..self } } else { self }
    }

    fn of_failure(why: Option<&Failure>, message: impl Display) -> Self {
        let code = match why {
            Some(why) if why.access_refusal().is_some_and(|refusal| refusal != AccessRefusal::OverLimit) => {
                Code::TOPIC_AUTHORIZATION_FAILED
            }
            Some(Failure::NoSuchColor(_)) => Code::UNKNOWN_TOPIC_OR_PARTITION,
            Some(Failure::BadName { .. }) => Code::INVALID_TOPIC,
            Some(Failure::TrimBeyondTail { .. }) => Code::OFFSET_OUT_OF_RANGE,
            Some(Failure::Unsupported(_) | Failure::TooManyColors(_) | Failure::Placement(_)) => Code::POLICY_VIOLATION,
            _ => Code::NOT_LEADER_OR_FOLLOWER,
        };
        code.because(message)
    }
}

impl From<Code> for Error {
    fn from(code: Code) -> Self {
        Self { code, message: String::new() }
    }
}

macro_rules! from_failed {
    ($($error:ident),+) => {$(
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                Self::of_failure(if let $error::Failed { why, .. } = &error { Some(why) } else { None }, &error)
            }
        }
    )+};
}

from_failed!(ColorError, ReadError, SubscribeError, TrimError);

impl From<Exhausted> for Error {
    fn from(exhausted: Exhausted) -> Self {
        Self::unavailable(exhausted)
    }
}

impl From<RecordError> for Error {
    fn from(error: RecordError) -> Self {
        Code::MESSAGE_TOO_LARGE.because(error)
    }
}

impl From<AppendError> for Error {
    fn from(error: AppendError) -> Self {
        let code = match &error {
            AppendError::NoSession { why, .. } => return Self::of_failure(Some(why), &error),
            AppendError::Invalid { .. } => Code::MESSAGE_TOO_LARGE,
            AppendError::Refused { why: AppendRefusal::NoSuchColor, .. } => Code::UNKNOWN_TOPIC_OR_PARTITION,
            AppendError::Refused { why: AppendRefusal::Unsupported, .. } => Code::INVALID_RECORD,
            AppendError::Refused { why: AppendRefusal::TagsFull | AppendRefusal::HolesFull, .. } => {
                Code::POLICY_VIOLATION
            }
            AppendError::Full { .. } => Code::KAFKA_STORAGE_ERROR,
            error if error.is_outcome_unknown() => Code::REQUEST_TIMED_OUT,
            _ => Code::NOT_LEADER_OR_FOLLOWER,
        };
        code.because(error)
    }
}

/// Why a connection is closed: the protocol has no response for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Malformed(pub &'static str);

impl From<Malformed> for Error {
    fn from(Malformed(why): Malformed) -> Self {
        Code::INVALID_RECORD.because(format_args!("the record batch is malformed: {why}"))
    }
}
