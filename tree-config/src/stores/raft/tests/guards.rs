//! Pre-vote, and the guards against stale journals and against the wrong cluster.

use std::time::Duration;

use futures::FutureExt;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, RaftSnapshotBuilder};
use tokio::time::{sleep, timeout};

use super::super::journal::Contents;
use super::super::storage::Storage;
use super::super::{Role, export};
use super::number;
use super::world::{DETECT, World, must, simulated, voters};
use crate::Metadata;
use crate::conformance::{join, set};

/// Simulated time in which many election timeouts pass.
const LONG: Duration = Duration::from_secs(10);

async fn count_to_five(world: &std::sync::Arc<World>) -> crate::Revision {
    let store = world.client();
    let mut revision = crate::Revision::default();
    for count in 1..=5 {
        revision = store.commit(set("a", count)).await.unwrap();
        world.until("copied", || (0..3).all(|at| world.host(at).status().revision == revision).then_some(())).await;
    }
    revision
}

#[test]
fn a_partitioned_follower_returns_without_an_election() {
    simulated(async {
        let world = World::start(3, 0).await;
        let follower = (world.leader().await + 1) % 3;
        let vote = || Contents::scan("journal".as_ref(), &world.journal(follower)).unwrap().0.vote;
        let before = vote();
        world.cut(follower, true);
        sleep(LONG).await;
        world.heal();
        count_to_five(&world).await;
        assert_eq!(vote(), before);
    });
}

#[test]
fn an_earlier_copy_is_refused_and_an_empty_folder_is_refilled() {
    // Offsets from the leader: whose journal is rolled back, and who else is stopped meanwhile.
    for (victim, stopped) in [(1, &[][..]), (0, &[]), (1, &[0]), (1, &[0, 2]), (0, &[1, 2])] {
        simulated(async {
            let world = World::start(3, 0).await;
            let leader = world.leader().await;
            let victim = (leader + victim) % 3;
            let stopped = Vec::from_iter(stopped.iter().map(|offset| (leader + offset) % 3));
            let earlier = world.journal(victim);
            count_to_five(&world).await;
            join(stopped.iter().chain([&victim]).map(|at| world.kill(*at))).await;
            world.restore(victim, &earlier);
            // The first one stays down, so a single witness must be enough.
            for &at in stopped.iter().skip(1).chain([&victim]) {
                world.run(at).await.unwrap();
            }
            let refusal = timeout(LONG, world.host(victim).refused()).await.unwrap();
            assert!(refusal.contains("is an earlier copy"), "{refusal}");
            sleep(LONG).await;
            assert_eq!(world.journal(victim), earlier, "it has neither voted nor accepted entries");

            world.kill(victim).await;
            world.lose_disk(victim);
            for &at in stopped.iter().take(1).chain([&victim]) {
                world.run(at).await.unwrap();
            }
            world.until_voting(&voters(0..3)).await;
            assert_eq!(number(&world.client(), "a").await, Some(5));
        });
    }
}

#[test]
fn a_slow_witness_keeps_an_earlier_copy_from_winning_with_a_lagging_voter() {
    simulated(async {
        let world = World::start(3, 0).await;
        let witness = world.leader().await;
        let (victim, lagging) = ((witness + 1) % 3, (witness + 2) % 3);
        world.kill(lagging).await;
        let earlier = world.journal(victim);
        for count in 1..=3 {
            world.client().commit(set("a", count)).await.unwrap();
        }
        join([witness, victim].map(|at| world.kill(at))).await;
        world.restore(victim, &earlier);
        world.slow_down(witness, DETECT / 6);
        // The victim's election timer expires first, and after the lease with which the lagging voter starts.
        world.sever(victim, lagging);
        world.run(victim).await.unwrap();
        sleep(DETECT / 2).await;
        world.run(lagging).await.unwrap();
        sleep(DETECT).await;
        world.run(witness).await.unwrap();
        world.heal();
        timeout(LONG, world.host(victim).refused()).await.unwrap();
        assert_eq!(number(&world.client(), "a").await, Some(3));
    });
}

#[test]
fn a_copy_that_earlier_ones_outvote_keeps_its_commits() {
    for is_restarted in [false, true] {
        simulated(async {
            let world = World::start(3, 0).await;
            let intact = world.leader().await;
            let others = [(intact + 1) % 3, (intact + 2) % 3];
            let earlier = others.map(|at| world.journal(at));
            count_to_five(&world).await;
            world.cut(intact, true);
            if is_restarted {
                world.kill(intact).await;
            }
            join(others.map(|at| world.kill(at))).await;
            for (at, journal) in others.into_iter().zip(&earlier) {
                world.restore(at, journal);
                world.run(at).await.unwrap();
            }
            let is_led = || others.iter().any(|at| world.host(*at).status().role == Role::Leader);
            world.until("the earlier copies elect a leader", || is_led().then_some(())).await;
            let last = || Contents::scan("journal".as_ref(), &world.journal(intact)).unwrap().0.last_log_id();
            let before = last();
            if is_restarted {
                world.run(intact).await.unwrap();
            }
            world.heal();
            timeout(LONG, world.host(intact).refused()).await.unwrap();
            assert!(world.host(intact).is_outvoted());
            assert_eq!(last(), before);
        });
    }
}

