//! Appends that the store refused for lack of space, until the replica has been notified.
//!
//! A replica stages appends one after another, and learns only later that one did not fit. A smaller, later append
//! might fit, and would overtake it. So the engine checks here before each append, and also refuses those that follow a
//! refused one.

use flexlog_protocol::{Append, Color, SessionId};
use rustc_hash::FxHashSet;

/// The appends that the store refused for lack of space, until the replica has been notified of them.
#[derive(Debug, Default)]
pub struct Refusing {
    blocked: FxHashSet<(SessionId, Color)>,
    /// The number of refusals that the replica has not been notified of.
    unreported: u64,
}

impl Refusing {
    /// Whether an earlier append of the same session and color was just refused.
    #[must_use]
    pub fn stands_before(&self, append: &Append) -> bool {
        self.unreported > 0 && self.blocked.contains(&(append.token().session, append.color()))
    }

    /// Records a refusal whose [`Input::StageRefused`](crate::Input::StageRefused) is in flight.
    pub fn refused(&mut self, append: &Append) {
        self.unreported += 1;
        self.blocked.insert((append.token().session, append.color()));
    }

    /// Records that the replica has been notified of the oldest refusal.
    pub fn told(&mut self) {
        self.unreported = self.unreported.saturating_sub(1);
        if self.unreported == 0 {
            self.blocked.clear();
        }
    }
}
