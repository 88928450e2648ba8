//! The last records of a color or a sub-stream.
//!
//! Numbers may name nothing, and of a sub-stream only a few are: how far back a record is only the log knows. So stretches are
//! read from the end on, each as a whole, that grow while they bring too little and shrink where they bring too much.

use std::collections::VecDeque;

use flexlog_client::{Event, PrevOutcome};
use flexlog_protocol::{Record, SeqNum};

use super::{Output, Span, Stop, Stream};

/// Bytes of records that are kept until all are found; where there are more, they are read once more.
const KEEP_BYTES: usize = 32 << 20;
/// How much a stretch grows or shrinks.
const STEP: u64 = 4;

/// What was found so far: ascending, up to the end.
#[derive(Default)]
pub(super) struct Last {
    numbers: VecDeque<SeqNum>,
    /// Theirs, or none.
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
                // There may be any number of numbers in between, or an end of an epoch.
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

    /// Puts the last `missing` of these before what is there.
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

    /// Prints what is at hand. Returns where to read on from.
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
