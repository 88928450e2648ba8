//! Executions of one shard with one leader: members die and return, learners join, leaders are replaced.

use flexlog_protocol::limits::MIN_AREA_SEGMENTS;
use flexlog_protocol::media::LogStore;
use flexlog_protocol::peer::{NodeMessage, PeerMessage, ToLeader, ToMember};
use flexlog_protocol::{Assign, Body, Entry, Lsn};
use flexlog_storage_pm::ssd::SimFolder;

use super::{Checked, Cluster, Play, Scenario, assigns, brings, entries, to_member};
use crate::client::Client;
use crate::ledger::{assigned, runs};
use crate::machine::{Member, member_of, replica_id};
use crate::net::{Endpoint, Stream};
use crate::shape::Shape;
use crate::world::{Action, World};

pub(super) const fn shard(members: usize, outside: usize, min_view: u32) -> Cluster {
    Cluster { shape: |of, kind| Shape::one(of.members, kind), members, outside, min_view, slow: false, initiators: 0 }
}

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "the-other-side-goes-on",
        execution: 1,
        says: "a view of two is cut apart, one side goes on with another member, and the old side is asked for a tail",
        cluster: shard(2, 1, 1),
        script: the_other_side_goes_on,
    },
    Scenario {
        name: "assignment-on-one-member",
        execution: 3,
        says: "an assignment reaches one member, leader and member die, the others go on, the member returns",
        cluster: shard(3, 0, 2),
        script: |play| assignment_on_one_member(play, false),
    },
    Scenario {
        name: "seal-during-a-fence",
        execution: 4,
        says: "a seal arrives while the memory fence that covers an assignment is running",
        cluster: Cluster { slow: true, ..shard(2, 0, 2) },
        script: seal_during_a_fence,
    },
    Scenario {
        name: "learner-outlives-the-old-members",
        execution: 6,
        says: "a learner joins with assignments in flight, then the old members die one after another",
        cluster: shard(2, 1, 1),
        script: learner_outlives_the_old_members,
    },
    Scenario {
        name: "new-leaf-reaches-one-member",
        execution: 7,
        says: "a new leader reaches metadata and one member of three, and evicts nobody",
        cluster: shard(3, 0, 2),
        script: new_leaf_reaches_one_member,
    },
    Scenario {
        name: "tail-joins-no-round-under-way",
        execution: 14,
        says: "a tail is asked for while a round is under way that began before the last acknowledged append",
        cluster: shard(2, 0, 2),
        script: tail_joins_no_round_under_way,
    },
    Scenario {
        name: "added-member-is-all-that-is-reached",
        execution: 17,
        says: "the change that adds a member is applied, its answer lost, the leader dies; the next one reaches that member only",
        cluster: shard(2, 1, 1),
        script: added_member_is_all_that_is_reached,
    },
    Scenario {
        name: "no-number-before-the-new-view",
        execution: 18,
        says: "a new leader's first entry is stuck on its way to one member",
        cluster: shard(3, 0, 2),
        script: no_number_before_the_new_view,
    },
    Scenario {
        name: "assignment-before-its-record",
        execution: 20,
        says: "a learner has an assignment whose record it is still pulling; once it has joined, the others die",
        cluster: shard(3, 0, 1),
        script: assignment_before_its_record,
    },
    Scenario {
        name: "checkpoint-below-what-is-taken-back",
        execution: 21,
        says: "a member checkpoints with an uncommitted assignment in its log that has tags, is dropped, and returns",
        cluster: shard(3, 0, 2),
        script: |play| assignment_on_one_member(play, true),
    },
    Scenario {
        name: "session-on-one-member",
        execution: 23,
        says: "a session is opened on one member only, which dies with the leader before anybody was told",
        cluster: shard(3, 0, 2),
        script: session_on_one_member,
    },
    Scenario {
        name: "trimmed-before-all-went-down",
        execution: 25,
        says: "a member gives up what was trimmed, the power fails everywhere, the other member is lost: a third copies from it",
        cluster: shard(2, 1, 2),
        script: trimmed_before_all_went_down,
    },
    Scenario {
        name: "member-lost-while-the-log-is-completed",
        execution: 26,
        says: "a member of the smallest view is lost while a new leader completes the log: a third takes its place",
        cluster: shard(2, 1, 2),
        script: member_lost_while_the_log_is_completed,
    },
    Scenario {
        name: "staged-append-in-the-way-of-a-copy",
        execution: 27,
        says: "a member with the smallest area is lost with a staged append, and has more to copy than a segment holds",
        cluster: shard(2, 0, 1),
        script: staged_append_in_the_way_of_a_copy,
    },
];

