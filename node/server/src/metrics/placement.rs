//! The metrics of a node's controller. Only the node that leads the metadata has them.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The controller's gauges, and the counts of its actions.
#[derive(Default)]
pub(crate) struct Placement {
    gauges: Mutex<Option<Gauges>>,
    done: AtomicU64,
    failed: AtomicU64,
}

/// The cluster as the controller last saw it.
#[cfg_attr(not(feature = "http"), expect(dead_code, reason = "nothing exports them"))]
pub(crate) struct Gauges {
    /// Each node's name, and whether it answers.
    pub(crate) nodes: Vec<(String, bool)>,
    /// The names of the slow ones.
    pub(crate) slow: Vec<String>,
    pub(crate) copying: usize,
    pub(crate) lost: usize,
    pub(crate) blocked: usize,
    pub(crate) risks: usize,
}

impl Placement {
    /// `None` when this node stops being the controller.
    pub(crate) fn set_gauges(&self, gauges: Option<Gauges>) {
        *self.gauges.lock() = gauges;
    }

    pub(crate) fn count_action(&self, is_done: bool) {
        (if is_done { &self.done } else { &self.failed }).fetch_add(1, Ordering::Relaxed);
    }

    #[cfg(feature = "http")]
    pub(super) fn export(&self, mut families: super::export::Families) -> super::export::Families {
        let Some(gauges) = &*self.gauges.lock() else { return families };
        for (node, is_up) in &gauges.nodes {
            let mut out = families.with(&[("node", node)]);
            out.gauge("flexlog_placement_node_up", "Whether the node answers.", *is_up);
            out.gauge(
                "flexlog_placement_node_slow",
                "Whether it is slower than the others.",
                gauges.slow.contains(node),
            );
        }
        for (name, help, value) in [
            ("flexlog_placement_copying_replicas", "Replicas that run, and are outside their views.", gauges.copying),
            ("flexlog_placement_lost_replicas", "Replicas whose stores are missing, outdated or damaged.", gauges.lost),
            ("flexlog_placement_blocked", "Repairs and removals that wait for the operator.", gauges.blocked),
            ("flexlog_placement_risks", "Single nodes and zones whose loss would stop something.", gauges.risks),
        ] {
            families.with(&[]).gauge(name, help, value as u64);
        }
        for (outcome, count) in [("done", &self.done), ("failed", &self.failed)] {
            let mut out = families.with(&[("outcome", outcome)]);
            out.counter("flexlog_placement_actions_total", "Steps that this node took.", count.load(Ordering::Relaxed));
        }
        families
    }
}
