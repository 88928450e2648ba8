//! The stored state of all groups and transactional ids, and the records that change it.
//!
//! ```text
//! record     group | owner | time 8, in seconds | is a base 1 | kind 1 | change
//! change     0: version 16, membership | 1: offsets, each: topic, partition 4, is set 1, offset 8, metadata | 2: delete
//!            | 3: pending offsets, each: topic, partition 4, producer 8, is set 1, offset 8, metadata, and its trailer
//!            | 4: settle: producer 8, is committed 1 | 5: a transactional id in place of the group: exists 1, state
//! trailer    after offsets, for each that is set: topic id 16, leader epoch 4. Older programs ignore and omit it
//! ```
//!
//! Fields are in the flexible encoding of Kafka's protocol. A *base* begins an append that has a group's whole state.
//! Everything before the oldest base can be trimmed. Pending offsets are stored in the order in which they were sent.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use bytes::Bytes;
use flexlog_client::SeqNum;
use uuid::Uuid;

use super::membership::Membership;
use crate::error::Malformed;
use crate::transaction::state::Transaction;
use crate::transaction::table::{Learned, Stored, Table};
use crate::wire::{Decoded, Reader, Writer};

/// The memory that a group takes besides its members and offsets, and an offset besides its texts.
pub(crate) const GROUP_OVERHEAD_BYTES: usize = 1024;
const OFFSET_OVERHEAD_BYTES: usize = 24;
/// What a pending offset takes more: its producer and its trailer.
const PENDING_OVERHEAD_BYTES: usize = 32;
/// The size limit of a group does not count the trailer. With this many offsets, a record still has space for it.
const OFFSETS_PER_RECORD: usize = 2000;

/// Identifies a stored membership: the random id of the coordinator's copy of the group, and a count of its writes.
pub(crate) type Version = (i64, i64);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Committed {
    pub offset: i64,
    pub metadata: String,
    pub leader_epoch: i32,
    /// Nil if it is unknown. The offset then belongs to any topic of its name.
    pub topic: Uuid,
}

impl Committed {
    pub fn new(offset: i64, metadata: String) -> Self {
        Self { offset, metadata, leader_epoch: -1, topic: Uuid::nil() }
    }

    pub fn belongs_to(&self, topic: Uuid) -> bool {
        self.topic.is_nil() || self.topic == topic
    }
}

/// A topic and a partition, with their new offset or `None` to delete it.
pub(crate) type OffsetChange = ((String, i32), Option<Committed>);

