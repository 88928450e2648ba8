//! By which time records age: that which passes, and not what the wall clock says, which operators and time servers set.
//!
//! While a node runs that is simple. Of the time in which it was down, the clock that counts since the machine was started knows
//! if that is the same start: a [`Reading`] is kept for this beside the samples. Otherwise only the wall clock can say, and it is
//! asked [`HOLD_SECS`] after the start, so that time servers and operators can set it before anything is forgotten by it.
//!
//! The clock is pure: readings are told to it. Its time never goes back, and what it errs by makes records live longer.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// How long after a start the wall clock counts, where nothing else knows how long the node was down.
const HOLD_SECS: u64 = 600;
/// A difference that is worth a warning.
const FAR_SECS: u64 = 300;
/// A node that was down for longer may have a wrong clock.
const DAY_SECS: u64 = 86_400;
/// No node ran before 2025: a clock that says so was not set.
const EARLIEST: u64 = 1_735_689_600;

/// What the clocks of a machine say, in seconds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Reading {
    /// Names the machine's start; empty where it is not known.
    boot: String,
    /// Since that, sleep included.
    up: u64,
    /// The wall clock, since 1970.
    pub(crate) wall: u64,
}

impl Reading {
    /// As it is now.
    pub(crate) fn now() -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self { boot: boot.trim().to_owned(), ..Self::of_clocks() }
    }

    /// The clocks alone, without a name for the machine's start.
    pub(crate) fn of_clocks() -> Self {
        let up = u64::try_from(clock_gettime(ClockId::Boottime).tv_sec).unwrap_or_default();
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        Self { boot: String::new(), up, wall }
    }

    /// By how many seconds the wall clock was set since `before`, a reading of the same process: forward, or back below 0.
    pub(crate) fn set_since(&self, before: &Self) -> i64 {
        let moved = |now: u64, then: u64| now.cast_signed().wrapping_sub(then.cast_signed());
        let set = moved(self.wall, before.wall) - moved(self.up, before.up);
        // Both are whole seconds, and time servers make a clock a little faster or slower all the time.
        if set.abs() > 2 { set } else { 0 }
    }

    /// How long ago `before` was, if no clock can have been set in between.
    fn since(&self, before: &Self) -> Option<u64> {
        (!self.boot.is_empty() && self.boot == before.boot).then(|| self.up.checked_sub(before.up)).flatten()
    }
}

/// A reading, and what the time was then.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Anchor {
    time: u64,
    reading: Reading,
    /// The wall clock counts once the machine is up for so long.
    #[serde(default)]
    asks_wall: Option<u64>,
}

impl Anchor {
    /// Reads what [`Anchor::write`] wrote. It is of use only while the machine runs, so one that cannot be read is none.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    /// Writes it in place of what is there.
    ///
    /// # Errors
    /// Those of the file system.
    pub(crate) fn write(&self, path: &Path) -> std::io::Result<()> {
        let next = path.with_extension("clock.new");
        fs::write(&next, serde_json::to_vec(self)?)?;
        fs::rename(next, path)
    }
}

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Clock(Anchor);

/// How a clock begins.
#[derive(Debug)]
pub(crate) struct Start {
    pub(crate) clock: Clock,
    /// By how much the samples that were kept are to be moved.
    pub(crate) shift: u64,
    /// A warning about the wall clock.
    pub(crate) warning: Option<String>,
}

impl Clock {
    /// The node starts. `kept` is the time when its samples were written, 0 without any; `anchor` is of about then.
    pub(crate) fn start(kept: u64, anchor: Option<Anchor>, now: Reading) -> Start {
        let passed = anchor.and_then(|anchor| Some((now.since(&anchor.reading)?, anchor)));
        let expected = passed.as_ref().map(|(passed, anchor)| anchor.reading.wall.saturating_add(*passed));
        let hold = Some(now.up + HOLD_SECS);
        let (time, asks_wall, shift) = match passed {
            Some((passed, anchor)) => (kept.max(anchor.time.saturating_add(passed)), anchor.asks_wall, 0),
            None if kept == 0 => (now.wall, None, 0),
            // The clock was not set then, so it is not known how long ago that was.
            None if kept < EARLIEST => (kept.max(now.wall), None, now.wall.saturating_sub(kept)),
            None if (kept..=kept + HOLD_SECS).contains(&now.wall) => (now.wall, None, 0),
            None => (kept, hold, 0),
        };
        let warning = warning(now.wall, time, expected, asks_wall == hold);
        Start { clock: Self(Anchor { time, reading: now, asks_wall }), shift, warning }
    }

    /// The time, in seconds; since 1970 as far as the wall clock was right when it was asked.
    pub(crate) fn time(&mut self, now: &Reading) -> u64 {
        let Self(from) = self;
        let time = from.time.saturating_add(now.up.saturating_sub(from.reading.up));
        if from.asks_wall.is_some_and(|at| now.up >= at) {
            *from = Anchor { time: time.max(now.wall), reading: now.clone(), asks_wall: None };
            return from.time;
        }
        time
    }

