//! The cleaner: decides which records of a compacted color to remove. It is pure, and uses the log as a client does.
//!
//! A *pass* covers the whole color in *rounds*. A round maps each key of the next records to its last number, until the
//! map is full, and then sweeps from the color's start. A [`Turn`] measures the new records, and runs at most one round.
//!
//! It relies on reads that return every committed record that is neither trimmed nor removed, in order. It guarantees:
//!
//! | | |
//! |---|---|
//! | C1 | a value is removed only for a later record with its key |
//! | C2 | a key's last tombstone goes only the delete retention after all its earlier records, and is announced first |
//! | C3 | records without a key other than abort markers, younger ones than the minimum lag, pinned ones and the color's last one stay |
//! | C4 | the records of a topic's newest [`Segment`] stay, and replace no others |
//! | C5 | a bound on size applies only to records that a pass has [`Compacted`] |
//!
//! The reason for a removal stays true, so removals may arrive late or twice, and two cleaners need no lock. A round
//! reads all that it relies on. So a [`Progress`] that is lost or wrong can change timing, but cannot revive a key.

mod keys;
mod progress;
mod segment;
#[cfg(test)]
mod tests;

use std::mem;
use std::ops::Range;

use flexlog_planted::planted_bug;
use flexlog_protocol::ages::Ages;
use flexlog_protocol::api::Tally;
use flexlog_protocol::transaction::Note;
use flexlog_protocol::{Compaction, Record, SeqNum};

pub use self::keys::MAX_KEYS;
use self::keys::{Earlier, Keys};
use self::progress::Pass;
pub use self::progress::{Compacted, Progress};
pub use self::segment::Segment;

/// The most ranges, and the most records, in one removal.
const MAX_RANGES: usize = 4096;
const MAX_RECORDS: u64 = 32_768;

/// A color's state at the start of a turn.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// The number above its last record.
    pub end: SeqNum,
    /// The tag slots that it occupies. If they become fewer, pinned records may have become free.
    pub tag_slots: u64,
    pub segment: Segment,
    /// Its bound on size.
    pub max_bytes: Option<u64>,
    /// A time of the color's [`Ages`] that has been reached.
    pub now: u64,
}

/// The driver's next action. If that fails, the driver drops the turn.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Pass these records to [`Turn::record`], until that returns false.
    Read(Range<SeqNum>),
    /// Advance the tombstone horizon to at least this number.
    Announce(SeqNum),
    /// Remove records, and wait for the commit.
    Remove(Removal),
    /// Pass a time that no earlier step is later than to [`Turn::on_clock`].
    ReadClock,
    /// Keep this for the next turn.
    Done(Box<Progress>),
}

/// Records to remove.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Removal {
    /// Ascending, each within one epoch. They may span holes.
    pub ranges: Vec<Range<SeqNum>>,
    /// The number of records in them.
    pub records: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Adds up the sizes of the newest segment.
    Count,
    Measure,
    Map,
    Sweep,
}

/// One turn of one color.
pub struct Turn {
    policy: Compaction,
    seen: Observation,
    ages: Ages,
    /// The answer to [`Step::ReadClock`].
    swept_by: Option<u64>,
    progress: Progress,
    pass: Pass,
    phase: Phase,
    /// The numbers that the phase has yet to read.
    unread: Range<SeqNum>,
    /// Whether the last step was a read that [`Turn::record`] has not interrupted.
    is_reading: bool,
    keys: Keys,
    removal: Removal,
    /// Whether the previous record is in `removal`.
    is_in_run: bool,
    /// The horizon that `removal` needs.
    horizon: Option<SeqNum>,
}

impl Turn {
    /// `secret` keys the hash of the records' keys, so that no writer can choose two that collide.
    #[must_use]
    pub fn new(
        policy: Compaction,
        mut progress: Progress,
        seen: Observation,
        ages: Ages,
        secret: u128,
        max_keys: usize,
    ) -> Self {
        progress.observe(&policy, seen);
        let (phase, unread, pass) = match progress.pass.take() {
            Some(pass) => (Phase::Map, pass.unmapped(), pass),
            None => (Phase::Count, progress.uncounted(&policy, seen.end), Pass::default()),
        };
        Self {
            policy,
            seen,
            ages,
            swept_by: None,
            progress,
            pass,
            phase,
            unread,
            is_reading: false,
            keys: Keys::new(secret, max_keys),
            removal: Removal::default(),
            is_in_run: false,
            horizon: None,
        }
    }

