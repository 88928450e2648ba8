//! Restarts a fleet, one process at a time.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Fleet, SHARDS};

const ASK_EVERY: Duration = Duration::from_millis(50);

impl Fleet {
    /// The slot of the named process.
    pub fn slot(&self, name: &str) -> usize {
        self.find(name).unwrap()
    }

    /// The slots in the order of a rolling restart: standbys first, and replicas last.
    pub fn order_of_restart(&self) -> Vec<usize> {
        let sequencers = ["leaf-1-standby-1", "leaf-2-standby-1", "leaf-1", "leaf-2", "inner", "root"];
        let replicas = (0..SHARDS).flat_map(|shard| self.replicas_of(shard));
        sequencers.into_iter().map(|name| self.slot(name)).chain(replicas).collect()
    }

    /// Drains a process if another can take over, stops it, and starts it again. Returns whether it was drained.
    pub async fn restart(&self, at: usize) -> bool {
        let (name, begun) = (self.name(at), Instant::now());
        let is_drained = name.starts_with("replica-") || name.starts_with("leaf-") && !name.contains("standby");
        if is_drained {
            // A drain is refused until the previously restarted replica has rejoined its view.
            while let Err(log) = self.ask(&["drain", &name]).await {
                assert!(begun.elapsed() < self.patience(), "{name} is not drained: {log}");
                sleep(ASK_EVERY).await;
            }
        }
        self.stop(at).await;
        self.run_until_ready(at).await;
        is_drained
    }

    /// Starts the process of a slot, and waits until it is ready.
    async fn run_until_ready(&self, at: usize) {
        let (before, begun) = (self.times_ready(at), Instant::now());
        self.run(at);
        while self.times_ready(at) == before {
            self.assert_runs(at);
            assert!(begun.elapsed() < self.patience(), "{} is not ready", self.name(at));
            sleep(ASK_EVERY).await;
        }
    }
}
