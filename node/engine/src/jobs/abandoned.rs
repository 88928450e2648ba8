//! Finishes the atomic appends that their clients have abandoned.
//!
//! A [`Sweeper`] looks at one member now and then, and plans work for what it has seen twice. Time affects only when
//! that happens. Any number of sweepers may run, on stale members too, and stop at any point.
//!
//! A commit does not name its parts, so a [`Sweep`] forgets it only if no shard has a pending one (I8). All parts were
//! acknowledged before the commit, so they precede any entry that is written after the plan. The shards are therefore
//! listed after the plan, and a member is asked for its parts only after that has applied the [`Sweep::barrier`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flexlog_protocol::api::Failure;
use flexlog_protocol::limits::{MAX_DECISIONS, SESSION_IDLE_MICROS};
use flexlog_protocol::{Color, Note, SessionId, ShardId, Time, Token};
use flexlog_replica::Replica;

use super::requests::send_all;
use super::{Host, Job, JobError, JobRequest, Scope};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The interval between looks, in microseconds. A client that is frozen for less still learns its outcome.
pub const LOOK_MICROS: u64 = SESSION_IDLE_MICROS;
/// The interval between looks at the decisions while half of their slots are used.
const CROWDED_LOOK_MICROS: u64 = 3_000_000;

/// A pending part: its decision and its color.
pub type Part = (Token, Color);

/// The work that follows from one look.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// Sessions to close, because they hold too many decisions. Their clients open new ones.
    pub sessions: Vec<SessionId>,
    /// Commits of closed sessions, for a [`Sweep`].
    pub commits: BTreeSet<Token>,
    /// Parts on this shard, ascending, to resolve as a reader would.
    pub parts: Vec<Part>,
}

/// The shards of the cluster, as a client with a node's rights reaches them.
#[expect(async_fn_in_trait, reason = "jobs stay on their server's thread")]
pub trait Shards {
    /// All shards that the metadata has now.
    async fn list(&self) -> Result<Vec<ShardId>, Failure>;
    /// Commits notes at a shard, and returns the outcome of each.
    async fn write(&self, shard: ShardId, notes: &[Note]) -> Result<Vec<bool>, Failure>;
    /// Whether each of a shard's decisions has committed. Aborts the undecided ones.
    async fn decide(&self, shard: ShardId, decisions: &[Token]) -> Result<Vec<bool>, Failure>;
    /// The pending parts of a shard, including all that were acknowledged before this call.
    async fn pending_parts(&self, shard: ShardId) -> Result<Vec<Part>, Failure>;
}

impl Plan {
    /// Finishes the commits and parts of the shard `own`. Whatever fails is in a later plan again.
    ///
    /// # Errors
    /// The first failure. The other work is done all the same.
    pub async fn finish(self, own: ShardId, shards: &impl Shards) -> Result<(), Failure> {
        let mut outcome = Ok(());
        for of_decider in self.parts.chunk_by(|one, next| one.0.shard == next.0.shard) {
            outcome = outcome.and(resolve(own, of_decider, shards).await);
        }
        let resolved = sweep(own, self.commits, shards).await?;
        sweep(own, resolved, shards).await.and(outcome)
    }
}

/// Returns the commits that had pending parts.
async fn sweep(own: ShardId, commits: BTreeSet<Token>, shards: &impl Shards) -> Result<BTreeSet<Token>, Failure> {
    if commits.is_empty() {
        return Ok(commits);
    }
    let all = shards.list().await?;
    let mut sweep = Sweep::new(commits, all.iter().copied());
    for shard in all {
        let parts = shards.pending_parts(shard).await?;
        shards.write(shard, &sweep.on_parts(shard, parts)).await?;
    }
    let commits = shards.write(own, &sweep.finish()).await?.len();
    tracing::info!(shard = %own, commits, "forgot the commits of abandoned atomic appends");
    Ok(sweep.needed)
}

