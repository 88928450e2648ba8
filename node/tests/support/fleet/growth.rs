//! Changes a fleet's shape with `flexlog cluster apply`. Its guests come and go together: a leaf with a shard of two replicas, and
//! one more replica of a shard that stays.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{BINARY, Fleet, SHARDS};

/// The leaf, its two replicas, and the other one.
pub const GUESTS: usize = 4;
const READ_EVERY: Duration = Duration::from_millis(50);

#[derive(Default)]
pub struct Growth {
    /// While there are guests: the id of their shard, and of the one that has a further replica.
    shards: Option<(usize, usize)>,
    /// How often there have been guests, and all their replicas: no id is used twice.
    rounds: usize,
    replicas: BTreeSet<u32>,
}

impl Fleet {
    pub fn guests(&self) -> std::ops::Range<usize> {
        self.count()..self.count() + GUESTS
    }

    /// Whether a replica is or was a guest.
    pub fn is_guest(&self, replica: u32) -> bool {
        self.growth.borrow().replicas.contains(&replica)
    }

    pub fn is_started(&self, at: usize) -> bool {
        self.places.borrow()[at].child.is_some()
    }

    fn guest_replica(&self, nth: usize) -> String {
        let place = &self.places.borrow()[self.count() + nth];
        format!("[[shard.replica]]\nid = {}\naddress = \"{}\"\n", place.replica.unwrap(), place.address)
    }

    /// What the file says of the guest of a shard that stays.
    pub(super) fn guest_of(&self, shard: usize) -> String {
        let shards = self.growth.borrow().shards.filter(|(_, host)| *host == shard);
        shards.map(|_| self.guest_replica(GUESTS - 1)).unwrap_or_default()
    }

    /// What it says of the other guests.
    pub(super) fn guest_shard(&self) -> String {
        let Some((shard, _)) = self.growth.borrow().shards else { return String::new() };
        let (leaf, address) = (self.name(self.count()), self.places.borrow()[self.count()].address.clone());
        format!(
            "[[sequencer]]\nname = \"{leaf}\"\nparent = \"inner\"\naddress = \"{address}\"\n\
             [[shard]]\nid = {shard}\nleaf = \"{leaf}\"\nmin_view = 2\n{}{}",
            self.guest_replica(1),
            self.guest_replica(2)
        )
    }

    /// The next change brings guests, one of them to the shard `host`, from 0 up. Gives the id of their own shard.
    pub fn invite(&self, host: usize) -> usize {
        let (guests, mut growth) = (self.guests(), self.growth.borrow_mut());
        growth.rounds += 1;
        let (shard, places) = (SHARDS + growth.rounds, &mut self.places.borrow_mut()[guests]);
        growth.shards = Some((shard, host + 1));
        places[0].name = format!("leaf-{shard}");
        for place in &mut places[1..] {
            place.replica = Some(self.next_replica.replace(self.next_replica.get() + 1));
            growth.replicas.extend(place.replica);
        }
        shard
    }

    /// The next change removes the guests.
    pub fn dismiss(&self) {
        self.growth.borrow_mut().shards = None;
    }

    /// Ends the guests that were removed, unless they have ended, and takes their folders away.
    pub fn clear_guests(&self) {
        for at in self.guests() {
            let mut child = self.places.borrow_mut()[at].child.take().unwrap();
            child.kill().unwrap();
            child.wait().unwrap();
            let _ = fs::remove_dir_all(self.data(at));
        }
    }

    /// Runs `cluster apply` for the shape that the fleet is to have, and starts the processes that it asks for. Gives all that it
    /// said, as an error unless it has ended well. It is killed if this is dropped.
    pub async fn apply(&self) -> Result<String, String> {
        let is_growing = self.growth.borrow().shards.is_some();
        let file = self.file.with_extension(if is_growing { "grown" } else { "next" });
        self.write_whole(&file);
        let log = File::options().create(true).append(true).open(self.said("apply")).unwrap();
        let (before, begun) = (log.metadata().unwrap().len() as usize, Instant::now());
        let mut command = tokio::process::Command::new(BINARY);
        command.args(["cluster", "apply"]).arg(&file).stdin(Stdio::null()).kill_on_drop(true);
        let mut child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        loop {
            let ended = child.try_wait().unwrap();
            let said = fs::read_to_string(self.said("apply")).unwrap().split_off(before);
            match ended.map(|status| status.code()) {
                Some(Some(0)) => {
                    self.write_whole(&self.file);
                    return Ok(said);
                }
                Some(Some(1)) => return Err(said),
                Some(_) => panic!("apply ended with {ended:?}: {said}"),
                None => assert!(begun.elapsed() < self.patience(), "apply does not end: {said}"),
            }
            if said.contains("`flexlog run root-standby-1 ") && !self.is_started(self.place("root-standby-1")) {
                self.write_whole(&self.file);
                self.run(self.place("root-standby-1"));
            }
            // It registers all guests at once.
            if is_growing && said.contains("`flexlog run ") {
                self.guests().filter(|at| !self.is_started(*at)).for_each(|at| self.run(at));
            }
            sleep(READ_EVERY).await;
        }
    }

    /// The next change gives the root a standby, and the metadata voters.
    pub fn replicate(&self) {
        self.metadata.set(self.plan.metadata);
    }

    /// A process that starts meanwhile does not read half of the file.
    fn write_whole(&self, file: &Path) {
        let part = self.file.with_extension("part");
        self.write(&part);
        fs::rename(part, file).unwrap();
    }
}
