//! The records of the state's color.
//!
//! ```text
//! 00 'f' 's' │ format: u8 │ postcard (nonce: u64, Head) │ body
//! ```
//!
//! A body is [`Changes`] in postcard. Those of a commit are the bodies of its parts, followed by its own.

use bytes::Bytes;
use flexlog_protocol::SeqNum;
use serde::{Deserialize, Serialize};

use super::Failed;
use crate::core::Cell;

const MAGIC: &[u8] = b"\0fs";
const FORMAT: u8 = 1;
/// About the bytes of a cell's version, expiry and lengths.
const CELL_OVERHEAD: usize = 24;

pub(crate) type Version = (u64, u32);

/// A table and a key as one text. The keys of a table are adjacent, and keep their order.
pub(crate) fn full_key(table: &str, key: &str) -> String {
    format!("{}:{table}{key}", table.len())
}

/// The stored form of a [`Cell`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Value {
    pub json: Option<String>,
    pub version: Version,
    pub expires: u64,
}

impl Value {
    pub fn new(cell: Cell) -> Self {
        Self { json: cell.value, version: (cell.version.0.to_raw(), cell.version.1), expires: cell.expires }
    }

    pub fn into_cell(self) -> Cell {
        Cell { value: self.json, version: (SeqNum::from_raw(self.version.0), self.version.1), expires: self.expires }
    }

    /// About its size in a record.
    pub fn bytes(&self, key: &str) -> u64 {
        (key.len() + self.json.as_ref().map_or(0, String::len) + CELL_OVERHEAD) as u64
    }
}

/// The point just after a commit, or the beginning of the color.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub commit: Option<u64>,
    pub floor: u64,
    /// The bytes of all records before it.
    pub offset: u64,
}

/// They apply in the order of the fields. Only a commit has others than `puts`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Changes {
    pub copies: Vec<(String, Value)>,
    pub puts: Vec<(String, Value)>,
    /// The cells of an advance, which may be below the floor.
    pub advanced: Vec<(String, Value)>,
    /// Each removes a cell, unless that is newer.
    pub removals: Vec<(String, Version)>,
}

impl Changes {
    pub fn encode(&self) -> Result<Vec<u8>, Failed> {
        Ok(postcard::to_vec(self)?)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Head {
    Puts,
    /// It has no effect unless a commit lists its number.
    Part,
    Commit {
        floor: u64,
        start: Mark,
        parts: Vec<u64>,
    },
}

impl Head {
    pub fn encode(&self, nonce: u64, body: &[u8]) -> Result<Bytes, Failed> {
        let head = postcard::to_vec(&(nonce, self))?;
        Ok([MAGIC, &[FORMAT], head.as_slice(), body].concat().into())
    }
}

/// A decoded record.
pub(crate) struct Entry {
    pub number: u64,
    /// Random, so that a writer finds its record, and a cache its log.
    pub nonce: u64,
    pub head: Head,
    pub body: Bytes,
    /// The size of the record.
    pub bytes: u64,
}

impl Entry {
    /// The nonce of a record that another program has appended. Such a record counts as an unused part.
    pub const FOREIGN: u64 = 0;

    pub fn decode(number: SeqNum, payload: &Bytes) -> Result<Self, Failed> {
        let (nonce, head, body) = match payload.strip_prefix(MAGIC) {
            Some([FORMAT, rest @ ..]) => {
                let ((nonce, head), body) =
                    postcard::take_from_bytes::<(u64, Head)>(rest).map_err(|_| damaged(number))?;
                (nonce, head, payload.slice_ref(body))
            }
            Some([other, ..]) => {
                return Err(Failed(format!(
                    "record {number} has format {other}, and this program knows {FORMAT}: upgrade this worker"
                )));
            }
            _ => (Self::FOREIGN, Head::Part, Bytes::new()),
        };
        Ok(Self { number: number.to_raw(), nonce, head, body, bytes: payload.len() as u64 })
    }

    /// The bodies of a commit's parts must have been put in front of its own.
    pub(super) fn changes(&self) -> Result<Changes, Failed> {
        if self.head == Head::Part {
            return Ok(Changes::default());
        }
        postcard::from_bytes(&self.body).map_err(|_| damaged(SeqNum::from_raw(self.number)))
    }
}

fn damaged(number: SeqNum) -> Failed {
    Failed(format!("record {number} is damaged: restore a backup of the application"))
}
