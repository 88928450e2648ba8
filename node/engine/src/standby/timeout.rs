//! Lengthens the detection time while processes are starved.
//!
//! A *delay* is a late tick of this process, or a silence of the holder that ended with an answer. One delay changes
//! nothing, so a process that was frozen once still detects the next failure quickly.

use flexlog_protocol::Time;

/// A holder may be silent for this many times a repeated delay.
const DELAYS: u64 = 3;
/// The longest timeout, and how long it lasts, in detection times.
const MAX_TIMEOUT: u64 = 10;
const MEMORY: u64 = 30;
/// A delay repeats the last one if it begins within this many detection times.
const MAX_GAP: u64 = 5;

/// The silence that a delay would excuse, in microseconds, and until when.
#[derive(Clone, Copy, Debug, Default)]
struct Allowance {
    micros: u64,
    until: Time,
}

impl Allowance {
    fn at(self, now: Time) -> u64 {
        if now < self.until { self.micros } else { 0 }
    }
}

#[derive(Debug)]
pub(super) struct AdaptiveTimeout {
    detect: u64,
    latest: Allowance,
    repeated: Allowance,
}

impl AdaptiveTimeout {
    pub(super) fn new(detect: u64) -> Self {
        Self { detect, latest: Allowance::default(), repeated: Allowance::default() }
    }

    pub(super) fn note_delay(&mut self, now: Time, delay_micros: u64) {
        let micros = delay_micros.saturating_mul(DELAYS).min(self.detect.saturating_mul(MAX_TIMEOUT));
        if micros <= self.detect {
            return;
        }
        let until = now.after(self.detect.saturating_mul(MEMORY));
        let repeated = micros.min(self.latest.at(Time(now.0.saturating_sub(delay_micros))));
        if repeated >= self.repeated.at(now) {
            self.repeated = Allowance { micros: repeated, until };
        }
        self.latest = Allowance { micros, until: now.after(self.detect.saturating_mul(MAX_GAP)) };
    }

    /// The silence that recent delays excuse, in microseconds; 0 if there were none.
    pub(super) fn excused(&self, now: Time) -> u64 {
        self.repeated.at(now)
    }
}
