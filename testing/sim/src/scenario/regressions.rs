//! Executions that once broke an invariant. Only their scripts send requests.

use flexlog_protocol::media::LogStore;
use flexlog_protocol::peer::{NodeMessage, PeerMessage};
use flexlog_protocol::{Color, Condition, Record, SeqNum};
use flexlog_storage_pm::ssd::SimFolder;

use super::shard::shard;
use super::{Checked, Cluster, Play, Scenario};
use crate::kind::Kind;
use crate::ledger::runs;
use crate::machine::member_of;
use crate::net::{Endpoint, Stream};
use crate::probes::MAX_RUNS_PER_ENTRY;
use crate::shape::Shape;
use crate::world::{Action, World};

/// A leaf with one shard, below a root.
pub(super) const CLUSTER: Cluster = Cluster { shape: three_colors, ..shard(3, 0, 2) };
const ROOT: usize = 0;
const LEAF: usize = 1;
const TIMEOUT_MICROS: u64 = 20_000_000;

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "clone-takes-a-staged-token",
        execution: 34,
        says: "all members stage an append; one loses it, and gets a clone's append under its token",
        cluster: CLUSTER,
        script: clone_takes_a_staged_token,
    },
    Scenario {
        name: "session-of-a-frozen-client-ends",
        execution: 35,
        says: "all members stage an append, its client is frozen, and the leader gets no report for 15 minutes",
        cluster: CLUSTER,
        script: session_of_a_frozen_client_ends,
    },
    Scenario {
        name: "clone-repeats-a-void-token",
        execution: 36,
        says: "a clone sends the token and condition of a void append whose records are gone",
        cluster: CLUSTER,
        script: clone_repeats_a_void_token,
    },
    Scenario {
        name: "one-flush-numbers-hundreds",
        execution: 37,
        says: "hundreds of appends to alternating colors get their numbers at once",
        cluster: CLUSTER,
        script: one_flush_numbers_hundreds,
    },
    Scenario {
        name: "pulls-from-two-peers",
        execution: 38,
        says: "a member pulls two appends of a session from two peers, gets only the second, and loses both peers",
        cluster: shard(3, 0, 1),
        script: pulls_from_two_peers,
    },
    Scenario {
        name: "segment-outlives-its-file",
        execution: 39,
        says: "a record rots in a pinned segment and in its file, is repaired, the file goes, and the power fails",
        cluster: CLUSTER,
        script: segment_outlives_its_file,
    },
    Scenario {
        name: "one-way-link-at-the-controller",
        execution: 40,
        says: "a link of the controller's node fails in one direction, and a deposed controller keeps planning",
        cluster: Cluster { shape: |_, _| Shape::default(), ..shard(0, 0, 2) },
        script: one_way_link_at_the_controller,
    },
    Scenario {
        name: "joins-under-load",
        execution: 41,
        says: "a restarted or blank replica copies slowly while records are appended, void, trimmed and removed",
        cluster: shard(3, 0, 2),
        script: joins_under_load,
    },
];

/// The leaf owns the first two colors, and the root the third.
fn three_colors(cluster: &Cluster, kind: &Kind) -> Shape {
    let mut shape = Shape::default();
    shape.add_place(None);
    shape.add_place(Some(ROOT));
    shape.add_shard(LEAF, cluster.members, 0, kind);
    for (serial, owner) in [(1, LEAF), (2, LEAF), (3, ROOT)] {
        shape.add_color(owner, false, serial, vec![0]);
    }
    shape
}

impl Play<'_> {
    pub(super) fn color(&self, index: usize) -> Color {
        self.world.shape.colors[index].0
    }

    /// Starts a cluster with small segments that move at once. Returns a worker with a session.
    pub(super) fn begin_quietly(&mut self) -> Checked<usize> {
        for machine in &mut self.world.machines {
            machine.ssd = Some(SimFolder::new());
            machine.staged_limit = u64::MAX;
            machine.options.segment_bytes = 8192;
            machine.options.limit_bytes = 64 * 8192;
            machine.options.high_mark = 1;
        }
        self.hold(|_, action| matches!(action, Action::Client(_) | Action::Reader(_) | Action::Application(_)));
        self.world.resolve()?;
        let worker = self.world.add_worker(0);
        self.world.resolve()?;
        Ok(worker)
    }

    /// Adds application 0, with an open session.
    pub(super) fn add_application(&mut self) -> Checked {
        self.world.kind.clones = true;
        self.world.add_application();
        self.submit(0, "first", None)?;
        self.world.until_applications_are_done()
    }

    /// Has an application send an append to the second color.
    pub(super) fn submit(&mut self, at: usize, text: &'static str, condition: Option<Condition>) -> Checked {
        let records = Vec::from_iter(Record::new(text));
        self.world.application_submits(at, (self.color(1), 0), records, condition, TIMEOUT_MICROS);
        // A clone's first write only shows that its connection is broken.
        (0..2).try_for_each(|_| self.world.application_waits(at))
    }

    /// Has all members stage an append of application 0, whose reports stay held.
    fn stage_unreported(&mut self) -> Checked {
        self.hold_to_leader(|_, _| true);
        self.submit(0, "staged", None)?;
        self.world.rest()?;
        self.stays(1, "all members have staged it", |w| (0..3).all(|at| staged(w, at) == 1))
    }
}

