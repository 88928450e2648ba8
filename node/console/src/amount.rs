//! Durations, sizes and counts on the command line, and the formatting of limits. [`flexlog_text::amount`] parses them,
//! as in the topology file.

use std::num::NonZeroU64;
use std::time::Duration;

use flexlog_protocol::api::BoundChange;
use flexlog_text::amount::{self, is_none};
pub use flexlog_text::amount::{bytes, flag, memory};

/// Units that are printed, the largest first, and how many seconds each has.
const TIMES: [(&str, u64); 5] = [("w", 7 * 86_400), ("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)];
const SIZES: [(&str, u64); 5] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// A bound on the age of records.
pub fn age(text: &str) -> Result<BoundChange, String> {
    bound(text, |text| amount::seconds(text).map(NonZeroU64::get))
}

/// A bound on the bytes of records.
pub fn size(text: &str) -> Result<BoundChange, String> {
    if text.trim().ends_with(|c: char| c.is_ascii_digit())
        && bytes(text).is_ok_and(|bytes| (1..1 << 20).contains(&bytes))
    {
        return Err(format!("'{text}' has no unit: write 10GiB for gibibytes, 64MiB for mebibytes or 500B for bytes"));
    }
    bound(text, bytes)
}

fn bound(text: &str, read: impl Fn(&str) -> Result<u64, String>) -> Result<BoundChange, String> {
    if is_none(text) {
        return Ok(BoundChange::Remove);
    }
    let bound = read(text).map_err(|why| format!("{why}; or write none"))?;
    let nothing = || {
        format!("'{text}' would keep nothing: write none to keep everything, and use `flexlog trim` to remove records")
    };
    NonZeroU64::new(bound).map(BoundChange::Set).ok_or_else(nothing)
}

/// Parses a timeout of up to `most` seconds: `500ms`, `2s`, `1m30s`.
pub fn wait(text: &str, most: u64) -> Result<Duration, String> {
    let most_in_words = in_units(most, TIMES.iter());
    amount::duration(text)
        .ok()
        .filter(|wait| (Duration::from_millis(1)..=Duration::from_secs(most)).contains(wait))
        .ok_or_else(|| format!("write a time from 1ms to {most_in_words} with its unit, such as 500ms, 30s or 5m"))
}

/// Like [`wait`], in milliseconds. A number without a unit is milliseconds, and may be 0.
pub fn millis(text: &str, most: u64) -> Result<u64, String> {
    let wait = match amount::count(text) {
        Ok(0) => return Ok(0),
        Ok(millis) => wait(&format!("{millis}ms"), most),
        Err(_) => wait(text, most),
    };
    wait.map(|wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX))
}

/// Returns a parser of integers in this inclusive range.
pub fn within<T: TryFrom<u64>>(
    least: u64,
    most: u64,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| {
        let number = amount::count(text)?;
        let fits = (least..=most).contains(&number).then(|| T::try_from(number).ok()).flatten();
        fits.ok_or_else(|| format!("{number} is not in {least}..={most}"))
    }
}

/// Formats seconds in the largest unit that divides them.
pub fn of_seconds(seconds: NonZeroU64) -> String {
    in_units(seconds.get(), TIMES.iter())
}

/// Formats bytes in the largest binary unit that divides them.
pub fn of_bytes(bytes: impl Into<u64>) -> String {
    in_units(bytes.into(), SIZES.iter())
}

fn in_units<'a>(whole: u64, mut units: impl Iterator<Item = &'a (&'a str, u64)>) -> String {
    match units.find(|(_, each)| whole.is_multiple_of(*each)) {
        Some((name, each)) => format!("{}{name}", whole / each),
        None => whole.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(n: u64) -> Result<BoundChange, String> {
        Ok(BoundChange::Set(NonZeroU64::new(n).unwrap()))
    }

    #[test]
    fn ages_and_sizes_are_read() {
        assert_eq!((age("90s"), age("10 min"), age("1y")), (set(90), set(600), set(31_536_000)));
        assert_eq!((size("64KiB"), size("1 GB"), size("1G")), (set(65_536), set(1_000_000_000), set(1 << 30)));
        assert_eq!(size("1073741824"), set(1 << 30));
        assert_eq!(
            (age("none"), size("None"), size("off")),
            (Ok(BoundChange::Remove), Ok(BoundChange::Remove), Ok(BoundChange::Remove))
        );
    }

    #[test]
    fn anything_else_is_refused_with_what_to_write_instead() {
        for text in ["", "7", "d", "0s", "-1s", "+1s", "1GiB", "18446744073709551615w", "soon"] {
            let says = age(text).unwrap_err();
            assert!(says.contains(&format!("'{text}'")) && says.contains("7d") && says.contains("none"), "{says}");
        }
        assert!(age("6M").unwrap_err().contains("6mo"));
        for text in ["", "10", "GiB", "-1B", "1h", "18446744073709551615KiB"] {
            let says = size(text).unwrap_err();
            assert!(says.contains(&format!("'{text}'")) && says.contains("10GiB"), "{says}");
        }
        assert!(["0", "0B"].into_iter().all(|none| size(none).unwrap_err().contains("write none")));
    }

    #[test]
    fn counts_keep_to_their_bounds() {
        let read = within::<u8>(1, 99);
        assert_eq!((read("1"), read("99")), (Ok(1), Ok(99)));
        assert_eq!(read("100").unwrap_err(), "100 is not in 1..=99");
        assert!(read("ten").unwrap_err().contains("invalid number 'ten'"));
    }

    #[test]
    fn what_is_printed_is_what_can_be_read() {
        for (seconds, text) in [(1, "1s"), (60, "1m"), (61, "61s"), (86_400, "1d"), (604_800, "1w"), (36 * 3600, "36h")]
        {
            let seconds = NonZeroU64::new(seconds).unwrap();
            assert_eq!(of_seconds(seconds), text);
            assert_eq!(age(text), Ok(BoundChange::Set(seconds)));
        }
        for (bytes, text) in
            [(1, "1B"), (1000, "1000B"), (1024, "1KiB"), (10 << 30, "10GiB"), (u64::MAX - 1, "18446744073709551614B")]
        {
            let bytes = NonZeroU64::new(bytes).unwrap();
            assert_eq!(of_bytes(bytes), text);
            assert_eq!(size(text), Ok(BoundChange::Set(bytes)));
        }
    }
}
