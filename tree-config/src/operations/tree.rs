//! An in-memory copy of the ordering tree, and the placement of colors on shards.

use std::cmp::Reverse;

use flexlog_protocol::{Color, Position, ReplicaId, ShardId};

use super::{OperationError, list};
use crate::fields::Stage;
use crate::key::{Key, Kind, Value};
use crate::metadata::Metadata;
use crate::record::{MAX_WIDTH, PositionRecord, ReplicaRecord, ShardRecord};

/// The positions, shards and replicas of a cluster, each in ascending order of their ids.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tree {
    /// All positions.
    pub positions: Vec<PositionRecord>,
    /// All shards.
    pub shards: Vec<ShardRecord>,
    /// All replicas.
    pub replicas: Vec<ReplicaRecord>,
}

impl Tree {
    /// Looks up a position by id.
    #[must_use]
    pub fn position(&self, position: Position) -> Option<&PositionRecord> {
        let at = self.positions.binary_search_by_key(&position, |record| record.position).ok()?;
        self.positions.get(at)
    }

    /// Looks up a position by name.
    #[must_use]
    pub fn position_named(&self, name: &str) -> Option<&PositionRecord> {
        self.positions.iter().find(|record| record.name == name)
    }

    /// Looks up the position of a zone.
    #[must_use]
    pub fn position_of_zone(&self, zone: &str) -> Option<&PositionRecord> {
        self.positions.iter().find(|record| record.zone().as_deref() == Some(zone))
    }

    /// Looks up a shard by id.
    #[must_use]
    pub fn shard(&self, shard: ShardId) -> Option<&ShardRecord> {
        let at = self.shards.binary_search_by_key(&shard, |record| record.shard).ok()?;
        self.shards.get(at)
    }

    /// Looks up a replica by id.
    #[must_use]
    pub fn replica(&self, replica: ReplicaId) -> Option<&ReplicaRecord> {
        let at = self.replicas.binary_search_by_key(&replica, |record| record.replica).ok()?;
        self.replicas.get(at)
    }

    /// Removes a replaced replica and returns its record.
    pub fn remove_replica(&mut self, replica: ReplicaId) -> Option<ReplicaRecord> {
        let at = self.replicas.iter().position(|record| record.replica == replica)?;
        Some(self.replicas.remove(at))
    }

    /// Applies a record, and returns whether the tree changed. Ignores kinds that are not part of the tree, and stale
    /// records from an earlier claim or view.
    pub fn take(&mut self, value: &Value) -> bool {
        match value {
            Value::Position(gone) if gone.stage() == Stage::Removed => {
                self.positions.extract_if(.., |record| record.position == gone.position).count() > 0
            }
            Value::Shard(gone) if gone.stage() == Stage::Removed => {
                self.shards.extract_if(.., |record| record.shard == gone.shard).count() > 0
            }
            Value::Position(record) => {
                let epoch = |record: &PositionRecord| record.holder.as_ref().map(|holder| holder.epoch);
                let is_older = |before: &PositionRecord| epoch(record) < epoch(before);
                put(&mut self.positions, record, |record| record.position, is_older)
            }
            Value::Shard(record) => {
                let is_older = |before: &ShardRecord| record.view.number < before.view.number;
                put(&mut self.shards, record, |record| record.shard, is_older)
            }
            Value::Replica(record) => put(&mut self.replicas, record, |record| record.replica, |_| false),
            Value::Cluster(_) | Value::Color(_) | Value::ColorName(_) | Value::Access(_) => false,
        }
    }

    /// The direct children of a position, excluding those that are joining.
    pub fn children(&self, position: Position) -> impl Iterator<Item = &PositionRecord> {
        self.positions.iter().filter(move |record| record.parent == Some(position) && record.stage() != Stage::Joining)
    }

    /// The shards that a position leads directly, excluding those that are joining.
    pub fn led_by(&self, position: Position) -> impl Iterator<Item = &ShardRecord> {
        self.shards.iter().filter(move |record| record.leaf == position && record.stage() != Stage::Joining)
    }

    /// The replicas of a shard, whether or not they are in its view.
    pub fn replicas_of(&self, shard: ShardId) -> impl Iterator<Item = &ReplicaRecord> {
        self.replicas.iter().filter(move |record| record.shard == shard)
    }

