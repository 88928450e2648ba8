//! The metadata record types and their validation.
//!
//! An invalid record is rejected before it reaches a store ([`crate::Transaction::check`]), so readers may assume that
//! records are valid. The [`crate::operations`] maintain the invariants that span several records.

use std::collections::BTreeMap;

pub use flexlog_protocol::api::Retention;
pub use flexlog_protocol::limits::MAX_VIEW_MEMBERS;
use flexlog_protocol::{
    ClusterId, Color, Epoch, Labels, Position, ReplicaId, ShardId, StoreId, UnknownVersion, Versions, View, ViewNumber,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::name::ColorName;

/// The metadata format versions that this release reads. A version covers both the records and their encoding in a
/// store. A store with an unsupported version is refused as a whole.
///
/// A field that older releases can safely ignore needs no new version: see [`More`].
pub const FORMATS: Versions = Versions::new(3, 3);
/// The format version that this release writes.
pub const FORMAT_VERSION: u32 = FORMATS.newest;
/// The format version of a single-process cluster with several shards. The records are the same, but an older release
/// would serve only the first shard, and show the colors of the others as empty.
pub const SHARDED_FORMAT: u32 = 4;
/// The format version of a cluster that has ever enabled access control, which an older release would not enforce.
pub const ACCESS_FORMAT: u32 = 5;
/// The version in the journal of a voter, which holds Raft's log. The records in it are of [`FORMAT_VERSION`].
pub const VOTER_FORMAT: u32 = 6;
/// The version in the record of a cluster that is [prepared](crate::operations::prepare) for backups, moves and changes
/// of shape. An earlier program would understand neither the [fields](crate::fields) that it may have, nor its shard
/// logs.
pub const CHANGES_FORMAT: u32 = 7;
/// The version in the record of a cluster that [forgets](crate::operations::forget_colors) deleted colors. An earlier
/// program would take the metadata for an older copy, and reuse the numbers of those colors.
pub const FORGETTING_FORMAT: u32 = 8;
/// The version in the record of a cluster of [nodes](crate::nodes). It includes what the lower versions mean. An
/// earlier program would understand neither the addresses of its servers nor its placement.
pub const NODES_FORMAT: u32 = 9;
/// The versions that a cluster's record may name.
const CLUSTER_FORMATS: Versions = Versions::new(FORMATS.oldest, NODES_FORMAT);
/// The longest address of a server, in bytes.
pub const MAX_ADDRESS_BYTES: usize = 255;
/// The most addresses of a replica.
pub const MAX_ADDRESSES: usize = 8;
/// The maximum length of a position's name, in bytes.
pub const MAX_POSITION_NAME_BYTES: usize = 64;
/// The maximum number of shards of a color.
pub const MAX_WIDTH: u32 = 64;

/// Extension fields of a record, including unknown ones written by a newer release. They are preserved when the record
/// is rewritten. Nested values, such as a [`Holder`], cannot be extended: they are replaced as a whole.
pub type More = BTreeMap<String, serde_json::Value>;

/// The cluster's id, format version and allocation counters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// The cluster id.
    pub id: ClusterId,
    /// The format version, from [`FORMAT_VERSION`] to [`NODES_FORMAT`].
    pub format: u32,
    /// The epoch for the next claim of any position.
    pub next_epoch: Epoch,
    /// The serial ([`Color::serial`]) for the next color.
    pub next_color: Color,
    /// The id for the next replica.
    pub next_replica: ReplicaId,
    /// Extension fields, preserved on rewrite.
    #[serde(flatten)]
    pub more: More,
}

impl ClusterRecord {
    /// The processes configured to replicate the embedded metadata. Empty if only the root's process, or etcd, stores
    /// it.
    #[must_use]
    pub fn voters(&self) -> Vec<Voter> {
        self.more.get(VOTERS).and_then(|voters| Vec::deserialize(voters).ok()).unwrap_or_default()
    }

    pub(crate) fn set_voters(&mut self, voters: &[Voter]) {
        match voters {
            [] => self.more.remove(VOTERS),
            voters => self.more.insert(VOTERS.to_owned(), serde_json::json!(voters)),
        };
    }
}

/// The extension field for [`ClusterRecord::voters`], which older releases ignore.
const VOTERS: &str = "voters";

