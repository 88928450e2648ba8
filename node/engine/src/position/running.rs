//! Passes inputs to a position's cores, and routes their outputs.

use flexlog_protocol::ages::ClockReading;
use flexlog_protocol::limits::REPLICA_TIMEOUT_MICROS;
use flexlog_protocol::peer::NodeMessage;
use flexlog_protocol::{Color, Incarnation, ReplicaId, ShardId, Time};
use flexlog_sequencer::{self as leader, Sequencer, ShardLeader, StopReason, ViewOutcome, position as tree};

use super::{Claimed, PositionCores};
use crate::router::Router;
use crate::{Event, Message};

/// A member that is consistently slower than the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slow {
    /// The slow member.
    pub replica: ReplicaId,
    /// Its longest recent time to respond, in microseconds.
    pub micros: u64,
    /// The same for the next slowest member.
    pub others_micros: u64,
}

impl PositionCores {
    /// Replaces all cores with those of a new incarnation, whose leaders do not wait for the `unavailable` replicas.
    pub(crate) fn lead(
        &mut self,
        now: Time,
        me: Incarnation,
        claimed: Claimed,
        unavailable: impl Iterator<Item = ReplicaId>,
        router: &mut Router,
    ) {
        self.depose(router);
        self.build(me, claimed);
        self.route_sequencer(router);
        self.with_each_leader(router, |leader, out| leader.start(now, out));
        for replica in unavailable {
            self.do_without(now, replica, router);
        }
        self.present_all(router);
    }

    /// Drops the cores of the current incarnation, and the messages that are queued for them.
    pub(crate) fn depose(&mut self, router: &mut Router) {
        self.granted += self.held.take().map_or(0, |(_, sequencer)| sequencer.status().granted);
        self.leaders.clear();
        (self.has_served, self.stopped, self.flush_due) = (false, None, None);
        router.queue.retain(|message| matches!(message, Message::Member(..)));
    }

    #[inline]
    pub(crate) fn on_leader_input(&mut self, now: Time, shard: ShardId, input: leader::Input, router: &mut Router) {
        self.with_leader(shard, router, |leader, out| leader.handle(now, input, out));
    }

    #[inline]
    pub(crate) fn on_sequencer_input(&mut self, now: Time, input: tree::Input, router: &mut Router) {
        if self.linger_micros > 0 && self.held.is_some() {
            self.flush_due.get_or_insert(now.after(self.linger_micros));
        }
        self.with_sequencer(router, |sequencer, out| sequencer.handle(input, out));
    }

    /// Sends what the leaders have batched, and what the sequencer has if that is due.
    pub(crate) fn flush(&mut self, now: Time, router: &mut Router) {
        self.with_each_leader(router, ShardLeader::flush);
        if self.linger_micros == 0 || self.flush_due.take_if(|due| *due <= now).is_some() {
            self.with_sequencer(router, Sequencer::flush);
        }
    }

    pub(crate) fn set_clock(&mut self, clock: ClockReading) {
        for (_, leader) in &mut self.leaders {
            leader.set_clock(clock);
        }
    }

    pub(crate) fn set_reached(&mut self, replica: ReplicaId, is_reached: bool, router: &mut Router) {
        if is_reached {
            self.reached.insert(replica);
            self.present(replica, router);
        } else {
            self.reached.remove(&replica);
        }
    }

    /// Announces a replica to its shard's leader, if the replica is connected.
    fn present(&self, replica: ReplicaId, router: &mut Router) {
        if let Some(shard) = self.shard_of(replica)
            && self.reached.contains(&replica)
        {
            router.tell_leader(shard, leader::Input::Present(replica));
        }
    }

    pub(crate) fn present_all(&self, router: &mut Router) {
        for &replica in &self.reached {
            self.present(replica, router);
        }
    }

    pub(crate) fn on_replica_replaced(&self, replica: ReplicaId, router: &mut Router) {
        if let Some(shard) = self.shard_with(replica) {
            router.tell_leader(shard, leader::Input::Lost(replica));
            // The replica may still be connected, and can then rejoin.
            self.present(replica, router);
        }
    }

    pub(crate) fn set_replicas(&mut self, shard: ShardId, replicas: Vec<ReplicaId>, router: &mut Router) {
        if let Some(led) = self.config.shards.iter_mut().find(|led| led.shard == shard) {
            led.replicas.clone_from(&replicas);
        }
        router.tell_leader(shard, leader::Input::Replicas(replicas.clone()));
        for replica in replicas {
            self.present(replica, router);
        }
    }

    pub(crate) fn on_view_decided(&self, by: Incarnation, shard: ShardId, outcome: ViewOutcome, router: &mut Router) {
        if self.incarnation() == Some(by) {
            router.tell_leader(shard, leader::Input::View(outcome));
            // A dropped member may have stayed connected, and then no link announces it again. An abandoned learner
            // still waits out its backoff.
            if outcome == ViewOutcome::Applied {
                self.present_all(router);
            }
        }
    }

    pub(crate) fn suspect(&mut self, now: Time, replica: ReplicaId) {
        for (_, leader) in &mut self.leaders {
            leader.suspect(now, replica);
        }
    }

