//! The page of consumers and schedules.

use axum::response::Response;

use super::Visit;
use super::html::{self, badge, count, link_to_calls, text};
use crate::shell::http::Refusal;
use crate::{ConsumerInfo, Functions, Holdup, ScheduleInfo, format_span};

const TITLE: &str = "Consumers and schedules";

pub(super) async fn page(visit: Visit) -> Response {
    visit.respond(TITLE, content(&visit.functions).await)
}

async fn content(functions: &Functions) -> Result<String, Refusal> {
    let (consumers, schedules) = futures::try_join!(functions.consumers(), functions.schedules())?;
    let consumers = html::table(
        &["State", "Consumer", "Function", "Lag", "In flight", "Details"],
        consumers.iter().map(consumer_row),
        "There is no consumer. <code>flexlog-functions consumer set</code> defines one.",
    );
    let schedules = html::table(
        &["State", "Schedule", "Function", "Next tick", "In flight", "Details"],
        schedules.iter().map(schedule_row),
        "There is no schedule. <code>flexlog-functions schedule set</code> defines one.",
    );
    Ok(format!("<h1>Consumers</h1>\n{}<h2>Schedules</h2>\n{}", html::card(&consumers), html::card(&schedules)))
}

fn function_link(function: &str) -> String {
    link_to_calls(&[("function", function)], &text(function))
}

fn stuck_link(function: &str, stuck: usize) -> String {
    if stuck == 0 {
        return String::new();
    }
    let link = link_to_calls(&[("state", "stuck"), ("function", function)], &format!("{} stuck", count(stuck)));
    format!("<small>{link}</small>")
}

/// The class and the name of a trigger's state.
fn state(problem: Option<&String>, stuck: usize, is_held_up: bool) -> (&'static str, &'static str) {
    match problem {
        Some(_) => ("failed", "problem"),
        None if is_held_up => ("blocked", "held up"),
        None if stuck > 0 => ("stuck", "stuck calls"),
        None => ("done", "active"),
    }
}

fn holdup(Holdup { key, calls, id, waits_for, since }: &Holdup) -> String {
    let calls = count(calls);
    let (subject, role) = match key {
        Some(key) => {
            let link = link_to_calls(&[("key", key)], &format!("<b>{}</b>", text(key)));
            (format!("Key '{link}' has {calls} of the calls in flight."), "Its holder")
        }
        None => (format!("It has its limit of {calls} calls in flight."), "The oldest"),
    };
    let (link, waits_for, since) = (html::link(*id), html::with_link(waits_for), html::time(*since));
    format!("<div>{subject}<br>{role}, {link}, waits for {waits_for}; that began {since}.</div>")
}

fn consumer_row(info: &ConsumerInfo) -> String {
    let consumer = &info.consumer;
    let (class, state) = state(info.problem.as_ref(), info.stuck, info.held_by.is_some());
    let source = match (&consumer.topic, &consumer.tag) {
        (Some(topic), _) => format!("topic {}", text(topic)),
        (None, Some(tag)) => format!("color {}, tag {}", text(&consumer.color), text(tag)),
        (None, None) => format!("color {}", text(&consumer.color)),
    };
    let lag = match info.lag_records {
        Some(1) => "1 record".to_owned(),
        Some(records) => format!("{} records", count(records)),
        None => "unknown".to_owned(),
    };
    let age = info.lag_seconds.filter(|seconds| *seconds > 0.0);
    let age = age.map(|seconds| format!("<small>{} behind</small>", format_span(0, (seconds * 1000.0) as u64)));

    let mut details: Vec<_> = info.problem.as_deref().map(html::error).into_iter().collect();
    details.extend(info.held_by.as_ref().map(holdup));
    details.push(format!("<small>{} records in {} calls so far.</small>", count(info.records), count(info.calls)));
    details.extend(consumer.dead_letter.as_ref().map(|to| format!("<small>Dead letters go to {}.</small>", text(to))));
    details.extend(info.last_gap.as_ref().map(|gap| format!("<small>Gap {}: {}.</small>", info.gaps, text(gap))));
    format!(
        "<tr class={class}><td class=short>{}<td><b>{}</b><small>{source}</small><td>{}<td class=short>{lag}{}\
         <td class=short>{} of {}{}<td class=wide>{}\n",
        badge(class, state),
        text(&info.name),
        function_link(&consumer.function),
        age.unwrap_or_default(),
        count(info.in_flight),
        count(consumer.max_in_flight),
        stuck_link(&consumer.function, info.stuck),
        details.concat(),
    )
}

fn schedule_row(info: &ScheduleInfo) -> String {
    let schedule = &info.schedule;
    let (class, state) = state(info.problem.as_ref(), info.stuck, false);
    let last = info.last_tick.map(|tick| format!(", the last {}", html::time(tick))).unwrap_or_default();
    format!(
        "<tr class={class}><td class=short>{}<td><b>{}</b><small><code>{}</code> {}</small><td>{}<td class=short>{}\
         <td class=short>{}{}<td class=wide>{}<small>{} calls so far{last}; {} ticks skipped.</small>\n",
        badge(class, state),
        text(&info.name),
        text(&schedule.cron),
        text(&schedule.zone),
        function_link(&schedule.function),
        info.next_tick.map_or_else(|| "none".to_owned(), html::time),
        count(info.in_flight),
        stuck_link(&schedule.function, info.stuck),
        info.problem.as_deref().map(html::error).unwrap_or_default(),
        count(info.calls),
        count(info.skipped),
    )
}
