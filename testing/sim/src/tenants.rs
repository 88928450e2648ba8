//! Rights and limits under a seeded scheduler: the server's decision code in front of two abstract shards.
//!
//! Tenants read, append and append atomically, while an operator changes their roles and frees tags. A shard is only a
//! count of tags, and a reader that aborts an atomic append one second after its first part. Connections break, and
//! servers crash, pause and lose the metadata. Replication is not part of this simulation.

mod faults;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use flexlog_engine::access::buckets::{Buckets, Demand, Kind};
use flexlog_engine::access::caller::{Action, Caller, Credential};
use flexlog_engine::access::lanes::{Lanes, Verdict};
use flexlog_engine::access::requirement::Requirement;
use flexlog_engine::access::tag_shares::{TagShares, TagSlots};
use flexlog_protocol::api::Request;
use flexlog_protocol::quota::second_attempt;
use flexlog_protocol::{Append, Color, Condition, Note, Record, SeqNum, Token};
use flexlog_tree_config::access::{Change, Limit, Policy, Role, Scope, Subject};

use crate::Violation;
use crate::invariants::Checked;
use crate::invariants::i19_tenants_are_isolated::Observer;
use crate::schedule::Chooser;

/// The tenant that uses one tag for each append. The others use hundreds.
pub(crate) const MODEST: &str = "modest";
const TENANTS: [&str; 3] = ["greedy", "busy", MODEST];
const PREFIXES: [&str; 2] = ["logs/", "pay/"];
/// They alternate between the shards.
const COLORS: [&str; 4] = ["logs/a", "logs/b", "pay/a", "pay/b"];
const SHARDS: usize = 2;
const TAG_SLOTS: usize = 40_000;
pub(crate) const MAX_BATCH: u64 = 40;
/// The most requests that a tenant has open.
const WINDOW: usize = 4;
/// The multiples of this are the seeds with faults.
const FAULTY_SEEDS: u64 = 5;
const TICK: Duration = Duration::from_millis(200);
const ABORT_AFTER: Duration = Duration::from_secs(1);
/// How long tenants send requests, and by when all must be answered.
const LOAD_TIME: Duration = Duration::from_secs(100);
const END_TIME: Duration = Duration::from_secs(400);

/// A bug planted in the code that drives the decisions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TenantBug {
    /// A change of roles does not reach the process.
    StaleRoles,
    /// Every request queues behind its connection's waiting ones.
    BlocksConnection,
    /// A request that need not wait ignores its lane.
    SkipsLane,
    /// An append is charged as one record.
    ChargesOneRecord,
    /// The decision of an atomic append waits for the limit on records.
    DecisionWaitsLikeAppends,
    /// The client repeats an aborted atomic append under an unrelated decision.
    SecondAttemptUnmarked,
    /// All tags count for one principal.
    OneTagShare,
    /// The tags from before a restart count for nobody.
    RestartRenewsShares,
    /// Lanes are polled only while requests arrive.
    NoTimer,
    /// A restarted server has no limits.
    RestartLosesLimits,
    /// The requests that waited on a broken connection are neither answered nor resent.
    DropsWaitingRequests,
    /// A server does not reload the roles after it has missed changes.
    MissedRolesNotReloaded,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    Read,
    Append,
    Part(Token),
    Decide(Token),
}

/// A tenant's request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(crate) principal: &'static str,
    pub(crate) serial: u64,
    pub(crate) at: Duration,
    pub(crate) records: u64,
    color: usize,
    operation: Operation,
}

impl Sent {
    pub(crate) fn name(&self) -> &'static str {
        COLORS[self.color]
    }

    pub(crate) fn shard(&self) -> usize {
        self.color % SHARDS
    }

    fn color(&self) -> Color {
        Color(self.color as u64)
    }

    fn read(&self) -> Request {
        Request::Read { id: self.serial, color: self.color(), number: SeqNum::MIN, wait_micros: 0 }
    }

    #[allow(clippy::expect_used, reason = "the records are within all bounds")]
    fn demand(&self) -> Demand {
        let principal = self.principal.into();
        let name = Some(self.name().into());
        let condition = match self.operation {
            Operation::Read => return Demand::of_request(principal, name, &self.read()),
            Operation::Decide(decision) => {
                let note = Note::Decide { decision, commit: true };
                let request = Request::Note { id: self.serial, shard: decision.shard, note };
                return Demand::of_request(principal, None, &request);
            }
            Operation::Append => None,
            Operation::Part(decision) => Some(Condition::Decided(decision)),
        };
        let records = vec![Record::new("x").expect("a record"); self.records as usize];
        let append = Append::new(Token::default(), self.color(), condition, records).expect("an append");
        Demand::of_append(principal, name, &append)
    }
}