/// Resolves parts whose decisions are all on one shard.
async fn resolve(own: ShardId, parts: &[Part], shards: &impl Shards) -> Result<(), Failure> {
    let decisions = Vec::from_iter(parts.iter().map(|(decision, _)| *decision));
    let outcomes = shards.decide(decisions[0].shard, &decisions).await?;
    let note = |(&(decision, color), commit)| Note::Resolve { color, decision, commit };
    shards.write(own, &Vec::from_iter(parts.iter().zip(outcomes).map(note))).await.map(drop)
}

impl<H: Host + Shards> Job<H> for Sweeper {
    const NAME: &'static str = "abandoned-appends";
    const SCOPE: Scope = Scope::FirstMember;

    async fn turn(&mut self, host: &H) -> Result<Duration, JobError> {
        let planned = host.engine().current_member().map(|member| (member.shard(), self.plan(host.now(), member)));
        let Some((shard, mut plan)) = planned else { return Ok(CHECK_EVERY) };
        if !plan.sessions.is_empty() {
            tracing::info!(%shard, sessions = plan.sessions.len(), "closing sessions that hold many decisions");
            send_all(host, plan.sessions.drain(..).map(JobRequest::CloseSession).collect());
        }
        // Otherwise the turns between two looks would count as successes, and hide a lasting failure.
        let failed = std::mem::take(&mut self.failed);
        if plan == Plan::default() {
            plan = failed;
        }
        if let Err(why) = plan.clone().finish(shard, host).await {
            self.failed = plan;
            return Err(format!("cannot finish abandoned atomic appends: {why}").into());
        }
        Ok(CHECK_EVERY)
    }
}

/// What the last look has found.
#[derive(Debug, Default)]
struct Seen<T> {
    at: Option<Time>,
    items: BTreeSet<T>,
}

impl<T: Ord + Copy> Seen<T> {
    /// If `interval` has passed, looks again and returns the items that were there both times.
    fn look(&mut self, now: Time, interval: u64, items: impl Iterator<Item = T>) -> Vec<T> {
        if self.at.is_some_and(|at| now < at.after(interval)) {
            return Vec::new();
        }
        let before = std::mem::replace(self, Self { at: Some(now), items: items.collect() });
        self.items.intersection(&before.items).copied().collect()
    }
}

/// Finds the decisions and parts of one shard that nobody finishes.
#[derive(Debug)]
pub struct Sweeper {
    slots: usize,
    /// Each with whether its session is open.
    decisions: Seen<(Token, bool)>,
    parts: Seen<Part>,
    /// The plan of the last turn, if that has failed.
    failed: Plan,
}

impl Default for Sweeper {
    fn default() -> Self {
        Self::new(MAX_DECISIONS)
    }
}

impl Sweeper {
    /// `slots` is the shard's limit on decisions.
    #[must_use]
    pub fn new(slots: usize) -> Self {
        Self { slots, decisions: Seen::default(), parts: Seen::default(), failed: Plan::default() }
    }

    /// Takes constant time unless a look is due.
    pub fn plan(&mut self, now: Time, member: &Replica) -> Plan {
        self.plan_for(now, member.decision_slots(), member.decisions(), member.pending_parts(None))
    }

    fn plan_for(
        &mut self,
        now: Time,
        used: usize,
        decisions: impl Iterator<Item = (Token, bool)>,
        parts: impl Iterator<Item = Part>,
    ) -> Plan {
        let mut plan = Plan { parts: self.parts.look(now, LOOK_MICROS, parts), ..Plan::default() };
        let interval = if used >= self.slots / 2 { CROWDED_LOOK_MICROS } else { LOOK_MICROS };
        let mut by_session: BTreeMap<SessionId, usize> = BTreeMap::new();
        for (decision, is_open) in self.decisions.look(now, interval, decisions) {
            if is_open {
                *by_session.entry(decision.session).or_default() += 1;
            } else {
                plan.commits.insert(decision);
            }
        }

        // A session that is in use never expires. Close the fewest that leave open ones a quarter of the slots.
        let mut held: usize = by_session.values().sum();
        let mut holders = Vec::from_iter(by_session);
        holders.sort_by_key(|(_, count)| Reverse(*count));
        for (session, count) in holders {
            if held > self.slots / 4 {
                plan.sessions.push(session);
                held -= count;
            }
        }
        plan
    }
}

