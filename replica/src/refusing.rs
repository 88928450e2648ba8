//! What a store refused for want of room, until its member has heard of it.
//!
//! A member has its store stage appends one after the other, and hears later that there was no room for one. A smaller one
//! behind it may well have found some: it would be staged in the place of the first. So the engine asks here
//! before each append, and refuses too what stands behind one that was refused.

use flexlog_protocol::{Append, Color, SessionId};
use rustc_hash::FxHashSet;

/// The appends that the store refused for lack of space, until the replica has been told of them.
#[derive(Debug, Default)]
pub struct Refusing {
    behind: FxHashSet<(SessionId, Color)>,
    /// How many refusals the member has not heard of.
    untold: u64,
}

impl Refusing {
    /// Whether an append before this one, of its session and to its color, was refused just now.
    #[must_use]
    pub fn stands_before(&self, append: &Append) -> bool {
        self.untold > 0 && self.behind.contains(&(append.token().session, append.color()))
    }

    /// An append was refused: [`Input::StageRefused`](crate::Input::StageRefused) is on its way.
    pub fn refused(&mut self, append: &Append) {
        self.untold += 1;
        self.behind.insert((append.token().session, append.color()));
    }

    /// The member has heard of the oldest refusal.
    pub fn told(&mut self) {
        self.untold = self.untold.saturating_sub(1);
        if self.untold == 0 {
            self.behind.clear();
        }
    }
}