/// A process that has a copy of the replicated metadata.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Voter {
    /// The name of its node, or of its process in the topology file.
    pub name: String,
    /// The listen address, as `host:port`.
    pub address: String,
}

/// A position in the ordering tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PositionRecord {
    /// The position id. The root is 0.
    pub position: Position,
    /// The parent position; `None` only for the root.
    pub parent: Option<Position>,
    /// The name, which is unique in the cluster and satisfies [`is_word`].
    pub name: String,
    /// The configured listen address, as `host:port`. Empty in a single-process cluster.
    pub address: String,
    /// The most recent holder; `None` before the first claim.
    pub holder: Option<Holder>,
    /// Extension fields, preserved on rewrite.
    #[serde(flatten)]
    pub more: More,
}

/// A process that has claimed a position. Holder and position together form an [`flexlog_protocol::Incarnation`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Holder {
    /// The epoch, which is unique to this claim.
    pub epoch: Epoch,
    /// A random id generated by the process.
    pub uuid: Uuid,
    /// The address for its parent and children, as `host:port`. Empty if they all run in the same process.
    pub address: String,
}

/// A shard: a group of replicas that hold the same records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardRecord {
    /// The shard.
    pub shard: ShardId,
    /// The position that leads it. Fixed at creation.
    pub leaf: Position,
    /// The most recently committed view.
    pub view: View,
    /// The minimum number of members in a view; at least 1.
    pub min_view: u32,
    /// Extension fields, preserved on rewrite.
    #[serde(flatten)]
    pub more: More,
}

/// A replica and the expected identity of its store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// The replica.
    pub replica: ReplicaId,
    /// The shard that the replica belongs to or is joining.
    pub shard: ShardId,
    /// The listen addresses, as `host:port`. Empty in a single-process cluster.
    pub addresses: Vec<String>,
    /// The registered state of the replica's store.
    pub store: StoreState,
    /// Extension fields, preserved on rewrite.
    #[serde(flatten)]
    pub more: More,
}

/// The state of a replica's store, as registered in the metadata. Only [`crate::operations::begin_open`] and
/// [`crate::operations::finish_open`] advance it:
///
/// ```text
/// Fresh ──begin(n = 0)──▶ Opening{n, nonce} ──finish──▶ Opened{n + 1} ──begin──▶ Opening{n + 1, nonce'} ──▶ …
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum StoreState {
    /// No store was ever opened for this replica.
    Fresh,
    /// The store has been opened `n` times, and is accepted only with that count.
    Opened {
        /// The store.
        store: StoreId,
        /// How many times it was opened.
        n: u64,
    },
    /// The store was opened `n` times and is being opened once more. It may neither accept nor report anything.
    Opening {
        /// The store.
        store: StoreId,
        /// How many times it was opened before.
        n: u64,
        /// A random value unique to this open, which the store persists first.
        nonce: Uuid,
    },
}

/// A color and its placement. Only the retention and the labels can change; a move creates a new record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColorRecord {
    /// The color.
    pub color: Color,
    /// Its name, unique among the colors that are not deleted.
    pub name: ColorName,
    /// The position that assigns the color's sequence numbers. A [tombstone](ColorRecord::is_tombstone) has a sentinel
    /// here.
    pub owner: Position,
    /// The number of shards, from 1 to [`MAX_WIDTH`].
    pub width: u32,
    /// Exactly `width` shards, in ascending order.
    pub shards: Vec<ShardId>,
    /// How long its records are kept.
    pub retention: Retention,
    /// Extension fields, preserved on rewrite.
    #[serde(flatten)]
    pub more: More,
}

