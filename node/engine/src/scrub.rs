//! Scrubbing: reads all records in this process's stores to find damage before a reader meets it.
//!
//! A store is read color by color, in bounded chunks and at a limited rate, by the same paths as a client's read: the
//! area on the engine's thread, SSD files on the threads for slow reads. Damage is reported to the member, which
//! repairs it from another member. After a full pass the scrub pauses.

use flexlog_protocol::media::{Late, LogStore, Query, ReadError, Reading};
use flexlog_protocol::{Color, Record, SeqNum, Time};
use flexlog_replica::internal::Input;
use flexlog_replica::{Damage, FetchId};

use crate::Engine;
use crate::internal::Message;
use crate::members::{Member, Purpose, SlowRead};

/// The most bytes read in one chunk.
const CHUNK_BYTES: usize = 128 << 10;
/// The most records read in one chunk.
const CHUNK_RECORDS: usize = 1024;
/// The fewest bytes that a read is charged for: one file system block.
const READ_COST: u64 = 4096;
/// Minimum interval between the starts of two passes, in microseconds: 10 min.
const PASS_MICROS: u64 = 600_000_000;

/// Progress of one store's scrub.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    /// Bytes per second; 0 turns scrubbing off.
    rate: u64,
    /// Colors not yet read in this pass, and the cursor in the current color.
    remaining: Vec<Color>,
    cursor: Option<(Color, SeqNum)>,
    /// A slow read is in flight.
    reading: bool,
    /// The member's newest fetch when the last read began.
    since: FetchId,
    /// Start of the current pass, if one is running.
    began: Option<Time>,
    due: Time,
    /// Payload bytes read, passes completed, and the end of the last pass.
    pub(crate) bytes: u64,
    pub(crate) passes: u64,
    pub(crate) ended: Option<Time>,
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

    /// The color and number to read next, if the current pass has any left.
    fn next_scrub(&mut self, now: Time) -> Option<(Color, SeqNum)> {
        let scrub = &mut self.scrub;
        let Some(began) = scrub.began else {
            scrub.began = Some(now);
            scrub.remaining = self.replica.colors().collect();
            return None;
        };
        scrub.cursor = scrub.cursor.or_else(|| scrub.remaining.pop().map(|color| (color, SeqNum::MIN)));
        if scrub.cursor.is_none() {
            scrub.began = None;
            scrub.passes += 1;
            scrub.ended = Some(now);
            scrub.due = began.after(PASS_MICROS).max(now);
        }
        scrub.cursor
    }

    /// Accounts for a chunk that was read. `next` is where the color continues, or `None` at its end.
    fn advance_scrub(&mut self, now: Time, records: &[(SeqNum, Record)], color: Color, next: Option<SeqNum>) {
        let bytes: u64 = records.iter().map(|(_, record)| record.read_len() as u64).sum();
        let scrub = &mut self.scrub;
        scrub.bytes += bytes;
        scrub.cursor = next.map(|next| (color, next));
        let micros = bytes.max(READ_COST).saturating_mul(1_000_000) / scrub.rate.max(1);
        scrub.due = scrub.due.max(now).after(micros);
    }
}

impl<S: LogStore> Engine<S> {
    /// Continues each scrub that is due.
    pub(crate) fn scrub(&mut self, now: Time) {
        for index in 0..self.members.len() {
            let mut budget = CHUNK_BYTES as u64;
            while budget > 0
                && self.members[index].scrub_deadline().is_some_and(|due| due <= now || budget < CHUNK_BYTES as u64)
            {
                let member = &mut self.members[index];
                let Some((color, from)) = member.next_scrub(now) else {
                    if member.scrub.began.is_none() {
                        break;
                    }
                    continue;
                };
                let before = member.scrub.bytes;
                let mut records = Vec::new();
                member.scrub.since = member.replica.newest_fetch();
                let query = Query::new(color, from..SeqNum::MAX).limit(CHUNK_RECORDS, budget as usize);
                match member.store.scrub(query, &mut records) {
                    Ok(Reading::Later(read)) => {
                        member.scrub.reading = true;
                        self.reads.push(SlowRead::of_records(index, Purpose::Scrub(color), read));
                        break;
                    }
                    Ok(Reading::Done { .. }) => {
                        let next = records.last().filter(|(last, _)| *last < SeqNum::MAX).map(|(last, _)| last.above());
                        member.advance_scrub(now, &records, color, next);
                    }
                    Err(error) => self.report_scrub_damage(now, index, color, &records, error),
                }
                let read = self.members[index].scrub.bytes - before;
                budget = budget.saturating_sub(read.max(READ_COST));
            }
        }
    }

    /// Takes the result of a scrub's slow read.
    pub(crate) fn scrub_read(&mut self, index: usize, color: Color, late: Late) {
        let now = self.now;
        self.members[index].scrub.reading = false;
        match late.error {
            Some(error) => self.report_scrub_damage(now, index, color, &late.records, error),
            None => {
                let next = Some(late.covered).filter(|covered| *covered < SeqNum::MAX);
                self.members[index].advance_scrub(now, &late.records, color, next);
            }
        }
    }

    fn report_scrub_damage(
        &mut self,
        now: Time,
        index: usize,
        color: Color,
        records: &[(SeqNum, Record)],
        error: ReadError,
    ) {
        let damage = Damage::from(error);
        let next = Some(damage.number.above().max(damage.end)).filter(|next| *next < SeqNum::MAX);
        self.members[index].advance_scrub(now, records, color, next);
        let since = self.members[index].scrub.since;
        self.queue.push_back(Message::Member(index, Input::Damaged { damage, since }));
    }
}
