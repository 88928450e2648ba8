//! Rate limits on requests and bytes. Each is a token bucket, stored as the time up to which it is used (the generic
//! cell rate algorithm).
//!
//! An admitted request is charged its whole cost. A request larger than the bucket therefore passes, and later requests
//! wait longer; for a prefix limit, only those of the same principal. Requests are admitted in arrival order. Time is
//! an input.
//!
//! An atomic append must not wait once one of its parts is staged, because readers then abort it. So a bucket that has
//! admitted one part admits the others, and a second attempt, *on credit*: they are charged, but do not wait.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::Request;
use flexlog_protocol::quota::{first_attempt, over_limit_text, retry_after_text};
use flexlog_protocol::{Append, Condition, Note, Token};
use flexlog_tree_config::access::{Limit, Scope, Subject};

use super::refusal::Refusal;

/// A bucket holds the tokens that accrue in this time.
const BURST: Duration = Duration::from_secs(1);
/// The longest delay that is reserved in advance. A client that leaves before its slot would make others wait
/// needlessly.
pub const HORIZON: Duration = Duration::from_secs(1);
/// The most that a principal gets on credit before it must wait again, in units of [`Cost::weight`].
const MAX_CREDIT: u64 = 64 << 20;
/// The most atomic appends of one principal that a bucket remembers.
const MAX_ATOMIC_APPENDS: usize = 1024;
/// How long a bucket remembers a principal that owes it nothing.
const ACCOUNT_LIFE: Duration = Duration::from_secs(600);
/// The [`Kind::Step`] requests allowed for each record of a rate. An atomic append needs at most three.
const STEPS_PER_RECORD: u64 = 4;

/// The amount that a request is charged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    pub records: u64,
    pub bytes: u64,
}

impl Cost {
    /// The cost of any request other than an append.
    pub const REQUEST: Self = Self { records: 1, bytes: 0 };
    pub const NOTHING: Self = Self { records: 0, bytes: 0 };

    /// Approximately the bytes of memory that the request takes.
    pub fn weight(self) -> u64 {
        self.bytes + 64 * self.records
    }
}

/// How rate limits treat a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// It waits for at most [`HORIZON`], or is refused.
    Request,
    /// It waits for as long as necessary.
    Write,
    /// A write that is a part of the atomic append whose first attempt has this decision, or of a batch.
    Part(Token),
    /// Opens a session or decides an atomic append. Steps have their own allowance, so appends never delay them.
    Step,
}

/// A request as rate limits see it.
#[derive(Clone, Debug)]
pub struct Demand {
    pub principal: Arc<str>,
    /// The composed name of its color.
    pub color: Option<Arc<str>>,
    pub cost: Cost,
    pub kind: Kind,
}

impl Demand {
    pub fn of_append(principal: Arc<str>, color: Option<Arc<str>>, append: &Append) -> Self {
        let kind = match append.condition() {
            Some(Condition::Decided(decision)) => Kind::Part(first_attempt(*decision)),
            _ if append.batch() != 0 => Kind::Part(Token { seq: append.batch(), ..Token::default() }),
            _ => Kind::Write,
        };
        let cost = Cost { records: append.count().into(), bytes: append.encoded_len() as u64 };
        Self { principal, color, cost, kind }
    }

    /// For any request other than an append.
    pub fn of_request(principal: Arc<str>, color: Option<Arc<str>>, request: &Request) -> Self {
        let kind = match request {
            Request::Note { note: Note::TrimTag { .. }, .. } | Request::ReleaseTags { .. } => Kind::Write,
            Request::Note { .. } | Request::OpenSession { .. } => Kind::Step,
            _ => Kind::Request,
        };
        Self { principal, color, cost: Cost::REQUEST, kind }
    }
}

/// The time that a request must wait, and the limit that causes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delay {
    pub time: Duration,
    pub subject: Subject,
}

impl Delay {
    /// The message for the request that is delayed or refused.
    pub fn refusal(&self) -> Refusal {
        let subject = &self.subject;
        let retry = retry_after_text(self.time);
        let reason = format!("{}: send less, {retry}, or see `flexlog limit list`", over_limit_text(subject));
        Refusal::new(AccessRefusal::OverLimit, reason)
    }
}

