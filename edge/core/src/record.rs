//! The records of a domain's log. Each is a byte with the format's version, then a [`Record`] in postcard.

use serde::{Deserialize, Serialize};

use crate::call::{Exec, Input, Reply};
use crate::data::{Keys, Place, Versions, Writes};

/// The version of records and of the parts of checkpoints.
pub const FORMAT: u8 = 1;

/// A record's number in its color. Numbers rise, with gaps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Number(pub u64);

impl Number {
    /// Where to read on behind a record, or from the beginning.
    pub(crate) fn behind(last: Option<Self>) -> Self {
        last.map_or(Self(0), |last| Self(last.0.saturating_add(1)))
    }
}

/// The random name of one leader's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term(pub u128);

/// Where a domain is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    /// The color of its records.
    pub color: String,
    /// The site whose primaries are the first to lead it.
    pub site: String,
}

impl Home {
    /// The color of its checkpoints' parts.
    #[must_use]
    pub fn state_color(&self) -> String {
        format!("{}.state", self.color)
    }
}

/// A record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Whose it is.
    pub term: Term,
    /// One more than the record's before.
    pub place: Place,
    /// What it says.
    pub body: Body,
}

/// What a record says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// The primary that edges reach at this address leads.
    Lead(String),
    /// The leader is there.
    Beat,
    /// A call has happened, and its writes follow.
    Intent(Intent),
    /// A call is over.
    Commit(Commit),
    /// The state was written down.
    Checkpoint(Checkpoint),
    /// The last record of a color: the domain goes on in one that was never used.
    Moved(Home),
}

/// All that it takes to finish a call without its edge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// The call.
    pub exec: Exec,
    /// What it runs on.
    pub input: Input,
    /// What it reads: these are the versions where this record stands.
    pub reads: Versions,
    /// What it may write.
    pub keys: Keys,
}

/// See [`Body::Commit`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The call.
    pub exec: Exec,
    /// Their version is the place of the call's intent, or else of this record.
    pub writes: Writes,
    /// `None` where the edge's own run counts.
    pub reply: Option<Reply>,
}

/// See [`Body::Checkpoint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The last record of this color that the state has; `None` for the state that a domain moves in with.
    pub upto: Option<Number>,
    /// The random name that its parts bear.
    pub snapshot: u128,
    /// The number of the first of them.
    pub first: Number,
    /// How many they are.
    pub parts: u32,
}

/// Why bytes are not what they should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// A later release wrote them.
    #[error("has format {0}, and this program knows only {FORMAT}: update it")]
    Newer(u8),
    /// Something else wrote them.
    #[error(
        "was not written by a primary: let nothing else append to the domain's colors, and restore them from a backup"
    )]
    Foreign,
}

/// A value in postcard.
pub fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    // It fails only for sequences of unknown length, and there are none.
    postcard::to_allocvec(value).unwrap_or_default()
}

/// A value behind the format's version.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, vec![FORMAT]).unwrap_or_default()
}

/// The reverse of [`encode`].
///
/// # Errors
/// [`FormatError`].
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, FormatError> {
    match bytes {
        [FORMAT, rest @ ..] => match postcard::take_from_bytes(rest) {
            Ok((value, [])) => Ok(value),
            _ => Err(FormatError::Foreign),
        },
        // Text begins with a higher byte.
        [format @ 2..32, ..] => Err(FormatError::Newer(*format)),
        _ => Err(FormatError::Foreign),
    }
}
