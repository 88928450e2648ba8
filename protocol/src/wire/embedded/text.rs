//! Failure codes and details as fixed parts of texts. No other module parses the text of a failure.
//!
//! The public error types have no field for a code.

use std::fmt::Display;
use std::time::Duration;

use crate::access::{AccessRefusal, AppendNotice, Scope};
use crate::api::{Failure, FailureCode};

/// The start of the text of [`Failure::no_replica`].
pub(crate) const NO_REPLICA: &str = "this process has no replica";
/// The start of the text of [`Failure::unknown_position`].
pub const UNKNOWN_POSITION: &str = "unknown position";
/// Marks the refusal of a handshake between different clusters.
pub(crate) const OTHER_CLUSTER: &str = " is of cluster ";
/// Precedes the number of seconds in the text of a refusal by a rate limit.
const RETRY_AFTER: &str = "retry after ";
/// Surround a scope as the subject of a limit, and follow any subject in a refusal.
const SCOPE_QUOTES: (&str, &str) = ("colors '", "'");
const OVER_LIMIT: &str = " is over its rate limit";

impl Failure {
    /// The code that follows from the variant and its text.
    #[doc(hidden)]
    #[must_use]
    pub fn code(&self) -> FailureCode {
        match self {
            Self::NotReady(text) if text.starts_with(NO_REPLICA) => FailureCode::NoReplica,
            Self::Unreadable(text) if text.starts_with(UNKNOWN_POSITION) => FailureCode::UnknownPosition,
            Self::Metadata(text) => AccessRefusal::of_text(text).map_or(FailureCode::Metadata, FailureCode::from),
            Self::NoSuchColor(_) => FailureCode::NoSuchColor,
            Self::BadName { .. } => FailureCode::BadName,
            Self::Placement(_) => FailureCode::Placement,
            Self::TooManyColors(_) => FailureCode::TooManyColors,
            Self::TooManySessions => FailureCode::TooManySessions,
            Self::TrimBeyondTail { .. } => FailureCode::TrimBeyondTail,
            Self::TooMany(_) => FailureCode::TooMany,
            Self::NoSuchShard(_) => FailureCode::NoSuchShard,
            Self::Unsupported(_) => FailureCode::Unsupported,
            Self::Unreadable(_) => FailureCode::Unreadable,
            Self::StorageFailed(_) => FailureCode::StorageFailed,
            Self::NotReady(_) => FailureCode::NotReady,
        }
    }
}

/// The code in the reason for refusing or closing a connection.
pub fn code_of_reason(reason: &str) -> FailureCode {
    match AccessRefusal::of_text(reason) {
        Some(refusal) => refusal.into(),
        None if is_cluster_mismatch(reason) => FailureCode::OtherCluster,
        None => FailureCode::Connection,
    }
}

/// Whether the reason of a [`mismatch`](crate::wire::mismatch) is that the two sides belong to different clusters.
#[must_use]
pub fn is_cluster_mismatch(reason: &str) -> bool {
    reason.contains(OTHER_CLUSTER)
}

impl AccessRefusal {
    /// The start of the text.
    fn prefix(self) -> &'static str {
        match self {
            Self::Unauthenticated => "not authenticated: ",
            Self::Denied => "permission denied: ",
            Self::OverLimit => "over the limit: ",
        }
    }

    /// Encodes the error code, followed by the explanation `why`.
    #[must_use]
    pub fn text(self, why: impl Display) -> String {
        format!("{}{why}", self.prefix())
    }

    /// Decodes the error code that [`AccessRefusal::text`] wrote.
    #[must_use]
    pub fn of_text(text: &str) -> Option<Self> {
        [Self::Unauthenticated, Self::Denied, Self::OverLimit].into_iter().find(|it| text.starts_with(it.prefix()))
    }

    /// Encodes the refusal in the failure variant whose text clients display unchanged.
    #[must_use]
    pub fn failure(self, why: impl Display) -> Failure {
        Failure::Metadata(self.text(why))
    }
}

impl AppendNotice {
    /// The kind of the refusal. `None` for a kind of a later release.
    #[must_use]
    pub fn refusal(&self) -> Option<AccessRefusal> {
        AccessRefusal::of_text(&self.why)
    }

    /// The colors whose rate limit delays the appends. `None` for a principal's limit.
    #[must_use]
    pub fn limited_scope(&self) -> Option<Scope> {
        limited_scope(&self.why)
    }
}

/// Encodes a wait for the text of a refusal, rounded up to seconds.
#[must_use]
pub fn retry_after_text(wait: Duration) -> String {
    format!("{RETRY_AFTER}{} s", wait.as_nanos().div_ceil(1_000_000_000))
}

/// Decodes the seconds from a text that contains a [`retry_after_text`].
#[must_use]
pub fn retry_after_secs(text: &str) -> Option<u64> {
    let (_, rest) = text.rsplit_once(RETRY_AFTER)?;
    rest.split_once(" s")?.0.parse().ok()
}

/// Encodes a scope as the subject of a limit.
#[must_use]
pub fn scope_subject_text(scope: &Scope) -> String {
    format!("{}{scope}{}", SCOPE_QUOTES.0, SCOPE_QUOTES.1)
}

/// Encodes the subject of a rate limit for the text of a refusal.
#[must_use]
pub fn over_limit_text(subject: impl Display) -> String {
    format!("{subject}{OVER_LIMIT}")
}

/// Decodes the scope from a text that contains an [`over_limit_text`]. `None` for a principal's limit.
#[must_use]
pub fn limited_scope(text: &str) -> Option<Scope> {
    let (subject, _) = text.rsplit_once(OVER_LIMIT)?;
    subject.split_once(SCOPE_QUOTES.0)?.1.strip_suffix(SCOPE_QUOTES.1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_that_clients_decode_stay_the_same() {
        let subject = over_limit_text(scope_subject_text(&Scope::prefix("shop/")));
        let text = format!("{subject}; {}", retry_after_text(Duration::from_millis(1500)));
        assert_eq!(text, "colors 'shop/*' is over its rate limit; retry after 2 s");
        assert_eq!((limited_scope(&text), retry_after_secs(&text)), (Some(Scope::prefix("shop/")), Some(2)));
    }
}
