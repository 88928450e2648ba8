//! Executions of appends to several colors: who decides, who comes late, and who dies in between.

use flexlog_protocol::peer::{NodeMessage, ToLeader};
use flexlog_protocol::{Body, Color, Note, Token};

use super::{Checked, Cluster, Play, Scenario};
use crate::initiator::Phase;
use crate::kind::Kind;
use crate::shape::{Shape, shard_of};
use crate::world::{Action, World};

/// Two shards below one root, each with a leaf of its own; the first has a replica besides.
const CLUSTER: Cluster = Cluster { shape: two_leaves, members: 2, outside: 1, min_view: 1, slow: false, initiators: 1 };

fn two_leaves(of: &Cluster, kind: &Kind) -> Shape {
    let mut shape = Shape::default();
    let root = shape.add_place(None);
    for shard in 0..2 {
        let leaf = shape.add_place(Some(root));
        shape.add_shard(leaf, of.members, if shard == 0 { of.outside } else { 0 }, kind);
        shape.add_color(leaf, false, 1, vec![shard]);
        shape.add_color(root, false, 2 + shard as u64, vec![shard]);
    }
    shape
}

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "decided-and-nobody-told",
        execution: 10,
        says: "an append to several colors is decided while another ends it; the leaves die before any color has noted it",
        cluster: CLUSTER,
        script: decided_and_nobody_told,
    },
    Scenario {
        name: "commits-what-was-given-up",
        execution: 22,
        says: "who appends to several colors pauses until it was decided, noted and forgotten that nothing counts, then commits",
        cluster: CLUSTER,
        script: commits_what_was_given_up,
    },
];

fn decided_and_nobody_told(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    play.world.initiators[0].is_steady = true;
    play.until("all parts are there", |w| is_at(w, Phase::Ready))?;
    // Both the one who commits and another, who has waited for too long, ask before anything is decided.
    play.hold_to_leader(|_, message| matches!(message, ToLeader::Note(Note::Decide { .. })));
    play.hold_time();
    play.until("they are to count", |w| asks(w, true))?;
    let Some((decision, _)) = part_way(play.world) else { return Ok(()) };
    // Nobody waits for parts that a trim has taken.
    if play.world.chooser.one_in(2) && !waits(play.world, decision).is_empty() {
        ends(play);
        play.until("another one wants them not to", |w| asks(w, false))?;
    }
    // A replica of a color that takes part learns meanwhile.
    play.returns(2);
    play.world.held.clear();
    play.hold(|_, action| matches!(action, Action::Reader(_)));
    play.hold_time();
    play.until("it is decided, and no color has noted it", |w| is_at(w, Phase::Decided))?;
    let counts = play.world.history.model.counts(decision);
    let place = play.world.shape.shards[shard_of(decision.shard)].place;
    play.position_dies(place);
    if play.world.chooser.one_in(2) {
        play.position_dies(3 - place);
    }
    let trimmed = waits(play.world, decision).first().copied();
    if let Some(color) = trimmed.filter(|_| play.world.chooser.one_in(3)) {
        let member = play.world.shape.narrow_on(color).map_or(0, |shard| play.world.view(shard)[0]);
        play.asks_of(member, color, true);
    }
    play.release();
    play.until("every color has noted it", move |w| waits(w, decision).is_empty())?;
    play.stays(1, "as it was decided", move |w| {
        w.history.verdicts.get(&decision).is_none_or(|(seen, _)| *seen == counts)
    })?;
    play.appends()
}

fn commits_what_was_given_up(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    play.world.initiators[0].is_steady = true;
    play.hold(|w, action| matches!(action, Action::Initiator(_)) && is_at(w, Phase::Ready));
    play.until("all parts are there", |w| is_at(w, Phase::Ready))?;
    let Some((decision, _)) = part_way(play.world) else { return Ok(()) };
    ends(play);
    play.until("every color has noted that they do not count", move |w| waits(w, decision).is_empty())?;
    if play.world.chooser.one_in(2) {
        let note = Note::Forget { decision };
        play.world.readers[0].notes.want(note.clone(), shard_of(decision.shard));
        play.until("it is to be forgotten", move |w| {
            let committed = &w.history.shards[shard_of(decision.shard)].committed;
            committed.iter().any(|entry| matches!(&entry.body, Body::Note(noted) if *noted == note))
        })?;
    } else {
        play.sessions_expire()?;
        play.until("it is forgotten with its session", move |w| w.history.is_closed(decision))?;
    }
    play.release();
    play.until("who comes late has its answer", move |w| {
        part_way(w).is_none_or(|(of, phase)| of != decision || phase == Phase::Decided)
    })?;
    play.stays(1, "nothing counts", move |w| w.history.verdicts.get(&decision).is_none_or(|(seen, _)| !seen))?;
    play.appends()
}

fn part_way(w: &World) -> Option<(Token, Phase)> {
    w.initiators[0].progress(&w.history)
}

fn is_at(w: &World, phase: Phase) -> bool {
    part_way(w).is_some_and(|(_, at)| at == phase)
}

/// Whether a leader is about to hear that records are to count, or not to.
fn asks(w: &World, wanted: bool) -> bool {
    let is_it =
        |message: &ToLeader| matches!(message, ToLeader::Note(Note::Decide { commit, .. }) if *commit == wanted);
    w.under_way().any(|message| matches!(message, NodeMessage::ToLeader { message, .. } if is_it(&message.message)))
}

/// A reader that has waited for too long ends every decision that is open.
fn ends(play: &mut Play<'_>) {
    let open: Vec<(Color, Token)> = play.world.history.open_decisions().into_iter().collect();
    play.world.readers[0].end(&open, &play.world.shape);
}

/// The colors in which something waits for a decision.
fn waits(w: &World, decision: Token) -> Vec<Color> {
    w.history.open_decisions().into_iter().filter(|(_, of)| *of == decision).map(|(color, _)| color).collect()
}
