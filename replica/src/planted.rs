//! Former bugs, which the simulator plants to measure its search.

/// A bug that the simulator can switch on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Bug {
    /// A client that repeats a commit after a server has forgotten it is told of an abort.
    ForgottenCommitIsAborted,
    /// A clone's append counts as the retry of a void append with the same condition.
    CloneGetsVoidOutcome,
    /// An earlier leader's entries are acknowledged before their commit.
    EarlierEntriesAcknowledged,
    /// A learner without space does not apply its donor's trims.
    FullLearnerIgnoresTrims,
    /// A member that no leader has confirmed reports a missing record as lost.
    UnconfirmedMemberReportsLoss,
}
