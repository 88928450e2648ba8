//! Updates a fleet from the first release, one process at a time.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Fleet, SHARDS, words};

const ASK_EVERY: Duration = Duration::from_millis(50);

impl Fleet {
    /// Whether the slot runs the first release.
    pub fn is_released(&self, at: usize) -> bool {
        self.slots.borrow()[at].is_released
    }

    /// The command that starts a slot's process with the first release.
    pub fn as_released(&self, at: usize) -> Command {
        let mut command = self.command_in(at, self.released.as_ref().unwrap().to_str().unwrap());
        command.args(words(&self.name(at))).arg(self.file.with_extension("released"));
        command
    }

    /// The slot of the named process.
    pub fn slot(&self, name: &str) -> usize {
        self.find(name).unwrap()
    }

    /// The data folder of a slot, by the path that its process uses.
    pub fn folder_of(&self, at: usize) -> PathBuf {
        self.folder.path().join("data").join(self.name(at))
    }

    /// The slots in the order of a rolling update. Standbys come first and replicas last, since a drain needs an
    /// updated standby or shard leader.
    pub fn order_of_update(&self) -> Vec<usize> {
        let sequencers = ["leaf-1-standby-1", "leaf-2-standby-1", "leaf-1", "leaf-2", "inner", "root"];
        let replicas = (0..SHARDS).flat_map(|shard| self.replicas_of(shard));
        sequencers.into_iter().map(|name| self.slot(name)).chain(replicas).collect()
    }

    /// Drains a process if an updated one can take over, stops it, and starts it with the current program. Returns
    /// whether it was drained.
    pub async fn update(&self, at: usize) -> bool {
        let (name, begun) = (self.name(at), Instant::now());
        let is_drained = name.starts_with("replica-") || name.starts_with("leaf-") && !name.contains("standby");
        if is_drained {
            // A drain is refused until the previously updated replica has rejoined its view.
            while let Err(log) = self.ask(&["drain", &name]).await {
                assert!(begun.elapsed() < self.patience(), "{name} is not drained: {log}");
                sleep(ASK_EVERY).await;
            }
        }
        self.stop(at).await;
        self.slots.borrow_mut()[at].is_released = false;
        self.run_until_ready(at).await;
        is_drained
    }

    /// Starts the process of a slot, and waits until it is ready.
    pub async fn run_until_ready(&self, at: usize) {
        let (before, begun) = (self.times_ready(at), Instant::now());
        self.run(at);
        while self.times_ready(at) == before {
            self.assert_runs(at);
            assert!(begun.elapsed() < self.patience(), "{} is not ready", self.name(at));
            sleep(ASK_EVERY).await;
        }
    }
}
