//! A failed leader is replaced before the election timeout, and a working one is not.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::super::Role;
use super::world::{DETECT, World, must, simulated};
use crate::conformance::set;

#[test]
fn a_killed_leader_is_replaced_at_once_and_a_silent_one_after_the_detection_time() {
    for (is_killed, limit) in [(true, DETECT / 3), (false, DETECT * 5 / 4)] {
        simulated(async {
            let world = World::start(3, 0).await;
            let leader = world.leader().await;
            world.slow_down(leader, Duration::from_millis(1));
            sleep(DETECT).await;
            let begun = Instant::now();
            if is_killed {
                world.kill(leader).await
            } else {
                world.silence(leader)
            }
            let leads = |offset| world.host((leader + offset) % 3).status().role == Role::Leader;
            world.until("led by another", || (1..3).any(leads).then_some(())).await;
            assert!(begun.elapsed() <= limit, "killed: {is_killed}, {:?}", begun.elapsed());
            must(&world.client_at((leader + 1) % 3), async |store| store.commit(set("a", 1)).await).await;
        });
    }
}

#[test]
fn one_follower_that_has_lost_the_leader_does_not_replace_it() {
    simulated(async {
        let world = World::start(3, 0).await;
        let leader = world.leader().await;
        world.cut((leader + 1) % 3, true);
        for _ in 0..100 {
            sleep(DETECT / 10).await;
            assert_eq!(world.host(leader).status().role, Role::Leader);
        }
    });
}
