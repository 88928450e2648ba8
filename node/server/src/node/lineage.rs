//! Keeps the histories from before and after a [recovery](super::recovery) apart.
//!
//! Both have the same cluster id, so nodes compare the ids of their recoveries whenever one describes itself to
//! another. A node of the earlier history restarts without its copy of the metadata, and joins the later one. It relies
//! on reaching one node of that history; until then, the later one reports it.
//!
//! After two separate recoveries, neither history continues the other. Both report that, and the operator chooses.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use flexlog_protocol::Position;
use flexlog_tree_config::nodes::NodeState;
use flexlog_tree_config::raft::Role;
use flexlog_tree_config::{Key, Value};
use tokio::sync::watch;

use super::voter::LocalVoter;
use crate::logging;

/// Why another node of the cluster is not part of this node's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Conflict {
    #[error("it runs with metadata from before the cluster's recovery: restart it with a recovered node in --peers")]
    Superseded,
    #[error(
        "it was recovered separately, so the cluster has two histories: stop the nodes of one, move their folders \
         away, and start them empty"
    )]
    Separate,
}

fn compare(own: &[u64], other: &[u64]) -> Result<(), Conflict> {
    if other.starts_with(own) {
        Ok(())
    } else if own.starts_with(other) {
        Err(Conflict::Superseded)
    } else {
        Err(Conflict::Separate)
    }
}

/// Advances from `own` to each of the `others` that continues the history so far.
fn follow<'a>(own: &'a [u64], others: [&'a [u64]; 2]) -> &'a [u64] {
    others.into_iter().fold(own, |latest, other| if other.starts_with(latest) { other } else { latest })
}

/// The histories that a node knows of, each as the ids of its recoveries, oldest first.
pub(super) struct Lineage {
    voter: Arc<LocalVoter>,
    /// That of the metadata in which this process has registered.
    joined: RefCell<Option<Vec<u64>>>,
    /// The latest continuation of its own that it has heard of.
    latest: RefCell<Vec<u64>>,
    has_superseded_copy: Cell<bool>,
    is_ended: watch::Sender<bool>,
}

impl Lineage {
    pub(super) fn new(voter: &Arc<LocalVoter>) -> Self {
        Self {
            voter: Arc::clone(voter),
            joined: RefCell::default(),
            latest: RefCell::default(),
            has_superseded_copy: Cell::new(false),
            is_ended: watch::Sender::new(false),
        }
    }

    fn of_copy(&self) -> Option<Vec<u64>> {
        match self.voter.host().newest(&Key::Position(Position(0)))? {
            Value::Position(root) => Some(root.recovery().history()),
            _ => None,
        }
    }

    /// This node's history; `None` while it has no metadata.
    pub(super) fn own(&self) -> Option<Vec<u64>> {
        self.of_copy().or_else(|| self.joined.borrow().clone())
    }

    /// Notes the history of the metadata in which the node is about to register.
    pub(super) fn join(&self, history: &[u64]) {
        self.joined.replace(Some(history.to_vec()));
        self.observe(Some(history));
    }

    /// Notes the history of another node of this cluster, and ends this node's if the other continues it.
    pub(super) fn observe(&self, history: Option<&[u64]>) {
        let of_copy = self.of_copy();
        let joined = self.joined.borrow().clone();
        let known = self.latest.take();
        let start = of_copy.as_deref().or(joined.as_deref()).unwrap_or_default();
        let latest = follow(start, [known.as_slice(), history.unwrap_or_default()]).to_vec();
        let is_news = known != latest;
        self.latest.borrow_mut().clone_from(&latest);
        // A copy that is still empty may belong to the earlier Raft group, and would then refuse the later one.
        let is_superseded =
            of_copy.map_or_else(|| is_news && self.voter.host().status().role == Role::Learner, |own| own != latest);
        if !self.is_ended() && (is_superseded || joined.is_some_and(|joined| joined != latest)) {
            logging::warn!("the cluster was recovered from another node's metadata: this node restarts, and joins it");
            self.has_superseded_copy.set(is_superseded);
            self.end();
        }
    }

    /// Compares another node's history with the latest that was observed.
    pub(super) fn check(&self, other: &NodeState) -> Result<(), Conflict> {
        other.recoveries.as_deref().map_or(Ok(()), |history| compare(&self.latest.borrow(), history))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_follows_only_recoveries_that_continue_its_history() {
        assert_eq!(follow(&[], [&[], &[5]]), [5]);
        assert_eq!(follow(&[5], [&[5], &[5, 7, 9]]), [5, 7, 9]);
        assert_eq!(follow(&[5], [&[5, 7], &[5]]), [5, 7]);
        assert_eq!(follow(&[5], [&[5], &[9]]), [5], "a later clock does not decide");
        assert_eq!(follow(&[5], [&[8], &[8, 9]]), [5], "nor does a longer history");
    }

    #[test]
    fn separate_recoveries_report_each_other() {
        assert_eq!(compare(&[5], &[5]), Ok(()));
        assert_eq!(compare(&[5], &[5, 7]), Ok(()));
        assert_eq!(compare(&[5], &[]), Err(Conflict::Superseded));
        assert_eq!(compare(&[5, 7], &[5, 9]), Err(Conflict::Separate));
        assert_eq!(compare(&[5, 9], &[5, 7]), Err(Conflict::Separate));
    }
}
