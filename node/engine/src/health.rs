//! Health of this process's replicas: which ones a starting leader skips, why a shard cannot be led, and the status
//! shown to the operator.

use flexlog_protocol::api::{PositionStatus, ShardStatus};
use flexlog_protocol::media::{LogStore, Room};
use flexlog_protocol::{ReplicaId, ShardId};
use flexlog_sequencer::ShardLeader;

use crate::Engine;
use crate::members::Member;
use crate::position::PositionCores;

impl<S: LogStore> Engine<S> {
    /// Tells a starting shard leader not to wait for this replica.
    pub(crate) fn do_without(&mut self, replica: ReplicaId) {
        let Some(cores) = &mut self.cores else { return };
        let Some(shard) = cores.shard_of(replica) else { return };
        if let Some(leader) = cores.leader_mut(shard) {
            leader.do_without(self.now, replica, &mut self.leader_out);
            self.route_leader(shard);
        }
    }

    /// Tells starting shard leaders not to wait for replicas whose stores failed or did not open.
    pub(crate) fn skip_failed_replicas(&mut self) {
        let failed = self.members.iter().filter(|member| member.failed.is_some()).map(|member| member.id);
        let unavailable: Vec<ReplicaId> = self.unopened.iter().map(|status| status.replica).chain(failed).collect();
        unavailable.into_iter().for_each(|replica| self.do_without(replica));
    }

    /// Whether the member is in its shard's view. A process without the leader does not know the view, and assumes so.
    pub(crate) fn is_in_view(&self, member: &Member<S>) -> bool {
        let view = self.cores.as_ref().and_then(|cores| cores.view(member.replica.shard()));
        view.is_none_or(|view| view.members.contains(&member.id))
    }

    /// A member of the view that cannot stage appends now, for lack of space or because too many wait for numbers.
    #[must_use]
    pub fn congested_member(&self) -> Option<ReplicaId> {
        let mut members = self.members.iter().filter(|member| !member.replica.is_outside() && self.is_in_view(member));
        members.find(|member| member.room() != Room::Enough || member.replica.is_at_staged_limit()).map(Member::id)
    }

    /// The reason why the shard is permanently unable to serve, if it is.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let healthy = self.members.iter().filter(|member| member.failed.is_none());
        let min_view = |cores: &PositionCores| cores.config.shards.iter().map(|led| led.min_view as usize).max();
        let is_enough = self.cores.as_ref().and_then(min_view).is_some_and(|min_view| healthy.count() >= min_view);
        self.stopped.clone().or_else(|| self.failed().filter(|_| !is_enough))
    }

    /// The reason why a shard of this process's position cannot be led, if one cannot.
    pub fn stopped(&self) -> Option<&str> {
        self.stopped.as_deref()
    }

    /// Describes the first failed store among the members of the view.
    pub(crate) fn failed(&self) -> Option<String> {
        let failed = |member: &Member<S>| Some(format!("replica {}: {}", member.id, member.failed.as_ref()?));
        self.members.iter().filter(|member| self.is_in_view(member)).find_map(failed)
    }

    /// The status of the position that this process holds or is about to hold. The name is left empty.
    #[must_use]
    pub fn position(&self) -> Option<PositionStatus> {
        self.cores.as_ref().map(PositionCores::status)
    }

    /// The status of each shard that has a member or its leader in this process.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardStatus> {
        let led = self.cores.iter().flat_map(PositionCores::shards);
        let held = self.members.iter().map(|member| member.replica.shard());
        let mut shards: Vec<ShardId> = led.chain(held).collect();
        shards.sort_unstable();
        shards.dedup();
        shards.into_iter().map(|shard| self.shard(shard)).collect()
    }

    fn shard(&self, shard: ShardId) -> ShardStatus {
        let cores = self.cores.as_ref();
        let leader = self.leader(shard).map(ShardLeader::status);
        let members = || self.members.iter().filter(|member| member.replica.shard() == shard);
        let followed = members().next().map(|member| (member.replica.is_led(), member.replica.summary()));
        let state = match (&self.stopped, &leader, &followed) {
            (Some(why), Some(_), _) => format!("stopped: {why}"),
            (None, Some(leader), _) => leader.phase.to_string(),
            (_, None, Some((true, _))) => "following".to_owned(),
            (_, None, _) => "without a leaf".to_owned(),
        };
        let summary = followed.map(|(_, summary)| summary).unwrap_or_default();
        let view = cores.and_then(|cores| cores.view(shard)).map_or(summary.view, |view| view.number);
        let is_of_shard = |index: &usize| self.members[*index].replica.shard() == shard;
        let replicas = (0..self.members.len()).filter(is_of_shard).map(|index| self.replica(index));
        ShardStatus {
            shard,
            epoch: leader.as_ref().map_or(summary.epoch, |leader| leader.epoch),
            view: view.0,
            state,
            last: leader.as_ref().map_or(summary.last, |leader| leader.last),
            commit: leader.as_ref().map_or(summary.commit, |leader| leader.commit),
            sessions: leader.as_ref().map_or(summary.sessions, |leader| leader.sessions as u64),
            tags: summary.tags,
            replicas: replicas.chain(self.unopened.iter().cloned()).collect(),
        }
    }
}
