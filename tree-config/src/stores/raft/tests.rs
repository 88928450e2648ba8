//! Tests of the replicated store: conformance, membership changes, and the journal after crashes and damage.

mod formats;
mod guards;
mod liveness;
mod replication;
mod simulation;
mod succession;
mod world;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_protocol::Color;
use openraft::EntryPayload;
use tokio::time::Instant;

pub(super) use self::world::delay_sync;
use self::world::{DETECT, World, must, simulated, voters};
use super::journal::{Change, Contents, apply};
use super::*;
use crate::Transaction;
use crate::conformance::{self, Fixture, join, key, set};
use crate::stores::journal::state::State;
use crate::stores::journal::{Inner, OpenError};
use crate::stores::served::Remote;
use crate::{Embedded, Metadata, operations};

struct Replicated {
    world: Arc<World>,
    store: Remote,
}

#[async_trait]
impl Fixture for Replicated {
    fn store(&self) -> &dyn Metadata {
        &self.store
    }

    async fn reopen(&mut self) {
        for at in 0..3 {
            self.world.kill(at).await;
        }
        for at in 0..3 {
            self.world.run(at).await.unwrap();
        }
        self.store = self.world.client();
    }
}

#[test]
fn passes_the_common_suite() {
    let last = std::cell::RefCell::new(None::<Arc<World>>);
    simulated(conformance::all(async || {
        if let Some(world) = last.take() {
            join((0..3).map(|at| world.kill(at))).await;
        }
        let world = World::start(3, 0).await;
        let store = world.client();
        // The suite needs an empty store. Without a cluster record the membership stays unchanged.
        let mut empty = Transaction::new();
        for kind in [crate::Kind::Cluster, crate::Kind::Position, crate::Kind::Shard, crate::Kind::Replica] {
            empty.deletes.extend(store.list(kind, None, 10).await.unwrap().entries.into_iter().map(|(key, _)| key));
        }
        store.commit(empty).await.unwrap();
        last.replace(Some(Arc::clone(&world)));
        Replicated { world, store }
    }));
}

async fn number(store: &dyn Metadata, name: &str) -> Option<u64> {
    let found = must(store, async |store| store.get(&key(name)).await).await;
    found.map(|found| Color::try_from(found.value).unwrap().0)
}

/// In simulated time, so this is about the timeouts and not about the machine.
#[test]
fn two_of_five_may_be_killed_or_fall_silent() {
    for (seed, is_silent, within) in (0..4).flat_map(|seed| [(seed, false, 2), (seed, true, 3)]) {
        simulated(async {
            let world = World::start(5, seed).await;
            let (store, leader) = (world.client(), world.leader().await);
            store.commit(set("a", 1)).await.unwrap();
            for at in [leader, (leader + 1) % 5] {
                if is_silent { world.silence(at) } else { world.kill(at).await }
            }
            let begun = Instant::now();
            assert_eq!(number(&store, "a").await, Some(1));
            store.commit(set("a", 2)).await.unwrap();
            assert!(begun.elapsed() < Duration::from_secs(within), "{:?}", begun.elapsed());
        });
    }
}

/// Ends the network's random delays, and returns the leader once those in flight have passed.
async fn steady_leader(world: &World) -> usize {
    world.slow_down(0, Duration::from_millis(2));
    let begun = Instant::now();
    world.until("steady", || (begun.elapsed() > 6 * DETECT).then_some(())).await;
    world.leader().await
}

#[test]
fn a_handover_takes_no_election_timeout_and_loses_no_commit() {
    for seed in 0..4 {
        simulated(async {
            let world = World::start(3, seed).await;
            let store = world.client();
            let leader = steady_leader(&world).await;
            let successor = (leader + 1) % 3;
            store.commit(set("a", 1)).await.unwrap();
            assert_eq!(world.host(leader).hand_over("p7").await, Err("it does not vote".to_owned()));

            let begun = Instant::now();
            let host = world.host(leader);
            let name = format!("p{successor}");
            let commit = must(&store, async |store| store.commit(set("a", 2)).await);
            let (_, handed_over) = tokio::join!(commit, host.hand_over(&name));
            assert_eq!(handed_over, Ok(()));
            world.kill(leader).await;
            assert_eq!(number(&store, "a").await, Some(2));
            assert!(begun.elapsed() < DETECT, "{:?}", begun.elapsed());
            assert_eq!(world.leader().await, successor);
        });
    }
}

