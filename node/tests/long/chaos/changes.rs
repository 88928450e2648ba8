//! What an operator does to a cluster amid the faults: restarts it, grows and shrinks it, moves its colors, drains its processes.
//!
//! A command may fail while something is down, and is then run again. Each lane goes on behind the end of the faults until it has
//! succeeded once, so that none depends on luck or on the speed of the machine.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use flexlog_testkit::Seeded;
use flexlog_testkit::fleet::SHARDS;
use tokio::time::{sleep, timeout};

use super::{COLORS, Chaos, between};

const RESTARTED: &str = "restarted in turn";
const DRAINED: &str = "drained";
const GROWN: &str = "grown";
const SHRUNK: &str = "shrunk";
const MOVED: &str = "moved to a new shard";
/// What must have succeeded in the end.
pub const ALL: [&str; 5] = [RESTARTED, DRAINED, GROWN, SHRUNK, MOVED];

impl Chaos {
    /// What has failed is tried again, but not for ever once the faults have ended.
    pub fn assert_in_time(&self, begun: Instant, what: &str, said: &str) {
        assert!(begun.max(self.until.get()).elapsed() < self.fleet.patience(), "{what} does not succeed: {said}");
    }

    /// Restarts each process while any other may be killed. Then the root gets a standby, and the metadata voters.
    pub async fn restart_all(&self, mut seeded: Seeded) {
        let (order, is_done) = (self.fleet.order_of_restart(), Cell::new(false));
        let restarts = async {
            for at in order.iter().copied() {
                while !self.busy.borrow_mut().insert(at) {
                    sleep(std::time::Duration::from_millis(20)).await;
                }
                if self.fleet.restart(at).await {
                    self.tell(DRAINED, at, "");
                }
                self.tell(RESTARTED, at, "");
                self.busy.borrow_mut().remove(&at);
            }
            is_done.set(true);
        };
        let kills = async {
            while !is_done.get() {
                let at = order[seeded.below(order.len() as u64) as usize];
                if self.busy.borrow_mut().insert(at) {
                    self.tell("killed", at, "");
                    self.fleet.kill(at);
                    sleep(between(&mut seeded, 0, 700)).await;
                    self.fleet.run(at);
                    self.busy.borrow_mut().remove(&at);
                }
                sleep(between(&mut seeded, 500, 2000) * self.fleet.slowness).await;
            }
        };
        tokio::join!(restarts, kills);
        self.fleet.replicate();
        self.apply("replicated", &mut seeded).await;
        self.heal().await;
    }

    /// Drains and restarts a process. `leaders` have no fault meanwhile: one that was stopped could drain it after its restart.
    pub async fn drained(&self, at: usize, leaders: &[usize], seeded: &mut Seeded) {
        if leaders.iter().any(|leader| self.busy.borrow().contains(leader)) {
            return;
        }
        self.busy.borrow_mut().extend(leaders);
        let drained = self.fleet.ask(&["drain", &self.fleet.name(at)]).await;
        self.busy.borrow_mut().retain(|busy| !leaders.contains(busy));
        match drained {
            Ok(said) => self.tell(DRAINED, at, &format!(": {said}")),
            Err(said) => self.tell("not drained", at, &format!(": {said}")),
        }
        self.fleet.stop(at).await;
        sleep(between(seeded, 0, 1000)).await;
        self.fleet.run(at);
    }

    /// Runs `cluster apply` until it has nothing left to do. It is killed once or twice on its way.
    async fn apply(&self, what: &'static str, seeded: &mut Seeded) {
        for _ in 0..=seeded.below(2) {
            if timeout(between(seeded, 0, 1500), self.fleet.apply()).await.is_err() {
                self.note("interrupted", "apply", "");
            }
        }
        let begun = Instant::now();
        loop {
            match self.fleet.apply().await {
                Ok(said) if said.contains("the cluster is as") => return self.note(what, "the cluster", ""),
                Ok(said) => self.assert_in_time(begun, "apply", &said),
                Err(said) => {
                    self.note("failed", "apply", &format!(": {}", said.lines().last().unwrap_or_default()));
                    assert!(!said.contains("nothing was changed"), "{said}");
                    self.assert_in_time(begun, "apply", &said);
                    sleep(between(seeded, 100, 500)).await;
                }
            }
        }
    }

