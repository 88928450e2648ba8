//! Decides which colors a round of retention checks visits, so that idle colors cost nothing.
//!
//! A color is active while it changes. After that it sleeps until an append or a deadline wakes it. This is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use flexlog_protocol::ages::ShardTime;
use flexlog_protocol::{Color, SeqNum};
use rustc_hash::FxHashMap;

/// A color's byte count and stable number.
type Progress = (u64, SeqNum);

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// Each with its progress in the previous round.
    active: BTreeMap<Color, Option<Progress>>,
    /// The color after which the next round continues.
    cursor: Option<Color>,
    deadlines: BTreeSet<(ShardTime, Color)>,
    deadline_of: FxHashMap<Color, ShardTime>,
}

impl Schedule {
    /// Makes a color active for at least two rounds. Returns whether it was asleep.
    pub(super) fn wake(&mut self, color: Color) -> bool {
        if let Some(at) = self.deadline_of.remove(&color) {
            self.deadlines.remove(&(at, color));
        }
        self.active.insert(color, None).is_none()
    }

    /// The next round: at most `limit` active colors, which take turns.
    pub(super) fn round(&mut self, now: ShardTime, limit: usize) -> Vec<Color> {
        while let Some(&(_, color)) = self.deadlines.first().filter(|(at, _)| *at <= now) {
            self.wake(color);
        }
        let above = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let colors: Vec<Color> =
            self.active.range((above, Bound::Unbounded)).take(limit).map(|(color, _)| *color).collect();
        self.cursor = if colors.len() == limit { colors.last().copied() } else { None };
        colors
    }

    /// Notes an active color's progress. Returns whether it differs from that of the previous round.
    pub(super) fn has_changed(&mut self, color: Color, progress: Progress) -> bool {
        self.active.insert(color, Some(progress)) != Some(Some(progress))
    }

    /// Leaves an active color out of the rounds, until the deadline if it has one.
    pub(super) fn park(&mut self, color: Color, deadline: Option<ShardTime>) {
        self.active.remove(&color);
        if let Some(at) = deadline {
            self.deadlines.insert((at, color));
            self.deadline_of.insert(color, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_visits_only_colors_that_change_or_are_due() {
        for count in [100, 1000] {
            let mut schedule = Schedule::default();
            assert!((0..count).all(|color| schedule.wake(Color(color as u64))));
            let visited = [1, 2, 3, 4, 51].map(|now| {
                let colors = schedule.round(now, usize::MAX);
                for &color in &colors {
                    let bytes = if color == Color(0) { now as u64 } else { 0 };
                    if !schedule.has_changed(color, (bytes, SeqNum::MIN)) {
                        schedule.park(color, Some(50 + color.0 as i64));
                    }
                }
                colors.len()
            });
            assert_eq!(visited, [count, count, 1, 1, 2]);
        }
    }
}
