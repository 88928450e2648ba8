//! The engine's calls that concern its position. They do nothing in a process without one.

use flexlog_protocol::ages::{CLOCK_LEVEL, ClockReading};
use flexlog_protocol::api::PositionStatus;
use flexlog_protocol::peer::Peer;
use flexlog_protocol::{Color, Incarnation, Position, ReplicaId, ShardId, Time};
use flexlog_sequencer::{Sequencer, ShardLeader, ViewOutcome};
use flexlog_tree_config::operations::Tree;

use crate::position::PositionCores;
use crate::router::Router;
use crate::{Claimed, Duty, Engine, PositionConfig, Slow};

impl<S> Engine<S> {
    #[inline]
    pub(crate) fn with_cores(&mut self, act: impl FnOnce(&mut PositionCores, &mut Router)) {
        if let Some(cores) = &mut self.cores {
            act(cores, &mut self.router);
        }
    }

    /// Enables the fast path of the shards that this process leads, and the detection of failures before the timeout.
    /// A process's only member is its shard's anchor. Members are enabled one by one, with
    /// [`with_fast_path`](flexlog_replica::Replica::with_fast_path).
    #[must_use]
    pub fn with_fast_path(self) -> Self {
        let anchors = if let [only] = &self.members[..] { vec![only.id] } else { Vec::new() };
        self.with_anchors(anchors)
    }

    /// Like [`Engine::with_fast_path`], with any replicas as anchors. That is safe, but only a local one is faster.
    #[must_use]
    pub fn with_anchors(mut self, anchors: Vec<ReplicaId>) -> Self {
        self.with_cores(|cores, _| cores.anchors = Some(anchors));
        self
    }

    /// Makes the sequencer batch messages for its parent for up to `micros` microseconds.
    #[must_use]
    pub fn with_linger(mut self, micros: u64) -> Self {
        self.with_cores(|cores, _| cores.linger_micros = micros);
        self
    }

    /// The position's sequencer, while this process holds it.
    #[must_use]
    pub fn sequencer(&self) -> Option<&Sequencer> {
        self.cores.as_ref()?.sequencer()
    }

    /// The leader of a shard, while this process holds its position.
    #[must_use]
    pub fn leader(&self, shard: ShardId) -> Option<&ShardLeader> {
        self.cores.as_ref()?.leader(shard)
    }

    /// The incarnation and configuration of the position, while this process holds it.
    #[must_use]
    pub fn holding(&self) -> Option<(Incarnation, &PositionConfig)> {
        self.cores.as_ref().and_then(|cores| Some((cores.incarnation()?, &cores.config)))
    }

    /// The status of the position that this process holds or is about to hold. The name is left empty.
    #[must_use]
    pub fn position(&self) -> Option<PositionStatus> {
        self.cores.as_ref().map(PositionCores::status)
    }

    /// The reason why a shard of the position cannot be led, if one cannot.
    pub fn stopped(&self) -> Option<&str> {
        self.cores.as_ref()?.stopped()
    }

    /// The holder's next duty. The tree of a cluster's only server is always current.
    #[must_use]
    pub fn duty(&self, tree: &Tree, is_only_server: bool) -> Option<Duty> {
        self.cores.as_ref()?.duty(tree, is_only_server)
    }

    /// The member that delays the appends of a shard led by this process, or is kept out for that.
    #[must_use]
    pub fn slow_member(&self, shard: ShardId, now: Time) -> Option<Slow> {
        self.cores.as_ref()?.slow_member(shard, now)
    }

    /// Sets the child positions. Call [`Engine::lead`] next.
    pub fn set_children(&mut self, children: Vec<Position>) {
        self.with_cores(|cores, _| cores.config.children = children);
    }

    /// Starts holding the position as `incarnation`, replacing any earlier one. `claimed` is the metadata as read after
    /// the claim. Call [`Engine::run`] next.
    pub fn lead(&mut self, now: Time, incarnation: Incarnation, claimed: Claimed) {
        let Some(cores) = &mut self.cores else { return };
        let failed = self.members.iter().filter(|member| member.failed.is_some()).map(|member| member.id);
        let unavailable = self.unopened.iter().map(|status| status.replica).chain(failed);
        self.now = now;
        cores.lead(now, incarnation, claimed, unavailable, &mut self.router);
    }

    /// Stops holding the position, because another process has claimed it. Members and messages in flight are left
    /// alone: receivers reject this incarnation's messages from now on. Call [`Engine::run`] next.
    pub fn depose(&mut self) {
        self.with_cores(PositionCores::depose);
    }

    /// Gives the leaders the time, if the cluster's level allows it.
    pub fn set_clock(&mut self, level: u32, clock: ClockReading) {
        if level >= CLOCK_LEVEL {
            self.with_cores(|cores, _| cores.set_clock(clock));
        }
    }

    /// Reports that a peer is connected. A replica outside its shard's view can then be added to it.
    pub fn reached(&mut self, peer: Peer) {
        if let Peer::Replica(replica) = peer {
            self.with_cores(|cores, router| cores.set_reached(replica, true, router));
        }
    }

    /// Reports that a peer is no longer connected.
    pub fn unreached(&mut self, peer: Peer) {
        if let Peer::Replica(replica) = peer {
            self.with_cores(|cores, router| cores.set_reached(replica, false, router));
        }
    }

    /// Reports that a replica is probably down; see [`ShardLeader::suspect`]. Call [`Engine::run`] next.
    pub fn suspect(&mut self, now: Time, replica: ReplicaId) {
        self.with_cores(|cores, _| cores.suspect(now, replica));
    }

    /// Announces every connected replica to its leader, so that one in backoff is retried soon. Call [`Engine::run`]
    /// next.
    pub fn present_all(&mut self) {
        self.with_cores(|cores, router| cores.present_all(router));
    }

    /// Has the shard leaders look for absent members. Call it about once a second, and [`Engine::run`] next.
    pub fn probe_members(&mut self, now: Time) {
        self.with_cores(|cores, router| cores.probe_members(now, router));
    }

    /// Sets the replicas assigned to one of the position's shards, members or not.
    pub fn set_replicas(&mut self, shard: ShardId, replicas: Vec<ReplicaId>) {
        self.with_cores(|cores, router| cores.set_replicas(shard, replicas, router));
    }

    /// Takes the outcome of an [`Event::ChangeView`](crate::Event::ChangeView). Call [`Engine::run`] next.
    pub fn view_decided(&mut self, by: Incarnation, shard: ShardId, outcome: ViewOutcome) {
        self.with_cores(|cores, router| cores.on_view_decided(by, shard, outcome, router));
    }

    /// Takes the colors whose shards the caller must read from the metadata and pass to [`Engine::place`].
    pub fn take_lookups(&mut self) -> Vec<Color> {
        self.cores.as_mut().map(PositionCores::take_lookups).unwrap_or_default()
    }

    /// Answers lookups; see [`Sequencer::place`]. The shards of a color id never change, so an answer is valid for any
    /// incarnation. Call [`Engine::run`] next.
    pub fn place(&mut self, placements: Vec<(Color, Vec<ShardId>)>) {
        self.with_cores(|cores, router| cores.place(placements, router));
    }
}
