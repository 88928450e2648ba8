//! The job that compacts a shard's colors: it queues those that have changed or are due, and runs their turns.
//!
//! Only the server of the view's first member cleans. A turn starts in the short lane, and is repeated in the long one
//! if it reads too much, so that no large color delays the small ones. Within a lane, tenants take turns.

mod access;
mod file;
mod lane;
mod segment;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::rc::Rc;
use std::time::Duration;

use flexlog_engine::cleaner::{Compacted, Segment};
use flexlog_engine::jobs::compaction::{ColorTurn, TurnError};
use flexlog_engine::jobs::{Host, Job, JobError, Scope, Timeline, retention};
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Compaction, Lsn, SeqNum, ShardId};
use flexlog_replica::Replica;
use flexlog_tree_config::access::composed;
use flexlog_tree_config::operations::OperationError;
use futures::future::join_all;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{sleep, timeout};

use self::access::{CompactedLog, Logs};
pub(crate) use self::file::ProgressFile;
use self::lane::Lane;
use super::SharedHost;
use crate::server::cluster::follow::revision;
use crate::server::driver::ticks;

const PLAN_EVERY: Duration = Duration::from_secs(1);
/// A plan pauses after this many colors, so that its share of the processor does not grow with them.
const PLANNED_AT_ONCE: usize = 2048;
const PLAN_PAUSE: Duration = Duration::from_millis(100);
/// The interval between looks at the settings of topics, while the metadata changes.
const SEGMENTS_EVERY: Duration = Duration::from_secs(3);
/// Milliseconds between looks at a wide color, whose appends to other shards this server does not see.
const POLL_WIDE_EVERY: u64 = 10_000;
/// The most concurrent turns in the short lane, and the bytes that each may read.
const SHORT_TURNS: usize = 4;
const SHORT_BYTES: u64 = 32 << 20;
/// The delay before a failed turn is repeated.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(256));
/// The consecutive failures from which a color is reported. A failover or a move causes fewer.
const REPORTED_FAILURES: u32 = 3;
/// The most colors that are looked up without yielding.
const LOOKUPS_AT_ONCE: usize = 256;

/// Bounds the memory of a process, since only long turns have large maps.
static LONG_TURNS: Semaphore = Semaphore::const_new(2);

/// A color that this server cleans.
#[derive(Default)]
struct Tracked {
    name: String,
    /// The label's text.
    policy: String,
    /// As of its last turn.
    segment: Segment,
    /// Its stable number, tag slots and bound on size when it was last queued.
    seen: Option<(SeqNum, usize, Option<u64>)>,
    deadline: Option<u64>,
    /// Whether it waits in a lane or has its turn.
    is_queued: bool,
    failures: u32,
    error: String,
}

#[derive(Default)]
struct State {
    colors: BTreeMap<Color, Tracked>,
    /// The version of the policies that `colors` reflects.
    version: Option<u64>,
    /// The commits at the last two plans. While they stay, no color needs a look before `deadline`.
    commits: [Lsn; 2],
    deadline: Option<u64>,
    /// Names the first color that keeps failing, as of the last plan that looked at all.
    failure: Option<String>,
}

/// The states of the tracked colors, for the report.
#[derive(Default)]
struct Counts {
    colors: u64,
    queued: u64,
    failing: u64,
    /// A color's name, and its error.
    first_failure: Option<(String, String)>,
}

/// The job. Its turns plan, and a task of its own cleans.
#[derive(Default)]
pub(super) struct Compactor(Option<(Rc<Scheduler>, AbortHandle)>);

impl Job<SharedHost> for Compactor {
    const NAME: &'static str = "compaction";
    const SCOPE: Scope = Scope::FirstMember;
    // Each color has its own backoff.
    const RETRY: Backoff = Backoff::new(PLAN_EVERY, PLAN_EVERY);

    async fn turn(&mut self, host: &SharedHost) -> Result<Duration, JobError> {
        let found = host.driver.engine().current_member().map(|it| (it.shard(), Timeline::is_provisional(it)));
        let Some((shard, is_provisional)) = found else { return Ok(PLAN_EVERY) };
        if host.progress.is_provisional() != is_provisional {
            *self = Self::default();
            host.progress.set_provisional(is_provisional);
        }
        let (scheduler, _) = self.0.get_or_insert_with(|| Scheduler::start(host));
        scheduler.follow_policies(shard).await;
        scheduler.plan().await;
        scheduler.logs.close_if_idle();
        host.progress.save_if_due().await;
        scheduler.state.borrow().failure.clone().map_or(Ok(PLAN_EVERY), |failure| Err(failure.into()))
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        if let Some((scheduler, workers)) = &self.0 {
            workers.abort();
            scheduler.publish(Counts::default());
        }
    }
}

/// Schedules the cleaner's turns.
struct Scheduler {
    state: RefCell<State>,
    short: Lane,
    long: Lane,
    logs: Logs,
    host: SharedHost,
}

