//! Parses human-readable sizes and durations: `64MiB`, `1.5 GB`, `90s`, `10 min`, `6 months`.
//!
//! The command line and the topology file use the same parsers. An ambiguous value is rejected with both readings: `6M`
//! could be six months or six minutes.

use std::num::NonZeroU64;

/// Size units with their bytes, largest first.
pub const SIZES: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1_000),
    ("B", 1),
];
/// Alternative lowercase spellings of size units. A single letter is a power of 1024, as in most tools.
const SIZE_SPELLINGS: [(&[&str], u64); 9] = [
    (&["t", "ti", "tebibyte"], 1 << 40),
    (&["terabyte"], 1_000_000_000_000),
    (&["g", "gi", "gibibyte"], 1 << 30),
    (&["gigabyte"], 1_000_000_000),
    (&["m", "mi", "mebibyte"], 1 << 20),
    (&["megabyte"], 1_000_000),
    (&["k", "ki", "kibibyte"], 1 << 10),
    (&["kilobyte"], 1_000),
    (&["byte"], 1),
];

const DAY: u64 = 86_400;
/// Time units with their seconds, largest first. The first spelling is the one that is printed.
const SPANS: [(&[&str], u64); 7] = [
    (&["y", "yr", "year"], 365 * DAY),
    (&["mo", "month"], 30 * DAY),
    (&["w", "wk", "week"], 7 * DAY),
    (&["d", "day"], DAY),
    (&["h", "hr", "hour"], 3_600),
    (&["m", "min", "minute"], 60),
    (&["s", "sec", "second"], 1),
];

/// A memory size below this is useless, so a smaller number without a unit was not meant as bytes.
const MIN_MEMORY_BYTES: u64 = 64 << 10;

