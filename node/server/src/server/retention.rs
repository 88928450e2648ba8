//! The task that enforces retentions, and changes of them.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_protocol::api::{Failure, Retention, RetentionChange};
use flexlog_protocol::{Color, ReplicaId, ShardId};
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::{ColorRecord, Metadata};
use tokio::sync::{Mutex, Notify};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};

use super::Server;
use super::catalog::metadata_failure;
use super::driver::ticks;
use crate::engine::Engine;
use crate::logging;
use crate::retention::enforcer::{Enforcer, PendingWrite};

/// How often colors are checked against their retention, and how often the file is written at most.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const WRITE_EVERY: Duration = Duration::from_secs(10);
/// How often the next trims of deleted colors are asked for, while any is left.
const REAP_EVERY: Duration = Duration::from_millis(50);

/// The enforcer, and the task that drives it.
pub(super) struct RetentionTask {
    enforcer: RefCell<Enforcer>,
    bounds_changed: Notify,
    /// Retentions change one after the other, so that the last decision is the one that is enforced.
    changing: Mutex<()>,
    task: RefCell<Option<JoinHandle<()>>>,
}

impl RetentionTask {
    pub(super) fn new(enforcer: Enforcer) -> Self {
        let enforcer = RefCell::new(enforcer);
        Self { enforcer, bounds_changed: Notify::new(), changing: Mutex::new(()), task: RefCell::default() }
    }

    /// Not to be held while the engine runs or a task waits.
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
}

/// The shard of a replica, if that is the first member of its view: the one that trims for all.
pub(crate) fn trimmed_by(tree: &Tree, (replica, shard): (ReplicaId, ShardId)) -> Option<ShardId> {
    (tree.shard(shard)?.view.members.first() == Some(&replica)).then_some(shard)
}

/// The colors of a shard that have a retention; none without a shard.
pub(crate) async fn bounds_of(
    metadata: &dyn Metadata,
    shard: Option<ShardId>,
) -> Result<Vec<(Color, Retention)>, OperationError> {
    let Some(shard) = shard else { return Ok(Vec::new()) };
    let bounded = operations::retentions(metadata).await?.into_iter();
    Ok(bounded.filter(|record| record.shards.contains(&shard)).map(|record| (record.color, record.retention)).collect())
}

impl Server {
    pub(super) fn start_retention(self: &Rc<Self>, sample_every: Duration) {
        self.retention.task.replace(Some(spawn_local(Rc::clone(self).enforce_retentions(sample_every))));
    }

    /// Waits for the task of a server that stops, and writes the file a last time.
    pub(super) async fn stop_retention(&self) {
        let task = self.retention.task.take();
        if let Some(task) = task
            && let Err(error) = task.await
        {
            logging::error!(%error, "the task that enforces retentions ended");
        }
        let last = self.retention.enforcer().take_last(&mut self.engine.borrow_mut());
        self.retention.write(last).await;
    }

    /// Trims colors and samples their progress until the server stops.
    async fn enforce_retentions(self: Rc<Self>, sample_every: Duration) {
        let Some(Ok(())) = self.until_stopped(self.serves()).await else { return };
        let (mut checks, mut samples, mut written) = (ticks(CHECK_EVERY), ticks(sample_every), Instant::now());
        let mut reaps = ticks(REAP_EVERY);
        loop {
            let is_idle = self.retention.enforcer().is_idle();
            let is_reaped = self.retention.enforcer().reaper.is_idle();
            tokio::select! {
                () = self.retention.bounds_changed.notified() => {}
                _ = checks.tick(), if !is_idle => self.enforce(Enforcer::check_all),
                _ = reaps.tick(), if !is_reaped => self.enforce(|enforcer, engine| enforcer.reaper.reap(engine)),
                _ = samples.tick() => while self.enforce(Enforcer::sample) {
                    tokio::task::yield_now().await;
                },
                () = self.stopping() => return,
            }
            if written.elapsed() >= WRITE_EVERY {
                written = Instant::now();
                let changed = self.retention.enforcer().take_changed();
                self.retention.write(changed).await;
            }
        }
    }

    fn enforce<T>(self: &Rc<Self>, action: impl FnOnce(&mut Enforcer, &mut Engine) -> T) -> T {
        let result = action(&mut self.retention.enforcer(), &mut self.engine.borrow_mut());
        self.run();
        result
    }

    /// Changes what is enforced, and wakes the task.
    pub(super) fn change_bounds(self: &Rc<Self>, change: impl FnOnce(&mut Enforcer, &mut Engine)) {
        self.enforce(change);
        self.retention.bounds_changed.notify_one();
    }

    /// Changes a color's retention in the metadata. Where the outcome is in doubt, the old one is enforced until the change
    /// is made again.
    pub(super) async fn set_retention(
        self: &Rc<Self>,
        color: Color,
        change: RetentionChange,
    ) -> Result<ColorRecord, Failure> {
        let server = Rc::clone(self);
        // A task of its own: the client may leave meanwhile, and the decision must be enforced all the same.
        let decided = spawn_local(async move {
            let _turn = server.retention.changing.lock().await;
            let record = operations::set_retention(&*server.metadata, color, change).await?;
            // Where there are several servers, the enforcing one follows the metadata.
            if server.peers.is_none() {
                server.change_bounds(|enforcer, engine| enforcer.set(engine, color, record.retention));
            }
            Ok(record)
        });
        let record = decided.await.map_err(|error| Failure::NotReady(error.to_string()))?.map_err(metadata_failure)?;
        if record.is_tombstone() { Err(Failure::deleted(color)) } else { Ok(record) }
    }
}
