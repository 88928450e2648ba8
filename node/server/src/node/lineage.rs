//! Keeps the histories from before and after a [recovery](super::recovery) apart.
//!
//! Both have the same cluster id, so nodes compare the ids of their latest recoveries whenever one describes itself to
//! another. A node of the earlier history restarts without its copy of the metadata, and joins the later one. It relies
//! on reaching one node of that history; until then, the later one reports it.

use std::cell::Cell;
use std::sync::Arc;

use flexlog_protocol::Position;
use flexlog_tree_config::nodes::NodeState;
use flexlog_tree_config::raft::Role;
use flexlog_tree_config::{Key, Value};
use tokio::sync::watch;

use super::voter::LocalVoter;
use crate::logging;

/// The recoveries that a node knows of, by their ids. 0 stands for none.
pub(super) struct Lineage {
    voter: Arc<LocalVoter>,
    /// That of the metadata in which this process has registered.
    joined: Cell<Option<u64>>,
    /// The latest that it has heard of.
    latest: Cell<u64>,
    has_superseded_copy: Cell<bool>,
    is_ended: watch::Sender<bool>,
}

impl Lineage {
    pub(super) fn new(voter: &Arc<LocalVoter>) -> Self {
        Self {
            voter: Arc::clone(voter),
            joined: Cell::new(None),
            latest: Cell::new(0),
            has_superseded_copy: Cell::new(false),
            is_ended: watch::Sender::new(false),
        }
    }

    fn of_copy(&self) -> Option<u64> {
        match self.voter.host().newest(&Key::Position(Position(0)))? {
            Value::Position(root) => Some(root.recovery().id),
            _ => None,
        }
    }

    /// The recovery that this node's history starts from; `None` while it has no metadata.
    pub(super) fn own(&self) -> Option<u64> {
        self.of_copy().or(self.joined.get())
    }

    /// Notes the recovery of the metadata in which the node is about to register.
    pub(super) fn join(&self, recovery: u64) {
        self.joined.set(Some(recovery));
        self.observe(Some(recovery));
    }

    /// Notes the recovery of another node of this cluster, and ends this node's history if that is a later one.
    pub(super) fn observe(&self, recovery: Option<u64>) {
        let of_copy = self.of_copy();
        let latest = self.latest.get().max(recovery.max(of_copy).unwrap_or(0));
        let is_news = self.latest.replace(latest) < latest;
        // A copy that is still empty may belong to the earlier Raft group, and would then refuse the later one.
        let is_superseded =
            of_copy.map_or_else(|| is_news && self.voter.host().status().role == Role::Learner, |own| own < latest);
        if !self.is_ended() && (is_superseded || self.joined.get().is_some_and(|joined| joined < latest)) {
            logging::warn!("the cluster was recovered from another node's metadata: this node restarts, and joins it");
            self.has_superseded_copy.set(is_superseded);
            self.end();
        }
    }

    /// Whether a node belongs to an earlier history than one that was observed.
    pub(super) fn supersedes(&self, other: &NodeState) -> bool {
        other.recovery.is_some_and(|recovery| recovery < self.latest.get())
    }

    pub(super) fn has_superseded_copy(&self) -> bool {
        self.has_superseded_copy.get()
    }

    /// Has the process replaced, because all that it remembers is of the earlier history.
    pub(super) fn end(&self) {
        self.is_ended.send_replace(true);
    }

    pub(super) fn is_ended(&self) -> bool {
        *self.is_ended.borrow()
    }

    pub(super) async fn ended(&self) {
        // The sender lives in `self`.
        let _ = self.is_ended.subscribe().wait_for(|is_ended| *is_ended).await;
    }
}
