//! Delivers and checks the inputs and outputs of shard leaders.

use std::sync::Arc;

use flexlog_protocol::peer::{LeaderEnvelope, NodeMessage, ToLeader, ToMember, ToParent};
use flexlog_protocol::{Body, Entry, Epoch, Incarnation, Lsn, ReplicaId, View};
use flexlog_sequencer::{LeaderPhase, ShardLeader, ViewOutcome};

use crate::bug::Bug;
use crate::invariants::{
    Checked, i01_one_number_one_record as i01, i02_on_every_member as i02, i06_alike_below_stable as i06,
    i21_forgotten_stays_gone as i21,
};
use crate::ledger::{assigned, runs};
use crate::machine::{member_of, replica_id};
use crate::net::{Packet, Stream};
use crate::shape::shard_id;
use crate::world::World;

impl World {
    pub(crate) fn deliver_to_leader(
        &mut self,
        sequencer: usize,
        at: usize,
        mut of: LeaderEnvelope<ToLeader>,
    ) -> Checked {
        let (from, shard, leader) = (replica_id(at), self.history.home(at), of.leader.epoch);
        let sent = |from, message| NodeMessage::ToLeader { shard: shard_id(shard), from, message };
        if of.leader != self.sequencers[sequencer].incarnation {
            return self.not_meant(sequencer, sent(from, of));
        }
        if self.is_bug(Bug::NeededLogsLeftOut)
            && self.is_short()
            && self.history.ledgers[at].short.is_none()
            && matches!(of.message, ToLeader::Sealed(_))
        {
            return Ok(());
        }
        self.unchain(shard, &mut of.message);
        let is_second = self.shape.shards[shard].replicas.get(1) == Some(&at);
        if is_second && self.is_bug(Bug::ForgedReport) && matches!(of.message, ToLeader::Persisted(_)) {
            self.at_position(sequencer, |engine| engine.remote(sent(replica_id(at + 1), of.clone())))?;
        }
        for from in self.forged(sequencer, shard, from, &of.message) {
            self.at_position(sequencer, |engine| engine.remote(sent(from, of.clone())))?;
        }
        if self.is_bug(Bug::ReportsCutShort)
            && let ToLeader::Sealed(report) = &mut of.message
            && report.entries.pop().is_some()
        {
            let before = Lsn(report.last.1.0 - 1);
            report.last = (self.history.ledgers[at].epoch_at(before.0), before);
        }
        if let ToLeader::Sealed(report) = &mut of.message
            && self.is_bug(Bug::BelievesOlderMetadata)
        {
            report.last.0 = report.last.0.min(Epoch(leader.0 - 1));
        }
        self.at_position(sequencer, |engine| engine.remote(sent(from, of)))
    }

    /// For planted bugs: the other members in whose names a message is also delivered.
    fn forged(&self, at: usize, shard: usize, from: ReplicaId, message: &ToLeader) -> Vec<ReplicaId> {
        let Some(status) = self.leader_at(at, shard).map(ShardLeader::status) else { return Vec::new() };
        let members = match message {
            ToLeader::Persisted(_) if self.is_bug(Bug::AskedAfterOne) => self.in_force(at, shard),
            ToLeader::Confirmed { .. } if self.is_bug(Bug::ConfirmedByOne) => self.in_force(at, shard),
            ToLeader::Acked(_) if self.is_bug(Bug::CommittedByOne) => self.in_force(at, shard),
            ToLeader::Acked(_) if self.is_bug(Bug::NumbersBeforeNewView) && status.phase == LeaderPhase::Recovering => {
                self.in_force(at, shard)
            }
            ToLeader::Acked(_) if self.is_bug(Bug::JoinsEarly) => {
                return status.learner.into_iter().filter(|learner| *learner != from).collect();
            }
            _ => Vec::new(),
        };
        members.into_iter().map(replica_id).filter(|member| *member != from).collect()
    }

    /// Checks a leader's message to a member, and sends it.
    pub(crate) fn leader_says(
        &mut self,
        at: usize,
        shard: usize,
        to: ReplicaId,
        mut message: LeaderEnvelope<ToMember>,
    ) -> Checked {
        self.close_at_once(&mut message.message);
        self.check_leader_message(at, shard, &message.message)?;
        let is_for_last = member_of(to) + 1 == self.machines.len();
        let has_entries = matches!(message.message, ToMember::Entries { .. });
        if self.is_bug(Bug::LosesStream) && is_for_last && has_entries && self.chooser.one_in(20) {
            return Ok(());
        }
        self.send(self.endpoint_of(at), NodeMessage::ToMember { shard: shard_id(shard), to, message })
    }

