//! Replicas that are lost one after another, for good as far as the others know: the view without the first, then a new
//! leader without one of those that are left. Where the view may not be smaller, the leader has the first take the
//! second's place before it recovers. Nothing that was acknowledged is lost, and the shard goes on by itself.

use flexlog_protocol::peer::{NodeMessage, ToLeader};

use crate::finale::{JOIN_MICROS, JOIN_ROUNDS};
use crate::invariants::{Checked, liveness};
use crate::machine::member_of;
use crate::net::{Endpoint, Stream};
use crate::world::{Action, Owner, World};

/// How often a leader looks, in a quarter of the time that a member is given each, before much time passes.
const LOOKS: usize = 12;

impl World {
    /// In each shard that has a third replica, two are lost in turns. Afterwards all are back.
    pub(crate) fn lose_in_turns(&mut self) -> Checked {
        let mut turns = Vec::new();
        for shard in self.shape.shards.clone() {
            let count = shard.replicas.len();
            // What was trimmed is not mended, but a learner asks for it: with the others lost nobody has it whole.
            let whole = shard.replicas.iter().copied().all(|at| self.history.ledgers[at].rot.is_none());
            if whole && count >= 3 && count > shard.min_view as usize {
                let first = self.chooser.index(count);
                let second = (first + 1 + self.chooser.index(count - 1)) % count;
                turns.push((shard.place, shard.replicas[first], shard.replicas[second]));
            }
        }
        if turns.is_empty() || self.kind.fixed {
            return Ok(());
        }
        self.write_slowly()?;
        let (_, first, second) = turns[0];
        let worker = self.add_worker(self.history.home(first));
        self.resolve()?;
        let away: Vec<usize> = turns.iter().map(|(_, first, _)| *first).collect();
        away.iter().try_for_each(|first| self.loses_in_turn(*first))?;
        self.go_on_without(&away)?;
        let holds = self.held.len();
        // A leader's messages would wait behind those of its own member.
        let is_uneven = !self.kind.is_serve && !self.chooser.one_in(4);
        if is_uneven {
            self.leave_uneven_logs(worker, first, second)?;
        }
        let all = !is_uneven && self.chooser.one_in(2);
        if all {
            self.power_cut();
        }
        for (place, first, second) in &turns {
            if !all {
                self.position_dies(*place);
            }
            self.loses_in_turn(*second)?;
            self.machines[*first].down_until = 0;
        }
        let away: Vec<usize> = turns.iter().map(|(_, _, second)| *second).collect();
        self.go_on_without(&away)?;
        self.held.truncate(holds);
        away.iter().for_each(|at| self.machines[*at].down_until = 0);
        self.counts.lost_in_turns += turns.len() as u64;
        Ok(())
    }

    /// The leader dies with entries that one member lacks. The next hears from the other members, or from the
    /// `returning` replica, only at some stage of its recovery.
    fn leave_uneven_logs(&mut self, worker: usize, returning: usize, lost: usize) -> Checked {
        let shard = self.shape.shards[self.history.home(lost)].clone();
        let mut late: Vec<usize> = shard.replicas.into_iter().filter(|at| ![returning, lost].contains(at)).collect();
        let laggard = late.swap_remove(self.chooser.index(late.len()));
        let link = Stream::Link { from: self.address(shard.place), to: Endpoint::Replica(laggard) };
        self.held.push(Box::new(move |_, action| action == Action::Deliver(link)));
        for color in shard.colors {
            self.open_append(worker, color, None, 24);
        }
        self.resend(worker);
        self.rest()?;
        self.position_dies(shard.place);
        self.net.drop_streams(|stream| stream == link);
        self.held.pop();

        if self.chooser.one_in(4) {
            late = vec![returning];
        }
        let stage = self.chooser.pick(&["recovery starts a copy", "a copy is durable", "recovery exchanges a member"]);
        let visits = self.aiming.marks.get(stage).copied();
        let latest = self.now.after(self.chooser.between(2, 20) * JOIN_MICROS);
        self.held.push(Box::new(move |world, action| {
matches!(world.next_message(action), Some(NodeMessage::ToLeader { from, .. }) if late.contains(&member_of(*from)))
&& world.now < latest && world.aiming.marks.get(stage).copied() == visits }));
        Ok(())
    }

    /// In most runs, has each shard's next write take almost as long as its leader allows, as on failing disks.
    pub(crate) fn write_slowly(&mut self) -> Checked {
        if self.chooser.one_in(3) {
            return Ok(());
        }
        self.held.push(Box::new(|world, action| match world.next_message(action) {
            Some(NodeMessage::ToLeader { message, .. }) => matches!(message.message, ToLeader::Acked(_)),
            _ => matches!(action, Action::FinishFence(_)),
        }));
        for shard in 0..self.shape.shards.len() {
            self.add_worker(shard);
        }
        self.rest()?;
        for _ in 0..12 {
            self.wait(self.kind.replica_timeout / 13)?;
        }
        self.held.pop();
        self.resolve()
    }

    fn loses_in_turn(&mut self, at: usize) -> Checked {
        self.record(|| format!("replica {at} is lost"));
        self.loses(at)
    }

    /// Lets so much time pass that leaders find out who is gone. One that has not looked for long takes nobody for
    /// dead.
    pub(crate) fn leaders_look(&mut self) -> Checked {
        (0..LOOKS).try_for_each(|_| self.wait(self.kind.replica_timeout / 4))
    }

    /// Lets time pass until every view has all replicas but these.
    pub(crate) fn go_on_without(&mut self, away: &[usize]) -> Checked {
        let at = self.auditor();
        for round in 0..JOIN_ROUNDS {
            if self.unjoined(away).is_none() {
                break;
            }
            // A member that was dropped for being full needs a trim. With none away, the caller has seen to that.
            if !away.is_empty() {
                self.make_room(round);
            }
            self.enlarge_blocked_shards(round)?;
            // A member that owes nothing is not missed: a tail needs a word of every member.
            for shard in self.shape.shards.clone() {
                if let Some(member) = shard.replicas.iter().copied().find(|member| self.member(*member).is_some()) {
                    self.ask_of_all(at, member, false);
                }
            }
            self.wait(JOIN_MICROS)?;
            self.leaders_look()?;
        }
        if self.unjoined(away).is_some() {
            self.wait_for_probations()?;
        }
        let last = self.unjoined(away);
        self.disconnect_all(|owner| owner == Owner::Reader(at));
        match last {
            None => Ok(()),
            Some(why) => Err(liveness::stuck(format!("without replicas {away:?} the others do not go on: {why}"))),
        }
    }
}
