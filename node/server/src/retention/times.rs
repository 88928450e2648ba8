//! The time index: maps wall-clock times to the tails that colors had then.
//!
//! Every few seconds a server records the tails of the colors that were appended to, as one [`Point`]. A record
//! appended after some time has at least its color's number in the last point before that time. If no such point has
//! the color, any of its records may be newer.
//!
//! It is pure: times and numbers are inputs. If the wall clock is stepped, [`Times::shift`] corrects this process's
//! points. Among the points of earlier processes, those from a clock that was ahead count as taken at this process's
//! start, and those from a clock that was behind count as no older than their predecessors.
//!
//! It holds at most [`MAX_POINTS`] points with [`MAX_NUMBERS`] numbers in total (2 MiB). Beyond that, adjacent points
//! are merged, starting with those that are closest for their age. The resolution is therefore a tenth of the age, or
//! somewhat coarser with many thousands of colors. Errors are one-sided: a result may be lower than necessary, but
//! never higher.

use std::mem;

use flexlog_protocol::{Color, SeqNum};

/// The most points.
const MAX_POINTS: usize = 256;
/// The most numbers in all points together, at 16 bytes each.
const MAX_NUMBERS: usize = 1 << 17;

/// The tails of some colors at one time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Point {
    /// The second since 1970 in which the tails were observed, or a later one.
    pub(crate) at: u64,
    /// Each color's tail, or a lower number, sorted by color.
    pub(crate) next: Vec<(Color, SeqNum)>,
}

/// A bounded index from times to the tails of colors.
#[derive(Debug)]
pub(crate) struct Times {
    /// In order of observation.
    points: Vec<Point>,
    /// The index of this process's first point, and the second in which the process started.
    first_own: usize,
    began: u64,
    numbers: usize,
    max_points: usize,
    max_numbers: usize,
}

impl Default for Times {
    fn default() -> Self {
        Self {
            points: Vec::new(),
            first_own: 0,
            began: 0,
            numbers: 0,
            max_points: MAX_POINTS,
            max_numbers: MAX_NUMBERS,
        }
    }
}

impl Times {
    /// Adds a point for second `at`, with the tails (or slightly lower numbers) of the colors that were appended to
    /// since the last point.
    pub(crate) fn observe(&mut self, at: u64, mut next: Vec<(Color, SeqNum)>) {
        if next.is_empty() {
            return;
        }
        next.sort_unstable();
        self.numbers += next.len();
        self.points.push(Point { at, next });
        while self.points.len() > self.max_points || self.numbers > self.max_numbers {
            self.compact(at);
        }
    }

    /// Corrects this process's points after the wall clock was stepped by `by` seconds.
    pub(crate) fn shift(&mut self, by: i64) {
        self.began = self.began.saturating_add_signed(by);
        self.points[self.first_own..].iter_mut().for_each(|point| point.at = point.at.saturating_add_signed(by));
    }

    /// A lower bound on the numbers of the records appended to `color` after second `time` began. If `now` is before
    /// `time`, this clock is behind.
    pub(crate) fn before(&self, color: Color, time: u64, now: u64) -> Option<SeqNum> {
        let mut newest = 0;
        // A point may have been observed at the very end of its second.
        let older = self.points.iter().enumerate().take_while(|(index, point)| {
            let is_ahead = point.at > now.max(time);
            let is_known = !is_ahead || (*index < self.first_own && time <= now);
            newest = newest.max(if is_ahead { self.began } else { point.at });
            is_known && newest < time
        });
        let number = |(_, point): (usize, &Point)| {
            let at = point.next.binary_search_by_key(&color, |(color, _)| *color).ok()?;
            Some(point.next[at].1)
        };
        older.filter_map(number).last()
    }

    /// All points, for another process to [restore](Times::restore).
    pub(crate) fn points(&self) -> &[Point] {
        &self.points
    }

    /// Restores the points of an earlier process at time `now`.
    pub(crate) fn restore(points: Vec<Point>, now: u64) -> Self {
        let mut times = Self::default();
        points.into_iter().for_each(|point| times.observe(point.at, point.next));
        times.first_own = times.points.len();
        times.began = now;
        times
    }

    /// Merges two points, and drops the oldest if that frees no numbers.
    fn compact(&mut self, now: u64) {
        let before = self.numbers;
        if let Some(at) = self.closest(now) {
            let earlier = self.remove(at);
            let later = &mut self.points[at];
            // A color that only the earlier point has was not appended to in between.
            let mut next = mem::take(&mut later.next);
            let known = next.len();
            let lacks = |color| next[..known].binary_search_by_key(&color, |(color, _)| *color).is_err();
            let only: Vec<_> = earlier.next.iter().copied().filter(|(color, _)| lacks(*color)).collect();
            self.numbers -= earlier.next.len() - only.len();
            next.extend(only);
            next.sort_unstable();
            later.next = next;
        }
        if self.numbers > self.max_numbers && self.numbers == before {
            self.numbers -= self.remove(0).next.len();
        }
    }

    fn remove(&mut self, at: usize) -> Point {
        self.first_own -= usize::from(at < self.first_own);
        self.points.remove(at)
    }