    /// Guests come, get a color, and go again.
    pub async fn reshape(self: Rc<Self>, mut seeded: Seeded) {
        loop {
            let changing = self.fleet.changing.lock().await;
            let shard = self.fleet.invite(seeded.below(SHARDS as u64) as usize).to_string();
            self.apply(GROWN, &mut seeded).await;
            self.lose_guest_shard(&mut seeded).await;
            drop(changing);

            let guest = self.fleet.guests().start + seeded.below(self.fleet.guests().len() as u64) as usize;
            let (after, away) = (between(&mut seeded, 0, 1000), between(&mut seeded, 0, 1000));
            let kill = async {
                sleep(after).await;
                self.tell("killed", guest, &format!(" for {away:?}"));
                self.fleet.kill(guest);
                sleep(away).await;
                self.fleet.run(guest);
            };
            let (begun, target) = (Instant::now(), ["--shard", &shard]);
            let settle = async {
                while let Err(said) = self.move_color("of-inner", &target).await {
                    self.assert_in_time(begun, "a move to the new shard", &said);
                    sleep(between(&mut seeded, 100, 500)).await;
                }
            };
            tokio::join!(kill, settle);
            self.note(MOVED, "of-inner", "");

            let changing = self.fleet.changing.lock().await;
            self.fleet.guests().for_each(|at| self.fleet.assert_runs(at));
            self.fleet.dismiss();
            self.apply(SHRUNK, &mut seeded).await;
            self.fleet.clear_guests();
            drop(changing);
            if self.is_over() {
                return;
            }
            sleep(between(&mut seeded, 0, 3000)).await;
        }
    }

    /// The new shard loses all replicas, and its leaf and the root fail over. The colors of other shards must go on.
    async fn lose_guest_shard(&self, seeded: &mut Seeded) {
        let leaf = self.fleet.guests().start;
        let replicas = [leaf + 1, leaf + 2];
        self.tell("killed with its whole shard", leaf, "");
        replicas.into_iter().for_each(|at| self.fleet.kill(at));
        self.fleet.kill(leaf);
        self.fleet.run(leaf);
        self.kill_root(seeded).await;
        self.load.grow(5, self.fleet.patience()).await;
        replicas.into_iter().for_each(|at| self.fleet.run(at));
    }

    async fn move_color(&self, name: &str, target: &[&str]) -> Result<(), String> {
        let moved = self.fleet.ask(&[&["color", "move", name], target].concat()).await;
        let (Ok(said) | Err(said)) = &moved;
        self.note(if moved.is_ok() { "placed" } else { "not moved" }, name, &format!(" {target:?}: {said}"));
        moved.map(drop)
    }

    /// The root's holder carries moves out, so it dies in the middle of some.
    async fn kill_root(&self, seeded: &mut Seeded) {
        sleep(between(seeded, 0, 600)).await;
        let mut both = vec![self.fleet.slot("root"), self.fleet.slot("root-standby-1")];
        both.retain(|at| self.busy.borrow_mut().insert(*at));
        for at in &both {
            self.tell("killed during a move", *at, "");
            self.fleet.kill(*at);
        }
        for at in both {
            sleep(between(seeded, 0, 700)).await;
            self.fleet.run(at);
            self.busy.borrow_mut().remove(&at);
        }
    }

    /// The colors of the leaves stay, since a shard without appends does not miss a replica. The narrow ones stay narrow, since their
    /// writers rely on the order of appends that they do not wait for.
    pub async fn move_colors(self: Rc<Self>, mut seeded: Seeded) {
        let colors: Vec<_> = COLORS.into_iter().filter(|(_, owner, _)| !owner.starts_with("leaf")).collect();
        while !self.is_over() {
            let (name, _, width) = colors[seeded.below(colors.len() as u64) as usize];
            let shard = (1 + seeded.below(SHARDS as u64)).to_string();
            let owner = ["root", "inner"][seeded.below(2) as usize];
            // During a change, the default placement could choose the guests' shard just before it is lost.
            let unchanged = self.fleet.changing.try_lock();
            let target = match seeded.below(2 * u64::from(width)) {
                0 => vec!["--shard", &shard],
                1 => vec!["--shard", &shard, "--owner", owner],
                _ if unchanged.is_ok() => vec!["--width", "2", "--owner", owner],
                _ => vec!["--shard", "1", "--shard", "2", "--owner", owner],
            };
            let unchanged = unchanged.ok().filter(|_| target.contains(&"--width"));
            if seeded.below(3) == 0 {
                let _ = tokio::join!(self.move_color(name, &target), self.kill_root(&mut seeded));
            } else {
                let _ = self.move_color(name, &target).await;
            }
            drop(unchanged);
            sleep(between(&mut seeded, 200, 2000)).await;
        }
    }
}
