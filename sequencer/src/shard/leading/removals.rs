//! Writes the entries that remove settled records: a `Hole` for each range.
//!
//! A member has checked that the numbers are settled, which stays true. It sees the outcome in its log, so it gets no
//! answer.

use std::collections::VecDeque;
use std::ops::Range;

use flexlog_protocol::holes::{MAX_REMOVED_RANGES, are_runs, counted};
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, SeqNum};

use super::Leading;
use crate::shard::context::Context;

/// The most ranges that wait. Further requests are dropped: they time out, and their clients retry.
const MAX_WAITING: usize = 128 * MAX_REMOVED_RANGES;

/// The ranges that have no entry yet, oldest first.
pub(super) type Removals = VecDeque<(Color, Range<SeqNum>)>;

impl Leading {
    pub(super) fn on_removal(&mut self, cx: &mut Context, color: Color, ranges: Vec<Range<SeqNum>>) {
        if !are_runs(&ranges) {
            cx.ignored.malformed += 1;
        } else if self.removals.len() + ranges.len() <= MAX_WAITING {
            self.removals.extend(ranges.into_iter().map(|numbers| (color, numbers)));
        }
    }

    /// Call it only while writes are not paused.
    pub(super) fn write_removals(&mut self) {
        while self.serves()
            && !self.commands.is_held()
            && self.log.has_spare_space()
            && let Some((color, numbers)) = self.removals.pop_front()
        {
            // The member fails the request when it learns of another phase. A hole beyond the end would use up numbers.
            if matches!(self.commands.phase(color), Phase::Open | Phase::Importing)
                && numbers.end <= self.numbering.end(color)
            {
                self.log.remove(color, counted(numbers));
            }
        }
    }
}
