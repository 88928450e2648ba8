//! Executions of media, stores and sessions: torn logs, older images, openings that stop half way, tokens that come
//! late.

use std::sync::Arc;

use flexlog_protocol::Append;
use flexlog_protocol::media::LogStore;
use flexlog_protocol::peer::ToLeader;
use uuid::Uuid;

use super::shard::shard;
use super::{Checked, Cluster, Play, Scenario};
use crate::client::Client;
use crate::kind::Kind;
use crate::machine::{OpenFailure, Process};
use crate::net::Stream;
use crate::shape::{Shape, shard_of};
use crate::world::{Action, Owner, World};

/// Two shards of one position; the first has a replica besides.
fn two_shards(of: &Cluster, kind: &Kind) -> Shape {
    let mut shape = Shape::default();
    let root = shape.add_place(None);
    for shard in 0..2 {
        shape.add_shard(root, of.members, if shard == 0 { of.outside } else { 0 }, kind);
        shape.add_color(root, false, shard as u64 + 1, vec![shard]);
    }
    shape
}

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "token-comes-again",
        execution: 5,
        says: "a token is tried again at a learner, at another shard, after a trim, and after its session has expired",
        cluster: Cluster { outside: 1, shape: two_shards, ..shard(2, 0, 1) },
        script: token_comes_again,
    },
    Scenario {
        name: "torn-entry-and-a-whole-one-behind",
        execution: 11,
        says: "power fails with an entry torn and the next one whole; the log goes on, and power fails again",
        cluster: Cluster { slow: true, ..shard(1, 0, 1) },
        script: torn_entry_and_a_whole_one_behind,
    },
    Scenario {
        name: "image-of-yesterday",
        execution: 12,
        says: "a member opens an older image of its store, and metadata is restored from a backup",
        cluster: shard(2, 0, 1),
        script: image_of_yesterday,
    },
    Scenario {
        name: "power-fails-while-stores-open",
        execution: 24,
        says: "power fails on all replicas after each step of opening their stores",
        cluster: shard(3, 0, 1),
        script: power_fails_while_stores_open,
    },
];

fn token_comes_again(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    let sent = play.world.history.sent.iter().rev();
    let mut done = sent.filter(|(token, sent)| sent.acknowledged_at.is_some() && shard_of(token.shard) == 0);
    let Some(append) = done.find_map(|(_, sent)| sent.variants.first().cloned()) else { return Ok(()) };
    let (token, color) = (append.token(), append.color());
    let number = play.world.history.tokens[&token];
    let elsewhere = play.world.shape.shards[1].replicas[0];
    play.returns(2);
    play.hold_to_leader(|member, message| member == 2 && matches!(message, ToLeader::Learned { .. }));
    play.until("replica 2 learns", |w| w.member(2).is_some_and(|member| member.outside.is_some()))?;
    play.hold_time();
    comes_again(play, &append, &[2, elsewhere])?;
    play.stays(1, "replica 2 is no member yet", |w| !w.view(0).contains(&2))?;
    play.release();
    play.asks_of(0, color, true);
    play.until("its record is trimmed", |w| {
        (0..2).all(|member| w.history.ledgers[member].trims.get(&color).is_some_and(|upto| *upto >= number))
    })?;
    comes_again(play, &append, &[0, 1])?;
    play.sessions_expire()?;
    play.until("its session is closed", |w| w.history.is_closed(token))?;
    comes_again(play, &append, &[0, 1])?;
    play.release();
    play.appends()?;
    let stages = move |w: &World, at: usize| {
        w.member(at).is_some_and(|member| matches!(member.store().read_staged(token), Ok(Some(_))))
    };
    play.stays(1, "it has its number, and waits nowhere for another", move |w| {
        w.history.tokens.get(&token) == Some(&number) && !(0..w.machines.len()).any(|at| stages(w, at))
    })
}

/// An append is sent once more, by one who does not listen, and each takes it.
fn comes_again(play: &mut Play<'_>, append: &Arc<Append>, to: &[usize]) -> Checked {
    let world = &mut *play.world;
    let at = world.clients.len();
    world.clients.push(Client::new(0, false));
    world.clients[at].alive = false;
    let conn = world.connect(Owner::Client(at));
    let token = append.token();
    to.iter().for_each(|member| world.outside().append(conn, *member, token.seq, vec![Arc::clone(append)]));
    play.until("the token has come again", |w| {
        to.iter().all(|member| w.net.packets(Stream::Request { conn, member: *member }).next().is_none())
    })?;
    play.stays(30, "it keeps its number", |w| w.history.tokens.contains_key(&token))
}

fn torn_entry_and_a_whole_one_behind(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    for _ in 0..3 {
        // The other clients may all be waiting for sessions, which need a fence.
        let worker = play.world.add_worker(0);
        play.world.resolve()?;
        play.hold(|_, action| matches!(action, Action::Idle(0) | Action::FinishFence(0)));
        play.hold_time();
        let color = play.world.shape.shards[0].colors[0];
        (0..4).for_each(|_| play.world.open_append(worker, color, None, 64));
        play.world.resend(worker);
        play.until("writes are there that no fence covers", |w| {
            let lines = w.machines[0].media.lines().len();
            w.member(0).is_some_and(|member| member.observed().written >= member.observed().covered + 3) && lines >= 6
        })?;
        // One of the first lines is lost, all that comes behind is there.
        let lost = play.world.chooser.below(3);
        play.world.power_cut_but_for(0, !(1 << lost));
        play.world.held.clear();
        play.until("the store is open again", |w| w.member(0).is_some())?;
        play.appends()?;
    }
    Ok(())
}

fn image_of_yesterday(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    let backup = play.world.metadata.stores.clone();
    play.world.power_cut();
    play.all_serve()?;
    play.world.power_cut();
    play.world.machines[0].swap_in_image();
    play.until("the older image is refused", |w| w.counts.refused_images > 0)?;
    play.all_serve()?;
    play.world.power_cut();
    // Metadata that has gone back: the store is not opened, and nothing is written to it.
    let now = std::mem::replace(&mut play.world.metadata.stores, backup);
    let World { machines, metadata, .. } = &mut *play.world;
    let failure = (1..10).find_map(|nonce| machines[0].open_step(metadata, Uuid::from_u128(nonce), false).err());
    let refused = matches!(failure, Some(OpenFailure::Refused(_)));
    play.world.metadata.stores = now;
    play.stays(1, "the store that is ahead of metadata was refused", |_| refused)?;
    play.all_serve()
}

fn power_fails_while_stores_open(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    for step in 1..=6 {
        play.world.power_cut();
        play.hold(move |w, action| matches!(action, Action::Open(at) if steps(w, at) >= step));
        play.until("every store is opened so far", |w| (0..3).all(|at| steps(w, at) == step))?;
        play.world.power_cut();
        play.world.held.clear();
        if play.world.chooser.one_in(2) {
            play.until("every store is open", |w| (0..3).all(|at| w.member(at).is_some()))?;
        }
    }
    play.all_serve()
}

/// How many steps of the opening of its store a machine has taken.
fn steps(w: &World, at: usize) -> u32 {
    match &w.machines[at].process {
        Process::Closed => 0,
        Process::Found(_) => 1,
        Process::Told(_) => 2,
        Process::Intended(_) => 3,
        Process::Begun(_) => 4,
        Process::Advanced(_) => 5,
        Process::Counted(_) => 6,
        Process::Up(_) => 7,
    }
}
