//! The clock by which records age. It measures elapsed time, not the wall clock, which operators and time servers can
//! set.
//!
//! That is simple while the node runs. Its downtime is known from the boot clock if the machine has not rebooted, for
//! which a [`Reading`] is saved next to the samples. After a reboot only the wall clock can tell. It is consulted
//! [`HOLD_SECS`] after the start, so that time servers and operators can correct it before it causes any trim.
//!
//! The clock is pure: readings are inputs. Its time never goes back, and any error keeps records longer.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use flexlog_protocol::disk;
use jiff::Timestamp;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// The delay after a start before the wall clock is trusted, if nothing else knows the downtime.
const HOLD_SECS: u64 = 600;
/// The clock difference that causes a warning.
const FAR_SECS: u64 = 300;
/// A longer apparent downtime suggests a wrong clock.
const DAY_SECS: u64 = 86_400;
/// No node ran before 2025, so an earlier time comes from a clock that was not set.
const EARLIEST: u64 = 1_735_689_600;

/// A reading of the machine's clocks, in seconds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Reading {
    /// The boot id; empty if unknown.
    boot: String,
    /// Time since boot, including suspension.
    up: u64,
    /// The wall clock, since 1970.
    pub(crate) wall: u64,
}

impl Reading {
    /// Reads the clocks and the boot id.
    pub(crate) fn now() -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self { boot: boot.trim().to_owned(), ..Self::of_clocks() }
    }

    /// Reads the clocks without the boot id.
    pub(crate) fn of_clocks() -> Self {
        let up = u64::try_from(clock_gettime(ClockId::Boottime).tv_sec).unwrap_or_default();
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        Self { boot: String::new(), up, wall }
    }

    /// The seconds by which the wall clock was stepped since `before`, a reading of the same process; negative if it
    /// was set back.
    pub(crate) fn set_since(&self, before: &Self) -> i64 {
        let moved = |now: u64, then: u64| now.cast_signed().wrapping_sub(then.cast_signed());
        let set = moved(self.wall, before.wall) - moved(self.up, before.up);
        // Ignore small differences: both readings are whole seconds, and time servers slew the clock constantly.
        if set.abs() > 2 { set } else { 0 }
    }

    /// The seconds elapsed since `before`, if both readings are from the same boot.
    fn since(&self, before: &Self) -> Option<u64> {
        (!self.boot.is_empty() && self.boot == before.boot).then(|| self.up.checked_sub(before.up)).flatten()
    }
}

/// A reading, and the retention time at that moment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Anchor {
    time: u64,
    reading: Reading,
    /// The uptime at which the wall clock is consulted.
    #[serde(default)]
    asks_wall: Option<u64>,
}

impl Anchor {
    /// Reads a file written by [`Anchor::write`]. An unreadable one counts as absent, as after a reboot.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    /// Replaces the file at `path`.
    ///
    /// # Errors
    /// The file cannot be written or renamed.
    pub(crate) fn write(&self, path: &Path) -> std::io::Result<()> {
        disk::replace(path, &serde_json::to_vec(self)?)
    }
}

/// A monotonic clock for the ages of records that continues across restarts.
#[derive(Clone, Debug)]
pub(crate) struct Clock(Anchor);

/// The result of [`Clock::start`].
#[derive(Debug)]
pub(crate) struct Start {
    pub(crate) clock: Clock,
    /// Seconds to add to the times of the saved samples.
    pub(crate) shift: u64,
    /// A warning about the wall clock.
    pub(crate) warning: Option<String>,
}

