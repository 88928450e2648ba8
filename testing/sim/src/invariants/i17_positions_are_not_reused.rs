//! I17: under one name, a saved position is never reused. Every record of a recreated color is at or above every
//! position that a reader could have saved before the deletion, so a reader that resumes there skips nothing.
//! A restore may only put back what a number has named before, which I15 checks.

use flexlog_protocol::{Color, SeqNum};

use super::{Checked, Invariant, check};
use crate::history::History;

/// A color that took the name of a deleted one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recreated {
    pub(crate) color: Color,
    /// The highest position that any reader of the name had reached.
    pub(crate) saved: SeqNum,
}

/// The highest position that a client has learned under a color's name: from a record, a tail or a progress mark.
pub(crate) fn highest_position(history: &History, all: &[Recreated], color: Color) -> SeqNum {
    let own = history.colors.get(&color).map(|truth| truth.floor.max(truth.passed));
    let inherited = all.iter().find(|it| it.color == color).map(|it| it.saved);
    own.max(inherited).unwrap_or_default()
}

pub(crate) fn skips_nothing(history: &History, all: &[Recreated]) -> Checked {
    all.iter().try_for_each(|Recreated { color, saved }| {
        let skipped = history
            .colors
            .get(color)
            .and_then(|truth| truth.records.range(..saved).find(|(_, (token, _))| !history.sent[token].is_import));
        check(skipped.is_none(), Invariant::PositionsAreNotReused, || {
            format!("a reader that resumes at {saved} skips {skipped:?} of the recreated color {color}")
        })
    })
}
