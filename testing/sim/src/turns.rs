//! Replicas that are lost one after another, for good as far as the others know: the view without the first, then a new
//! leader without one of those that are left. Where the view may not be smaller, the leader has the first take the
//! second's place before it recovers. Nothing that was acknowledged is lost, and the shard goes on by itself.

use flexlog_protocol::internal::{NodeMessage, ToLeader};

use crate::finale::{JOIN_MICROS, JOIN_ROUNDS};
use crate::invariants::{Checked, liveness};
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
        let away: Vec<usize> = turns.iter().map(|(_, first, _)| *first).collect();
        away.iter().try_for_each(|first| self.loses_in_turn(*first))?;
        self.go_on_without(&away)?;
        let all = self.chooser.one_in(2);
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
        away.iter().for_each(|at| self.machines[*at].down_until = 0);
        self.counts.lost_in_turns += turns.len() as u64;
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
        let mut last = None;
        for round in 0..JOIN_ROUNDS {
            last = self.unjoined(away);
            if last.is_none() {
                break;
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
        self.disconnect_all(|owner| owner == Owner::Reader(at));
        match last {
            None => Ok(()),
            Some(why) => Err(liveness::stuck(format!("without replicas {away:?} the others do not go on: {why}"))),
        }
    }
}