/// Parses a size in bytes: a number with an optional unit.
///
/// # Errors
/// A message that names the problem and the expected form.
pub fn bytes(text: &str) -> Result<u64, String> {
    let invalid = || {
        format!(
            "'{text}' is not a size: write a number and a unit, such as 500B, 64KiB, 10MiB, 10GiB or 2TiB (kB, MB, GB and TB \
             are powers of 1000)"
        )
    };
    let (number, rest) = Number::read(text).map_err(|why| why.unwrap_or_else(invalid))?;
    let unit = rest.trim_end().to_lowercase();
    let spelled = |(names, each): &(&[&str], u64)| names.contains(&singular(&unit)).then_some(*each);
    let each = match SIZES.iter().find(|(name, _)| name.eq_ignore_ascii_case(&unit)) {
        Some((_, each)) => *each,
        None if unit.is_empty() && number.places == 0 => 1,
        None => SIZE_SPELLINGS.iter().find_map(spelled).ok_or_else(invalid)?,
    };
    number.times(each).ok_or_else(invalid)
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

/// Parses a duration in seconds: numbers with units, such as `90s`, `10 min`, `1h30m`, `6mo` or `1y`. A month has 30
/// days, and a year 365.
///
/// # Errors
/// A message that names the problem and the expected form.
pub fn seconds(text: &str) -> Result<NonZeroU64, String> {
    let invalid =
        || format!("invalid duration '{text}': expected a number and a unit, such as 90s, 15m, 12h, 7d, 2w, 6mo or 1y");
    let mut rest = text.trim();
    let mut whole = Some(0_u64);
    while !rest.is_empty() {
        let (number, behind) = Number::read(rest).map_err(|why| why.unwrap_or_else(invalid))?;
        let letters = behind.find(|c: char| !c.is_alphabetic()).unwrap_or(behind.len());
        let (unit, more) = behind.split_at(letters);
        if unit == "M" {
            let number = rest[..rest.len() - behind.len()].trim_end();
            return Err(format!(
                "'{text}' can be read in two ways: write {number}mo for months of 30 days, or {number}min for minutes"
            ));
        }
        let unit = unit.to_lowercase();
        let each = SPANS.iter().find(|(names, _)| names.contains(&unit.as_str()) || names.contains(&singular(&unit)));
        let (_, each) = each.ok_or_else(invalid)?;
        whole = whole.zip(number.times(*each)).and_then(|(whole, part)| whole.checked_add(part));
        rest = more.trim_start();
    }
    whole.and_then(NonZeroU64::new).ok_or_else(invalid)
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

/// Removes a unit's plural `s`. Single letters are unchanged.
fn singular(unit: &str) -> &str {
    unit.strip_suffix('s').filter(|one| one.len() > 1).unwrap_or(unit)
}

/// Parses a whole number, with or without separators: `1000`, `1_000`, `1 000` or `1,000`.
///
/// # Errors
/// A message that names the problem.
pub fn count(text: &str) -> Result<u64, String> {
    let invalid = || format!("invalid number '{text}': expected a whole number, such as 10");
    let text = text.trim();
    // In a whole number, a comma before three digits can only be a thousands separator.
    let is_grouped = text.contains(',') && !text.contains('.');
    let without = if is_grouped { text.replace(',', "_") } else { text.to_owned() };
    match Number::read(&without) {
        Ok((Number { digits, places: 0 }, "")) => Ok(digits),
        _ => Err(invalid()),
    }
}

/// `digits` divided by 10 to the power of `places`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Number {
    digits: u64,
    places: u32,
}

impl Number {
    /// Parses the number at the start of `text`, and returns it with the rest, without leading spaces.
    ///
    /// # Errors
    /// A message if the number is ambiguous; `None` if there is no number.
    fn read(text: &str) -> Result<(Self, &str), Option<String>> {
        let text = text.trim_start();
        let is_part = |(at, c): (usize, char)| {
            // A separator belongs to the number only if a digit follows it.
            c.is_ascii_digit()
                || (is_separator(c) && text[at + c.len_utf8()..].starts_with(|c: char| c.is_ascii_digit()))
        };
        let end = text.char_indices().find(|part| !is_part(*part)).map_or(text.len(), |(at, _)| at);
        let (number, rest) = text.split_at(end);
        let separators: Vec<char> = number.chars().filter(|c| !c.is_ascii_digit()).collect();
        // The last separator is the decimal mark if it is a point or a comma that occurs only once.
        let fraction = separators.last().copied().filter(|last| {
            matches!(last, '.' | ',') && separators.iter().filter(|separator| *separator == last).count() == 1
        });
        let (whole, part) = fraction.and_then(|c| number.rsplit_once(c)).unwrap_or((number, ""));
        let groups: Vec<&str> = whole.split(|c: char| !c.is_ascii_digit()).collect();
        let first = groups.first().map_or(0, |group| group.len());
        let separator = separators.first();
        let is_even = separators[..groups.len() - 1].iter().all(|other| Some(other) == separator)
            && groups[1..].iter().all(|group| group.len() == 3);
        if first == 0 || (groups.len() > 1 && (first > 3 || !is_even)) {
            return Err(None);
        }
        if separators.len() == 1 && part.len() == 3 && (1..=3).contains(&first) && whole != "0" {
            return Err(Some(format!("'{number}' can be read in two ways: write {whole}{part}, or {whole}.{part}0")));
        }
        let digits = format!("{}{part}", groups.concat()).parse().map_err(|_| None)?;
        Ok((Self { digits, places: part.len() as u32 }, rest.trim_start()))
    }

    /// Multiplies the number by `each`, rounding up.
    fn times(self, each: u64) -> Option<u64> {
        let whole = u128::from(self.digits) * u128::from(each);
        u64::try_from(whole.div_ceil(10_u128.checked_pow(self.places)?)).ok()
    }
}

fn is_separator(c: char) -> bool {
    c == '_' || c == '.' || c == ',' || c == '\'' || c.is_whitespace()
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
            ("1,5 GiB", 3 << 29),
            ("0.125 KiB", 128),
            ("1,048,576 B", 1 << 20),
            ("1.048.576", 1 << 20),
            ("1 048 576", 1 << 20),
            ("1_000", 1000),
            ("1,024.5 KiB", 1_049_088),
            ("10 megabytes", 10_000_000),
            ("512 bytes", 512),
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
        for text in ["1.500 GB", "1,500GB"] {
            let says = bytes(text).unwrap_err();
            assert!(says.contains("two ways") && says.contains("1500, or 1.5000"), "{says}");
        }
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
        ] {
            assert_eq!(seconds(text), Ok(NonZeroU64::new(of).unwrap()), "{text}");
        }
        for text in ["", "7", "d", "0s", "-1s", "+1s", "1GiB", "5ms", "1h 30", "18446744073709551615w", "None", "7 x"] {
            let says = seconds(text).unwrap_err();
            assert!(says.contains(&format!("'{text}'")) && says.contains("7d"), "{says}");
        }
        for text in ["6M", "6 M", "1y6M"] {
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