impl Scheduler {
    fn start(host: &SharedHost) -> (Rc<Self>, AbortHandle) {
        let (state, short, long, logs) = Default::default();
        let scheduler = Rc::new(Self { state, short, long, logs, host: host.clone() });
        let own = Rc::clone(&scheduler);
        let workers = spawn_local(async move {
            tokio::join!(join_all((0..=SHORT_TURNS).map(|nth| own.work(nth == SHORT_TURNS))), own.follow_segments())
        });
        (scheduler, workers.abort_handle())
    }

    fn now(&self) -> u64 {
        let engine = self.host.driver.engine();
        let member = engine.current_member().or_else(|| engine.replicas().next());
        member.map_or(0, |member| Timeline::now(member, self.host.now()).max(0).cast_unsigned())
    }

    fn max_bytes(&self, color: Color) -> Option<u64> {
        self.host.state().settings.borrow().get(color).bounds.max_bytes.map(u64::from)
    }

    /// Tracks the compacted colors whose first shard this server acts for. The other shards of a wide color clean it
    /// too if it has a bound on size, since each enforces that after a pass of its own.
    async fn follow_policies(&self, shard: ShardId) {
        let version = self.host.state().settings.borrow().policy_version();
        if self.state.borrow().version == Some(version) {
            return;
        }
        let policies: BTreeMap<Color, String> = {
            let settings = self.host.state().settings.borrow();
            settings
                .iter_from(Color(0))
                .filter_map(|(color, it)| Some((color, it.policy.as_deref()?.to_owned())))
                .collect()
        };
        self.host.progress.retain(|color| policies.contains_key(&color));
        self.state.borrow_mut().colors.retain(|color, tracked| policies.get(color) == Some(&tracked.policy));
        self.state.borrow_mut().deadline = Some(0);
        for (index, (color, policy)) in policies.into_iter().enumerate() {
            if index % LOOKUPS_AT_ONCE == 0 {
                tokio::task::yield_now().await;
            }
            if self.state.borrow().colors.contains_key(&color) {
                continue;
            }
            // The monitor reports unreachable metadata, and the next plan continues here.
            let Ok(Ok(record)) = timeout(PLAN_EVERY, self.host.catalog.finder().any_version(color)).await else {
                return;
            };
            let is_bounded = self.max_bytes(color).is_some();
            let is_own = |shards: &[ShardId]| shards.first() == Some(&shard) || is_bounded && shards.contains(&shard);
            if let Some(record) = record.filter(|record| is_own(&record.shards)) {
                let tracked = Tracked { name: record.name.to_string(), policy, ..Tracked::default() };
                self.state.borrow_mut().colors.insert(color, tracked);
            }
        }
        self.state.borrow_mut().version = Some(version);
    }

    async fn segment_of(&self, name: &str) -> Result<Segment, OperationError> {
        segment::find(name, self.host.catalog.finder().mirror(), self.host.catalog.metadata()).await
    }

    /// Gives a partition a turn when its segment changes. That is set on another color, which may be on another shard.
    async fn follow_segments(&self) {
        let mut due = ticks(SEGMENTS_EVERY);
        let mut known = None;
        loop {
            due.tick().await;
            if self.state.borrow().colors.is_empty() {
                continue;
            }
            let current = match self.host.catalog.finder().mirror() {
                Some(mirror) => Some(mirror.revision()),
                None => revision(self.host.catalog.metadata()).await.ok(),
            };
            if mem::replace(&mut known, current) == current {
                continue;
            }
            let sparing =
                |(color, it): (&Color, &Tracked)| (it.segment != Segment::default()).then(|| (*color, it.name.clone()));
            let partitions: Vec<_> = self.state.borrow().colors.iter().filter_map(sparing).collect();
            for (index, (color, name)) in partitions.into_iter().enumerate() {
                if index % LOOKUPS_AT_ONCE == 0 {
                    tokio::task::yield_now().await;
                }
                // The turn reports a failure.
                let segment = self.segment_of(&name).await.ok();
                let mut state = self.state.borrow_mut();
                if let Some(tracked) = state.colors.get_mut(&color).filter(|it| Some(it.segment) != segment) {
                    tracked.seen = None;
                    state.deadline = Some(0);
                }
            }
        }
    }

    /// Queues the colors that have changed or are due, and reports the state of all.
    async fn plan(&self) {
        let now = self.now();
        let commit = self.host.driver.engine().current_member().map(Replica::commit);
        let mut counts = Counts::default();
        {
            let mut state = self.state.borrow_mut();
            let Some(commit) = commit.filter(|_| !state.colors.is_empty()) else {
                (state.deadline, state.commits) = Default::default();
                counts.colors = state.colors.len() as u64;
                drop(state);
                return self.publish(counts);
            };
            let commits = [state.commits[1], commit];
            if mem::replace(&mut state.commits, commits) == commits && state.deadline.is_none_or(|at| at > now) {
                return;
            }
            state.deadline = None;
        }
        let rights = self.host.access.policy();
        let scopes = rights.grants.values().flat_map(BTreeMap::keys);
        let prefixes: BTreeSet<&str> = scopes.filter(|scope| !scope.is_exact()).map(|scope| scope.text()).collect();
        let mut from = Color(0);
        while let Some(next) = self.plan_some(from, now, &prefixes, &mut counts) {
            from = next;
            sleep(PLAN_PAUSE).await;
        }
        self.publish(counts);
    }