    /// Checks a leader's message to a member against the history.
    pub(crate) fn check_leader_message(&mut self, at: usize, shard: usize, message: &ToMember) -> Checked {
        match message {
            ToMember::Entries { entries, commit } => {
                self.leader_writes(at, shard, entries)?;
                i02::commits(&self.history, shard, *commit)?;
            }
            ToMember::Stable { upto: colors, .. } => {
                colors.iter().for_each(|(color, upto)| i06::told_stable(&mut self.history, *color, *upto));
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks a leader's message to its sequencer, and sends it.
    pub(crate) fn leader_asks(&mut self, at: usize, shard: usize, message: ToParent) -> Checked {
        if let ToParent::Tails { colors, .. } = &message {
            let epoch = self.sequencers[at].incarnation.epoch;
            colors.iter().try_for_each(|color| i21::tail_asked(&self.history, shard, epoch, *color))?;
        }
        let (members, anchor) = (self.in_force(at, shard), self.anchor(at, shard));
        if let ToParent::Order { color, count, .. } = &message
            && !self.is_deposed(at, shard)
            && let Some(led) = self.sequencers[at].led_mut(shard)
        {
            let since = led.since(&members);
            let outstanding = led.outstanding.entry(*color).or_default();
            *outstanding += u64::from(*count);
            let (log, numbers) = ((shard_id(shard), *color), (*count, *outstanding));
            i02::asks(&self.history, (&members, &since, anchor), log, numbers, &led.numbered)?;
        }
        self.push(Stream::ToSequencer { at, shard }, Packet::ToSequencer(message));
        Ok(())
    }

    /// A leader requests a view change.
    pub(crate) fn wants_view(&mut self, at: usize, by: Incarnation, shard: usize, from: View, to: View) {
        // The server may already know that the metadata is unreachable. Scripts control that themselves.
        let only_adds = from.members.iter().all(|member| to.members.contains(member));
        if self.held.is_empty() && only_adds && self.chooser.one_in(16) {
            self.refused_learners += 1;
            return self.push(Stream::FromMetadata { at, shard: Some(shard) }, Packet::View(by, ViewOutcome::Away));
        }
        if let Some(led) = self.sequencers[at].led_mut(shard) {
            led.doubt = Some(to.clone());
        }
        self.push(Stream::ToMetadata { at, shard: Some(shard) }, Packet::ChangeView(by, from, to));
    }

    /// Executes a view change in the metadata. The requesting process repeats it until it has an answer.
    pub(crate) fn change_view(&mut self, at: usize, shard: usize, by: Incarnation, from: View, to: View) -> Checked {
        let (stream, packet) =
            (Stream::ToMetadata { at, shard: Some(shard) }, Packet::ChangeView(by, from.clone(), to.clone()));
        let asks = self.sequencers[at].incarnation.uuid == by.uuid;
        if asks && self.chooser.one_in(8) {
            self.push(stream, packet);
            return Ok(());
        }
        let before = self.metadata.views[shard].number;
        let always = self.is_bug(Bug::ViewWithoutCondition);
        let outcome = if self.config.nodes {
            self.change_view_in_records(by, shard, &from, &to)?
        } else {
            Some(self.metadata.change_view(by, shard, &from, &to, always))
        };
        // The process repeats a change that failed, until its next claim makes the change outdated.
        let Some(outcome) = outcome else {
            if asks {
                self.push(stream, packet);
            }
            return Ok(());
        };
        if self.metadata.views[shard].number != before {
            self.counts.views += 1;
            self.counts.added += u64::from(to.members.len() > from.members.len());
            self.history.set_view(shard, to.members.iter().map(|id| member_of(*id)).collect())?;
            if self.config.nodes {
                self.mirror_records()?;
            }
        }
        if asks && self.chooser.one_in(4) {
            self.push(stream, packet);
        } else if asks {
            self.push(Stream::FromMetadata { at, shard: Some(shard) }, Packet::View(by, outcome));
        }
        Ok(())
    }

    pub(crate) fn view_decided(&mut self, at: usize, shard: usize, by: Incarnation, outcome: ViewOutcome) -> Checked {
        let leader = self.leader_at(at, shard).filter(|_| self.sequencers[at].incarnation == by);
        let before = leader.map(|leader| leader.view().clone());
        if let (Some(before), Some(led)) = (before, self.sequencers[at].led_mut(shard))
            && let Some(to) = led.doubt.take()
            && outcome == ViewOutcome::Applied
        {
            led.joined.extend(to.members.iter().filter(|id| !before.members.contains(id)).map(|id| member_of(*id)));
        }
        self.at_position(at, |engine| engine.view_decided(by, shard_id(shard), outcome))
    }

    /// Whether a replica has sealed to a newer leader, so that this one can commit nothing.
    fn is_deposed(&self, at: usize, shard: usize) -> bool {
        let epoch = self.sequencers[at].incarnation.epoch;
        self.history.ledgers_of(shard).any(|ledger| ledger.fence.is_some_and(|fence| fence.epoch > epoch))
    }

    /// Checks the entries that a leader has written itself and sends for the first time.
    fn leader_writes(&mut self, at: usize, shard: usize, entries: &[Arc<Entry>]) -> Checked {
        let deposed = self.is_deposed(at, shard);
        let epoch = self.sequencers[at].incarnation.epoch;
        let (members, anchor) = (self.in_force(at, shard), self.anchor(at, shard));
        let Some(led) = self.sequencers[at].led_mut(shard) else { return Ok(()) };
        // Members that joined later fetch the records of earlier requests themselves.
        let since = led.since(&members);
        for entry in entries {
            if entry.epoch != epoch || entry.lsn <= led.seen {
                continue;
            }
            led.seen = entry.lsn;
            for (token, first) in assigned(entry) {
                if !deposed {
                    i01::has_no_number(&self.history, &members, token, first)?;
                }
                i02::numbers(&self.history, &since, anchor, token)?;
                led.numbered.insert(token);
            }
            let hole = match entry.body {
                Body::Hole { color, first, count } if !self.history.is_removable(color, first) => Some((color, count)),
                _ => None,
            };
            for (color, count) in runs(entry).iter().map(|run| (run.color, run.count())).chain(hole) {
                let outstanding = led.outstanding.entry(color).or_default();
                *outstanding = outstanding.saturating_sub(u64::from(count));
            }
        }
        Ok(())
    }
}
