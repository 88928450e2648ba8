//! The records of a domain's log. Each is a byte with the format's version, then a [`Record`] in postcard.

use serde::{Deserialize, Serialize};

use crate::call::{Exec, Input, Reply};
use crate::callers;
use crate::data::{Keys, Place, Versions, Writes};
use crate::reserved::{DATE, FORMAT_3_KEY, needs_format_2};
use crate::system::{CODE, Code};

/// The version of messages, and of the records and checkpoint parts that every release can read.
pub const FORMAT: u8 = 1;
/// The version of records and checkpoint parts that involve listings, alarms, expiring keys or an import. Their layout
/// is the same, but a primary that does not know those must refuse them.
pub const FORMAT_2: u8 = 2;
/// As [`FORMAT_2`], for named callers and random bits.
pub const FORMAT_3: u8 = 3;

/// A record's number in its color. Numbers rise, with gaps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Number(pub u64);

impl Number {
    /// The number from which to read after a record, or from the beginning.
    pub(crate) fn after(last: Option<Self>) -> Self {
        last.map_or(Self(0), |last| Self(last.0.saturating_add(1)))
    }
}

/// The random id of one period of leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term(pub u128);

/// A domain's color and site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    /// The color of the domain's records.
    pub color: String,
    /// The site whose primaries are preferred as its leader.
    pub site: String,
}

impl Home {
    /// The color of its checkpoints' parts.
    #[must_use]
    pub fn state_color(&self) -> String {
        format!("{}.state", self.color)
    }
}

/// A record of a domain's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The term of the leader that appended it.
    pub term: Term,
    /// One more than the previous record's.
    pub place: Place,
    /// The record's content.
    pub body: Body,
}

/// The content of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// The primary at this address leads. An empty address, in the current term, invites a standby to take over.
    Lead(String),
    /// An idle leader's heartbeat.
    Beat,
    /// A call is committed, and its writes follow.
    Intent(Intent),
    /// A call's writes.
    Commit(Commit),
    /// A checkpoint is complete.
    Checkpoint(Checkpoint),
    /// The last record of a color: the domain continues in one that was never used.
    Moved(Home),
}

impl Body {
    /// The lowest format in which it may be written.
    pub(crate) fn format(&self) -> u8 {
        let needs_format_2 = match self {
            Self::Intent(intent) if intent.needs_format_3() => return FORMAT_3,
            Self::Commit(commit) if commit.names_callers() => return FORMAT_3,
            Self::Intent(intent) => intent.needs_format_2(),
            Self::Commit(commit) => commit.writes.keys().any(|key| needs_format_2(key)),
            Self::Lead(_) | Self::Beat | Self::Checkpoint(_) | Self::Moved(_) => false,
        };
        if needs_format_2 { FORMAT_2 } else { FORMAT }
    }
}

/// Everything that is needed to finish a call without its edge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// The call's id.
    pub exec: Exec,
    /// The call's input.
    pub input: Input,
    /// The versions that it reads, which are current at this record.
    pub reads: Versions,
    /// The keys that it may write.
    pub keys: Keys,
}

impl Intent {
    pub(crate) fn needs_format_3(&self) -> bool {
        self.reads.contains_key(FORMAT_3_KEY)
    }

    pub(crate) fn needs_format_2(&self) -> bool {
        self.reads.keys().chain(&self.keys).any(|key| needs_format_2(key))
    }
}

/// The writes of a call, which end it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The call's id.
    pub exec: Exec,
    /// The writes. Their version is the place of the call's intent, or else of this record.
    pub writes: Writes,
    /// `None` if the edge's own run commits.
    pub reply: Option<Reply>,
}

impl Commit {
    fn names_callers(&self) -> bool {
        matches!(self.writes.get(CODE), Some(Some(code)) if callers::follow::<Code>(code))
    }

    /// The date in milliseconds since 1970, if this commit is an expiry mark.
    pub(crate) fn expiry_mark(&self) -> Option<u64> {
        postcard::from_bytes(self.writes.get(DATE)?.as_ref()?).ok()
    }
}

/// The location of a checkpoint's parts, and the records that it covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The last record of this color that the state has; `None` for the state that a domain moves in with.
    pub upto: Option<Number>,
    /// The random id that its parts carry.
    pub snapshot: u128,
    /// The number of its first part.
    pub first: Number,
    /// The number of parts.
    pub parts: u32,
}

/// A failure to decode bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// A later release wrote them.
    #[error("has format {0}, and this program knows only {FORMAT} to {FORMAT_3}: update it")]
    Newer(u8),
    /// Another program wrote them.
    #[error(
        "was not written by a primary: let nothing else append to the domain's colors, and restore them from a backup"
    )]
    Foreign,
}

/// Encodes a value in postcard.
pub fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    // It fails only for sequences of unknown length, and there are none.
    postcard::to_vec(value).unwrap_or_default()
}

/// Encodes a value after the byte [`FORMAT`].
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    encode_as(FORMAT, value)
}

pub(crate) fn encode_as(format: u8, value: &impl Serialize) -> Vec<u8> {
    to_bytes(&(format, value))
}

/// The reverse of [`encode`].
///
/// # Errors
/// [`FormatError`].
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, FormatError> {
    match bytes {
        [FORMAT | FORMAT_2 | FORMAT_3, rest @ ..] => postcard::from_bytes_exact(rest).map_err(|_| FormatError::Foreign),
        // Text begins with a higher byte.
        [format @ 4..32, ..] => Err(FormatError::Newer(*format)),
        _ => Err(FormatError::Foreign),
    }
}