#[test]
fn a_leader_keeps_serving_if_its_successor_is_unreachable() {
    simulated(async {
        let world = World::start(3, 0).await;
        let leader = steady_leader(&world).await;
        let successor = (leader + 1) % 3;
        world.silence(successor);
        assert!(world.host(leader).hand_over(&format!("p{successor}")).await.is_err());
        world.client().commit(set("a", 1)).await.unwrap();
        assert_eq!(world.leader().await, leader);
    });
}

#[test]
fn a_minority_answers_nothing_and_says_who_is_missing() {
    simulated(async {
        let world = World::start(3, 0).await;
        let (store, leader) = (world.client(), world.leader().await);
        store.commit(set("a", 1)).await.unwrap();
        let gone = (leader + 1) % 3;
        world.kill(gone).await;
        let warning = world.until("warned", || world.host(leader).status().warnings.pop()).await;
        assert!(warning.contains(&format!("p{gone} at {gone} is unavailable")), "{warning}");
        world.kill((leader + 2) % 3).await;
        let said = store.get(&key("a")).await.unwrap_err().to_string();
        assert!(said.contains("replicated over p0, p1, p2") && said.contains("flexlog metadata status"), "{said}");
    });
}

/// Enough for several snapshots, the last of more than one chunk.
async fn fill(store: &dyn Metadata) {
    for batch in 0..60 {
        let names =
            (0..100).map(|n| key(&format!("color {batch}-{n} with a long name, in which a letter is wide: \u{20ac}")));
        store.commit(names.fold(set("a", batch + 1), |all, name| all.put(name, Color(1)))).await.unwrap();
    }
}

#[test]
#[ignore = "long: many snapshots"]
fn every_disk_may_be_lost_in_turn_and_the_log_stays_short() {
    simulated(async {
        let world = World::start(3, 0).await;
        let store = world.client();
        fill(&store).await;
        let length = || fs::metadata(world.folder(1).join("journal")).unwrap().len();
        let once = length();
        for _ in 0..5 {
            fill(&store).await;
        }
        world.until("compacted", || (length() < 3 * once).then_some(())).await;
        for at in 0..3 {
            world.kill(at).await;
            world.lose_disk(at);
            world.run(at).await.unwrap();
            world.until_voting(&voters(0..3)).await;
        }
        assert_eq!(number(&store, "a").await, Some(60));
    });
}

#[test]
fn voters_change_while_it_serves() {
    simulated(async {
        let world = World::start(3, 0).await;
        let store = world.client();
        world.run(3).await.unwrap();
        world.run(4).await.unwrap();
        for (step, wanted) in (1..).zip([voters(0..5), voters([0, 3, 4]), voters(0..3)]) {
            must(&store, async |store| operations::set_voters(store, |_| wanted.clone()).await).await;
            must(&store, async |store| store.commit(set("a", step)).await).await;
            world.until_voting(&wanted).await;
        }
        join([0, 3, 4].map(|at| world.kill(at))).await;
        assert_eq!(number(&store, "a").await, Some(3));
    });
}

#[test]
fn an_export_is_refused_beside_voters_and_founds_a_new_group_without_them() {
    simulated(async {
        let world = World::start(3, 0).await;
        let revision = world.client().commit(set("a", 7)).await.unwrap();
        world.until("copied", || (world.host(1).status().revision == revision).then_some(())).await;
        world.kill(0).await;
        assert!(matches!(export(&[world.folder(1)], &world.folder(0)), Err(OpenError::Exists { .. })));
        let said = Embedded::open(world.folder(0)).unwrap_err().to_string();
        assert!(said.contains("format 6"), "{said}");
        world.lose_disk(0);
        export(&[world.folder(1), world.folder(2)], &world.folder(0)).unwrap();
        assert!(matches!(world.run(0).await, Err(FoundError::Superseded { .. })));

        join((0..3).map(|at| world.kill(at))).await;
        (1..3).for_each(|at| world.lose_disk(at));
        // While no host runs: the simulated clock does not wait for this store's thread.
        let exported = Embedded::open(world.folder(0)).unwrap();
        assert_eq!(operations::cluster(&exported).await.unwrap().unwrap().voters(), []);
        operations::set_voters(&exported, |_| voters(0..3)).await.unwrap();
        drop(exported);
        for at in (0..3).rev() {
            world.run(at).await.unwrap();
        }
        world.until_voting(&voters(0..3)).await;
        assert_eq!(number(&world.client(), "a").await, Some(7));
    });
}