impl Clock {
    /// Starts the clock. `saved` is the time at which the samples were written, or 0 without any; `anchor` was written
    /// with them.
    pub(crate) fn start(saved: u64, anchor: Option<Anchor>, now: Reading) -> Start {
        // A correction of the wall clock while the node ran is no downtime.
        let trusted = anchor.as_ref().filter(|anchor| anchor.asks_wall.is_none());
        let lag = trusted.map_or(0, |anchor| anchor.reading.wall.saturating_sub(anchor.time.max(saved)));
        let passed = anchor.and_then(|anchor| Some((now.since(&anchor.reading)?, anchor)));
        let expected = passed.as_ref().map(|(passed, anchor)| anchor.reading.wall.saturating_add(*passed));
        let hold = Some(now.up + HOLD_SECS);
        let (time, asks_wall, shift) = match passed {
            Some((passed, anchor)) => (saved.max(anchor.time.saturating_add(passed)), anchor.asks_wall, 0),
            None if saved == 0 => (now.wall, None, 0),
            // The clock was not set when the samples were written, so the downtime is unknown.
            None if saved < EARLIEST => (saved.max(now.wall), None, now.wall.saturating_sub(saved)),
            None if (saved + lag..=saved + lag + HOLD_SECS).contains(&now.wall) => (now.wall, None, lag),
            None => (saved + lag, hold, lag),
        };
        let warning = warning(now.wall, time, expected, asks_wall == hold);
        Start { clock: Self(Anchor { time, reading: now, asks_wall }), shift, warning }
    }

    /// The time in seconds; since 1970 if the wall clock was right when it was consulted.
    pub(crate) fn time(&mut self, now: &Reading) -> u64 {
        let Self(from) = self;
        let time = from.time.saturating_add(now.up.saturating_sub(from.reading.up));
        if from.asks_wall.is_some_and(|at| now.up >= at) {
            *from = Anchor { time: time.max(now.wall), reading: now.clone(), asks_wall: None };
            return from.time;
        }
        time
    }

    /// Whether the time lacks a downtime, by which it will jump when the wall clock is consulted.
    pub(crate) fn is_held(&self) -> bool {
        self.0.asks_wall.is_some()
    }

    /// The anchor to save for the next start.
    pub(crate) fn note(&mut self, now: Reading) -> Anchor {
        Anchor { time: self.time(&now), reading: now, asks_wall: self.0.asks_wall }
    }
}

/// The warning for a start at retention time `time` with the wall clock at `wall`. `expected` is the wall clock's value
/// had it not been set; `will_consult_wall` says that it will be trusted soon.
fn warning(wall: u64, time: u64, expected: Option<u64>, will_consult_wall: bool) -> Option<String> {
    let prefix = format!("the clock says {}", format_time(wall));
    match expected {
        Some(expected) if wall.abs_diff(expected) > FAR_SECS => Some(format!(
            "{prefix}, but the time elapsed since this node last ran implies {}. Retention uses elapsed time, but \
             `tail --since` uses the clock: if it is wrong, set it",
            format_time(expected)
        )),
        _ if time > wall + FAR_SECS => Some(format!(
            "{prefix}, and when this node ran last it was {}. If it is wrong, set it. If it is right, it was ahead \
             then: records continue to age, but not while the node is down, until that time has come. To end that, \
             stop the node and remove retention.json: no record is lost by that, and all ages restart from zero",
            format_time(time)
        )),
        _ if will_consult_wall && wall > time + DAY_SECS => Some(format!(
            "{prefix}, and when this node ran last it was {}. If that is wrong, set the clock within {} minutes: \
             after that, records age by all of the time in between",
            format_time(time),
            HOLD_SECS / 60
        )),
        _ => None,
    }
}

