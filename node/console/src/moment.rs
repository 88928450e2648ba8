//! Parses times on the command line (an age, a date, or seconds since 1970), and formats records' times.

use std::time::{Duration, SystemTime};

use flexlog_text::amount;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use super::count;

/// No log predates 2000, so a smaller number is not a Unix time.
const YEAR_2000: i64 = 946_684_800;
/// The tolerated clock skew between machines.
const SLACK: Duration = Duration::from_secs(300);

/// A moment, and how it was read where that depends on this machine's time zone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Moment {
    /// The moment.
    pub time: SystemTime,
    /// The interpretation to report, if it depended on the time zone.
    pub read_as: Option<String>,
}

/// Reads a moment in the past.
pub fn past(text: &str) -> Result<Moment, String> {
    past_as_of(text, Timestamp::now(), &TimeZone::system())
}

fn past_as_of(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Moment, String> {
    let trimmed = text.trim();
    let at = |time| Moment { time: system(time), read_as: None };
    let latest = now.saturating_add(SLACK).unwrap_or(now);
    if let Some(seconds) = seconds(trimmed) {
        return match Timestamp::from_second(seconds) {
            // From the beginning on.
            Ok(time) if seconds == 0 || (time.as_second() >= YEAR_2000 && time <= latest) => {
                let fraction = trimmed.find('.').and_then(|dot| trimmed[dot..].parse().ok()).unwrap_or(0.0);
                Ok(Moment { time: system(time) + Duration::from_secs_f64(fraction), read_as: None })
            }
            time => Err(not_seconds(trimmed, seconds, time.ok(), latest)),
        };
    }
    // Other programs write it as `-10m`.
    let ago = trimmed.strip_suffix("ago").or_else(|| trimmed.strip_prefix('-')).unwrap_or(trimmed);
    let found = match (amount::seconds(ago), date(trimmed, zone)) {
        (Ok(ago), _) => {
            let ago = now.checked_sub(Duration::from_secs(ago.get()));
            at(ago.map_err(|_| format!("'{text}' is too long ago: write a shorter duration, such as 7d"))?)
        }
        (Err(_), Some(found)) => found,
        // Report an ambiguous duration such as `6M`. Text with date separators is not a duration.
        (Err(why), None) if trimmed.starts_with(|c: char| c.is_ascii_digit()) && !trimmed.contains(['-', ':', '/']) => {
            return Err(format!("{why}; or write a date, such as 2026-01-31T12:00:00Z"));
        }
        (Err(_), None) => {
            return Err(format!(
                "'{text}' is not a time: write an age (90s, 15m, 12h, 7d), a date (2026-01-31, 2026-01-31 12:00, \
                 2026-01-31T12:00:00Z) or seconds since 1970"
            ));
        }
    };
    if found.time > system(latest) {
        let now = now.to_zoned_datetime(zone.clone());
        return Err(format!("'{text}' is in the future (it is now {}): write a time in the past", shown(&now)));
    }
    Ok(found)
}

/// Parses whole seconds, ignoring any fraction.
fn seconds(text: &str) -> Option<i64> {
    let (whole, part) = text.split_once('.').unwrap_or((text, ""));
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    (whole.len() >= if part.is_empty() { 1 } else { 9 } && digits(whole) && digits(part))
        .then(|| whole.parse().unwrap_or(i64::MAX))
}

/// Explains why a number is not a plausible Unix time, and suggests a correction.
fn not_seconds(text: &str, seconds: i64, read: Option<Timestamp>, latest: Timestamp) -> String {
    let fits = |seconds: &i64| (YEAR_2000..=latest.as_second()).contains(seconds);
    let day = (text.len() == 8).then(|| text.parse::<jiff::civil::Date>().ok()).flatten();
    let finer = [("milliseconds", 1_000), ("microseconds", 1_000_000), ("nanoseconds", 1_000_000_000)];
    let finer = finer.into_iter().map(|(name, each)| (name, seconds / each)).find(|(_, seconds)| fits(seconds));
    let meant = match (day, finer) {
        (Some(day), _) => format!("if you mean a date, write {day}"),
        (None, Some((name, seconds))) => format!("if those are {name}, write {seconds}"),
        (None, None) => "write an age such as 15m, or a date such as 2026-01-31T12:00:00Z".to_owned(),
    };
    let read = read.map_or_else(
        || "far in the future".to_owned(),
        |read| {
            let is = if read > latest { ", in the future" } else { "" };
            format!("{}{is}", read.strftime("%Y-%m-%d"))
        },
    );
    format!("'{text}' is read as seconds since 1970, and that is {read}: {meant}")
}

/// A date with a time or without, with an offset or in `zone`.
fn date(text: &str, zone: &TimeZone) -> Option<Moment> {
    // `date` and many programs put a space before the offset.
    let (before, offset) = text.rsplit_once(' ').unwrap_or((text, ""));
    let offset = match offset {
        "UTC" | "GMT" | "Z" | "z" => "Z",
        offset if offset.starts_with(['+', '-']) => offset,
        _ => "",
    };
    let joined = if offset.is_empty() { text.to_owned() } else { format!("{}{offset}", before.trim_end()) };
    let with_offset = joined
        .parse::<Timestamp>()
        .or_else(|_| joined.parse::<ZonedDateTime>().map(|zoned| zoned.timestamp()))
        .or_else(|_| jiff::fmt::rfc2822::parse(text).map(|zoned| zoned.timestamp()));
    if let Ok(time) = with_offset {
        return Some(Moment { time: system(time), read_as: None });
    }
    let local = joined.parse::<DateTime>().ok()?.to_zoned_datetime(zone.clone()).ok()?;
    Some(Moment { time: system(local.timestamp()), read_as: Some(shown(&local)) })
}

/// In whole seconds, and no earlier than 1970.
fn system(time: Timestamp) -> SystemTime {
    SystemTime::try_from(time).map_or(SystemTime::UNIX_EPOCH, |time| time.max(SystemTime::UNIX_EPOCH))
}

fn shown(time: &ZonedDateTime) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S %:z").to_string()
}

