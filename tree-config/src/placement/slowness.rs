//! Decides from the nodes' reports which of them are slow.

use std::collections::BTreeMap;
use std::fmt;

use flexlog_protocol::lateness::MIN_FREE_MICROS;

use super::Observations;
use crate::nodes::vitals::SlowReplica;
use crate::operations::Tree;

/// Why a node counts as slow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Slowness {
    /// A shard's leader says so of its replica.
    Replica(SlowReplica),
    /// It answers the polls of most other nodes late.
    Polls,
}

impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(SlowReplica { replica, micros, others_micros })
                if *micros < others_micros.saturating_add(MIN_FREE_MICROS) =>
            {
                write!(f, "it is slow at times: its replica {replica} keeps up now, and returns if that lasts")
            }
            Self::Replica(SlowReplica { replica, micros, others_micros }) => write!(
                f,
                "it is slow: its replica {replica} takes up to {} ms to respond, the others {} ms. Check its disk, \
                 load and network, or replace it",
                micros / 1000,
                others_micros.div_ceil(1000)
            ),
            Self::Polls => {
                f.write_str("it is slow to answer the other nodes. Check its load and network, or replace it")
            }
        }
    }
}

impl Observations {
    /// The slow nodes among those that answer, by name.
    #[must_use]
    pub fn slow_nodes(&self, tree: &Tree) -> BTreeMap<String, Slowness> {
        let mut slow = BTreeMap::new();
        for name in self.nodes.keys() {
            let witnesses = self.nodes.values().filter(|other| other.vitals.slow_nodes.contains(name)).count();
            if 2 * witnesses >= self.nodes.len() {
                slow.insert(name.clone(), Slowness::Polls);
            }
        }
        for report in self.nodes.values().flat_map(|state| &state.vitals.slow_replicas) {
            let node = tree.replica(report.replica).and_then(|record| record.node());
            if let Some(name) = node.filter(|name| self.nodes.contains_key(name)) {
                slow.insert(name, Slowness::Replica(*report));
            }
        }
        slow
    }
}
