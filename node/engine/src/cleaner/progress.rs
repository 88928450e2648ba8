//! A color's state between turns, and the rules for when its next pass is due.
//!
//! Numbers are raw, and times are those of the [shard](flexlog_protocol::ages).

use std::ops::Range;
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::ages::Ages;
use flexlog_protocol::compaction::millis;
use flexlog_protocol::{Compaction, SeqNum, limit};
use serde::{Deserialize, Serialize};

use super::Observation;
use super::segment::{Segment, Sizes};

/// A color without appends for this long counts as quiet.
const QUIET: u64 = 2000;
/// The bounds of how long new records wait for a pass if no other rule applies.
const MIN_WAIT: u64 = 30_000;
const MAX_WAIT: u64 = 86_400_000;
/// A pass over fewer bytes costs about as much as its requests.
const SMALL_BYTES: u64 = 1 << 20;
/// A quiet color is left alone while at most one of this many bytes can be obsolete.
const TOLERATED_PART: u64 = 16;
/// How long the newest segment is spared in a color that exceeds its bound on size, which waits for those records.
const SPARED_BEYOND_BOUND: Duration = Duration::from_secs(10);
/// The most exceptions of a mark. It ends at the next one.
const MAX_EXCEPTIONS: usize = 256;

/// States that the tombstones below `end` had no earlier records at the time `at`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Mark {
    at: u64,
    end: u64,
    /// Ascending.
    except: Vec<u64>,
}

impl Mark {
    fn covers(&self, number: u64) -> bool {
        number < self.end && self.except.binary_search(&number).is_err()
    }

    fn expiry(&self, period: Duration) -> u64 {
        self.at.saturating_add(millis(period))
    }

    /// Adds the mark to a list that keeps about 16 for each `period`. Dropping a mark only makes records wait longer.
    fn add_to(self, marks: &mut Vec<Self>, period: Duration) {
        let expired = marks.partition_point(|mark| mark.expiry(period) <= self.at);
        marks.drain(..expired.saturating_sub(1));
        if matches!(&marks[..], [.., previous, _] if previous.expiry(period / 8) > self.at) {
            marks.pop();
        }
        marks.push(self);
    }
}

/// A pass, and what it has found so far.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Pass {
    began: u64,
    /// Where the next round starts to map keys, and where the last one ends.
    mapped: u64,
    end: u64,
    /// The size of the records that the latest sweep kept, and of the largest.
    bytes: u64,
    largest: u64,
    /// Whether a record stayed only because of a tag.
    pub(super) has_pinned: bool,
    /// The first tombstone that waits only for its delete retention.
    pub(super) first_tombstone: Option<u64>,
    /// The first tombstones whose keys still have earlier records.
    blocked: Vec<u64>,
    /// See [`Compacted::deferred_bytes`]. A record may count once in each round.
    pub(super) deferred_bytes: u64,
}

impl Pass {
    pub(super) fn unmapped(&self) -> Range<SeqNum> {
        SeqNum::from_raw(self.mapped)..SeqNum::from_raw(self.end)
    }

    pub(super) fn begin_sweep(&mut self, mapped: SeqNum) {
        self.mapped = mapped.to_raw();
        self.bytes = 0;
        self.largest = 0;
    }

    pub(super) fn keep(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.largest = self.largest.max(bytes);
    }

    pub(super) fn block(&mut self, tombstone: SeqNum) {
        if self.blocked.len() <= MAX_EXCEPTIONS {
            self.blocked.push(tombstone.to_raw());
        }
    }
}

/// The records that no pass has seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Dirty {
    since: u64,
    /// When the last of them was measured.
    latest: u64,
    records: u64,
    bytes: u64,
}

/// Where the newest segment begins.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Spared {
    /// With an age of at most the maximum lag.
    segment: Segment,
    sizes: Sizes,
}

/// The part of a color to which its bound on size applies. A pass could make no more space there, so the bound removes
/// a live key only for other live keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Compacted {
    /// The bound that this is for. It covers all records from before that bound was set.
    pub max_bytes: u64,
    /// The number above the compacted records.
    pub end: SeqNum,
    /// The size of those that a later pass will remove, when their idempotency keys or delete retention have expired.
    pub deferred_bytes: u64,
}

impl Compacted {
    /// All records, for a color that no pass can compact.
    #[must_use]
    pub fn all(max_bytes: u64) -> Self {
        Self { max_bytes, end: SeqNum::MAX, deferred_bytes: 0 }
    }
}

/// A bound on size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Bound {
    bytes: u64,
    /// The color's end when the cleaner first saw the bound.
    since: u64,
}

