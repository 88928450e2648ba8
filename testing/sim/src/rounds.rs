//! Limits how long the end of a run waits for appends.
//!
//! A jump of the clock fires each timer once, so a long backlog takes many rounds, however much time they stand for.

use crate::history::History;

/// More rounds than a leader needs to repeat a request to pull.
const STALLED_ROUNDS: usize = 20;
/// A backlog may take this many times the limit.
const MAX_FACTOR: usize = 10;

/// Counts rounds up to a limit, and beyond it while appends still get their numbers.
#[derive(Default)]
pub(crate) struct Rounds {
    limit: usize,
    next: usize,
    numbered: usize,
    last_progress: usize,
}

impl Rounds {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    pub(crate) fn next(&mut self, history: &History) -> Option<usize> {
        let round = self.next;
        self.next += 1;
        if self.numbered < history.tokens.len() {
            self.numbered = history.tokens.len();
            self.last_progress = round;
        }
        (round < (self.last_progress + STALLED_ROUNDS).clamp(self.limit, MAX_FACTOR * self.limit)).then_some(round)
    }
}