    /// The path from `position` up to the root, including both.
    pub fn path(&self, position: Position) -> impl Iterator<Item = &PositionRecord> {
        let above = |record: &&PositionRecord| record.parent.and_then(|parent| self.position(parent));
        // Cycles are rejected at creation, but bound the walk anyway.
        std::iter::successors(self.position(position), above).take(self.positions.len())
    }

    /// The shards at or below a position that accept new colors, in ascending order.
    pub fn shards_below(&self, owner: Position) -> impl Iterator<Item = &ShardRecord> {
        self.shards.iter().filter(move |shard| {
            shard.stage() == Stage::Active
                && self.path(shard.leaf).all(|record| record.stage() == Stage::Active)
                && self.path(shard.leaf).any(|record| record.position == owner)
        })
    }

    /// The shards at or below `owner` that accept new colors, in order of preference for `color`.
    ///
    /// Uses rendezvous hashing: an added shard gets its share of new colors, and does not change the order of the
    /// others.
    #[must_use]
    pub fn ranked_shards(&self, owner: Position, color: Color) -> Vec<ShardId> {
        let mut shards: Vec<ShardId> = self.shards_below(owner).map(|record| record.shard).collect();
        shards.sort_unstable_by_key(|shard| (Reverse(weight(color, *shard)), *shard));
        shards
    }

    /// Chooses `width` shards below `owner` for a color, and returns them in ascending order.
    ///
    /// The choice is deterministic and spreads colors evenly over the shards. `color` is the future id of the color, or
    /// any other number unique to it.
    ///
    /// # Errors
    /// [`OperationError::Missing`] if the owner does not exist; [`OperationError::Width`], [`OperationError::TooWide`].
    pub fn place(&self, owner: Position, width: u32, color: Color) -> Result<Vec<ShardId>, OperationError> {
        let record = self.position(owner).ok_or(OperationError::Missing(Key::Position(owner)))?;
        let mut shards = self.ranked_shards(owner, color);
        if !(1..=MAX_WIDTH).contains(&width) {
            return Err(OperationError::Width(width));
        }
        if shards.len() < width as usize {
            return Err(OperationError::TooWide { owner: record.name.clone(), shards: shards.len(), width });
        }
        shards.truncate(width as usize);
        shards.sort_unstable();
        Ok(shards)
    }
}

fn put<R: Clone + PartialEq, I: Ord>(
    records: &mut Vec<R>,
    record: &R,
    id: impl Fn(&R) -> I,
    is_older: impl Fn(&R) -> bool,
) -> bool {
    match records.binary_search_by(|known| id(known).cmp(&id(record))) {
        Ok(at) if records[at] == *record || is_older(&records[at]) => return false,
        Ok(at) => records[at] = record.clone(),
        Err(at) => records.insert(at, record.clone()),
    }
    true
}

/// The rendezvous hash weight of a shard for a color.
fn weight(color: Color, shard: ShardId) -> u64 {
    mix(color.0 ^ mix(u64::from(shard.0)))
}

/// The SplitMix64 finalizer (Steele, Lea, Flood, OOPSLA 2014).
pub(super) fn mix(n: u64) -> u64 {
    let n = n.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}

