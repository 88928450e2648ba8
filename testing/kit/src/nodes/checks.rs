//! Waiting for the placement of a cluster of nodes, and checking its result.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::Value;

use super::{Nodes, name};
use crate::stores::{assert_same_records, verify};

impl Nodes {
    /// A node's entry in `node ls --json`.
    pub fn listed(&self, node: usize) -> Result<Value, String> {
        let list = self.list()?;
        entry(&list, node).cloned().ok_or_else(|| format!("{} is not in {list}", name(node)))
    }

    /// Waits until the cluster lists every running node, has nothing left to move or repair, and passes
    /// `status --check`. Stop a node after `node remove`. Returns the output of `node ls --json`.
    #[track_caller]
    pub fn wait_until_settled(&self) -> Value {
        self.wait_until("the cluster has settled", || self.check_settled())
    }

    fn check_settled(&self) -> Result<Value, String> {
        let list = self.list()?;
        if list["settled"] != true || self.running().into_iter().any(|node| entry(&list, node).is_none()) {
            return Err(list.to_string());
        }
        self.try_run(&["status", "--check", "--interval", "0"])?;
        Ok(list)
    }

    /// Waits until the cluster has settled, and asserts that the nodes of each zone have equal shares of the replicas
    /// and of the leaders, up to one.
    #[track_caller]
    pub fn wait_until_balanced(&self) {
        let list = self.wait_until_settled();
        let mut zones: BTreeMap<Option<&str>, Vec<&Value>> = BTreeMap::new();
        for node in self.running() {
            zones.entry(self.zone(node)).or_default().extend(entry(&list, node));
        }
        for entries in zones.values() {
            for share in ["replicas", "leaders"] {
                let counts = || entries.iter().map(|entry| entry[share].as_u64().unwrap());
                let spread = counts().max().unwrap() - counts().min().unwrap();
                assert!(spread <= 1, "the {share} of a settled cluster are unbalanced: {list}");
            }
        }
    }

    /// Waits until other nodes have taken a node's replicas, and its vote if one of them can.
    #[track_caller]
    pub fn wait_until_replaced(&self, node: usize) {
        self.wait_until(&format!("{} is replaced", name(node)), || {
            let list = self.list()?;
            let others = self.running().into_iter().filter(|other| *other != node);
            let has_spare_voter = others.filter_map(|other| entry(&list, other)).any(|other| other["voter"] == false);
            let is_replaced = |entry: &Value| entry["replicas"] == 0 && (entry["voter"] == false || !has_spare_voter);
            if entry(&list, node).is_some_and(is_replaced) { Ok(()) } else { Err(list.to_string()) }
        });
    }

    /// Stops all nodes, and runs `flexlog verify` on each of their stores. Returns the report of each store.
    pub fn stop_and_verify(&self) -> Vec<Value> {
        let running = self.running();
        self.stop(&running);
        running.into_iter().flat_map(|node| self.stores(node)).map(|store| verify(&store)).collect()
    }

    /// Waits until the cluster has settled and has deleted the stores of its former replicas. Then stops all nodes,
    /// verifies each store, and asserts that the members of each shard hold the same records.
    #[track_caller]
    pub fn stop_and_compare_stores(&self) {
        let shards = self.wait_until("only the members have stores", || {
            self.check_settled()?;
            self.stores_by_shard()
        });
        self.stop(&self.running());
        for (shard, stores) in shards {
            let reports: Vec<Value> = stores.iter().map(|store| verify(store)).collect();
            assert_same_records(shard, &Vec::from_iter(&reports));
        }
    }

    /// Fails unless the running nodes have exactly the stores of the views' members.
    fn stores_by_shard(&self) -> Result<BTreeMap<u64, Vec<PathBuf>>, String> {
        let mut unclaimed: Vec<PathBuf> = self.running().into_iter().flat_map(|node| self.stores(node)).collect();
        let mut shards: BTreeMap<u64, Vec<PathBuf>> = BTreeMap::new();
        for shard in self.status()?["shards"].as_array().unwrap() {
            for member in shard["members"].as_array().ok_or_else(|| shard.to_string())? {
                let index = unclaimed.iter().position(|store| store.ends_with(format!("replica-{member}")));
                let index = index.ok_or_else(|| format!("replica {member} has no store"))?;
                shards.entry(shard["shard"].as_u64().unwrap()).or_default().push(unclaimed.swap_remove(index));
            }
        }
        if unclaimed.is_empty() { Ok(shards) } else { Err(format!("no member uses {unclaimed:?}")) }
    }
}

fn entry(list: &Value, node: usize) -> Option<&Value> {
    list["nodes"].as_array()?.iter().find(|entry| entry["name"] == name(node))
}
