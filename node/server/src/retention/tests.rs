//! Tests of the planner, partly against a model that lists every record.

use std::num::NonZeroU64;

use flexlog_protocol::Epoch;
use proptest::prelude::*;

use super::clock::tests::{DAY, NOW, reading};
use super::*;

const RED: Color = Color(1);

fn n(counter: u32) -> SeqNum {
    SeqNum::new(Epoch(1), counter)
}

fn bounds(age: u64, bytes: u64) -> Retention {
    Retention { max_age_secs: NonZeroU64::new(age), max_bytes: NonZeroU64::new(bytes) }
}

fn planner(age: u64, bytes: u64) -> Planner {
    let mut planner = Planner::default();
    assert_eq!(planner.set(RED, bounds(age, bytes)), age > 0 || bytes > 0);
    planner
}

fn all_samples(planner: &Planner) -> Vec<Sample> {
    planner.samples().flat_map(|(_, samples)| samples).collect()
}

#[test]
fn the_downtime_of_a_reboot_counts_once_and_only_for_earlier_records() {
    // During the hold: no restart, one of the process, and another reboot.
    for second_boot in [None, Some("b"), Some("c")] {
        let after = |boot, secs| reading(boot, secs, NOW + DAY + secs);
        let start = |saved: &Planner, anchor, now| {
            let clock = Clock::start(saved.now, anchor, now).clock;
            let mut restored = planner(2 * DAY, 0);
            restored.restore(saved.now, RED, all_samples(saved));
            restored.resume(&clock, saved.now);
            (restored, clock)
        };
        let mut peer = planner(2 * DAY, 0);
        assert!(peer.observe(NOW - 3600, RED, n(1)));
        assert_eq!(peer.due(NOW, RED), None);

        let (mut own, mut clock) = start(&peer, None, after("b", 0));
        let now = own.advance(&mut clock, &after("b", 0));
        assert!(own.observe(now, RED, n(2)));
        own.adopt(now, RED, &peer.ages(NOW + DAY, RED));
        own.advance(&mut clock, &after("b", 100));
        if let Some(boot) = second_boot {
            (own, clock) = start(&own, Some(clock.note(after("b", 100))), after(boot, 110));
            let now = own.advance(&mut clock, &after(boot, 110));
            assert!(own.observe(now, RED, n(2)), "the sample of the hold was not saved");
        }
        for secs in 110..800 {
            let now = own.advance(&mut clock, &after(second_boot.unwrap_or("b"), secs));
            assert_eq!(own.due(now, RED), None);
        }
        assert_eq!((own.now, own.held_since), (NOW + DAY + 799, None));

        own.adopt(own.now, RED, &peer.ages(NOW + DAY + 799, RED));
        let due = [2 * DAY - 3600, 2 * DAY - 3599, 3 * DAY, 3 * DAY + 120].map(|secs| own.due(NOW + secs, RED));
        assert_eq!(due, [None, Some(n(1)), Some(n(1)), Some(n(2))], "{second_boot:?}");
    }
}

#[test]
fn records_older_than_the_age_limit_are_due() {
    let mut planner = planner(10, 0);
    assert!(planner.observe(100, RED, n(4)));
    assert!(planner.observe(105, RED, n(9)));
    assert_eq!(planner.due(110, RED), None, "just as old as the bound is not older");
    assert_eq!(planner.due(111, RED), Some(n(4)));
    assert_eq!(planner.due(115, RED), Some(n(4)));
    assert!(planner.trimmed(RED, n(4)));
    assert_eq!(planner.due(115, RED), None);
    assert_eq!(planner.due(116, RED), Some(n(9)));
    assert!(planner.trimmed(RED, n(9)));
    assert!(!planner.observe(200, RED, n(9)), "all of it is gone, and nothing is left to remember");
    assert_eq!(planner.due(1000, RED), None);
}

/// A member that starts with a limit of bytes and the records below 100, and has counted `excess`.
fn started(samples: Vec<Sample>, excess: u32) -> Planner {
    let mut planner = Planner::default();
    planner.inherit(RED, bounds(0, 100));
    planner.restore(10, RED, samples);
    planner.trimmed(RED, n(5));
    planner.inherited_end(RED, || n(100));
    planner.observe(10, RED, n(99));
    planner.counted(RED, Some(n(excess)));
    planner
}