fn staged(world: &World, at: usize) -> u64 {
    world.member(at).map_or(0, |member| member.store().usage().staged_tokens)
}

fn clone_takes_a_staged_token(play: &mut Play<'_>) -> Checked {
    play.begin_quietly()?;
    play.add_application()?;
    let snapshot = play.world.take_snapshot(0);
    play.stage_unreported()?;
    play.world.vanish(0);
    play.world.end_one(2, true)?;
    play.world.cut_log(2);
    play.world.rest()?;
    let clone = play.world.start_clone(snapshot);
    play.submit(clone, "the clone's", None)?;
    play.world.rest()?;
    play.position_dies(LEAF);
    Ok(())
}

fn session_of_a_frozen_client_ends(play: &mut Play<'_>) -> Checked {
    play.begin_quietly()?;
    play.add_application()?;
    play.stage_unreported()?;
    play.world.freeze(0);
    play.sessions_expire()?;
    play.until("its session is closed", |w| w.history.sent.keys().all(|token| w.history.is_closed(*token)))
}

fn clone_repeats_a_void_token(play: &mut Play<'_>) -> Checked {
    let worker = play.begin_quietly()?;
    play.add_application()?;
    let snapshot = play.world.take_snapshot(0);
    // A checkpoint would keep the append's identity.
    (0..3).for_each(|member| play.wants_checkpoint(member, false));
    let condition = Some(Condition::Tail(SeqNum::MIN));
    play.submit(0, "void", condition.clone())?;
    play.world.until_applications_are_done()?;
    play.world.fill_segments(worker, play.color(0), 2400)?;
    play.world.power_cut();
    play.world.resolve()?;
    let clone = play.world.start_clone(snapshot);
    play.submit(clone, "the clone's", condition)?;
    play.world.until_applications_are_done()
}

fn one_flush_numbers_hundreds(play: &mut Play<'_>) -> Checked {
    let worker = play.begin_quietly()?;
    // Alternating colors keep the appends from sharing runs.
    for index in 0..400 {
        play.world.open_append(worker, play.color(index % 2), None, 8);
    }
    play.world.resolve()?;
    play.stays(1, "they fill several entries", |w| {
        w.history.shards[0].committed.iter().any(|entry| runs(entry).len() == usize::from(MAX_RUNS_PER_ENTRY))
    })
}

fn pulls_from_two_peers(play: &mut Play<'_>) -> Checked {
    play.without_fast_path();
    let worker = play.begin_quietly()?;
    play.hold(|_, action| {
        action == Action::Deliver(Stream::Link { from: Endpoint::Replica(0), to: Endpoint::Replica(2) })
    });
    // Members 0 and 1 get the first append, and only member 1 the second.
    for deaf in [2, 0] {
        play.hold(move |_, action| matches!(action, Action::Deliver(Stream::Request { member, .. }) if member == deaf));
        play.world.open_append(worker, play.color(0), None, 24);
        play.world.resend(worker);
        play.world.rest()?;
    }
    play.until("the second is on its way to member 2", |w| {
        w.under_way().any(|message| {
            let NodeMessage::Peer { to, message: PeerMessage::Pulled(append), .. } = message else { return false };
            member_of(*to) == 2 && append.token().seq == 2
        })
    })?;
    play.world.rest()?;
    play.world.loses(0)?;
    play.world.loses(1)?;
    play.world.net.drop_streams(|stream| matches!(stream, Stream::Request { .. }));
    play.world.clients[worker].lost(2);
    play.world.held.truncate(2);
    play.position_dies(0);
    play.world.go_on_without(&[0, 1])
}

fn segment_outlives_its_file(play: &mut Play<'_>) -> Checked {
    let worker = play.begin_quietly()?;
    let color = play.color(1);
    // An append that waits for the root pins the first segment.
    play.hold(|w, action| matches!(w.next_message(action), Some(NodeMessage::Up { .. })));
    play.world.open_append(worker, play.color(2), None, 2400);
    play.world.open_append(worker, color, None, 700);
    play.world.fill_segments(worker, play.color(0), 2400)?;
    let number = play.world.history.color(color).records.keys().next().copied().unwrap_or_default();
    play.world.rot_record(0, (color, number));
    for _ in 0..3 {
        play.world.mend_everything()?;
        play.world.fill_segments(worker, play.color(0), 2400)?;
        play.asks_of(0, play.color(0), true);
        play.world.wait(1_000_000)?;
    }
    play.world.power_cut();
    Ok(())
}

fn one_way_link_at_the_controller(play: &mut Play<'_>) -> Checked {
    play.world.kind.fast_path = true;
    play.world.converge()?;
    play.world.bear_one_way_link_at_controller()
}

fn joins_under_load(play: &mut Play<'_>) -> Checked {
    play.all_serve()?;
    play.world.resolve()?;
    play.world.join_under_load()?;
    play.stays(1, "it had to join", |w| w.counts.joined_under_load == 1)
}
