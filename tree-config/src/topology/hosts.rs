//! What the loss of a single host would stop.

use std::collections::BTreeMap;

use super::{MetadataPlace, Topology};

/// The host of an address `HOST:PORT`, in lower case. Names are not resolved.
#[must_use]
pub fn host_of(address: &str) -> String {
    let (node, _) = flexlog_protocol::address::split(address);
    node.rsplit_once(':').map_or(node, |(host, _)| host).to_ascii_lowercase()
}

impl Topology {
    /// The hosts whose loss stops a part of the cluster, each with descriptions of those parts. etcd is not considered.
    #[must_use]
    pub fn single_points_of_failure(&self) -> BTreeMap<String, Vec<String>> {
        let mut found = BTreeMap::<String, Vec<String>>::new();
        let mut check = |part: &str, kind: &str, addresses: Vec<&String>, needed: usize| {
            let total = addresses.len();
            let mut counts = BTreeMap::<String, usize>::new();
            addresses.iter().for_each(|address| *counts.entry(host_of(address)).or_default() += 1);
            for (host, count) in counts.into_iter().filter(|(_, count)| total - count < needed) {
                found.entry(host).or_default().push(format!("{part} ({count} of {total} {kind})"));
            }
        };
        if !self.voters.is_empty() {
            let addresses = self.voters.iter().map(|voter| &voter.address).collect();
            check("the metadata", "voters", addresses, self.voters.len() / 2 + 1);
        } else if self.metadata == MetadataPlace::Embedded {
            check("the metadata", "copies", vec![&self.root().address], 1);
        }
        for sequencer in &self.sequencers {
            let addresses = sequencer.standbys.iter().chain([&sequencer.address]).collect();
            check(&format!("sequencer '{}'", sequencer.name), "processes", addresses, 1);
        }
        for shard in &self.shards {
            let addresses = shard.replicas.iter().map(|replica| &replica.address).collect();
            let kind = format!("replicas, min_view {}", shard.min_view);
            check(&format!("shard {}", shard.id), &kind, addresses, shard.min_view as usize);
        }
        found
    }
}
