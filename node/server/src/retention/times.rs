//! Since when what was appended: of each color, how far it had come at some times.
//!
//! Every few seconds a node takes down the next numbers of the colors to which something was appended, as one [`Point`].
//! Everything that was appended after some time has at least the number that its color has in the last point before that;
//! where none has the color, nothing is known, and all that is there may be newer.
//!
//! It is pure: times and numbers are told to it. Times are those of the wall clock. Where that is set, [`Times::set`] corrects the
//! points of this process. Of earlier ones, those that were taken with a clock that was ahead count as of the start of this process, and
//! those that were taken with one that was behind as no older than the points before them. It holds at most [`MAX_POINTS`] points with [`MAX_NUMBERS`] numbers in all,
//! 2 MiB. Where there are more, two that follow each other become one, those first that are closest for their age: so
//! what is known is a tenth of the age apart, or somewhat more where the colors are many thousands. That errs to one side:
//! the number that is given may be lower than it could be, and never higher.

use std::mem;

use flexlog_protocol::{Color, SeqNum};

/// The most points.
const MAX_POINTS: usize = 256;
/// The most numbers of all points, 16 bytes each.
const MAX_NUMBERS: usize = 1 << 17;

/// How far some colors had come.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Point {
    /// The second, since 1970, in which this was so, or a later one.
    pub(crate) at: u64,
    /// The next number of each, or one below it; in the order of the colors.
    pub(crate) next: Vec<(Color, SeqNum)>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Times {
    /// In the order in which they were observed.
    points: Vec<Point>,
    /// The first that this process took, and the second in which it started.
    own: usize,
    began: u64,
    numbers: usize,
    most_points: usize,
    most_numbers: usize,
}

impl Default for Times {
    fn default() -> Self {
        Self { points: Vec::new(), own: 0, began: 0, numbers: 0, most_points: MAX_POINTS, most_numbers: MAX_NUMBERS }
    }
}

impl Times {
    /// In the second `at` these were the next numbers of the colors to which something was appended since the last point, or
    /// numbers a little below them.
    pub(crate) fn observe(&mut self, at: u64, mut next: Vec<(Color, SeqNum)>) {
        if next.is_empty() {
            return;
        }
        next.sort_unstable();
        self.numbers += next.len();
        self.points.push(Point { at, next });
        while self.points.len() > self.most_points || self.numbers > self.most_numbers {
            self.make_room(at);
        }
    }

    /// The wall clock was set by so many seconds.
    pub(crate) fn set(&mut self, by: i64) {
        self.began = self.began.saturating_add_signed(by);
        self.points[self.own..].iter_mut().for_each(|point| point.at = point.at.saturating_add_signed(by));
    }

    /// A number of `color` that is not above that of anything that was appended after the second `time` began. It is `now`; where
    /// that is before `time`, this clock is behind.
    pub(crate) fn before(&self, color: Color, time: u64, now: u64) -> Option<SeqNum> {
        let mut newest = 0;
        // What was so in a second may have been so at its end only.
        let older = self.points.iter().enumerate().take_while(|(place, point)| {
            let is_ahead = point.at > now.max(time);
            let is_known = !is_ahead || (*place < self.own && time <= now);
            newest = newest.max(if is_ahead { self.began } else { point.at });
            is_known && newest < time
        });
        let number = |(_, point): (usize, &Point)| {
            let at = point.next.binary_search_by_key(&color, |(color, _)| *color).ok()?;
            Some(point.next[at].1)
        };
        older.filter_map(number).last()
    }

    /// All there is, to be [restored](Times::restore) by another process.
    pub(crate) fn points(&self) -> &[Point] {
        &self.points
    }

    /// Takes up what an earlier process knew; it is `now`.
    pub(crate) fn restore(points: Vec<Point>, now: u64) -> Self {
        let mut times = Self::default();
        points.into_iter().for_each(|point| times.observe(point.at, point.next));
        (times.own, times.began) = (times.points.len(), now);
        times
    }