#[test]
fn the_last_entry_ranks_a_copy_with_a_commit_above_one_without() {
    simulated(async {
        let world = World::start(3, 0).await;
        let leader = world.leader().await;
        let behind = (leader + 1) % 3;
        world.cut(behind, true);
        world.client_at(leader).commit(set("a", 7)).await.unwrap();
        assert!(world.host(leader).last_entry() > world.host(behind).last_entry());
    });
}

#[test]
fn an_export_takes_the_copy_with_the_newest_leader_and_not_the_longest() {
    let (folder, first) =
        (tempfile::tempdir().unwrap(), Contents::founding(Voter::default(), &State::default()).unwrap());
    let copy = |name: &str, term, last| {
        let (mut contents, path) = (first.clone(), folder.path().join(name));
        contents.change(Change::Append((2..=last).map(|index| entry(term, index, term)).collect()));
        fs::create_dir(&path).unwrap();
        contents.write(&mut fs::File::create(path.join("journal")).unwrap()).unwrap();
        path
    };
    let copies = [copy("cut off", 2, 9), copy("elected", 3, 4), copy("behind", 3, 3)];
    assert_eq!(export(&copies, &folder.path().join("new")).unwrap(), copies[1]);
    for (from, says) in [("new", "it is not a voter's copy"), ("absent", "name a voter's folder")] {
        let said = export(&[folder.path().join(from)], &folder.path().join("other")).unwrap_err().to_string();
        assert!(said.contains(says), "{said}");
    }
}

fn entry(term: u64, index: u64, taken_in: u64) -> Entry {
    let proposal = Proposal {
        leader: LeaderId { term: taken_in, node_id: 1 },
        transaction: set("a", index).into(),
        nonce: None,
        tenure: None,
    };
    Entry { log_id: LogId::new(LeaderId { term, node_id: 1 }, index), payload: EntryPayload::Normal(proposal) }
}

#[test]
fn a_transaction_of_an_earlier_leadership_is_ignored() {
    let mut inner = Inner::new(State::default());
    assert!(matches!(apply(&mut inner, entry(3, 2, 2)), Outcome::Ignored));
    assert!(matches!(apply(&mut inner, entry(3, 3, 3)), Outcome::Committed(Revision(1))));
}

/// A journal, and its length after its beginning and after each of three appended entries.
fn journal_with_entries() -> (Vec<u8>, Vec<usize>) {
    let mut bytes = Vec::new();
    Contents::founding(Voter::default(), &State::default()).unwrap().write(&mut bytes).unwrap();
    let mut ends = vec![bytes.len()];
    for index in 2..5 {
        bytes.extend(Change::Append(vec![entry(2, index, 2)]).line(bytes.len() as u64, marks::Marks::new()).unwrap());
        ends.push(bytes.len());
    }
    (bytes, ends)
}

#[test]
fn a_crash_loses_only_the_line_that_was_being_written() {
    let (bytes, ends) = journal_with_entries();
    for length in ends[0]..=bytes.len() {
        let (contents, good) = Contents::scan("journal".as_ref(), &bytes[..length]).unwrap();
        let whole = ends.iter().rposition(|end| *end <= length).unwrap();
        assert_eq!((contents.log.len(), good), (whole, ends[whole] as u64), "{length}");
    }
}

#[test]
fn damage_anywhere_is_reported() {
    let (bytes, ends) = journal_with_entries();
    let is_reported =
        |bytes: &[u8]| matches!(Contents::scan("journal".as_ref(), bytes), Err(OpenError::DamagedCopy { .. }));
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(is_reported(&damaged), "byte {at}");
    }
    // Zeros look like a crash, unless a later line says that the place was durable.
    for cell in (0..ends[2] - 64).step_by(64) {
        let mut damaged = bytes.clone();
        damaged[cell..cell + 64].fill(0);
        assert!(is_reported(&damaged), "cell at {cell}");
    }
}
