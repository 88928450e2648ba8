//! Writes the view changes that a shard's leader requests to the metadata.

use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::{Incarnation, ReplicaId, ShardId, View};
use flexlog_sequencer::ViewOutcome;
use flexlog_tree_config::operations::{self, OperationError, ViewChange};
use flexlog_tree_config::record::ShardRecord;
use flexlog_tree_config::{CommitError, Value};
use tokio::time::timeout;

use super::{Server, revision};
use crate::engine::Engine;
use crate::logging;

/// Delay before a view change or a probe of the metadata is retried.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The shortest timeout for the probe of the metadata before a replica joins.
const JOIN_TIMEOUT: Duration = Duration::from_millis(500);

impl Server {
    async fn metadata_answers(&self) -> bool {
        // With a fixed limit, no replica could ever join where the metadata is always slower than that.
        let configured = self.holder.as_ref().map(|holder| holder.replica_timeout() / 2).unwrap_or_default();
        matches!(timeout(JOIN_TIMEOUT.max(configured), revision(&*self.metadata)).await, Ok(Ok(_)))
    }

    /// Changes a shard's view in the metadata, retrying until the outcome is known.
    pub(super) async fn change_view(self: Rc<Self>, by: Incarnation, shard: ShardId, from: View, to: View) {
        let Some(holder) = &self.holder else { return };
        let adds_only = from.members.iter().all(|member| to.members.contains(member));
        // Probe first, because the shard is blocked from when a learner has caught up until this is decided.
        if adds_only && !self.metadata_answers().await {
            logging::info!(%shard, "the metadata does not answer; a replica will join later");
            self.step(|engine| engine.view_decided(by, shard, ViewOutcome::Away));
            // The learner's backoff grows with each attempt, though none was its fault, so end the backoff when the
            // outage ends.
            if !holder.awaits_metadata.replace(true) {
                while !self.metadata_answers().await {
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                holder.awaits_metadata.set(false);
                self.step(Engine::present_all);
            }
            return;
        }
        let is_in_doubt = |error: &OperationError| matches!(error, OperationError::Commit(CommitError::Unknown { .. }));
        let stuck = &holder.stuck_changes;
        let mut is_stuck = false;
        let mut is_first_attempt = !adds_only;
        let outcome = loop {
            match operations::change_view(&*self.metadata, by, shard, &from, &to).await {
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
            self.monitor.view_changed(shard);
            let engine = self.engine.borrow();
            let has_failed = |replica: &&ReplicaId| engine.leader(shard).is_some_and(|it| it.has_failed(**replica));
            for replica in from.members.iter().filter(|it| !to.members.contains(it)).filter(has_failed) {
                logging::warn!(%shard, %replica, "the shard continues without a replica that does not respond");
            }
        }
        let known = self.catalog.tree().shard(shard).cloned();
        // A cluster's only server does not watch its metadata, because it makes all changes itself.
        if let Some(known) = known.filter(|_| outcome == ViewOutcome::Applied && self.peers.is_none()) {
            self.catalog.update_tree(|tree| tree.take(&Value::from(ShardRecord { view: to.clone(), ..known })));
        }
        logging::info!(%shard, view = %to.number, members = ?to.members, ?outcome, "change of view");
        self.step(|engine| engine.view_decided(by, shard, outcome));
    }
}
