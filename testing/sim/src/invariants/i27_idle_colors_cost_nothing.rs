//! I27: the entries of colors and tags that a step visits do not depend on the idle ones.
//!
//! The tables count their [visits](flexlog_protocol::visit). A script creates many more colors than a step may visit,
//! leaves them idle, and sets the bound.

use std::cell::Cell;

use flexlog_protocol::probes::take_visits;

use super::{Checked, Invariant, check};
use crate::world::Action;

thread_local! {
    static MOST_VISITS: Cell<usize> = const { Cell::new(0) };
}

/// Runs one step of an engine. What the checkers visit between steps does not count.
pub(crate) fn counted(step: impl FnOnce()) {
    take_visits();
    step();
    MOST_VISITS.set(MOST_VISITS.get().max(take_visits()));
}

/// Checks the steps since the last call.
pub(crate) fn visits_at_most(bound: Option<usize>, action: Action) -> Checked {
    let visits = MOST_VISITS.take();
    check(bound.is_none_or(|bound| visits <= bound), Invariant::IdleColorsCostNothing, || {
        format!("a step of {action:?} visits {visits} entries, and the active colors explain {}", bound.unwrap_or(0))
    })
}
