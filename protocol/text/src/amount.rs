//! Parses human-readable sizes and durations: `64MiB`, `1.5 GB`, `90s`, `10 min`, `6 months`.
//!
//! The command line and the topology file use the same parsers. The decimal mark is a point. An ambiguous value is
//! refused: `6M` could be six months or six minutes.

use std::num::NonZeroU64;
use std::time::Duration;

use bytesize::{ParseOptions, UnitSystem};
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;

/// A memory size below this is useless, so a smaller number without a unit was not meant as bytes.
const MIN_MEMORY_BYTES: u64 = 64 << 10;

/// Parses a size in bytes: a number with an optional unit.
///
/// # Errors
/// A message that names the problem and the expected form.
pub fn bytes(text: &str) -> Result<u64, String> {
    let size = if text.contains(char::is_alphabetic) {
        refuse_thousands(text)?;
        let size = ParseOptions::default().short_units(UnitSystem::Iec).parse(&text.replace(char::is_whitespace, " "));
        // The parser saturates.
        size.ok().map(|size| size.as_u64()).filter(|size| *size < u64::MAX)
    } else {
        count(text).ok()
    };
    size.ok_or_else(|| {
        format!(
            "'{text}' is not a size: write a number and a unit, such as 500B, 64KiB, 1.5GiB, 10GiB or 2TiB (kB, MB, \
             GB and TB are powers of 1000)"
        )
    })
}

/// Refuses a number such as `1.500`, which is 1500 in much of the world.
fn refuse_thousands(text: &str) -> Result<(), String> {
    let numbers = text.split(|c: char| !c.is_ascii_digit() && c != '.');
    let mut fractions = numbers.filter_map(|number| number.split_once('.'));
    if fractions.any(|(whole, part)| (1..=3).contains(&whole.len()) && whole != "0" && part.len() == 3) {
        return Err(format!(
            "'{text}' can be read in two ways: write it without a point, if need be in a smaller unit"
        ));
    }
    Ok(())
}

/// Parses a memory size like [`bytes()`], and the words of [`is_none`] as zero. A small number without a unit is
/// refused, since it was probably not meant as bytes.
///
/// # Errors
/// A message that names the problem, as for [`bytes()`].
pub fn memory(text: &str) -> Result<u64, String> {
    let bytes = if is_none(text) { 0 } else { bytes(text)? };
    if (1..MIN_MEMORY_BYTES).contains(&bytes) && text.trim().ends_with(|c: char| c.is_ascii_digit()) {
        return Err(format!("{bytes} without a unit is {bytes} bytes: write {bytes}MiB, or {bytes}B if that is meant"));
    }
    Ok(bytes)
}

/// Parses a duration: numbers with units from the largest down, such as `500ms`, `10 min`, `1h30m`, `6mo` or `1y`. A
/// month has 30 days, and a year 365. Only hours and smaller units may have a fraction.
///
/// # Errors
/// A message that names the problem and the expected form.
pub fn duration(text: &str) -> Result<Duration, String> {
    refuse_thousands(text)?;
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        let (months, minutes) = (text.replace('M', "mo"), text.replace('M', "min"));
        return Err(format!(
            "'{text}' can be read in two ways: write {months} for months of 30 days, or {minutes} for minutes"
        ));
    }
    // The parser would also take a decimal comma, a sign, and 12:00:00 for twelve hours.
    if text.contains([',', '+', '-', ':']) {
        return Err(invalid_duration(text));
    }
    let lowercase = text.trim().to_lowercase().replace(char::is_whitespace, " ");
    let duration = SpanParser::new().parse_span(lowercase).and_then(|span| {
        let days = 365 * i64::from(span.get_years()) + 30 * i64::from(span.get_months()) + i64::from(span.get_days());
        span.years(0).months(0).try_days(days)?.to_duration(SpanRelativeTo::days_are_24_hours())?.try_into()
    });
    duration.map_err(|_| invalid_duration(text))
}

/// Parses a [`duration`] of whole seconds, and at least one.
///
/// # Errors
/// A message that names the problem and the expected form.
pub fn seconds(text: &str) -> Result<NonZeroU64, String> {
    let duration = duration(text)?;
    match NonZeroU64::new(duration.as_secs()) {
        Some(seconds) if duration.subsec_nanos() == 0 => Ok(seconds),
        _ => Err(format!("invalid duration '{text}': expected whole seconds, at least 1s, such as 90s, 15m or 7d")),
    }
}

fn invalid_duration(text: &str) -> String {
    format!("invalid duration '{text}': expected a whole number and a unit, such as 90s, 15m, 1h30m, 7d, 2w, 6mo or 1y")
}

/// Returns whether `text` is `none`, `off`, `no`, `false`, `null` or `disabled`, ignoring case.
#[must_use]
pub fn is_none(text: &str) -> bool {
    ["none", "off", "no", "false", "null", "disabled"].contains(&text.trim().to_lowercase().as_str())
}

/// Parses a boolean. `0` and the words of [`is_none`] are false; `yes`, `on`, `true`, `enabled` and `1` are true.
#[must_use]
pub fn flag(text: &str) -> Option<bool> {
    match text.trim().to_lowercase().as_str() {
        "yes" | "on" | "true" | "enabled" | "1" => Some(true),
        other => (other == "0" || is_none(other)).then_some(false),
    }
}

