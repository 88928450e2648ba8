//! The commands for schedules, consumers, limits and table modes.

use std::collections::BTreeMap;

use axum::http::Method;
use clap::{ArgGroup, Args, Subcommand};
use flexlog_functions::{ConsumerInfo, Holdup, ScheduleInfo, TableInfo};
use flexlog_text::amount;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::{Outcome, say, say_json};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Call a function at the ticks of a cron expression.
    #[command(subcommand)]
    Schedule(Action<SetSchedule>),
    /// Call a function for the records of a color or a Kafka topic.
    #[command(subcommand)]
    Consumer(Action<SetConsumer>),
    /// Limit the concurrency or the rate of a function's calls.
    #[command(subcommand)]
    Limit(Action<SetLimits>),
    /// List the tables that have mode auto or were switched.
    Tables,
}

#[derive(Subcommand)]
pub(crate) enum Action<S: Args> {
    /// Create or replace one.
    Set(S),
    /// List all.
    Ls,
    /// Remove one. Calls that have started continue.
    Rm { name: String },
}

#[derive(Args)]
pub(crate) struct SetSchedule {
    /// The schedule's name.
    name: String,
    /// MINUTE HOUR DAY MONTH WEEKDAY in quotes, with an optional SECOND in front; or @hourly, @daily and the like.
    #[arg(long, value_name = "EXPRESSION")]
    cron: String,
    /// The function to call.
    #[arg(long)]
    function: String,
    /// The time zone's IANA name, such as Europe/Berlin [default: UTC].
    #[arg(long)]
    zone: Option<String>,
    /// The key, for a keyed function.
    #[arg(long)]
    key: Option<String>,
    /// The input [default: the tick, {"schedule": NAME, "time": MILLISECONDS, "skipped": COUNT}].
    #[arg(long, value_name = "JSON", allow_hyphen_values = true)]
    input: Option<String>,
    /// Add the tick to the input, an object, as this field.
    #[arg(long, value_name = "FIELD")]
    tick_field: Option<String>,
    /// Of the missed ticks: call for all, call for the latest, or skip them [default: all].
    #[arg(long, value_parser = ["all", "latest", "skip"])]
    missed: Option<String>,
    /// A tick is missed if its call could not start within this time [default: 60s].
    #[arg(long, value_name = "TIME", value_parser = amount::seconds)]
    grace: Option<std::num::NonZeroU64>,
}

#[derive(Args)]
pub(crate) struct SetConsumer {
    /// The consumer's name.
    name: String,
    /// The color to read.
    #[arg(long, required_unless_present = "topic")]
    color: Option<String>,
    /// The Kafka topic to read: all its partitions, with keys and headers. A keyed function gets --order key.
    #[arg(long, conflicts_with_all = ["color", "tag"])]
    topic: Option<String>,
    /// The function to call.
    #[arg(long)]
    function: String,
    /// Read only the records with this tag.
    #[arg(long)]
    tag: Option<String>,
    /// Where a new consumer starts: beginning, end, or a number such as 1.5 [default: beginning].
    #[arg(long, value_name = "START")]
    from: Option<String>,
    /// Pass arrays of up to this many records, instead of single records.
    #[arg(long, value_name = "RECORDS", value_parser = amount::count)]
    batch: Option<u64>,
    /// Run calls in order for each record's first tag or Kafka key, or all. Needs a keyed function [default: none].
    #[arg(long, value_parser = ["none", "tag", "total", "key"])]
    order: Option<String>,
    /// The most unfinished calls [default: 100].
    #[arg(long, value_name = "CALLS", value_parser = amount::count)]
    max_in_flight: Option<u64>,
    /// Continue where records may have been lost, and count that as a gap.
    #[arg(long)]
    skip_gaps: bool,
    /// Stop there, which is the default.
    #[arg(long, conflicts_with = "skip_gaps")]
    stop_at_gap: bool,
    /// Pass a record that is too large for an input without its payload. By default its call is stuck.
    #[arg(long)]
    omit_large: bool,
    /// Append the records of calls that fail, throw or are killed to this color. A batch then has one record.
    #[arg(long, value_name = "COLOR")]
    dead_letter: Option<String>,
    /// With --dead-letter: the tries of an effect that has no limit of its own [default: 10].
    #[arg(long, value_name = "N", requires = "dead_letter")]
    attempts: Option<u32>,
}

#[derive(Args)]
#[command(
    group(ArgGroup::new("limits").required(true).multiple(true)),
    after_help = "PER is `key`, or a JSON pointer into the input such as /customer: the limit then holds for each \
                  value. Options can be repeated, and replace all earlier limits of the function."
)]
pub(crate) struct SetLimits {
    /// The function's name.
    function: String,
    /// The most calls that run at once: 10, or 2:/customer.
    #[arg(long, group = "limits", value_name = "CALLS[:PER]", value_parser = parse_concurrency)]
    concurrency: Vec<Value>,
    /// The most calls that start in a time: 100/1s, or 5/1m:key.
    #[arg(long, group = "limits", value_name = "CALLS/TIME[:PER]", value_parser = parse_rate)]
    rate: Vec<Value>,
}

