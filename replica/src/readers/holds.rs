//! Tells readers that no Kafka transaction is open before what they get, which spares them a request.

use flexlog_protocol::{Color, SeqNum};

use crate::state::State;

impl State {
    /// Whether the visible records below `upto`, all of which are settled here, are committed.
    pub(super) fn is_committed_below(&self, color: Color, upto: SeqNum) -> bool {
        self.tags.holds(color).all(|(_, hold)| upto <= hold)
    }

    /// Whether no transaction is open below `tail`, which need not be settled. Only a log that has all numbers below
    /// it can tell.
    pub(crate) fn is_committed_tail(&self, color: Color, tail: SeqNum) -> bool {
        color.is_wide()
            || (!self.tags.may_have_hold(color)
                && (self.colors.stable(color) >= tail || self.numbered_end(color) >= tail))
    }
}
