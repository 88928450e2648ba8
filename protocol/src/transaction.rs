//! What Kafka's transactions leave in a color, and what its readers ask a member about them.
//!
//! An open transaction is a tag that has a slot: the *hold*, on its first record. A commit releases that tag. An abort
//! appends a *marker*, removes the records, and then releases it. So below a color's lowest hold, every record that
//! exists is committed.
//!
//! A [`Note`] is the first header of a marker, and of the first and last record of each append:
//!
//! ```text
//! kafka.txn    TRANSACTION BEFORE AFTER    the records of the append on each side of this one
//! kafka.txn    TRANSACTION abort
//! ```

use std::fmt;
use std::ops::Range;

use crate::block::RecordRef;
use crate::{Append, Record, RecordError, SeqNum, Tag};

/// Precedes the producer's id in a hold.
pub const HOLD_PREFIX: &str = "kafka.open:";
/// The name of a [`Note`].
pub const HEADER: &str = "kafka.txn";
/// The header of the other records that end a transaction: its outcome, and that of its offsets.
const ENDING_HEADER: &str = "kafka.ending";
/// An upper bound of what a [`Note`] adds to a record.
pub const NOTE_BYTES: usize = 48;
/// The most holes in one [`Stable`].
pub const MAX_HOLES: usize = 1024;

/// The hold of a producer.
///
/// # Errors
/// None for any id, which is far shorter than a tag may be.
pub fn hold_of(producer: i64) -> Result<Tag, RecordError> {
    Tag::new(format!("{HOLD_PREFIX}{producer}"))
}

/// The producer, if the tag is a hold.
#[must_use]
pub fn producer_of_hold(tag: &[u8]) -> Option<i64> {
    str::from_utf8(tag.strip_prefix(HOLD_PREFIX.as_bytes())?).ok()?.parse().ok()
}

/// A record's part in a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Note {
    /// Counts the transactions of the record's producer.
    pub transaction: u64,
    pub kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Append { before: u32, after: u32 },
    Marker,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::Append { before, after } => write!(f, "{} {before} {after}", self.transaction),
            Kind::Marker => write!(f, "{} abort", self.transaction),
        }
    }
}

impl Note {
    #[must_use]
    pub fn of(record: &Record) -> Option<Self> {
        Self::parse(record.encoded_headers())
    }

    #[must_use]
    #[inline]
    pub fn of_stored(record: RecordRef<'_>) -> Option<Self> {
        Self::parse(record.encoded_headers())
    }

    #[inline]
    fn parse(headers: &[u8]) -> Option<Self> {
        let named = headers.strip_prefix(&(HEADER.len() as u32).to_le_bytes())?.strip_prefix(HEADER.as_bytes())?;
        let (length, rest) = named.split_first_chunk()?;
        let mut fields = str::from_utf8(rest.get(..u32::from_le_bytes(*length) as usize)?).ok()?.split(' ');
        let transaction = fields.next()?.parse().ok()?;
        let kind = match fields.next()? {
            "abort" => Kind::Marker,
            before => Kind::Append { before: before.parse().ok()?, after: fields.next()?.parse().ok()? },
        };
        Some(Self { transaction, kind })
    }

    /// The record with this note.
    ///
    /// # Errors
    /// The record has no space for it.
    pub fn put_on(self, record: &Record) -> Result<Record, RecordError> {
        let text = self.to_string();
        record.clone().with_headers([(HEADER, Some(text.as_bytes()))].into_iter().chain(record.headers()))
    }

    #[must_use]
    pub fn is_marker(self) -> bool {
        self.kind == Kind::Marker
    }
}

/// Marks a record without headers as a step in [ending a transaction](is_ending).
///
/// # Errors
/// The record has no space for the header.
pub fn mark_ending(record: Record) -> Result<Record, RecordError> {
    record.with_headers([(ENDING_HEADER, Some(&b""[..]))])
}

/// Whether an append only ends a transaction. A full shard takes some of these, since an open transaction keeps
/// compaction from freeing space.
#[must_use]
pub fn is_ending(append: &Append) -> bool {
    let ends =
        |record: &Record| record.header(ENDING_HEADER).is_some() || Note::of(record).is_some_and(Note::is_marker);
    append.records().iter().all(ends)
}

/// Takes any hold off a record that is being copied. In its new place it would open a transaction that nobody commits.
///
/// # Errors
/// None for a valid record.
pub fn remove_hold(record: &mut Record) -> Result<(), RecordError> {
    let is_hold = |tag: &Tag| producer_of_hold(tag.as_bytes()).is_some();
    if record.tags().iter().any(is_hold) {
        let tags = record.tags().iter().filter(|tag| !is_hold(tag)).cloned().collect();
        let mut copy = Record::with_tags(record.payload().clone(), tags)?.with_headers(record.headers())?;
        copy.change_attributes(|attributes| *attributes = record.attributes().clone());
        *record = copy;
    }
    Ok(())
}

/// A color's committed state at one member, at a time after the request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stable {
    /// The number below which all are settled. It is at least the tail at the time of the request.
    pub end: SeqNum,
    /// The lowest hold, or the one that was asked for, with its number.
    pub hold: Option<(Tag, SeqNum)>,
    pub trim_point: Option<SeqNum>,
    /// The first holes between the number that was asked for and [`Stable::bound`].
    pub holes: Vec<Range<SeqNum>>,
}

impl Stable {
    /// The number below which no transaction is open.
    #[must_use]
    pub fn bound(&self) -> SeqNum {
        self.hold.as_ref().map_or(self.end, |(_, number)| self.end.min(*number))
    }

    /// The number below which no transaction is open, and all holes are listed.
    #[must_use]
    pub fn listed_bound(&self) -> SeqNum {
        self.holes.get(MAX_HOLES - 1).map_or(self.bound(), |last| last.end.min(self.bound()))
    }

    #[must_use]
    pub fn is_hole(&self, number: SeqNum) -> bool {
        let next = self.holes.partition_point(|hole| hole.end <= number);
        self.holes.get(next).is_some_and(|hole| hole.contains(&number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_keep_their_text_and_count_only_as_the_first_header() {
        let plain = Record::new("v").unwrap().with_headers([("name", Some("value"))]).unwrap();
        let largest = Note { transaction: u64::MAX, kind: Kind::Append { before: 2048, after: 2047 } };
        for (note, text) in
            [(largest, "18446744073709551615 2048 2047"), (Note { transaction: 3, kind: Kind::Marker }, "3 abort")]
        {
            let noted = note.put_on(&plain).unwrap();
            assert_eq!((Note::of(&noted), noted.header("kafka.txn")), (Some(note), Some(text.as_bytes())));
            assert!(noted.read_len() - plain.read_len() <= NOTE_BYTES);
        }
        assert_eq!(Note::of(&plain.with_headers([("name", None), (HEADER, Some("3 abort"))]).unwrap()), None);
    }

    #[test]
    fn a_copy_loses_only_its_hold() {
        let other = Record::with_tags("v", vec![Tag::new("kafka.open:door").unwrap()]).unwrap();
        let other = other.with_headers([("name", Some("value"))]).unwrap();
        let mut held = other.clone().with_tag(hold_of(7).unwrap()).unwrap();
        remove_hold(&mut held).unwrap();
        assert_eq!(held, other);
    }
}
