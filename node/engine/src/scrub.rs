//! Scrubbing: reads all records in this process's stores to find damage before a reader meets it.
//!
//! A store is read in bounded chunks and at a limited rate. Its files come first, in the store's own order and on the
//! threads for slow reads. Then the area is read color by color, on the engine's thread. The numbers of a damaged block
//! are read as a client would, which finds repaired copies. The remaining damage is reported to the member, which repairs
//! it from another member. After a full pass the scrub pauses.

use std::ops::Range;

use flexlog_protocol::media::{FileScrub, Late, LogStore, Query, ReadError, Reading};
use flexlog_protocol::{Color, SeqNum, Time, limit};
use flexlog_replica::{Damage, FetchId, Input};

use crate::Member;
use crate::reads::{Purpose, SlowRead};
use crate::router::Router;

/// The most bytes read in one chunk.
const CHUNK_BYTES: usize = 128 << 10;
/// The most records read in one chunk.
const CHUNK_RECORDS: usize = 1024;
/// The fewest bytes that a read is charged for: one file system block.
const READ_COST: u64 = 4096;
/// Minimum interval between the starts of two passes, in microseconds: 10 min.
const PASS_MICROS: u64 = 600_000_000;
/// The wait before a read is repeated that found no free file descriptor, in microseconds.
const RETRY_MICROS: u64 = 1_000_000;

/// What a pass reads next, after its current ranges.
#[derive(Debug, Default)]
enum Stage {
    /// No pass is running.
    #[default]
    Paused,
    Files,
    /// The remaining colors in the area, last first.
    Area(Vec<Color>),
}

/// Progress of one store's scrub.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    /// Bytes per second; 0 turns scrubbing off.
    rate: u64,
    stage: Stage,
    /// The numbers to read, last first: those of a damaged block, or the rest of a color in the area.
    ranges: Vec<(Color, Range<SeqNum>)>,
    /// A slow read is in flight.
    reading: bool,
    /// The member's newest fetch when the last read began.
    since: FetchId,
    /// Start of the latest pass.
    began: Time,
    due: Time,
    /// Payload bytes read, passes completed, and the end of the last pass.
    pub(crate) bytes: u64,
    pub(crate) passes: u64,
    pub(crate) ended: Option<Time>,
}

impl Scrub {
    /// Delays the next read by the time that `bytes` take at the rate.
    fn charge(&mut self, now: Time, bytes: u64) {
        let micros = bytes.max(READ_COST).saturating_mul(1_000_000) / self.rate.max(1);
        self.due = self.due.max(now).after(micros);
    }

    /// Moves past what a read of the current range has covered, and returns the damage that it found.
    fn advance(&mut self, now: Time, late: Late) -> Option<Damage> {
        let bytes: u64 = late.records.iter().map(|(_, record)| record.read_len() as u64).sum();
        self.reading = false;
        self.bytes += bytes;
        self.charge(now, bytes);
        if matches!(late.error, Some(ReadError::Unavailable { .. })) {
            // This says nothing about the stored bytes.
            self.due = self.due.after(RETRY_MICROS);
            return None;
        }
        let damage = late.error.map(Damage::from);
        let next = damage.as_ref().map_or(late.covered, |damage| damage.number.above().max(damage.end));
        if let Some((color, numbers)) = self.ranges.pop().filter(|(_, numbers)| next < numbers.end) {
            self.ranges.push((color, next..numbers.end));
        }
        damage
    }
}

/// The current end of a color in the area. A pass that followed the appends might never end.
fn end_in_area(store: &impl LogStore, color: Color) -> SeqNum {
    let mut last = Vec::new();
    match store.prev(color, None, SeqNum::MAX, &mut last) {
        Ok(_) => last.pop().map_or(SeqNum::MAX, |(number, _)| number.above()),
        Err(error) => Damage::from(error).number.above(),
    }
}

impl<S: LogStore> Member<S> {
    /// Sets the scrub rate in bytes per second (0 turns scrubbing off), and makes the next read due at once.
    pub fn start_scrub(&mut self, bytes_per_second: u64) {
        self.scrub.rate = bytes_per_second;
        self.scrub.due = Time::default();
    }

    /// When the next scrub read is due. Scrubbing waits until the replica has a leader, because it does not know all
    /// its colors before, and pauses while the replica's repair queue is full.
    pub(crate) fn scrub_deadline(&self) -> Option<Time> {
        let is_idle = self.scrub.rate > 0 && !self.scrub.reading && self.failed.is_none();
        (is_idle && self.replica.is_led() && !self.replica.has_much_to_repair()).then_some(self.scrub.due)
    }