fn the_other_side_goes_on(play: &mut Play<'_>) -> Checked {
    play.without_fast_path();
    play.all_serve()?;
    // Replica 0 with the old leader and what that wants of metadata; replica 1 with all that comes later.
    play.cut_off(Endpoint::Replica(0).site() | Endpoint::Position(0).site());
    play.hold(|_, action| matches!(action, Action::Deliver(Stream::ToMetadata { at: 0, .. })));
    play.hold(|_, action| matches!(action, Action::Locate(Endpoint::Replica(0), _)));
    play.is_replaced(0)?;
    play.until("the new side has dropped member 0", |w| w.view(0) == [1])?;
    play.returns(2);
    play.until("it has taken in replica 2", |w| w.view(0) == [1, 2])?;
    play.appends()?;
    let color = play.world.shape.colors[0].0;
    let asks = play.asks_of(0, color, false);
    play.stays(300, "member 0 cannot tell the tail", |w| w.readers[asks].open() > 0)?;
    play.release();
    play.appends()
}

fn assignment_on_one_member(play: &mut Play<'_>, checkpoint: bool) -> Checked {
    play.all_serve()?;
    // With a checkpoint, one that has tags.
    let is_it = move |w: &World, entry: &Entry| if checkpoint { has_tags(w, entry) } else { assigns(entry) };
    play.hold(move |w, action| {
        let next = w.next_message(action).and_then(to_member);
        next.is_some_and(|(member, message)| member != 0 && entries(message).any(|entry| is_it(w, entry)))
    });
    play.hold_time();
    play.until("an assignment is durable on member 0 and on no other", move |w| {
        if checkpoint { moves_a_tag(w) } else { assigns_alone(w) }
    })?;
    let place = play.world.history.ledgers[0].log.len();
    let epoch = play.world.history.ledgers[0].epoch_at(place as u64);
    if checkpoint {
        let before = play.world.history.ledgers[0].checkpoints.len();
        play.wants_checkpoint(0, true);
        play.until("member 0 has written a checkpoint", |w| w.history.ledgers[0].checkpoints.len() > before)?;
        play.until("it is durable", |w| {
            w.member(0).is_some_and(|m| m.fence().is_none() && m.observed().written == m.observed().covered)
        })?;
    }
    the_others_go_on_without_0(play)?;
    play.until("it is in the view, with another entry in that place", |w| {
        let entry = w.history.ledgers[0].log.get(place - 1);
        w.view(0).contains(&0) && entry.is_some_and(|entry| entry.epoch != epoch)
    })?;
    if checkpoint {
        let before = play.world.history.model.judged();
        play.until("appends are looked at that go on with a tag", move |w| w.history.model.judged() > before + 8)?;
    }
    play.appends()
}

/// Whether an entry numbers records that have tags.
fn has_tags(w: &World, entry: &Entry) -> bool {
    let sent = assigned(entry).filter_map(|(token, _)| w.history.sent.get(&token));
    sent.flat_map(|sent| &sent.variants).flat_map(|append| append.records()).any(|record| !record.tags().is_empty())
}

/// How much of member 0's log any other may have. One that waits for records has received more than it has written.
fn received_by_others(w: &World) -> usize {
    let ledgers = &w.history.ledgers;
    let received = |member: usize| {
        let next = w.on_the_way_to(member).flat_map(entries).map(|entry| entry.lsn.0 as usize).min();
        next.map_or(ledgers[0].log.len(), |next| ledgers[member].log.len().max(next - 1))
    };
    (1..ledgers.len()).map(received).max().unwrap_or_default()
}

/// Whether member 0's log is durable, and has an assignment that no other has. That need not be its last entry: while
/// nothing commits, all clients may end up waiting for sessions, and append no more.
fn assigns_alone(w: &World) -> bool {
    let ledgers = &w.history.ledgers;
    let others = received_by_others(w);
    let log = &ledgers[0].log;
    ledgers[0].durable == log.len() as u64 && log.iter().skip(others).any(|entry| assigns(entry))
}