#[test]
fn an_inherited_limit_waits_until_appends_push_a_sample_beyond_it() {
    for (lasts, next) in [(&[][..], 99), (&[90], 90), (&[3, 20, 85, 90], 85), (&[20], 99)] {
        let samples = lasts.iter().map(|last| Sample { at: 1, last: n(*last) }).collect();
        let mut member = started(all_samples(&started(samples, 80)), 80);
        member.adopt(10, RED, &member.ages(10, RED));
        member.set(RED, bounds(1000, 100));
        for excess in 80..110 {
            assert_eq!(member.counted(RED, Some(n(excess))), excess == next);
            assert_eq!(member.due(10, RED), (excess >= next).then(|| n(excess)), "{lasts:?}");
        }
    }
}

#[test]
fn a_new_limit_covers_all_records_also_after_a_restart_and_on_a_new_member() {
    let mut changed = started(Vec::new(), 80);
    changed.set(RED, bounds(0, 99));
    let restarted = started(all_samples(&changed), 80);
    let mut joined = started(Vec::new(), 80);
    joined.adopt(10, RED, &changed.ages(10, RED));
    for mut member in [changed, restarted, joined] {
        member.counted(RED, Some(n(80)));
        assert_eq!(member.due(10, RED), Some(n(80)));
        member.set(RED, bounds(0, 1000));
        assert_eq!(member.due(10, RED), None, "the count was for a lower limit");
    }
}

#[test]
fn the_tighter_bound_wins() {
    let mut planner = planner(10, 100);
    planner.observe(1, RED, n(0));
    planner.observe(5, RED, n(1));
    planner.observe(6, RED, n(2));
    planner.counted(RED, Some(n(0)));
    assert_eq!(planner.due(6, RED), Some(n(0)));
    assert_eq!(planner.due(16, RED), Some(n(1)));
    assert_eq!(planner.due(17, RED), Some(n(2)));
}

#[test]
fn samples_are_a_64th_of_a_bound_apart() {
    let mut planner = planner(6400, 0);
    assert!(planner.observe(0, RED, n(0)));
    assert!(!planner.observe(99, RED, n(1)));
    assert!(planner.observe(100, RED, n(2)));
    assert!(!planner.observe(300, RED, n(2)), "nothing new");
}

#[test]
fn a_clock_that_goes_back_ages_nothing() {
    let mut planner = planner(10, 0);
    planner.observe(1000, RED, n(0));
    planner.observe(5, RED, n(1));
    assert_eq!(all_samples(&planner), [(1000, n(0).to_raw(), 0)].map(Sample::from), "no time has passed");
    assert_eq!(planner.due(20, RED), None);
    assert_eq!(planner.due(1010, RED), None);
    planner.observe(1010, RED, n(1));
    assert_eq!(planner.due(1011, RED), Some(n(0)));
    assert_eq!(planner.due(7, RED), Some(n(0)), "what was due stays so");
    assert_eq!(planner.due(1021, RED), Some(n(1)));
}

#[test]
fn a_color_without_bounds_is_not_known() {
    let mut planner = planner(0, 0);
    assert!(!planner.observe(1, RED, n(3)));
    assert_eq!((planner.due(100, RED), planner.colors(None).count()), (None, 0));
    planner.set(RED, bounds(1, 0));
    planner.observe(1, RED, n(3));
    planner.set(RED, bounds(0, 0));
    assert_eq!(planner.due(100, RED), None);
    planner.set(RED, bounds(1, 0));
    assert_eq!(planner.due(100, RED), None, "its samples were dropped");
}

#[test]
fn samples_of_another_history_are_left_out() {
    let mut planner = planner(10, 0);
    planner.observe(1, RED, n(3));
    planner.observe(2, RED, n(8));
    assert!(planner.observe(3, RED, n(5)), "the log lost its end");
    assert_eq!(planner.due(100, RED), Some(n(5)));
    let mut fresh = Planner::default();
    fresh.set(RED, bounds(10, 0));
    let wrong = [(5, n(2).to_raw(), 7), (6, n(4).to_raw(), 8), (6, n(4).to_raw(), 9), (7, n(9).to_raw(), 9)];
    fresh.restore(50, RED, wrong.map(Sample::from));
    assert_eq!(all_samples(&fresh), wrong[..2].iter().copied().map(Sample::from).collect::<Vec<_>>());
    fresh.restore(50, Color(2), wrong.map(Sample::from));
    assert_eq!(fresh.colors(None).collect::<Vec<_>>(), [RED], "it has no bounds any more");
    let mut late = Planner::default();
    late.set(RED, bounds(10, 0));
    late.restore(4, RED, wrong.map(Sample::from));
    assert_eq!(all_samples(&late), [], "taken after the last time that was seen");
}

