//! The load of a cluster of nodes, as the web page shows it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flexlog_protocol::Color;
use flexlog_tree_config::nodes::NodeState;
use serde::{Deserialize, Serialize};

const MAX_BUSIEST: usize = 10;

/// Means and rates over the last seconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// How long an append to the slowest shard takes until every member has it.
    pub append_micros: Option<u64>,
    /// By the names of the nodes that answer.
    pub disks: BTreeMap<String, Disk>,
    /// The colors with the most bytes appended, in descending order.
    pub busiest: Vec<BusyColor>,
}

/// The disk of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    /// How long a sync takes.
    pub sync_micros: Option<u64>,
    /// Its free space.
    pub free_bytes: Option<u64>,
}

/// What is appended to a color each second.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BusyColor {
    /// The color's name.
    pub name: String,
    /// The number of records.
    pub records: u64,
    /// Their size.
    pub bytes: u64,
}

impl Load {
    /// Combines the nodes' measurements. `name_of` returns `None` for a color that was deleted.
    pub fn new<'a>(states: impl Iterator<Item = &'a NodeState>, name_of: impl Fn(Color) -> Option<String>) -> Self {
        let mut load = Self::default();
        let mut colors: BTreeMap<String, BusyColor> = BTreeMap::new();
        for NodeState { node, vitals, .. } in states {
            load.append_micros = load.append_micros.max(vitals.append_micros);
            load.disks
                .insert(node.name.clone(), Disk { sync_micros: vitals.sync_micros, free_bytes: vitals.free_bytes });
            for rate in &vitals.busiest {
                let Some(name) = name_of(rate.color) else { continue };
                let total = colors.entry(name.clone()).or_insert(BusyColor { name, records: 0, bytes: 0 });
                total.records += rate.records;
                total.bytes += rate.bytes;
            }
        }
        load.busiest = colors.into_values().collect();
        load.busiest.sort_by_key(|color| Reverse(color.bytes));
        load.busiest.truncate(MAX_BUSIEST);
        load
    }
}