/// Whether an entry that only member 0 has gives a tag another last number.
fn moves_a_tag(w: &World) -> bool {
    let ledgers = &w.history.ledgers;
    let others = received_by_others(w);
    let is_durable = ledgers[0].durable == ledgers[0].log.len() as u64;
    is_durable && !ledgers[0].lasts_above(Lsn(others as u64)).is_empty()
}

fn seal_during_a_fence(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    play.hold(|w, action| action == Action::FinishFence(0) && fence_covers_an_assignment(w));
    play.hold_time();
    play.until("a fence that covers an assignment runs at member 0", fence_covers_an_assignment)?;
    // The store may end it by waiting for it.
    let running = play.world.member(0).and_then(|member| member.fence());
    let old = play.world.epoch(0).unwrap_or_default();
    play.position_dies(0);
    play.until("member 0 is asked to seal to a new leader", |w| {
        w.member(0).and_then(|m| m.sealing).is_some_and(|leader| leader.epoch > old)
    })?;
    play.stays(150, "it says nothing while the fence runs", |w| {
        w.member(0).is_some_and(|m| m.follows.is_none() || m.fence() != running)
    })?;
    if play.world.chooser.one_in(2) {
        play.world.loses(0)?;
        play.returns(0);
    }
    play.release();
    play.all_serve()
}

fn learner_outlives_the_old_members(play: &mut Play<'_>) -> Checked {
    play.without_fast_path();
    play.all_serve()?;
    play.hold_to_member(|member, message| member == 2 && brings(message, |_| true));
    play.returns(2);
    play.until("replica 2 learns", |w| {
        w.leader(0).is_some_and(|leader| leader.status().learner == Some(replica_id(2)))
    })?;
    play.hold_time();
    // Writes pause once it has copied, so there is no assignment if only other entries were written meanwhile.
    let latest = play.world.history.event + 10_000;
    play.until("assignments are on their way to it", |w| {
        let is_wanted = if w.history.event > latest { |_: &Entry| true } else { assigns };
        w.on_the_way_to(2).any(|message| brings(message, is_wanted))
    })?;
    play.stays(200, "it does not join without them", |w| !w.view(0).contains(&2))?;
    play.release();
    play.until("it joins", |w| w.view(0) == [0, 1, 2])?;
    for (member, left) in [(0, &[1, 2][..]), (1, &[2])] {
        play.world.loses(member)?;
        play.until("an old member is dropped", move |w| w.view(0) == left)?;
        play.appends()?;
        // The new member may have been dropped meanwhile, as slow.
        play.world.rest()?;
        play.world.go_on_without(&[0, 1][..=member])?;
    }
    Ok(())
}

fn new_leaf_reaches_one_member(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    play.position_dies(0);
    play.cut_off(Endpoint::Position(0).site() | Endpoint::Replica(0).site());
    let view = play.world.view(0).to_vec();
    play.until("member 0 follows a new leader", |w| w.member(0).is_some_and(|m| m.follows == w.metadata.holders[0]))?;
    play.stays(800, "nobody is evicted", move |w| w.view(0) == view)?;
    play.release();
    play.all_serve()
}

fn tail_joins_no_round_under_way(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    // Nothing commits while the question waits: clients must have their sessions, and room for more appends.
    play.until("two clients have sessions", |w| {
        w.clients.iter().filter(|client| client.session().is_some()).count() > 1
    })?;
    play.only_retries();
    play.until("nothing is open", |w| !w.clients.iter().any(Client::waits))?;
    play.hold_time();
    play.hold(|_, action| matches!(action, Action::Reader(_)));
    // The round's question waits on its way to member 1 until an assignment is behind it, then the answer waits.
    play.hold_to_member(|member, message| member == 1 && matches!(message, ToMember::Confirm { .. }));
    let color = play.world.shape.colors[0].0;
    let first = play.asks_of(0, color, false);
    play.until("a round is under way", |w| matches!(w.on_the_way_to(1).next(), Some(ToMember::Confirm { .. })))?;
    // Left to themselves, clients may fill the staging space with appends that they abandon.
    let (mut outside, clients, ..) = play.world.users();
    for client in clients {
        client.append_to_each_color(&mut outside);
    }
    play.until("the number of an append that its client waits for is behind the round", |w| {
        let mut messages = w.on_the_way_to(1);
        let waits = |(token, _)| w.clients.iter().any(|client| client.waits_for(token));
        let is_awaited = |run: &Assign| run.color == color && run.each().any(waits);
        matches!(messages.next(), Some(ToMember::Confirm { .. }))
            && messages.flat_map(entries).flat_map(runs).any(is_awaited)
    })?;
    play.world.held.clear();
    play.hold_time();
    play.hold(|_, action| matches!(action, Action::Reader(_)));
    play.hold_to_leader(|member, message| member == 1 && matches!(message, ToLeader::Confirmed { .. }));
    play.only_retries();
    let before = play.world.history.floor(color);
    play.until("the append is acknowledged", |w| w.history.floor(color) > before)?;
    play.stays(50, "the round is not over", |w| w.readers[first].open() > 0)?;
    let second = play.asks_of(0, color, false);
    play.stays(200, "who asks now waits for the next one", |w| w.readers[second].open() > 0)?;
    play.release();
    play.until("both have a tail", |w| w.readers[first].open() + w.readers[second].open() == 0)?;
    play.appends()
}

