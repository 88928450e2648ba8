//! The product's own metadata records, in the runs that delete colors, and what servers do about them.
//!
//! Only the operations of `flexlog_tree_config` change the records, each within one event. Views and openings stay in
//! the [model](crate::metadata); claims go to both.

mod memory;

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_engine::{Duty, standby};
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Failure, Request};
use flexlog_protocol::{Color, Epoch};
use flexlog_replica::ConnId;
use flexlog_tree_config::operations::{self, Layout, OperationError};
use flexlog_tree_config::record::{ColorRecord, PositionRecord, ReplicaRecord, ShardRecord, StoreState};
use futures::FutureExt;
use uuid::Uuid;

use crate::bug::Bug;
use crate::invariants::{Checked, i21_forgotten_stays_gone as i21, liveness};
use crate::machine::{CLUSTER, replica_id};
use crate::net::{Endpoint, Packet, Sites, Stream};
use crate::shape::{Shape, position_of, shard_id};
use crate::world::{Owner, World};
pub(crate) use memory::Memory;

/// Runs a metadata operation, which must succeed.
pub(crate) fn done<T>(operation: impl Future<Output = Result<T, OperationError>>) -> Checked<T> {
    let result = operation.now_or_never().ok_or_else(|| liveness::stuck("a metadata operation waits"))?;
    result.map_err(|error| liveness::stuck(format!("a metadata operation fails: {error}")))
}

/// Whether a color is deleted rather than live or moved.
pub(crate) fn is_deleted(record: &ColorRecord) -> bool {
    record.is_tombstone() && record.moved_to().is_none()
}

pub(crate) struct Catalog {
    pub(crate) store: Memory,
    /// The replicas whose watch reports no deletions.
    pub(crate) unaware: Sites,
    /// The deleted colors that those replicas' own copies of the metadata still have.
    stale: BTreeMap<(usize, Color), StaleRecord>,
}

/// The state of a replica when its copy of the metadata missed a deletion.
struct StaleRecord {
    /// It changes with each start, which reads the metadata anew.
    store: StoreState,
    forgettings: u64,
}

impl Catalog {
    pub(crate) fn new(shape: &Shape, unaware: Sites) -> Checked<Self> {
        let single = Layout::single(1, 1);
        let mut layout = Layout { positions: Vec::new(), shards: Vec::new(), replicas: Vec::new() };
        for (at, place) in shape.places.iter().enumerate() {
            let parent = place.parent.map(position_of);
            layout.positions.push(PositionRecord {
                position: position_of(at),
                parent,
                name: format!("p{at}"),
                ..single.positions[0].clone()
            });
        }
        for (at, shard) in shape.shards.iter().enumerate() {
            let members: Vec<_> = shard.members.clone().map(replica_id).collect();
            layout.replicas.extend(members.iter().map(|id| ReplicaRecord {
                replica: *id,
                shard: shard_id(at),
                ..single.replicas[0].clone()
            }));
            let mut record = ShardRecord {
                shard: shard_id(at),
                leaf: position_of(shard.place),
                min_view: shard.min_view,
                ..single.shards[0].clone()
            };
            record.view.members = members;
            layout.shards.push(record);
        }
        let store = Memory::default();
        done(operations::create_cluster(&store, CLUSTER, &layout))?;
        Ok(Self { store, unaware, stale: BTreeMap::new() })
    }

    pub(crate) fn claim(&self, place: usize, from: Option<Epoch>, uuid: Uuid) -> Checked<Option<Epoch>> {
        done(operations::take_over(&self.store, position_of(place), from, uuid, ""))
    }

    pub(crate) fn color(&self, color: Color) -> Option<ColorRecord> {
        done(operations::color(&self.store, color)).ok()?
    }

    fn is_aware(&self, member: usize) -> bool {
        self.unaware & Endpoint::Replica(member).site() == 0
    }
}

impl World {
    /// Whether the metadata still has a shard.
    pub(crate) fn has_shard(&self, shard: usize) -> bool {
        let tree = self.catalog.as_ref().and_then(|catalog| done(operations::tree(&catalog.store)).ok());
        tree.is_none_or(|tree| tree.shard(shard_id(shard)).is_some()) || self.is_bug(Bug::GivenUpShardStillLed)
    }

