//! Clients increment a counter while voters are killed, partitioned, slowed, wiped and rolled back. A seed determines
//! the faults and network delays. Ids and election timeouts are random, so a seed does not repeat a run exactly.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::Color;
use futures::FutureExt;
use tokio::time::{sleep, timeout};

use super::world::{World, must, simulated, voters};
use crate::conformance::{join, key, set};
use crate::{CommitError, Event, Metadata, Revision};

const VOTERS: usize = 5;
const FAULTS: usize = 12;

/// The results that clients received, and the violations found.
#[derive(Default)]
struct History {
    /// The highest count that any client has seen.
    seen: Cell<u64>,
    /// Each attempt also writes a unique key: its name, and whether the client saw it commit.
    attempts: RefCell<Vec<(String, bool)>>,
    faults: RefCell<Vec<String>>,
    is_over: Cell<bool>,
}

async fn count(store: &dyn Metadata) -> (u64, Option<Revision>) {
    let found = must(store, async |store| store.get(&key("count")).await).await;
    found.map_or((0, None), |found| (Color::try_from(found.value).unwrap().0, Some(found.version)))
}

async fn is_there(store: &dyn Metadata, name: &str) -> bool {
    must(store, async |store| store.get(&key(name)).await).await.is_some()
}

impl History {
    async fn count_up(&self, world: &World, client: usize, store: impl Metadata) {
        for attempt in (0..).take_while(|_| !self.is_over.get()) {
            let least = self.seen.get();
            let (count, version) = count(&store).await;
            if count < least {
                self.faults.borrow_mut().push(format!("{count} was read after {least}"));
            }
            self.seen.set(self.seen.get().max(count));
            let name = format!("{client}-{attempt}");
            let mut transaction = set("count", count + 1).put(key(&name), Color(1));
            transaction.conditions.push((key("count"), version));
            let is_done = match store.commit(transaction).await {
                Ok(_) => true,
                // The result of the next read must be final.
                Err(CommitError::Unknown { .. }) => is_there(&store, &name).await,
                Err(_) => false,
            };
            self.seen.set(self.seen.get().max(if is_done { count + 1 } else { 0 }));
            self.attempts.borrow_mut().push((name, is_done));
            sleep(Duration::from_millis(world.below(600))).await;
        }
    }

    /// A watcher receives each revision once and in order, or a lag event.
    async fn watch(&self, store: impl Metadata) {
        let mut seen = Revision::default();
        loop {
            let mut watch = must(&store, async |store| store.watch(seen).await).await;
            while let Ok(event) = watch.next().await {
                let (revision, is_right) = match event {
                    Event::Changes(changes) => (changes.revision, changes.revision == seen.next()),
                    Event::Lagged { revision } => (revision, revision > seen),
                };
                if !is_right {
                    self.faults.borrow_mut().push(format!("a watcher was told of {revision} after {seen}"));
                }
                seen = revision;
            }
        }
    }

    async fn judge(self, store: &dyn Metadata) -> Vec<String> {
        let (attempts, mut faults) = (self.attempts.take(), self.faults.take());
        for (name, is_done) in &attempts {
            if is_there(store, name).await != *is_done {
                faults.push(format!("whether {name} is there was said to be {is_done}"));
            }
        }
        let (done, count) = (attempts.iter().filter(|(_, is_done)| *is_done).count() as u64, count(store).await.0);
        faults.extend((done != count).then(|| format!("{done} attempts have counted to {count}")));
        assert!(done > 10, "hardly anything was done");
        faults
    }
}

/// Restarts a voter from an earlier copy of its journal. It must be refused, and then rejoins with an empty folder.
async fn roll_back(world: &Arc<World>, at: usize) {
    let earlier = world.journal(at);
    let store = world.client();
    // The leader learns of the first entry's acknowledgement, and the later entries spread that mark.
    for count in 1..=3 {
        let revision = must(&store, async |store| store.commit(set("filler", count)).await).await;
        world
            .until("copied", || (0..VOTERS).all(|at| world.host(at).status().revision >= revision).then_some(()))
            .await;
    }
    world.kill(at).await;
    world.restore(at, &earlier);
    world.run(at).await.unwrap();
    assert!(
        timeout(Duration::from_secs(10), world.host(at).refused()).await.is_ok(),
        "p{at} votes with an earlier copy"
    );
    world.kill(at).await;
    world.lose_disk(at);
    world.run(at).await.unwrap();
    world.until_voting(&voters(0..VOTERS)).await;
}