    fn begin_area_scrub(&mut self) {
        let mut colors = self.store.area_colors();
        colors.sort_unstable_by(|one, other| other.cmp(one));
        self.scrub.stage = Stage::Area(colors);
    }

    /// Continues the scrub, if it is due.
    pub(crate) fn continue_scrub(&mut self, now: Time, router: &mut Router) {
        let mut budget = CHUNK_BYTES as u64;
        while budget > 0 && self.scrub_deadline().is_some_and(|due| due <= now || budget < CHUNK_BYTES as u64) {
            let scrub = &mut self.scrub;
            if let Some((color, numbers)) = scrub.ranges.last().cloned() {
                let before = scrub.bytes;
                self.scrub_chunk(now, Query::new(color, numbers).limit(limit!(CHUNK_RECORDS), budget as usize), router);
                budget = budget.saturating_sub(READ_COST.max(self.scrub.bytes - before));
                continue;
            }
            match &mut scrub.stage {
                Stage::Paused => {
                    scrub.began = now;
                    scrub.stage = Stage::Files;
                }
                Stage::Files => match self.store.scrub_files(CHUNK_BYTES as u64) {
                    Some(check) => {
                        scrub.reading = true;
                        router.reads.push(SlowRead::of_scrub(self.index, check));
                    }
                    None => self.begin_area_scrub(),
                },
                Stage::Area(colors) => {
                    let Some(color) = colors.pop() else {
                        scrub.stage = Stage::Paused;
                        scrub.passes += 1;
                        scrub.ended = Some(now);
                        scrub.due = scrub.began.after(PASS_MICROS).max(now);
                        break;
                    };
                    if self.replica.knows(color) {
                        scrub.ranges.push((color, SeqNum::MIN..end_in_area(&self.store, color)));
                    }
                }
            }
        }
    }

    /// Reads the start of the current range.
    fn scrub_chunk(&mut self, now: Time, query: Query<'_>, router: &mut Router) {
        self.scrub.since = self.replica.newest_fetch();
        let mut records = Vec::new();
        let result = match self.scrub.stage {
            Stage::Area(_) => self.store.scrub_area(query, &mut records),
            Stage::Files | Stage::Paused => self.store.scrub(query, &mut records),
        };
        if let Ok(Reading::Later(read)) = result {
            self.scrub.reading = true;
            return router.reads.push(SlowRead::of_records(self.index, Purpose::Scrub, read));
        }
        let covered = records.last().map_or(query.upto, |(last, _)| last.above());
        self.scrub_read(now, Late { records, covered, error: result.err() }, router);
    }

    /// Takes the result of a read of the current range.
    pub(crate) fn scrub_read(&mut self, now: Time, late: Late, router: &mut Router) {
        let scrub = &mut self.scrub;
        if let Some(damage) = scrub.advance(now, late) {
            router.tell_member(self.index, Input::Damaged { damage, since: scrub.since });
        }
    }

    /// Takes the result of a check of files.
    pub(crate) fn files_scrubbed(&mut self, now: Time, found: FileScrub) {
        self.scrub.reading = false;
        self.scrub.bytes += found.payload;
        self.scrub.charge(now, found.bytes);
        self.scrub.ranges.extend(found.suspects.into_iter().rev());
        if found.is_done {
            self.begin_area_scrub();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unavailable_range_is_read_again_and_is_not_damage() {
        let (color, number, end) = (Color(1), SeqNum::MIN, SeqNum::MAX);
        let now = Time::default();
        let failed = |error| Late { records: Vec::new(), covered: number, error: Some(error) };
        let mut scrub = Scrub { rate: 1 << 20, ranges: vec![(color, number..end)], ..Scrub::default() };

        let source = std::io::Error::other("too many open files");
        assert!(scrub.advance(now, failed(ReadError::Unavailable { color, number, end, source })).is_none());
        assert_eq!(scrub.ranges, [(color, number..end)]);
        assert!(scrub.due >= now.after(RETRY_MICROS));

        let damaged = ReadError::Damaged { what: "file".into(), color, number, end, at: 0 };
        assert!(scrub.advance(now, failed(damaged)).is_some());
        assert!(scrub.ranges.is_empty());
    }
}
