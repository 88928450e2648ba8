//! Limits on rate and bytes: a token bucket for each, kept as the time up to which it is used (the generic cell rate algorithm).
//!
//! A request takes its whole cost once it is its turn, so one that is larger than a bucket passes, and those behind it wait the
//! longer; at a prefix, only those of its own principal. Turns are given in the order of asking. It is told the time.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::time::Duration;

use flexlog_protocol::access::AccessRefusal;
use flexlog_tree_config::access::{Limit, Subject};

use super::refusal::Refusal;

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
    /// The same for each principal that has lately taken more of a prefix at once than the bucket holds.
    debts: HashMap<String, [Duration; 2]>,
}

impl Bucket {
    fn wait(&self, now: Duration, principal: &str, part: usize) -> Duration {
        let debt = self.debts.get(principal).map(|debts| debts[part]).unwrap_or_default();
        self.used_until[part].max(debt).saturating_sub(now + BURST)
    }

    fn take(&mut self, now: Duration, principal: &str, part: usize, mut time: Duration) {
        if time > BURST && matches!(self.subject, Subject::Prefix(_)) {
            self.debts.retain(|_, debts| debts.iter().any(|debt| *debt > now));
            let debt = &mut self.debts.entry(principal.to_owned()).or_default()[part];
            (*debt, time) = ((*debt).max(now) + time, BURST);
        }
        // From now, and not from its turn: a principal's own limit must not hold up a prefix that it shares.
        self.used_until[part] = self.used_until[part].max(now) + time;
    }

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
                debts: old.map(|old| old.debts.clone()).unwrap_or_default(),
            }
        };
        self.0 = limits.iter().map(bucket).collect();
    }

    /// When a request's turn would be. Takes nothing.
    pub(crate) fn peek(&self, now: Duration, principal: &str, color: Option<&str>, cost: Cost) -> Turn {
        let buckets = self.0.iter().filter(|bucket| bucket.applies(principal, color));
        let waits = buckets.flat_map(|bucket| {
            bucket.parts(cost).map(move |(at, ..)| (bucket.wait(now, principal, at), &bucket.subject))
        });
        match waits.max() {
            None | Some((Duration::ZERO, _)) => Turn::Now,
            Some((wait, subject)) if wait > HORIZON => Turn::Later(subject.clone()),
            Some((wait, subject)) => Turn::After(wait, subject.clone()),
        }
    }

    pub(crate) fn turn(&mut self, now: Duration, principal: &str, color: Option<&str>, cost: Cost) -> Turn {
        let turn = self.peek(now, principal, color, cost);
        let is_given = !matches!(turn, Turn::Later(_));
        for bucket in self.0.iter_mut().filter(|bucket| is_given && bucket.applies(principal, color)) {
            for (at, amount, rate) in bucket.parts(cost) {
                let time = Duration::from_nanos(amount.saturating_mul(1_000_000_000).div_ceil(rate.get()));
                bucket.take(now, principal, at, time);
            }
        }
        turn
    }
}

/// Why a request of `subject` waits, or is refused.
pub(crate) fn over_limit(subject: &Subject) -> Refusal {
    Refusal::new(
        AccessRefusal::OverLimit,
        format!("{subject} may take no more now: send less, or see `flexlog limit list`"),
    )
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
    fn a_large_append_to_a_prefix_is_paid_for_by_its_principal_alone() {
        let team = Subject::Prefix("team/".into());
        let mut buckets = buckets(&[(team.clone(), 10, 0)]);
        let mut turn = |secs, who, records| {
            buckets.turn(Duration::from_secs(secs), who, Some("team/a"), Cost { records, bytes: 0 })
        };
        assert_eq!([turn(0, "greedy", 400), turn(0, "modest", 1)], [Turn::Now, Turn::Now]);
        assert_eq!([turn(37, "greedy", 1), turn(39, "greedy", 1)], [Turn::Later(team), Turn::Now]);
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
