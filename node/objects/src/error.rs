//! Errors: a kind for programs, and a message with the object, the cause and the next step.

use std::fmt::Display;
use std::io;

/// What an [`Error`] means for the caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// There is no such object.
    Missing,
    /// An object with this name already exists.
    Exists,
    /// The object ends before the range that was asked for.
    Short,
    /// The service is unreachable, slow or overloaded. The same call may succeed later.
    Transient,
    /// An operator must first repair the credentials, rights, bucket or disk.
    Refused,
    /// An address, a name or a setting is not valid.
    Invalid,
    /// The data to write could not be read.
    Source,
}

/// Why a call failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

impl Error {
    /// What it means for the caller.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether there is no such object.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        self.kind == ErrorKind::Missing
    }

    /// Whether the same call may succeed later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.kind == ErrorKind::Transient
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match error.kind {
            ErrorKind::Missing => io::ErrorKind::NotFound,
            ErrorKind::Exists => io::ErrorKind::AlreadyExists,
            ErrorKind::Short => io::ErrorKind::UnexpectedEof,
            ErrorKind::Invalid => io::ErrorKind::InvalidInput,
            ErrorKind::Transient | ErrorKind::Refused | ErrorKind::Source => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

/// An error that does not name its object yet.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct Failure {
    pub(crate) kind: ErrorKind,
    why: String,
}

impl Failure {
    pub(crate) fn new(kind: ErrorKind, cause: impl Display, next: &str) -> Self {
        Self { kind, why: format!("{cause}. {next}") }
    }

    pub(crate) fn missing() -> Self {
        Self::new(ErrorKind::Missing, "there is no such object", "Check the address, or restore the object from a copy")
    }

    pub(crate) fn exists() -> Self {
        Self::new(ErrorKind::Exists, "it already exists", "Choose another name, or delete it first")
    }

    pub(crate) fn short(end: u64) -> Self {
        Self::new(
            ErrorKind::Short,
            format_args!("it has fewer than {end} bytes"),
            "Restore the whole object from a copy",
        )
    }

    pub(crate) fn source(error: &io::Error) -> Self {
        Self::new(ErrorKind::Source, format_args!("its source failed: {error}"), "Check the source, then try again")
    }

    pub(crate) fn of(self, verb: &str, what: impl Display) -> Error {
        Error { kind: self.kind, message: format!("cannot {verb} {what}: {}", self.why) }
    }
}
