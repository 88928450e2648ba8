//! Whether a number must have a record. Reads, repairs, exports, pulls and recovery all ask here.

use super::NumberSet;
use crate::SeqNum;

/// What the absence of a number's record from a store means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    /// The record is lost.
    Required,
    /// Nothing is known: it may be trimmed under all of its tags, or be on another shard.
    Optional,
    /// Not known before more entries have committed.
    Unsettled,
    /// The number has no record, or a void or removed one.
    Hole,
    /// The number is trimmed.
    Trimmed,
}

/// All that lets a store discard records of a color.
#[derive(Clone, Copy, Debug)]
pub struct Deletions<'a> {
    /// The inclusive trim point.
    pub trim: Option<SeqNum>,
    /// The highest trim point of any tag. The tags of a discarded record are unknown.
    pub tag_trim: Option<SeqNum>,
    /// The void and removed numbers.
    pub holes: &'a NumberSet,
}

impl Deletions<'_> {
    /// The presence of a number that an entry has given to an append.
    #[must_use]
    pub fn presence(self, number: SeqNum) -> Presence {
        if Some(number) <= self.trim {
            Presence::Trimmed
        } else if self.holes.contains(number) {
            Presence::Hole
        } else if Some(number) <= self.tag_trim {
            Presence::Optional
        } else {
            Presence::Required
        }
    }
}
