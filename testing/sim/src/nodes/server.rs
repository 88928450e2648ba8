//! What a running server does about changes of the tree and about drains, as `flexlog_server` does around its engine.

use std::rc::Rc;

use flexlog_engine::{Duty, standby};
use flexlog_protocol::ReplicaId;
use flexlog_protocol::peer::Peer;
use flexlog_sequencer::ShardLeader;
use flexlog_tree_config::nodes;
use flexlog_tree_config::operations::{self, Tree};

use crate::catalog::done;
use crate::invariants::Checked;
use crate::net::Endpoint;
use crate::shape::{position_of, shard_id};
use crate::world::World;

fn replicas_of(tree: &Tree, shard: usize) -> Vec<ReplicaId> {
    tree.replicas_of(shard_id(shard)).map(|record| record.replica).collect()
}

impl World {
    /// Whether a standby reaches a witness that reaches the holder.
    pub(crate) fn has_witness(&self, standby: usize, holder: usize) -> bool {
        let [own, other] = [standby, holder].map(|server| self.nodes.address_of(server));
        let position = self.sequencers[standby].incarnation.position;
        let asked = standby::witnesses(&self.nodes.tree, position, [&own, &other]);
        let answers = |from, to| self.answers(Endpoint::Position(from), Endpoint::Position(to));
        let mut servers = asked.iter().filter_map(|address| self.nodes.server_at(address));
        servers.any(|at| self.sequencers[at].is_running() && answers(standby, at) && answers(at, holder))
    }

    /// Whether a server claims its position at once while that is vacant.
    pub(crate) fn is_first_candidate(&self, at: usize) -> bool {
        let record = self.nodes.tree.position(position_of(self.sequencers[at].place));
        record.is_some_and(|record| record.address == self.nodes.address_of(at))
    }

    /// Whether a server should leave a failover to one in the zone of its position.
    pub(crate) fn is_reserve(&self, at: usize) -> bool {
        let record = self.nodes.tree.position(position_of(self.sequencers[at].place));
        record.is_some_and(|record| nodes::is_reserve(&self.nodes.tree, record, &self.nodes.address_of(at)))
    }

    /// Whether a server is the only candidate for its position, and so claims it from any holder.
    pub(crate) fn is_only_candidate(&self, at: usize) -> bool {
        nodes::candidates(&self.nodes.tree, position_of(self.sequencers[at].place)) == [self.nodes.address_of(at)]
    }

    /// The shard of a server's replica.
    fn shard_of_server(&self, at: usize) -> Option<usize> {
        self.sequencers[at].member.map(|member| self.history.home(member))
    }

    /// A server has started the cores of a new incarnation, from the current records.
    pub(crate) fn server_leads(&mut self, at: usize) -> Checked {
        self.request_reconciliation(at);
        self.announce_replicas(at, &Rc::clone(&self.nodes.tree))
    }

    pub(crate) fn request_reconciliation(&mut self, at: usize) {
        self.nodes.all[self.nodes.servers[at].node].must_reconcile = true;
    }

    /// Applies the difference between two trees to a running server, and does its duty as a holder.
    pub(super) fn apply_tree(&mut self, at: usize, before: &Tree, tree: &Tree) -> Checked {
        if let Some(shard) = self.shard_of_server(at)
            && let Some(record) = tree.shard(shard_id(shard))
        {
            if replicas_of(before, shard) != replicas_of(tree, shard) {
                self.announce_replicas(at, tree)?;
            }
            if before.shard(record.shard) != Some(record) {
                self.at_position(at, |engine| engine.view_known(record.shard, &record.view))?;
            }
            let exists = |replica| tree.replica(replica).is_some() || record.view.members.contains(&replica);
            let endpoint = self.endpoint_of(at);
            if let Some(links) = self.links.get_mut(&endpoint) {
                links.retain(|peer| !matches!(peer, Peer::Replica(replica) if !exists(replica)));
            }
        }
        match self.engine(at).duty(tree, false) {
            Some(Duty::Renew(epoch)) => return self.drive_standby(at, standby::Input::Renew(epoch)),
            Some(Duty::NoteServed(me)) => done(operations::note_served(&self.nodes.store, me))?,
            Some(Duty::NoteServedWithout(me, missing)) => {
                done(operations::note_served_without(&self.nodes.store, me, &missing))?;
            }
            None => return Ok(()),
        }
        self.mirror_records()
    }

    /// Tells a server's engine which replicas of its shard are registered and not drained.
    fn announce_replicas(&mut self, at: usize, tree: &Tree) -> Checked {
        let Some(shard) = self.shard_of_server(at) else { return Ok(()) };
        let mut replicas = replicas_of(tree, shard);
        if self.sequencers[at].holds() {
            self.reach_replicas(at, &replicas);
        }
        replicas.retain(|replica| !self.sequencers[at].drained.contains(replica));
        self.at_position(at, |engine| engine.set_replicas(shard_id(shard), replicas))
    }

    /// Makes a leader keep a replica out of its view, or lets the replica join again. Any other server refuses.
    pub(super) fn set_drained(&mut self, at: usize, replica: ReplicaId, is_drained: bool) -> Checked {
        let tree = self.nodes.all[self.nodes.servers[at].node].tree.clone().unwrap_or_default();
        let process = &mut self.sequencers[at];
        let has_changed = if is_drained {
            process.holds() && tree.replica(replica).is_some() && process.drained.insert(replica)
        } else {
            process.drained.remove(&replica)
        };
        if has_changed { self.announce_replicas(at, &tree) } else { Ok(()) }
    }

    /// A link has connected. That ends the drain of the replica at its other end.
    pub(crate) fn replica_connected(&mut self, from: Endpoint, peer: Peer) -> Checked {
        let (Endpoint::Replica(member), Peer::Replica(replica)) = (from, peer) else { return Ok(()) };
        self.machines[member].candidate.map_or(Ok(()), |at| self.set_drained(at, replica, false))
    }

    /// Ends the drains of a leader that cannot continue without those replicas.
    pub(crate) fn recall_drained(&mut self, at: usize) -> Checked {
        let Some(replica) = self.sequencers[at].drained.first().copied() else { return Ok(()) };
        let leader = self.shard_of_server(at).and_then(|shard| self.leader_at(at, shard));
        // The engine runs again after this, which recalls the next one.
        if leader.is_some_and(ShardLeader::lacks_members) { self.set_drained(at, replica, false) } else { Ok(()) }
    }
}
