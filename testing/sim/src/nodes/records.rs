//! The metadata of a run of nodes: creates the product's records, and mirrors each change into the world.

use std::rc::Rc;

use flexlog_protocol::{Epoch, Incarnation, Position, View};
use flexlog_sequencer::ViewOutcome;
use flexlog_tree_config::StoreState;
use flexlog_tree_config::nodes::{self, Settings};
use flexlog_tree_config::operations::{self, Tree, ViewChange};
use flexlog_tree_config::record::ClusterRecord;
use uuid::Uuid;

use super::{Node, Server, State, site};
use crate::catalog::done;
use crate::history::ShardTruth;
use crate::invariants::{Checked, i22_last_copy_is_kept as i22, liveness};
use crate::machine::{CLUSTER, Machine, member_of};
use crate::net::Endpoint;
use crate::positions::Sequencer;
use crate::shape::{Shard, place_of, position_of, shard_id, shard_of};
use crate::world::World;

/// The zones of a run's nodes. The nested ones have one or several tops, mixed depths, and zones that are prefixes.
const ZONES: [&[&str]; 9] = [
    &[],
    &[],
    &[],
    &["z0", "z1"],
    &["z0", "z1", "z2"],
    &["z0", "z1", "z2"],
    &["eu/a", "us/a", "eu/b", "ap", "eu/a"],
    &["eu/a/1", "eu/b/1", "eu/a/2", "eu/c"],
    &["eu", "eu/a/1/x", "us/a", "eu/a"],
];

impl World {
    /// Draws the first nodes and the settings, and creates the cluster as `cluster init` does.
    pub(crate) fn found_cluster(&mut self) -> Checked {
        self.nodes.zones = self.chooser.pick(&ZONES);
        let count = self.chooser.pick(if self.nodes.zones.is_empty() { &[1, 3, 3, 4, 5] } else { &[3, 3, 4, 5, 6] });
        let is_scripted = self.config.scenario.is_some();
        let count = if is_scripted { 5 } else { count };
        (0..count).for_each(|_| self.add_node());
        let mut settings = Settings::default();
        settings.replicas = if is_scripted { 3 } else { self.chooser.pick(&[2, 3, 3, 3, 3, 4]) };
        // A shard for each node makes the runs of larger clusters slow.
        settings.shards = self.chooser.pick(&[None, Some(1), Some(2), Some(3)]).or((count > 3).then_some(2));
        settings.replace_after_secs = self.chooser.pick(&[2, 8, 20]);
        let records: Vec<nodes::Node> = self.nodes.all.iter().map(|node| node.record.clone()).collect();
        self.record(|| format!("{settings:?}, {records:?}"));
        done(nodes::create_cluster(&self.nodes.store, CLUSTER, &records[0].name, &records, settings))?;
        self.nodes.voting = vec![0];
        self.update_quorum();
        self.mirror_records()
    }

    /// Starts a node with an empty folder.
    pub(super) fn add_node(&mut self) {
        let index = self.nodes.all.len();
        let mut record = nodes::Node::new(format!("n{index}"), format!("n{index}:7481"));
        record.zone = self.nodes.zones.iter().cycle().nth(index).map(ToString::to_string);
        record.cores = if self.chooser.one_in(8) { 8 } else { 4 };
        self.nodes.all.push(Node {
            record,
            state: State::Running,
            process: self.chooser.uuid(),
            tree: None,
            must_reconcile: false,
            isolated_until: None,
            may_vote: true,
        });
    }

    pub(super) fn cluster_record(&self) -> Checked<ClusterRecord> {
        done(operations::cluster(&self.nodes.store))?.ok_or_else(|| liveness::stuck("the cluster's record is gone"))
    }

    /// Claims a server's position for the process `uuid`, if the holder is that of `from`.
    pub(crate) fn claim_in_records(&mut self, at: usize, from: Option<Epoch>, uuid: Uuid) -> Checked<Option<Epoch>> {
        let position = position_of(self.sequencers[at].place);
        let address = self.nodes.address_of(at);
        let epoch = done(operations::take_over(&self.nodes.store, position, from, uuid, &address))?;
        self.mirror_records()?;
        Ok(epoch)
    }

    /// Changes a view in the records, which also know whether a joining replica is registered, and in the model.
    /// `None` if the store rejects it, because `min_view` has risen since the leader's claim.
    pub(crate) fn change_view_in_records(
        &mut self,
        by: Incarnation,
        shard: usize,
        from: &View,
        to: &View,
    ) -> Checked<Option<ViewOutcome>> {
        let min_view = self.nodes.tree.shard(shard_id(shard)).map_or(0, |record| record.min_view as usize);
        let change = done(operations::change_view(&self.nodes.store, by, shard_id(shard), from, to));
        if change.is_err() && to.members.len() < min_view {
            return Ok(None);
        }
        let expected = match change? {
            ViewChange::Refused => return Ok(Some(ViewOutcome::Refused)),
            ViewChange::Applied => ViewOutcome::Applied,
            ViewChange::Deposed => ViewOutcome::Deposed,
        };
        let outcome = self.metadata.change_view(by, shard, from, to, false);
        assert_eq!(outcome, expected, "the model and the records accept the same view changes");
        Ok(Some(outcome))
    }