    /// The next step, once the previous one has succeeded.
    pub fn step(&mut self, now: u64) -> Step {
        if mem::take(&mut self.is_reading) {
            self.unread.start = self.unread.end;
        }
        if let Some(below) = self.horizon.take() {
            return Step::Announce(below);
        }
        if self.removal.records > 0 {
            return Step::Remove(mem::take(&mut self.removal));
        }
        while self.unread.is_empty() {
            let end = self.unread.end;
            match self.phase {
                Phase::Count => {
                    self.phase = Phase::Measure;
                    self.unread = self.progress.unmeasured(&self.policy, &self.ages, self.seen.now);
                }
                Phase::Measure => {
                    let Some(pass) = self.progress.plan(&self.policy, end, self.seen) else { return self.done() };
                    self.phase = Phase::Map;
                    self.unread = pass.unmapped();
                    self.pass = pass;
                }
                Phase::Map => {
                    self.phase = Phase::Sweep;
                    self.unread = SeqNum::MIN..end;
                    planted_bug!(SweepsOnlyItsRound => self.unread.start = self.pass.unmapped().start);
                    self.pass.begin_sweep(end);
                }
                Phase::Sweep => {
                    let starts_timers = self.pass.unmapped().is_empty() && !self.policy.delete_retention.is_zero();
                    let Some(swept_by) = self.swept_by.or((!starts_timers).then_some(now)) else {
                        return Step::ReadClock;
                    };
                    self.progress.end_round(&self.policy, mem::take(&mut self.pass), now, swept_by);
                    return self.done();
                }
            }
        }
        self.is_reading = true;
        Step::Read(self.unread.clone())
    }

    pub fn on_clock(&mut self, latest: u64) {
        self.swept_by = Some(latest);
    }

    fn done(&mut self) -> Step {
        Step::Done(Box::new(mem::take(&mut self.progress)))
    }

    /// Whether [`Self::record`] may ask whether a record is pinned.
    #[must_use]
    pub fn is_sweeping(&self) -> bool {
        self.phase == Phase::Sweep
    }

    /// Takes the next record of a read, and returns whether to continue. A record `is_pinned` while a tag needs it.
    pub fn record(&mut self, number: SeqNum, record: &Record, is_pinned: impl FnOnce() -> bool) -> bool {
        assert!(self.is_reading && self.unread.contains(&number), "{number} was not asked for");
        self.unread.start = number.above();
        match self.phase {
            Phase::Count => self.progress.count(number, record.read_len() as u64),
            Phase::Measure => {
                self.progress.add_dirty(1, record.stored_len() as u64, self.seen.now);
                if self.progress.is_dirty_enough(&self.policy, self.seen) {
                    self.unread.start = self.unread.end;
                }
            }
            Phase::Map => {
                if let Some(key) = self.policy.key(record) {
                    self.keys.insert(key, number);
                }
                if self.keys.is_full() {
                    self.unread.end = self.unread.start;
                }
            }
            Phase::Sweep => self.sweep(number, record, is_pinned),
        }
        let is_full = self.removal.ranges.len() >= MAX_RANGES || self.removal.records >= MAX_RECORDS;
        self.is_reading = !is_full && !self.unread.is_empty();
        self.is_reading
    }

    /// Notes that the record of the last call stays only for some time, so that no bound on size counts it.
    pub fn defer(&mut self, number: SeqNum, record: &Record) {
        self.pass.deferred_bytes += Tally::of(number, record).bytes;
    }

    fn sweep(&mut self, number: SeqNum, record: &Record, is_pinned: impl FnOnce() -> bool) {
        let is_removed = self.decide(number, record, is_pinned);
        if is_removed {
            match self.removal.ranges.last_mut() {
                Some(run) if self.is_in_run && run.start.epoch() == number.epoch() => run.end = number.above(),
                _ => self.removal.ranges.push(number..number.above()),
            }
            self.removal.records += 1;
        } else {
            self.pass.keep(record.stored_len() as u64);
        }
        planted_bug!(RunsSpanKeptRecords => let is_removed = true);
        self.is_in_run = is_removed;
    }

    /// Whether to remove a record.
    fn decide(&mut self, number: SeqNum, record: &Record, is_pinned: impl FnOnce() -> bool) -> bool {
        let Some(key) = self.policy.key(record) else {
            return Note::of(record).is_some_and(Note::is_marker) && number.above() != self.seen.end && !is_pinned();
        };
        let Some(entry) = self.keys.get_mut(key) else { return false };

        // C1: a later record has replaced it.
        if number < entry.last() {
            let is_pinned = is_pinned();
            self.pass.has_pinned |= is_pinned;
            planted_bug!(PinnedValuesAreForgotten => return !is_pinned);
            entry.earlier = entry.earlier.max(if is_pinned { Earlier::Pinned } else { Earlier::Removed });
            return !is_pinned;
        }
        if number > entry.last() || !self.policy.is_tombstone(record) {
            return false;
        }

        // C2: it is its key's last record, and a tombstone.
        let is_expired = self.progress.is_expired(&self.policy, number, self.seen.now);
        planted_bug!(TombstonesDoNotWait => let is_expired = true);
        let earlier = entry.earlier;
        if earlier != Earlier::Nothing {
            self.progress.distrust_timers_of(number);
        }
        if earlier == Earlier::Pinned {
            self.pass.block(number);
            return false;
        }
        if is_pinned() {
            self.pass.has_pinned = true;
            return false;
        }
        if number.above() == self.seen.end {
            return false;
        }
        if !is_expired || earlier == Earlier::Removed {
            self.pass.first_tombstone.get_or_insert(number.to_raw());
            self.defer(number, record);
            return false;
        }
        self.horizon = Some(number.above());
        planted_bug!(HorizonIsNotAnnounced => self.horizon = None);
        true
    }
}