/// Why a record is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    /// This release does not support the format version.
    #[error("the cluster's records have {0}")]
    Format(#[from] UnknownVersion),
    /// A counter or id that starts at 1 is 0.
    #[error("{what} is 0, but must be at least 1")]
    Zero {
        /// The name of the counter or id.
        what: &'static str,
    },
    /// The root has a parent, or another position has none.
    #[error("position {0}: the root is position 0 and has no parent; every other position has one")]
    Root(Position),
    /// The position is its own parent.
    #[error("position {0} is its own parent")]
    OwnParent(Position),
    /// The position's name is invalid.
    #[error(
        "position {position}: invalid name '{name}': expected 1 to {MAX_POSITION_NAME_BYTES} letters (a to z), digits, '-' and '_'"
    )]
    Name {
        /// The position.
        position: Position,
        /// The invalid name.
        name: String,
    },
    /// The address is invalid.
    #[error("'{0}' is not an address: write host:port, at most {MAX_ADDRESS_BYTES} bytes without spaces")]
    Address(String),
    /// The replica has too many addresses.
    #[error("replica {replica} has {count} addresses, but the limit is {MAX_ADDRESSES}")]
    TooManyAddresses {
        /// The replica.
        replica: ReplicaId,
        /// The number of addresses.
        count: usize,
    },
    /// The view's members are unsorted or contain a duplicate.
    #[error("shard {0}: the members of its view must be in ascending order, without duplicates")]
    ViewOrder(ShardId),
    /// The view is smaller than the shard's minimum or larger than the global maximum.
    #[error("shard {shard}: its view has {members} members, and must have {min_view} to {MAX_VIEW_MEMBERS}")]
    ViewSize {
        /// The shard.
        shard: ShardId,
        /// How many members the view has.
        members: usize,
        /// The shard's minimum view size.
        min_view: u32,
    },
    /// The width is out of range or differs from the number of shards, or the shards are not strictly ascending.
    #[error(
        "color {color}: its width is {width} with {shards} shards; it must be 1 to {MAX_WIDTH}, with as many shards in ascending order"
    )]
    Width {
        /// The color.
        color: Color,
        /// The width.
        width: u32,
        /// The number of shards listed.
        shards: usize,
    },
}

fn require_nonzero(what: &'static str, n: u64) -> Result<(), RecordError> {
    if n == 0 { Err(RecordError::Zero { what }) } else { Ok(()) }
}

fn check_address(text: &str) -> Result<(), RecordError> {
    if text.len() > MAX_ADDRESS_BYTES || text.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return Err(RecordError::Address(text.to_owned()));
    }
    Ok(())
}

/// Whether `text` is a valid position name: 1 to [`MAX_POSITION_NAME_BYTES`] ASCII letters, digits, `-` and `_`. Such a
/// name is safe to use in paths and keys.
#[must_use]
pub fn is_word(text: &str) -> bool {
    let fits = (1..=MAX_POSITION_NAME_BYTES).contains(&text.len());
    fits && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}

impl ClusterRecord {
    /// The record of a new cluster, with all counters at 1.
    #[must_use]
    pub fn new(id: ClusterId) -> Self {
        Self {
            id,
            format: FORMAT_VERSION,
            next_epoch: Epoch(1),
            next_color: Color(1),
            next_replica: ReplicaId(1),
            more: More::new(),
        }
    }

    pub(crate) fn check(&self) -> Result<(), RecordError> {
        CLUSTER_FORMATS.check(self.format)?;
        require_nonzero("the next epoch", self.next_epoch.0.into())?;
        require_nonzero("the next color", self.next_color.0)?;
        require_nonzero("the next replica", self.next_replica.0.into())
    }

    /// The number of colors ever created, including deleted ones. Serials start at 1 and are never reused.
    #[must_use]
    pub fn colors(&self) -> u64 {
        self.next_color.0.saturating_sub(1)
    }
}

impl PositionRecord {
    /// A position that was never claimed.
    pub(crate) fn new(position: Position, parent: Option<Position>, name: &str, address: &str) -> Self {
        Self { position, parent, name: name.to_owned(), address: address.to_owned(), holder: None, more: More::new() }
    }

    pub(crate) fn check(&self) -> Result<(), RecordError> {
        if self.parent == Some(self.position) {
            return Err(RecordError::OwnParent(self.position));
        }
        if self.parent.is_none() != (self.position == Position(0)) {
            return Err(RecordError::Root(self.position));
        }
        if !is_word(&self.name) {
            return Err(RecordError::Name { position: self.position, name: self.name.clone() });
        }
        check_address(&self.address)?;
        let Some(holder) = &self.holder else { return Ok(()) };
        require_nonzero("the holder's epoch", holder.epoch.0.into())?;
        check_address(&holder.address)
    }
}

impl ShardRecord {
    /// A shard in its first view.
    pub(crate) fn new(shard: ShardId, leaf: Position, members: Vec<ReplicaId>, min_view: u32) -> Self {
        Self { shard, leaf, view: Self::first_view(members), min_view, more: More::new() }
    }