    /// Brings the world up to date with the records. It must follow every change, so that no new id is skipped.
    pub(crate) fn mirror_records(&mut self) -> Checked {
        let tree = Rc::new(done(operations::tree(&self.nodes.store))?);
        if tree == self.nodes.tree {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.nodes.tree, Rc::clone(&tree));
        for record in before.replicas.iter().filter(|record| tree.replica(record.replica).is_none()) {
            self.counts.retired_replicas += 1;
            i22::removed(&tree, record, self.shape.shards[shard_of(record.shard)].is_open)?;
        }
        self.mirror_shape(&tree);
        self.mirror_servers(&tree);
        for record in tree.shards_below(Position(0)) {
            self.open_shard(shard_of(record.shard));
        }
        self.check_copies()
    }

    /// Checks that each shard in use has a good copy (I22).
    pub(super) fn check_copies(&self) -> Checked {
        let mut open = self.shape.shards.iter().enumerate().filter(|(_, shard)| shard.is_open);
        open.try_for_each(|(at, shard)| {
            let intact: Vec<usize> = shard.replicas.iter().copied().filter(|it| !self.is_destroyed(*it)).collect();
            i22::has_good_copy(&self.history, at, &intact)
        })
    }

    pub(super) fn is_destroyed(&self, member: usize) -> bool {
        self.machines[member].candidate.is_some_and(|at| self.nodes.servers[at].is_destroyed)
    }

    fn mirror_shape(&mut self, tree: &Tree) {
        for record in &tree.positions {
            if place_of(record.position) == self.shape.places.len() {
                self.shape.add_place(record.parent.map(place_of));
                self.metadata.holders.push(None);
                self.metadata.addresses.push(0);
            }
        }
        for record in &tree.shards {
            let (shard, place) = (shard_of(record.shard), place_of(record.leaf));
            if shard == self.shape.shards.len() {
                self.shape.places[place].shards.push(shard);
                let (replicas, colors) = (Vec::new(), Vec::new());
                self.shape.shards.push(Shard { place, replicas, members: 0..0, min_view: 0, colors, is_open: false });
                let view = record.view.members.iter().copied().map(member_of).collect();
                self.history.shards.push(ShardTruth { view, ..ShardTruth::default() });
                self.metadata.views.push(record.view.clone());
            }
            self.shape.shards[shard].min_view = record.min_view;
        }
        self.shape.shards.iter_mut().for_each(|shard| shard.replicas.clear());
        for record in &tree.replicas {
            let (member, shard) = (member_of(record.replica), shard_of(record.shard));
            if member == self.machines.len() {
                self.machines.push(Machine::new(member, record.shard, self.storage));
                self.history.add_replica(shard);
                self.metadata.stores.push(StoreState::Fresh);
            }
            self.shape.shards[shard].replicas.push(member);
        }
    }

    /// Creates the servers that were never assigned before, and locates the holders.
    fn mirror_servers(&mut self, tree: &Tree) {
        for node in 0..self.nodes.all.len() {
            for assignment in nodes::assignments(tree, &self.nodes.all[node].record.name) {
                let place = place_of(assignment.position);
                if self.nodes.server_at(&assignment.address).is_some_and(|at| self.sequencers[at].place == place) {
                    continue;
                }
                let at = self.sequencers.len();
                let member = assignment.replica.map(|(replica, _)| member_of(replica));
                self.sequencers.push(Sequencer::new(place, member));
                self.net.sites.insert(Endpoint::Position(at), site(node));
                if let Some(member) = member {
                    self.machines[member].candidate = Some(at);
                    self.net.sites.insert(Endpoint::Replica(member), site(node));
                }
                self.nodes.servers.push(Server {
                    node,
                    name: assignment.name,
                    is_assigned: false,
                    is_destroyed: self.nodes.all[node].state == State::Gone,
                    is_lost: false,
                });
            }
        }
        for record in &tree.positions {
            let (position, holder) = (record.position, record.holder.as_ref());
            let address = holder.map_or(&record.address, |holder| &holder.address);
            let Some(at) = self.nodes.server_at(address) else { panic!("no server was ever assigned {address}") };
            self.metadata.addresses[place_of(position)] = at;
            self.metadata.holders[place_of(position)] =
                holder.map(|holder| Incarnation { position, epoch: holder.epoch, uuid: holder.uuid });
        }
    }

    /// Gives a shard that has become active a color of its own, and often one that it shares with another shard.
    fn open_shard(&mut self, shard: usize) {
        if self.shape.shards[shard].is_open {
            return;
        }
        let others: Vec<usize> = (0..self.shape.shards.len()).filter(|at| self.shape.shards[*at].is_open).collect();
        self.shape.shards[shard].is_open = true;
        let known = self.shape.colors.len();
        let owners: Vec<usize> = self.shape.above(self.shape.shards[shard].place).collect();
        self.shape.add_color(self.chooser.pick(&owners), false, known as u64 + 1, vec![shard]);
        if !others.is_empty() && !self.chooser.one_in(3) {
            let other = self.chooser.pick(&others);
            self.shape.add_color(0, true, known as u64 + 2, vec![other.min(shard), other.max(shard)]);
        }
        for new in known..self.shape.colors.len() {
            self.applications_learn(self.shape.colors[new].0);
        }
    }
}
