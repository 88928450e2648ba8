//! Bugs, which the simulator plants to measure its search.

/// A bug that the simulator can switch on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Bug {
    /// A learner's tail query brings back a forgotten narrow color.
    LearnerRevivesColor,
    /// Each pause of the leader restarts its members' timeouts.
    PauseRestartsTimeout,
    /// A delayed drop brings back a forgotten color.
    LateDropRevivesColor,
    /// A color is loaded from a member whose commit is below its last entry.
    EndLoadedTooEarly,
}