/// An attempt of an atomic append.
struct Attempt {
    parts: [Sent; 2],
    /// When each part was admitted.
    staged: Vec<Duration>,
    is_second: bool,
    /// One of its servers has crashed or paused, so a reader may rightly abort it.
    is_disturbed: bool,
}

#[derive(Default)]
struct Slots {
    by_color: BTreeMap<Color, usize>,
    hides_total: bool,
}

impl TagSlots for Slots {
    fn free(&self) -> usize {
        TAG_SLOTS - self.by_color.values().sum::<usize>()
    }

    fn occupied(&self) -> usize {
        if self.hides_total { 0 } else { self.by_color.values().sum() }
    }

    fn occupied_by(&self, color: Color) -> usize {
        self.by_color.get(&color).copied().unwrap_or_default()
    }
}

#[derive(Default)]
struct Connection {
    lanes: Lanes<Sent>,
    poll_at: Option<Duration>,
}

#[derive(Default)]
struct Shard {
    buckets: Buckets,
    shares: TagShares,
    slots: Slots,
    connections: BTreeMap<&'static str, Connection>,
    /// The server's copy.
    policy: Policy,
    outages: faults::Outages,
}

struct World {
    chooser: Chooser,
    /// Draws the faults.
    adversary: Chooser,
    limits: Vec<(Subject, Limit)>,
    bug: Option<TenantBug>,
    now: Duration,
    serial: u64,
    policy: Policy,
    shards: [Shard; SHARDS],
    /// Unanswered requests, by serial.
    open: BTreeMap<u64, Sent>,
    /// Each tenant has at most one.
    attempts: BTreeMap<&'static str, Attempt>,
    observer: Observer,
}

/// Runs one seed.
///
/// # Errors
/// The first violation of I19.
pub fn run(seed: u64, bug: Option<TenantBug>) -> Result<(), Violation> {
    let mut world = World {
        chooser: Chooser::new(seed),
        adversary: Chooser::new(!seed),
        limits: Vec::new(),
        bug,
        now: Duration::ZERO,
        serial: 0,
        policy: Policy { is_on: true, ..Policy::default() },
        shards: Default::default(),
        open: BTreeMap::new(),
        attempts: BTreeMap::new(),
        observer: Observer::default(),
    };
    world.configure();
    let fault_every = world.adversary.pick(&[8, 30, 100]);
    while world.now < LOAD_TIME || world.now < END_TIME && !world.open.is_empty() {
        world.now += TICK;
        world.recover()?;
        if world.now < LOAD_TIME {
            if seed.is_multiple_of(FAULTY_SEEDS) && world.adversary.one_in(fault_every) {
                world.inject_fault()?;
            }
            world.operate();
            world.generate()?;
        } else if bug == Some(TenantBug::NoTimer) {
            break;
        }
        while world.poll()? {}
    }
    world.open.values().try_for_each(Observer::stuck)
}

impl World {
    fn configure(&mut self) {
        for principal in TENANTS {
            for prefix in PREFIXES {
                self.toggle(principal, Role::Append, prefix);
            }
        }
        let mut limits = Vec::new();
        let prefixes = [PREFIXES[0], COLORS[1]].map(|prefix| Subject::Colors(Scope::prefix(prefix)));
        for subject in prefixes.into_iter().chain([Subject::Principal(TENANTS[0].into())]) {
            if !self.chooser.one_in(3) {
                let rate = self.chooser.between(5, 40);
                limits.push((subject.clone(), Limit { rate: NonZeroU64::new(rate), ..Limit::default() }));
                self.observer.rates.push((subject, rate));
            }
        }
        self.shards.iter_mut().for_each(|shard| shard.buckets.set_limits(&limits));
        self.limits = limits;
    }

