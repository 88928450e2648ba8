//! Bugs, which the simulator plants to measure its search.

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
    /// A pulled append is staged before an earlier one of its session.
    PullsOvertake,
    /// A donor discards the records that its learner still has to pull.
    DonorPinsNothing,
    /// A reader of a tag is not told of that tag's trim point.
    TagTrimNotReported,
    /// No color becomes idle, so checkpoints and reports visit all.
    ColorsStayActive,
    /// A donor sends changes that begin above its learner's commit.
    ChangesBeginTooLate,
    /// A tag that is forgotten keeps the last number in its page.
    ForgottenTagStaysInPage,
    /// A new base lacks the changes that were committed while it was written.
    RewriteLosesChanges,
    /// A rewrite ends before its page files are durable.
    PagesAreNotAwaited,
}

#[cfg(all(debug_assertions, any(test, feature = "planted-bugs")))]
pub(crate) use void_claims::{note_claim, presumed_retry};

/// The state that only [`Bug::CloneGetsVoidOutcome`] needs.
#[cfg(all(debug_assertions, any(test, feature = "planted-bugs")))]
mod void_claims {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use flexlog_protocol::{Append, Token};

    use crate::session::{Identity, Marked, Session};
    use crate::tags::Outcome;

    thread_local! {
        /// By token and digest: whether the numbered append is void, and has the same condition.
        static CLAIMS: RefCell<BTreeMap<(Token, u64), bool>> = RefCell::default();
    }

    pub(crate) fn note_claim(append: &Append, session: &Session) {
        let is_alike = matches!(
            session.marked(append.token().seq),
            Some(Marked { marks, outcome: Some(Outcome::Void(_)) }) if marks.condition.as_ref() == append.guard()
        );
        CLAIMS.with_borrow_mut(|claims| claims.insert((append.token(), append.digest()), is_alike));
    }

    pub(crate) fn presumed_retry(token: Token, claim: Identity) -> Option<Identity> {
        CLAIMS.with_borrow(|claims| claims.get(&(token, claim.digest)) == Some(&true)).then_some(claim)
    }
}
