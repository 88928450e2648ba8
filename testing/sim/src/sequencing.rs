//! A position's process: runs its engine one message at a time, and checks all inputs and outputs. Messages between its
//! shard leaders and its sequencer are delayed in a stream each way.

use std::mem;

use flexlog_engine::{Event, Message, standby};
use flexlog_protocol::peer::{FromParent, NodeMessage, PositionEnvelope, Range, ToParent};
use flexlog_protocol::{Color, Epoch, SeqNum};
use flexlog_sequencer::{Input, Sequencer, ShardLeader, position as tree};

use crate::bug::Bug;
use crate::invariants::i27_idle_colors_cost_nothing::counted;
use crate::invariants::{Checked, i01_one_number_one_record as i01, i09_old_incarnations as i09, liveness};
use crate::net::{Packet, Stream};
use crate::shape::{place_of, shard_id, shard_of};
use crate::store::Engine;
use crate::world::World;

impl World {
    /// Gives a position's engine an input, and handles all resulting messages.
    pub(crate) fn at_position(&mut self, at: usize, tell: impl FnOnce(&mut Engine)) -> Checked {
        if let Some(member) = self.sequencers[at].member {
            return self.at_member(member, tell);
        }
        tell(self.engine_mut(at));
        self.sequencers[at].is_stirred = true;
        loop {
            let engine = self.engine_mut(at);
            let said: Vec<_> = engine.remote_messages().flat_map(|(_, messages)| mem::take(messages)).collect();
            self.chooser.note(said.len() as u64);
            said.into_iter().try_for_each(|message| self.position_says(at, message))?;
            match self.engine_mut(at).next_message() {
                Some(message) => self.step_position(at, message)?,
                None if self.answer_lookups(at) => {}
                None => return self.handle_events(at),
            }
        }
    }

    /// Handles a queued message for a shard leader or the sequencer.
    pub(crate) fn step_position(&mut self, at: usize, message: Message) -> Checked {
        let now = self.now;
        match message {
            Message::Sequencer(tree::Input::Shard { from, message }) => {
                self.leader_asks(at, shard_of(from), message)?
            }
            Message::Leader(shard, Input::Parent(message)) => self.sequencer_answers(at, shard_of(shard), message)?,
            Message::Leader(_, Input::Present(_)) if self.is_bug(Bug::ReachNotTold) => {}
            Message::Leader(shard, Input::Present(_))
                if self.is_bug(Bug::RecalledReplicaNotAnnounced)
                    && self.engine(at).leader(shard).is_some_and(ShardLeader::lacks_members) => {}
            message => counted(|| self.engine_mut(at).step(now, message)),
        }
        Ok(())
    }

    /// Handles the events of a position's engine, once its queue is empty.
    pub(crate) fn handle_events(&mut self, at: usize) -> Checked {
        for event in self.engine_mut(at).take_events() {
            match event {
                Event::ChangeView { by, shard, from, to } => self.wants_view(at, by, shard_of(shard), from, to),
                Event::ClaimAgain if !self.is_bug(Bug::ClaimAgainDropped) => {
                    self.counts.anew += 1;
                    self.drive_standby(at, standby::Input::Again)?;
                }
                Event::Serving if self.config.nodes => self.request_reconciliation(at),
                // The metadata reports the new holder.
                Event::Serving | Event::Deposed | Event::ClaimAgain => {}
            }
        }
        let epoch = self.sequencers[at].incarnation.epoch;
        // This includes a replaced leader, because a server that is still starting would exit.
        match self.engine(at).stopped() {
            Some(why) => Err(liveness::stopped(&format!("a leader of epoch {epoch}"), why)),
            None => self.recall_drained(at),
        }
    }

    /// Answers a position's lookups of colors. Returns whether there were any.
    pub(crate) fn answer_lookups(&mut self, at: usize) -> bool {
        let colors = self.engine_mut(at).take_lookups();
        if colors.is_empty() || self.is_bug(Bug::LookupsDropped) {
            return false;
        }
        let most = if self.is_bug(Bug::LookupOmitsShards) { 1 } else { usize::MAX };
        let place = |color: Color| {
            if let Some(catalog) = &self.catalog {
                return (color, catalog.color(color).map(|record| record.shards).unwrap_or_default());
            }
            let known = self.shape.colors.iter().chain(&self.shape.retired).filter(|(other, _)| *other == color);
            (color, known.flat_map(|(_, shards)| shards).copied().map(shard_id).take(most).collect())
        };
        let placements = colors.into_iter().map(place).collect();
        self.engine_mut(at).place(placements);
        true
    }

    /// Makes the leaders and the sequencer send their batches.
    pub(crate) fn flush(&mut self, at: usize) -> Checked {
        if let Some(member) = self.sequencers[at].member {
            return self.idle(member);
        }
        let now = self.now;
        self.at_position(at, |engine| counted(|| engine.idle(now)))?;
        self.sequencers[at].is_stirred = false;
        Ok(())
    }

    /// Checks that a message for another incarnation changes nothing (I9).
    pub(crate) fn not_meant(&mut self, at: usize, message: NodeMessage) -> Checked {
        let state = |world: &mut Self| {
            let sequencer =
                world.engine(at).sequencer().map(|sequencer| tree::Status { ignored: 0, ..sequencer.status() });
            let leaders = world.statuses(at).map(|status| flexlog_sequencer::Status { ignored: 0, ..status });
            let leaders: Vec<_> = leaders.collect();
            let engine = world.engine_mut(at);
            (sequencer, leaders, engine.queued().len(), engine.remote_messages().count(), engine.take_events())
        };
        let before = state(self);
        let now = self.now;
        let engine = self.engine_mut(at);
        engine.remote(message);
        engine.next_message().into_iter().for_each(|message| counted(|| engine.step(now, message)));
        i09::unchanged("a position", &before, &state(self))
    }