    /// Grants a role, or revokes it if it is granted.
    fn toggle(&mut self, principal: &'static str, role: Role, prefix: &'static str) {
        let grant = (principal, role, prefix);
        let change = if self.observer.grants.remove(&grant) {
            Change::Revoke { principal: principal.into(), scope: Scope::prefix(prefix), roles: [role].into() }
        } else {
            self.observer.grants.insert(grant);
            Change::Grant { principal: principal.into(), scope: Scope::prefix(prefix), roles: [role].into() }
        };
        let is_lost = self.bug == Some(TenantBug::StaleRoles) && !self.now.is_zero();
        // A change that fails shows as a violation of rights.
        if !is_lost && let Ok(policy) = self.policy.clone().changed(&change, 0) {
            self.policy = policy;
        }
        for shard in self.shards.iter_mut().filter(|shard| shard.outages.has_metadata()) {
            shard.policy = self.policy.clone();
        }
    }

    fn operate(&mut self) {
        if self.chooser.one_in(30) {
            let principal = self.chooser.pick(&TENANTS);
            let role = self.chooser.pick(&[Role::Read, Role::Read, Role::Append, Role::Trim]);
            let prefix = self.chooser.pick(&PREFIXES);
            self.toggle(principal, role, prefix);
        }
        if self.chooser.one_in(40) {
            // A restart loses the counts of tags.
            let shard = &mut self.shards[self.chooser.index(SHARDS)];
            shard.shares = TagShares::default();
            shard.slots.hides_total = self.bug == Some(TenantBug::RestartRenewsShares);
        }
        if self.chooser.one_in(150) {
            let color = self.chooser.index(COLORS.len());
            self.shards[color % SHARDS].slots.by_color.remove(&Color(color as u64));
        }
    }

    fn draw(&mut self, principal: &'static str, operation: Operation) -> Sent {
        let records = if operation == Operation::Read { 1 } else { self.chooser.between(1, MAX_BATCH) };
        Sent { principal, serial: 0, at: self.now, records, color: self.chooser.index(COLORS.len()), operation }
    }

    fn generate(&mut self) -> Checked {
        let principal = self.chooser.pick(&TENANTS);
        let operation = if self.chooser.one_in(4) { Operation::Read } else { Operation::Append };
        let sent = self.draw(principal, operation);
        if self.open.values().filter(|it| it.principal == principal).count() >= WINDOW || !self.authorize(&sent)? {
            return Ok(());
        }
        if operation == Operation::Append && !self.attempts.contains_key(principal) && self.chooser.one_in(3) {
            let other = self.draw(principal, operation);
            if self.authorize(&other)? {
                return self.attempt([sent, other], self.new_decision(), false);
            }
        }
        self.send(sent)
    }

    fn authorize(&self, sent: &Sent) -> Checked<bool> {
        // There are no sessions, so no fingerprint is needed.
        let caller =
            Caller::new(&self.shards[sent.shard()].policy, &Credential::Certificate(sent.principal.into()), 0, |_| 0);
        let (role, is_allowed) = match (sent.operation, Requirement::of(&sent.read())) {
            (Operation::Read, Requirement::ById(action, _)) => (Role::Read, caller.may(action, sent.name())),
            (Operation::Read, _) => (Role::Read, true),
            _ => (Role::Append, caller.may(Action::Append, sent.name())),
        };
        self.observer.authorized(sent, role, is_allowed)?;
        Ok(is_allowed)
    }

    fn new_decision(&self) -> Token {
        Token { seq: self.serial, ..Token::default() }
    }

    fn attempt(&mut self, parts: [Sent; 2], decision: Token, is_second: bool) -> Checked {
        let is_disturbed = parts.iter().any(|part| self.shards[part.shard()].outages.is_down());
        self.attempts.insert(parts[0].principal, Attempt { parts, staged: Vec::new(), is_second, is_disturbed });
        parts.into_iter().try_for_each(|part| self.send(Sent { operation: Operation::Part(decision), ..part }))
    }

