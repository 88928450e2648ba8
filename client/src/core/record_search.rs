//! Finds the next or previous record of a color that is spread over several shards, by combining the shards' answers.
//!
//! Each shard knows only its own records. The first record at or after a number is the smallest that any shard reports,
//! once every other shard has confirmed that it has none up to there. A shard that has not yet reached that number is
//! asked again, from where it stopped. For the last record at or before a number, one answer from each shard is enough:
//! each answer covers everything that was acknowledged before the request.

use flexlog_protocol::{Record, SeqNum};

/// The result of a search, at one shard or over all.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Nearest {
    /// The nearest record, with its number.
    Record(SeqNum, Record),
    /// Records were trimmed up to and including this number.
    Trimmed(SeqNum),
    /// No matching record exists below this number.
    None(SeqNum),
}

/// A search for the first record at or after a number.
#[derive(Debug)]
pub struct Next {
    from: SeqNum,
    /// Each shard's latest answer; `Nearest::None(SeqNum::MIN)` before its first.
    answers: Vec<Nearest>,
    asked: bool,
}

impl Next {
    /// Starts a search over `shards` shards.
    #[must_use]
    pub fn new(shards: usize, from: SeqNum) -> Self {
        Self { from, answers: vec![Nearest::None(SeqNum::MIN); shards], asked: false }
    }

    fn candidate(&self) -> Option<SeqNum> {
        let numbers = self.answers.iter().filter_map(|answer| match answer {
            Nearest::Record(number, _) => Some(*number),
            _ => None,
        });
        numbers.min()
    }

    fn trimmed(&self) -> Option<SeqNum> {
        let points = self.answers.iter().filter_map(|answer| match answer {
            Nearest::Trimmed(point) => Some(*point),
            _ => None,
        });
        points.max()
    }

    /// The shards to query now, each with the number to start from. Empty once the search is complete.
    pub fn asks(&mut self) -> Vec<(usize, SeqNum)> {
        let all = !std::mem::replace(&mut self.asked, true);
        let candidate = self.candidate();
        if self.trimmed().is_some() {
            return Vec::new();
        }
        let shards = self.answers.iter().enumerate().filter_map(|(shard, answer)| match answer {
            Nearest::None(below) if all || candidate.is_some_and(|candidate| *below <= candidate) => {
                Some((shard, self.from.max(*below)))
            }
            _ => None,
        });
        shards.collect()
    }

    /// Records a shard's answer.
    pub fn answered(&mut self, shard: usize, answer: Nearest) {
        if let Some(before) = self.answers.get_mut(shard) {
            *before = answer;
        }
    }

    /// The result. For an incomplete search, the number below which no shard has a matching record.
    #[must_use]
    pub fn outcome(self) -> Nearest {
        if let Some(point) = self.trimmed() {
            return Nearest::Trimmed(point);
        }
        let candidate = self.candidate();
        let bound = self.answers.iter().filter_map(|answer| match answer {
            Nearest::None(below) => Some(*below),
            _ => None,
        });
        match (candidate, bound.min()) {
            (Some(candidate), Some(bound)) if bound <= candidate => Nearest::None(bound),
            (None, bound) => Nearest::None(bound.unwrap_or(self.from)),
            (Some(candidate), _) => {
                let found =
                    self.answers.into_iter().find(|answer| matches!(answer, Nearest::Record(n, _) if *n == candidate));
                found.unwrap_or(Nearest::None(candidate))
            }
        }
    }
}

/// Combines the shards' answers into the last record at or before a number. `None` means that there is none.
#[must_use]
pub fn previous(answers: Vec<Option<Nearest>>) -> Option<Nearest> {
    // A reported record is above its own shard's trim point. If another shard's trim point covers it, it is trimmed.
    let key = |answer: &Nearest| match answer {
        Nearest::Record(number, _) => (*number, 0),
        Nearest::Trimmed(point) => (*point, 1),
        Nearest::None(_) => (SeqNum::MIN, 0),
    };
    answers.into_iter().flatten().max_by_key(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(raw: u64) -> SeqNum {
        SeqNum::from_raw(raw)
    }

    fn record(raw: u64) -> Nearest {
        Nearest::Record(n(raw), Record::new(raw.to_string()).unwrap())
    }

    #[test]
    fn the_smallest_candidate_wins_once_no_shard_can_have_a_smaller_one() {
        let mut next = Next::new(3, n(10));
        assert_eq!(next.asks(), [(0, n(10)), (1, n(10)), (2, n(10))]);
        next.answered(0, record(15));
        next.answered(1, Nearest::None(n(12)));
        next.answered(2, Nearest::None(n(16)));
        // Shard 1 may have one from 12 to 15.
        assert_eq!(next.asks(), [(1, n(12))]);
        next.answered(1, Nearest::None(n(15)));
        assert_eq!(next.asks(), [(1, n(15))], "the bound itself is not covered");
        next.answered(1, record(13));
        assert_eq!(next.asks(), []);
        assert_eq!(next.outcome(), record(13));
    }

    #[test]
    fn a_lagging_shard_bounds_the_result() {
        let mut next = Next::new(2, n(10));
        next.asks();
        next.answered(0, record(15));
        next.answered(1, Nearest::None(n(12)));
        assert_eq!(next.outcome(), Nearest::None(n(12)));
    }

    #[test]
    fn without_a_record_the_lowest_bound_counts_and_nobody_is_asked_again() {
        let mut next = Next::new(2, n(10));
        next.asks();
        next.answered(0, Nearest::None(n(30)));
        next.answered(1, Nearest::None(n(20)));
        assert_eq!(next.asks(), []);
        assert_eq!(next.outcome(), Nearest::None(n(20)));
    }

    #[test]
    fn what_one_shard_has_trimmed_is_trimmed() {
        let mut next = Next::new(2, n(10));
        next.asks();
        next.answered(0, record(11));
        next.answered(1, Nearest::Trimmed(n(14)));
        assert_eq!(next.asks(), []);
        assert_eq!(next.outcome(), Nearest::Trimmed(n(14)));
    }

    #[test]
    fn the_last_before_is_the_largest_unless_it_is_trimmed() {
        assert_eq!(previous(vec![Some(record(3)), None, Some(record(7))]), Some(record(7)));
        assert_eq!(previous(vec![None, None]), None);
        let trimmed = Nearest::Trimmed(n(7));
        assert_eq!(previous(vec![Some(record(7)), Some(trimmed.clone())]), Some(trimmed.clone()));
        assert_eq!(previous(vec![Some(record(8)), Some(trimmed)]), Some(record(8)));
    }
}