fn added_member_is_all_that_is_reached(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    play.hold(|_, action| matches!(action, Action::Deliver(Stream::FromMetadata { .. })));
    play.returns(2);
    play.until("metadata has replica 2 in the view", |w| w.view(0) == [0, 1, 2])?;
    play.stays(150, "the leader does not know", |w| w.serves(0))?;
    play.position_dies(0);
    play.world.held.clear();
    play.cut_off(Endpoint::Position(0).site() | Endpoint::Replica(2).site());
    play.until("the next leader goes on with replica 2 alone", |w| w.view(0) == [2])?;
    play.appends()?;
    play.release();
    play.until("the others return", |w| w.view(0).len() == 3)?;
    play.appends()
}

fn no_number_before_the_new_view(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    play.position_dies(0);
    play.hold_to_member(|member, message| {
        member == 2 && brings(message, |entry| matches!(entry.body, Body::NewView(_)))
    });
    play.hold_time();
    play.until("a new leader's first entry is on its way", |w| w.recovers(0))?;
    let epoch = play.world.epoch(0).unwrap_or_default();
    play.stays(400, "it numbers nothing", |w| {
        w.history.ledgers.iter().all(|ledger| !ledger.log.iter().any(|entry| entry.epoch == epoch && assigns(entry)))
    })?;
    play.release();
    play.all_serve()
}

fn assignment_before_its_record(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    let pulled = |message: &NodeMessage| match message {
        NodeMessage::Peer { to, message: PeerMessage::Pulled(append), .. } if member_of(*to) == 2 => {
            Some(append.token())
        }
        _ => None,
    };
    play.world.loses(2)?;
    play.world.go_on_without(&[2])?;
    play.hold(|w, action| w.ends_copy(2, action));
    play.returns(2);
    let has_copied = |w: &World| w.net.streams().any(|stream| w.ends_copy(2, Action::Deliver(stream)));
    for _ in 0..4000 {
        if has_copied(play.world) {
            break;
        }
        play.world.wait(10_000)?;
    }
    play.until("it has copied the state", has_copied)?;
    play.hold_time();
    let worker = play.world.add_worker(0);
    play.world.leaders_look()?;
    play.world.open_append(worker, play.world.shape.colors[0].0, None, 24);
    play.world.resend(worker);
    play.world.leaders_look()?;
    play.release();
    play.hold(move |w, action| w.next_message(action).and_then(pulled).is_some());
    play.hold_time();
    play.until("it pulls a record", |w| w.under_way().any(|message| pulled(message).is_some()))?;
    play.stays(200, "it does not join without that", |w| !w.view(0).contains(&2))?;
    play.release();
    play.until("it joins", |w| w.view(0).contains(&2))?;
    play.world.loses(0)?;
    play.world.loses(1)?;
    play.world.go_on_without(&[0, 1])?;
    play.appends()
}

fn session_on_one_member(play: &mut Play<'_>) -> Checked {
    let opens = |entry: &Entry| matches!(entry.body, Body::OpenSession { .. });
    play.hold(|_, action| matches!(action, Action::Client(_)));
    play.until("the shard serves", |w| w.serves(0))?;
    play.world.held.clear();
    play.hold_to_member(move |member, message| member != 0 && brings(message, opens));
    play.hold_time();
    play.until("a session is durable on member 0 and on no other", |w| alone(w, opens))?;
    play.stays(300, "nobody is told", |w| !w.clients.iter().any(|client| client.session().is_some()))?;
    the_others_go_on_without_0(play)?;
    play.until("it returns", |w| w.view(0).len() == 3)?;
    play.appends()
}

