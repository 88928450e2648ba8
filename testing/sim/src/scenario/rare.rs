//! Executions that lead to marks which drawn faults hardly reach.

use flexlog_protocol::Note;
use flexlog_protocol::peer::ToParent;

use super::regressions::CLUSTER;
use super::shard::shard;
use super::{Cluster, Play, Scenario};
use crate::client::nth_tag;
use crate::finale::JOIN_MICROS;
use crate::invariants::Checked;
use crate::kind::Kind;
use crate::net::{Packet, Stream};
use crate::probes::forget_closed_sessions;
use crate::shape::Shape;
use crate::transfers::cutter;
use crate::world::Action;

const WIDE: Cluster = Cluster { shape: one_wide_color, ..shard(2, 0, 2) };

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "damage-across-the-stable-mark",
        execution: 42,
        says: "a block loses its head while only some of its records of a wide color are stable",
        cluster: WIDE,
        script: damage_across_the_stable_mark,
    },
    Scenario {
        name: "cut-during-a-grant",
        execution: 43,
        says: "a backup takes its cut while one shard waits for a number of a wide color, and another has a later one",
        cluster: WIDE,
        script: cut_during_a_grant,
    },
    Scenario {
        name: "checkpoint-on-a-full-disk",
        execution: 44,
        says: "another program fills a member's disk, and a checkpoint is due",
        cluster: CLUSTER,
        script: checkpoint_on_a_full_disk,
    },
    Scenario {
        name: "view-grows-after-an-expiry",
        execution: 45,
        says: "one member says that a session has expired, another is slow, and the client learns of a third",
        cluster: CLUSTER,
        script: view_grows_after_an_expiry,
    },
    Scenario {
        name: "repair-is-trimmed-by-its-tag",
        execution: 46,
        says: "a record is repaired at each member, its tag is trimmed, its segment moves, and the power fails",
        cluster: CLUSTER,
        script: repair_is_trimmed_by_its_tag,
    },
];

fn one_wide_color(cluster: &Cluster, kind: &Kind) -> Shape {
    let mut shape = Shape::default();
    let root = shape.add_place(None);
    (0..2).for_each(|_| shape.add_shard(root, cluster.members, 0, kind));
    shape.add_color(root, true, 1, vec![0, 1]);
    shape
}

impl Play<'_> {
    /// Repeats `step` until the run has reached `mark`.
    fn reach(&mut self, mark: &str, step: impl Fn(&mut Self) -> Checked) -> Checked {
        self.begins(mark);
        for _ in 0..200 {
            step(self)?;
            self.world.rest()?;
            if self.world.aiming.marks.contains_key(mark) {
                return Ok(());
            }
        }
        Err(self.fails(mark, "was not reached"))
    }

    /// Starts the cluster [`WIDE`]. Returns a worker for each shard.
    fn begin_wide(&mut self) -> Checked<[usize; 2]> {
        let workers = [self.begin_quietly()?, self.world.add_worker(1)];
        self.world.resolve()?;
        Ok(workers)
    }

    fn append_in_turn(&mut self, workers: &[usize]) -> Checked {
        workers.iter().try_for_each(|&worker| {
            self.world.open_append(worker, self.color(0), None, 24);
            self.world.resend(worker);
            self.world.rest()
        })
    }
}

fn damage_across_the_stable_mark(play: &mut Play<'_>) -> Checked {
    // No removal takes the record away.
    play.world.kind.load.trims = 1 << 40;
    let workers = play.begin_wide()?;
    let color = play.color(0);
    play.append_in_turn(&workers[..1])?;
    let number = play.world.history.color(color).records.keys().next_back().copied().unwrap_or_default();
    // The next record is committed, and the owner does not hear of that.
    play.hold(|w, action| {
        let Action::Deliver(stream) = action else { return false };
        matches!(w.net.packets(stream).next(), Some(Packet::ToSequencer(ToParent::Settle(_))))
    });
    play.append_in_turn(&workers[..1])?;
    play.world.fill_segments(workers[0], color, 2400)?;
    play.world.rot_head(0, (color, number));
    play.reach("damage extends beyond the stable number", |play| play.world.scrub(0))
}

fn cut_during_a_grant(play: &mut Play<'_>) -> Checked {
    let workers = play.begin_wide()?;
    play.hold(|_, action| matches!(action, Action::Deliver(Stream::FromSequencer { shard: 0, .. })));
    play.append_in_turn(&workers)?;
    play.world.start_tool(0, cutter::run);
    play.reach("a snapshot waits for a wide color", |play| play.world.run_tool(0))?;
    play.world.held.pop();
    for _ in 0..400 {
        play.world.run_tool(0)?;
        play.world.rest()?;
    }
    play.stays(1, "the cut is taken", |w| w.counts.cuts == 1)
}

fn checkpoint_on_a_full_disk(play: &mut Play<'_>) -> Checked {
    let worker = play.begin_quietly()?;
    play.world.machines[0].fill_disk();
    play.reach("a checkpoint does not fit", |play| {
        if !play.world.clients[worker].waits() {
            play.world.open_append(worker, play.color(0), None, 600);
            play.world.resend(worker);
        }
        play.wants_checkpoint(0, true);
        Ok(())
    })?;
    play.world.machines[0].free_disk();
    Ok(())
}

fn view_grows_after_an_expiry(play: &mut Play<'_>) -> Checked {
    play.begin_quietly()?;
    play.world.loses(2)?;
    play.world.go_on_without(&[2])?;
    play.add_application()?;
    // A member that remembers the session would say that the append is not stored.
    forget_closed_sessions();
    play.world.end_session()?;
    play.world.rest()?;
    (0..2).try_for_each(|_| play.world.wait(JOIN_MICROS))?;
    play.returns(2);
    play.world.join()?;
    play.hold(|_, action| matches!(action, Action::Deliver(Stream::Request { member: 1, .. })));
    play.submit(0, "in the closed session", None)?;
    play.world.rest()?;
    play.reach("the view grows after an expiry", |play| {
        play.world.applications_learn(play.color(1));
        Ok(())
    })
}

fn repair_is_trimmed_by_its_tag(play: &mut Play<'_>) -> Checked {
    // No removal takes the record away.
    play.world.kind.load.trims = 1 << 40;
    let worker = play.begin_quietly()?;
    let color = play.color(0);
    (0..3).for_each(|member| play.wants_checkpoint(member, false));
    play.append_in_turn(&[worker, worker])?;
    let upto = play.world.history.color(color).records.keys().next().copied().unwrap_or_default();
    for member in 0..3 {
        play.world.rot_record(member, (color, upto));
        play.world.mend_everything()?;
    }
    if let Some(tag) = nth_tag(0) {
        play.world.readers[0].notes.want(Note::TrimTag { color, tag, upto, forget: false }, 0);
    }
    play.world.resolve()?;
    play.world.fill_segments(worker, color, 2400)?;
    play.world.power_cut();
    play.reach("recovery finds a discarded repair", |_| Ok(()))
}
