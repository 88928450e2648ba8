//! The live workers, and the assignment of calls to them.

use std::collections::{BTreeMap, HashMap};

use crate::core::calling::AFTER;
use crate::core::record::{Beat, Id, Init, Phase, WorkerId, hash};

/// A worker is dead once another has sent this many heartbeats since its last.
const DEAD_AFTER: u32 = 5;

#[derive(Clone, Debug)]
struct Worker {
    /// Sorted.
    serves: Vec<(String, u32)>,
    is_draining: bool,
    /// The heartbeats of each other worker since this one's last.
    missed: HashMap<WorkerId, u32>,
}

impl Worker {
    fn serves(&self, function: &str, version: u32) -> bool {
        function == AFTER || self.serves.binary_search_by(|(name, of)| (&**name, *of).cmp(&(function, version))).is_ok()
    }
}

#[derive(Debug, Default)]
pub(super) struct Workers(BTreeMap<WorkerId, Worker>);

impl Workers {
    /// Applies a heartbeat. Returns whether the assignment of calls may have changed.
    pub fn on_beat(&mut self, beat: &Beat) -> bool {
        let previous = self.0.remove(&beat.worker);
        let others = self.0.len();
        self.0.retain(|_, worker| {
            let missed = worker.missed.entry(beat.worker).or_default();
            *missed += 1;
            *missed < DEAD_AFTER && !beat.alone
        });
        if beat.phase == Phase::Left {
            return true;
        }
        let is_draining = beat.phase == Phase::Draining;
        let is_unchanged = self.0.len() == others
            && previous.is_some_and(|previous| previous.serves == beat.serves && previous.is_draining == is_draining);
        self.0.insert(beat.worker, Worker { serves: beat.serves.clone(), is_draining, missed: HashMap::new() });
        !is_unchanged
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn all_serve(&self, function: &str, version: u32) -> bool {
        self.0.values().all(|worker| worker.serves(function, version))
    }

    pub fn first(&self) -> Option<WorkerId> {
        self.available().map(|(id, _)| *id).next()
    }

    fn available(&self) -> impl Iterator<Item = (&WorkerId, &Worker)> {
        self.0.iter().filter(|(_, worker)| !worker.is_draining)
    }

    /// Whether a call's recorded owner is alive and serves it.
    pub fn has_owner(&self, init: &Init) -> bool {
        self.0.get(&init.owner).is_some_and(|owner| owner.serves(&init.function, init.version))
    }

    /// Whether a worker could take a call over.
    pub fn has_server(&self, init: &Init) -> bool {
        if init.options.is_unbound {
            return self.newest(&init.function).is_some();
        }
        self.available().any(|(_, worker)| worker.serves(&init.function, init.version))
    }

    /// Chooses among the workers that serve a function, by rendezvous hashing.
    pub fn server(&self, id: Id, function: &str, version: u32) -> Option<WorkerId> {
        let servers = self.available().filter(|(_, worker)| worker.serves(function, version)).map(|(id, _)| *id);
        if self.0.len() == 1 {
            return servers.last();
        }
        servers.max_by_key(|worker| hash(&[&id.to_string(), &worker.0.to_string()]))
    }

    pub fn newest(&self, function: &str) -> Option<u32> {
        let served = self.available().flat_map(|(_, worker)| &worker.serves);
        served.filter(|(name, _)| name == function).map(|(_, version)| *version).max()
    }
}