/// A rate limiter's decision on a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RateDecision {
    Now,
    /// Admitted after this delay. The cost is charged.
    After(Delay),
    /// Not admitted within [`HORIZON`]. Nothing is charged.
    Later(Delay),
}

/// The times up to which a bucket is used: by records, by bytes and by steps.
type UsedUntil = [Duration; 3];

/// A bucket's state for one principal.
#[derive(Default)]
struct Account {
    /// Includes the usage of a prefix that other principals do not wait for.
    debts: UsedUntil,
    /// Includes the announced appends, which may not have arrived yet.
    announced: UsedUntil,
    /// The atomic appends with an admitted part, the newest first.
    atomic_appends: VecDeque<Token>,
    credit: u64,
    last_used: Duration,
}

struct Bucket {
    subject: Subject,
    limit: Limit,
    used_until: UsedUntil,
    accounts: BTreeMap<Arc<str>, Account>,
}

impl Bucket {
    fn applies(&self, demand: &Demand) -> bool {
        let has_rate = self.limit.rate.is_some() || self.limit.bytes.is_some();
        has_rate
            && match &self.subject {
                Subject::Principal(name) => **name == *demand.principal,
                Subject::Colors(scope) => demand.color.as_ref().is_some_and(|color| scope.covers_as_partition(color)),
            }
    }

    /// The time that a request uses of each allowance that limits it, with the index in [`UsedUntil`].
    fn times(&self, demand: &Demand) -> impl Iterator<Item = (usize, Duration)> + use<> {
        const SECOND: u64 = 1_000_000_000;
        let Cost { records, bytes } = demand.cost;
        let count = match demand.kind {
            Kind::Step => (2, SECOND / STEPS_PER_RECORD, self.limit.rate),
            _ => (0, records.saturating_mul(SECOND), self.limit.rate),
        };
        let amounts = [count, (1, bytes.saturating_mul(SECOND), self.limit.bytes)];
        let amounts = amounts.into_iter().filter(|(_, nanos, _)| *nanos > 0);
        amounts.filter_map(|(index, nanos, rate)| Some((index, Duration::from_nanos(nanos.div_ceil(rate?.get())))))
    }

    fn account(&mut self, now: Duration, principal: &Arc<str>) -> &mut Account {
        if !self.accounts.contains_key(principal) {
            self.accounts.retain(|_, it| now < it.last_used + ACCOUNT_LIFE || it.debts.iter().any(|debt| now < *debt));
        }
        let account = self.accounts.entry(Arc::clone(principal)).or_default();
        account.last_used = now;
        account
    }

    /// The wait for a request without credit, where `own` selects the principal's usage.
    fn wait(&self, now: Duration, demand: &Demand, own: fn(&Account) -> UsedUntil) -> Duration {
        let own = self.accounts.get(&demand.principal).map(own).unwrap_or_default();
        let used_until = self.times(demand).map(|(index, _)| self.used_until[index].max(own[index])).max();
        used_until.unwrap_or_default().saturating_sub(now + BURST)
    }

    fn gives_credit(&self, demand: &Demand, weight: u64) -> bool {
        let Kind::Part(decision) = demand.kind else { return false };
        let account = self.accounts.get(&demand.principal);
        account.is_some_and(|account| weight <= account.credit && account.atomic_appends.contains(&decision))
    }

    fn charge(&mut self, now: Duration, demand: &Demand) {
        let is_on_credit = self.wait(now, demand, |account| account.debts) > HORIZON;
        let is_shared = matches!(self.subject, Subject::Colors(_));
        let times = self.times(demand);
        let mut used_until = self.used_until;
        let account = self.account(now, &demand.principal);
        for (index, time) in times {
            // Charge from now, not from the request's slot: a principal's own limit must not delay a shared prefix.
            let start = used_until[index].max(now);
            account.debts[index] = account.debts[index].max(start) + time;
            used_until[index] = match (is_shared, is_on_credit) {
                (false, _) => start + time,
                (true, false) => start + time.min(BURST),
                (true, true) => start,
            };
        }
        if is_on_credit {
            account.credit = account.credit.saturating_sub(demand.cost.weight());
        }
        if let Kind::Part(decision) = demand.kind {
            if !is_on_credit {
                account.credit = MAX_CREDIT;
            }
            if !account.atomic_appends.contains(&decision) {
                account.atomic_appends.truncate(MAX_ATOMIC_APPENDS - 1);
                account.atomic_appends.push_front(decision);
            }
        }
        self.used_until = used_until;
    }
}

