//! The task that enforces retention, and changes of a color's retention.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_protocol::api::{Failure, Retention, RetentionChange};
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::{KEY_LIFETIME, key_lifetime};
use flexlog_protocol::{Color, Labels, ReplicaId, ShardId};
use flexlog_replica::Replica;
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::{ColorRecord, Metadata};
use tokio::sync::{Mutex, Notify};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};

use super::catalog::{Catalog, metadata_failure};
use super::driver::{Driver, ticks};
use super::fence::Fence;
use super::lifecycle::Lifecycle;
use super::mode::Mode;
use crate::engine::Engine;
use crate::logging;
use crate::retention::enforcer::{Enforcer, PendingWrite};

/// Interval between retention checks, and the minimum interval between writes of the retention file.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const WRITE_EVERY: Duration = Duration::from_secs(10);
/// Interval between batches of trims for deleted colors or spent idempotency keys, while any remain.
const REAP_EVERY: Duration = Duration::from_millis(50);
/// Interval between the requests of a count of bytes.
const COUNT_EVERY: Duration = Duration::from_millis(10);

/// The replica's shard, if the replica is the first member of its view and therefore trims for all.
pub(super) fn trimmed_by(tree: &Tree, (replica, shard): (ReplicaId, ShardId)) -> Option<ShardId> {
    (tree.shard(shard)?.view.members.first() == Some(&replica)).then_some(shard)
}

/// The retention limits of a shard's colors; empty without a shard.
pub(crate) async fn bounds_of(
    metadata: &dyn Metadata,
    shard: Option<ShardId>,
) -> Result<Vec<(Color, Retention)>, OperationError> {
    let Some(shard) = shard else { return Ok(Vec::new()) };
    let bounded = operations::retentions(metadata).await?.into_iter();
    Ok(bounded.filter(|record| record.shards.contains(&shard)).map(|record| (record.color, record.retention)).collect())
}

/// The enforcer, and the task that drives it.
pub(super) struct RetentionTask {
    enforcer: RefCell<Enforcer>,
    has_work: Notify,
    /// The texts of the compaction policies, and a count of the changes to them and to bounds, which is `None` until
    /// they are loaded.
    policies: RefCell<BTreeMap<Color, String>>,
    policy_version: Cell<Option<u64>>,
    /// Serializes retention changes, so that the last one committed is the one enforced.
    changing: Mutex<()>,
    task: RefCell<Option<JoinHandle<()>>>,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    lifecycle: Rc<Lifecycle>,
}

impl RetentionTask {
    pub(super) fn new(
        enforcer: Enforcer,
        driver: &Rc<Driver>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        lifecycle: &Rc<Lifecycle>,
    ) -> Self {
        Self {
            enforcer: RefCell::new(enforcer),
            has_work: Notify::new(),
            policies: RefCell::default(),
            policy_version: Cell::new(None),
            changing: Mutex::new(()),
            task: RefCell::default(),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            lifecycle: Rc::clone(lifecycle),
        }
    }

