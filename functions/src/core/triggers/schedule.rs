//! Schedules: their definition, and how they are set and listed.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use super::calendar::Calendar;
use super::cursor::{Halt, Trigger};
use super::definition::{self, Definition, Listed, Setting, check_name, encode};
use super::ticking::{self, Progress};
use super::{Triggers, Unserved, invalid};
use crate::core::calling::CallError;
use crate::{Error, Target};

/// The most bytes of a schedule's input, key and tick field together. Every worker keeps them in memory.
const MAX_INPUT_BYTES: usize = 16 << 10;

/// Calls a function at each tick of a cron expression.
///
/// ```
/// use flexlog_functions::{Fun, Missed, Schedule, Tick};
///
/// const REPORT: Fun<Tick, ()> = Fun::new("report");
/// let nightly = Schedule::new("30 2 * * *", REPORT).zone("Europe/Berlin").missed(Missed::Latest);
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Schedule {
    /// `MINUTE HOUR DAY MONTH WEEKDAY`, with an optional `SECOND` in front, or a name such as `@daily`.
    pub cron: String,
    /// The IANA name of the time zone; `UTC` by default.
    #[serde(default = "default_zone")]
    pub zone: String,
    /// The function to call.
    pub function: String,
    /// The key, for a keyed function.
    pub key: Option<String>,
    /// The input, as JSON text. Without one the function gets a [`Tick`].
    pub input: Option<String>,
    /// The field under which the [`Tick`] is added to the input, which must be an object.
    pub tick_field: Option<String>,
    /// What happens with missed ticks.
    #[serde(default)]
    pub missed: Missed,
    /// A tick is missed if its call could not start within this many seconds; 60 by default.
    #[serde(default = "default_grace")]
    pub grace_seconds: u64,
}

fn default_zone() -> String {
    "UTC".to_owned()
}

fn default_grace() -> u64 {
    60
}

/// What a schedule does with ticks that it has missed, for example because no worker was running.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Missed {
    /// Each starts its call late, oldest first.
    #[default]
    All,
    /// The latest starts its call late, and the others are skipped.
    Latest,
    /// All are skipped.
    Skip,
}

/// The input of a scheduled call.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Tick {
    /// The schedule's name.
    pub schedule: String,
    /// When the tick was due, in milliseconds since 1970. The call may start later.
    pub time: u64,
    /// How many ticks were skipped directly before this one.
    pub skipped: u64,
}

/// A schedule and its state. Times are in milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScheduleInfo {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub schedule: Schedule,
    /// The last tick that started a call.
    pub last_tick: Option<u64>,
    /// The next tick to handle. It is in the past while the schedule is behind.
    pub next_tick: Option<u64>,
    /// Calls that it has started.
    pub calls: u64,
    /// Ticks that it has skipped.
    pub skipped: u64,
    /// Its unfinished calls.
    pub in_flight: usize,
    /// Those of them that are stuck.
    pub stuck: usize,
    /// Why it, or its calls, make no progress.
    pub problem: Option<String>,
}

impl Schedule {
    /// Calls `target` with a [`Tick`]. [`Target::named`] names a function of another program.
    #[must_use]
    pub fn new<O>(cron: &str, target: impl Into<Target<Tick, O>>) -> Self {
        Self::of(cron, target.into(), None)
    }

    /// Calls `target` with the same input each time. See also [`Schedule::tick_field`].
    ///
    /// # Errors
    /// The input cannot be written as JSON.
    pub fn with_input<I: Serialize, O>(cron: &str, target: impl Into<Target<I, O>>, input: &I) -> Result<Self, Error> {
        let input = serde_json::to_string(input)
            .map_err(|error| Error::Failed(format!("the schedule's input cannot be written as JSON: {error}")))?;
        Ok(Self::of(cron, target.into(), Some(input)))
    }

    fn of<I, O>(cron: &str, target: Target<I, O>, input: Option<String>) -> Self {
        Self {
            cron: cron.to_owned(),
            zone: default_zone(),
            function: target.function.into_owned(),
            key: target.key,
            input,
            tick_field: None,
            missed: Missed::default(),
            grace_seconds: default_grace(),
        }
    }

    /// Reads the expression in the time zone with this IANA name, such as `Europe/Berlin`.
    #[must_use]
    pub fn zone(self, name: &str) -> Self {
        Self { zone: name.to_owned(), ..self }
    }

    /// Adds the [`Tick`] to the input, an object, under this name. The field must be absent or `null` there.
    #[must_use]
    pub fn tick_field(self, name: &str) -> Self {
        Self { tick_field: Some(name.to_owned()), ..self }
    }

    /// Chooses what happens with missed ticks.
    #[must_use]
    pub fn missed(self, missed: Missed) -> Self {
        Self { missed, ..self }
    }

    /// A tick is missed if its call could not start within this time, rounded up to seconds.
    #[must_use]
    pub fn grace(self, grace: Duration) -> Self {
        Self { grace_seconds: grace.as_secs().saturating_add((grace.subsec_nanos() > 0).into()), ..self }
    }

