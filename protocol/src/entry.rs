//! The entries of the shard log, which the leader writes and all members keep in the same order.

use uuid::Uuid;

use crate::ids::{Color, Epoch, Lsn, SeqNum, SessionId, Token, View};
use crate::record::Tag;
use crate::transfer::Command;

/// One entry of a shard log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The entry's log index: contiguous from 1, also across leader epochs.
    pub lsn: Lsn,
    /// The epoch of the leader that wrote the entry.
    pub epoch: Epoch,
    /// The entry's content.
    pub body: Body,
}

/// The content of an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Numbers for staged records, in the order in which they were granted.
    Assign(Vec<Assign>),
    /// These `count` numbers from `first` on name no record. If they lie below the end of the color's numbers in this
    /// log, their records are removed.
    Hole {
        /// The color of the numbers.
        color: Color,
        /// The first number of the hole.
        first: SeqNum,
        /// The count of numbers, all of one epoch.
        count: u32,
    },
    /// `color` has no number at or above `end` in the epoch of `end`, and none at all in the epochs between that and
    /// `next`.
    EpochEnd {
        /// The color whose epoch ends.
        color: Color,
        /// Exclusive end of the epoch.
        end: SeqNum,
        /// The color's next epoch.
        next: Epoch,
    },
    /// A membership change: from this entry on, a commit needs the members of this view.
    NewView(View),
    /// A client's session begins; its id is this entry's (epoch, lsn). The same nonce again names the first session.
    OpenSession {
        /// Chosen at random by the client.
        nonce: Uuid,
    },
    /// Closes a session, and drops its staged appends that have no number.
    CloseSession(SessionId),
    /// Trims `color`: its records at or below `upto` may be discarded.
    Trim {
        /// The color to trim.
        color: Color,
        /// The upper bound, inclusive.
        upto: SeqNum,
    },
    /// A decision or a tag trim, which members apply on commit.
    Note(Note),
    /// A step of a backup, a restore or a move.
    Command(Command),
}

/// A client's update to a shard's state. The leader logs it at a member's request without interpreting it, and members
/// apply it once it commits. Every note is idempotent.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Note {
    /// Commits or aborts an atomic append. The first logged outcome of a decision is final, and closing its session
    /// aborts it unless it has committed. This shard's records that wait for the decision become visible or void.
    Decide {
        /// The decision. It names this shard, an open session of the client, and a seq that the client chooses.
        decision: Token,
        /// `true` to commit, `false` to abort.
        commit: bool,
    },
    /// Applies a decision's outcome to the records of `color` that wait for it.
    Resolve {
        /// The color.
        color: Color,
        /// The decision.
        decision: Token,
        /// The outcome recorded at the decision's shard.
        commit: bool,
    },
    /// Discards a decision that all of its colors have resolved.
    Forget {
        /// The decision.
        decision: Token,
    },
    /// Trims the records of `color` up to `upto` under this tag.
    ///
    /// This is the only note that affects conditions, and it does so from its entry's place in the log.
    TrimTag {
        /// The color.
        color: Color,
        /// The sub-stream.
        tag: Tag,
        /// The upper bound, inclusive.
        upto: SeqNum,
        /// Also forgets the tag's last number, unless that is above `upto`. Conditions then treat the tag as unused.
        forget: bool,
    },
}

/// Numbers for `tokens` appends of consecutive seqs of one session, each of `records` records, all of one color.
///
/// The token `token.plus(i)` gets the numbers from `first + i · records` on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Assign {
    /// The token of the first append.
    pub token: Token,
    /// The number of appends.
    pub tokens: u32,
    /// The number of records in each append.
    pub records: u32,
    /// The color of the appends.
    pub color: Color,
    /// The first number; `tokens · records` numbers from here are contiguous and of one epoch.
    pub first: SeqNum,
}

impl Assign {
    /// Numbers for one append.
    #[must_use]
    pub fn one(token: Token, color: Color, first: SeqNum, records: u32) -> Self {
        Self { token, tokens: 1, records, color, first }
    }

    /// The count of numbers that the run assigns.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.tokens * self.records
    }

    /// The exclusive end of the run's numbers.
    ///
    /// Saturates where the epoch has no such number; decoders refuse that with [`Assign::is_sound`].
    #[must_use]
    pub fn end(&self) -> SeqNum {
        self.first.plus(self.count()).unwrap_or(SeqNum::new(self.first.epoch(), u32::MAX))
    }

    /// Whether the counts fit into one epoch; checked on everything that comes from the media or the network.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.tokens > 0
            && self.records > 0
            && self.tokens.checked_mul(self.records).is_some_and(|count| self.first.plus(count).is_some())
            && self.token.seq.checked_add(u64::from(self.tokens)).is_some()
    }

    /// Iterates over each append's token and first number.
    pub fn each(&self) -> impl Iterator<Item = (Token, SeqNum)> + use<> {
        let this = *self;
        (0..this.tokens).map(move |i| {
            let counter = this.first.counter() + i * this.records;
            (this.token.plus(u64::from(i)), SeqNum::new(this.first.epoch(), counter))
        })
    }

    /// Merges `other` into this run, if it directly follows it.
    ///
    /// Returns whether the runs were merged.
    pub fn extend(&mut self, other: &Self) -> bool {
        let is_contiguous = other.color == self.color
            && other.records == self.records
            && other.token == self.token.plus(u64::from(self.tokens))
            && self.first.plus(self.count()) == Some(other.first);
        if is_contiguous {
            self.tokens += other.tokens;
        }
        is_contiguous
    }
}

/// Appends `assign` to `list`, merging it into the last run if it directly follows that.
pub fn push_assign(list: &mut Vec<Assign>, assign: Assign) {
    if !list.last_mut().is_some_and(|last| last.extend(&assign)) {
        list.push(assign);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ShardId;

    fn assign(seq: u64, counter: u32, records: u32) -> Assign {
        let session = SessionId { epoch: Epoch(1), lsn: Lsn(2) };
        let token = Token { shard: ShardId(0), session, seq };
        Assign::one(token, Color(7), SeqNum::new(Epoch(1), counter), records)
    }

    #[test]
    fn adjacent_assignments_are_merged() {
        let mut list = Vec::new();
        for i in 0..5 {
            push_assign(&mut list, assign(10 + i, 100 + 2 * i as u32, 2));
        }
        push_assign(&mut list, assign(16, 110, 2));
        push_assign(&mut list, assign(17, 112, 1));
        assert_eq!(list.iter().map(|a| a.tokens).collect::<Vec<_>>(), [5, 1, 1]);
        let each: Vec<_> = list[0].each().map(|(t, n)| (t.seq, n.counter())).collect();
        assert_eq!(each, [(10, 100), (11, 102), (12, 104), (13, 106), (14, 108)]);
        assert_eq!(list[0].end(), SeqNum::new(Epoch(1), 110));
    }

    #[test]
    fn counts_beyond_an_epoch_are_unsound() {
        assert!(assign(1, u32::MAX - 2, 2).is_sound());
        assert!(!assign(1, u32::MAX - 1, 2).is_sound());
        assert!(!assign(1, 0, 0).is_sound());
        assert!(!Assign { tokens: u32::MAX, ..assign(1, 0, 2) }.is_sound());
    }
}