/// The buckets of a policy's limits.
#[derive(Default)]
pub struct Buckets(Vec<Bucket>);

impl Buckets {
    /// Replaces the limits. Unchanged limits keep their usage.
    pub fn set_limits(&mut self, limits: &[(Subject, Limit)]) {
        let mut old = mem::take(&mut self.0);
        for (subject, limit) in limits.iter().cloned() {
            self.0.push(match old.iter().position(|old| old.subject == subject && old.limit == limit) {
                Some(index) => old.swap_remove(index),
                None => Bucket { subject, limit, used_until: UsedUntil::default(), accounts: BTreeMap::new() },
            });
        }
    }

    fn applying(&self, demand: &Demand) -> impl Iterator<Item = &Bucket> {
        self.0.iter().filter(move |bucket| bucket.applies(demand))
    }

    /// Whether any rate limit applies to a request.
    pub fn limits(&self, demand: &Demand) -> bool {
        self.applying(demand).next().is_some()
    }

    /// The limited scopes of a request's color. Requests of one principal that share them share all limits.
    pub(super) fn scopes_of(&self, demand: &Demand) -> Vec<Scope> {
        let scopes = self.applying(demand).filter_map(|bucket| match &bucket.subject {
            Subject::Colors(scope) => Some(scope.clone()),
            Subject::Principal(_) => None,
        });
        scopes.collect()
    }

    /// Whether all limits would admit `weight` on credit for this part of an atomic append.
    pub(super) fn give_credit(&self, part: &Demand, weight: u64) -> bool {
        self.applying(part).all(|bucket| bucket.gives_credit(part, weight))
    }

    fn longest(&self, demand: &Demand, wait: impl Fn(&Bucket) -> Duration) -> Option<Delay> {
        let (time, subject) = self.applying(demand).map(|bucket| (wait(bucket), &bucket.subject)).max()?;
        (!time.is_zero()).then(|| Delay { time, subject: subject.clone() })
    }

    /// The delay that a request would get. Charges nothing.
    pub(super) fn delay(&self, now: Duration, demand: &Demand) -> Option<Delay> {
        self.longest(demand, |bucket| match bucket.gives_credit(demand, demand.cost.weight()) {
            true => Duration::ZERO,
            false => bucket.wait(now, demand, |account| account.debts),
        })
    }

    pub(super) fn charge(&mut self, now: Duration, demand: &Demand) {
        self.0.iter_mut().filter(|bucket| bucket.applies(demand)).for_each(|bucket| bucket.charge(now, demand));
    }

    pub(super) fn acquire(&mut self, now: Duration, demand: &Demand) -> RateDecision {
        let decision = match self.delay(now, demand) {
            Some(delay) if delay.time > HORIZON => return RateDecision::Later(delay),
            Some(delay) => RateDecision::After(delay),
            None => RateDecision::Now,
        };
        self.charge(now, demand);
        decision
    }

    /// The delay of an append that follows its principal's announced ones, if it exceeds [`HORIZON`].
    pub fn long_delay(&self, now: Duration, demand: &Demand) -> Option<Delay> {
        self.announced_delay(now, demand).filter(|delay| delay.time > HORIZON)
    }

    /// Like [`Buckets::long_delay`], for a delay of any length.
    pub fn announced_delay(&self, now: Duration, demand: &Demand) -> Option<Delay> {
        let own = |account: &Account| std::array::from_fn(|index| account.debts[index].max(account.announced[index]));
        self.longest(demand, |bucket| bucket.wait(now, demand, own))
    }

