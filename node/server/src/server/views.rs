//! View changes: what the leader of a shard asks for, written to the metadata.

use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::{Incarnation, ShardId, View};
use flexlog_sequencer::ViewOutcome;
use flexlog_tree_config::operations::{self, OperationError, ViewChange};
use flexlog_tree_config::record::ShardRecord;
use flexlog_tree_config::{CommitError, Value};
use tokio::time::timeout;

use super::{Server, revision};
use crate::engine::Engine;
use crate::logging;

/// How long to wait before a change of a shard's view is tried, or asked for, again.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long the metadata may take to show that it is there before a replica is taken in.
const JOIN_TIMEOUT: Duration = Duration::from_millis(500);

impl Server {
    async fn metadata_answers(&self) -> bool {
        matches!(timeout(JOIN_TIMEOUT, revision(&*self.metadata)).await, Ok(Ok(_)))
    }

    /// Changes a shard's view in metadata; tries until it is known what became of it.
    pub(super) async fn change_view(self: Rc<Self>, by: Incarnation, shard: ShardId, from: View, to: View) {
        let Some(holder) = &self.holder else { return };
        let adds_only = from.members.iter().all(|member| to.members.contains(member));
        // The shard stands still from when a learner has caught up until this is decided.
        if adds_only && !self.metadata_answers().await {
            logging::info!(%shard, "the metadata does not answer: a replica is taken in later");
            self.step(|engine| engine.view_decided(by, shard, ViewOutcome::Away));
            // The learner's pause grows with each attempt, though none was its fault: the pause ends with the outage.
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
        let (stuck, mut is_stuck) = (&holder.stuck_changes, false);
        let outcome = loop {
            match operations::change_view(&*self.metadata, by, shard, &from, &to).await {
                Ok(ViewChange::Applied) => break ViewOutcome::Applied,
                Ok(ViewChange::Refused) => break ViewOutcome::Refused,
                Ok(ViewChange::Deposed) => break ViewOutcome::Deposed,
                Err(error) if adds_only && !is_stuck && !is_in_doubt(&error) => {
                    logging::warn!(%shard, %error, "a replica cannot be taken in now: it is later");
                    break ViewOutcome::Away;
                }
                Err(error) if !is_stuck => {
                    is_stuck = true;
                    stuck.set(stuck.get() + 1);
                    logging::warn!(%shard, %error, "the view cannot be changed now: trying until it is known");
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_AFTER).await;
        };
        stuck.set(stuck.get() - u32::from(is_stuck));
        if outcome == ViewOutcome::Applied {
            self.monitor.view_changed(shard);
        }
        let known = self.catalog.tree().shard(shard).cloned();
        // The only server of a cluster does not follow its metadata: what it changes itself is all.
        if let Some(known) = known.filter(|_| outcome == ViewOutcome::Applied && self.peers.is_none()) {
            self.catalog.update_tree(|tree| tree.take(&Value::from(ShardRecord { view: to.clone(), ..known })));
        }
        logging::info!(%shard, view = %to.number, members = ?to.members, ?outcome, "change of view");
        self.step(|engine| engine.view_decided(by, shard, outcome));
    }
}