/// Parses a whole number, with or without separators: `1000`, `1_000`, `1 000` or `1,000`.
///
/// # Errors
/// A message that names the problem.
pub fn count(text: &str) -> Result<u64, String> {
    let groups: Vec<&str> = text.trim().split(|c: char| c == ',' || c == '_' || c.is_whitespace()).collect();
    let is_grouped = |first: &str, rest: &[&str]| (1..=3).contains(&first.len()) && rest.iter().all(|it| it.len() == 3);
    match groups.concat().parse() {
        Ok(count) if !text.contains('+') && (groups.len() == 1 || is_grouped(groups[0], &groups[1..])) => Ok(count),
        _ => Err(format!("invalid number '{text}': expected a whole number, such as 10")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_size_spellings_are_parsed() {
        for (text, bytes_of) in [
            ("1B", 1),
            ("64KiB", 65_536),
            ("64kib", 65_536),
            ("3MB", 3_000_000),
            ("2TiB", 2 << 40),
            ("1G", 1 << 30),
            ("1 GiB", 1 << 30),
            ("1\u{a0}GiB ", 1 << 30),
            ("1.5GiB", 3 << 29),
            ("0.125 KiB", 128),
            ("1,048,576", 1 << 20),
            ("1 048 576", 1 << 20),
            ("1_000", 1000),
            ("1024.5 KiB", 1_049_088),
            ("10 kB", 10_000),
            ("1073741824", 1 << 30),
            ("0", 0),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(bytes(text), Ok(bytes_of), "{text}");
        }
        for text in
            ["", "GiB", "-1B", "+1B", "1h", "1 GiB 5", "18446744073709551615KiB", "1__0", "1_00", "1.2.3", "ten", "1e9"]
        {
            let says = bytes(text).unwrap_err();
            assert!(says.contains(&format!("'{text}'")) && says.contains("10GiB"), "{says}");
        }
        for text in ["1,500 GB", "1,5 GiB", "1.5", "1.500", "1 500 GB"] {
            assert!(bytes(text).unwrap_err().contains("is not a size"), "{text}");
        }
        assert!(bytes("1.500 GB").unwrap_err().contains("two ways"));
    }

    #[test]
    fn small_memory_size_without_a_unit_is_refused() {
        assert_eq!((memory("0"), memory("off"), memory("64B"), memory("64 MiB")), (Ok(0), Ok(0), Ok(64), Ok(64 << 20)));
        assert_eq!(memory("65536"), Ok(65_536));
        let says = memory("64").unwrap_err();
        assert!(says.contains("write 64MiB, or 64B"), "{says}");
    }

    #[test]
    fn common_duration_spellings_are_parsed() {
        for (text, of) in [
            ("1s", 1),
            ("90s", 90),
            ("15m", 900),
            ("10 min", 600),
            ("10 Minutes", 600),
            ("12H", 43_200),
            ("1.5h", 5_400),
            ("1h30m", 5_400),
            ("1 day 12 hours", 129_600),
            ("7d", 604_800),
            ("2w", 1_209_600),
            ("6mo", 15_552_000),
            ("6 months", 15_552_000),
            ("1y", 31_536_000),
            ("1 year", 31_536_000),
            ("1y 1mo 1w 1d", 403 * 86_400),
        ] {
            assert_eq!(seconds(text), Ok(NonZeroU64::new(of).unwrap()), "{text}");
        }
        for text in ["", "7", "d", "0s", "-1s", "+1s", "1GiB", "5ms", "1h 30", "18446744073709551615w", "None", "7 x"] {
            let says = seconds(text).unwrap_err();
            assert!(says.contains(&format!("'{text}'")) && says.contains("7d"), "{says}");
        }
        for text in ["1,500h", "1.500h", "1,5h", "1.5s", "1.5d", "12:00:00", "1h ago", "19998y 239976mo", "PT1H"] {
            assert!(seconds(text).unwrap_err().contains(&format!("'{text}'")), "{text}");
        }
        assert_eq!(
            [duration("500ms"), duration("0.5s")],
            [Ok(Duration::from_millis(500)), Ok(Duration::from_millis(500))]
        );
        assert!(seconds("6 M").unwrap_err().contains("two ways"));
        for text in ["6M", "1y6M"] {
            let says = seconds(text).unwrap_err();
            assert!(says.contains("6mo for months") && says.contains("6min for minutes"), "{says}");
        }
    }

    #[test]
    fn common_count_spellings_are_parsed() {
        for (text, of) in
            [("0", 0), (" 10", 10), ("1000", 1000), ("1,000", 1000), ("1_000", 1000), ("12 345 678", 12_345_678)]
        {
            assert_eq!(count(text), Ok(of), "{text}");
        }
        for text in ["", "ten", "-1", "1.5", "1,5", "10 k", "1.000", "18446744073709551616"] {
            let says = count(text).unwrap_err();
            assert!(says.contains(&format!("'{text}'")) && says.contains("expected a whole number"), "{says}");
        }
    }

    #[test]
    fn boolean_words_are_parsed() {
        assert_eq!(
            (flag("On"), flag("off"), flag("none"), flag("beside")),
            (Some(true), Some(false), Some(false), None)
        );
        assert_eq!((flag(" 0 "), flag("1"), flag("Disabled")), (Some(false), Some(true), Some(false)));
        assert!(["none", "None", "off", "no", "FALSE", " null "].into_iter().all(is_none));
        assert!(!["", "0", "beside", "on"].into_iter().any(is_none));
    }
}
