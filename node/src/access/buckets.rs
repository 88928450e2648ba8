//! Limits on rate and bytes: a token bucket for each, kept as the time up to which it is used (the generic cell rate algorithm).
//!
//! A request takes its whole cost once it is its turn, so one that is larger than a bucket passes, and those behind it wait the
//! longer. Turns are given in the order of asking. It is told the time.

use std::num::NonZeroU64;
use std::time::Duration;

use flexlog_tree_config::access::{Limit, Subject};

/// A bucket holds what flows in within this time.
const BURST: Duration = Duration::from_secs(1);
/// No turn is given that is further off: a client that leaves before its turn would have others wait for nothing.
pub(crate) const HORIZON: Duration = Duration::from_secs(1);

/// What a request takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Cost {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

impl Cost {
    /// Of every request but an append.
    pub(crate) const REQUEST: Self = Self { records: 1, bytes: 0 };
}

/// When a request may go on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Turn {
    Now,
    /// After this time, for the limit of this subject. Its cost is taken.
    After(Duration, Subject),
    /// Not within the [`HORIZON`]. Nothing is taken.
    Later(Subject),
}

struct Bucket {
    subject: Subject,
    limit: Limit,
    /// Of records and of bytes.
    used_until: [Duration; 2],
}

impl Bucket {
    fn applies(&self, principal: &str, color: Option<&str>) -> bool {
        match &self.subject {
            Subject::Principal(name) => name == principal,
            Subject::Prefix(prefix) => color.is_some_and(|color| color.starts_with(prefix)),
        }
    }

    /// The parts of a cost that it bounds: their index, amount and rate.
    fn parts(&self, cost: Cost) -> impl Iterator<Item = (usize, u64, NonZeroU64)> + use<> {
        let parts = [(0, cost.records, self.limit.rate), (1, cost.bytes, self.limit.bytes)].into_iter();
        parts.filter_map(|(at, amount, rate)| Some((at, amount, rate.filter(|_| amount > 0)?)))
    }
}

/// The buckets of a policy's limits.
#[derive(Default)]
pub(crate) struct Buckets(Vec<Bucket>);

impl Buckets {
    /// Limits that are as before keep what was taken of them.
    pub(crate) fn set_limits(&mut self, limits: &[(Subject, Limit)]) {
        let bucket = |(subject, limit): &(Subject, Limit)| {
            let old = self.0.iter().find(|old| old.subject == *subject && old.limit == *limit);
            Bucket {
                subject: subject.clone(),
                limit: *limit,
                used_until: old.map(|old| old.used_until).unwrap_or_default(),
            }
        };
        self.0 = limits.iter().map(bucket).collect();
    }

    pub(crate) fn turn(&mut self, now: Duration, principal: &str, color: Option<&str>, cost: Cost) -> Turn {
        let buckets = self.0.iter().filter(|bucket| bucket.applies(principal, color));
        let waits = buckets.flat_map(|bucket| {
            bucket.parts(cost).map(move |(at, ..)| (bucket.used_until[at].saturating_sub(now + BURST), &bucket.subject))
        });
        let turn = match waits.max() {
            None => return Turn::Now,
            Some((Duration::ZERO, _)) => Turn::Now,
            Some((wait, subject)) if wait > HORIZON => return Turn::Later(subject.clone()),
            Some((wait, subject)) => Turn::After(wait, subject.clone()),
        };
        for bucket in self.0.iter_mut().filter(|bucket| bucket.applies(principal, color)) {
            for (at, amount, rate) in bucket.parts(cost) {
                let time = Duration::from_nanos(amount.saturating_mul(1_000_000_000).div_ceil(rate.get()));
                // From now, and not from its turn: a principal's own limit must not hold up a prefix that it shares.
                bucket.used_until[at] = bucket.used_until[at].max(now) + time;
            }
        }
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buckets(limits: &[(Subject, u64, u64)]) -> Buckets {
        let limit =
            |rate, bytes| Limit { rate: NonZeroU64::new(rate), bytes: NonZeroU64::new(bytes), ..Limit::default() };
        let limits: Vec<_> = limits.iter().map(|(of, rate, bytes)| (of.clone(), limit(*rate, *bytes))).collect();
        let mut buckets = Buckets::default();
        buckets.set_limits(&limits);
        buckets
    }

    /// How many appends of 100 bytes each client gets through in 10 s, if it always has another after its pause in milliseconds.
    fn passed<const N: usize>(mut buckets: Buckets, clients: [(&str, &str, u64); N]) -> [u64; N] {
        let (mut due, mut passed) = ([Duration::ZERO; N], [0; N]);
        while let Some(at) = (0..N).min_by_key(|at| due[*at]).filter(|at| due[*at] < Duration::from_secs(10)) {
            let (principal, color, pause) = clients[at];
            let (wait, count) = match buckets.turn(due[at], principal, Some(color), Cost { records: 1, bytes: 100 }) {
                Turn::Now => (Duration::ZERO, 1),
                Turn::After(wait, _) => (wait, 1),
                Turn::Later(_) => (HORIZON, 0),
            };
            due[at] += wait + Duration::from_millis(pause);
            passed[at] += count;
        }
        passed
    }

    #[test]
    fn a_greedy_principal_gets_its_limit_over_all_connections_and_a_modest_one_all_that_it_asks() {
        let greedy = Subject::Principal("greedy".into());
        let clients = [("greedy", "a", 0), ("greedy", "b", 0), ("modest", "a", 100)];
        for limit in [(greedy.clone(), 100, 0), (greedy, 0, 10_000)] {
            let [first, second, modest] = passed(buckets(&[limit]), clients);
            // Ten seconds and the burst of one.
            assert!((1100..=1103).contains(&(first + second)), "{first} + {second}");
            assert_eq!(modest, 100);
        }
    }

    #[test]
    fn a_prefix_is_shared_in_turns_and_others_are_not_touched() {
        let limits = [(Subject::Prefix("team/".into()), 100, 0), (Subject::Principal("slow".into()), 1, 0)];
        let clients = [("greedy", "team/a", 0), ("modest", "team/b", 100), ("slow", "team/c", 0), ("x", "other", 1)];
        let [greedy, modest, slow, other] = passed(buckets(&limits), clients);
        assert!((1100..=1104).contains(&(greedy + modest + slow)) && modest >= 80, "{greedy} {modest} {slow}");
        assert_eq!(other, 10_000);
    }

    #[test]
    fn a_large_append_passes_and_is_paid_for_by_appends_alone() {
        let app = Subject::Principal("app".into());
        let mut buckets = buckets(&[(app.clone(), 0, 1000)]);
        let mut turn = |secs, cost| buckets.turn(Duration::from_secs(secs), "app", None, cost);
        let large = Cost { records: 1, bytes: 60_000 };
        assert_eq!([turn(0, large), turn(57, large)], [Turn::Now, Turn::Later(app.clone())]);
        assert_eq!([turn(57, Cost::REQUEST), turn(58, large)], [Turn::Now, Turn::After(HORIZON, app)]);
    }
}