    /// Counts an append that is about to be sent in [`Buckets::long_delay`]. It is charged when it arrives.
    pub fn announce(&mut self, now: Duration, demand: &Demand) {
        for bucket in self.0.iter_mut().filter(|bucket| bucket.applies(demand)) {
            for (index, time) in bucket.times(demand) {
                let start = bucket.used_until[index].max(now);
                let account = bucket.account(now, &demand.principal);
                account.announced[index] = account.announced[index].max(account.debts[index]).max(start) + time;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    fn write(principal: &str, color: &str, cost: Cost) -> Demand {
        Demand { principal: principal.into(), color: Some(color.into()), cost, kind: Kind::Write }
    }

    fn delay(secs: u64, subject: Subject) -> Delay {
        Delay { time: Duration::from_secs(secs), subject }
    }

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
                match buckets.acquire(due[index], &write(principal, color, Cost { records: 1, bytes: 100 })) {
                    RateDecision::Now => (Duration::ZERO, 1),
                    RateDecision::After(delay) => (delay.time, 1),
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
        let limits = [(Subject::Colors(Scope::prefix("team/")), 100, 0), (Subject::Principal("slow".into()), 1, 0)];
        let clients = [("greedy", "team/a", 0), ("modest", "team/b", 100), ("slow", "team/c", 0), ("x", "other", 1)];
        let [greedy, modest, slow, other] = passed(buckets(&limits), clients);
        assert!((1100..=1104).contains(&(greedy + modest + slow)) && modest >= 80, "{greedy} {modest} {slow}");
        assert_eq!(other, 10_000);
    }

    #[test]
    fn a_limit_on_a_name_spares_longer_names() {
        let buckets = buckets(&[(Subject::Colors(Scope::exact("users/1")), 1, 0)]);
        let is_limited = |color| buckets.limits(&write("app", color, Cost::REQUEST));
        assert_eq!(["users/1", "users/1/2", "users/17"].map(is_limited), [true, true, false]);
    }

    #[test]
    fn a_large_append_to_a_prefix_is_paid_for_by_its_principal_alone() {
        let team = Subject::Colors(Scope::prefix("team/"));
        let mut buckets = buckets(&[(team.clone(), 10, 0)]);
        let mut acquire = |secs, requester, records| {
            buckets.acquire(Duration::from_secs(secs), &write(requester, "team/a", Cost { records, bytes: 0 }))
        };
        assert_eq!([acquire(0, "greedy", 400), acquire(0, "modest", 1)], [RateDecision::Now, RateDecision::Now]);
        assert_eq!(
            [acquire(37, "greedy", 1), acquire(39, "greedy", 1)],
            [RateDecision::Later(delay(2, team)), RateDecision::Now]
        );
    }

    #[test]
    fn credit_is_bounded_and_comes_only_from_the_bucket_that_admitted_a_part() {
        let mut buckets = buckets(&["a", "b"].map(|prefix| (Subject::Colors(Scope::prefix(prefix)), 0, 1000)));
        let mut passes = |color, kind| {
            let demand = Demand { kind, ..write("app", color, Cost { records: 0, bytes: MAX_CREDIT / 4 }) };
            buckets.acquire(Duration::ZERO, &demand) == RateDecision::Now
        };
        let part = Kind::Part(Token::default());
        assert!(passes("b", Kind::Write) && passes("a", part) && !passes("b", part));
        assert_eq!([(); 5].map(|()| passes("a", part)), [true, true, true, true, false]);
    }

    #[test]
    fn a_large_append_passes_and_is_paid_for_by_appends_alone() {
        let app = Subject::Principal("app".into());
        let mut buckets = buckets(&[(app.clone(), 0, 1000)]);
        let mut acquire = |secs, cost| buckets.acquire(Duration::from_secs(secs), &write("app", "a", cost));
        let large = Cost { records: 1, bytes: 60_000 };
        assert_eq!(
            [acquire(0, large), acquire(57, large)],
            [RateDecision::Now, RateDecision::Later(delay(2, app.clone()))]
        );
        assert_eq!(
            [acquire(57, Cost::REQUEST), acquire(58, large)],
            [RateDecision::Now, RateDecision::After(delay(1, app))]
        );
    }
}
