//! Each tick starts one call, or is reported as skipped.

use std::time::Duration;

use super::fleet::{Fleet, KEYED, PLAIN, Started, error_with, rig};
use super::unconditional::UnconditionalSwap;
use crate::core::settings::Space;
use crate::core::sim::World;
use crate::core::tests::rig::{Checked, Rig, holds, same};
use crate::core::triggers::Unserved;
use crate::{Missed, Schedule, ScheduleInfo, Target, Tick};

pub fn each_second() -> Schedule {
    Schedule::new("* * * * * *", Target::<Tick, ()>::named(PLAIN, None))
}

impl Fleet<'_> {
    pub fn set_schedule(&mut self, schedule: Schedule) -> Checked {
        self.ask(async |triggers| triggers.set_schedule("s", schedule, Unserved::Refuse).await)
    }

    fn schedule(&mut self) -> Checked<ScheduleInfo> {
        self.ask(async |triggers| triggers.schedules(None).await)?.pop().ok_or_else(|| "no schedule".to_owned())
    }

    /// The ticks that have started calls, after checking that none is early, repeated or lost in silence.
    fn ticks(&self, period: u64) -> Checked<Vec<Tick>> {
        let mut ticks: Vec<Tick> = Vec::new();
        for call in self.calls() {
            let tick: Tick = serde_json::from_str(&call.input).unwrap();
            let expected = ticks.last().map_or(tick.time, |last| last.time + (1 + tick.skipped) * period);
            if tick.time != expected || call.at < tick.time {
                return Err(format!("each tick once: {tick:?} at {} follows {:?}", call.at, ticks.last()));
            }
            ticks.push(tick);
        }
        Ok(ticks)
    }

    fn catch_up_with_ticks(&mut self) -> Checked<ScheduleInfo> {
        let now = self.now();
        self.until(|fleet| fleet.schedule().and_then(|info| same(info.last_tick > Some(now), true).map(|()| info)))
    }
}

fn under_faults(rig: &mut Rig) -> Checked {
    let mut fleet = Fleet::new(rig);
    let before = fleet.now();
    fleet.set_schedule(each_second())?;
    let after = fleet.now();
    fleet.pass_with(10_000, Fleet::disturb);
    // A worker that starts sets its schedules again.
    fleet.set_schedule(each_second())?;
    fleet.pass_with(10_000, Fleet::disturb);
    fleet.ticks(1000)?;
    let info = fleet.catch_up_with_ticks()?;
    same(fleet.ask(async |triggers| triggers.remove_schedule("s").await)?, true)?;
    let ticks = fleet.ticks(1000)?;
    same((before..=after + 1000).contains(&ticks[0].time), true)?;
    same((info.last_tick, info.skipped), (Some(ticks[info.calls as usize - 1].time), 0))?;
    fleet.pass(8000);
    same(fleet.ticks(1000)?, ticks)
}

#[test]
fn each_tick_starts_one_call_whatever_fails_and_none_after_the_removal() {
    holds(|seed| rig(World::new(seed)), 20, &[], under_faults);
    let error = error_with(UnconditionalSwap, under_faults);
    assert!(error.starts_with("each tick once"), "{error}");
}

/// The ticks that were due during an outage of five minutes, with their seconds and the ticks skipped before them.
fn after_an_outage(rig: &mut Rig, missed: Missed) -> Checked<Vec<(u64, u64)>> {
    let mut fleet = Fleet::new(rig);
    let schedule = Schedule::new("* * * * *", Target::<Tick, ()>::named(KEYED, Some("k".to_owned())));
    fleet.set_schedule(schedule.missed(missed).grace(Duration::from_secs(15)))?;
    fleet.outage(330_000);
    let info = fleet.catch_up_with_ticks()?;
    same((info.calls + info.skipped, info.next_tick), (6, Some(420_000)))?;
    same(fleet.calls().iter().all(|call| call.key.as_deref() == Some("k")), true)?;
    Ok(fleet.ticks(60_000)?.iter().map(|tick| (tick.time / 1000, tick.skipped)).collect())
}

