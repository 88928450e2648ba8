//! Time in the shard log: the one source by which records, idempotency keys and producers age (I28).
//!
//! A leader writes a [`ClockReading`] before an assignment or a command, unless its last is newer than [`TICK_MILLIS`].
//! Members advance their [`ShardClock`] only by the difference of two consecutive readings of one clock, and stamp each
//! assignment in its color's [`Ages`].
//!
//! No wall clock is involved. Between two entries, shard time advances by at most the real time, so a record is at
//! least as old as its stamp says. Time that no clock has measured, such as a reboot of the leader's machine, is lost.

use crate::{Epoch, SeqNum, Time, limit};

/// The cluster's level from which leaders write readings.
pub const CLOCK_LEVEL: u32 = 5;
/// How long a reading stands for the present.
const TICK_MILLIS: u64 = 1000;
/// A stamp is late by at most this part of its age, and this part of the age of its color's oldest record.
const PARTS_OF_AGE: i64 = 8;
const PARTS_OF_SPAN: i64 = 64;
/// Up to this age, trimmed records keep stamps of their own: a Kafka producer's state outlasts its records.
pub const TRIMMED_MILLIS: u64 = 900_000;

/// Milliseconds since a shard's first reading. Records that came from elsewhere may be older.
pub type ShardTime = i64;

/// A reading of a clock that counts elapsed time, and cannot be set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ClockReading {
    /// Identifies the clock's origin, such as one boot of a machine.
    pub clock: u64,
    pub millis: u64,
}

impl ClockReading {
    /// Whether entries that are written `now` need a later reading than this one.
    #[must_use]
    pub fn is_stale(self, now: Self) -> bool {
        self.clock != now.clock || now.millis.saturating_sub(self.millis) >= limit!(TICK_MILLIS)
    }
}

/// A member's knowledge of its shard's time, as of its commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardClock {
    /// The time of the last reading; `None` before the first.
    pub time: Option<ShardTime>,
    /// That reading and its leader's epoch, unless a leader without a clock has assigned numbers since.
    pub last: Option<(Epoch, ClockReading)>,
    /// When this process applied that reading.
    pub applied_at: Option<Time>,
}

impl ShardClock {
    /// Applies a reading that the leader of `epoch` has written.
    pub fn on_reading(&mut self, now: Time, epoch: Epoch, reading: ClockReading) {
        let previous = self.last.replace((epoch, reading)).filter(|(_, last)| last.clock == reading.clock);
        let elapsed = previous.map_or(0, |(_, last)| reading.millis.saturating_sub(last.millis));
        self.time = Some(self.time.unwrap_or(0).saturating_add_unsigned(elapsed));
        self.applied_at = Some(now);
    }

    /// The stamp of an entry of this epoch; `None` before the first reading.
    pub fn stamp(&mut self, epoch: Epoch) -> Option<ShardTime> {
        // The entry may be much later than the reading, so the time in between must never count.
        if self.last.take_if(|(of, _)| *of != epoch).is_some() {
            self.applied_at = None;
        }
        self.latest()
    }

    /// A time that no applied assignment or command is later than.
    #[must_use]
    pub fn latest(&self) -> Option<ShardTime> {
        Some(self.time?.saturating_add_unsigned(limit!(TICK_MILLIS)))
    }

    /// A time that has certainly been reached. A reading of another clock may set it back.
    #[must_use]
    pub fn now(&self, now: Time) -> Option<ShardTime> {
        Some(self.time?.saturating_add_unsigned(self.applied_at.map_or(0, |at| now.0.saturating_sub(at.0) / 1000)))
    }
}

/// States that a color's records below `end` are at least this old. Unlike a stamp, it holds on any shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Age {
    pub end: SeqNum,
    pub millis: u64,
}

/// The stamps of a color: times by which the records below certain numbers existed. There are at most a few hundred.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ages {
    /// Both parts ascend strictly.
    stamps: Vec<(ShardTime, SeqNum)>,
    /// The records below this number are trimmed.
    live_from: SeqNum,
}