    /// Each holder compares itself with the metadata.
    pub(crate) fn reconcile(&mut self, store: &Memory) -> Checked {
        let mut tree = done(operations::tree(store))?;
        if self.is_bug(Bug::GivenUpShardStillLed) {
            let record = |shard| done(operations::shard(store, shard_id(shard)));
            tree.shards = (0..self.shape.shards.len()).map(record).collect::<Checked<_>>()?;
            tree.shards.iter_mut().for_each(|shard| shard.more.clear());
        }
        for at in self.leading().collect::<Vec<_>>() {
            match self.engine(at).duty(&tree, false) {
                Some(Duty::Renew(epoch)) => self.drive_standby(at, standby::Input::Renew(epoch))?,
                Some(Duty::NoteServed(me)) => done(operations::note_served(store, me))?,
                Some(Duty::NoteServedWithout(me, missing)) => {
                    done(operations::note_served_without(store, me, &missing))?
                }
                None => {}
            }
        }
        Ok(())
    }

    /// The watch reports a deletion.
    pub(crate) fn color_deleted(&mut self, color: Color) -> Checked {
        self.history.color(color).is_deleted = true;
        for at in 0..self.machines.len() {
            if self.catalog.as_ref().is_some_and(|catalog| catalog.is_aware(at)) {
                self.at_member(at, |engine| engine.color_deleted(color))?;
            } else if let Some(forgettings) = self.member(at).map(|member| member.engine.forgettings())
                && let Some(catalog) = &mut self.catalog
            {
                catalog.stale.insert((at, color), StaleRecord { store: self.metadata.stores[at], forgettings });
            }
        }
        Ok(())
    }

    /// A server passes on what its replica knows, unless it has seen a tombstone. For any other color it asks the
    /// metadata, or its own copy if the replica has forgotten nothing since that was current.
    fn is_served(&self, at: usize, color: Color) -> Checked<bool> {
        let Some((catalog, member)) = self.catalog.as_ref().zip(self.member(at)) else { return Ok(true) };
        match catalog.color(color) {
            Some(record) if is_deleted(&record) && catalog.is_aware(at) => Ok(false),
            _ if member.engine.knows(color) => Ok(true),
            Some(record) if !is_deleted(&record) => i21::served_as_new(&self.history, at, color).map(|()| true),
            _ => {
                let is_trusted = catalog.stale.get(&(at, color)).is_some_and(|stale| {
                    let is_fenced = stale.forgettings != member.engine.forgettings();
                    stale.store == self.metadata.stores[at] && (!is_fenced || self.is_bug(Bug::StaleCopyTrusted))
                });
                if is_trusted {
                    for replica in member.engine.replicas() {
                        i21::served_from_copy(&self.history, at, replica.commit(), color)?;
                    }
                }
                Ok(is_trusted)
            }
        }
    }

    /// Refuses what concerns deleted colors, and returns the rest of the request.
    pub(crate) fn admit(&mut self, conn: ConnId, member: usize, request: Request) -> Checked<Option<Request>> {
        let answers = Stream::Answer { member, conn };
        let is_command = matches!(
            (self.conns.get(&conn), &request),
            (Some(Owner::Tool(_)), Request::Shard { .. } | Request::Remove { .. })
        );
        if self.catalog.is_none() || is_command {
            return Ok(Some(request));
        }
        if let Request::Append(request) = &request {
            let mut appends = Vec::new();
            for append in &request.appends {
                if self.is_served(member, append.color())? {
                    appends.push(Arc::clone(append));
                    continue;
                }
                let token = append.token();
                self.history.gives_up(token);
                let answer =
                    Answer::AppendRefused { token, member: replica_id(member), why: AppendRefusal::NoSuchColor };
                self.push(answers, Packet::Answer(answer));
            }
            return Ok(Some(Request::Append(Arc::new(AppendRequest { appends, ..AppendRequest::clone(request) }))));
        }
        if let Some((id, color)) = request.awaited().zip(request.color())
            && !self.is_served(member, color)?
        {
            self.push(answers, Packet::Answer(Answer::failed(id, Failure::deleted(color))));
            return Ok(None);
        }
        Ok(Some(request))
    }
}
