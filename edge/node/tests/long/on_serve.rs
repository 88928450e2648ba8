//! Users call two edges whose primary runs on a cluster of `flexlog serve` nodes, while each node and the primary are
//! killed. Their calls are linearizable.

use flexlog_testkit::nodes::Nodes;
use flexlog_testkit::{exclusive_turn, free_addresses, memory_folder};

use crate::chaos::{SETTINGS, StopOnDrop, World};
use crate::fixture::{Fixture, apps, deploy, edge};

const USERS: u64 = 4;
const SEED: u64 = 1;

#[test]
fn calls_are_linearizable_while_nodes_are_killed() {
    let _turn = exclusive_turn();
    let nodes = Nodes::start(3);
    let fixture = Fixture { log: None, address: nodes.addresses(), folder: memory_folder() };
    let address = free_addresses(1).remove(0);
    let mut primary = fixture.primary_at(&address, &SETTINGS);
    deploy(&address, "d", apps(), &["--allow-pause"]).unwrap();
    let mut edges = ["2ms", "20ms"].map(|rtt| edge(&address, &["--allow-pause", "--rtt", rtt]));
    let world = &World::default();
    for edge in &edges {
        edge.warm("/d/value/k0").assert_matches(404, "");
        world.edges.lock().push(edge.address().to_owned());
    }

    let attempted = std::thread::scope(|scope| {
        let users: Vec<_> = (0..USERS).map(|user| scope.spawn(move || world.user(user, SEED))).collect();
        let stop_users = StopOnDrop(&world.is_stopped);
        nodes.kill_in_turn(&world.acknowledged_writes, || {
            primary.assert_running();
            primary.kill();
            primary = fixture.primary_at(&address, &SETTINGS);
        });
        drop(stop_users);
        users.into_iter().flat_map(|user| user.join().unwrap()).collect()
    });

    for process in edges.iter_mut().chain([&mut primary]) {
        process.assert_running();
    }
    assert_eq!(primary.metric("differs"), 0.0);
    drop((edges, primary));
    world.check(&fixture.primary(&SETTINGS), attempted, SEED);
}