fn split_per(text: &str) -> (&str, Option<&str>) {
    text.split_once(':').map_or((text, None), |(limit, per)| (limit, Some(per)))
}

fn parse_concurrency(text: &str) -> Result<Value, String> {
    let (calls, per) = split_per(text);
    Ok(without_nulls(json!({ "concurrency": amount::count(calls)?, "per": per })))
}

fn parse_rate(text: &str) -> Result<Value, String> {
    let (rate, per) = split_per(text);
    let (calls, time) = rate.split_once('/').ok_or("a rate needs a time: write it as 100/1s or 5/1m")?;
    let one = if time.starts_with(char::is_alphabetic) { "1" } else { "" };
    let seconds = amount::seconds(&format!("{one}{time}"))?;
    Ok(without_nulls(json!({ "rate": amount::count(calls)?, "seconds": seconds, "per": per })))
}

/// Leaves the defaults to the worker.
fn without_nulls(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}

/// The arguments of a `set`, which stand for a kind of definition.
pub(crate) trait Definition: Args {
    /// The routes are `/_/PLURAL` and `/_/PLURAL/NAME`.
    const PLURAL: &'static str;
    /// The worker's answer to a `set`, and one item of its listing.
    type Info: DeserializeOwned;

    /// The name and the body.
    fn request(&self) -> (&str, Value);

    /// The items of a listing, with their names.
    fn items(listing: Value) -> serde_json::Result<Vec<(String, Self::Info)>> {
        let named = |item: Value| Ok((item["name"].as_str().unwrap_or("").to_owned(), serde_json::from_value(item)?));
        serde_json::from_value::<Vec<Value>>(listing)?.into_iter().map(named).collect()
    }

    fn describe(name: &str, info: &Self::Info) -> Vec<String>;
}

/// The name of an enum's variant, as the command line spells it.
fn word(value: impl serde::Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}

fn time(millis: Option<u64>, zone: &str) -> String {
    let zone = TimeZone::get(zone).unwrap_or(TimeZone::UTC);
    let time = millis.and_then(|millis| Timestamp::from_millisecond(millis.try_into().ok()?).ok());
    time.map_or_else(|| "none".to_owned(), |time| time.to_zoned_datetime(zone).strftime("%F %T %Z").to_string())
}

fn in_flight(calls: usize, stuck: usize) -> String {
    if stuck == 0 { format!("{calls} in flight") } else { format!("{calls} in flight ({stuck} STUCK)") }
}

impl Definition for SetSchedule {
    const PLURAL: &'static str = "schedules";
    type Info = ScheduleInfo;

    fn request(&self) -> (&str, Value) {
        let body = json!({
            "cron": self.cron, "function": self.function, "zone": self.zone, "key": self.key, "input": self.input,
            "tick_field": self.tick_field, "missed": self.missed, "grace_seconds": self.grace,
        });
        (&self.name, without_nulls(body))
    }

    fn describe(name: &str, info: &ScheduleInfo) -> Vec<String> {
        let schedule = &info.schedule;
        let key = schedule.key.as_ref().map(|key| format!("/{key}")).unwrap_or_default();
        let missed = word(schedule.missed);
        let mut lines = vec![
            format!(
                "{name}  '{}' {} -> {}{key}  missed ticks: {missed}",
                schedule.cron, schedule.zone, schedule.function
            ),
            format!(
                "  last tick {}, next tick {}",
                time(info.last_tick, &schedule.zone),
                time(info.next_tick, &schedule.zone)
            ),
            format!(
                "  {} calls, {}, {} ticks skipped",
                info.calls,
                in_flight(info.in_flight, info.stuck),
                info.skipped
            ),
        ];
        lines.extend(info.problem.as_ref().map(|why| format!("  PROBLEM: {why}")));
        lines
    }
}

impl Definition for SetConsumer {
    const PLURAL: &'static str = "consumers";
    type Info = ConsumerInfo;

    fn request(&self) -> (&str, Value) {
        let body = json!({
            "color": self.color, "function": self.function, "tag": self.tag, "from": self.from, "batch": self.batch,
            "order": self.order, "max_in_flight": self.max_in_flight, "stop_at_gap": self.stop_at_gap,
            "topic": self.topic, "dead_letter": self.dead_letter, "attempts": self.attempts,
            "skip_gaps": self.skip_gaps.then_some(true), "omit_large": self.omit_large.then_some(true),
        });
        (&self.name, without_nulls(body))
    }