/// Reads the whole tree. This is not a snapshot: a shard or replica may refer to a record that was added during the
/// read.
///
/// # Errors
/// Read errors.
pub async fn tree(store: &dyn Metadata) -> Result<Tree, OperationError> {
    Ok(Tree {
        positions: list(store, Kind::Position, |record: &PositionRecord| record.stage() != Stage::Removed).await?,
        shards: list(store, Kind::Shard, |record: &ShardRecord| record.stage() != Stage::Removed).await?,
        replicas: list(store, Kind::Replica, |_| true).await?,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// root(0) over left(1) and right(2); left leads shards 1 to 4, right 5 to 8, the root 9.
    fn example() -> Tree {
        let at = |position, parent: Option<u32>, name| {
            PositionRecord::new(Position(position), parent.map(Position), name, "")
        };
        let led = |shard, leaf| ShardRecord::new(ShardId(shard), Position(leaf), vec![ReplicaId(shard)], 1);
        let leaf_of = |shard: u32| [1, 2, 0][(shard as usize - 1) / 4];
        Tree {
            positions: vec![at(0, None, "root"), at(1, Some(0), "left"), at(2, Some(0), "right")],
            shards: (1..=9).map(|shard| led(shard, leaf_of(shard))).collect(),
            replicas: Vec::new(),
        }
    }

    #[test]
    fn records_are_applied_unless_they_are_stale() {
        use flexlog_protocol::{Epoch, ViewNumber};
        use uuid::Uuid;

        let mut tree = example();
        let held = |epoch| {
            let holder = crate::record::Holder { epoch: Epoch(epoch), uuid: Uuid::nil(), address: "h:1".into() };
            PositionRecord { holder: Some(holder), ..example().positions[1].clone() }
        };
        let unchanged = Value::from(example().positions[1].clone());
        assert!(!tree.take(&unchanged));
        assert!(tree.take(&held(4).into()) && !tree.take(&held(4).into()) && !tree.take(&held(3).into()));
        assert!(!tree.take(&unchanged), "from before the first claim");
        assert_eq!(tree.position(Position(1)), Some(&held(4)));
        let viewed = |number| {
            let mut record = example().shards[2].clone();
            record.view.number = ViewNumber(number);
            record
        };
        assert!(tree.take(&viewed(7).into()) && !tree.take(&viewed(6).into()));
        assert_eq!(tree.shard(ShardId(3)), Some(&viewed(7)));
        for replica in [2, 1].map(ReplicaId) {
            let record = ReplicaRecord::new(replica, ShardId(1), Vec::new());
            assert!(tree.take(&record.clone().into()));
            assert_eq!(tree.replica(replica), Some(&record));
        }
        assert!(!tree.take(&Value::ColorName(Color(1))));
    }

    #[test]
    fn shards_below_covers_the_whole_subtree() {
        let tree = example();
        let below = |position| tree.shards_below(Position(position)).map(|s| s.shard.0).collect::<Vec<_>>();
        assert_eq!(below(0), (1..=9).collect::<Vec<_>>());
        assert_eq!((below(1), below(2)), (vec![1, 2, 3, 4], vec![5, 6, 7, 8]));
        assert_eq!(below(7), Vec::<u32>::new());
        assert_eq!(tree.led_by(Position(0)).map(|s| s.shard).collect::<Vec<_>>(), [ShardId(9)]);
        let path: Vec<&str> = tree.path(Position(2)).map(|record| record.name.as_str()).collect();
        assert_eq!(path, ["right", "root"]);
    }

    #[test]
    fn colors_are_spread_evenly_below_their_owner() {
        let tree = example();
        let mut by_shard: BTreeMap<ShardId, usize> = BTreeMap::new();
        for color in (1..=4000).map(Color) {
            let shards = tree.place(Position(1), 2, color).unwrap();
            assert_eq!(shards, tree.place(Position(1), 2, color).unwrap());
            assert!(shards.len() == 2 && shards[0] < shards[1], "{shards:?}");
            for shard in shards {
                *by_shard.entry(shard).or_default() += 1;
            }
        }
        assert!(by_shard.keys().copied().eq((1..=4).map(ShardId)), "{by_shard:?}");
        // 2000 each on average; the deviation is about 32.
        assert!(by_shard.values().all(|count| (1800..2200).contains(count)), "{by_shard:?}");
    }

    #[test]
    fn a_new_shard_moves_no_color_between_the_others() {
        let after = example();
        let mut before = example();
        before.shards.pop();
        let (mut kept, mut moved) = (0, 0);
        for color in (1..=900).map(Color) {
            let place = |tree: &Tree| tree.place(Position(0), 1, color).unwrap()[0];
            if place(&after) == place(&before) {
                kept += 1
            } else {
                moved += 1
            }
            assert!(place(&after) == place(&before) || place(&after) == ShardId(9));
        }
        assert!(kept > 700 && moved > 50, "{kept} {moved}");
    }

    #[test]
    fn a_width_that_does_not_fit_is_refused() {
        let tree = example();
        assert_eq!(tree.place(Position(0), 9, Color(1)).unwrap().len(), 9);
        let too_wide = OperationError::TooWide { owner: "left".into(), shards: 4, width: 5 };
        let says = too_wide.to_string();
        assert!(says.contains("'left'") && says.contains('4') && says.contains('5'), "{says}");
        assert_eq!(tree.place(Position(1), 5, Color(1)), Err(too_wide));
        assert_eq!(tree.place(Position(1), 0, Color(1)), Err(OperationError::Width(0)));
        assert_eq!(tree.place(Position(1), 65, Color(1)), Err(OperationError::Width(65)));
        assert_eq!(tree.place(Position(3), 1, Color(1)), Err(OperationError::Missing(Key::Position(Position(3)))));
    }
}
