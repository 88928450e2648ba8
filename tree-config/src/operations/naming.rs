//! The epochs that a new color's owner must pass, so that the color numbers above all that its name has had (I17).

use flexlog_protocol::{Color, Epoch, Position};

use super::{OperationError, position, read};
use crate::key::Key;
use crate::metadata::{Metadata, Revision};
use crate::record::ClusterRecord;

/// The latest epoch in which a name may have numbers unknown to `owner`, unless `owner` has served above it.
/// `earlier_owners` are those of the name's tombstones.
///
/// # Errors
/// A read failed.
pub async fn epoch_to_pass(
    store: &dyn Metadata,
    cluster: &ClusterRecord,
    owner: Position,
    earlier_owners: &[Position],
) -> Result<Option<Epoch>, OperationError> {
    let mut floor = cluster.forgotten_epoch().max(cluster.restored_epoch());
    for other in earlier_owners.iter().filter(|other| **other != owner) {
        let holder = position(store, *other).await?.holder;
        floor = floor.max(holder.map_or(Epoch(0), |holder| holder.epoch));
    }
    let is_passed = floor == Epoch(0) || position(store, owner).await?.served_epoch() > floor;
    Ok((!is_passed).then_some(floor))
}

/// An upper bound of the epochs in which colors were deleted, up to some revision.
///
/// A restored color has numbers already, and an owner that learns of them does not start it above a gap as it does
/// other successors. So it continues above this bound.
/// Keeping the bound lets all colors of a restore share one new epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeletionBound {
    revision: Revision,
    epoch: Epoch,
}

impl DeletionBound {
    /// The epoch to pass.
    #[must_use]
    pub fn epoch(self) -> Epoch {
        self.epoch
    }

    /// Returns a bound that covers these tombstones and all forgotten colors: this one, if it does.
    ///
    /// # Errors
    /// A read failed.
    pub async fn covering(self, store: &dyn Metadata, tombstones: &[Color]) -> Result<Self, OperationError> {
        // Every deletion rewrites this record.
        let (revision, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        for color in tombstones {
            if store.get(&Key::Color(*color)).await?.is_none_or(|found| found.version > self.revision) {
                return Ok(Self { revision, epoch: Epoch(cluster.next_epoch.0.saturating_sub(1)) });
            }
        }
        Ok(Self { epoch: self.epoch.max(cluster.forgotten_epoch()), ..self })
    }
}
