//! The state of a call's cancellation.

use std::collections::BTreeSet;
use std::ops::Range;

/// ```text
/// NotAsked ──the first Cancel record──▶ Pending ──the function receives an error──▶ Observed
///                                          ▲───────that branch loses a race───────────┘
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cancellation {
    NotAsked,
    /// Each new wait without a shield fails at once. An error in an operation that the function does not await leaves
    /// this state as it is, so the cancellation reaches the operation that it does await.
    Pending,
    /// Operations work again, so that the function can compensate.
    Observed,
}

/// Tells the branches of a function that have received its cancellation from those that are *unaware* of it.
///
/// A branch is unaware while it runs on the success of an operation that is older than the error, or that an unaware
/// branch has made. If it then drops another branch's operation, or stops polling it, it has won a race, and the error
/// is lost. A wait that is older than the error, and only no longer polled, proves nothing: a loop that compensates for
/// each completion leaves the same trace as a kept loser. The call then gets a warning at its next unshielded wait.
#[derive(Default)]
pub(super) struct Branches {
    /// The first position after the function received the error.
    observed_at: u32,
    /// The open operations that unaware branches have made since.
    unaware: BTreeSet<u32>,
    is_unaware_turn: bool,
}

impl Branches {
    pub fn new(observed_at: u32) -> Self {
        Self { observed_at, ..Self::default() }
    }

    pub fn is_after_error(&self, position: u32) -> bool {
        position >= self.observed_at
    }

    pub fn is_unaware_turn(&self) -> bool {
        self.is_unaware_turn
    }

    pub fn on_answer(&mut self, position: u32, is_success: bool) {
        self.is_unaware_turn = (self.unaware.remove(&position) || position < self.observed_at) && is_success;
    }

    /// Takes in the operations that a turn has made, and the awaited ones that it has dropped. Returns whether the
    /// cancellation is lost.
    pub fn end_turn(&mut self, made: Range<u32>, losers: &[u32], saw_error: bool) -> bool {
        if !std::mem::take(&mut self.is_unaware_turn) || saw_error {
            return false;
        }
        self.unaware.extend(made);
        losers.iter().any(|position| !self.unaware.contains(position))
    }
}