#[test]
fn a_full_ring_keeps_every_second_sample_and_the_newest() {
    let mut planner = planner(64, 0);
    for i in 0..MAX_SAMPLES as u32 {
        assert!(planner.observe(i.into(), RED, n(i)));
    }
    assert_eq!(all_samples(&planner).len(), MAX_SAMPLES);
    planner.observe(500, RED, n(500));
    let left: Vec<u32> = all_samples(&planner).iter().map(|sample| sample.last.counter()).collect();
    let expected: Vec<u32> = (0..MAX_SAMPLES as u32).filter(|i| i % 2 == 1).chain([500]).collect();
    assert_eq!(left, expected);
}

#[test]
fn ages_survive_a_series_of_new_members_with_other_clocks() {
    let mut member = planner(6400, 0);
    let mut now = 100_000;
    let mut trimmed = 0;
    for counter in 0..2000 {
        now += 10;
        member.observe(now, RED, n(counter));
        if counter % 77 == 0 {
            let ages = member.ages(now, RED);
            now = 50_000 + now * 7 % 90_001;
            member = planner(6400, 0);
            member.observe(now, RED, n(counter));
            member.adopt(now, RED, &ages);
            member.adopt(now, RED, &ages);
        }
        if let Some(upto) = member.due(now, RED) {
            member.trimmed(RED, upto);
            trimmed = upto.counter();
        }
        let kept = counter - trimmed;
        assert!((counter.min(640)..=652).contains(&kept), "{kept} records at {counter}");
    }
}

#[test]
fn an_idle_color_has_a_deadline_for_its_last_sample_and_then_for_its_trim() {
    let mut planner = planner(6400, 0);
    planner.observe(10, RED, n(0));
    assert_eq!(planner.deadline(RED, Some(n(1))), Some(110));
    assert!(planner.observe(110, RED, n(1)));
    assert_eq!(planner.deadline(RED, Some(n(1))), Some(6411));
    assert_eq!(planner.due(6411, RED), Some(n(0)));
    planner.trimmed(RED, n(1));
    assert_eq!(planner.deadline(RED, Some(n(1))), None);
}

#[derive(Clone, Debug)]
enum Step {
    /// Seconds pass.
    Pass(u64),
    /// The clock is set back permanently by this many seconds.
    SetBack(u64),
    /// This many records are appended.
    Append(u32),
    NewEpoch,
    /// The server checks, and trims the due records.
    Check,
    /// The server checks, and the trim fails.
    FailedCheck,
    /// A client trims this many of the remaining records.
    Trim(usize),
    Bounds(u64),
    /// The server restarts, with the state saved at the last check or (`true`) with none.
    Restart(bool),
    /// A new member takes over, with the samples of this one.
    Replace,
}

fn step() -> impl Strategy<Value = Step> {
    let age = || prop_oneof![Just(0), 1_u64..200];
    prop_oneof![
        6 => (0_u64..40).prop_map(Step::Pass),
        1 => (0_u64..300).prop_map(Step::SetBack),
        6 => (1_u32..20).prop_map(Step::Append),
        1 => Just(Step::NewEpoch),
        1 => Just(Step::Replace),
        8 => Just(Step::Check),
        1 => Just(Step::FailedCheck),
        1 => (0_usize..10).prop_map(Step::Trim),
        1 => age().prop_map(Step::Bounds),
        1 => any::<bool>().prop_map(Step::Restart),
    ]
}

/// An untrimmed record.
#[derive(Clone, Copy, Debug)]
struct Kept {
    number: SeqNum,
    /// The true time of its append.
    at: u64,
}

