//! Logging to standard error, as text or JSON.
//!
//! A fault can recur many times a second, for days. So one call site logs the same warning or error once a minute, and
//! at most 20 different ones; its next line says how many were suppressed. Lower levels are not limited.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Every filter extends this one. openraft logs each lost message as an error; the voters themselves log the failures
/// that matter to an operator.
const BASE_FILTER: &str = "warn,openraft=off";
const LEVEL_ADVICE: &str = "write error, warn, info, debug or trace";
/// How long a repeated line is suppressed.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// The number of different warnings that one call site may log in that time. Different errors are all logged.
const MAX_LINES: usize = 20;

/// The logging options.
#[derive(Args)]
pub struct LogArgs {
    /// The log level: error, warn, info, debug or trace, or a list such as warn,flexlog_client=debug [default:
    /// FLEXLOG_LOG, else RUST_LOG, else warn].
    #[arg(long, global = true, value_name = "LEVEL", value_parser = parse_levels)]
    log_level: Option<String>,
    /// The format of the log on standard error [default: FLEXLOG_LOG_FORMAT, else text].
    #[arg(long, global = true, value_name = "FORMAT", value_enum, ignore_case = true)]
    log_format: Option<LogFormat>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    /// One readable line per event.
    Text,
    /// One JSON object per line.
    Json,
}

impl LogArgs {
    /// Installs the global subscriber. `default` is the filter to use if no option or variable gives one. An invalid
    /// variable does not stop the program: it is reported on standard error, after the name `program`.
    ///
    /// # Panics
    /// If a subscriber is already installed.
    #[expect(clippy::print_stderr, reason = "logging has not started, and the filter might hide the message")]
    pub fn init(&self, program: &str, default: &str) {
        let report = |problem: String| eprintln!("{program}: {problem}");
        let option = self.log_level.clone().map(|levels| ("--log-level", levels));
        let requested = option.or_else(|| variable("FLEXLOG_LOG")).or_else(|| variable("RUST_LOG"));
        let filter = choose_filter(requested, default, report);
        let format = self.format(report);
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .with_ansi(false)
            .event_format(RateLimited { is_json: format == Some(LogFormat::Json), callsites: Mutex::default() })
            .init();
    }

    fn format(&self, report: impl Fn(String)) -> Option<LogFormat> {
        self.log_format.or_else(|| {
            let (name, value) = variable("FLEXLOG_LOG_FORMAT")?;
            let invalid = |_: &String| report(format!("{name} is '{value}': write text or json. Using text"));
            LogFormat::from_str(value.trim(), true).inspect_err(invalid).ok()
        })
    }

    /// Whether each line of the log is JSON.
    #[must_use]
    pub fn is_json(&self) -> bool {
        self.format(drop) == Some(LogFormat::Json)
    }

    /// The arguments that make a child process log in the same way.
    #[must_use]
    pub fn to_arguments(&self) -> Vec<String> {
        let level = self.log_level.iter().map(|level| format!("--log-level={level}"));
        let format = self.log_format.and_then(|format| format.to_possible_value());
        level.chain(format.map(|format| format!("--log-format={}", format.get_name()))).collect()
    }
}

/// Labels a log line with the name of the child process that wrote it. A JSON line gets the field `source`.
#[must_use]
pub fn with_source(name: &str, line: &str) -> String {
    match line.strip_prefix('{').filter(|rest| rest.starts_with("\"timestamp\"")) {
        Some(rest) => format!("{{\"source\":{},{rest}", serde_json::Value::from(name)),
        None => format!("{name}: {line}"),
    }
}

/// The name and value of an environment variable, unless it is unset or blank.
fn variable(name: &'static str) -> Option<(&'static str, String)> {
    Some((name, std::env::var(name).ok().filter(|value| !value.trim().is_empty())?))
}

fn parse_levels(levels: &str) -> Result<String, String> {
    if let Some(word) = misspelled_level(levels) {
        return Err(format!("invalid level '{word}': {LEVEL_ADVICE}"));
    }
    parse_filter(levels).map(|_| levels.to_owned())
}