fn trimmed_before_all_went_down(play: &mut Play<'_>) -> Checked {
    // Only what is in SSD files is given up without a checkpoint, which would say how far all is committed.
    for machine in &mut play.world.machines {
        (machine.ssd, machine.options.high_mark) = (Some(SimFolder::new()), 1);
    }
    play.all_serve()?;
    // A checkpoint would say how far the log is committed.
    (0..2).for_each(|member| play.wants_checkpoint(member, false));
    play.until("records of member 0 are in SSD files", |w| ssd_records(w) > 0)?;
    play.only_retries();
    // Otherwise the files lack only what the readers have trimmed.
    if play.world.chooser.one_in(2) {
        play.world.trim_everything();
    }
    play.world.leaders_look()?;
    play.world.power_cut();
    play.world.loses(1)?;
    play.returns(2);
    play.release();
    play.world.go_on_without(&[1])?;
    play.appends()
}

fn ssd_records(w: &World) -> u64 {
    w.member(0).map_or(0, |member| member.store().usage().ssd_records)
}

fn member_lost_while_the_log_is_completed(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    play.position_dies(0);
    play.hold_to_member(|member, message| member == 1 && brings(message, |_| true));
    play.until("a new leader completes the log", |w| w.recovers(0))?;
    play.world.loses(1)?;
    play.returns(2);
    play.release();
    play.world.go_on_without(&[1])?;
    play.appends()
}

fn staged_append_in_the_way_of_a_copy(play: &mut Play<'_>) -> Checked {
    play.without_fast_path();
    let machine = &mut play.world.machines[1];
    let roomy = machine.options.limit_bytes;
    (machine.ssd, machine.options.segment_bytes) = (Some(SimFolder::new()), 16_384);
    machine.options.limit_bytes = (MIN_AREA_SEGMENTS + 1) * machine.options.segment_bytes - 1;
    // They would trim what is to be copied.
    let hold_readers = |play: &mut Play<'_>| play.hold(|_, action| matches!(action, Action::Reader(_)));
    hold_readers(play);
    play.all_serve()?;
    play.hold_to_member(|member, message| member == 1 && brings(message, assigns));
    play.hold_time();
    play.until("member 1 has an append that is durable and has no number", |w| {
        let is_durable = |m: &&Member| m.fence().is_none() && m.observed().written == m.observed().covered;
        w.member(1).filter(is_durable).is_some_and(|member| member.store().usage().staged_tokens > 0)
    })?;
    play.world.loses(1)?;
    play.release();
    hold_readers(play);
    let records =
        |w: &World| w.member(0).map(|member| member.store().usage()).map_or(0, |it| it.records + it.ssd_records);
    for some in [100, 200, 300] {
        play.until("member 0 goes on alone", move |w| records(w) >= some)?;
    }
    play.only_retries();
    play.returns(1);
    play.until("member 1 joins", |w| w.view(0) == [0, 1])?;
    // The end of a run has more under way than such an area takes.
    play.world.loses(1)?;
    play.world.machines[1].options.limit_bytes = roomy;
    play.returns(1);
    Ok(())
}

/// Member 0 dies with the leader, and returns when the two others have gone on without it.
fn the_others_go_on_without_0(play: &mut Play<'_>) -> Checked {
    play.world.loses(0)?;
    play.position_dies(0);
    play.release();
    play.until("the others drop member 0", |w| w.view(0) == [1, 2])?;
    play.appends()?;
    play.returns(0);
    Ok(())
}

/// Whether a fence is under way at member 0 and an assignment is among what it covers.
fn fence_covers_an_assignment(w: &World) -> bool {
    let ledger = &w.history.ledgers[0];
    let Some(upto) = w.member(0).and_then(|member| member.fence()) else { return false };
    ledger.covers(upto).any(assigns)
}

/// Whether the last entry of member 0 is such, durable, and nowhere else.
fn alone(w: &World, what: fn(&Entry) -> bool) -> bool {
    let ledgers = &w.history.ledgers;
    let log = &ledgers[0].log;
    let is_last = log.last().is_some_and(|entry| what(entry)) && ledgers[0].durable == log.len() as u64;
    is_last && ledgers[1..].iter().all(|other| other.log.len() < log.len())
}
