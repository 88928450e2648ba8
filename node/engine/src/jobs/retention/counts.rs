//! Decides when the replica counts a color that has a limit of bytes, and continues each count to its end. It is pure.
//!
//! A count normally reads only the newest records, but after trims of tags or compaction it may read many. So a color
//! then rests in proportion, unless so much is appended that it may be well beyond its limit.

use std::collections::VecDeque;

use flexlog_protocol::api::{Answer, Failure, StatsReport};
use flexlog_protocol::{Color, SeqNum};
use rustc_hash::FxHashMap;

use crate::jobs::JobRequest;

const MAX_IN_FLIGHT: usize = 32;
/// A color rests for a second, and for another for each this many requests of its count.
const REQUESTS_PER_SECOND: u64 = 4;
const MAX_REST_SECS: u64 = 60;
const RETRY_SECS: u64 = 5;

/// The appended bytes by which a color may exceed `limit` before it is counted at once.
pub(super) fn slack(limit: u64) -> u64 {
    (limit / 64).max(1 << 20)
}

/// What a count depends on. Trims and removals only lower its result, so they need no new count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Question {
    pub(super) limit: u64,
    /// The number above the readable records.
    pub(super) end: SeqNum,
}

/// An unfinished count.
#[derive(Clone, Copy, Debug)]
pub(super) struct Count {
    pub(super) color: Color,
    pub(super) question: Question,
    /// The engine's count of staged bytes at its start.
    staged: u64,
    requests: u64,
}

impl Count {
    pub(super) fn request(&self) -> JobRequest {
        JobRequest::FindExcess { color: self.color, upto: self.question.end, limit: self.question.limit }
    }
}

/// The last record that is followed by the limit, if any.
type Outcome = Result<Option<SeqNum>, Failure>;

#[derive(Debug)]
enum State {
    Counting,
    /// The next count waits until the time `until`, or until the staged bytes reach `mark`.
    Resting {
        answered: Question,
        until: u64,
        mark: u64,
    },
}

#[derive(Debug, Default)]
pub(super) struct Counts {
    colors: FxHashMap<Color, State>,
    /// Each color that is counting is queued, in flight or answered.
    queued: VecDeque<Count>,
    in_flight: usize,
    answered: Vec<(Count, Answer)>,
}

impl Counts {
    /// Starts a count if one is due. Returns whether the question is still open.
    pub(super) fn ask(&mut self, now: u64, color: Color, question: Question, staged: u64) -> bool {
        match self.colors.get(&color) {
            Some(State::Resting { answered, .. }) if *answered == question => return false,
            Some(&State::Resting { answered, until, mark })
                if now < until && staged < mark && question == Question { end: question.end, ..answered } => {}
            Some(State::Counting) => {}
            _ => {
                self.colors.insert(color, State::Counting);
                self.queued.push_back(Count { color, question, staged, requests: 0 });
            }
        }
        true
    }

    /// Forgets a color's last count, unless it is unfinished.
    pub(super) fn forget(&mut self, color: Color) {
        if let Some(State::Resting { .. }) = self.colors.get(&color) {
            self.colors.remove(&color);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queued.is_empty() && self.in_flight == 0 && self.answered.is_empty()
    }

    /// The next count to send a request for.
    pub(super) fn next_request(&mut self) -> Option<Count> {
        if self.in_flight >= MAX_IN_FLIGHT {
            return None;
        }
        let mut count = self.queued.pop_front()?;
        count.requests += 1;
        self.in_flight += 1;
        Some(count)
    }

    pub(super) fn on_answer(&mut self, mut count: Count, answer: Answer) {
        self.in_flight -= 1;
        if let Answer::Stats { report: StatsReport::Counting(end), .. } = answer {
            count.question.end = end;
            self.queued.push_back(count);
        } else {
            self.answered.push((count, answer));
        }
    }

    /// The next count that has ended.
    pub(super) fn next_outcome(&mut self, now: u64) -> Option<(Count, Outcome)> {
        let (count, answer) = self.answered.pop()?;
        let mut answered = count.question;
        let mut until = now + MAX_REST_SECS.min(1 + count.requests / REQUESTS_PER_SECOND);
        let mut mark = count.staged + slack(answered.limit);
        let outcome = match answer {
            Answer::Since { number, .. } => Ok(number.below()),
            Answer::Stats { report: StatsReport::Counted(tally), .. } => {
                mark = mark.saturating_add(answered.limit.saturating_sub(tally.bytes));
                Ok(None)
            }
            Answer::Failed { why, .. } => {
                answered.end = SeqNum::MIN;
                until += RETRY_SECS;
                mark = u64::MAX;
                Err(why)
            }
            _ => Ok(None),
        };
        self.colors.insert(count.color, State::Resting { answered, until, mark });
        Some((count, outcome))
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::api::Tally;

    use super::*;

    #[test]
    fn a_long_count_is_repeated_after_a_rest_or_if_the_limit_may_be_exceeded() {
        let first = Question { limit: 10 << 20, end: SeqNum::from_raw(5) };
        let longer = Question { end: SeqNum::from_raw(6), ..first };
        for (now, question, staged, is_repeated) in [
            (100, first, 100 << 20, false),
            (10, longer, 6 << 20, false),
            (10, longer, 7 << 20, true),
            (11, longer, 0, true),
            (0, Question { limit: 1, ..first }, 0, true),
        ] {
            let mut counts = Counts::default();
            counts.ask(0, Color(1), first, 0);
            while let Some(count) = counts.next_request() {
                let report = match count.requests {
                    40 => StatsReport::Counted(Tally { bytes: 4 << 20, ..Tally::default() }),
                    _ => StatsReport::Counting(first.end),
                };
                counts.on_answer(count, Answer::Stats { id: 1, report });
            }
            assert_eq!(counts.next_outcome(0).unwrap().1, Ok(None));
            assert_eq!(counts.ask(now, Color(1), question, staged), question != first);
            assert_eq!(counts.is_idle(), !is_repeated, "{question:?} at {now}");
        }
    }
}
