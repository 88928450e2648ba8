//! Read-only access to the committed state of atomic appends, for the server that finishes abandoned ones.

use flexlog_protocol::{Color, Token};

use super::Replica;

impl Replica {
    /// The number of stored commits, or of stored aborts if that is higher.
    #[must_use]
    pub fn decision_slots(&self) -> usize {
        self.state.decisions.count(true).max(self.state.decisions.count(false))
    }

    /// The stored decisions, each with whether its session is open. Those of closed sessions are commits.
    pub fn decisions(&self) -> impl Iterator<Item = (Token, bool)> {
        let all = self.state.decisions.list().map(|(token, commit)| (token, commit, self.state.is_session_open(token)));
        all.filter_map(|(decision, commit, is_open)| (commit || is_open).then_some((decision, is_open)))
    }

    /// The decision and color of each pending part, ascending from above `after`.
    pub fn pending_parts(&self, after: Option<(Token, Color)>) -> impl Iterator<Item = (Token, Color)> {
        self.state.undecided.parts(after)
    }
}