/// A topic and a partition, and the producer whose transaction is to commit an offset there.
pub(crate) type PendingKey = ((String, i32), i64);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Members(Version, Membership),
    Offsets(Vec<OffsetChange>),
    Delete,
    Pending(Vec<(PendingKey, Option<Committed>)>),
    /// Commits or drops a producer's pending offsets.
    Settle {
        producer: i64,
        is_committed: bool,
    },
    /// Replaces or deletes a transactional id, which is not a group.
    Transaction(Option<Transaction>),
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
    /// Splits it into entries that each fit into a record. They must be appended together.
    pub fn split(self) -> Vec<Self> {
        match &self.change {
            Change::Offsets(changes) if changes.len() > OFFSETS_PER_RECORD => {
                let part = |(index, changes): (usize, &[OffsetChange])| Self {
                    group: self.group.clone(),
                    owner: self.owner.clone(),
                    used_at: self.used_at,
                    is_base: self.is_base && index == 0,
                    change: Change::Offsets(changes.to_vec()),
                };
                changes.chunks(OFFSETS_PER_RECORD).enumerate().map(part).collect()
            }
            _ => vec![self],
        }
    }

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
            Change::Pending(changes) => w.i8(3).array(changes, |w, (((topic, index), producer), committed)| {
                w.string(topic).i32(*index).i64(*producer).bool(committed.is_some());
                committed
                    .iter()
                    .fold(w, |w, it| w.i64(it.offset).string(&it.metadata).uuid(it.topic).i32(it.leader_epoch))
            }),
            Change::Settle { producer, is_committed } => w.i8(4).i64(*producer).bool(*is_committed),
            Change::Transaction(state) => state.iter().fold(w.i8(5).bool(state.is_some()), |w, it| it.encode(w)),
        };
        if let Change::Offsets(changes) = &self.change {
            for committed in changes.iter().filter_map(|(_, committed)| committed.as_ref()) {
                w.uuid(committed.topic).i32(committed.leader_epoch);
            }
        }
        w.finish()
    }

    pub fn decode(bytes: Bytes) -> Decoded<Self> {
        let r = &mut Reader::new(bytes, 0, true).unlimited();
        let (group, owner, used_at, is_base) = (r.string()?, r.string()?, r.i64()?, r.bool()?);
        let mut change = match r.i8()? {
            0 => Change::Members((r.i64()?, r.i64()?), Membership::decode(r)?),
            1 => Change::Offsets(r.array(|r| {
                let key = (r.string()?, r.i32()?);
                Ok((key, if r.bool()? { Some(Committed::new(r.i64()?, r.string()?)) } else { None }))
            })?),
            2 => Change::Delete,
            3 => Change::Pending(r.array(|r| {
                let key = ((r.string()?, r.i32()?), r.i64()?);
                let committed = |r: &mut Reader| {
                    Ok(Committed { offset: r.i64()?, metadata: r.string()?, topic: r.uuid()?, leader_epoch: r.i32()? })
                };
                Ok((key, if r.bool()? { Some(committed(r)?) } else { None }))
            })?),
            4 => Change::Settle { producer: r.i64()?, is_committed: r.bool()? },
            5 => Change::Transaction(if r.bool()? { Some(Transaction::decode(r)?) } else { None }),
            _ => return Err(Malformed("its kind is unknown")),
        };
        if let Change::Offsets(changes) = &mut change {
            for committed in changes.iter_mut().filter_map(|(_, committed)| committed.as_mut()) {
                let Ok(topic) = r.uuid() else { break };
                committed.topic = topic;
                committed.leader_epoch = r.i32()?;
            }
        }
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
    /// For each partition, the offsets of open transactions with their producers, in the order of sending.
    pub pending: BTreeMap<(String, i32), Vec<(i64, Committed)>>,
    membership_bytes: usize,
    offset_bytes: usize,
    pub pending_bytes: usize,
    /// The numbers of its last record and of its last base.
    pub last: SeqNum,
    pub base: SeqNum,
    /// [`State::applied_bytes`] at its last base.
    pub base_bytes: u64,
}

/// More than the size of an encoded offset, without its trailer.
fn offset_bytes((topic, _): &(String, i32), committed: Option<&Committed>) -> usize {
    committed.map_or(0, |committed| OFFSET_OVERHEAD_BYTES + topic.len() + committed.metadata.len())
}

fn pending_bytes(key: &(String, i32), committed: Option<&Committed>) -> usize {
    committed.map_or(0, |_| PENDING_OVERHEAD_BYTES + offset_bytes(key, committed))
}

impl StoredGroup {
    pub fn bytes(&self) -> usize {
        GROUP_OVERHEAD_BYTES + self.membership_bytes + self.offset_bytes + self.pending_bytes
    }

    /// The producers whose open transactions have an offset for a partition, in the order of sending.
    pub fn pending_of(&self, key: &(String, i32)) -> impl Iterator<Item = i64> {
        self.pending.get(key).into_iter().flatten().map(|(producer, _)| *producer)
    }

    fn pending_offset(&self, key: &(String, i32), producer: i64) -> Option<&Committed> {
        self.pending.get(key)?.iter().find(|(own, _)| *own == producer).map(|(_, committed)| committed)
    }

    /// T7: the removals of the pending offsets that were sent before those which a change commits.
    pub fn outdated_by(&self, change: &Change) -> Vec<(PendingKey, Option<Committed>)> {
        let mut outdated = Vec::new();
        match change {
            Change::Offsets(changes) => {
                for (key, _) in changes {
                    outdated.extend(self.pending_of(key).map(|producer| ((key.clone(), producer), None)));
                }
            }
            Change::Settle { producer, is_committed: true } => {
                for (key, sent) in &self.pending {
                    let earlier = sent.iter().position(|(own, _)| own == producer).unwrap_or(0);
                    outdated.extend(sent[..earlier].iter().map(|(other, _)| ((key.clone(), *other), None)));
                }
            }
            _ => {}
        }
        outdated
    }

    fn put_offset(&mut self, key: (String, i32), committed: Option<Committed>) {
        self.offset_bytes -= offset_bytes(&key, self.offsets.remove(&key).as_ref());
        self.offset_bytes += offset_bytes(&key, committed.as_ref());
        self.offsets.extend(committed.map(|committed| (key, committed)));
    }