/// A fault that leaves a majority connected. A commit must succeed while it lasts.
async fn degrade(world: &Arc<World>, leader: usize, other: usize) {
    let time = Duration::from_millis(300 + world.below(1000));
    let kind = world.below(5);
    match kind {
        0 => (0..VOTERS).for_each(|from| world.block_dials(from, leader, false)),
        1 => world.block_dials(other, leader, false),
        2 => world.slow_syncs(&Vec::from_iter(0..VOTERS), time),
        3 => world.slow_dials(time),
        _ => world.starve(time / 2),
    }
    let store = world.client_at(other);
    let commit = must(&store, async |store| store.commit(set("filler", 1)).await);
    assert!(timeout(Duration::from_secs(25), commit).await.is_ok(), "no commit under fault {kind} of {time:?}");
    world.heal();
}

async fn one_fault(world: &Arc<World>) {
    let leader = world.leader().await;
    let other = (leader + 1 + world.below(VOTERS as u64 - 1) as usize) % VOTERS;
    let (kind, all) = (world.below(11), Vec::from_iter(0..VOTERS));
    if kind > 7 {
        return degrade(world, leader, other).await;
    }
    if kind == 7 {
        return roll_back(world, if world.below(2) == 0 { leader } else { other }).await;
    }
    let victims = match (kind, world.below(3)) {
        (6, _) => &all[..],
        (_, 0) => &[leader],
        (_, 1) => &[other],
        _ => &[leader, other],
    };
    for &at in victims {
        match kind {
            0 | 1 => world.cut(at, kind == 0),
            2 => world.silence(at),
            _ => world.kill(at).await,
        }
        if kind == 3 {
            world.lose_disk(at);
        }
    }
    sleep(Duration::from_millis(world.below(3000))).await;
    world.heal();
    // The root last: without a copy it waits for the others.
    for &at in Vec::from_iter(all.iter().rev().filter(|at| kind >= 3 && victims.contains(at))) {
        world.run(at).await.unwrap();
    }
    if kind == 3 {
        world.until_voting(&voters(0..VOTERS)).await;
    }
    sleep(Duration::from_millis(world.below(1000))).await;
}

/// `is_planted`: the only fault is that all disks lose what the clients wrote.
fn run(seed: u64, is_planted: bool) -> Vec<String> {
    simulated(async {
        let (world, history) = (World::start(VOTERS, seed).await, History::default());
        let earlier = Vec::from_iter((0..VOTERS).map(|at| world.journal(at)));
        let trouble = async {
            for _ in 0..FAULTS {
                if is_planted {
                    world.pass(Duration::from_secs(1)).await;
                } else {
                    one_fault(&world).await;
                }
                // No intact journal is ever refused.
                history
                    .faults
                    .borrow_mut()
                    .extend((0..VOTERS).filter_map(|at| world.host(at).refused().now_or_never()));
            }
            history.is_over.set(true);
        };
        let stores = [world.client(), world.client_at(0), world.client_at(1), world.client_at(4)];
        let clients = join((0..).zip(stores).map(|(client, store)| history.count_up(&world, client, store)));
        tokio::select! {
            _ = async { tokio::join!(trouble, clients) } => {}
            () = history.watch(world.client()) => {}
        }
        for at in (0..VOTERS).filter(|_| is_planted) {
            world.kill(at).await;
            world.restore(at, &earlier[at]);
        }
        for at in (0..VOTERS).filter(|_| is_planted) {
            world.run(at).await.unwrap();
        }
        let faults = history.judge(&world.client()).await;
        join((0..VOTERS).map(|at| world.kill(at))).await;
        faults
    })
}

#[test]
#[ignore = "long: many seeds"]
fn histories_are_linearizable_under_faults() {
    let seeds = match (std::env::var("FLEXLOG_RAFT_SEEDS"), std::env::var("FLEXLOG_EXHAUSTIVE")) {
        (Ok(seeds), _) => seeds.parse().unwrap(),
        (_, Ok(all)) if all == "1" => 20,
        _ => 3,
    };
    let first = flexlog_testkit::first_seed();
    for seed in first..first + seeds {
        assert_eq!(run(seed, false), [""; 0], "seed {seed}");
    }
}

#[test]
fn lost_writes_are_found() {
    assert!(run(0, true).iter().any(|fault| fault.contains("attempts have counted to")));
}
