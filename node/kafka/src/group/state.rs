//! The stored state of all groups, and the records that change it.
//!
//! ```text
//! record     group | owner | time 8, in seconds | is a base 1 | kind 1 | change
//! change     0: version 16, membership | 1: offsets, each: topic, partition 4, is set 1, offset 8, metadata | 2: delete
//! ```
//!
//! Fields are in the flexible encoding of Kafka's protocol. A *base* begins an append that has a group's whole state.
//! Everything before the oldest base can be trimmed.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use flexlog_client::SeqNum;

use super::membership::Membership;
use crate::error::Malformed;
use crate::wire::{Decoded, Reader, Writer};

/// The memory that a group takes besides its members and offsets, and an offset besides its texts.
pub(crate) const GROUP_OVERHEAD_BYTES: usize = 1024;
const OFFSET_OVERHEAD_BYTES: usize = 24;

/// Identifies a stored membership: the random id of the coordinator's copy of the group, and a count of its writes.
pub(crate) type Version = (i64, i64);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Committed {
    pub offset: i64,
    pub metadata: String,
}

/// A topic and a partition, with their new offset or `None` to delete it.
pub(crate) type OffsetChange = ((String, i32), Option<Committed>);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Members(Version, Membership),
    Offsets(Vec<OffsetChange>),
    Delete,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub group: String,
    /// The principal that first used the group; empty while rights are off.
    pub owner: String,
    /// When the group was last used, in seconds since 1970.
    pub used_at: i64,
    pub is_base: bool,
    pub change: Change,
}

impl Entry {
    pub fn encode(&self) -> Decoded<Vec<u8>> {
        let mut w = Writer::new(0, true);
        w.string(&self.group).string(&self.owner).i64(self.used_at).bool(self.is_base);
        match &self.change {
            Change::Members((writer, count), membership) => membership.encode(w.i8(0).i64(*writer).i64(*count)),
            Change::Offsets(changes) => w.i8(1).array(changes, |w, ((topic, index), committed)| {
                w.string(topic).i32(*index).bool(committed.is_some());
                committed.iter().fold(w, |w, committed| w.i64(committed.offset).string(&committed.metadata))
            }),
            Change::Delete => w.i8(2),
        };
        w.finish()
    }