    /// Returns the producer's previous offset.
    fn put_pending(&mut self, (key, producer): PendingKey, committed: Option<Committed>) -> Option<Committed> {
        let mut sent = self.pending.remove(&key).unwrap_or_default();
        let previous = sent.iter().position(|(own, _)| *own == producer).map(|index| sent.remove(index).1);
        self.pending_bytes -= pending_bytes(&key, previous.as_ref());
        self.pending_bytes += pending_bytes(&key, committed.as_ref());
        sent.extend(committed.map(|committed| (producer, committed)));
        if !sent.is_empty() {
            self.pending.insert(key, sent);
        }
        previous
    }

    fn settle(&mut self, producer: i64, is_committed: bool) {
        let own = self.pending.keys().filter(|key| self.pending_offset(key, producer).is_some());
        for key in Vec::from_iter(own.cloned()) {
            let committed = self.put_pending((key.clone(), producer), None);
            if is_committed {
                self.put_offset(key, committed);
            }
        }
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
            Change::Pending(changes) => changes
                .iter()
                .map(|((key, producer), new)| {
                    let old = self.pending_offset(key, *producer);
                    pending_bytes(key, new.as_ref()).saturating_sub(pending_bytes(key, old))
                })
                .sum(),
            Change::Delete | Change::Settle { .. } | Change::Transaction(_) => 0,
        }
    }

    /// The records of a new base.
    pub fn copy(&self, name: &str) -> Vec<Entry> {
        let offsets = self.offsets.iter().map(|(key, committed)| (key.clone(), Some(committed.clone())));
        let mut changes =
            vec![Change::Members(self.version, self.membership.clone()), Change::Offsets(offsets.collect())];
        let mut pending = Vec::new();
        for (key, sent) in &self.pending {
            pending.extend(sent.iter().map(|(producer, it)| ((key.clone(), *producer), Some(it.clone()))));
        }
        if !pending.is_empty() {
            changes.push(Change::Pending(pending));
        }
        let entry = |(is_base, change)| Entry {
            group: name.to_owned(),
            owner: self.owner.clone(),
            used_at: self.used_at,
            is_base,
            change,
        };
        [true, false, false].into_iter().zip(changes).map(entry).collect()
    }
}

/// When this gateway has learned of the last new offset that a group was sent, by topic and partition.
#[derive(Default)]
struct SentTimes(BTreeMap<String, BTreeMap<i32, Instant>>);

impl SentTimes {
    fn note(&mut self, (topic, index): &(String, i32), now: Instant) {
        self.0.entry(topic.clone()).or_default().insert(*index, now);
    }

    /// Forgets the partitions for which the group has no offset.
    fn retain_those_of(&mut self, group: &StoredGroup) {
        self.0.retain(|topic, times| {
            times.retain(|index, _| {
                let key = (topic.clone(), *index);
                group.offsets.contains_key(&key) || group.pending.contains_key(&key)
            });
            !times.is_empty()
        });
    }
}

#[derive(Default)]
pub(crate) struct State {
    groups: BTreeMap<String, StoredGroup>,
    sent: HashMap<String, SentTimes>,
    pub transactions: Table,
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