impl Ages {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stamps.is_empty()
    }

    /// The number above the stamped records.
    #[must_use]
    pub fn end(&self) -> SeqNum {
        self.stamps.last().map_or(SeqNum::MIN, |(_, end)| *end)
    }

    /// Notes that the records below `end` exist by `time`.
    pub fn stamp(&mut self, time: ShardTime, end: SeqNum) {
        if end <= self.end() {
            return;
        }
        match self.stamps.last_mut() {
            Some(last) if last.0 >= time => last.1 = end,
            _ => {
                self.stamps.push((time, end));
                self.thin(time);
            }
        }
    }

    /// Drops the stamps whose records may count as those of the next one.
    fn thin(&mut self, now: ShardTime) {
        let oldest = self.stamps.iter().find(|(_, end)| *end > self.live_from).map_or(now, |(time, _)| *time);
        let tolerance = |time: ShardTime| {
            let by_age = now.saturating_sub(time) / PARTS_OF_AGE;
            if time < oldest { by_age } else { by_age.min(now.saturating_sub(oldest) / PARTS_OF_SPAN) }
        };
        let mut kept = 1;
        for at in 1..self.stamps.len() {
            let previous = self.stamps[kept - 1].0;
            if self.stamps.get(at + 1).is_none_or(|(next, _)| next.saturating_sub(previous) > tolerance(*next)) {
                self.stamps[kept] = self.stamps[at];
                kept += 1;
            }
        }
        self.stamps.truncate(kept);
        self.drop_trimmed();
    }

    /// Keeps only the last of the stamps of trimmed records that are older than [`TRIMMED_MILLIS`].
    fn drop_trimmed(&mut self) {
        let Some(&(newest, _)) = self.stamps.last() else { return };
        let is_spent = |&(time, end): &(ShardTime, SeqNum)| {
            end <= self.live_from && time.saturating_add_unsigned(TRIMMED_MILLIS) <= newest
        };
        self.stamps.drain(..self.stamps.partition_point(is_spent).saturating_sub(1));
    }

    /// The number above the records that have at least this age at `now`, if there are any.
    #[must_use]
    pub fn end_of_older(&self, now: ShardTime, millis: u64) -> Option<SeqNum> {
        let older = self.stamps.partition_point(|(time, _)| time.saturating_add_unsigned(millis) <= now);
        Some(self.stamps[older.checked_sub(1)?].1)
    }

    /// When the first record from the number `from` on reaches this age, if one is stamped.
    #[must_use]
    pub fn reaches_age(&self, from: SeqNum, millis: u64) -> Option<ShardTime> {
        let (time, _) = self.stamps.iter().find(|(_, end)| *end > from)?;
        Some(time.saturating_add_unsigned(millis))
    }

    /// Notes that the records up to and including `upto` are trimmed.
    pub fn trim(&mut self, upto: SeqNum) {
        self.live_from = self.live_from.max(upto.above());
        self.drop_trimmed();
    }

    /// The ages at a time that has been reached.
    #[must_use]
    pub fn export(&self, now: ShardTime) -> Vec<Age> {
        let age = |&(time, end): &(ShardTime, SeqNum)| Age { end, millis: now.saturating_sub(time).max(0) as u64 };
        self.stamps.iter().map(age).collect()
    }

    /// Adds ages, in any order, that held at `latest` or earlier. Each record keeps the higher of its ages.
    pub fn merge(&mut self, latest: ShardTime, ages: &[Age]) {
        let mut all = std::mem::take(&mut self.stamps);
        all.extend(ages.iter().map(|age| (latest.saturating_sub_unsigned(age.millis), age.end)));
        all.sort_unstable_by_key(|&(time, end)| (time, std::cmp::Reverse(end)));
        for (time, end) in all {
            if end > self.end() {
                self.stamps.push((time, end));
            }
        }
        self.thin(latest);
    }

    /// The differences between consecutive stamps, as flattened pairs of time and raw number.
    #[must_use]
    pub fn to_deltas(&self) -> Vec<i64> {
        let mut previous = [0_i64; 2];
        let delta = |&(time, end): &(ShardTime, SeqNum)| {
            let [time_before, end_before] = std::mem::replace(&mut previous, [time, end.to_raw().cast_signed()]);
            [time.wrapping_sub(time_before), previous[1].wrapping_sub(end_before)]
        };
        self.stamps.iter().flat_map(delta).collect()
    }

    /// Inverts [`Self::to_deltas`], but for the [trim](Self::trim). `None` if they do not ascend.
    #[must_use]
    pub fn from_deltas(deltas: &[i64]) -> Option<Self> {
        let (pairs, []) = deltas.as_chunks::<2>() else { return None };
        let mut sum = [0_i64; 2];
        let stamp = |[time, end]: &[i64; 2]| {
            sum = [sum[0].wrapping_add(*time), sum[1].wrapping_add(*end)];
            (sum[0], SeqNum::from_raw(sum[1].cast_unsigned()))
        };
        let stamps: Vec<_> = pairs.iter().map(stamp).collect();
        stamps
            .is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1)
            .then_some(Self { stamps, live_from: SeqNum::MIN })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DAY: i64 = 86_400_000;

    fn n(counter: i64) -> SeqNum {
        SeqNum::new(Epoch(1), counter as u32)
    }

    #[test]
    fn time_advances_only_between_readings_of_one_clock() {
        let mut clock = ShardClock::default();
        assert_eq!((clock.stamp(Epoch(1)), clock.now(Time(0))), (None, None));
        // The third follows a restart on the same machine, and the fourth a reboot.
        for (epoch, id, millis, expected) in [(1, 7, 500, 0), (1, 7, 900, 400), (2, 7, 5000, 4500), (3, 8, 9999, 4500)]
        {
            clock.on_reading(Time(1000), Epoch(epoch), ClockReading { clock: id, millis });
            assert_eq!((clock.now(Time(3000)), clock.stamp(Epoch(epoch))), (Some(expected + 2), Some(expected + 1000)));
        }
    }

    #[test]
    fn time_stands_still_across_the_entries_of_a_leader_without_a_clock() {
        let mut clock = ShardClock::default();
        clock.on_reading(Time(0), Epoch(1), ClockReading { clock: 7, millis: 0 });
        assert_eq!((clock.stamp(Epoch(2)), clock.now(Time(9_000_000))), (Some(1000), Some(0)));
        clock.on_reading(Time(9_000_000), Epoch(3), ClockReading { clock: 7, millis: 9000 });
        assert_eq!(clock.time, Some(0));
    }

    #[test]
    fn a_year_of_appends_keeps_few_stamps_with_a_resolution_of_an_eighth_of_the_age() {
        let mut ages = Ages::default();
        let (step, now) = (600_000, 365 * DAY);
        for nth in 1..=now / step {
            ages.stamp(nth * step, n(nth));
            assert!(ages.stamps.len() < 300);
        }
        for age in [DAY / 24, DAY, 30 * DAY, 300 * DAY] {
            let late = now - age - i64::from(ages.end_of_older(now, age as u64).unwrap().counter()) * step;
            assert!((0..=step + age / 8).contains(&late), "{late} ms late at {age}");
        }
    }

    #[test]
    fn a_color_that_is_trimmed_by_age_has_a_resolution_of_a_64th() {
        let mut ages = Ages::default();
        let step = 60_000;
        for nth in 1..30 * DAY / step {
            ages.stamp(nth * step, n(nth));
            if let Some(upto) = ages.end_of_older(nth * step, 7 * DAY as u64).and_then(SeqNum::below) {
                ages.trim(upto);
            }
            let live = &ages.stamps[ages.stamps.partition_point(|(_, end)| *end <= ages.live_from)..];
            let excess = nth * step - 7 * DAY - live[0].0;
            let gap = live.get(1).map_or(0, |(time, _)| time - live[0].0);
            assert!(excess < 0 && gap <= step.max(7 * DAY / 64), "{excess} and {gap} at {nth}");
            assert!(ages.stamps.len() <= live.len() + 1);
        }
    }

    #[test]
    fn trimmed_records_reach_the_age_at_which_their_producers_expire() {
        for kept in [0, 60] {
            let mut ages = Ages::default();
            for second in 1..3600 {
                ages.stamp(second * 1000, n(second));
                ages.trim(n((second - kept - 1).max(0)));
                let older = ages.end_of_older(second * 1000, TRIMMED_MILLIS).map_or(0, |end| i64::from(end.counter()));
                assert!((second - 900 - 900 / 8 - 1..=(second - 900).max(0)).contains(&older), "{older} at {second}");
                assert!(ages.stamps.len() < 200, "{} stamps at {second}", ages.stamps.len());
            }
        }
    }

    proptest! {
        #[test]
        fn no_record_seems_older_than_it_is_also_after_a_copy(
            pauses in prop::collection::vec(prop_oneof![0_i64..3, 0_i64..2000, 0..DAY], 1..400),
            other_clock in -DAY..DAY,
        ) {
            let (mut ages, mut appended, mut now) = (Ages::default(), Vec::new(), 0);
            for pause in pauses {
                now += pause;
                appended.push(now);
                ages.stamp(now, n(appended.len() as i64));
            }
            prop_assert_eq!(Ages::from_deltas(&ages.to_deltas()), Some(ages.clone()));
            let mut copy = Ages::default();
            copy.stamp(other_clock, ages.end());
            copy.merge(other_clock, &ages.export(now));
            for age in appended.iter().map(|time| (now - time) as u64).flat_map(|age| [age, age + 1]) {
                let older = n(appended.partition_point(|time| (now - time) as u64 >= age) as i64);
                prop_assert!(ages.end_of_older(now, age) <= Some(older));
                prop_assert_eq!(copy.end_of_older(other_clock, age), ages.end_of_older(now, age));
            }
        }
    }
}
