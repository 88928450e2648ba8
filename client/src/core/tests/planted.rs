//! Mistakes planted in the core: a check that misses one of them checks nothing.

use std::cell::Cell;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    OneAnswerIsEnough,
    OldRefusalsCount,
    ConditionsAlwaysHold,
    LookupsAreMadeOnce,
    NextSessionDoesNotWait,
}

thread_local! {
    static BUG: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Makes this mistake from now on in this thread; none where it is `None`.
pub fn plant(bug: Option<Bug>) {
    BUG.set(bug);
}

impl Bug {
    pub fn is_planted(self) -> bool {
        BUG.get() == Some(self)
    }
}