/// The first bare word that is not a level. A filter reads it as the name of a target, which is rarely intended.
fn misspelled_level(levels: &str) -> Option<&str> {
    let is_bare = |part: &&str| !part.is_empty() && !part.contains(['=', '_', ':', '[']);
    levels.split(',').map(str::trim).filter(is_bare).find(|word| word.parse::<LevelFilter>().is_err())
}

fn parse_filter(levels: &str) -> Result<EnvFilter, String> {
    let levels = levels.replace(char::is_whitespace, "");
    EnvFilter::try_new(format!("{BASE_FILTER},{levels}")).map_err(|error| format!("{error}: {LEVEL_ADVICE}"))
}

/// `requested` holds the name of the option or variable, and its value.
fn choose_filter(requested: Option<(&str, String)>, default: &str, mut report: impl FnMut(String)) -> EnvFilter {
    if let Some((name, levels)) = requested {
        match parse_filter(&levels) {
            Ok(filter) => {
                if let Some(word) = misspelled_level(&levels) {
                    report(format!("{name} is '{levels}': using '{word}' as a target. For a level, {LEVEL_ADVICE}"));
                }
                return filter;
            }
            Err(why) => report(format!("{name} is '{levels}': {why}. Using {default}")),
        }
    }
    EnvFilter::new(format!("{BASE_FILTER},{default}"))
}

/// Formats events, and suppresses repeated warnings and errors.
struct RateLimited {
    is_json: bool,
    callsites: Mutex<HashMap<Identifier, Callsite>>,
}

/// The lines that one call site has logged in the current window.
struct Callsite {
    window_start: Instant,
    logged: Vec<String>,
    suppressed: u64,
}

impl Callsite {
    fn new(window_start: Instant) -> Self {
        Self { window_start, logged: Vec::new(), suppressed: 0 }
    }

    /// Returns `None` to suppress the line, or else the number of suppressed lines to report with it.
    fn admit(&mut self, now: Instant, level: Level, text: &str) -> Option<u64> {
        let mut suppressed = 0;
        if now.duration_since(self.window_start) >= REPEAT_AFTER {
            suppressed = self.suppressed;
            *self = Self::new(now);
        }
        let is_full = self.logged.len() >= MAX_LINES;
        if (is_full && level != Level::ERROR) || self.logged.iter().any(|logged| logged == text) {
            self.suppressed += 1;
            return None;
        }
        if !is_full {
            self.logged.push(text.to_owned());
        }
        Some(suppressed)
    }
}

impl<S, N> FormatEvent<S, N> for RateLimited
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut text = String::new();
        // The timestamp is added later, so that repeated lines compare equal.
        let format = Format::default().with_ansi(false).without_time();
        if self.is_json {
            let format = format.json().flatten_event(true).with_current_span(false).with_span_list(false);
            format.format_event(context, Writer::new(&mut text), event)?;
        } else {
            format.format_event(context, Writer::new(&mut text), event)?;
        }
        let mut suppressed = 0;
        if *event.metadata().level() <= Level::WARN {
            let mut callsites = self.callsites.lock();
            let now = Instant::now();
            let callsite = callsites.entry(event.metadata().callsite()).or_insert_with(|| Callsite::new(now));
            let Some(before) = callsite.admit(now, *event.metadata().level(), &text) else { return Ok(()) };
            suppressed = before;
        }
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        writeln!(out, "{}", line(self.is_json, &time, text.trim_end(), suppressed))
    }
}