    /// What is to be kept for the next start.
    pub(crate) fn note(&mut self, now: Reading) -> Anchor {
        Anchor { time: self.time(&now), reading: now, asks_wall: self.0.asks_wall }
    }
}

/// The warning about a wall clock that says `wall` at a start, where the time is `time`. `expected` is what it would
/// say had it not been set; `is_asked` says that it is to count soon.
fn warning(wall: u64, time: u64, expected: Option<u64>, is_asked: bool) -> Option<String> {
    let says = format!("the clock says {}", shown(wall));
    match expected {
        Some(expected) if wall.abs_diff(expected) > FAR_SECS => Some(format!(
            "{says}, and by the time that has passed since this node ran it would be {}. Records age by the time that passes; \
             `tail --since` goes by the clock: if it is wrong, set it",
            shown(expected)
        )),
        _ if time > wall + FAR_SECS => Some(format!(
            "{says}, and when this node ran last it was {}. If it is wrong, set it. If it is right, it was ahead then: records go \
             on to age, but not while the node is down, until that time has come. To end that, stop the node and remove \
             retention.json: no record is lost by that, and all ages begin anew",
            shown(time)
        )),
        _ if is_asked && wall > time + DAY_SECS => Some(format!(
            "{says}, and when this node ran last it was {}. If that is wrong, set the clock within {} minutes: after that, records \
             age by all of the time in between",
            shown(time),
            HOLD_SECS / 60
        )),
        _ => None,
    }
}

fn shown(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.map_or_else(|| format!("{seconds} s after 1970"), |time| time.strftime("%Y-%m-%d %H:%M UTC").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;
    const YEAR: u64 = 365 * DAY;
    const NOW: u64 = EARLIEST + YEAR;

    fn reading(boot: &str, up: u64, wall: u64) -> Reading {
        Reading { boot: boot.to_owned(), up, wall }
    }

    #[test]
    fn while_the_machine_runs_nothing_ages_by_a_clock_that_is_set() {
        let mut clock = Clock::start(0, None, reading("a", 100, NOW)).clock;
        assert_eq!(clock.time(&reading("a", 160, NOW + 10 * YEAR)), NOW + 60);
        let anchor = clock.note(reading("a", 200, NOW + 100));
        for (wall, is_told) in [(NOW + 10 * YEAR, true), (NOW - YEAR, true), (NOW + 1_100, false)] {
            let Start { mut clock, warning, shift } =
                Clock::start(NOW + 100, Some(anchor.clone()), reading("a", 1_200, wall));
            assert_eq!((clock.time(&reading("a", 1_200, wall)), shift), (NOW + 1_100, 0), "{wall}");
            assert_eq!(clock.time(&reading("a", 5_000, wall)), NOW + 4_900, "nor later");
            assert_eq!(warning.is_some(), is_told, "{warning:?}");
        }
    }

    #[test]
    fn after_another_start_of_the_machine_there_is_time_to_set_the_clock() {
        let anchor = Clock::start(0, None, reading("a", 100, NOW)).clock.note(reading("a", 100, NOW));
        let start = |wall| Clock::start(NOW, Some(anchor.clone()), reading("b", 10, wall));
        let ahead = start(NOW + 10 * YEAR);
        assert!(ahead.warning.unwrap().contains("within 10 minutes"));
        let mut clock = ahead.clock;
        assert_eq!(clock.time(&reading("b", 600, NOW + 10 * YEAR)), NOW + 590);
        // It was set right, and then the time counts in which the node was down.
        assert_eq!(clock.time(&reading("b", 611, NOW + 2 * DAY)), NOW + 2 * DAY);
        assert_eq!(clock.time(&reading("b", 621, NOW + 10 * YEAR)), NOW + 2 * DAY + 10, "it is asked once");

        let behind = start(NOW - YEAR);
        assert!(behind.warning.unwrap().contains("remove retention.json"));
        let mut clock = behind.clock;
        assert_eq!(clock.time(&reading("b", 10, NOW - YEAR)), NOW, "time does not go back");
        assert_eq!(clock.time(&reading("b", 620, NOW - YEAR)), NOW + 610);
        // What was down for a moment goes on at once.
        let mut soon = start(NOW + 60);
        assert_eq!((soon.clock.time(&reading("b", 10, NOW + 60)), soon.warning), (NOW + 60, None));
    }

    #[test]
    fn a_clock_that_was_never_set_makes_nothing_old() {
        let (then, now) = (50_000, reading("b", 10, NOW));
        let mut start = Clock::start(then, None, now.clone());
        assert_eq!((start.clock.time(&now), start.shift), (NOW, NOW - then));
    }

    #[test]
    fn what_is_kept_is_read_again() {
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