    /// Validates the record: view numbers start at 1, and a view has at least `min_view` members in ascending order.
    pub(crate) fn check(&self) -> Result<(), RecordError> {
        require_nonzero("the view number", self.view.number.0.into())?;
        require_nonzero("min_view", self.min_view.into())?;
        let members = &self.view.members;
        if !members.is_sorted_by(|a, b| a < b) {
            return Err(RecordError::ViewOrder(self.shard));
        }
        if members.len() < self.min_view as usize || members.len() > MAX_VIEW_MEMBERS {
            return Err(RecordError::ViewSize { shard: self.shard, members: members.len(), min_view: self.min_view });
        }
        members.iter().try_for_each(|member| require_nonzero("a member's replica id", member.0.into()))
    }

    /// A shard's first view, with `members` sorted.
    #[must_use]
    pub fn first_view(mut members: Vec<ReplicaId>) -> View {
        members.sort_unstable();
        View { number: ViewNumber(1), members }
    }
}

impl ReplicaRecord {
    /// A replica whose store was never opened.
    pub(crate) fn new(replica: ReplicaId, shard: ShardId, addresses: Vec<String>) -> Self {
        Self { replica, shard, addresses, store: StoreState::Fresh, more: More::new() }
    }

    pub(crate) fn check(&self) -> Result<(), RecordError> {
        require_nonzero("the replica id", self.replica.0.into())?;
        if self.addresses.len() > MAX_ADDRESSES {
            return Err(RecordError::TooManyAddresses { replica: self.replica, count: self.addresses.len() });
        }
        if let StoreState::Opened { n, .. } = self.store {
            require_nonzero("the open counter of an opened store", n)?;
        }
        for text in &self.addresses {
            check_address(text)?;
            if text.is_empty() {
                return Err(RecordError::Address(String::new()));
            }
        }
        Ok(())
    }
}

impl ColorRecord {
    /// A color whose records are kept until they are trimmed.
    pub(crate) fn new(color: Color, name: ColorName, shards: Vec<ShardId>) -> Self {
        let width = u32::try_from(shards.len()).unwrap_or(u32::MAX);
        Self { color, name, owner: color.owner(), width, shards, retention: Retention::default(), more: More::new() }
    }

    /// The sentinel owner that marks a tombstone. A separate field would be clearer, but the first release refuses
    /// records with unknown fields.
    const NO_OWNER: Position = Position(u32::MAX);

    /// Converts the record into the tombstone that remains after deletion.
    pub(crate) fn into_tombstone(self) -> Self {
        let tombstone = Self { owner: Self::NO_OWNER, retention: Retention::default(), ..self };
        tombstone.with_labels(Labels::new()).with_label_change(None).with_unfinished(None)
    }

