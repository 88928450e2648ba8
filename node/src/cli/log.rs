//! The log of a running process, on standard error.
//!
//! A fault may recur many times a second, for days. So one callsite logs the same warning once a minute, and no more than
//! [`MAX_LINES`] different ones; its next line says how many were suppressed. Levels below `warn` are not limited.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::{Format, Full, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::note;

/// How long the same line is suppressed.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// Different lines that one callsite may log in that time.
const MAX_LINES: usize = 20;

/// Starts the log.
pub(super) fn start() {
    let filter = filter(&std::env::var("FLEXLOG_LOG").unwrap_or_default()).unwrap_or_else(|why| {
        note(&why);
        EnvFilter::new("warn")
    });
    let format = RateLimited { format: Format::default().with_ansi(false).without_time(), callsites: Mutex::default() };
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .event_format(format)
        .init();
}

/// Warnings, and what was asked for: a level, or levels of parts of the program.
fn filter(asked: &str) -> Result<EnvFilter, String> {
    let asked = asked.replace(char::is_whitespace, "");
    let is_known = |part: &str| part.is_empty() || part.contains(['=', '_', ':', '[']) || part.parse::<Level>().is_ok();
    let refuse = |what: &str| {
        format!("FLEXLOG_LOG is '{asked}', and {what}: write error, warn, info, debug or trace. Going on with warn")
    };
    match asked.split(',').find(|part| !is_known(part) && !part.eq_ignore_ascii_case("off")) {
        Some(part) => Err(refuse(&format!("'{part}' is no level"))),
        None => EnvFilter::try_new(format!("warn,{asked}")).map_err(|error| refuse(&error.to_string())),
    }
}

/// The usual lines, but for those that repeat.
struct RateLimited {
    format: Format<Full, ()>,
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
        self.format.format_event(context, Writer::new(&mut text), event)?;
        let mut suppressed = 0;
        if *event.metadata().level() <= Level::WARN {
            let mut callsites = self.callsites.lock().unwrap_or_else(PoisonError::into_inner);
            let now = Instant::now();
            let callsite = callsites.entry(event.metadata().callsite()).or_insert_with(|| Callsite::new(now));
            let Some(before) = callsite.admit(now, &text) else { return Ok(()) };
            suppressed = before;
        }
        SystemTime.format_time(&mut out)?;
        match suppressed {
            0 => write!(out, " {text}"),
            _ => writeln!(out, " {} ({suppressed} more like this since the last one)", text.trim_end()),
        }
    }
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
