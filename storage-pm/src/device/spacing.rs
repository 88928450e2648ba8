//! Spaces the syncs of a disk that has a quota of operations.
//!
//! Such a disk takes back-to-back syncs until the quota of a period is spent, and stalls for the rest of it. The same
//! number of syncs at even distances meets no stall. So after several stalls in a row, syncs follow a schedule just
//! below the rate that the disk has delivered, stalls included.
//!
//! A sync is never delayed on a disk without such stalls, or for a writer that waits for one sync before it writes
//! again. If stalls have another cause and continue, the syncs after each catch up with the schedule.

use std::time::Duration;

/// A sync that takes this long has stalled.
const STALL: Duration = Duration::from_millis(5);
/// Stalls that are further apart are not those of a quota.
const MAX_PERIOD: Duration = Duration::from_millis(250);
/// The number of periods, from stall to stall, over which the rate is measured.
const MEASURED_PERIODS: u32 = 3;
/// The schedule's interval, as a percentage of the measured one.
const INTERVAL_PERCENT: u32 = 104;
const MAX_INTERVAL: Duration = Duration::from_millis(1);
/// How far syncs may fall behind the schedule, and still catch up.
const MAX_LAG: Duration = Duration::from_millis(25);
/// A schedule ends after this many syncs, since the quota may have changed.
const SCHEDULED_SYNCS: u32 = 20_000;
/// Larger batches are limited by the disk's bandwidth, and are not delayed.
const MAX_BATCH_BYTES: usize = 32 << 10;
/// The value of [`Spacing::backlog`] from which the writer counts as busy.
const BUSY: u32 = 32;

/// The rule. Times count from any fixed moment.
#[derive(Debug, Default)]
pub(super) struct Spacing {
    /// Rises while more than two thirds of the batches were written during the previous sync.
    backlog: u32,
    phase: Phase,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Unspaced,
    Measuring {
        since: Duration,
        last_stall: Duration,
        periods: u32,
        syncs: u32,
        bytes: usize,
    },
    Spaced {
        interval: Duration,
        due: Duration,
        syncs_left: u32,
    },
}

impl Spacing {
    /// How long to wait before a batch is synced. `was_waiting`: it was written during the previous sync.
    pub(super) fn delay(&mut self, now: Duration, bytes: usize, was_waiting: bool) -> Duration {
        self.backlog = if was_waiting { (self.backlog + 1).min(2 * BUSY) } else { self.backlog.saturating_sub(2) };
        let Phase::Spaced { interval, due, syncs_left } = &mut self.phase else { return Duration::ZERO };
        if self.backlog < BUSY {
            *due = now;
            return Duration::ZERO;
        }
        let start = if bytes <= MAX_BATCH_BYTES { now.max(*due) } else { now };
        *due = (*due).clamp(start.saturating_sub(MAX_LAG), start) + *interval;
        *syncs_left -= 1;
        if *syncs_left == 0 {
            self.phase = Phase::Unspaced;
        }
        start - now
    }