    /// The borrow must not be held while the engine runs, or across an await.
    pub(super) fn enforcer(&self) -> RefMut<'_, Enforcer> {
        self.enforcer.borrow_mut()
    }

    async fn write(&self, pending: Option<PendingWrite>) {
        let Some(pending) = pending else { return };
        let written = spawn_blocking(move || pending.write()).await;
        if let Err(error) = written.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
            self.enforcer().write_failed(&error);
        }
    }

    /// Starts the task, which waits for `serves` first.
    pub(super) fn start(self: &Rc<Self>, sample_every: Duration, serves: impl Future<Output = bool> + 'static) {
        self.task.replace(Some(spawn_local(Rc::clone(self).enforce_retentions(sample_every, serves))));
    }

    /// At shutdown, waits for the task and writes the file one last time.
    pub(super) async fn stop(&self) {
        let task = self.task.take();
        if let Some(task) = task
            && let Err(error) = task.await
        {
            logging::error!(%error, "the retention task failed");
        }
        let last = self.enforcer().take_last(&mut self.driver.engine_mut());
        self.write(last).await;
    }

    /// Trims colors and samples their tails until the server stops.
    async fn enforce_retentions(self: Rc<Self>, sample_every: Duration, serves: impl Future<Output = bool>) {
        let Some(true) = self.lifecycle.until_stopped(serves).await else { return };
        let mut checks = ticks(CHECK_EVERY);
        let mut samples = ticks(sample_every);
        let mut written = Instant::now();
        let mut reaps = ticks(REAP_EVERY);
        let mut sweeps = ticks(REAP_EVERY);
        let mut counts = ticks(COUNT_EVERY);
        loop {
            let is_counting = self.enforcer().is_counting();
            let is_swept = self.enforcer().sweeper.is_idle();
            let is_reaped = self.enforcer().reaper.is_idle();
            tokio::select! {
                () = self.has_work.notified() => {}
                _ = checks.tick() => self.enforce(|enforcer, engine| {
                    enforcer.check_active(engine);
                    let tree = self.catalog.tree();
                    let trimmed = engine.growth_mut().take_trimmed();
                    enforcer.sweeper.plan(first_member(engine, &self.mode, &tree), trimmed);
                    enforcer.sweeper.level = tree.level();
                    engine.members_mut().iter_mut().for_each(|member| member.set_level(tree.level()));
                }),
                _ = sweeps.tick(), if !is_swept => self.enforce(Enforcer::sweep),
                _ = reaps.tick(), if !is_reaped => self.enforce(|enforcer, engine| enforcer.reaper.reap(engine)),
                _ = counts.tick(), if is_counting => self.enforce(Enforcer::count),
                _ = samples.tick() => while self.enforce(Enforcer::sample) {
                    tokio::task::yield_now().await;
                },
                () = self.lifecycle.stopping() => return,
            }
            let pause = if self.enforcer().has_new_limit { CHECK_EVERY } else { WRITE_EVERY };
            if written.elapsed() >= pause {
                written = Instant::now();
                let changed = self.enforcer().take_changed();
                self.write(changed).await;
            }
        }
    }

    fn enforce<T>(&self, action: impl FnOnce(&mut Enforcer, &mut Engine) -> T) -> T {
        self.enforcer().may_trim = self.mode.trimmed_shard(&self.catalog.tree()).is_some();
        let result = action(&mut self.enforcer(), &mut self.driver.engine_mut());
        self.driver.run();
        result
    }

    /// Checks the colors that have grown much, so that a burst of appends does not wait for the next round.
    pub(super) fn check_marked(&self, engine: &mut Engine) {
        self.enforcer().check_marked(engine);
        if self.enforcer().is_counting() {
            self.has_work.notify_one();
        }
    }

    /// Changes the enforced limits, and wakes the task.
    pub(super) fn change_bounds(&self, change: impl FnOnce(&mut Enforcer, &mut Engine)) {
        self.enforce(change);
        // A bound on size needs a turn of the cleaner.
        self.policy_version.set(self.policy_version.get().map(|version| version + 1));
        self.has_work.notify_one();
    }

    /// Reads the key lifetimes and compaction policies of all colors, if this server has records.
    pub(super) async fn load_labels(&self) -> Result<(), OperationError> {
        if self.mode.is_only_server() || self.mode.shard().is_some() {
            let records = operations::with_any_label(self.catalog.local(), &[KEY_LIFETIME, POLICY_LABEL]).await?;
            self.enforcer().sweeper.lifetimes.clear();
            self.enforcer().sweeper.compacted.clear();
            self.policies.borrow_mut().clear();
            self.policy_version.set(Some(self.policy_version.get().map_or(0, |version| version + 1)));
            for record in records {
                if self.mode.shard().is_none_or(|shard| record.shards.contains(&shard)) {
                    self.set_labels(record.color, &record.labels());
                }
            }
            self.enforcer().on_policies_loaded();
        }
        Ok(())
    }

    /// Adopts the key lifetime and the compaction policy of one of this server's colors.
    pub(super) fn set_labels(&self, color: Color, labels: &Labels) {
        self.enforcer().sweeper.set_lifetime(color, key_lifetime(labels));
        let policy = labels.get(POLICY_LABEL);
        let mut policies = self.policies.borrow_mut();
        if policies.get(&color) == policy {
            return;
        }
        if let Some(policy) = policy {
            policies.insert(color, policy.clone());
        } else {
            policies.remove(&color);
        }
        self.enforcer().set_has_policy(color, policy.is_some());
        self.policy_version.set(self.policy_version.get().map(|version| version + 1));
    }

    pub(super) fn has_policy(&self, color: Color, text: &str) -> bool {
        self.policies.borrow().get(&color).is_some_and(|policy| policy == text)
    }

    /// The compaction policies and their version, once they are loaded and unless that version is the `known` one.
    pub(super) fn policies_since(&self, known: Option<u64>) -> Option<(u64, BTreeMap<Color, String>)> {
        let version = self.policy_version.get().filter(|version| Some(*version) != known)?;
        Some((version, self.policies.borrow().clone()))
    }

    /// Adopts the settings in a reply about labels, if this is the only server.
    pub(super) fn on_labels(&self, colors: &[(Color, Labels)]) {
        if self.mode.is_only_server() {
            for (color, labels) in colors {
                self.set_labels(*color, labels);
            }
        }
    }

    /// Adopts the settings of colors that this server has written, if it is the only one.
    pub(super) fn on_records(&self, records: &[ColorRecord]) {
        if !self.mode.is_only_server() {
            return;
        }
        for record in records {
            self.on_labels(&[(record.color, record.labels())]);
            if self.enforcer().bounds(record.color) != record.retention {
                self.change_bounds(|enforcer, engine| enforcer.set(engine, record.color, record.retention));
            }
        }
    }

    /// Changes a color's retention in the metadata. If the outcome is in doubt, the old one is enforced until the
    /// change is repeated.
    pub(super) async fn set_retention(
        self: &Rc<Self>,
        fence: &Fence,
        color: Color,
        change: RetentionChange,
    ) -> Result<ColorRecord, Failure> {
        let task = Rc::clone(self);
        let fence = fence.clone();
        // In its own task, because the change must be enforced even if the client disconnects meanwhile.
        let decided = spawn_local(async move {
            let _guard = task.changing.lock().await;
            let record = operations::set_retention(&fence, color, change).await?;
            // With several servers, each learns of the change from its metadata watch.
            if task.mode.is_only_server() {
                task.change_bounds(|enforcer, engine| enforcer.set(engine, color, record.retention));
            }
            Ok(record)
        });
        let record = decided.await.map_err(|error| Failure::NotReady(error.to_string()))?.map_err(metadata_failure)?;
        if record.is_tombstone() { Err(Failure::deleted(color)) } else { Ok(record) }
    }
}

/// An up-to-date member, if this server has the first member of its view and therefore acts for the whole shard.
pub(super) fn first_member<'a>(engine: &'a Engine, mode: &Mode, tree: &Tree) -> Option<&'a Replica> {
    mode.trimmed_shard(tree).and(engine.current_member())
}