    /// The point whose neighbours are closest together for their age; never the oldest or the newest.
    fn closest(&self, now: u64) -> Option<usize> {
        let apart = |at: &usize| {
            let before = self.points[at - 1].at;
            let after = self.points[at + 1].at;
            after.saturating_sub(before).saturating_mul(1 << 20) / now.saturating_sub(before).max(1)
        };
        (1..self.points.len().saturating_sub(1)).min_by_key(apart)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Epoch;
    use proptest::prelude::*;

    const RED: Color = Color(1);
    const BLUE: Color = Color(2);

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    /// A lookup with a correct clock that is past all points.
    fn before(times: &Times, color: Color, time: u64) -> Option<SeqNum> {
        times.before(color, time, u64::MAX)
    }

    fn with_limits(max_points: usize, max_numbers: usize) -> Times {
        Times { max_points, max_numbers, ..Times::default() }
    }

    #[test]
    fn a_lookup_returns_the_last_tail_before_the_time() {
        let mut times = Times::default();
        times.observe(100, vec![(BLUE, n(7)), (RED, n(3))]);
        times.observe(110, vec![(RED, n(5))]);
        assert_eq!(
            (before(&times, RED, 100), before(&times, RED, 0)),
            (None, None),
            "it may have been so later in the second"
        );
        assert_eq!((before(&times, RED, 101), before(&times, RED, 110)), (Some(n(3)), Some(n(3))));
        assert_eq!((before(&times, RED, 111), before(&times, RED, u64::MAX)), (Some(n(5)), Some(n(5))));
        assert_eq!(before(&times, BLUE, 500), Some(n(7)), "nothing was appended to it since");
        assert_eq!(before(&times, Color(3), 500), None);
    }

    #[test]
    fn a_clock_that_was_ahead_is_not_remembered_for_ever() {
        let mut times = Times::default();
        times.observe(50, vec![(RED, n(3))]);
        times.observe(9000, vec![(RED, n(4))]);
        times.observe(60, vec![(RED, n(5))]);
        assert_eq!(times.before(RED, 55, 70), Some(n(3)));
        // After a restart, all restored points are known to precede the start.
        let times = Times::restore(times.points().to_vec(), 65);
        let before = |time| times.before(RED, time, 70);
        assert_eq!((before(55), before(61), before(66)), (Some(n(3)), Some(n(3)), Some(n(5))));
    }

    #[test]
    fn a_clock_that_was_behind_hides_nothing() {
        let mut times = Times::default();
        times.observe(1000, vec![(RED, n(3))]);
        times.observe(5, vec![(RED, n(9))]);
        let times = Times::restore(times.points().to_vec(), 0);
        assert_eq!((times.before(RED, 900, 2000), times.before(RED, 1001, 2000)), (None, Some(n(9))));
    }

    #[test]
    fn own_points_shift_when_the_clock_is_stepped() {
        let mut times = Times::restore(vec![Point { at: 10, next: vec![(RED, n(1))] }], 12);
        times.observe(9000, vec![(RED, n(3))]);
        times.shift(-8980);
        times.observe(30, vec![(RED, n(5))]);
        let before = |time| times.before(RED, time, 40);
        assert_eq!([11, 20, 21, 31].map(before), [Some(n(1)), Some(n(1)), Some(n(3)), Some(n(5))]);
    }

    #[test]
    fn after_a_month_the_resolution_is_a_tenth_of_the_age() {
        let mut times = Times::default();
        let month = 30 * 24 * 360;
        (0..=month).for_each(|at| times.observe(u64::from(at) * 10, vec![(RED, n(at))]));
        assert!(times.points.len() <= MAX_POINTS);
        let now = u64::from(month) * 10;
        for age in [1, 60, 600, 3600, 86_400, 7 * 86_400, 20 * 86_400] {
            let found = before(&times, RED, now - age).unwrap();
            let late = now - age - u64::from(found.counter()) * 10;
            assert!(late <= 10 + age / 10, "{late} s before what was {age} s ago");
        }
    }

    #[test]
    fn the_oldest_points_are_dropped_when_there_are_too_many_colors() {
        let mut times = with_limits(100, 5);
        (0..8).for_each(|at| times.observe(at, vec![(Color(at), n(1))]));
        let known: Vec<u64> = (0..8).filter(|at| before(&times, Color(*at), 100).is_some()).collect();
        assert_eq!(known, [3, 4, 5, 6, 7]);
        assert_eq!(times.numbers, times.points.iter().map(|point| point.next.len()).sum::<usize>());
    }

    proptest! {
        #[test]
        fn a_lookup_never_skips_a_newer_record(
            max_points in 2_usize..8,
            max_numbers in 1_usize..12,
            steps in prop::collection::vec(
                (0_u64..30, prop_oneof![Just(0), 0_u64..100], prop::collection::btree_map(0_u64..4, 1_u32..9, 0..4)),
                1..60,
            ),
        ) {
            let mut times = with_limits(max_points, max_numbers);
            let mut now = 10;
            let mut next = [0_u32; 4];
            // Each color's tail at the end of every second with an observation.
            let mut truth = Vec::new();
            for (pass, ahead, appended) in steps {
                now += pass;
                for (color, count) in &appended {
                    next[*color as usize] += count;
                }
                let tails = appended.keys().map(|color| (Color(*color), n(next[*color as usize]))).collect();
                times.observe(now + ahead, tails);
                truth.push((now, next));
                prop_assert!(times.points.len() <= max_points && times.numbers <= max_numbers);
                let again = Times::restore(times.points().to_vec(), 0);
                for time in 0..now + 3 {
                    let at_most = truth.iter().rev().find(|(at, _)| *at < time).map_or([0; 4], |(_, next)| *next);
                    for color in 0..4 {
                        let found = before(&times, Color(color), time);
                        prop_assert!(found.is_none_or(|found| found <= n(at_most[color as usize])));
                        prop_assert_eq!(found, before(&again, Color(color), time));
                    }
                }
            }
        }
    }
}
