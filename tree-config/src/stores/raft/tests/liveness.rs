//! Under a lasting fault that leaves a majority connected, commits succeed within a bound, and elections stop.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::super::Role;
use super::steady_leader;
use super::world::{DETECT, World, must, simulated, voters};
use crate::conformance::{join, key, set};
use crate::{Metadata, Revision};

const SECOND: Duration = Duration::from_secs(1);

/// Checks that new clients beside the processes `at` commit within `bound`, and then work without errors or elections.
async fn check(world: &Arc<World>, at: &[usize], bound: Duration) -> Result<(), String> {
    let commit = async |at: &usize| must(&world.client_at(*at), async |store| store.commit(set("a", 1)).await).await;
    timeout(bound, join(at.iter().map(commit))).await.map_err(|_| format!("no commit within {bound:?}"))?;
    let term = || at.iter().map(|at| world.term(*at)).max();
    let settled = term();
    let work = async |at: &usize| {
        let begun = Instant::now();
        while begun.elapsed() < 7 * SECOND {
            let store = world.client_at(*at);
            store.watch(Revision::default()).await.map_err(|error| error.to_string())?;
            store.commit(set("a", 2)).await.map_err(|error| error.to_string())?;
            store.get(&key("a")).await.map_err(|error| error.to_string())?;
            world.pass(SECOND).await;
        }
        Ok::<(), String>(())
    };
    join(at.iter().map(work)).await.into_iter().collect::<Result<(), String>>()?;
    if term() == settled { Ok(()) } else { Err(format!("the term rose from {settled:?} to {:?}", term())) }
}

/// Runs a test on three voters. It gets the leader first.
fn with_three(test: impl AsyncFn(&Arc<World>, [usize; 3])) {
    simulated(async {
        let world = World::start(3, 0).await;
        let leader = steady_leader(&world).await;
        test(&world, [0, 1, 2].map(|offset| (leader + offset) % 3)).await;
    });
}

#[test]
fn the_check_notices_an_outage() {
    with_three(async |world, [leader, one, other]| {
        world.slow_syncs(&[one, other], 3600 * SECOND);
        assert!(check(world, &[leader], 5 * SECOND).await.unwrap_err().contains("no commit"));
    });
}

#[test]
fn a_leader_with_a_closed_port_is_replaced_and_does_not_win_again() {
    for (spares_connections, bound) in [(false, 3 * SECOND), (true, 8 * SECOND)] {
        with_three(async |world, [leader, one, other]| {
            for from in [one, other] {
                world.block_dials(from, leader, spares_connections);
            }
            check(world, &[one, other], bound).await.unwrap();
        });
    }
    // With the longest log and the first timeout.
    with_three(async |world, [leader, one, other]| {
        join((0..3).map(|at| world.kill(at))).await;
        for at in [leader, one, other] {
            world.block_dials(at, leader, false);
            world.run(at).await.unwrap();
        }
        assert_ne!(world.leader().await, leader);
    });
}

#[test]
fn a_leader_that_cannot_dial_is_replaced() {
    with_three(async |world, [leader, one, other]| {
        for to in [one, other] {
            world.block_dials(leader, to, false);
        }
        check(world, &[one, other], 5 * SECOND).await.unwrap();
    });
}

#[test]
fn a_broken_link_moves_the_leader_once() {
    for (inward, outward) in [(true, true), (true, false), (false, true)] {
        with_three(async |world, [leader, one, other]| {
            let term = world.term(leader);
            if inward {
                world.block_dials(one, leader, false);
            }
            if outward {
                world.block_dials(leader, one, false);
            }
            world.pass(4 * SECOND).await;
            check(world, &[0, 1, 2], SECOND).await.unwrap();
            assert_eq!((world.host(other).status().role, world.term(other)), (Role::Leader, term + 1));
        });
    }
}

#[test]
fn a_link_that_was_slow_before_it_broke_moves_the_leader() {
    with_three(async |world, [leader, one, _]| {
        world.slow_down(one, DETECT / 2);
        world.pass(4 * SECOND).await;
        world.block_dials(one, leader, false);
        world.slow_down(one, Duration::ZERO);
        check(world, &[one], 25 * SECOND).await.unwrap();
    });
}

#[test]
fn slow_syncs_keep_the_leader_and_allow_elections() {
    for sync in [SECOND, 2 * SECOND] {
        with_three(async |world, all @ [leader, ..]| {
            let term = world.term(leader);
            world.slow_syncs(&all, sync);
            check(world, &all, 6 * sync).await.unwrap();
            assert_eq!(world.term(leader), term);
            for restarted in [&all[..1], &all[..]] {
                join(restarted.iter().map(|at| world.kill(*at))).await;
                for at in restarted {
                    world.run(*at).await.unwrap();
                }
                check(world, &all, 2 * SECOND + 15 * sync).await.unwrap();
            }
        });
    }
}

#[test]
fn concurrent_commits_share_slow_syncs() {
    for commits in [3, 30] {
        with_three(async |world, all| {
            let store = world.client();
            world.slow_syncs(&all, SECOND);
            let work = async |nth: u32| {
                world.pass(SECOND * nth / commits).await;
                let name = key("a");
                let (read, committed) = tokio::join!(store.get(&name), store.commit(set("a", 1)));
                assert!(read.is_ok() && committed.is_ok(), "{read:?}, {committed:?}");
            };
            timeout(5 * SECOND, join((0..commits).map(work))).await.unwrap();
        });
    }
}

#[test]
fn a_fast_voter_and_a_slow_one_elect_a_leader() {
    with_three(async |world, [leader, one, other]| {
        world.slow_syncs(&[one], SECOND);
        world.kill(leader).await;
        check(world, &[one, other], 15 * SECOND).await.unwrap();
    });
}

#[test]
fn a_leader_with_a_frozen_disk_is_replaced() {
    with_three(async |world, all @ [leader, ..]| {
        world.slow_syncs(&[leader], 3600 * SECOND);
        check(world, &all, 4 * SECOND).await.unwrap();
    });
}

#[test]
fn slow_dials_delay_a_failover() {
    with_three(async |world, [leader, one, other]| {
        world.slow_dials(5 * DETECT);
        world.kill(leader).await;
        world.pass(10 * SECOND).await;
        check(world, &[one, other], 5 * SECOND).await.unwrap();
    });
}

#[test]
fn a_slow_dial_outlives_impatient_callers() {
    with_three(async |world, _| {
        world.slow_dials(DETECT * 5 / 2);
        let store = world.client();
        for is_answered in [false, false, true] {
            assert_eq!(timeout(DETECT, store.get(&key("a"))).await.is_ok(), is_answered);
        }
    });
}

#[test]
fn starved_voters_elect_a_leader_and_keep_it() {
    with_three(async |world, [leader, one, other]| {
        world.starve(2 * DETECT);
        world.kill(leader).await;
        world.pass(20 * SECOND).await;
        check(world, &[one, other], 10 * SECOND).await.unwrap();
    });
}

#[test]
fn voters_may_exchange_their_addresses() {
    with_three(async |world, all| {
        join(all.map(|at| world.kill(at))).await;
        let mut moved = voters(0..3);
        for (at, voter) in moved.iter_mut().enumerate() {
            voter.address = ((at + 1) % 3).to_string();
            world.run_at(at, (at + 1) % 3).await;
        }
        // They dial the wrong voters before they learn the new addresses.
        world.pass(2 * SECOND).await;
        for at in all {
            world.host(at).locator().configure(moved.clone());
        }
        check(world, &all, 2 * SECOND).await.unwrap();
    });
}