    /// Records a sync of `batch_bytes` that has ended `now`.
    pub(super) fn synced(&mut self, now: Duration, took: Duration, batch_bytes: usize) {
        match &mut self.phase {
            Phase::Spaced { .. } => {}
            _ if self.backlog < BUSY => self.phase = Phase::Unspaced,
            Phase::Measuring { since, last_stall, periods, syncs, bytes } if now - *last_stall <= MAX_PERIOD => {
                *syncs += 1;
                *bytes += batch_bytes;
                if took >= STALL {
                    *periods += 1;
                    *last_stall = now;
                }
                if *periods == MEASURED_PERIODS {
                    let interval = ((now - *since) / *syncs * INTERVAL_PERCENT / 100).min(MAX_INTERVAL);
                    self.phase = if *bytes / *syncs as usize <= MAX_BATCH_BYTES {
                        Phase::Spaced { interval, due: now, syncs_left: SCHEDULED_SYNCS }
                    } else {
                        Phase::Unspaced
                    };
                }
            }
            _ if took >= STALL => {
                self.phase = Phase::Measuring { since: now, last_stall: now, periods: 0, syncs: 0, bytes: 0 };
            }
            _ => self.phase = Phase::Unspaced,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC_MICROS: u64 = 400;
    const PERIOD_MICROS: u64 = 100_000;
    const PERIODS: u64 = 100;
    /// The syncs of a period that take 80 % of it.
    const QUOTA: u64 = 200;

    /// Whether a sync stalls until its period ends, given the time and the number of earlier syncs in that period.
    type Disk = fn(u64, u64) -> bool;
    const WITH_QUOTA: Disk = |_, syncs| syncs >= QUOTA;

    #[derive(Default)]
    struct Writer {
        spacing: Spacing,
        micros: u64,
    }

    #[derive(Debug, Default)]
    struct Counts {
        syncs: u64,
        stalls: u64,
        delays: u64,
    }

    impl Writer {
        fn run(&mut self, disk: Disk, bytes: usize, was_waiting: fn(u64) -> bool) -> Counts {
            let mut counts = Counts::default();
            let mut spent = [0; 3 * PERIODS as usize];
            let end = self.micros + PERIODS * PERIOD_MICROS;
            while self.micros < end {
                let delay = self.spacing.delay(Duration::from_micros(self.micros), bytes, was_waiting(counts.syncs));
                counts.delays += u64::from(!delay.is_zero());
                self.micros += delay.as_micros() as u64;
                let start = self.micros;
                if disk(start, spent[(start / PERIOD_MICROS) as usize]) {
                    self.micros = start.next_multiple_of(PERIOD_MICROS);
                    counts.stalls += 1;
                }
                spent[(self.micros / PERIOD_MICROS) as usize] += 1;
                self.micros += SYNC_MICROS;
                counts.syncs += 1;
                let took = Duration::from_micros(self.micros - start);
                self.spacing.synced(Duration::from_micros(self.micros), took, bytes);
            }
            counts
        }
    }

    #[test]
    fn a_busy_writer_stays_within_a_quota_and_uses_nearly_all_of_it() {
        let counts = Writer::default().run(WITH_QUOTA, 4096, |nth| nth % 10 != 0);
        assert_eq!(counts.stalls, u64::from(MEASURED_PERIODS) + 1);
        assert!(counts.syncs >= PERIODS * QUOTA * 96 / 100, "{counts:?}");
    }

    #[test]
    fn stalls_that_spacing_cannot_prevent_are_not_paid_twice() {
        let counts = Writer::default().run(|now, _| now % PERIOD_MICROS >= 80_000, 4096, |_| true);
        assert!(counts.delays > 0 && counts.syncs >= PERIODS * QUOTA * 96 / 100, "{counts:?}");
    }

    #[test]
    fn a_disk_without_regular_stalls_is_not_spaced() {
        assert_eq!(Writer::default().run(|_, _| false, 4096, |_| true).delays, 0);
        assert_eq!(Writer::default().run(|now, _| now % 500_000 >= 480_000, 4096, |_| true).delays, 0);
    }

    #[test]
    fn lone_appends_and_large_batches_are_not_delayed() {
        let check = |bytes, was_waiting: fn(u64) -> bool| {
            assert_eq!(Writer::default().run(WITH_QUOTA, bytes, was_waiting).delays, 0);
            let mut spaced = Writer::default();
            spaced.run(WITH_QUOTA, 4096, |_| true);
            assert!(spaced.run(WITH_QUOTA, bytes, was_waiting).delays <= u64::from(2 * BUSY));
        };
        check(1024, |_| false);
        // Outside the fast path, an append's second sync follows its first at once.
        check(1024, |nth| nth % 2 == 1);
        check(128 << 10, |_| true);
    }

    #[test]
    fn spacing_ends_after_the_quota_is_lifted() {
        let mut writer = Writer::default();
        let delays = writer.run(WITH_QUOTA, 4096, |_| true).delays + writer.run(|_, _| false, 4096, |_| true).delays;
        assert!(delays <= u64::from(SCHEDULED_SYNCS) && matches!(writer.spacing.phase, Phase::Unspaced));
    }
}
