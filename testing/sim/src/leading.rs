//! What leaders are told and what they say, with a look at everything on its way.

use std::sync::Arc;

use flexlog_protocol::peer::{LeaderEnvelope, NodeMessage, ToLeader, ToMember, ToParent};
use flexlog_protocol::{Body, Entry, Epoch, Incarnation, Lsn, ReplicaId, View};
use flexlog_sequencer::{LeaderPhase, ShardLeader, ViewOutcome};

use crate::bug::Bug;
use crate::invariants::{
    Checked, i01_one_number_one_record as i01, i02_on_every_member as i02, i06_alike_below_stable as i06,
};
use crate::ledger::{assigned, runs};
use crate::machine::{member_of, replica_id};
use crate::net::{Node, Packet, Stream};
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
        let replicas = self.shape.shards[shard].replicas.clone();
        if at == replicas.start + 1 && self.is_bug(Bug::ForgedReport) && matches!(of.message, ToLeader::Persisted(_)) {
            self.at_position(sequencer, |engine| engine.remote(sent(replica_id(replicas.start + 2), of.clone())))?;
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

    /// Planted faults: as whose messages a leader hears what a member says, besides.
    fn forged(&self, at: usize, shard: usize, from: ReplicaId, message: &ToLeader) -> Vec<ReplicaId> {
        let process = &self.sequencers[at];
        let Some(status) = process.leader(shard).map(ShardLeader::status) else { return Vec::new() };
        let members = match message {
            ToLeader::Persisted(_) if self.is_bug(Bug::AskedAfterOne) => process.in_force(shard),
            ToLeader::Confirmed { .. } if self.is_bug(Bug::ConfirmedByOne) => process.in_force(shard),
            ToLeader::Acked(_) if self.is_bug(Bug::CommittedByOne) => process.in_force(shard),
            ToLeader::Acked(_) if self.is_bug(Bug::NumbersBeforeNewView) && status.phase == LeaderPhase::Recovering => {
                process.in_force(shard)
            }
            ToLeader::Acked(_) if self.is_bug(Bug::JoinsEarly) => {
                return status.learner.into_iter().filter(|learner| *learner != from).collect();
            }
            _ => Vec::new(),
        };
        members.into_iter().map(replica_id).filter(|member| *member != from).collect()
    }

    /// A leader says something to a member.
    pub(crate) fn leader_says(
        &mut self,
        at: usize,
        shard: usize,
        to: ReplicaId,
        mut message: LeaderEnvelope<ToMember>,
    ) -> Checked {
        self.close_at_once(&mut message.message);
        let member = member_of(to);
        match &message.message {
            ToMember::Entries { entries, commit } => {
                self.leader_writes(at, shard, entries)?;
                i02::commits(&self.history, shard, *commit)?;
                if self.is_bug(Bug::LosesStream) && member + 1 == self.machines.len() && self.chooser.one_in(20) {
                    return Ok(());
                }
            }
            ToMember::Stable { upto: colors, .. } => {
                colors.iter().for_each(|(color, upto)| i06::told_stable(&mut self.history, *color, *upto));
            }
            _ => {}
        }
        self.send(Node::Position(at), NodeMessage::ToMember { shard: shard_id(shard), to, message })
    }

    /// A leader says something to its sequencer.
    pub(crate) fn leader_asks(&mut self, at: usize, shard: usize, message: ToParent) -> Checked {
        let members = self.sequencers[at].in_force(shard);
        if let ToParent::Order { color, count, .. } = &message
            && !self.is_deposed(at, shard)
            && let Some(led) = self.sequencers[at].led_mut(shard)
        {
            let since = led.since(&members);
            let outstanding = led.outstanding.entry(*color).or_default();
            *outstanding += u64::from(*count);
            let (log, numbers) = ((shard_id(shard), *color), (*count, *outstanding));
            i02::asks(&self.history, (&members, &since), log, numbers, &led.numbered)?;
        }
        self.push(Stream::ToSequencer { at, shard }, Packet::ToSequencer(message));
        Ok(())
    }

    /// A leader wants another view.
    pub(crate) fn wants_view(&mut self, at: usize, by: Incarnation, shard: usize, from: View, to: View) {
        // Metadata is known to be away before it is asked. Scripts say themselves what it does.
        let only_adds = from.members.iter().all(|member| to.members.contains(member));
        if self.held.is_empty() && only_adds && self.chooser.one_in(16) {
            return self.push(Stream::FromMetadata { at, shard: Some(shard) }, Packet::View(by, ViewOutcome::Away));
        }
        if let Some(led) = self.sequencers[at].led_mut(shard) {
            led.doubt = Some(to.clone());
        }
        self.push(Stream::ToMetadata { at, shard: Some(shard) }, Packet::ChangeView(by, from, to));
    }

    /// Metadata is asked to change the view. The process that asks does so again until it has an answer.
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
        let outcome = self.metadata.change_view(by, shard, &from, &to, always);
        if self.metadata.views[shard].number != before {
            self.counts.views += 1;
            self.counts.added += u64::from(to.members.len() > from.members.len());
            self.history.set_view(shard, to.members.iter().map(|id| member_of(*id)).collect())?;
        }
        if asks && self.chooser.one_in(4) {
            self.push(stream, packet);
        } else if asks {
            self.push(Stream::FromMetadata { at, shard: Some(shard) }, Packet::View(by, outcome));
        }
        Ok(())
    }

    pub(crate) fn view_decided(&mut self, at: usize, shard: usize, by: Incarnation, outcome: ViewOutcome) -> Checked {
        let process = &mut self.sequencers[at];
        let before = process.leader(shard).filter(|_| process.incarnation == by).map(|leader| leader.view().clone());
        if let (Some(before), Some(led)) = (before, process.led_mut(shard))
            && let Some(to) = led.doubt.take()
            && outcome == ViewOutcome::Applied
        {
            led.joined.extend(to.members.iter().filter(|id| !before.members.contains(id)).map(|id| member_of(*id)));
        }
        self.at_position(at, |engine| engine.view_decided(by, shard_id(shard), outcome))
    }

    /// Whether some member refuses what this leader says: then it gets nothing committed, whatever it does.
    fn is_deposed(&self, at: usize, shard: usize) -> bool {
        let epoch = self.sequencers[at].incarnation.epoch;
        let ledgers = &self.history.ledgers[self.shape.shards[shard].replicas.clone()];
        ledgers.iter().any(|ledger| ledger.fence.is_some_and(|fence| fence.epoch > epoch))
    }

    /// A leader sends entries: looks at those that it wrote itself and sends for the first time.
    fn leader_writes(&mut self, at: usize, shard: usize, entries: &[Arc<Entry>]) -> Checked {
        let deposed = self.is_deposed(at, shard);
        let epoch = self.sequencers[at].incarnation.epoch;
        let members = self.sequencers[at].in_force(shard);
        let Some(led) = self.sequencers[at].led_mut(shard) else { return Ok(()) };
        // Who came later gets the records of what was asked for before by itself.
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
                i02::numbers(&self.history, &since, token)?;
                led.numbered.insert(token);
            }
            let hole = if let Body::Hole { color, count, .. } = entry.body { Some((color, count)) } else { None };
            for (color, count) in runs(entry).iter().map(|run| (run.color, run.count())).chain(hole) {
                let outstanding = led.outstanding.entry(color).or_default();
                *outstanding = outstanding.saturating_sub(u64::from(count));
            }
        }
        Ok(())
    }
}
