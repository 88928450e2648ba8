//! The staged appends, by token.
//!
//! A session's appends are staged and numbered in the order of their tokens, so the newest run of consecutive tokens is
//! a queue, which takes no hashing. All others are in a map.

use std::collections::VecDeque;

use flexlog_protocol::{Color, Token};
use rustc_hash::FxHashMap;

use crate::index::zones::AppendSums;
use crate::layout::{ENTRY_HEADER, padded};

/// An append that waits for its numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StagedAt {
    /// The area offset of its entry.
    pub(crate) entry: u64,
    pub(crate) color: Color,
    pub(crate) records: u32,
    /// The length of its entry, with header and padding.
    pub(crate) bytes: u32,
    /// `None` if they are not known without reading it.
    pub(crate) sums: Option<AppendSums>,
}

impl StagedAt {
    pub(crate) fn new(entry: u64, color: Color, records: u32, body_len: usize) -> Self {
        Self { entry, color, records, bytes: padded(ENTRY_HEADER + body_len) as u32, sums: None }
    }
}

/// The staged appends, which wait for their sequence numbers, by token.
#[derive(Debug, Default)]
pub(super) struct StagedMap {
    /// The token of the run's front.
    first: Token,
    run: VecDeque<StagedAt>,
    /// The appends that are not in the run.
    others: FxHashMap<Token, StagedAt>,
}

impl StagedMap {
    /// The index that a token has, or would have, in the run.
    #[inline]
    fn run_index(&self, token: Token) -> Option<usize> {
        let same_session = (token.shard, token.session) == (self.first.shard, self.first.session);
        usize::try_from(token.seq.wrapping_sub(self.first.seq)).ok().filter(|_| same_session)
    }

    /// Removes the front of the run.
    #[inline]
    fn pop(&mut self) -> Option<(Token, StagedAt)> {
        let front = (self.first, self.run.pop_front()?);
        self.first.seq = self.first.seq.wrapping_add(1);
        Some(front)
    }

    /// Moves `count` appends from the front of the run to the map.
    fn spill(&mut self, count: usize) {
        for _ in 0..count {
            let Some((token, staged)) = self.pop() else { return };
            self.others.insert(token, staged);
        }
    }

    /// Inserts an append, and returns the token's previous one.
    #[inline]
    pub(super) fn insert(&mut self, token: Token, staged: StagedAt) -> Option<StagedAt> {
        if self.run_index(token) != Some(self.run.len()) {
            self.spill(self.run.len());
            self.first = token;
        }
        self.run.push_back(staged);
        if self.others.is_empty() { None } else { self.others.remove(&token) }
    }

    #[inline]
    pub(super) fn remove(&mut self, token: Token) -> Option<StagedAt> {
        let Some(run_index) = self.run_index(token).filter(|run_index| *run_index < self.run.len()) else {
            return self.others.remove(&token);
        };
        if run_index > 0 {
            self.spill(run_index);
        }
        self.pop().map(|(_, staged)| staged)
    }

    pub(super) fn get(&self, token: Token) -> Option<&StagedAt> {
        self.run_index(token).and_then(|run_index| self.run.get(run_index)).or_else(|| self.others.get(&token))
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.run.len() + self.others.len()
    }

    /// The appends, in arbitrary order.
    pub(super) fn values(&self) -> impl Iterator<Item = &StagedAt> {
        self.run.iter().chain(self.others.values())
    }

    /// The tokens and their appends, in arbitrary order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Token, &StagedAt)> {
        let tokens = (0..).map(|nth| Token { seq: self.first.seq.wrapping_add(nth), ..self.first });
        tokens.zip(&self.run).chain(self.others.iter().map(|(token, staged)| (*token, staged)))
    }

    /// Approximate memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.run.capacity() * size_of::<StagedAt>() + self.others.capacity() * size_of::<(Token, StagedAt)>()
    }
}

impl FromIterator<(Token, StagedAt)> for StagedMap {
    fn from_iter<I: IntoIterator<Item = (Token, StagedAt)>>(staged: I) -> Self {
        Self { others: staged.into_iter().collect(), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flexlog_protocol::{Lsn, SessionId};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in proptest::collection::vec((any::<bool>(), 0u64..2, 0u64..8, 1u64..5), 1..40)) {
            let mut map = StagedMap::default();
            let mut model = BTreeMap::new();
            // Straddle the wraparound of `seq`, since a client may send such values.
            let token = |session, seq: u64| {
                let session = SessionId { lsn: Lsn(session), ..SessionId::default() };
                Token { session, seq: seq.wrapping_sub(4), ..Token::default() }
            };
            for (step, (inserts, session, first, count)) in (0..).zip(steps) {
                for seq in first..first + count {
                    let token = token(session, seq);
                    let staged = StagedAt { entry: 16 * step + seq, color: Color(1), records: 1, bytes: 16, sums: None };
                    if inserts {
                        prop_assert_eq!(map.insert(token, staged), model.insert(token, staged));
                    } else {
                        prop_assert_eq!(map.remove(token), model.remove(&token));
                    }
                }
                for token in (0..24).map(|nth| token(nth % 2, nth / 2)) {
                    prop_assert_eq!(map.get(token), model.get(&token));
                }
                prop_assert!(map.iter().all(|(token, staged)| model.get(&token) == Some(staged)));
                prop_assert_eq!((map.len(), map.values().count()), (model.len(), model.len()));
            }
        }
    }
}