#[test]
fn missed_ticks_follow_the_policy() {
    let calm = |seed| rig(World::new(seed).reliable());
    holds(calm, 1, &[], |rig| same(after_an_outage(rig, Missed::All)?, [1, 2, 3, 4, 5, 6].map(|n| (60 * n, 0)).into()));
    holds(calm, 1, &[], |rig| same(after_an_outage(rig, Missed::Latest)?, vec![(300, 4), (360, 0)]));
    holds(calm, 1, &[], |rig| same(after_an_outage(rig, Missed::Skip)?, vec![(360, 5)]));
}

#[test]
fn a_long_outage_is_caught_up_at_a_bounded_rate_or_counted() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        1,
        &[],
        |rig| {
            let mut fleet = Fleet::new(rig);
            fleet.set_schedule(each_second())?;
            fleet.outage(250_000);
            fleet.catch_up_with_ticks()?;
            same(fleet.calls().windows(101).all(|calls| calls[0].at + 1000 <= calls[100].at), true)?;
            fleet.set_schedule(each_second().missed(Missed::Latest).grace(Duration::from_secs(5)))?;
            fleet.outage(12_000_000);
            let info = fleet.catch_up_with_ticks()?;
            same(fleet.ticks(1000)?.iter().map(|tick| tick.skipped).sum(), info.skipped)?;
            same((11_990..12_010).contains(&info.skipped), true)
        },
    );
}

#[test]
fn a_new_expression_counts_from_its_change_and_a_removed_name_starts_afresh() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        3,
        &[],
        |rig| {
            let mut fleet = Fleet::new(rig);
            fleet.set_schedule(Schedule { cron: "@daily".to_owned(), ..each_second() }.zone("EST5"))?;
            same(fleet.schedule()?.next_tick, Some(5 * 3_600_000))?;
            fleet.pass(5500);
            fleet.set_schedule(each_second())?;
            fleet.pass(3000);
            same(fleet.ticks(1000)?.iter().map(|tick| tick.time).collect(), vec![6000, 7000, 8000])?;
            fleet.ask(async |triggers| triggers.remove_schedule("s").await)?;
            fleet.pass(3000);
            fleet.set_schedule(each_second())?;
            let info = fleet.schedule()?;
            same((info.calls, info.last_tick, info.next_tick), (0, None, Some(12_000)))
        },
    );
}

#[test]
fn schedules_whose_cursors_share_a_stripe_do_not_disturb_each_other() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        3,
        &[],
        |rig| {
            let stripe = |name: &str| Space::Cursors.stripe(&format!("schedule/{name}"));
            let neighbor = (0..).map(|nth| format!("n{nth}")).find(|name| stripe(name) == stripe("s")).unwrap();
            let mut fleet = Fleet::new(rig);
            fleet.set_schedule(each_second())?;
            fleet.ask(async move |triggers| triggers.set_schedule(&neighbor, each_second(), Unserved::Refuse).await)?;
            fleet.pass(5500);
            let lateness = |call: &Started| call.at - serde_json::from_str::<Tick>(&call.input).unwrap().time;
            same(fleet.calls().iter().filter(|call| lateness(call) < 50).count(), 10)
        },
    );
}

#[test]
fn a_worker_that_was_paused_until_the_cursor_was_trimmed_repeats_no_tick() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        10,
        &[],
        |rig| {
            let mut fleet = Fleet::new(rig);
            fleet.set_schedule(Schedule { cron: "5 * * * * *".to_owned(), ..each_second() })?;
            // It has found no cursor, and sleeps until the first tick.
            let (process, triggers) = fleet.workers[0].clone();
            triggers.run_as_rival();
            fleet.pass(1000);
            fleet.rig.world.pause(process, 15_000_000);
            fleet.pass(20_000);
            same(fleet.ticks(60_000)?.len(), 1)
        },
    );
}
