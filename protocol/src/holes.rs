//! The holes of *compacted* colors, from which records were removed. They may be millions, so checkpoints, images and
//! backups have them packed instead of listed.
//!
//! ```text
//! packed holes   for each chunk of a set: key of the protobuf field 60, length | color (8) | set (1) | chunk
//! set            0: the holes, 1: the removed extents
//! packed image   0 | length of the packed holes (8) | packed holes | an `Image`, which lists only other colors' holes
//! ```
//!
//! No protobuf message starts with 0, so an older program refuses such an image, whose holes it would miss.

mod number_set;
mod presence;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};

pub use self::number_set::{NumberSet, Probe, is_run};
pub use self::presence::{Deletions, Presence};
use crate::{Body, Color, SeqNum, peer};

/// The most ranges of one request to remove records.
pub const MAX_REMOVED_RANGES: usize = 2048;
/// The size of a shard's packed holes from which it refuses removals that add runs.
pub const MAX_PACKED_BYTES: usize = 32 << 20;
/// The protobuf field of packed holes in a checkpoint.
pub const PACKED_FIELD: u32 = 60;

/// Whether ranges are ascending, disjoint, and each [a run](is_run).
#[must_use]
pub fn are_runs(ranges: &[Range<SeqNum>]) -> bool {
    ranges.iter().all(is_run) && ranges.is_sorted_by(|one, next| one.end <= next.start)
}

/// The `count` numbers from `first` on, as far as their epoch has them.
#[must_use]
pub fn run_of(first: SeqNum, count: u32) -> Range<SeqNum> {
    first..peer::Range { first, count }.end()
}

/// [A run](is_run) as its first number and its length.
#[must_use]
pub fn counted(run: Range<SeqNum>) -> peer::Range {
    peer::Range { first: run.start, count: run.end.counter() - run.start.counter() }
}

/// The numbers from the first to the last record of a narrow color's epoch, which ends at the exclusive `end`. Records
/// that are trimmed only by their tags count.
#[must_use]
pub fn epoch_extent(mut end: SeqNum, trim: Option<SeqNum>, holes: &NumberSet) -> Option<Range<SeqNum>> {
    let start = holes.skip(trim.map_or(SeqNum::MIN, SeqNum::above).max(SeqNum::first_of(end.epoch())));
    while start < end {
        let Some(hole) = holes.run_at(end.below()?) else { return Some(start..end) };
        end = hole.start;
    }
    None
}

/// What is packed of a compacted color.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Compacted {
    /// All holes, whether or not they ever had a record.
    pub holes: NumberSet,
    /// For each epoch, the numbers from its lowest removed record to its highest.
    pub extents: NumberSet,
}

/// The holes of some compacted colors.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PackedHoles(pub BTreeMap<Color, Compacted>);

impl PackedHoles {
    /// Appends the encoding.
    pub fn put(&self, into: &mut Vec<u8>) {
        into.reserve(self.0.values().map(|it| it.holes.encoded_len() + it.extents.encoded_len()).sum());
        for (color, Compacted { holes, extents }) in &self.0 {
            for (kind, set) in [(0, holes), (1, extents)] {
                for (first, runs) in set.encoded() {
                    encode_key(PACKED_FIELD, WireType::LengthDelimited, into);
                    encode_varint(17 + runs.len() as u64, into);
                    into.extend_from_slice(&color.0.to_le_bytes());
                    into.push(kind);
                    into.extend_from_slice(&first.to_raw().to_le_bytes());
                    into.extend_from_slice(runs);
                }
            }
        }
    }

    /// Decodes the next whole fields of an encoding. `None` if they are malformed.
    pub fn add(&mut self, mut fields: &[u8]) -> Option<()> {
        while !fields.is_empty() {
            decode_key(&mut fields).ok().filter(|key| *key == (PACKED_FIELD, WireType::LengthDelimited))?;
            let len = usize::try_from(decode_varint(&mut fields).ok()?).ok()?;
            let mut field = fields.split_off(..len)?;
            let color = self.0.entry(Color(field.try_get_u64_le().ok()?)).or_default();
            let set = match field.try_get_u8().ok()? {
                0 => &mut color.holes,
                1 => &mut color.extents,
                _ => return None,
            };
            let first = SeqNum::from_raw(field.try_get_u64_le().ok()?);
            set.push_encoded(first, field)?;
        }
        Some(())
    }

    /// Those in a replica's checkpoint. `None` if it is malformed.
    #[must_use]
    pub fn of_checkpoint(mut state: &[u8]) -> Option<Self> {
        let mut packed = Self::default();
        while !state.is_empty() {
            let start = state;
            let (field, kind) = decode_key(&mut state).ok()?;
            skip_field(kind, field, &mut state, DecodeContext::default()).ok()?;
            if field == PACKED_FIELD {
                packed.add(&start[..start.len() - state.len()])?;
            }
        }
        Some(packed)
    }

    /// Adds the numbers of a `Hole` entry, and ignores other entries.
    pub fn note(&mut self, entry: &Body) {
        if let Body::Hole { color, first, count } = *entry {
            self.0.entry(color).or_default().holes.insert(run_of(first, count));
        }
    }

    /// The holes of one color.
    #[must_use]
    pub fn of(&self, color: Color) -> &NumberSet {
        static NONE: NumberSet = NumberSet::new();
        self.0.get(&color).map_or(&NONE, |compacted| &compacted.holes)
    }

    /// The bytes that precede an image: none without a compacted color.
    #[must_use]
    pub fn image_prefix(&self) -> Vec<u8> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let mut bytes = vec![0; 9];
        self.put(&mut bytes);
        let len = bytes.len() as u64 - 9;
        bytes[1..9].copy_from_slice(&len.to_le_bytes());
        bytes
    }

    /// Takes an [`Self::image_prefix`] off `image`. `None` if it is malformed.
    pub fn take_prefix(image: &mut Bytes) -> Option<Self> {
        let mut packed = Self::default();
        if image.first() == Some(&0) {
            image.advance(1);
            let len = usize::try_from(image.try_get_u64_le().ok()?).ok()?;
            packed.add(image.get(..len)?)?;
            image.advance(len);
        }
        Some(packed)
    }

    /// Adds the holes of another shard.
    pub fn merge(&mut self, other: Self) {
        for (color, Compacted { holes, extents }) in other.0 {
            let own = self.0.entry(color).or_default();
            own.holes.merge(holes);
            own.extents.merge(extents);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::Image;

    #[test]
    fn packed_holes_keep_their_bytes_and_older_programs_refuse_them() {
        let n = SeqNum::from_raw;
        let holes = [n(5)..n(7), n(8)..n(9), n(20)..n(120)].into_iter().collect();
        let packed = PackedHoles([(Color(3), Compacted { holes, extents: NumberSet::new() })].into());
        let bytes = Bytes::from(packed.image_prefix());
        let expected = b"\0\x19\0\0\0\0\0\0\0\xe2\x03\x16\x03\0\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x02\0\xc7\x01\x0a";
        assert_eq!(bytes, expected[..]);
        assert_eq!(PackedHoles::take_prefix(&mut bytes.clone()), Some(packed));
        assert!(Image::from_bytes(bytes.clone()).is_err());
        for len in 1..bytes.len() {
            assert_eq!(PackedHoles::take_prefix(&mut bytes.slice(..len)), None);
        }
        assert_eq!(PackedHoles::default().add(&bytes[9..].repeat(2)), None, "chunks must ascend");
    }
}
