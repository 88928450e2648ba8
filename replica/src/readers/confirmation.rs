//! Whether a restarted member may conclude anything from a record that its store lacks.
//!
//! Its disk may have lost the end of its log, with the trim that freed the record. A leader would find that out, so
//! such reads wait for one. A shard that has lost its other members gets no leader, and must stay readable: so they wait
//! only briefly, unless the file `commit` proves the loss.

use flexlog_protocol::Time;

/// How long a member waits for a leader after its start, in microseconds.
const WAIT_MICROS: u64 = 5_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Confirmation {
    #[default]
    Starting,
    AwaitedUntil(Time),
    /// The log ends below a commit that the member once knew.
    Needed,
    Confirmed,
}

impl Confirmation {
    /// Call it before each step.
    pub(crate) fn update(&mut self, now: Time, is_led: bool) {
        if is_led {
            *self = Self::Confirmed;
        } else if *self == Self::Starting {
            *self = Self::AwaitedUntil(now.after(WAIT_MICROS));
        }
    }

    pub(crate) fn is_awaited(self, now: Time) -> bool {
        match self {
            Self::Starting | Self::Needed => true,
            Self::AwaitedUntil(until) => now < until,
            Self::Confirmed => false,
        }
    }
}