    /// Plans for some colors from `from` on. Returns the next, if there is one.
    fn plan_some(&self, from: Color, now: u64, prefixes: &BTreeSet<&str>, counts: &mut Counts) -> Option<Color> {
        let engine = self.host.driver.engine();
        let State { colors, deadline, .. } = &mut *self.state.borrow_mut();
        let (member, mut colors) = (engine.current_member()?, colors.range_mut(from..));
        for (color, tracked) in colors.by_ref().take(PLANNED_AT_ONCE) {
            let seen = Some((member.stable(*color), member.tag_slots_of(*color), self.max_bytes(*color)));
            let has_changed = tracked.seen != seen && tracked.failures == 0;
            let is_due = has_changed || tracked.deadline.is_some_and(|at| at <= now);
            if is_due && !tracked.is_queued && member.phase(*color) == Phase::Open {
                tracked.seen = seen;
                tracked.is_queued = true;
                self.short.push(lane::tenant_of(&composed(&tracked.name), prefixes).to_owned(), *color);
            }
            *deadline = deadline.iter().copied().chain(tracked.deadline).min();
            counts.colors += 1;
            counts.queued += u64::from(tracked.is_queued);
            if tracked.failures >= REPORTED_FAILURES {
                counts.failing += 1;
                counts.first_failure.get_or_insert_with(|| (tracked.name.clone(), tracked.error.clone()));
            }
        }
        colors.next().map(|(color, _)| *color)
    }

    fn publish(&self, Counts { colors, queued, failing, first_failure }: Counts) {
        let mut stats = self.host.report.compaction.lock();
        (stats.colors, stats.queued, stats.failing) = (colors, queued, failing);
        self.state.borrow_mut().failure = first_failure.map(|(name, error)| {
            let others = if failing > 1 { format!(" and {} more", failing - 1) } else { String::new() };
            format!("cannot compact color '{name}'{others}, so obsolete records stay: {error}")
        });
    }

    /// Runs the turns of a lane, one at a time.
    async fn work(&self, is_long: bool) {
        let (lane, budget) = if is_long { (&self.long, u64::MAX) } else { (&self.short, SHORT_BYTES) };
        loop {
            let (tenant, color) = lane.pop().await;
            let _permit = if is_long { LONG_TURNS.acquire().await.ok() } else { None };
            let found = self.state.borrow().colors.get(&color).map(|it| (it.name.clone(), it.policy.clone()));
            let Some((name, text)) = found else { continue };
            match self.take_turn(color, &name, &text, budget).await {
                Err(TurnError::TooLong) => self.long.push(tenant, color),
                outcome => self.end_turn(color, &text, outcome),
            }
            if self.max_bytes(color).is_some() {
                self.host.state().wake(retention::NAME);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Returns the cleaner's deadline.
    async fn take_turn(&self, color: Color, name: &str, text: &str, budget: u64) -> Result<Option<u64>, TurnError> {
        let host = &self.host;
        let policy = &text.parse::<Compaction>().map_err(|error| {
            host.state().settings.borrow_mut().set_compacted(color, self.max_bytes(color).map(Compacted::all));
            TurnError::Impossible(error.to_string())
        })?;
        let segment = self.segment_of(name).await.map_err(TurnError::failed)?;
        if let Some(tracked) = self.state.borrow_mut().colors.get_mut(&color) {
            tracked.segment = segment;
        }
        let access = CompactedLog { host, log: self.logs.get(host, color, name).await?, color, name, policy, segment };
        let before = host.progress.get(color);
        let passes = before.passes();
        let is_provisional = host.progress.is_provisional();
        let turn = ColorTurn { host, color, policy, text, segment, is_provisional, budget };
        let (progress, deadline) = turn.run(&access, before).await?;
        host.report.compaction.lock().passes += progress.passes() - passes;
        host.progress.set(color, progress);
        Ok(deadline)
    }

    /// Schedules a color's next turn.
    fn end_turn(&self, color: Color, policy: &str, outcome: Result<Option<u64>, TurnError>) {
        let now = self.now();
        let mut state = self.state.borrow_mut();
        state.deadline = Some(now);
        let Some(tracked) = state.colors.get_mut(&color).filter(|tracked| tracked.policy == policy) else { return };
        tracked.is_queued = false;
        match outcome {
            Ok(deadline) => {
                let poll = color.is_wide().then_some(now + POLL_WIDE_EVERY);
                tracked.deadline = deadline.into_iter().chain(poll).min();
                tracked.failures = 0;
            }
            Err(TurnError::Failed(error) | TurnError::Impossible(error)) => {
                tracked.deadline = Some(now + BACKOFF.micros(tracked.failures) / 1000);
                tracked.failures = tracked.failures.saturating_add(1);
                tracked.error = error;
            }
            Err(TurnError::Unwanted | TurnError::TooLong) => tracked.deadline = Some(now),
        }
    }
}
