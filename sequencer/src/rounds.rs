//! Tail queries to the parent, batched into rounds.
//!
//! A query joins only a round that has not been sent, so the answer is never older than the query. At most one round is
//! in flight; queries that arrive meanwhile share the next.

use flexlog_protocol::Color;

/// The limit of postponed queries. Beyond it the oldest are dropped: their readers are the first to time out.
const MAX_POSTPONED: usize = 1 << 14;

/// A query for the tails of some colors.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Query<C> {
    /// The index of the child, or the slot of the member.
    pub(crate) from: usize,
    /// The sender's id for the query.
    pub(crate) id: u64,
    pub(crate) colors: C,
}

#[derive(Debug, Default)]
pub(crate) struct Rounds<C> {
    waiting: Vec<Query<C>>,
    /// Queries that their round left unanswered, oldest first.
    postponed: Vec<Query<C>>,
    /// The number of the last round; 0 before the first.
    last: u64,
    /// The colors and the queries of the last round, until it is finished.
    in_flight: Option<(Vec<Color>, Vec<Query<C>>)>,
}

impl<C: AsRef<[Color]>> Rounds<C> {
    pub(crate) fn push(&mut self, query: Query<C>) {
        self.waiting.push(query);
    }

    /// Removes and returns the waiting queries that need no round.
    pub(crate) fn take_if(&mut self, mut is_local: impl FnMut(&Query<C>) -> bool) -> Vec<Query<C>> {
        self.waiting.extract_if(.., |query| is_local(query)).collect()
    }

    /// Begins a round with all waiting queries, unless one is in flight. Returns its number and its remote colors.
    pub(crate) fn begin(&mut self, is_remote: impl Fn(&Color) -> bool) -> Option<(u64, Vec<Color>)> {
        if self.in_flight.is_some() || self.waiting.is_empty() {
            return None;
        }
        let queries = std::mem::take(&mut self.waiting);
        let mut colors: Vec<_> = queries.iter().flat_map(|q| q.colors.as_ref()).copied().filter(is_remote).collect();
        colors.sort_unstable();
        colors.dedup();
        self.last += 1;
        self.in_flight = Some((colors, queries));
        self.in_flight().map(|(round, colors)| (round, colors.to_vec()))
    }

    /// The number and the colors of the round in flight.
    pub(crate) fn in_flight(&self) -> Option<(u64, &[Color])> {
        self.in_flight.as_ref().map(|(colors, _)| (self.last, colors.as_slice()))
    }

    /// The colors of all unanswered queries.
    pub(crate) fn colors(&self) -> impl Iterator<Item = Color> {
        let in_flight = self.in_flight.iter().flat_map(|(colors, _)| colors);
        self.waiting.iter().chain(&self.postponed).flat_map(|query| query.colors.as_ref()).chain(in_flight).copied()
    }

    /// Ends `round` if it is in flight, and returns its queries.
    pub(crate) fn finish(&mut self, round: u64) -> Vec<Query<C>> {
        self.in_flight.take_if(|_| round == self.last).map_or(Vec::new(), |(_, queries)| queries)
    }

    /// Takes queries out of the round in flight until [`Rounds::resume`]. Returns whether any query is postponed.
    pub(crate) fn postpone(&mut self, is_unanswered: impl Fn(&Query<C>) -> bool) -> bool {
        if let Some((_, queries)) = &mut self.in_flight {
            self.postponed.extend(queries.extract_if(.., |query| is_unanswered(query)));
        }
        self.postponed.drain(..self.postponed.len().saturating_sub(MAX_POSTPONED));
        !self.postponed.is_empty()
    }

    /// Adds the postponed queries to the next round.
    pub(crate) fn resume(&mut self) {
        self.waiting.splice(..0, self.postponed.drain(..));
    }

    /// Drops the queries of a sender that was replaced: its successor has ids of its own, and asks again.
    pub(crate) fn forget(&mut self, from: usize) {
        self.waiting.retain(|query| query.from != from);
        self.postponed.retain(|query| query.from != from);
        if let Some((_, queries)) = &mut self.in_flight {
            queries.retain(|query| query.from != from);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RED: Color = Color(1);
    const BLUE: Color = Color(2);
    const OWN: Color = Color(3);

    fn query(from: usize, colors: &[Color]) -> Query<Vec<Color>> {
        Query { from, id: 1, colors: colors.to_vec() }
    }

    #[test]
    fn a_query_joins_no_round_that_was_sent() {
        let mut rounds = Rounds::default();
        assert_eq!(rounds.begin(|_| true), None);
        rounds.push(query(0, &[BLUE, OWN]));
        rounds.push(query(1, &[RED, BLUE]));
        assert_eq!(rounds.begin(|color| *color != OWN), Some((1, vec![RED, BLUE])));
        rounds.push(query(2, &[RED]));
        assert_eq!(rounds.begin(|_| true), None, "one at a time");
        assert_eq!(rounds.finish(2), []);
        assert_eq!(rounds.finish(1), [query(0, &[BLUE, OWN]), query(1, &[RED, BLUE])]);
        assert_eq!(rounds.finish(1), [], "a round finishes once");
        assert_eq!(rounds.begin(|_| true), Some((2, vec![RED])));
        rounds.forget(2);
        assert_eq!(rounds.in_flight(), Some((2, &[RED][..])));
        assert_eq!(rounds.finish(2), []);
    }

    #[test]
    fn a_local_query_waits_for_no_round() {
        let mut rounds = Rounds::default();
        rounds.push(query(0, &[OWN]));
        rounds.push(query(1, &[OWN, RED]));
        assert_eq!(rounds.take_if(|query| query.colors == [OWN]), [query(0, &[OWN])]);
        assert_eq!(rounds.begin(|color| *color != OWN), Some((1, vec![RED])));
    }
}