/// What the cleaner remembers of a color. Its size does not depend on the color's.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The policy that the rest belongs to.
    policy: String,
    /// The color's end at the latest turn.
    end: u64,
    cleaned: Vec<Mark>,
    /// The unfinished pass.
    pub(super) pass: Option<Pass>,
    /// The last finished pass, and its end in time.
    last: Pass,
    finished: u64,
    passes: u64,
    /// How far `dirty` is counted; `None` until the first turn after a pass.
    measured: Option<u64>,
    dirty: Option<Dirty>,
    tag_slots: u64,
    spared: Spared,
    bound: Option<Bound>,
}

impl Progress {
    /// The number of finished passes.
    #[must_use]
    pub fn passes(&self) -> u64 {
        self.passes
    }

    /// The records that the color's bound on size applies to; `None` without a bound, or while a new one needs a pass.
    #[must_use]
    pub fn compacted(&self) -> Option<Compacted> {
        let bound = self.bound.filter(|bound| bound.since <= self.compacted_end())?;
        let end = SeqNum::from_raw(self.compacted_end());
        Some(Compacted { max_bytes: bound.bytes, end, deferred_bytes: self.last.deferred_bytes })
    }

    fn compacted_end(&self) -> u64 {
        planted_bug!(BoundDoesNotWait => return u64::MAX);
        if self.dirty.is_some() { self.last.end } else { self.measured_end() }
    }

    fn measured_end(&self) -> u64 {
        self.measured.unwrap_or(self.last.end)
    }

    /// The age up to which the newest segment is spared.
    fn spared_age(&self) -> Duration {
        let dirty = self.dirty.map_or(0, |dirty| dirty.bytes);
        let bytes = self.last.bytes + dirty + self.spared.sizes.bytes_from(self.measured_end());
        let age = self.spared.segment.age;
        if self.bound.is_some_and(|bound| bytes > bound.bytes) { age.min(SPARED_BEYOND_BOUND) } else { age }
    }

    /// When the color needs its next turn, if neither it nor its policy changes.
    #[must_use]
    pub fn deadline(&self, policy: &Compaction, ages: &Ages) -> Option<u64> {
        let Some(measured) = self.measured else { return Some(0) };
        let expiry =
            |period| Some(ages.reaches_age(SeqNum::from_raw(measured), millis(period))?.max(0).cast_unsigned());
        let mut lagging = expiry(policy.min_lag);
        if self.spared.sizes.rolled <= measured {
            lagging = lagging.max(expiry(self.spared_age()));
        }
        lagging.take_if(|_| measured >= self.end);
        lagging.into_iter().chain(self.next_pass(policy)).min()
    }

    pub(super) fn observe(&mut self, policy: &Compaction, seen: Observation) {
        let Observation { end, tag_slots, segment, max_bytes, now } = seen;
        let end = end.to_raw();
        let text = policy.to_string();
        // A log that has lost its end will give those numbers to other records.
        if self.policy != text || self.end > end {
            *self = Self { policy: text, passes: self.passes, ..Self::default() };
        }
        if self.spared.segment.bytes != segment.bytes {
            self.spared.sizes = Sizes::default();
        }
        let age = segment.age.min(policy.max_lag.unwrap_or(Duration::MAX));
        self.spared.segment = Segment { age, ..segment };
        if self.bound.map(|bound| bound.bytes) != max_bytes {
            self.bound = max_bytes.map(|bytes| Bound { bytes, since: end });
        }
        self.end = end;
        if self.pass.is_none() {
            if self.last.has_pinned && tag_slots < self.tag_slots {
                self.add_dirty(self.tag_slots - tag_slots, 0, now);
            }
            self.tag_slots = tag_slots;
        }
    }

    /// The records below `end` whose sizes the newest segment lacks, unless the minimum lag spares them all anyway.
    pub(super) fn uncounted(&self, policy: &Compaction, end: SeqNum) -> Range<SeqNum> {
        if self.spared.segment.age <= policy.min_lag {
            return end..end;
        }
        SeqNum::from_raw(self.spared.sizes.end().max(self.measured_end()))..end
    }

    pub(super) fn count(&mut self, number: SeqNum, bytes: u64) {
        self.spared.sizes.add(number.above().to_raw(), bytes, self.spared.segment.bytes);
    }

    /// The records that are older than the minimum lag and the newest segment, and not measured yet.
    pub(super) fn unmeasured(&self, policy: &Compaction, ages: &Ages, now: u64) -> Range<SeqNum> {
        let start = self.measured_end();
        let older = |period: Duration| match ages.end_of_older(now.cast_signed(), millis(period)) {
            _ if period.is_zero() => self.end,
            end => end.map_or(0, SeqNum::to_raw).min(self.end),
        };
        let rolled = older(self.spared_age()).max(self.spared.sizes.rolled);
        planted_bug!(SegmentIsNotSpared => let rolled = u64::MAX);
        SeqNum::from_raw(start)..SeqNum::from_raw(older(policy.min_lag).min(rolled).max(start))
    }