#[test]
fn a_copy_with_other_entries_under_the_same_ids_is_kept() {
    simulated(async {
        let world = World::start(3, 0).await;
        count_to_five(&world).await;
        let forked = (world.leader().await + 1) % 3;
        world.kill(forked).await;
        let mut contents = Contents::scan("journal".as_ref(), &world.journal(forked)).unwrap().0;
        for entry in contents.log.values_mut() {
            if let EntryPayload::Normal(proposal) = &mut entry.payload {
                proposal.nonce = proposal.nonce.map(|nonce| !nonce);
            }
        }
        let mut journal = Vec::new();
        contents.write(&mut journal).unwrap();
        world.restore(forked, &journal);
        world.run(forked).await.unwrap();
        timeout(LONG, world.host(forked).refused()).await.unwrap();
        assert!(world.host(forked).is_outvoted());
    });
}

#[test]
fn a_fork_is_noticed_after_its_entries_are_compacted() {
    for is_forked in [false, true] {
        simulated(async {
            let world = World::start(3, 0).await;
            count_to_five(&world).await;
            let follower = (world.leader().await + 1) % 3;
            world.kill(follower).await;
            let log = || Contents::scan("journal".as_ref(), &world.journal(follower)).unwrap().0.log;
            let mut storage = Storage::open(&world.folder(follower)).unwrap();
            for mut entry in log().into_values() {
                if is_forked && let EntryPayload::Normal(proposal) = &mut entry.payload {
                    proposal.tenure = proposal.tenure.map(|tenure| !tenure);
                }
                storage.apply(futures::stream::iter([Ok((entry, None))])).await.unwrap();
            }
            storage.get_snapshot_builder().await.build_snapshot().await.unwrap();
            storage.close().await;
            assert!(log().is_empty());

            world.run(follower).await.unwrap();
            assert_eq!(timeout(LONG, world.host(follower).refused()).await.is_ok(), is_forked);
            assert_eq!(world.host(follower).is_outvoted(), is_forked);
        });
    }
}

#[test]
fn a_rolled_back_majority_keeps_serving_when_the_intact_voter_returns() {
    // Each restart raises the term of the lost history.
    for restarts in 1..=3 {
        simulated(async {
            let world = World::start(3, 0).await;
            count_to_five(&world).await;
            join((0..3).map(|at| world.kill(at))).await;
            let earlier = world.journal(0);
            world.slow_down(0, Duration::from_millis(1));
            let serve_with = async |other: usize, name: &'static str| {
                world.run(other).await.unwrap();
                world.run(0).await.unwrap();
                for count in 1..=3 {
                    must(&world.client(), async |store| store.commit(set(name, count)).await).await;
                }
            };
            for _ in 0..restarts {
                serve_with(2, "lost").await;
                join([0, 2].map(|at| world.kill(at))).await;
            }
            world.restore(0, &earlier);
            serve_with(1, "later").await;
            world.run(2).await.unwrap();
            timeout(LONG, world.host(2).refused()).await.unwrap();
            assert!(world.host(2).is_outvoted());
            world.pass(LONG).await;
            assert!((0..2).all(|at| world.host(at).refused().now_or_never().is_none()));
            assert_eq!(number(&world.client(), "later").await, Some(3));
        });
    }
}

#[test]
fn a_voter_without_a_leader_reports_its_journal() {
    simulated(async {
        let world = World::start(3, 0).await;
        let revision = count_to_five(&world).await;
        join((0..3).map(|at| world.kill(at))).await;
        world.run(2).await.unwrap();
        let status = world.host(2).status();
        assert_eq!((status.role, status.revision), (Role::Follower, revision));
        let error = world.client().commit(set("a", 6)).await.unwrap_err().to_string();
        assert!(error.contains("most of these processes"), "{error}");
    });
}

#[test]
fn an_empty_majority_founds_a_cluster_only_if_the_last_voter_is_empty_too() {
    for is_last_empty in [false, true] {
        simulated(async {
            let world = World::start(3, 0).await;
            join((0..3).map(|at| world.kill(at))).await;
            (0..if is_last_empty { 3 } else { 2 }).for_each(|at| world.lose_disk(at));
            world.run(1).await.unwrap();
            let mut root = std::pin::pin!(world.run(0));
            assert!(timeout(LONG, &mut root).await.is_err());
            world.run(2).await.unwrap();
            root.await.unwrap();
            assert_eq!(world.host(0).is_single(), is_last_empty);
        });
    }
}

#[test]
fn a_copy_of_another_cluster_is_named_as_such_and_kept() {
    simulated(async {
        let world = World::start(3, 0).await;
        let other = World::start(3, 1).await;
        let foreign = other.journal(2);
        world.kill(2).await;
        world.restore(2, &foreign);
        world.run(2).await.unwrap();
        let warnings = || (0..2).flat_map(|at| world.host(at).status().warnings);
        let warning = world.until("warned", || warnings().find(|it| it.contains("of another cluster"))).await;
        assert!(!warning.contains("move"), "{warning}");
        assert_eq!(world.journal(2), foreign);
        let error = export(&[world.folder(1), world.folder(2)], &world.folder(9)).unwrap_err().to_string();
        assert!(error.contains("of another cluster"), "{error}");
    });
}
