//! Updates a fleet from the first release, one process at a time.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Fleet, SHARDS, words};

const ASK_EVERY: Duration = Duration::from_millis(50);

impl Fleet {
    pub fn is_released(&self, at: usize) -> bool {
        self.places.borrow()[at].is_released
    }

    /// What starts a place's process as one of the first release.
    pub fn as_released(&self, at: usize) -> Command {
        let mut command = self.command(at, self.released.as_ref().unwrap().to_str().unwrap());
        command.args(words(&self.name(at))).arg(self.file.with_extension("released"));
        command
    }

    pub fn place(&self, name: &str) -> usize {
        (0..self.count()).find(|at| self.name(*at) == name).unwrap()
    }

    /// The folder that a place's process knows.
    pub fn folder_of(&self, at: usize) -> PathBuf {
        self.folder.path().join("data").join(self.name(at))
    }

    /// Standbys come first and replicas last: a drain needs the standby, or the shard's leader, to be updated.
    pub fn order_of_update(&self) -> Vec<usize> {
        let sequencers = ["leaf-1-standby-1", "leaf-2-standby-1", "leaf-1", "leaf-2", "inner", "root"];
        let replicas = (0..SHARDS).flat_map(|shard| self.replicas_of(shard));
        sequencers.into_iter().map(|name| self.place(name)).chain(replicas).collect()
    }

    /// Drains a process if an updated one can do its work, stops it, and starts it with this program. Gives whether it was drained.
    pub async fn update(&self, at: usize) -> bool {
        let (name, begun) = (self.name(at), Instant::now());
        let is_drained = name.starts_with("replica-") || name.starts_with("leaf-") && !name.contains("standby");
        if is_drained {
            // Refused until the one before it is back in its view.
            while let Err(said) = self.ask(&["drain", &name]).await {
                assert!(begun.elapsed() < self.patience(), "{name} is not drained: {said}");
                sleep(ASK_EVERY).await;
            }
        }
        self.stop(at).await;
        self.places.borrow_mut()[at].is_released = false;
        self.run_until_ready(at).await;
        is_drained
    }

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