fn format_time(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.map_or_else(|| format!("{seconds} s after 1970"), |time| time.strftime("%Y-%m-%d %H:%M UTC").to_string())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) const DAY: u64 = 86_400;
    const YEAR: u64 = 365 * DAY;
    pub(crate) const NOW: u64 = EARLIEST + YEAR;

    pub(crate) fn reading(boot: &str, up: u64, wall: u64) -> Reading {
        Reading { boot: boot.to_owned(), up, wall }
    }

    #[test]
    fn setting_the_wall_clock_ages_nothing_within_one_boot() {
        let mut clock = Clock::start(0, None, reading("a", 100, NOW)).clock;
        assert_eq!(clock.time(&reading("a", 160, NOW + 10 * YEAR)), NOW + 60);
        let anchor = clock.note(reading("a", 200, NOW + 100));
        for (wall, is_warned) in [(NOW + 10 * YEAR, true), (NOW - YEAR, true), (NOW + 1_100, false)] {
            let Start { mut clock, warning, shift } =
                Clock::start(NOW + 100, Some(anchor.clone()), reading("a", 1_200, wall));
            assert_eq!((clock.time(&reading("a", 1_200, wall)), shift), (NOW + 1_100, 0), "{wall}");
            assert_eq!(clock.time(&reading("a", 5_000, wall)), NOW + 4_900, "nor later");
            assert_eq!(warning.is_some(), is_warned, "{warning:?}");
        }
    }

    #[test]
    fn after_a_reboot_there_is_time_to_correct_the_clock() {
        let anchor = Clock::start(0, None, reading("a", 100, NOW)).clock.note(reading("a", 100, NOW));
        let start = |wall| Clock::start(NOW, Some(anchor.clone()), reading("b", 10, wall));
        let ahead = start(NOW + 10 * YEAR);
        assert!(ahead.warning.unwrap().contains("within 10 minutes"));
        let mut clock = ahead.clock;
        assert_eq!(clock.time(&reading("b", 600, NOW + 10 * YEAR)), NOW + 590);
        // The clock was corrected, and from then on the downtime counts.
        assert_eq!(clock.time(&reading("b", 611, NOW + 2 * DAY)), NOW + 2 * DAY);
        assert_eq!(clock.time(&reading("b", 621, NOW + 10 * YEAR)), NOW + 2 * DAY + 10, "it is asked once");

        let behind = start(NOW - YEAR);
        assert!(behind.warning.unwrap().contains("remove retention.json"));
        let mut clock = behind.clock;
        assert_eq!(clock.time(&reading("b", 10, NOW - YEAR)), NOW, "time does not go back");
        assert_eq!(clock.time(&reading("b", 620, NOW - YEAR)), NOW + 610);
        // After a short downtime the wall clock is trusted at once.
        let mut soon = start(NOW + 60);
        assert_eq!((soon.clock.time(&reading("b", 10, NOW + 60)), soon.warning), (NOW + 60, None));
    }

    #[test]
    fn a_correction_before_a_reboot_is_not_downtime() {
        let anchor = Clock::start(0, None, reading("a", 100, NOW)).clock.note(reading("a", 200, NOW + DAY + 100));
        // The clock may be slow again at the start.
        for (down, slow) in [(60, 0), (DAY, 0), (1200, DAY)] {
            let after = |up| reading("b", up, NOW + DAY + 100 + down + up);
            let mut start = Clock::start(NOW + 100, Some(anchor.clone()), reading("b", 0, after(0).wall - slow));
            assert_eq!(start.clock.time(&after(1000)) - (NOW + start.shift), 100 + down + 1000);
        }
    }

    #[test]
    fn a_clock_that_was_never_set_makes_nothing_old() {
        let then = 50_000;
        let now = reading("b", 10, NOW);
        let mut start = Clock::start(then, None, now.clone());
        assert_eq!((start.clock.time(&now), start.shift), (NOW, NOW - then));
    }

    #[test]
    fn an_anchor_round_trips_through_its_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("retention.clock");
        assert_eq!(Anchor::read(&path), None);
        let anchor = Clock::start(0, None, Reading::now()).clock.note(Reading::now());
        anchor.write(&path).unwrap();
        assert_eq!(Anchor::read(&path), Some(anchor));
        fs::write(&path, "{").unwrap();
        assert_eq!(Anchor::read(&path), None);
    }
}
