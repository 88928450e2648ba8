//! Executions in which a name passes from one color to the next, among drawn faults.

use flexlog_tree_config::ColorRecord;

use super::operator::{Operator, placement};
use super::pace::Pace;
use super::{Checked, Cluster, Invariant, Play, Scenario, promised_by};
use crate::invariants::i20_lost_shard_stops_no_other as i20;
use crate::kind::Kind;
use crate::net::{Endpoint, Sites};
use crate::shape::{Shape, shard_id};

const ROOT: usize = 0;
const LEAF: usize = 1;
/// The shard that is given up. It is the last, so the final audit can leave it out.
const LOST: usize = 1;
/// How often a name gets a new color.
const GENERATIONS: usize = 2;
const CLUSTER: Cluster = Cluster { shape: two_shards, members: 3, outside: 0, min_view: 2, slow: false, initiators: 0 };

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "forgotten-and-created-again",
        execution: 30,
        says: "colors are moved, deleted and forgotten while clients use them, and their name is taken again",
        cluster: CLUSTER,
        script: forgotten_and_created_again,
    },
    Scenario {
        name: "restored-into-its-cluster",
        execution: 31,
        says: "a color goes on after its backup, is deleted and perhaps forgotten, and is restored",
        cluster: CLUSTER,
        script: restored_into_its_cluster,
    },
    Scenario {
        name: "shard-is-given-up",
        execution: 32,
        says: "a shard loses all replicas and is given up, its colors are restored, and the replicas return",
        cluster: CLUSTER,
        script: shard_is_given_up,
    },
];

fn two_shards(cluster: &Cluster, kind: &Kind) -> Shape {
    let mut shape = Shape::default();
    shape.add_place(None);
    shape.add_place(Some(ROOT));
    shape.add_shard(LEAF, cluster.members, 0, kind);
    shape.add_shard(LEAF, 2, 0, kind);
    shape
}

/// Creates a color on each shard and one on both, under any owners.
fn begin<'a, 'w>(play: &'a mut Play<'w>, unaware: Sites) -> Checked<(Operator<'a, 'w>, [ColorRecord; 3])> {
    let mut operator = Operator::new(Pace::new(play, unaware)?);
    let mut create = |name, shards: &[usize]| {
        let owner = operator.world().any_place();
        operator.create(name, &placement(owner, shards))
    };
    let colors = [create("first", &[0])?, create("second", &[1])?, create("both", &[0, 1])?];
    operator.await_append(colors[2].color)?;
    Ok((operator, colors))
}

fn forgotten_and_created_again(play: &mut Play<'_>) -> Checked {
    // Replica 0 may be cut off, and then hears of no deletion.
    let unaware = play.world.chooser.draw() | Endpoint::Replica(0).site();
    let threshold = play.world.chooser.pick(&[1, 1, 2]);
    let (mut operator, [narrow, _, wide]) = begin(play, unaware)?;
    let mut current = if operator.world().chooser.one_in(3) { wide } else { narrow };
    for _ in 0..GENERATIONS {
        if operator.world().chooser.one_in(3) {
            current = operator.relocate(&current)?;
        }
        // A replica may miss it all, and return with appends and queries for the color.
        operator.pace.lost = (0..operator.world().chooser.pick(&[0, 1, 1, 1])).collect();
        operator.delete(current.color)?;
        operator.forget(threshold)?;
        // A new leader has never heard of the color.
        if !operator.world().chooser.one_in(4) {
            operator.pace.play.position_dies(LEAF);
        }
        if current.shards.contains(&shard_id(0)) && operator.world().member(0).is_some() {
            operator.pace.play.asks_of(0, current.color, false);
        }
        operator.pace.end_loss();
        let placement = operator.any_placement(&current)?;
        current = operator.create(current.name.as_str(), &placement)?;
        operator.await_append(current.color)?;
    }
    operator.finish()
}

fn restored_into_its_cluster(play: &mut Play<'_>) -> Checked {
    let unaware = play.world.chooser.draw();
    let threshold = play.world.chooser.pick(&[1, 2, 3, 3]);
    let (mut operator, [.., mut current]) = begin(play, unaware)?;
    let mut backup = operator.back_up(&current)?;
    for generation in 0..GENERATIONS {
        if generation > 0 && operator.world().chooser.one_in(2) {
            backup = operator.back_up(&current)?;
        }
        operator.await_append(current.color)?;
        operator.delete(current.color)?;
        operator.forget(threshold)?;
        current = operator.restore(&current, &backup)?;
    }
    operator.await_append(current.color)?;
    operator.finish()
}

fn shard_is_given_up(play: &mut Play<'_>) -> Checked {
    let replicas = play.world.shape.shards[LOST].replicas.clone();
    let (mut operator, [intact, narrow, wide]) =
        begin(play, replicas.iter().copied().map(|at| Endpoint::Replica(at).site()).sum())?;
    let backups = [operator.back_up(&narrow)?, operator.back_up(&wide)?];
    operator.await_append(narrow.color)?;

    operator.pace.lost = replicas.clone();
    operator.pace.pass("a shard is lost", 6)?;
    let mut recover = || {
        operator.await_append(intact.color)?;
        operator.give_up(LOST)?;
        for (deleted, backup) in [&narrow, &wide].into_iter().zip(&backups) {
            let restored = operator.restore(deleted, backup)?;
            operator.await_append(restored.color)?;
        }
        Ok(())
    };
    promised_by(Invariant::LostShardStopsNoOther, recover())?;
    // Without faults, every deposed leader learns that it is.
    operator.pace.turn(false)?;

    // A real one would not start again, but one that was only cut off is still running.
    operator.pace.end_loss();
    let since = operator.world().history.event;
    operator.pace.pass("the lost replicas return", 16)?;
    i20::acknowledges_nothing(&operator.world().history, LOST, since)?;
    operator.finish()?;
    promised_by(Invariant::LostShardStopsNoOther, operator.await_append(intact.color))?;

    let world = operator.world();
    world.power_cut();
    world.machines.truncate(replicas[0]);
    world.shape.shards.pop();
    world.shape.places[LEAF].shards.pop();
    world.clients.pop();
    world.readers.clear();
    Ok(())
}
