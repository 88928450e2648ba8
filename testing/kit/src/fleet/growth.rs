//! Changes a fleet's topology with `flexlog cluster apply`. The temporary processes, called guests, are added and
//! removed together: a leaf with a shard of two replicas, and one more replica of a permanent shard.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Fleet, SHARDS, binary};
use crate::topology::Topology;

/// The number of guests: the leaf, its two replicas, and the additional replica.
pub const GUESTS: usize = 4;
const READ_EVERY: Duration = Duration::from_millis(50);

#[derive(Default)]
pub struct Growth {
    /// While there are guests: the id of their shard, and of the permanent shard with the additional replica.
    shards: Option<(usize, usize)>,
    /// The number of times that guests were added. No shard id is used twice.
    rounds: usize,
    /// The ids of all current and former guest replicas.
    replicas: BTreeSet<u32>,
}

impl Fleet {
    /// The slots of the guests.
    pub fn guests(&self) -> std::ops::Range<usize> {
        self.count()..self.count() + GUESTS
    }

    /// Whether a replica is or was a guest.
    pub fn is_guest(&self, replica: u32) -> bool {
        self.growth.borrow().replicas.contains(&replica)
    }

    /// The slot of the additional replica of a permanent shard.
    pub(super) fn guest_of(&self, shard: usize) -> Option<usize> {
        let (_, host) = self.growth.borrow().shards?;
        (host == shard).then(|| self.guests().end - 1)
    }

    /// Adds the guests' leaf and shard.
    pub(super) fn describe_guest_shard(&self, topology: &mut Topology) {
        let Some((shard, _)) = self.growth.borrow().shards else { return };
        let leaf = self.guests().start;
        topology.sequencer(&self.name(leaf), &self.slots.borrow()[leaf].address, Some("inner"), None);
        self.describe_shard(topology, shard, [leaf + 1, leaf + 2]);
    }

    /// Makes the next change add guests, one of them to the shard with the zero-based index `host`. Returns the id of
    /// their own shard.
    pub fn invite(&self, host: usize) -> usize {
        let (guests, mut growth) = (self.guests(), self.growth.borrow_mut());
        growth.rounds += 1;
        let shard = SHARDS + growth.rounds;
        growth.shards = Some((shard, host + 1));
        self.rename(guests.start, format!("leaf-{shard}"));
        for at in guests.skip(1) {
            growth.replicas.insert(self.assign_replica(at));
        }
        shard
    }

    /// Makes the next change remove the guests.
    pub fn dismiss(&self) {
        self.growth.borrow_mut().shards = None;
    }

    /// Kills the removed guests if they are still running, and deletes their folders.
    pub fn clear_guests(&self) {
        for at in self.guests() {
            self.group.kill(at);
            let _ = fs::remove_dir_all(self.data(at));
        }
    }

    /// Runs `cluster apply` for the intended topology, and starts the processes that it asks for. Returns its output,
    /// as an error if it failed. Dropping the future kills the command.
    pub async fn apply(&self) -> Result<String, String> {
        let is_growing = self.growth.borrow().shards.is_some();
        let file = self.file.with_extension(if is_growing { "grown" } else { "next" });
        self.write_atomically(&file);
        let output = File::options().create(true).append(true).open(self.log_file("apply")).unwrap();
        let (before, begun) = (output.metadata().unwrap().len() as usize, Instant::now());
        let mut command = tokio::process::Command::new(binary());
        command.args(["cluster", "apply", "--yes"]).arg(&file).stdin(Stdio::null()).kill_on_drop(true);
        let mut child = command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        loop {
            let ended = child.try_wait().unwrap();
            let log = fs::read_to_string(self.log_file("apply")).unwrap().split_off(before);
            match ended.map(|status| status.code()) {
                Some(Some(0)) => {
                    self.write_atomically(&self.file);
                    return Ok(log);
                }
                Some(Some(1)) => return Err(log),
                Some(_) => panic!("apply ended with {ended:?}: {log}"),
                None => assert!(begun.elapsed() < self.patience(), "apply does not end: {log}"),
            }
            if log.contains("`flexlog run root-standby-1 ") && !self.is_started(self.slot("root-standby-1")) {
                self.write_atomically(&self.file);
                self.run(self.slot("root-standby-1"));
            }
            // It registers all guests at once.
            if is_growing && log.contains("`flexlog run ") {
                self.guests().filter(|at| !self.is_started(*at)).for_each(|at| self.run(at));
            }
            sleep(READ_EVERY).await;
        }
    }

    /// Makes the next change add a standby for the root and voters for the metadata.
    pub fn replicate(&self) {
        self.metadata.set(self.plan.metadata);
    }

    /// Replaces the file by a rename, so that a starting process never reads half of it.
    fn write_atomically(&self, file: &Path) {
        let part = self.file.with_extension("part");
        self.write(&part);
        fs::rename(part, file).unwrap();
    }
}
