//! The time and the ages that jobs act on: those of the [shard log](flexlog_protocol::ages).
//!
//! The log of a cluster that is not finalized has none. Each server then stamps records by its own clock, and the
//! [clock job](super::clock) later hands these *provisional* ages to the log.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::ages::{Ages, ShardTime};
use flexlog_protocol::{Color, SeqNum, Time};
use flexlog_replica::Replica;

/// A server's provisional ages. Their time is that of its process.
#[derive(Debug, Default)]
pub struct Timeline {
    pub provisional: BTreeMap<Color, Ages>,
    /// The colors whose bounds on size may be from a release up to 0.1.2, which did not count the records that a color
    /// had before. Until finalization such a bound waits for as many new bytes, or for a full store.
    pub uncounted: BTreeSet<Color>,
}

impl Timeline {
    /// Whether the times of this member are provisional. When that ends, earlier times mean nothing.
    #[must_use]
    pub fn is_provisional(member: &Replica) -> bool {
        member.clock().time.is_none()
    }

    #[must_use]
    pub fn provisional_time(now: Time) -> ShardTime {
        (now.0 / 1000).cast_signed()
    }

    /// A time that has certainly been reached.
    #[must_use]
    pub fn now(member: &Replica, now: Time) -> ShardTime {
        member.clock().now(now).unwrap_or(Self::provisional_time(now))
    }

    /// The stamps of a color's records.
    pub fn ages(&mut self, member: &Replica, now: Time, color: Color) -> Ages {
        if !Self::is_provisional(member) {
            return member.ages(color);
        }
        let ages = self.stamp(now, color, member.last_number(color).map_or(SeqNum::MIN, SeqNum::above));
        if let Some(upto) = member.trim_point(color) {
            ages.trim(upto);
        }
        ages.clone()
    }

    /// Notes provisionally that a color's records below `end` exist.
    pub(super) fn stamp(&mut self, now: Time, color: Color, end: SeqNum) -> &mut Ages {
        let ages = self.provisional.entry(color).or_default();
        ages.stamp(Self::provisional_time(now) + 1, end);
        ages
    }

    /// The last number up to which a color's records have at least an age in seconds.
    pub(super) fn older_than(&mut self, member: &Replica, now: Time, color: Color, secs: u64) -> Option<SeqNum> {
        self.ages(member, now, color).end_of_older(Self::now(member, now), secs.saturating_mul(1000))?.below()
    }
}
