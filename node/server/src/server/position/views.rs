//! Writes the view changes that a shard's leader requests to the metadata.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use flexlog_engine::Slow;
use flexlog_protocol::{Incarnation, ReplicaId, ShardId, View};
use flexlog_sequencer::ViewOutcome;
use flexlog_tree_config::operations::{self, OperationError, ViewChange};
use flexlog_tree_config::record::ShardRecord;
use flexlog_tree_config::{CommitError, Value};
use tokio::time::{Instant, timeout};

use crate::engine::Engine;
use crate::logging;
use crate::server::colors::catalog::Catalog;
use crate::server::driver::Driver;
use crate::server::mode::Mode;
use crate::server::revision;

/// Delay before a view change or a probe of the metadata is retried.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The shortest timeout for the probe of the metadata before a replica joins.
const JOIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest one, for metadata that is known to be slow.
const MAX_JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The view changes of a position's shards.
pub(crate) struct ViewChanges {
    /// How long a member may delay its shard before it is dropped from the view.
    replica_timeout: Duration,
    /// The number of changes that block a shard and could not be written to the metadata.
    stuck: Cell<u32>,
    /// Replicas cannot join until the metadata answers again.
    awaits_metadata: Cell<bool>,
    /// The timeout of the next probe that blocks a shard. It follows the time that the last probe took.
    join_timeout: Cell<Duration>,
    applied: RefCell<BTreeMap<ShardId, u64>>,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
}

impl ViewChanges {
    pub(crate) fn new(replica_timeout: Duration, driver: &Rc<Driver>, catalog: &Rc<Catalog>, mode: &Rc<Mode>) -> Self {
        Self {
            replica_timeout,
            stuck: Cell::new(0),
            awaits_metadata: Cell::new(false),
            join_timeout: Cell::new(JOIN_TIMEOUT),
            applied: RefCell::default(),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
        }
    }

    pub(crate) fn is_stuck(&self) -> bool {
        self.stuck.get() > 0
    }

    /// The number of changes that this server has made to a shard's view.
    pub(crate) fn applied(&self, shard: ShardId) -> u64 {
        self.applied.borrow().get(&shard).copied().unwrap_or(0)
    }

    async fn metadata_answers(&self, limit: Duration) -> bool {
        // With a fixed limit, no replica could ever join where the metadata is always slower than that.
        let began = Instant::now();
        let answers =
            matches!(timeout(limit.max(self.replica_timeout / 2), revision(self.catalog.metadata())).await, Ok(Ok(_)));
        let next = if answers { 4 * began.elapsed() } else { Duration::ZERO };
        self.join_timeout.set(next.clamp(JOIN_TIMEOUT, MAX_JOIN_TIMEOUT));
        answers
    }

    /// Changes a shard's view in the metadata, retrying until the outcome is known.
    pub(crate) async fn change_view(self: Rc<Self>, by: Incarnation, shard: ShardId, from: View, to: View) {
        let adds_only = from.members.iter().all(|member| to.members.contains(member));
        // Probe first, because the shard is blocked from when a learner has caught up until this is decided.
        if adds_only && !self.metadata_answers(self.join_timeout.get()).await {
            logging::info!(%shard, "the metadata does not answer; a replica will join later");
            self.driver.step(|engine| engine.view_decided(by, shard, ViewOutcome::Away));
            // The learner's backoff grows with each attempt, though none was its fault, so end the backoff when the
            // outage ends.
            if !self.awaits_metadata.replace(true) {
                while !self.metadata_answers(MAX_JOIN_TIMEOUT).await {
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                self.awaits_metadata.set(false);
                self.driver.step(Engine::present_all);
            }
            return;
        }
        let is_in_doubt = |error: &OperationError| matches!(error, OperationError::Commit(CommitError::Unknown { .. }));
        let stuck = &self.stuck;
        let mut is_stuck = false;
        let mut is_first_attempt = !adds_only;
        let outcome = loop {
            match operations::change_view(self.catalog.metadata(), by, shard, &from, &to).await {
                Ok(ViewChange::Applied) => break ViewOutcome::Applied,
                Ok(ViewChange::Refused) => break ViewOutcome::Refused,
                Ok(ViewChange::Deposed) => break ViewOutcome::Deposed,
                Err(error) if adds_only && !is_stuck && !is_in_doubt(&error) => {
                    logging::warn!(%shard, %error, "cannot add a replica to the view now; will retry");
                    break ViewOutcome::Away;
                }
                // The metadata's leader may have failed with the member, and the next one may serve already.
                Err(error) if is_in_doubt(&error) && std::mem::take(&mut is_first_attempt) => continue,
                Err(error) if !is_stuck => {
                    is_stuck = true;
                    stuck.set(stuck.get() + 1);
                    logging::warn!(
                        %shard, %error, "the view cannot be changed now; retrying until the outcome is known"
                    );
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_AFTER).await;
        };
        stuck.set(stuck.get() - u32::from(is_stuck));
        if outcome == ViewOutcome::Applied {
            *self.applied.borrow_mut().entry(shard).or_default() += 1;
            let engine = self.driver.engine();
            let has_failed = |replica: ReplicaId| engine.leader(shard).is_some_and(|it| it.has_failed(replica));
            let slow = engine.slow_member(shard, self.driver.now());
            // The replicas of a new shard start at different times, and the late ones join it later.
            let is_new = self.mode.is_hosted() && engine.replicas().all(|replica| replica.summary().last.0 == 0);
            for replica in from.members.iter().filter(|it| !to.members.contains(it)) {
                if !has_failed(*replica) {
                    if let Some(Slow { micros, others_micros, .. }) = slow.filter(|slow| slow.replica == *replica) {
                        logging::warn!(%shard, %replica, micros, others_micros, "dropping a slow replica from the view");
                    }
                } else if is_new {
                    logging::info!(%shard, %replica, "the new shard begins without a replica that has not started");
                } else {
                    logging::warn!(%shard, %replica, "the shard continues without a replica that does not respond");
                }
            }
        }
        let known = self.catalog.tree().shard(shard).cloned();
        // A cluster's only server does not watch its metadata, because it makes all changes itself.
        if let Some(known) = known.filter(|_| outcome == ViewOutcome::Applied && self.mode.is_only_server()) {
            self.catalog.update_tree(|tree| tree.take(&Value::from(ShardRecord { view: to.clone(), ..known })));
        }
        logging::info!(%shard, view = %to.number, members = ?to.members, ?outcome, "change of view");
        self.driver.step(|engine| engine.view_decided(by, shard, outcome));
    }
}
