//! The log of a running process, on standard error, as text or JSON.
//!
//! A fault may recur many times a second, for days. So one callsite logs the same warning once a minute, and no more than
//! [`MAX_LINES`] different ones; its next line says how many were suppressed. Levels below `warn` are not limited.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use flexlog_server::telemetry::Exporter;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::note;

/// openraft logs each message that is lost as an error. What an operator should know of that, the voters log themselves.
const DEFAULT_FILTER: &str = "warn,openraft=off";
/// How long the same line is suppressed.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// Different lines that one callsite may log in that time.
const MAX_LINES: usize = 20;

/// What a process logs, and how.
#[derive(Args)]
pub(super) struct LogArgs {
    /// What to log on standard error: error, warn, info, debug or trace, or a list such as warn,flexlog_node=debug [default:
    /// FLEXLOG_LOG, else RUST_LOG, else warn].
    #[arg(long, value_name = "LEVEL", value_parser = levels)]
    log_level: Option<String>,
    /// How to log [default: FLEXLOG_LOG_FORMAT, else text].
    #[arg(long, value_name = "FORMAT", value_enum, ignore_case = true)]
    log_format: Option<LogFormat>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    /// A line for people.
    Text,
    /// One JSON object a line.
    Json,
}

impl LogArgs {
    /// Starts the log, and the export of spans if the environment asks for it. That lasts while the result lives.
    #[must_use]
    pub(super) fn start(&self) -> Option<Exporter> {
        let level = self.log_level.clone().map(|asked| ("--log-level", asked));
        let (name, asked) =
            level.or_else(|| variable("FLEXLOG_LOG")).or_else(|| variable("RUST_LOG")).unwrap_or_default();
        let filter = filter(&asked).unwrap_or_else(|why| {
            note(&format!("{name} is {why}. Going on with warn"));
            EnvFilter::new(DEFAULT_FILTER)
        });
        let format = self.log_format.or_else(|| {
            let (name, asked) = variable("FLEXLOG_LOG_FORMAT")?;
            let complain = |_: &String| note(&format!("{name} is '{asked}': write text or json. Going on with text"));
            LogFormat::from_str(asked.trim(), true).inspect_err(complain).ok()
        });
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .with_ansi(false)
            .event_format(RateLimited { is_json: format == Some(LogFormat::Json), callsites: Mutex::default() })
            .init();
        Exporter::start().unwrap_or_else(|why| {
            tracing::warn!("no spans are sent: {why}");
            None
        })
    }

    /// The options that have another process log in the same way.
    pub(super) fn words(&self) -> Vec<String> {
        let level = self.log_level.iter().map(|level| format!("--log-level={level}"));
        let format = self.log_format.and_then(|format| format.to_possible_value());
        level.chain(format.map(|format| format!("--log-format={}", format.get_name()))).collect()
    }
}

/// A line of the process `name`, among those of others. JSON stays JSON.
pub(super) fn line_of(name: &str, line: &str) -> String {
    match line.strip_prefix('{').filter(|rest| rest.starts_with("\"timestamp\"")) {
        Some(rest) => format!("{{\"source\":{},{rest}", serde_json::Value::from(name)),
        None => format!("{name}: {line}"),
    }
}

/// A variable of the environment that says something, and its value.
fn variable(name: &'static str) -> Option<(&'static str, String)> {
    Some((name, std::env::var(name).ok().filter(|value| !value.trim().is_empty())?))
}

fn levels(asked: &str) -> Result<String, String> {
    filter(asked).map(|_| asked.to_owned()).map_err(|why| format!("it is {why}"))
}

/// Warnings, and what was asked for: a level, or levels of parts of the program.
fn filter(asked: &str) -> Result<EnvFilter, String> {
    let asked = asked.replace(char::is_whitespace, "");
    let is_known = |part: &str| part.is_empty() || part.contains(['=', '_', ':', '[']) || part.parse::<Level>().is_ok();
    let refuse = |what: String| format!("'{asked}', and {what}: write error, warn, info, debug or trace");
    match asked.split(',').find(|part| !is_known(part) && !part.eq_ignore_ascii_case("off")) {
        Some(part) => Err(refuse(format!("'{part}' is no level"))),
        None => EnvFilter::try_new(format!("{DEFAULT_FILTER},{asked}")).map_err(|error| refuse(error.to_string())),
    }
}

/// The usual lines, but for those that repeat.
struct RateLimited {
    is_json: bool,
    callsites: Mutex<HashMap<Identifier, Callsite>>,
}

/// What one callsite has logged since `begun`.
struct Callsite {
    begun: Instant,
    logged: Vec<String>,
    suppressed: u64,
}