    pub(super) fn add_dirty(&mut self, records: u64, bytes: u64, now: u64) {
        let dirty = self.dirty.get_or_insert(Dirty { since: now, latest: now, records: 0, bytes: 0 });
        dirty.latest = now;
        dirty.records += records;
        dirty.bytes += bytes;
    }

    pub(super) fn is_dirty_enough(&self, policy: &Compaction, seen: Observation) -> bool {
        let bytes = self.dirty.map_or(0, |dirty| dirty.bytes);
        if let Some(bound) = seen.max_bytes {
            // The bound waits for the pass, which should end before the color exceeds it.
            let unused = bound.saturating_sub(self.last.bytes).saturating_sub(seen.segment.bytes);
            if bytes > (unused / 2).max(self.last.bytes / TOLERATED_PART) {
                return true;
            }
        }
        bytes >= limit!(SMALL_BYTES) && bytes * 100 >= (bytes + self.last.bytes) * u64::from(policy.dirty_percent)
    }

    /// When a pass is due although the color is not dirty enough.
    fn next_pass(&self, policy: &Compaction) -> Option<u64> {
        let cost = self.finished.saturating_sub(self.last.began);
        let mut times = Vec::new();
        if let Some(dirty) = self.dirty {
            // Each new record can make one old record obsolete, and a small tombstone a large one.
            let obsolete = dirty.records.saturating_mul(self.last.largest).saturating_add(dirty.bytes);
            let is_worthwhile = self.last.bytes < SMALL_BYTES
                || obsolete >= self.last.bytes / TOLERATED_PART
                || self.bound.is_some() && self.compacted().is_none();
            if is_worthwhile {
                times.push(dirty.latest + limit!(QUIET));
            }
            let wait = cost.saturating_mul(if is_worthwhile { 20 } else { 1000 });
            times.push(dirty.since + wait.clamp(MIN_WAIT, MAX_WAIT));
            if let Some(lag) = policy.max_lag {
                let waited = policy.min_lag.max(self.spared_age());
                times.push(dirty.since.saturating_add(millis(lag.saturating_sub(waited))));
            }
        }
        if let Some(number) = self.last.first_tombstone {
            let mark = self.cleaned.iter().find(|mark| mark.covers(number));
            times.extend(mark.map(|mark| mark.expiry(policy.delete_retention)));
        }
        // These passes take at most half of the time, unless each is very long.
        Some(times.into_iter().min()?.max(self.finished + cost.min(MIN_WAIT)))
    }

    /// Ends a measurement at `end`, and starts a pass up to there if one is due.
    pub(super) fn plan(&mut self, policy: &Compaction, end: SeqNum, seen: Observation) -> Option<Pass> {
        let now = seen.now;
        let is_due = self.is_dirty_enough(policy, seen) || self.next_pass(policy).is_some_and(|at| at <= now);
        self.measured = (!is_due).then_some(end.to_raw());
        is_due.then(|| Pass { began: now, end: end.to_raw(), ..Pass::default() })
    }

    /// Whether a tombstone has had no earlier records for the delete retention.
    pub(super) fn is_expired(&self, policy: &Compaction, tombstone: SeqNum, now: u64) -> bool {
        let mut expired = self.cleaned.iter().take_while(|mark| mark.expiry(policy.delete_retention) <= now);
        expired.any(|mark| mark.covers(tombstone.to_raw()))
    }

    /// Notes that a tombstone has earlier records. A mark that denies it is from before the log was rolled back.
    pub(super) fn distrust_timers_of(&mut self, tombstone: SeqNum) {
        self.cleaned.retain(|mark| !mark.covers(tombstone.to_raw()));
    }

    /// Ends a round whose removals were all committed by the time `swept_by`.
    pub(super) fn end_round(&mut self, policy: &Compaction, mut pass: Pass, now: u64, swept_by: u64) {
        if pass.mapped < pass.end {
            self.pass = Some(pass);
            return;
        }
        let except = std::mem::take(&mut pass.blocked);
        let end = except.get(MAX_EXCEPTIONS).copied().unwrap_or(pass.end);
        Mark { at: swept_by, end, except }.add_to(&mut self.cleaned, policy.delete_retention);
        self.last = pass;
        self.finished = now;
        self.passes += 1;
        self.dirty = None;
    }
}
