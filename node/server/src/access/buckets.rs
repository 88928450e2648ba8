//! Rate limits on requests and bytes. Each is a token bucket, stored as the time up to which it is used (the generic
//! cell rate algorithm).
//!
//! An admitted request is charged its whole cost. A request larger than the bucket therefore passes, and later requests
//! wait longer; for a prefix limit, only those of the same principal. Requests are admitted in arrival order. Time is
//! an input.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::time::Duration;

use flexlog_protocol::access::AccessRefusal;
use flexlog_tree_config::access::{Limit, Subject};

use super::refusal::Refusal;

/// A bucket holds the tokens that accrue in this time.
const BURST: Duration = Duration::from_secs(1);
/// The longest delay that is reserved in advance. A client that leaves before its slot would make others wait
/// needlessly.
pub(crate) const HORIZON: Duration = Duration::from_secs(1);

/// The amount that a request is charged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Cost {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

impl Cost {
    /// The cost of any request other than an append.
    pub(crate) const REQUEST: Self = Self { records: 1, bytes: 0 };
}

/// A rate limiter's decision on a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RateDecision {
    Now,
    /// Admitted after this delay, which this subject's limit causes. The cost is charged.
    After(Duration, Subject),
    /// Not admitted within [`HORIZON`]. Nothing is charged.
    Later(Subject),
}

struct Bucket {
    subject: Subject,
    limit: Limit,
    /// The time up to which the bucket is used, for records and for bytes.
    used_until: [Duration; 2],
    /// The same times for each principal that recently exceeded a prefix's whole bucket with one request.
    debts: HashMap<String, [Duration; 2]>,
}

impl Bucket {
    fn wait(&self, now: Duration, principal: &str, part: usize) -> Duration {
        let debt = self.debts.get(principal).map(|debts| debts[part]).unwrap_or_default();
        self.used_until[part].max(debt).saturating_sub(now + BURST)
    }

    fn charge(&mut self, now: Duration, principal: &str, part: usize, mut time: Duration) {
        if time > BURST && matches!(self.subject, Subject::Prefix(_)) {
            self.debts.retain(|_, debts| debts.iter().any(|debt| *debt > now));
            let debt = &mut self.debts.entry(principal.to_owned()).or_default()[part];
            *debt = (*debt).max(now) + time;
            time = BURST;
        }
        // Charge from now, not from the request's slot: a principal's own limit must not delay a prefix that it shares.
        self.used_until[part] = self.used_until[part].max(now) + time;
    }

    fn applies(&self, principal: &str, color: Option<&str>) -> bool {
        match &self.subject {
            Subject::Principal(name) => name == principal,
            Subject::Prefix(prefix) => color.is_some_and(|color| color.starts_with(prefix)),
        }
    }

    /// The parts of a cost that this bucket limits, each as index, amount and rate.
    fn parts(&self, cost: Cost) -> impl Iterator<Item = (usize, u64, NonZeroU64)> + use<> {
        let parts = [(0, cost.records, self.limit.rate), (1, cost.bytes, self.limit.bytes)].into_iter();
        parts.filter_map(|(index, amount, rate)| Some((index, amount, rate.filter(|_| amount > 0)?)))
    }
}

/// The buckets of a policy's limits.
#[derive(Default)]
pub(crate) struct Buckets(Vec<Bucket>);

impl Buckets {
    /// Replaces the limits. Unchanged limits keep their usage.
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

    /// The decision that a request would get. Charges nothing.
    pub(crate) fn peek(&self, now: Duration, principal: &str, color: Option<&str>, cost: Cost) -> RateDecision {
        let buckets = self.0.iter().filter(|bucket| bucket.applies(principal, color));
        let waits = buckets.flat_map(|bucket| {
            bucket.parts(cost).map(move |(index, ..)| (bucket.wait(now, principal, index), &bucket.subject))
        });
        match waits.max() {
            None | Some((Duration::ZERO, _)) => RateDecision::Now,
            Some((wait, subject)) if wait > HORIZON => RateDecision::Later(subject.clone()),
            Some((wait, subject)) => RateDecision::After(wait, subject.clone()),
        }
    }

