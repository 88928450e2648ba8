//! The last records of a color or a sub-stream.
//!
//! Numbers have holes, and a sub-stream is sparse, so the start cannot be computed. Instead, ranges are read backwards
//! from the tail. They grow while they yield too few records, and shrink when they yield too many.

use std::collections::VecDeque;

use flexlog_client::{Event, PrevOutcome};
use flexlog_protocol::{Record, SeqNum};

use super::{Output, Span, Stop, Stream};

/// The most bytes of records to buffer during the search. Beyond that, the records are read again.
const KEEP_BYTES: usize = 32 << 20;
/// The factor by which a range grows or shrinks.
const STEP: u64 = 4;

/// The records found so far, in ascending order up to the tail.
#[derive(Default)]
pub(super) struct Last {
    numbers: VecDeque<SeqNum>,
    /// The records of those numbers, unless they exceeded the buffer.
    records: VecDeque<Record>,
    bytes: usize,
    dropped: bool,
}

impl Last {
    /// Finds the last `count` records below `tail`, or all that there are.
    pub(super) async fn find(stream: &Stream, count: u64, tail: SeqNum) -> Result<Self, Stop> {
        let (mut last, mut from) = (Self::default(), tail);
        let (mut size, mut is_sparse) = (count, false);
        loop {
            let missing = count - last.numbers.len() as u64;
            let Some(before) = from.below().filter(|_| missing > 0) else { return Ok(last) };
            if is_sparse || from.counter() == 0 {
                // The gap may be of any size, or span the end of an epoch.
                let PrevOutcome::Record { number, record } = stream.read_prev(before).await? else { return Ok(last) };
                last.put(vec![(number, record)], missing);
                (from, is_sparse) = (number, false);
                continue;
            }
            let low = SeqNum::new(from.epoch(), from.counter().saturating_sub(u32::try_from(size).unwrap_or(u32::MAX)));
            let too_many = missing.saturating_mul(STEP);
            let (mut records, mut is_trimmed) = (Vec::new(), false);
            let collect = |event| {
                match event {
                    Event::Record { number, record } => records.push((number, record)),
                    Event::Trimmed { .. } => is_trimmed = true,
                    Event::Progress { .. } => {}
                }
                Ok(())
            };
            Span { from: low, end: from, limit: Some(too_many) }.walk(stream, collect).await?;
            let found = records.len() as u64;
            if found == too_many && size > missing {
                size = (size / STEP).max(missing);
                continue;
            }
            last.put(records, missing);
            if is_trimmed {
                return Ok(last);
            }
            if found < missing {
                size = size.saturating_mul(STEP);
            }
            (from, is_sparse) = (low, found == 0);
        }
    }

    /// Prepends the last `missing` of these records.
    fn put(&mut self, records: Vec<(SeqNum, Record)>, missing: u64) {
        for (number, record) in records.into_iter().rev().take(missing as usize) {
            self.numbers.push_front(number);
            self.bytes += record.read_len() + size_of::<Record>();
            self.dropped |= self.bytes > KEEP_BYTES;
            if self.dropped {
                self.records = VecDeque::new();
            } else {
                self.records.push_front(record);
            }
        }
    }

    pub(super) fn buffered(&self) -> u64 {
        self.records.len() as u64
    }

    /// Prints the buffered records. Returns the number to continue from.
    pub(super) fn print(self, stream: &Stream, tail: SeqNum, to: &mut Output) -> Result<SeqNum, Stop> {
        if self.dropped {
            return Ok(self.numbers.front().copied().unwrap_or(tail));
        }
        for (number, record) in self.numbers.iter().zip(&self.records) {
            to.record(&stream.label, *number, record)?;
        }
        Ok(tail)
    }
}