    pub fn decode(bytes: Bytes) -> Decoded<Self> {
        let r = &mut Reader::new(bytes, 0, true).unlimited();
        let (group, owner, used_at, is_base) = (r.string()?, r.string()?, r.i64()?, r.bool()?);
        let change = match r.i8()? {
            0 => Change::Members((r.i64()?, r.i64()?), Membership::decode(r)?),
            1 => Change::Offsets(r.array(|r| {
                let key = (r.string()?, r.i32()?);
                Ok((key, if r.bool()? { Some(Committed { offset: r.i64()?, metadata: r.string()? }) } else { None }))
            })?),
            2 => Change::Delete,
            _ => return Err(Malformed("its kind is unknown")),
        };
        Ok(Self { group, owner, used_at, is_base, change })
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct StoredGroup {
    pub owner: String,
    pub used_at: i64,
    pub version: Version,
    pub membership: Membership,
    pub offsets: BTreeMap<(String, i32), Committed>,
    membership_bytes: usize,
    offset_bytes: usize,
    /// The numbers of its last record and of its last base.
    pub last: SeqNum,
    pub base: SeqNum,
    /// [`State::applied_bytes`] at its last base.
    pub base_bytes: u64,
}

/// More than the size of an encoded offset.
fn offset_bytes((topic, _): &(String, i32), committed: Option<&Committed>) -> usize {
    committed.map_or(0, |committed| OFFSET_OVERHEAD_BYTES + topic.len() + committed.metadata.len())
}

impl StoredGroup {
    pub fn bytes(&self) -> usize {
        GROUP_OVERHEAD_BYTES + self.membership_bytes + self.offset_bytes
    }

    /// An upper bound of the size of its offsets after these changes.
    pub fn offset_bytes_after(&self, changes: &[OffsetChange]) -> usize {
        let growth = |(key, new): &OffsetChange| {
            offset_bytes(key, new.as_ref()).saturating_sub(offset_bytes(key, self.offsets.get(key)))
        };
        self.offset_bytes + changes.iter().map(growth).sum::<usize>()
    }

    /// By how much a change may enlarge it.
    pub fn growth(&self, change: &Change) -> usize {
        match change {
            Change::Members(_, membership) => membership.bytes().saturating_sub(self.membership_bytes),
            Change::Offsets(changes) => self.offset_bytes_after(changes) - self.offset_bytes,
            Change::Delete => 0,
        }
    }

    /// The records of a new base.
    pub fn copy(&self, name: &str) -> Vec<Entry> {
        let offsets = self.offsets.iter().map(|(key, committed)| (key.clone(), Some(committed.clone())));
        let changes = [Change::Members(self.version, self.membership.clone()), Change::Offsets(offsets.collect())];
        let entry = |(is_base, change)| Entry {
            group: name.to_owned(),
            owner: self.owner.clone(),
            used_at: self.used_at,
            is_base,
            change,
        };
        [true, false].into_iter().zip(changes).map(entry).collect()
    }
}

#[derive(Default)]
pub(crate) struct State {
    groups: BTreeMap<String, StoredGroup>,
    bytes_by_owner: HashMap<String, usize>,
    bytes: usize,
    /// The size of all records that were applied.
    pub applied_bytes: u64,
}

impl State {
    pub fn get(&self, name: &str) -> Option<&StoredGroup> {
        self.groups.get(name)
    }

    pub fn groups(&self) -> impl Iterator<Item = (&String, &StoredGroup)> {
        self.groups.iter()
    }

    /// The size of all groups.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn bytes_of(&self, owner: &str) -> usize {
        self.bytes_by_owner.get(owner).copied().unwrap_or(0)
    }

    /// Applies a record of `size` bytes. One whose group has no base yet is skipped: a base follows it.
    pub fn apply(
        &mut self,
        number: SeqNum,
        size: usize,
        Entry { group: name, owner, used_at, is_base, change }: Entry,
    ) {
        self.applied_bytes += size as u64;
        let before = self.groups.remove(&name).inspect(|group| {
            self.bytes -= group.bytes();
            self.bytes_by_owner.entry(group.owner.clone()).and_modify(|bytes| *bytes -= group.bytes());
        });
        let Some(mut group) = before.or_else(|| is_base.then(StoredGroup::default)) else { return };
        match change {
            Change::Members(version, membership) => {
                group.membership_bytes = membership.bytes();
                (group.version, group.membership) = (version, membership);
            }
            Change::Offsets(changes) => {
                for (key, committed) in changes {
                    group.offset_bytes -= offset_bytes(&key, group.offsets.remove(&key).as_ref());
                    group.offset_bytes += offset_bytes(&key, committed.as_ref());
                    group.offsets.extend(committed.map(|committed| (key, committed)));
                }
            }
            Change::Delete => return,
        }
        if is_base {
            (group.base, group.base_bytes) = (number, self.applied_bytes);
        }
        self.bytes += group.bytes();
        *self.bytes_by_owner.entry(owner.clone()).or_default() += group.bytes();
        self.groups.insert(name, StoredGroup { owner, used_at, last: number, ..group });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn change() -> impl Strategy<Value = Option<Change>> {
        let offset = ("[tu]", 0..3, proptest::option::of((0..9_i64, "m?"))).prop_map(|(topic, index, committed)| {
            ((topic, index), committed.map(|(offset, metadata)| Committed { offset, metadata }))
        });
        let members = (0..9).prop_map(|generation| Membership { generation, ..Membership::default() });
        prop_oneof![
            4 => proptest::collection::vec(offset, 0..4).prop_map(|changes| Some(Change::Offsets(changes))),
            2 => members.prop_map(|members| Some(Change::Members((1, members.generation.into()), members))),
            1 => Just(Some(Change::Delete)),
            2 => Just(None),
        ]
    }

    fn replay(log: &[Vec<u8>], from: usize) -> State {
        let mut state = State::default();
        for (number, bytes) in (0..).zip(log).skip(from) {
            state.apply(SeqNum::from_raw(number), 0, Entry::decode(bytes.clone().into()).unwrap());
        }
        state
    }

    proptest! {
        /// `None` copies the group forward.
        #[test]
        fn nothing_before_the_oldest_base_is_needed(steps in proptest::collection::vec(("[ab]", change()), 0..40)) {
            let mut log = Vec::new();
            for (group, change) in steps {
                let state = replay(&log, 0);
                let entries = match (state.get(&group), change) {
                    (stored, Some(change)) => {
                        vec![Entry { is_base: stored.is_none(), owner: group.clone(), group, used_at: 5, change }]
                    }
                    (stored, None) => stored.map(|stored| stored.copy(&group)).unwrap_or_default(),
                };
                log.extend(entries.iter().map(|entry| entry.encode().unwrap()));
            }
            let whole = replay(&log, 0);
            let oldest = whole.groups().map(|(_, group)| group.base.to_raw() as usize).min().unwrap_or(log.len());
            prop_assert_eq!(&replay(&log, oldest).groups, &whole.groups);
            prop_assert_eq!(whole.bytes(), whole.groups().map(|(_, group)| group.bytes()).sum::<usize>());
            prop_assert_eq!(whole.bytes(), whole.bytes_of("a") + whole.bytes_of("b"));
            if oldest < log.len() {
                prop_assert_ne!(&replay(&log, oldest + 1).groups, &whole.groups);
            }
        }
    }
}