    pub(crate) fn acquire(&mut self, now: Duration, principal: &str, color: Option<&str>, cost: Cost) -> RateDecision {
        let decision = self.peek(now, principal, color, cost);
        let is_admitted = !matches!(decision, RateDecision::Later(_));
        for bucket in self.0.iter_mut().filter(|bucket| is_admitted && bucket.applies(principal, color)) {
            for (index, amount, rate) in bucket.parts(cost) {
                let time = Duration::from_nanos(amount.saturating_mul(1_000_000_000).div_ceil(rate.get()));
                bucket.charge(now, principal, index, time);
            }
        }
        decision
    }
}

/// The message for a request that the limit of `subject` delays or refuses.
pub(crate) fn over_limit(subject: &Subject) -> Refusal {
    Refusal::new(
        AccessRefusal::OverLimit,
        format!("{subject} is over its rate limit: send less, or see `flexlog limit list`"),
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

    /// The number of 100-byte appends that each client gets through in 10 s, if it sends the next after its pause in
    /// milliseconds.
    fn passed<const N: usize>(mut buckets: Buckets, clients: [(&str, &str, u64); N]) -> [u64; N] {
        let mut due = [Duration::ZERO; N];
        let mut passed = [0; N];
        while let Some(index) =
            (0..N).min_by_key(|index| due[*index]).filter(|index| due[*index] < Duration::from_secs(10))
        {
            let (principal, color, pause) = clients[index];
            let (wait, count) =
                match buckets.acquire(due[index], principal, Some(color), Cost { records: 1, bytes: 100 }) {
                    RateDecision::Now => (Duration::ZERO, 1),
                    RateDecision::After(wait, _) => (wait, 1),
                    RateDecision::Later(_) => (HORIZON, 0),
                };
            due[index] += wait + Duration::from_millis(pause);
            passed[index] += count;
        }
        passed
    }

    #[test]
    fn a_principal_is_limited_across_connections_without_slowing_others() {
        let greedy = Subject::Principal("greedy".into());
        let clients = [("greedy", "a", 0), ("greedy", "b", 0), ("modest", "a", 100)];
        for limit in [(greedy.clone(), 100, 0), (greedy, 0, 10_000)] {
            let [first, second, modest] = passed(buckets(&[limit]), clients);
            // Ten seconds, plus a burst of one.
            assert!((1100..=1103).contains(&(first + second)), "{first} + {second}");
            assert_eq!(modest, 100);
        }
    }

    #[test]
    fn a_prefix_limit_is_shared_fairly_and_spares_other_colors() {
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
        let mut acquire = |secs, requester, records| {
            buckets.acquire(Duration::from_secs(secs), requester, Some("team/a"), Cost { records, bytes: 0 })
        };
        assert_eq!([acquire(0, "greedy", 400), acquire(0, "modest", 1)], [RateDecision::Now, RateDecision::Now]);
        assert_eq!(
            [acquire(37, "greedy", 1), acquire(39, "greedy", 1)],
            [RateDecision::Later(team), RateDecision::Now]
        );
    }

    #[test]
    fn a_large_append_passes_and_is_paid_for_by_appends_alone() {
        let app = Subject::Principal("app".into());
        let mut buckets = buckets(&[(app.clone(), 0, 1000)]);
        let mut acquire = |secs, cost| buckets.acquire(Duration::from_secs(secs), "app", None, cost);
        let large = Cost { records: 1, bytes: 60_000 };
        assert_eq!([acquire(0, large), acquire(57, large)], [RateDecision::Now, RateDecision::Later(app.clone())]);
        assert_eq!(
            [acquire(57, Cost::REQUEST), acquire(58, large)],
            [RateDecision::Now, RateDecision::After(HORIZON, app)]
        );
    }
}