impl Callsite {
    /// Whether to log this now; if so, how many lines before it were suppressed.
    fn admit(&mut self, now: Instant, text: &str) -> Option<u64> {
        let mut suppressed = 0;
        if now.duration_since(self.begun) >= REPEAT_AFTER {
            suppressed = self.suppressed;
            *self = Self::new(now);
        }
        if self.logged.len() >= MAX_LINES || self.logged.iter().any(|logged| logged == text) {
            self.suppressed += 1;
            return None;
        }
        self.logged.push(text.to_owned());
        Some(suppressed)
    }

    fn new(begun: Instant) -> Self {
        Self { begun, logged: Vec::new(), suppressed: 0 }
    }
}

impl<S, N> FormatEvent<S, N> for RateLimited
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut text = String::new();
        // Without its time, so that a line can be told to be the same as another.
        let format = Format::default().with_ansi(false).without_time();
        if self.is_json {
            let format = format.json().flatten_event(true).with_current_span(false).with_span_list(false);
            format.format_event(context, Writer::new(&mut text), event)?;
        } else {
            format.format_event(context, Writer::new(&mut text), event)?;
        }
        let mut suppressed = 0;
        if *event.metadata().level() <= Level::WARN {
            let mut callsites = self.callsites.lock().unwrap_or_else(PoisonError::into_inner);
            let now = Instant::now();
            let callsite = callsites.entry(event.metadata().callsite()).or_insert_with(|| Callsite::new(now));
            let Some(before) = callsite.admit(now, &text) else { return Ok(()) };
            suppressed = before;
        }
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        writeln!(out, "{}", line(self.is_json, &time, text.trim_end(), suppressed))
    }
}

/// An event as one line: what a client or a file has put into it cannot pass for another, or speak to a terminal.
fn line(is_json: bool, time: &str, event: &str, suppressed: u64) -> String {
    if is_json {
        let suppressed = if suppressed > 0 { format!("\"suppressed\":{suppressed},") } else { String::new() };
        return format!("{{\"timestamp\":\"{time}\",{suppressed}{}", event.strip_prefix('{').unwrap_or(event));
    }
    let mut line = format!("{time} ");
    for char in event.chars() {
        if char.is_control() { line.extend(char.escape_default()) } else { line.push(char) }
    }
    if suppressed > 0 {
        line += &format!(" ({suppressed} more like this since the last one)");
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_taken_and_other_words_are_told() {
        for (asked, most) in
            [("", Level::WARN), (" ", Level::WARN), ("INFO ", Level::INFO), ("flexlog_node=debug", Level::DEBUG)]
        {
            assert_eq!(filter(asked).unwrap().max_level_hint(), Some(most.into()), "{asked}");
        }
        for asked in ["verbose", "info,loud", "flexlog_node=loud"] {
            let says = filter(asked).unwrap_err();
            assert!(says.contains(asked) && says.contains("write error, warn, info"), "{says}");
        }
    }

    #[test]
    fn an_event_is_one_line_and_json_stays_json() {
        assert_eq!(line(false, "T", "a\nb\x1b[2J é", 0), "T a\\nb\\u{1b}[2J é");
        assert_eq!(line_of("root", &line(false, "T", "a", 2)), "root: T a (2 more like this since the last one)");
        let json = line_of("root", &line(true, "T", r#"{"message":"a"}"#, 2));
        let expected = serde_json::json!({"source": "root", "timestamp": "T", "suppressed": 2, "message": "a"});
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap(), expected);
    }

    #[test]
    fn what_repeats_is_said_once_a_minute_and_counted() {
        let start = Instant::now();
        let mut callsite = Callsite::new(start);
        assert_eq!(callsite.admit(start, "a"), Some(0));
        assert_eq!((callsite.admit(start, "a"), callsite.admit(start + REPEAT_AFTER / 2, "a")), (None, None));
        assert_eq!(callsite.admit(start + REPEAT_AFTER / 2, "b"), Some(0));
        assert_eq!(callsite.admit(start + REPEAT_AFTER, "a"), Some(2));
        assert_eq!(callsite.admit(start + REPEAT_AFTER, "a"), None);
        let different = |n: usize| format!("{n}");
        let logged = (0..100).filter(|n| callsite.admit(start + REPEAT_AFTER, &different(*n)).is_some()).count();
        assert_eq!(logged, MAX_LINES - 1);
        assert_eq!(callsite.admit(start + 2 * REPEAT_AFTER, "a"), Some(100 - MAX_LINES as u64 + 2));
    }
}