    /// Whether the color is deleted: no name resolves to it, and its records are to be trimmed.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.owner == Self::NO_OWNER
    }

    /// Validates the record. The name was already validated on construction.
    pub(crate) fn check(&self) -> Result<(), RecordError> {
        require_nonzero("the color id", self.color.0)?;
        let fits = (1..=MAX_WIDTH).contains(&self.width) && self.shards.len() == self.width as usize;
        if !fits || !self.shards.is_sorted_by(|a, b| a < b) {
            return Err(RecordError::Width { color: self.color, width: self.width, shards: self.shards.len() });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(members: &[u32], min_view: u32) -> ShardRecord {
        let members = members.iter().copied().map(ReplicaId).collect();
        ShardRecord {
            shard: ShardId(1),
            leaf: Position(0),
            view: View { number: ViewNumber(1), members },
            min_view,
            more: Default::default(),
        }
    }

    #[test]
    fn a_view_must_be_sorted_and_within_size_limits() {
        assert_eq!(shard(&[1, 2, 3], 2).check(), Ok(()));
        assert_eq!(shard(&[7], 1).check(), Ok(()));
        assert_eq!(shard(&[2, 1], 1).check(), Err(RecordError::ViewOrder(ShardId(1))));
        assert_eq!(shard(&[1, 1], 1).check(), Err(RecordError::ViewOrder(ShardId(1))));
        let small = RecordError::ViewSize { shard: ShardId(1), members: 1, min_view: 2 };
        assert_eq!(shard(&[1], 2).check(), Err(small));
        assert_eq!(shard(&[], 0).check(), Err(RecordError::Zero { what: "min_view" }));
        assert_eq!(shard(&[0, 1], 1).check(), Err(RecordError::Zero { what: "a member's replica id" }));
        let all: Vec<u32> = (1..=16).collect();
        assert!(shard(&all[..15], 1).check().is_ok());
        assert!(matches!(shard(&all, 1).check(), Err(RecordError::ViewSize { members: 16, .. })));
    }

    #[test]
    fn the_first_view_is_sorted() {
        let view = ShardRecord::first_view(vec![ReplicaId(3), ReplicaId(1)]);
        assert_eq!(view, View { number: ViewNumber(1), members: vec![ReplicaId(1), ReplicaId(3)] });
    }

    #[test]
    fn only_the_root_has_no_parent() {
        let at = |position, parent: Option<u32>| PositionRecord::new(Position(position), parent.map(Position), "a", "");
        assert_eq!(at(0, None).check(), Ok(()));
        assert_eq!(at(3, Some(0)).check(), Ok(()));
        assert_eq!(at(3, None).check(), Err(RecordError::Root(Position(3))));
        assert_eq!(at(0, Some(3)).check(), Err(RecordError::Root(Position(0))));
        assert_eq!(at(3, Some(3)).check(), Err(RecordError::OwnParent(Position(3))));
    }

    #[test]
    fn an_unknown_format_is_refused() {
        let cluster = ClusterRecord::new(ClusterId(Uuid::from_u128(1)));
        assert_eq!(cluster.check(), Ok(()));
        for found in [1, 2, NODES_FORMAT + 1] {
            let unsupported = ClusterRecord { format: found, ..cluster.clone() };
            assert_eq!(unsupported.check(), Err(RecordError::Format(UnknownVersion { found, known: CLUSTER_FORMATS })));
        }
    }

    #[test]
    fn position_names_are_validated() {
        let named = |name: &str, address: &str| PositionRecord::new(Position(0), None, name, address);
        for name in ["a", "left-1", "Left_1", &"a".repeat(64)] {
            assert_eq!(named(name, "a:1").check(), Ok(()), "{name}");
        }
        for name in ["", "a b", "a/b", "..", "é", "a\n", &"a".repeat(65)] {
            let refused = RecordError::Name { position: Position(0), name: name.into() };
            assert_eq!(named(name, "").check(), Err(refused), "{name}");
        }
        assert_eq!(named("a", "a b:1").check(), Err(RecordError::Address("a b:1".into())));
    }

    #[test]
    fn replica_addresses_are_validated() {
        let replica = |addresses: &[&str]| ReplicaRecord {
            replica: ReplicaId(1),
            shard: ShardId(1),
            addresses: addresses.iter().map(|&a| a.to_owned()).collect(),
            store: StoreState::Fresh,
            more: Default::default(),
        };
        assert_eq!(replica(&[]).check(), Ok(()));
        assert_eq!(replica(&["node-1:7480", "[::1]:7480"]).check(), Ok(()));
        for bad in ["", "a b:1", "a\n:1", &"a".repeat(256)] {
            assert_eq!(replica(&[bad]).check(), Err(RecordError::Address(bad.to_owned())));
        }
        assert!(matches!(replica(&["a:1"; 9]).check(), Err(RecordError::TooManyAddresses { count: 9, .. })));
    }

    #[test]
    fn a_color_has_as_many_shards_as_its_width() {
        let color = |width, shards: &[u32]| ColorRecord {
            color: Color(1),
            name: ColorName::new("a").unwrap(),
            owner: Position(0),
            width,
            shards: shards.iter().copied().map(ShardId).collect(),
            retention: Retention::default(),
            more: Default::default(),
        };
        let most: Vec<u32> = (1..=65).collect();
        for (width, shards) in [(1, &[4][..]), (3, &[1, 2, 9][..]), (64, &most[..64])] {
            assert_eq!(color(width, shards).check(), Ok(()));
        }
        let wrong = [(0, &[][..]), (1, &[][..]), (1, &[1, 2]), (2, &[1]), (2, &[2, 1]), (2, &[1, 1]), (65, &most)];
        for (width, shards) in wrong {
            assert!(matches!(color(width, shards).check(), Err(RecordError::Width { .. })), "{width} {shards:?}");
        }
    }
}
