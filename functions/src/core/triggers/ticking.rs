//! The task of a schedule: it starts a call for each tick, and applies the policy for missed ticks.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::calendar::Calendar;
use super::cursor::{Halt, Trigger};
use super::definition::Setting;
use super::schedule::{Missed, Schedule, Tick};

/// The most unfinished calls of one schedule.
const MAX_IN_FLIGHT: usize = 10_000;
/// A schedule that is behind starts this many calls at once, and then pauses.
const CATCH_UP_CALLS: usize = 100;
const CATCH_UP_PAUSE: Duration = Duration::from_secs(1);
/// The most ticks that one commit skips, since counting them blocks the thread.
const TICKS_AT_ONCE: usize = 5000;
/// The longest sleep, in milliseconds. Timers do not follow a wall clock that is set, or a suspended machine.
const MAX_SLEEP_MILLIS: u64 = 5000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Every tick up to and including this time has started a call or was skipped.
    pub after: u64,
    pub last_tick: Option<u64>,
    pub calls: u64,
    pub skipped: u64,
    /// Ticks skipped since `last_tick`.
    pub skipped_lately: u64,
}

impl Progress {
    /// Leaves out the time before the schedule got its current expression.
    pub fn since(self, setting: &Setting<Schedule>) -> Self {
        Self { after: self.after.max(setting.initial.after), ..self }
    }

    /// Passes the ticks that are due, and returns at most `capacity` of them that start calls.
    fn advance(
        &mut self,
        name: &str,
        schedule: &Schedule,
        calendar: &Calendar,
        now: u64,
        capacity: usize,
    ) -> Vec<Tick> {
        let is_missed = |time: u64| time.saturating_add(schedule.grace_seconds.saturating_mul(1000)) < now;
        let mut ticks = Vec::new();
        let mut next = calendar.after(self.after);
        for _ in 0..TICKS_AT_ONCE {
            let Some(time) = next.filter(|time| *time <= now && ticks.len() < capacity) else { break };
            next = calendar.after(time);
            self.after = time;
            let is_skipped = match schedule.missed {
                Missed::All => false,
                Missed::Latest => next.is_some_and(is_missed),
                Missed::Skip => is_missed(time),
            };
            if is_skipped {
                self.skipped += 1;
                self.skipped_lately += 1;
            } else {
                ticks.push(Tick { schedule: name.to_owned(), time, skipped: std::mem::take(&mut self.skipped_lately) });
                self.last_tick = Some(time);
                self.calls += 1;
            }
        }
        ticks
    }
}

pub(super) async fn run(trigger: &mut Trigger<Schedule>) -> Result<!, Halt> {
    let host = trigger.triggers.engine.host.clone();
    let schedule = trigger.setting.definition.clone();
    let calendar = trigger.triggers.calendar(&schedule)?;
    loop {
        let before = trigger.progress().since(&trigger.setting);
        let due = calendar.after(before.after).ok_or_else(|| {
            Halt::Problem(format!("'{}' has no further tick: check the clock and the expression", schedule.cron))
        })?;
        while let Some(wait) = due.checked_sub(host.now()).filter(|wait| *wait > 0) {
            trigger.set_problem(None).await?;
            host.sleep(Duration::from_millis(wait.min(MAX_SLEEP_MILLIS))).await;
        }
        let capacity = trigger.capacity(MAX_IN_FLIGHT).min(CATCH_UP_CALLS);
        if capacity == 0 {
            return Err(Halt::Problem(
                "too many calls are unfinished: `flexlog-functions ls` shows what they wait for".to_owned(),
            ));
        }
        let mut progress = before;
        let ticks = progress.advance(trigger.name(), &schedule, &calendar, host.now(), capacity);
        let mut calls = Vec::new();
        for tick in &ticks {
            let input = schedule.input_for(tick)?;
            calls.push(trigger.new_call(tick.time.into(), &schedule.function, schedule.key.clone(), input, None));
        }
        trigger.commit(progress, calls).await?;
        if progress.skipped > before.skipped {
            let skipped = progress.skipped - before.skipped;
            tracing::warn!(schedule = trigger.name(), skipped, first = due, "a schedule has skipped missed ticks");
        }
        if ticks.len() == CATCH_UP_CALLS {
            host.sleep(CATCH_UP_PAUSE).await;
        }
    }
}
