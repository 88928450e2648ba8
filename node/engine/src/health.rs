//! Health of this process's replicas: why a shard cannot serve, and the status shown to the operator.

use flexlog_protocol::api::ShardStatus;
use flexlog_protocol::media::{LogStore, Room};
use flexlog_protocol::{Color, ReplicaId, SeqNum, ShardId};
use flexlog_sequencer::ShardLeader;

use crate::Engine;
use crate::members::Member;
use crate::position::PositionCores;

impl<S: LogStore> Engine<S> {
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
        self.stopped().map(str::to_owned).or_else(|| self.failed().filter(|_| !is_enough))
    }

    /// Whether so many stores have failed that the shard's view would fall below `min_view`.
    pub(crate) fn is_stuck(&self) -> bool {
        let failed = self.members.iter().filter(|member| member.failed.is_some());
        let failed: Vec<ReplicaId> = failed.map(|member| member.id).collect();
        let has_enough_members = |cores: &PositionCores| {
            self.members.iter().all(|member| cores.can_do_without(member.replica.shard(), &failed))
        };
        !failed.is_empty() && !self.cores.as_ref().is_some_and(has_enough_members)
    }

    /// The end of a color's settled records, if a failed store blocks the shard. The owner's tail would include the
    /// append whose sync has failed, and readers would wait for it forever. Valid only if all members are local.
    #[must_use]
    pub fn tail_while_blocked(&self, color: Color) -> Option<SeqNum> {
        let is_in_view = |id| self.replicas().all(|it| it.view().is_some_and(|view| view.members.contains(&id)));
        let is_blocked = self.members.iter().any(|member| member.failed.is_some() && is_in_view(member.id));
        let current = self.replicas().filter(|it| it.is_led() && it.knows(color));
        (is_blocked && !color.is_wide()).then(|| current.map(|it| it.stable(color)).max())?
    }

    /// Describes the first failed store among the members of the view.
    pub(crate) fn failed(&self) -> Option<String> {
        let failed = |member: &Member<S>| Some(format!("replica {}: {}", member.id, member.failed.as_ref()?));
        self.members.iter().filter(|member| self.is_in_view(member)).find_map(failed)
    }

    /// Warnings about the locations of the members' stores, for the operator.
    pub fn location_warnings(&self) -> impl Iterator<Item = String> {
        self.members.iter().flat_map(|member| member.warnings.iter().cloned())
    }

    /// Warnings about the archives of the members' stores, for the operator.
    pub fn archive_warnings(&self) -> impl Iterator<Item = String> {
        self.members.iter().filter_map(|member| {
            Some(format!("the archive of replica {}: {}", member.id, member.store.usage().archive_warning?))
        })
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
        let state = match (self.stopped(), &leader, &followed) {
            (Some(why), Some(_), _) => format!("stopped: {why}"),
            (None, Some(leader), _) => leader.phase.to_string(),
            (_, None, Some((true, _))) => "following".to_owned(),
            (_, None, _) => "without a leaf".to_owned(),
        };
        let summary = followed.map(|(_, summary)| summary).unwrap_or_default();
        let view = cores.and_then(|cores| cores.view(shard)).map_or(summary.view, |view| view.number);
        let replicas = members().map(|member| member.status(self.now, member.shortage(&self.members)));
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