/// The log, the true time, and a clock that may be set back.
struct World {
    planner: Planner,
    bounds: Retention,
    truth: u64,
    clock: u64,
    kept: Vec<Kept>,
    next: SeqNum,
    trimmed: Option<SeqNum>,
    saved: (u64, Vec<Sample>),
}

impl World {
    fn last(&self) -> Option<SeqNum> {
        self.kept.last().map(|record| record.number).or(self.trimmed)
    }

    fn check(&mut self, trims: bool) -> Result<(), TestCaseError> {
        if self.bounds.is_unlimited() {
            prop_assert_eq!(self.planner.due(self.clock, RED), None);
            return Ok(());
        }
        if let Some(last) = self.last() {
            self.planner.observe(self.clock, RED, last);
        }
        prop_assert!(all_samples(&self.planner).len() <= MAX_SAMPLES);
        let due = self.planner.due(self.clock, RED);
        if let Some(upto) = due {
            prop_assert!(Some(upto) <= self.last(), "{} is beyond what is settled", upto);
            for record in self.kept.iter().filter(|record| record.number <= upto) {
                let aged = self.bounds.max_age_secs.is_some_and(|age| self.truth - record.at > age.get());
                prop_assert!(aged, "{:?} goes early", record);
            }
            if trims {
                self.forget(upto);
            }
        }
        self.saved = (self.planner.now, all_samples(&self.planner));
        Ok(())
    }

    fn forget(&mut self, upto: SeqNum) {
        self.kept.retain(|record| record.number > upto);
        self.trimmed = self.trimmed.max(Some(upto));
        self.planner.trimmed(RED, upto);
    }

    fn restart(&mut self, lost: bool) {
        self.planner = Planner::default();
        self.planner.set(RED, self.bounds);
        if !lost {
            let (time, samples) = self.saved.clone();
            self.planner.restore(time, RED, samples);
            self.clock = self.clock.max(time);
        }
    }
}

proptest! {
    #[test]
    fn records_are_never_trimmed_early_and_always_trimmed_eventually(
        age in 0_u64..200,
        steps in prop::collection::vec(step(), 0..120),
    ) {
        let mut world = World {
            planner: planner(age, 0),
            bounds: bounds(age, 0),
            truth: 1000,
            clock: 1000,
            kept: Vec::new(),
            next: n(0),
            trimmed: None,
            saved: (0, Vec::new()),
        };
        for step in steps {
            match step {
                Step::Pass(seconds) => {
                    world.truth += seconds;
                    world.clock += seconds;
                }
                Step::SetBack(seconds) => world.clock = world.clock.saturating_sub(seconds),
                Step::Append(count) => {
                    for _ in 0..count {
                        world.kept.push(Kept { number: world.next, at: world.truth });
                        world.next = world.next.plus(1).unwrap();
                    }
                }
                Step::NewEpoch => world.next = SeqNum::first_of(world.next.epoch().next().unwrap()),
                Step::Check => world.check(true)?,
                Step::FailedCheck => world.check(false)?,
                Step::Trim(count) => {
                    if let Some(record) = world.kept.get(count).copied() {
                        world.kept.retain(|other| other.number > record.number);
                        world.trimmed = Some(record.number);
                    }
                }
                Step::Bounds(age) => {
                    world.bounds = bounds(age, 0);
                    world.planner.set(RED, world.bounds);
                }
                Step::Restart(lost) => world.restart(lost),
                Step::Replace => {
                    let ages = world.planner.ages(world.clock, RED);
                    world.restart(true);
                    // The new member has its own file and its own clock.
                    world.saved = (0, Vec::new());
                    world.clock += 10_000;
                    world.check(false)?;
                    world.planner.adopt(world.clock, RED, &ages);
                }
            }
        }
        // Once the clock has caught up, no record is older than the limit plus the sampling delay.
        if let Some(age) = world.bounds.max_age_secs {
            world.clock = world.clock.max(world.planner.now);
            let until = world.truth + 2 * age.get() + 2 * (age.get() / PARTS).max(1) + 2;
            while world.truth < until {
                world.check(true)?;
                world.truth += 1;
                world.clock += 1;
            }
            world.check(true)?;
            prop_assert!(world.kept.is_empty(), "{:?} of {} s", world.kept, age);
        }
    }
}