    fn send(&mut self, sent: Sent) -> Checked {
        self.serial += 1;
        let sent = Sent { serial: self.serial, at: self.now, ..sent };
        let Shard { buckets, connections, outages, .. } = &mut self.shards[sent.shard()];
        if outages.is_down() {
            outages.unread.push(sent.serial);
            self.open.insert(sent.serial, sent);
            return Ok(());
        }
        let Connection { lanes, poll_at } = connections.entry(sent.principal).or_default();
        let mut demand = sent.demand();
        match self.bug {
            Some(TenantBug::ChargesOneRecord) => demand.cost.records = 1,
            Some(TenantBug::DecisionWaitsLikeAppends) if demand.kind == Kind::Step => demand.kind = Kind::Write,
            Some(TenantBug::BlocksConnection) if !buckets.limits(&demand) => {
                demand.color = lanes.heads().next().map(|(head, _)| head.name().into());
            }
            _ => {}
        }
        let ahead = if self.bug == Some(TenantBug::SkipsLane) { &Lanes::default() } else { &*lanes };
        if ahead.try_pass(buckets, self.now, &demand) {
            return self.admit(&[sent]);
        }
        lanes.push(buckets, self.now, &demand, sent);
        *poll_at = Some(self.now);
        self.open.insert(sent.serial, sent);
        Ok(())
    }

    /// Polls one of the connections that are due. Returns false if there is none.
    fn poll(&mut self) -> Checked<bool> {
        let now = self.now;
        for Shard { buckets, connections, .. } in self.shards.iter_mut().filter(|shard| !shard.outages.is_down()) {
            let mut due: Vec<_> =
                connections.values_mut().filter(|it| it.poll_at.is_some_and(|at| at <= now)).collect();
            if due.is_empty() {
                continue;
            }
            let connection = due.swap_remove(self.chooser.index(due.len()));
            let mut verdicts = Vec::new();
            connection.poll_at = connection.lanes.poll(buckets, now, &mut verdicts);
            let mut admitted = Vec::new();
            for verdict in verdicts {
                match verdict {
                    Verdict::Admitted(sent) => admitted.push(sent),
                    Verdict::Refused(sent, _) => {
                        self.open.remove(&sent.serial);
                        self.observer.held_up(&sent)?;
                    }
                }
            }
            return self.admit(&admitted).map(|()| true);
        }
        Ok(false)
    }

    /// The shard handles a whole batch before any client reacts to it.
    fn admit(&mut self, batch: &[Sent]) -> Checked {
        for sent in batch {
            self.open.remove(&sent.serial);
            if !matches!(sent.operation, Operation::Decide(_)) {
                self.observer.admitted(self.now, sent)?;
            }
        }
        batch.iter().try_for_each(|sent| match sent.operation {
            Operation::Read => Ok(()),
            Operation::Append => self.add_tags(sent),
            Operation::Part(decision) => self.on_staged(sent, decision),
            Operation::Decide(decision) => self.on_decided(sent, decision),
        })
    }

    fn add_tags(&mut self, sent: &Sent) -> Checked {
        let Shard { shares, slots, .. } = &mut self.shards[sent.shard()];
        let owner = if self.bug == Some(TenantBug::OneTagShare) { "all" } else { sent.principal };
        let mut new = if sent.principal == MODEST { 1 } else { 100 * sent.records as usize };
        // A tenant that is refused tries fewer tags, and so takes all that it can get.
        while new > 0 && !shares.admit(self.now, slots, &owner.into(), sent.color(), new) {
            Observer::tags_refused(sent)?;
            new /= 2;
        }
        *slots.by_color.entry(sent.color()).or_default() += new;
        Ok(())
    }

    fn on_staged(&mut self, sent: &Sent, decision: Token) -> Checked {
        let Some(attempt) = self.attempts.get_mut(sent.principal) else { return Ok(()) };
        attempt.staged.push(self.now);
        let decide = Sent { operation: Operation::Decide(decision), ..attempt.parts[0] };
        if attempt.staged.len() == attempt.parts.len() { self.send(decide) } else { Ok(()) }
    }

    fn on_decided(&mut self, sent: &Sent, decision: Token) -> Checked {
        let attempt = self.attempts.remove(sent.principal);
        let Some(aborted) = attempt.filter(|it| self.now >= it.staged[0] + ABORT_AFTER) else { return Ok(()) };
        if aborted.is_disturbed {
            return self.attempt(aborted.parts, self.new_decision(), false);
        }
        Observer::aborted(sent, aborted.is_second)?;
        let is_unmarked = self.bug == Some(TenantBug::SecondAttemptUnmarked);
        let decision = if is_unmarked { self.new_decision() } else { second_attempt(decision) };
        self.attempt(aborted.parts, decision, true)
    }
}