/// One attempt to forget some commits.
#[derive(Debug)]
pub struct Sweep {
    commits: BTreeSet<Token>,
    /// The commits with a pending part. Only a later sweep may forget them.
    needed: BTreeSet<Token>,
    unanswered: BTreeSet<ShardId>,
}

impl Sweep {
    /// `shards` are all shards of the cluster.
    #[must_use]
    pub fn new(commits: BTreeSet<Token>, shards: impl IntoIterator<Item = ShardId>) -> Self {
        Self { commits, needed: BTreeSet::new(), unanswered: shards.into_iter().collect() }
    }

    /// A note without effect. `nonce` must be new, because a member confirms a note when it applies any equal one.
    #[must_use]
    pub fn barrier(shard: ShardId, nonce: u64) -> Note {
        // No entry opens the default session.
        Note::Forget { decision: Token { shard, session: SessionId::default(), seq: nonce } }
    }

    /// Takes all pending parts of a shard. Returns the notes for that shard.
    pub fn on_parts(&mut self, shard: ShardId, parts: impl IntoIterator<Item = Part>) -> Vec<Note> {
        self.unanswered.remove(&shard);
        let mut notes = Vec::new();
        for (decision, color) in parts {
            if self.commits.contains(&decision) {
                self.needed.insert(decision);
                notes.push(Note::Resolve { color, decision, commit: true });
            }
        }
        notes
    }

    /// The notes for the shard of the commits. There are none unless all shards have answered.
    #[must_use]
    pub fn finish(&self) -> Vec<Note> {
        if !self.unanswered.is_empty() {
            return Vec::new();
        }
        self.commits.difference(&self.needed).map(|decision| Note::Forget { decision: *decision }).collect()
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{Epoch, Lsn};

    use super::*;

    fn decision(session: u64, seq: u64) -> Token {
        Token { shard: ShardId(1), session: SessionId { epoch: Epoch(1), lsn: Lsn(session) }, seq }
    }

    fn plan(sweeper: &mut Sweeper, micros: u64, decisions: &[(Token, bool)]) -> Plan {
        let parts = [(decision(9, 1), Color(7))];
        sweeper.plan_for(Time(micros), decisions.len(), decisions.iter().copied(), parts.into_iter())
    }

    #[test]
    fn commits_of_closed_sessions_and_pending_parts_are_finished_at_the_second_look() {
        let mut sweeper = Sweeper::new(16);
        let decisions = [(decision(1, 1), false), (decision(2, 1), true), (decision(3, 1), false)];
        assert_eq!(plan(&mut sweeper, 0, &decisions[..2]), Plan::default());
        assert_eq!(plan(&mut sweeper, LOOK_MICROS - 1, &decisions), Plan::default());
        let Plan { sessions, commits, parts } = plan(&mut sweeper, LOOK_MICROS, &decisions);
        assert_eq!((sessions, commits, parts.len()), (vec![], [decision(1, 1)].into(), 1));
    }

    #[test]
    fn a_crowded_shard_closes_its_largest_holders_and_aborts_no_part_early() {
        let mut sweeper = Sweeper::new(16);
        let decisions = Vec::from_iter((0..8).map(|seq| (decision(seq.min(2), seq), true)));
        plan(&mut sweeper, 0, &decisions);
        let expected = Plan { sessions: vec![decision(2, 0).session], ..Plan::default() };
        assert_eq!(plan(&mut sweeper, CROWDED_LOOK_MICROS, &decisions), expected);
    }

    #[test]
    fn a_commit_stays_while_it_has_a_pending_part_or_a_shard_is_silent() {
        let [pending, finished, other] = [1, 2, 3].map(|seq| decision(1, seq));
        let color = Color(7);
        for (shards, expected) in [(1, vec![Note::Forget { decision: finished }]), (2, vec![])] {
            let mut sweep = Sweep::new([pending, finished].into(), (1..=shards).map(ShardId));
            let notes = sweep.on_parts(ShardId(1), [(pending, color), (other, color)]);
            assert_eq!(notes, [Note::Resolve { color, decision: pending, commit: true }]);
            assert_eq!(sweep.finish(), expected);
        }
    }
}
