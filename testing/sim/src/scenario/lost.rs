//! Executions in which a shard has too few replicas to go on.

use flexlog_sequencer::ShardLeader;

use super::{Checked, Cluster, Invariant, Play, Scenario, promised_by};
use crate::kind::Kind;
use crate::machine::replica_id;
use crate::shape::{Shape, place_of, shard_id};
use crate::world::World;

const ROOT: usize = 0;
const INNER: usize = 1;
const LEAF: usize = 2;
/// The shard that loses its replicas.
const LOST: usize = 2;
/// How often a tail is asked for: a query may time out during a failover.
const TRIES: usize = 5;

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "failovers-beside-a-lost-shard",
        execution: 28,
        says: "a shard loses all replicas, every position above it is replaced, and then the replicas return",
        cluster: Cluster { shape: one_leaf, members: 2, outside: 0, min_view: 2, slow: false, initiators: 0 },
        script: failovers_beside_a_lost_shard,
    },
    Scenario {
        name: "failovers-above-a-leaf-without-shards",
        execution: 33,
        says: "a leaf's only shard loses all replicas, and the leaf is replaced before the positions above it",
        cluster: Cluster { shape: two_leaves, members: 2, outside: 0, min_view: 2, slow: false, initiators: 0 },
        script: failovers_beside_a_lost_shard,
    },
    Scenario {
        name: "drained-replica-is-recalled",
        execution: 29,
        says: "a replica is drained, and a member of the remaining minimal view is lost",
        cluster: Cluster {
            shape: |cluster, kind| Shape::one(cluster.members, kind),
            members: 3,
            outside: 0,
            min_view: 2,
            slow: false,
            initiators: 0,
        },
        script: drained_replica_is_recalled,
    },
];

fn one_leaf(cluster: &Cluster, kind: &Kind) -> Shape {
    three_shards(cluster, kind, LEAF, LEAF)
}

fn two_leaves(cluster: &Cluster, kind: &Kind) -> Shape {
    three_shards(cluster, kind, LEAF + 1, INNER)
}

/// The lost shard is under [`LEAF`], and two others under `other_leaf`. The root and `owner` own narrow and wide
/// colors, with and without the lost shard.
fn three_shards(cluster: &Cluster, kind: &Kind, other_leaf: usize, owner: usize) -> Shape {
    let mut shape = Shape::default();
    for parent in [None, Some(ROOT), Some(INNER), Some(INNER)].into_iter().take(other_leaf + 1) {
        shape.add_place(parent);
    }
    for leaf in [other_leaf, other_leaf, LEAF] {
        shape.add_shard(leaf, cluster.members, 0, kind);
    }
    for owner in [ROOT, owner] {
        for shards in [vec![0, LOST], vec![0], vec![0, 1], vec![LOST]] {
            shape.add_color(owner, shards.len() > 1, shape.colors.len() as u64 + 1, shards);
        }
    }
    shape
}

fn failovers_beside_a_lost_shard(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    let replicas = play.world.shape.shards[LOST].replicas.clone();
    replicas.iter().copied().try_for_each(|replica| play.world.loses(replica))?;
    for place in [LEAF, ROOT, INNER] {
        play.position_dies(place);
        promised_by(Invariant::LostShardStopsNoOther, other_colors_are_served(play))?;
    }
    // It would end the epoch of a wide color without that shard's numbers.
    let waits = play.stays(1, "the root knows that a shard is missing", |w| !w.counts_at(ROOT));
    promised_by(Invariant::AlikeBelowStable, waits)?;
    replicas.into_iter().for_each(|replica| play.returns(replica));
    play.until("the root numbers all colors again", |w| w.counts_at(ROOT))?;
    play.all_serve()
}

/// Asks for the tail of each color on shard 0. Those that are on the lost shard too must not hold up the others.
fn other_colors_are_served(play: &mut Play<'_>) -> Checked {
    play.until("the intact shards serve", |w| w.serves(0) && w.serves(1) && w.epoch(ROOT).is_some())?;
    for (color, shards) in play.world.shape.colors.clone().into_iter().filter(|(_, shards)| shards.contains(&0)) {
        if shards.contains(&LOST) {
            play.asks_of(0, color, false);
            continue;
        }
        let is_current = |w: &World| Some(w.stable(0, color).epoch()) == w.epoch(place_of(color.owner()));
        for _ in 0..TRIES {
            let reader = play.asks_of(0, color, false);
            play.until("the query ends", |w| w.readers[reader].open() == 0)?;
            if is_current(play.world) {
                break;
            }
        }
        play.until("an intact color is stable in its owner's epoch", is_current)?;
    }
    Ok(())
}

fn drained_replica_is_recalled(play: &mut Play<'_>) -> Checked {
    let assign = |play: &mut Play<'_>, count: usize| {
        let holder = play.world.holder(ROOT).unwrap_or_default();
        play.world.at_position(holder, |engine| engine.set_replicas(shard_id(0), (0..count).map(replica_id).collect()))
    };
    play.all_serve()?;
    assign(play, 2)?;
    play.until("the drained replica has left the view", |w| w.view(0) == [0, 1])?;
    play.appends()?;
    play.world.loses(1)?;
    play.until("the leader lacks members", |w| w.leader(0).is_some_and(ShardLeader::lacks_members))?;
    assign(play, 3)?;
    let recalled = play.until("the recalled replica replaces the lost one", |w| w.view(0) == [0, 2]);
    promised_by(Invariant::Liveness, recalled)?;
    play.appends()?;
    play.returns(1);
    play.all_serve()
}