    fn describe(name: &str, info: &ConsumerInfo) -> Vec<String> {
        let consumer = &info.consumer;
        let tag = consumer.tag.as_ref().map(|tag| format!(" (tag {tag})")).unwrap_or_default();
        let batch = consumer.batch.map(|batch| format!(", batches of {batch}")).unwrap_or_default();
        let lag = info.lag_records.map_or_else(|| "unknown".to_owned(), |records| format!("{records} records"));
        let place =
            info.partitions.map_or_else(|| format!("next {}", info.next), |count| format!("{count} partitions"));
        let age = info.lag_seconds.map(|seconds| format!(", {seconds:.1} s")).unwrap_or_default();
        let mut lines = vec![
            format!("{name}  {}{tag} -> {}  order: {}{batch}", consumer.color, consumer.function, word(consumer.order)),
            format!("  {place}, lag {lag}{age}"),
            format!("  {} records in {} calls, {}", info.records, info.calls, in_flight(info.in_flight, info.stuck)),
        ];
        lines.extend(info.held_by.as_ref().map(|Holdup { key, calls, id, waits_for, .. }| match key {
            Some(key) => format!("  HELD UP by key '{key}' with {calls} calls: {id} waits for {waits_for}"),
            None => format!("  HELD UP by {calls} calls: the oldest, {id}, waits for {waits_for}"),
        }));
        lines.extend(consumer.dead_letter.as_ref().map(|color| format!("  dead letters go to {color}")));
        if info.omitted > 0 {
            lines.push(format!("  {} records were too large for an input", info.omitted));
        }
        lines.extend(info.last_gap.as_ref().map(|gap| format!("  {} gaps; the last: {gap}", info.gaps)));
        lines.extend(info.problem.as_ref().map(|why| format!("  PROBLEM: {why}")));
        lines
    }
}

impl Definition for SetLimits {
    const PLURAL: &'static str = "limits";
    type Info = Vec<Value>;

    fn request(&self) -> (&str, Value) {
        (&self.function, self.concurrency.iter().chain(&self.rate).cloned().collect())
    }

    fn items(listing: Value) -> serde_json::Result<Vec<(String, Vec<Value>)>> {
        Ok(serde_json::from_value::<BTreeMap<_, _>>(listing)?.into_iter().collect())
    }

    fn describe(function: &str, limits: &Vec<Value>) -> Vec<String> {
        let line = |limit: &Value| {
            let per = limit["per"].as_str().map(|per| format!(" per {per}")).unwrap_or_default();
            match limit["seconds"].as_f64() {
                Some(seconds) => format!("{function}  rate {} in {seconds} s{per}", limit["rate"]),
                None => format!("{function}  concurrency {}{per}", limit["concurrency"]),
            }
        };
        limits.iter().map(line).collect()
    }
}

fn describe_table(info: &TableInfo) -> String {
    let mut line = format!("{}  {}{}", info.table, if info.switching { "switching to " } else { "" }, word(info.mode));
    if info.auto {
        line += &format!("  auto: {} reads, {} writes, {} switches", info.reads, info.writes, info.switches);
    }
    if info.last_switch.is_some() {
        line += &format!(", the last at {}", time(info.last_switch, "UTC"));
    }
    line
}

/// Prints the worker's answer as it is with `--json`, and else the lines made from it.
fn print(admin: &Admin, answer: Value, lines: impl FnOnce(Value) -> serde_json::Result<Vec<String>>) -> Outcome<()> {
    if admin.json {
        return say_json(&answer);
    }
    lines(answer)?.iter().try_for_each(|line| say(line))
}

impl<S: Definition> Action<S> {
    async fn run(&self, admin: &Admin) -> Outcome<()> {
        let path = |name: &str| match name {
            "" => Err("the name is empty: give one"),
            name => Ok(format!("{}/{}", S::PLURAL, utf8_percent_encode(name, NON_ALPHANUMERIC))),
        };
        match self {
            Self::Set(arguments) => {
                let (name, body) = arguments.request();
                let answer = admin.ask(Method::PUT, &path(name)?, body).await?;
                print(admin, answer, |answer| Ok(S::describe(name, &serde_json::from_value(answer)?)))
            }
            Self::Ls => print(admin, admin.ask(Method::GET, S::PLURAL, Value::Null).await?, |listing| {
                Ok(S::items(listing)?.iter().flat_map(|(name, info)| S::describe(name, info)).collect())
            }),
            Self::Rm { name } => print(admin, admin.ask(Method::DELETE, &path(name)?, Value::Null).await?, |answer| {
                let nothing = || format!("nothing to remove: '{name}' is not among the {}", S::PLURAL);
                Ok(vec![if answer["removed"] == true { format!("removed {name}") } else { nothing() }])
            }),
        }
    }
}

impl Command {
    pub async fn run(&self, admin: &Admin) -> Outcome<()> {
        match self {
            Self::Schedule(action) => action.run(admin).await,
            Self::Consumer(action) => action.run(admin).await,
            Self::Limit(action) => action.run(admin).await,
            Self::Tables => print(admin, admin.ask(Method::GET, "tables", Value::Null).await?, |listing| {
                Ok(serde_json::from_value::<Vec<_>>(listing)?.iter().map(describe_table).collect())
            }),
        }
    }
}