    /// Has two points become one, and forgets the oldest where that gains nothing.
    fn make_room(&mut self, now: u64) {
        let before = self.numbers;
        if let Some(at) = self.closest(now) {
            let earlier = self.remove(at);
            let later = &mut self.points[at];
            // Of a color that only the earlier one has nothing was appended in between.
            let mut next = mem::take(&mut later.next);
            let known = next.len();
            let lacks = |color| next[..known].binary_search_by_key(&color, |(color, _)| *color).is_err();
            let only: Vec<_> = earlier.next.iter().copied().filter(|(color, _)| lacks(*color)).collect();
            self.numbers -= earlier.next.len() - only.len();
            next.extend(only);
            next.sort_unstable();
            later.next = next;
        }
        if self.numbers > self.most_numbers && self.numbers == before {
            self.numbers -= self.remove(0).next.len();
        }
    }

    fn remove(&mut self, at: usize) -> Point {
        self.own -= usize::from(at < self.own);
        self.points.remove(at)
    }

    /// The point whose neighbours are the closest for their age. The oldest and the newest have none on one side.
    fn closest(&self, now: u64) -> Option<usize> {
        let apart = |at: &usize| {
            let (before, after) = (self.points[at - 1].at, self.points[at + 1].at);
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

    /// As asked when the clock is right, and past all points.
    fn before(times: &Times, color: Color, time: u64) -> Option<SeqNum> {
        times.before(color, time, u64::MAX)
    }

    fn with_room(most_points: usize, most_numbers: usize) -> Times {
        Times { most_points, most_numbers, ..Times::default() }
    }

    #[test]
    fn the_last_number_before_a_time_is_given() {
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
        // Once the process was started again, what was so before is known to be.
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
    fn what_this_process_took_goes_with_the_clock_when_it_is_set() {
        let mut times = Times::restore(vec![Point { at: 10, next: vec![(RED, n(1))] }], 12);
        times.observe(9000, vec![(RED, n(3))]);
        times.set(-8980);
        times.observe(30, vec![(RED, n(5))]);
        let before = |time| times.before(RED, time, 40);
        assert_eq!([11, 20, 21, 31].map(before), [Some(n(1)), Some(n(1)), Some(n(3)), Some(n(5))]);
    }

    #[test]
    fn after_a_month_it_is_known_to_a_tenth_of_the_age() {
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
    fn where_colors_are_too_many_the_oldest_are_forgotten() {
        let mut times = with_room(100, 5);
        (0..8).for_each(|at| times.observe(at, vec![(Color(at), n(1))]));
        let known: Vec<u64> = (0..8).filter(|at| before(&times, Color(*at), 100).is_some()).collect();
        assert_eq!(known, [3, 4, 5, 6, 7]);
        assert_eq!(times.numbers, times.points.iter().map(|point| point.next.len()).sum::<usize>());
    }

    proptest! {
        #[test]
        fn nothing_newer_is_ever_below_what_is_given(
            most_points in 2_usize..8,
            most_numbers in 1_usize..12,
            steps in prop::collection::vec(
                (0_u64..30, prop_oneof![Just(0), 0_u64..100], prop::collection::btree_map(0_u64..4, 1_u32..9, 0..4)),
                1..60,
            ),
        ) {
            let mut times = with_room(most_points, most_numbers);
            let (mut now, mut next) = (10, [0_u32; 4]);
            // Each color's next number at the end of every second that something was observed in.
            let mut truth = Vec::new();
            for (pass, ahead, appended) in steps {
                now += pass;
                for (color, count) in &appended {
                    next[*color as usize] += count;
                }
                times.observe(now + ahead, appended.keys().map(|color| (Color(*color), n(next[*color as usize]))).collect());
                truth.push((now, next));
                prop_assert!(times.points.len() <= most_points && times.numbers <= most_numbers);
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