    /// The input of the call for this tick.
    pub(super) fn input_for(&self, tick: &Tick) -> Result<String, CallError> {
        let Some(field) = &self.tick_field else {
            return self.input.clone().map_or_else(|| encode(tick), Ok);
        };
        let refuse = |why: String| invalid(format!("cannot add the tick to the input as '{field}': {why}"));
        let mut fields: BTreeMap<String, Box<RawValue>> =
            serde_json::from_str(self.input.as_deref().unwrap_or("{}"))
                .map_err(|_| refuse("make the input a JSON object".to_owned()))?;
        let tick = to_raw_value(tick).map_err(|error| refuse(error.to_string()))?;
        if fields.insert(field.clone(), tick).is_some_and(|replaced| replaced.get() != "null") {
            return Err(refuse("the input has that field already: choose another name".to_owned()));
        }
        encode(&fields)
    }

    fn check(&self) -> Result<(), String> {
        let bytes: usize = [&self.input, &self.key, &self.tick_field].into_iter().flatten().map(String::len).sum();
        if bytes > MAX_INPUT_BYTES {
            return Err(format!(
                "the schedule's input and key have {bytes} bytes, and the limit is {MAX_INPUT_BYTES}: keep the data in \
                 a table"
            ));
        }
        if let Some(Err(error)) = self.input.as_deref().map(serde_json::from_str::<&RawValue>) {
            return Err(format!("the schedule's input is not JSON ({error}): put text in quotes, as in \"ann\""));
        }
        if self.grace_seconds == 0 {
            return Err("with a grace of 0 seconds every tick would be missed: allow 1 or more".to_owned());
        }
        Ok(())
    }
}

impl Definition for Schedule {
    const KIND: &'static str = "schedule";
    const PLURAL: &'static str = "schedules";
    const MAX: usize = 1000;
    type Progress = Progress;

    fn run(trigger: &mut Trigger<Self>) -> BoxFuture<'_, Result<!, Halt>> {
        ticking::run(trigger).boxed()
    }
}

impl Triggers {
    pub(super) fn calendar(&self, schedule: &Schedule) -> Result<Calendar, CallError> {
        let zone = self.environment.zone(&schedule.zone).map_err(invalid)?;
        Calendar::new(&schedule.cron, zone).map_err(invalid)
    }

    /// Creates or replaces a schedule. A new expression or zone counts from now on.
    pub async fn set_schedule(&self, name: &str, schedule: Schedule, unserved: Unserved) -> Result<(), CallError> {
        check_name::<Schedule>(name)?;
        schedule.check().map_err(invalid)?;
        let now = self.engine.host.now();
        let Some(time) = self.calendar(&schedule)?.after(now) else {
            let why = format!("the cron expression '{}' never matches: check its day and month", schedule.cron);
            return Err(invalid(why));
        };
        let input = schedule.input_for(&Tick { schedule: name.to_owned(), time, skipped: 0 })?;
        let function = &schedule.function;
        if let Some(why) = self.mismatch(function, schedule.key.as_deref(), &input, unserved)? {
            let key = schedule.key.as_ref().map_or("no key", |_| "a key");
            return Err(invalid(format!(
                "'{function}' cannot be called with {key} and the input {input:.200} ({why}): change the schedule's \
                     key or input"
            )));
        }
        let is_retimed = |old: &Schedule| (&old.cron, &old.zone) != (&schedule.cron, &schedule.zone);
        let replaced = self.schedules(Some(name)).await?.pop().filter(|old| is_retimed(&old.schedule));
        let initial = Progress { after: now, ..Progress::default() };
        let update = |current: Option<Setting<Schedule>>| {
            let definition = schedule.clone();
            Ok(match current {
                None => Setting::new(&self.engine, definition, initial),
                Some(current) if is_retimed(&current.definition) => Setting { definition, initial, ..current },
                Some(current) => Setting { definition, ..current },
            })
        };
        definition::define(&self.engine, name, update).await?;
        if let Some(first) = replaced.and_then(|old| old.next_tick).filter(|tick| *tick <= now) {
            tracing::warn!(schedule = name, first, "the overdue ticks of a replaced cron expression are dropped");
        }
        Ok(())
    }

    pub async fn remove_schedule(&self, name: &str) -> Result<bool, CallError> {
        check_name::<Schedule>(name)?;
        definition::remove::<Schedule>(&self.engine, name).await
    }

    /// All schedules, or the one with the name `only`.
    pub async fn schedules(&self, only: Option<&str>) -> Result<Vec<ScheduleInfo>, CallError> {
        self.engine.catch_up().await?;
        let listed = definition::list(&self.engine, only).await?;
        Ok(listed.into_iter().map(|listed| self.schedule_info(listed)).collect())
    }

    fn schedule_info(&self, Listed { name, setting, cursor, in_flight }: Listed<Schedule>) -> ScheduleInfo {
        let progress = cursor.progress.since(&setting);
        let schedule = setting.definition;
        let calendar = self.calendar(&schedule);
        let next_tick = calendar.as_ref().ok().and_then(|calendar| calendar.after(progress.after));
        let problem = cursor.problem.or_else(|| calendar.err().map(|error| error.to_string()));
        ScheduleInfo {
            name,
            last_tick: progress.last_tick,
            next_tick,
            calls: progress.calls,
            skipped: progress.skipped,
            in_flight: in_flight.calls,
            stuck: in_flight.stuck,
            problem: problem.or_else(|| self.unserved(&schedule.function)),
            schedule,
        }
    }
}