    pub(crate) fn deliver_up(&mut self, at: usize, mut message: PositionEnvelope<ToParent>) -> Checked {
        let me = self.sequencers[at].incarnation;
        // A child reports that it knows a newer parent.
        let is_turned_away = message.message == ToParent::RequestSeal;
        if !is_turned_away && message.to.is_some_and(|meant| meant != me) {
            return self.not_meant(at, NodeMessage::Up { to: me.position, message });
        }
        self.hide_later_epochs(me.epoch, &mut message.message);
        if let ToParent::Sealed { missing, .. } = &mut message.message
            && self.is_bug(Bug::MissingShardNotNamed)
        {
            missing.clear();
        }
        self.at_sequencer(at, |engine| engine.remote(NodeMessage::Up { to: me.position, message }))
    }

    pub(crate) fn deliver_down(&mut self, at: usize, mut message: PositionEnvelope<FromParent>) -> Checked {
        self.change_ends(self.sequencers[at].place, &mut message.message);
        let process = &self.sequencers[at];
        let parent = self.engine(at).sequencer().map(Sequencer::status).and_then(|status| status.parent);
        // A parent reports that it knows a newer child.
        let is_turned_away = message.message == FromParent::Stable(Vec::new());
        let is_seal = matches!(message.message, FromParent::Seal { .. }) || is_turned_away;
        let meant = message.to == Some(process.incarnation) && parent == Some(message.from.epoch);
        let to = process.incarnation.position;
        if !is_seal && !meant {
            if self.is_bug(Bug::OldParentsGrants) && matches!(message.message, FromParent::Grant { .. }) {
                self.sequencers[at].old_grants.push(message.message.clone());
            }
            return self.not_meant(at, NodeMessage::Down { to, message });
        }
        for old in if meant { self.sequencers[at].old_grants.clone() } else { Vec::new() } {
            let message = PositionEnvelope { message: old, ..message.clone() };
            self.at_sequencer(at, |engine| engine.remote(NodeMessage::Down { to, message }))?;
        }
        self.at_sequencer(at, |engine| engine.remote(NodeMessage::Down { to, message }))
    }

    pub(crate) fn deliver_to_sequencer(&mut self, at: usize, shard: usize, mut message: ToParent) -> Checked {
        self.hide_later_epochs(self.sequencers[at].incarnation.epoch, &mut message);
        let (now, input) = (self.now, tree::Input::Shard { from: shard_id(shard), message });
        self.at_sequencer(at, |engine| counted(|| engine.step(now, Message::Sequencer(input))))
    }

    pub(crate) fn deliver_from_sequencer(&mut self, at: usize, shard: usize, mut message: FromParent) -> Checked {
        if let FromParent::Grant { ends: Some(end), .. } = &mut message
            && self.is_bug(Bug::WrongEpochEnd)
        {
            *end = SeqNum::new(end.epoch(), end.counter().saturating_sub(1));
        }
        let now = self.now;
        self.at_position(at, |engine| {
            counted(|| engine.step(now, Message::Leader(shard_id(shard), Input::Parent(message))))
        })
    }

    /// Gives a sequencer an input, and flushes it at once or later.
    fn at_sequencer(&mut self, at: usize, tell: impl FnOnce(&mut Engine)) -> Checked {
        self.at_position(at, tell)?;
        if self.chooser.one_in(2) { self.flush(at) } else { Ok(()) }
    }

    /// A planted bug: hides epochs above its own from a sequencer.
    fn hide_later_epochs(&self, epoch: Epoch, message: &mut ToParent) {
        if let ToParent::Sealed { colors, .. } = message
            && self.is_bug(Bug::BelievesOlderMetadata)
        {
            colors.retain(|end| end.latest() < epoch);
        }
    }

    /// A planted bug: gives children different ends of a wide color's epoch.
    fn change_ends(&self, at: usize, message: &mut FromParent) {
        if let FromParent::Grant { color, ends: Some(end), .. } = message
            && color.is_wide()
            && at.is_multiple_of(2)
            && self.is_bug(Bug::EpochEndsDiffer)
        {
            *end = SeqNum::new(end.epoch(), end.counter() + 1);
        }
    }

    /// Checks a message for another process, and sends it.
    pub(crate) fn position_says(&mut self, at: usize, message: NodeMessage) -> Checked {
        match message {
            NodeMessage::ToMember { shard, to, message } => return self.leader_says(at, shard_of(shard), to, message),
            NodeMessage::Down { ref message, .. } => self.owner_says(self.sequencers[at].place, &message.message)?,
            _ => {}
        }
        self.send(self.endpoint_of(at), message)
    }

    fn sequencer_answers(&mut self, at: usize, shard: usize, mut message: FromParent) -> Checked {
        self.owner_says(self.sequencers[at].place, &message)?;
        if let FromParent::Grant { color, first, count, .. } = message {
            let range = Range { first, count };
            i01::is_given(&mut self.history, color, range)?;
            if self.is_bug(Bug::SettledWhenGranted) && color.is_wide() {
                let settled = ToParent::Settle(vec![(color, range.end())]);
                self.push(Stream::ToSequencer { at, shard }, Packet::ToSequencer(settled));
            }
        }
        self.change_ends(shard, &mut message);
        self.push(Stream::FromSequencer { at, shard }, Packet::FromSequencer(message));
        Ok(())
    }

    fn owner_says(&mut self, place: usize, message: &FromParent) -> Checked {
        match message {
            FromParent::Grant { color, first, count, .. } if place_of(color.owner()) == place => {
                i01::grants(&mut self.history, *color, Range { first: *first, count: *count })
            }
            _ => Ok(()),
        }
    }
}
