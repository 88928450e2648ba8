//! Sums over a color's records in the area, in memory. Opening a store rebuilds them.
//!
//! A *zone* has the sums of exactly the records that the index has in its range. Only appends in ascending order form
//! zones. Any other change drops the zones that it touches, whose records are then read when they are asked for.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use flexlog_protocol::{Record, SeqNum, UnixNanos};

use crate::codec::StagedMeta;

/// A zone of several appends has at most this many bytes, of which each record counts `RECORD_BYTES` more.
const ZONE_BYTES: u32 = 128 << 10;
const RECORD_BYTES: u32 = 1 << 10;

/// Sums over the records of one append, or of a few small ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct AppendSums {
    /// Bytes of payloads and headers.
    pub(crate) payload: u32,
    pub(crate) max_time: Option<UnixNanos>,
    pub(crate) is_tagged: bool,
}

impl AppendSums {
    #[inline]
    pub(crate) fn of(records: &[Record]) -> Self {
        let mut sums = Self::default();
        for record in records {
            let payload = (record.payload().len() + record.encoded_headers().len()) as u32;
            sums.add(Self { payload, max_time: record.attributes().time, is_tagged: !record.tags().is_empty() });
        }
        sums
    }

    /// The sums of an entry's body. The records' checksums are not checked.
    pub(crate) fn of_stored(meta: StagedMeta, body: &[u8]) -> Option<Self> {
        let mut sums = Self::default();
        for record in meta.records(body) {
            sums.add(Self::of_encoded(&body[record?.0])?);
        }
        Some(sums)
    }

    #[inline]
    fn add(&mut self, other: Self) {
        self.payload += other.payload;
        self.max_time = self.max_time.max(other.max_time);
        self.is_tagged |= other.is_tagged;
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Zone {
    pub(crate) first: SeqNum,
    pub(crate) last: SeqNum,
    pub(crate) records: u32,
    pub(crate) sums: AppendSums,
    /// The sums include removed records.
    pub(crate) has_removed: bool,
}

impl Zone {
    fn bytes(&self) -> u32 {
        self.sums.payload + self.records * RECORD_BYTES
    }
}

/// Ascending and disjoint zones.
#[derive(Debug, Default)]
pub(crate) struct Zones(VecDeque<Zone>);

impl Zones {
    /// Adds an append above `highest`, which is the index's highest number before it.
    #[inline]
    pub(crate) fn push(&mut self, highest: Option<SeqNum>, append: Zone) {
        match self.0.back_mut() {
            Some(zone) if Some(zone.last) == highest && zone.bytes() + append.bytes() <= ZONE_BYTES => {
                zone.last = append.last;
                zone.records += append.records;
                zone.sums.add(append.sums);
            }
            Some(_) => self.0.push_back(append),
            // Most colors are small, and need no spare capacity.
            None => self.0 = VecDeque::from([append]),
        }
    }

    /// Drops the zones that overlap `numbers`.
    #[inline]
    pub(crate) fn discard(&mut self, numbers: RangeInclusive<SeqNum>) {
        if self.0.front().is_some_and(|zone| zone.first <= *numbers.end()) {
            let end = self.0.partition_point(|zone| zone.first <= *numbers.end());
            self.0.drain(self.position(*numbers.start())..end);
            if self.0.len() <= self.0.capacity() / 4 {
                self.0.shrink_to_fit();
            }
        }
    }

    pub(crate) fn note_removed(&mut self, number: SeqNum) {
        let at = self.position(number);
        if let Some(zone) = self.0.get_mut(at) {
            zone.has_removed |= zone.first <= number;
        }
    }

    /// The zones that end at or above `number`.
    pub(crate) fn iter_from(&self, number: SeqNum) -> impl Iterator<Item = &Zone> {
        self.0.range(self.position(number)..)
    }

    fn position(&self, number: SeqNum) -> usize {
        self.0.partition_point(|zone| zone.last < number)
    }

    /// Memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.capacity() * size_of::<Zone>()
    }
}
