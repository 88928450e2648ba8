//! A model of the metadata: the holder of each position, each shard's view, and the open count of each store.
//!
//! In a run of [nodes](crate::nodes) the product's own records decide, and this is a copy of them.
//!
//! It survives every fault. Each change is atomic, like the transactions of `flexlog_tree_config::operations`. Requests
//! and answers may be delayed, or lost and repeated.

use flexlog_protocol::{Epoch, Incarnation, ReplicaId, View};
use flexlog_sequencer::ViewOutcome;
use flexlog_tree_config::identity::{IdentityRefusal, Opening, Step};
use flexlog_tree_config::{Holder, StoreState};
use uuid::Uuid;

use crate::machine::{OpenFailure, replica_id};
use crate::shape::{place_of, position_of};

/// Decides how the metadata records a step of an opening.
pub(crate) type Judge = fn(ReplicaId, &StoreState, Opening) -> Result<Step, IdentityRefusal>;

/// The state of the model.
#[derive(Clone, Debug)]
pub(crate) struct Metadata {
    pub(crate) epoch: u32,
    /// By place: the last claim, and the address of its process or else of the primary.
    pub(crate) holders: Vec<Option<Incarnation>>,
    pub(crate) addresses: Vec<usize>,
    /// By shard.
    pub(crate) views: Vec<View>,
    pub(crate) stores: Vec<StoreState>,
}

impl Metadata {
    pub(crate) fn holder(&self, place: usize) -> Option<Holder> {
        let address = self.addresses[place].to_string();
        self.holders[place].map(|Incarnation { epoch, uuid, .. }| Holder { epoch, uuid, address })
    }

    /// The process at an address claims its position, with a fresh epoch, if the holder is that of `from`.
    pub(crate) fn claim(&mut self, place: usize, at: usize, from: Option<Epoch>, uuid: Uuid) -> Option<Epoch> {
        if self.holders[place].map(|holder| holder.epoch) != from {
            return None;
        }
        self.epoch += 1;
        let epoch = Epoch(self.epoch);
        self.holders[place] = Some(Incarnation { position: position_of(place), epoch, uuid });
        self.addresses[place] = at;
        Some(epoch)
    }

    /// Changes the view of a shard if `by` holds its position and the view is `from`. `always` skips both conditions.
    pub(crate) fn change_view(
        &mut self,
        by: Incarnation,
        shard: usize,
        from: &View,
        to: &View,
        always: bool,
    ) -> ViewOutcome {
        let view = &mut self.views[shard];
        if *view != *to && !always {
            if self.holders[place_of(by.position)] != Some(by) {
                return ViewOutcome::Deposed;
            }
            if *view != *from {
                return ViewOutcome::Refused;
            }
        }
        *view = to.clone();
        ViewOutcome::Applied
    }

    /// Takes a step of an opening of the store of `member`.
    pub(crate) fn step(&mut self, member: usize, judge: Judge, seen: Opening) -> Result<(), OpenFailure> {
        match judge(replica_id(member), &self.stores[member], seen) {
            Ok(Step::Write(state)) => self.stores[member] = state,
            Ok(Step::Done) => {}
            Err(refusal) => return Err(OpenFailure::Refused(refusal.to_string())),
        }
        Ok(())
    }
}