/// Renders an event as one line. Control characters are escaped, so that text from a client or a file cannot forge a
/// line or control a terminal.
fn line(is_json: bool, time: &str, event: &str, suppressed: u64) -> String {
    if is_json {
        let suppressed = if suppressed > 0 { format!("\"suppressed\":{suppressed},") } else { String::new() };
        let fields = crate::escape::json(event.strip_prefix('{').unwrap_or(event));
        return format!("{{\"timestamp\":\"{time}\",{suppressed}{fields}");
    }
    let mut line = format!("{time} ");
    for char in event.chars() {
        if crate::escape::is_control(char) { line.extend(char.escape_default()) } else { line.push(char) }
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
    fn the_option_accepts_levels_and_rejects_other_words() {
        for levels in ["", " ", "INFO ", "off", "warn, flexlog_node=debug"] {
            assert_eq!(parse_levels(levels).as_deref(), Ok(levels));
        }
        for levels in ["verbose", "info,loud", "flexlog_node=loud"] {
            assert!(parse_levels(levels).unwrap_err().contains(LEVEL_ADVICE), "{levels}");
        }
    }

    #[test]
    fn a_variable_replaces_the_default_unless_it_is_invalid() {
        for (levels, expected, is_reported) in [
            (None, "flexlog_cache=info,openraft=off,warn", false),
            (Some("error"), "openraft=off,error", false),
            (Some("flexlog_node = debug"), "flexlog_node=debug,openraft=off,warn", false),
            (Some("functions"), "functions=trace,openraft=off,warn", true),
            (Some("flexlog_node=loud"), "flexlog_cache=info,openraft=off,warn", true),
        ] {
            let mut reports = Vec::new();
            let requested = levels.map(|levels| ("RUST_LOG", levels.to_owned()));
            let filter = choose_filter(requested, "flexlog_cache=info", |problem| reports.push(problem));
            assert_eq!(filter.to_string(), expected);
            assert_eq!(reports.iter().any(|report| report.starts_with("RUST_LOG is '")), is_reported, "{reports:?}");
        }
    }

    #[test]
    fn an_event_is_one_line_and_json_stays_json() {
        assert_eq!(line(false, "T", "a\nb\x1b[2J é\u{202e}", 0), "T a\\nb\\u{1b}[2J é\\u{202e}");
        assert_eq!(with_source("root", &line(false, "T", "a", 2)), "root: T a (2 more like this since the last one)");
        let json = with_source("root", &line(true, "T", r#"{"message":"a"}"#, 2));
        let expected = serde_json::json!({"source": "root", "timestamp": "T", "suppressed": 2, "message": "a"});
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap(), expected);
    }

    #[test]
    fn a_repeated_line_is_logged_once_a_minute_and_counted() {
        let start = Instant::now();
        let mut callsite = Callsite::new(start);
        assert_eq!(callsite.admit(start, Level::WARN, "a"), Some(0));
        assert_eq!(
            (callsite.admit(start, Level::WARN, "a"), callsite.admit(start + REPEAT_AFTER / 2, Level::WARN, "a")),
            (None, None)
        );
        assert_eq!(callsite.admit(start + REPEAT_AFTER / 2, Level::WARN, "b"), Some(0));
        assert_eq!(callsite.admit(start + REPEAT_AFTER, Level::WARN, "a"), Some(2));
        assert_eq!(callsite.admit(start + REPEAT_AFTER, Level::WARN, "a"), None);
        let different = |n: usize| format!("{n}");
        let logged =
            (0..100).filter(|n| callsite.admit(start + REPEAT_AFTER, Level::WARN, &different(*n)).is_some()).count();
        assert_eq!(logged, MAX_LINES - 1);
        assert_eq!(callsite.admit(start + 2 * REPEAT_AFTER, Level::WARN, "a"), Some(100 - MAX_LINES as u64 + 2));
    }

    #[test]
    fn different_errors_are_all_logged() {
        let now = Instant::now();
        let mut callsite = Callsite::new(now);
        assert!((0..100).all(|call| callsite.admit(now, Level::ERROR, &format!("call {call} is stuck")).is_some()));
        assert_eq!(callsite.admit(now, Level::ERROR, "call 0 is stuck"), None);
        assert_eq!(callsite.logged.len(), MAX_LINES);
    }
}