    /// Members in one process normally wait for each other without a timeout, but must not wait for a failed one.
    pub(crate) fn on_store_failed(&mut self, now: Time, replica: ReplicaId, router: &mut Router) {
        self.drop_after(REPLICA_TIMEOUT_MICROS);
        if !self.has_served {
            self.do_without(now, replica, router);
        }
    }

    /// Tells a starting shard leader not to wait for this replica.
    fn do_without(&mut self, now: Time, replica: ReplicaId, router: &mut Router) {
        if let Some(shard) = self.shard_of(replica) {
            self.with_leader(shard, router, |leader, out| leader.do_without(now, replica, out));
        }
    }

    pub(crate) fn probe_members(&mut self, now: Time, router: &mut Router) {
        self.with_each_leader(router, |leader, out| leader.probe_members(now, out));
    }

    pub(crate) fn slow_member(&self, shard: ShardId, now: Time) -> Option<Slow> {
        let (replica, micros, others_micros) = self.leader(shard)?.slow_replica(now)?;
        self.reached.contains(&replica).then_some(Slow { replica, micros, others_micros })
    }

    pub(crate) fn take_lookups(&mut self) -> Vec<Color> {
        self.held.as_mut().map(|(_, sequencer)| sequencer.take_lookups()).unwrap_or_default()
    }

    pub(crate) fn place(&mut self, placements: Vec<(Color, Vec<ShardId>)>, router: &mut Router) {
        self.with_sequencer(router, |sequencer, out| sequencer.place(placements, out));
    }

    #[inline]
    fn with_sequencer(&mut self, router: &mut Router, act: impl FnOnce(&mut Sequencer, &mut Vec<tree::Output>)) {
        if let Some((_, sequencer)) = &mut self.held {
            act(sequencer, &mut self.sequencer_out);
            self.route_sequencer(router);
        }
    }

    #[inline]
    fn with_leader(
        &mut self,
        shard: ShardId,
        router: &mut Router,
        act: impl FnOnce(&mut ShardLeader, &mut Vec<leader::Output>),
    ) {
        if let Some(at) = self.leaders.iter().position(|(other, _)| *other == shard) {
            act(&mut self.leaders[at].1, &mut self.leader_out);
            self.route_leader(at, router);
        }
    }

    fn with_each_leader(&mut self, router: &mut Router, act: impl Fn(&mut ShardLeader, &mut Vec<leader::Output>)) {
        for at in 0..self.leaders.len() {
            act(&mut self.leaders[at].1, &mut self.leader_out);
            self.route_leader(at, router);
        }
    }

    fn route_sequencer(&mut self, router: &mut Router) {
        for output in self.sequencer_out.drain(..) {
            match output {
                tree::Output::Child { to, message } => router.send(NodeMessage::Down { to, message }),
                tree::Output::Shard { to, message } => router.tell_leader(to, leader::Input::Parent(message)),
                tree::Output::Parent(message) => {
                    if let Some(to) = self.config.parent {
                        router.send(NodeMessage::Up { to, message });
                    }
                }
                tree::Output::Serving => {}
                tree::Output::EpochFull => router.events.push(Event::ClaimAgain),
            }
        }
        self.check_serving(router);
    }

    /// Routes the outputs of the leader at this index.
    fn route_leader(&mut self, at: usize, router: &mut Router) {
        use leader::Output;
        let held = self.incarnation();
        let (shard, ref mut leader) = self.leaders[at];
        for output in self.leader_out.drain(..) {
            match output {
                Output::Member { to, message } => router.send_to_member(shard, to, message),
                Output::Parent(message) => router.tell_sequencer(tree::Input::Shard { from: shard, message }),
                Output::Serving => {}
                Output::ChangeView { from, to } => {
                    router.events.extend(held.map(|by| Event::ChangeView { by, shard, from, to }));
                }
                Output::ClaimAgain => router.events.push(Event::ClaimAgain),
                Output::Stopped(StopReason::Deposed) => router.events.push(Event::Deposed),
                Output::Stopped(reason) => self.stopped = Some(format!("shard {shard}: {}", with_advice(reason))),
            }
        }
        for why in leader.take_unfit() {
            tracing::warn!(%shard, "{why}. The shard continues without this replica until it has caught up");
        }
        // The position keeps numbering while this shard cannot be sealed.
        if leader.cannot_recover() {
            self.with_sequencer(router, |sequencer, out| sequencer.skip_shard(shard, out));
        }
        self.check_serving(router);
    }

    fn check_serving(&mut self, router: &mut Router) {
        if !self.has_served && self.serves() {
            self.has_served = true;
            router.events.push(Event::Serving);
        }
    }
}

/// Describes why a shard cannot be led, and how to recover.
fn with_advice(reason: StopReason) -> String {
    match reason {
        // The leader drops a member with such a log if another member has all committed entries, so here none has.
        StopReason::Lost { .. } | StopReason::Gap { .. } | StopReason::Diverged { .. } => format!(
            "{reason}, and no other member has all that is committed. Restore a copy of the folder of a replica that \
             has every committed entry, restart that replica, then restart this process"
        ),
        _ => reason.to_string(),
    }
}