    /// When this gateway has learned of the last new offset for a partition, whether plain or in a transaction.
    pub fn sent_at(&self, group: &str, (topic, index): &(String, i32)) -> Option<Instant> {
        self.sent.get(group)?.0.get(topic)?.get(index).copied()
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
        now: Instant,
    ) {
        self.applied_bytes += size as u64;
        if let Change::Transaction(transaction) = change {
            let (last, base_bytes, learned) = (number, self.applied_bytes, Learned::at(now));
            let stored =
                transaction.map(|transaction| Stored { owner, used_at, transaction, last, base_bytes, learned });
            return self.transactions.put(name, stored);
        }
        let before = self.groups.remove(&name).inspect(|group| {
            self.bytes -= group.bytes();
            self.bytes_by_owner.entry(group.owner.clone()).and_modify(|bytes| *bytes -= group.bytes());
        });
        let Some(mut group) = before.or_else(|| is_base.then(StoredGroup::default)) else { return };
        let mut sent = self.sent.remove(&name).unwrap_or_default();
        match change {
            Change::Members(version, membership) => {
                group.membership_bytes = membership.bytes();
                (group.version, group.membership) = (version, membership);
            }
            Change::Offsets(changes) => {
                for (key, committed) in changes {
                    if group.offsets.get(&key) != committed.as_ref() {
                        sent.note(&key, now);
                    }
                    group.put_offset(key, committed);
                }
            }
            Change::Pending(changes) => {
                for (key, committed) in changes {
                    if committed.is_some() && group.pending_offset(&key.0, key.1) != committed.as_ref() {
                        sent.note(&key.0, now);
                    }
                    group.put_pending(key, committed);
                }
            }
            Change::Settle { producer, is_committed } => group.settle(producer, is_committed),
            Change::Delete | Change::Transaction(_) => return,
        }
        if is_base {
            (group.base, group.base_bytes) = (number, self.applied_bytes);
            sent.retain_those_of(&group);
        }
        self.sent.insert(name.clone(), sent);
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
            ((topic, index), committed.map(|(offset, metadata)| Committed::new(offset, metadata)))
        });
        let members = (0..9).prop_map(|generation| Membership { generation, ..Membership::default() });
        prop_oneof![
            4 => proptest::collection::vec(offset, 0..4).prop_map(|changes| Some(Change::Offsets(changes))),
            2 => members.prop_map(|members| Some(Change::Members((1, members.generation.into()), members))),
            1 => Just(Some(Change::Delete)),
            2 => (0..3, 0..2_i64, 0..9_i64).prop_map(|(index, producer, offset)| {
                Some(Change::Pending(vec![((("t".into(), index), producer), Some(Committed::new(offset, "m".into())))]))
            }),
            1 => (0..2_i64, any::<bool>()).prop_map(|(producer, is_committed)| Some(Change::Settle { producer, is_committed })),
            2 => Just(None),
        ]
    }

    fn replay(log: &[Vec<u8>], from: usize) -> State {
        let mut state = State::default();
        for (number, bytes) in (0..).zip(log).skip(from) {
            state.apply(SeqNum::from_raw(number), 0, Entry::decode(bytes.clone().into()).unwrap(), Instant::now());
        }
        state
    }

    fn commit(count: i32, committed: &Committed) -> Entry {
        let changes = (0..count).map(|index| (("t".to_owned(), index), Some(committed.clone())));
        let change = Change::Offsets(changes.collect());
        Entry { group: "g".into(), owner: String::new(), used_at: 0, is_base: true, change }
    }

    #[test]
    fn topic_ids_and_epochs_follow_the_released_layout() {
        let released = [&b"\x02g\x01"[..], &[0; 8], b"\x01\x01\x02\x02t\0\0\0\0\x01", &[0; 7], b"\x07\x01\0"].concat();
        let old = Committed::new(7, String::new());
        assert_eq!(Entry::decode(released.clone().into()), Ok(commit(1, &old)));
        let new = commit(1, &Committed { leader_epoch: 3, topic: Uuid::max(), ..old });
        let bytes = new.encode().unwrap();
        assert_eq!(bytes, [&released[..], &[0xff; 16], &[0, 0, 0, 3]].concat());
        assert_eq!(Entry::decode(bytes.into()), Ok(new));
    }

    #[test]
    fn the_largest_group_fits_into_records() {
        let parts = commit(40_000, &Committed::new(7, String::new())).split();
        let log: Vec<_> = parts.iter().map(|part| part.encode().unwrap()).collect();
        assert!(log.iter().all(|record| record.len() < 1 << 20));
        let state = replay(&log, 0);
        assert_eq!(state.get("g").map(|group| (group.offsets.len(), group.base.to_raw())), Some((40_000, 0)));
    }

    #[test]
    fn the_order_of_sending_survives_a_copy_and_decides_what_a_commit_outdates() {
        let key = ("t".to_owned(), 0);
        let send = |producer: i64| {
            let change =
                Change::Pending(vec![((key.clone(), producer), Some(Committed::new(producer, String::new())))]);
            Entry { change, ..commit(0, &Committed::new(0, String::new())) }.encode().unwrap()
        };
        let copy = replay(&[9, 3, 5, 9].map(send), 0).get("g").unwrap().copy("g");
        let state = replay(&Vec::from_iter(copy.iter().map(|entry| entry.encode().unwrap())), 0);
        let outdated = |producer, is_committed| {
            let removals = state.get("g").unwrap().outdated_by(&Change::Settle { producer, is_committed });
            Vec::from_iter(removals.into_iter().map(|((_, producer), _)| producer))
        };
        assert_eq!([3, 5, 9, 4].map(|producer| outdated(producer, true)), [vec![], vec![3], vec![3, 5], vec![]]);
        assert_eq!(outdated(9, false), [0; 0]);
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