/// A record's time for programs: RFC 3339 in UTC, to the nanosecond. All have one length, so they sort as text.
pub fn exact(time: SystemTime) -> String {
    format!("{:.9}", timestamp(time))
}

/// As [`exact`], to the millisecond.
pub fn short(time: SystemTime) -> String {
    format!("{:.3}", timestamp(time))
}

fn timestamp(time: SystemTime) -> Timestamp {
    // The years of a record's time are among those of a timestamp.
    Timestamp::try_from(time).unwrap_or(Timestamp::MAX)
}

/// How long before `now` it was, roughly. A writer's clock may be ahead.
pub fn relative(time: SystemTime, now: SystemTime) -> String {
    let (span, side) = now.duration_since(time).map_or_else(|ahead| (ahead.duration(), "ahead"), |ago| (ago, "ago"));
    let units = [("day", 86_400), ("hour", 3_600), ("minute", 60)];
    let (unit, each) = units.into_iter().find(|(_, each)| span.as_secs() >= 2 * each).unwrap_or(("second", 1));
    format!("{} {side}", count(span.as_secs() / each, unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Moment, String> {
        // 2026-01-31 12:00:00 UTC, an hour later in Berlin.
        let zone = TimeZone::fixed(jiff::tz::offset(1));
        past_as_of(text, Timestamp::from_second(1_769_860_800).unwrap(), &zone)
    }

    #[test]
    fn times_are_read() {
        for (text, secs) in [
            ("10m", 1_769_860_200),
            ("10 min", 1_769_860_200),
            ("10 minutes ago", 1_769_860_200),
            ("-10m", 1_769_860_200),
            ("1y", 1_738_324_800),
            ("2026-01-31T11:00:00Z", 1_769_857_200),
            ("2026-01-31T11:00:00.5Z", 1_769_857_200),
            ("2026-01-31T12:00:00+01:00", 1_769_857_200),
            ("2026-01-31T12:00:00+0100", 1_769_857_200),
            ("2026-01-31 12:00:00 +0100", 1_769_857_200),
            ("2026-01-31 11:00 UTC", 1_769_857_200),
            ("2026-01-31T12:00:00[Europe/Berlin]", 1_769_857_200),
            ("Sat, 31 Jan 2026 12:00:00 +0100", 1_769_857_200),
            ("1769857200", 1_769_857_200),
            ("1769857200.123456", 1_769_857_200),
            ("0", 0),
            ("1970-01-01T00:00:00Z", 0),
        ] {
            let found = read(text).unwrap();
            let seconds = found.time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
            assert_eq!((seconds, found.read_as), (secs, None), "{text}");
        }
    }

    #[test]
    fn times_without_an_offset_are_those_of_this_machine_and_said_back() {
        for (text, secs, said) in [
            ("2026-01-31", 1_769_814_000, "2026-01-31 00:00:00 +01:00"),
            ("2026-01-31 12:00", 1_769_857_200, "2026-01-31 12:00:00 +01:00"),
            ("2026-01-31T12:00:30", 1_769_857_230, "2026-01-31 12:00:30 +01:00"),
        ] {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(secs);
            assert_eq!(read(text), Ok(Moment { time, read_as: Some(said.to_owned()) }), "{text}");
        }
    }

    #[test]
    fn what_was_meant_otherwise_is_refused_with_how_it_was_read() {
        for (text, words) in [
            ("1769857200000", &["seconds since 1970", "in the future", "milliseconds, write 1769857200"][..]),
            ("1769857200000000", &["in the future", "microseconds, write 1769857200"]),
            ("20260131", &["1970-08-23", "write 2026-01-31"]),
            ("1769957200", &["2026-02-01, in the future"]),
            ("7", &["1970-01-01", "15m"]),
            ("99999999999999999999999", &["in the future"]),
            ("2026-02-01", &["'2026-02-01' is in the future (it is now 2026-01-31 13:00:00 +01:00)"]),
            ("6M", &["6mo for months", "6min for minutes"]),
            ("", &["''", "15m"]),
            ("yesterday", &["'yesterday' is not a time", "15m"]),
            ("-5", &["'-5'", "15m"]),
            ("31/01/2026", &["'31/01/2026'", "2026-01-31"]),
            ("31.01.2026", &["2026-01-31"]),
            ("2026-13-01", &["'2026-13-01'", "15m"]),
            ("18446744073709551615w", &["'18446744073709551615w'", "15m"]),
            ("1.5", &["'1.5'", "15m"]),
        ] {
            let says = read(text).unwrap_err();
            assert!(words.iter().all(|word| says.contains(word)), "{text}: {says}");
        }
    }

    #[test]
    fn a_fraction_of_a_second_is_kept() {
        for text in ["2026-01-31T11:00:00.25Z", "1769857200.25"] {
            assert_eq!(past(text).unwrap().time, SystemTime::UNIX_EPOCH + Duration::from_millis(1_769_857_200_250));
        }
    }
}
