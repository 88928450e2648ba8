//! The in-memory state of the metadata at one revision.

use flexlog_protocol::journal::IDLE_COLORS_LEVEL;
use flexlog_protocol::table::{Block, Builder, Rank, Table};
use flexlog_protocol::{Color, Position, ReplicaId, ShardId};

use super::packed::{Form, Packed, Writes};
use crate::key::{Key, Kind, Value};
use crate::metadata::{Changes, Page, Revision, Versioned};
use crate::name::ColorName;
use crate::nodes::ROOT;

/// A snapshot of up to this many records is text, which people can read.
const MAX_TEXT_RECORDS: usize = 4096;
/// An estimate of the bytes that a line of text adds to a record.
const TEXT_OVERHEAD: usize = 64;

/// The first byte of each kind's keys. The id in big-endian order follows, or the name.
fn prefix_of(kind: Kind) -> u8 {
    match kind {
        Kind::Cluster => 0,
        Kind::Position => 1,
        Kind::Shard => 2,
        Kind::Replica => 3,
        Kind::Color => 4,
        Kind::ColorName => 5,
        Kind::Access => 6,
    }
}

fn encode_key(key: &Key) -> Vec<u8> {
    let rest: &[u8] = match key {
        Key::Cluster | Key::Access => &[],
        Key::Position(Position(id)) | Key::Shard(ShardId(id)) | Key::Replica(ReplicaId(id)) => &id.to_be_bytes(),
        Key::Color(Color(id)) => &id.to_be_bytes(),
        Key::ColorName(name) => name.as_str().as_bytes(),
    };
    [&[prefix_of(key.kind())], rest].concat()
}

fn decode_key(bytes: &[u8]) -> Option<Key> {
    let id = |bytes: &[u8]| bytes.try_into().ok().map(u32::from_be_bytes);
    Some(match bytes.split_first()? {
        (0, []) => Key::Cluster,
        (1, rest) => Key::Position(Position(id(rest)?)),
        (2, rest) => Key::Shard(ShardId(id(rest)?)),
        (3, rest) => Key::Replica(ReplicaId(id(rest)?)),
        (4, rest) => Key::Color(Color(u64::from_be_bytes(rest.try_into().ok()?))),
        (5, rest) => Key::ColorName(ColorName::new(str::from_utf8(rest).ok()?).ok()?),
        (6, []) => Key::Access,
        _ => return None,
    })
}

/// Splits an entry's value into its version, which is a varint, and its record.
fn split(value: &[u8]) -> (Revision, &[u8]) {
    postcard::take_from_bytes(value).unwrap_or_default()
}

fn unpack(value: &[u8]) -> Versioned {
    let (version, record) = split(value);
    Versioned { version, value: Packed::value_of(record) }
}

/// Ranks [plain](Form::Plain) colors above all other records.
#[derive(Clone, Debug, Default)]
struct PlainLast;

impl Rank for PlainLast {
    fn rank(value: &[u8]) -> u64 {
        Form::is_plain(split(value).1).into()
    }
}

/// All records, at about 70 bytes for a color and its name. A clone takes constant time, and shares all that does not
/// change afterwards.
#[derive(Clone, Debug, Default)]
pub struct State {
    entries: Table<PlainLast>,
    revision: Revision,
}

impl State {
    /// An empty state at `revision`.
    #[must_use]
    pub fn at(revision: Revision) -> Self {
        Self { revision, ..Self::default() }
    }

    /// The revision of the last transaction.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub(in crate::stores) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether its snapshot consists of [blocks](Self::blocks), which the previous release cannot read.
    pub(super) fn is_saved_in_blocks(&self) -> bool {
        let level = || {
            if let Value::Position(root) = self.get(&Key::Position(ROOT))?.value { Some(root.level()) } else { None }
        };
        self.len() > MAX_TEXT_RECORDS && level() >= Some(IDLE_COLORS_LEVEL)
    }

    /// An estimate of the size of its snapshot in bytes.
    pub(super) fn live_bytes(&self) -> u64 {
        let text_bytes = if self.is_saved_in_blocks() { 0 } else { TEXT_OVERHEAD * self.len() };
        (self.entries.bytes() / 3 * 4 + text_bytes) as u64
    }

    pub(in crate::stores) fn entries(&self) -> impl Iterator<Item = (Key, Versioned)> + use<> {
        self.entries.iter_from(&[]).map_while(|key, value| Some((decode_key(key)?, unpack(value))))
    }

    /// All records in their binary form, ascending.
    pub(super) fn blocks(&self) -> impl Iterator<Item = Block> + use<> {
        let (mut entries, mut block) = (self.entries.iter_from(&[]), Builder::default());
        std::iter::from_fn(move || {
            while !block.is_full()
                && let Some((key, value)) = entries.next_entry()
            {
                block.push(key, value);
            }
            (!block.is_empty()).then(|| block.take())
        })
    }

    /// Adds the bytes of the next of the [blocks](Self::blocks). `None` if they are invalid.
    pub(super) fn restore_block(&mut self, bytes: &[u8]) -> Option<()> {
        let (block, mut is_valid) = (Block::from_bytes(bytes)?, true);
        block.for_each(|key, value| {
            let (version, record) = split(value);
            let entry = decode_key(key).zip(Form::decode(record));
            is_valid &= version <= self.revision && entry.is_some_and(|(key, form)| form.belongs_under(&key));
        });
        (is_valid && self.entries.push(block)).then_some(())
    }

    pub(in crate::stores) fn version(&self, key: &Key) -> Option<Revision> {
        self.entries.get(&encode_key(key)).map(|value| split(value).0)
    }

    /// See [`crate::Metadata::get`].
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Versioned> {
        self.entries.get(&encode_key(key)).map(unpack)
    }

    /// See [`crate::Metadata::list`].
    #[must_use]
    pub fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Page {
        self.select(kind, after, limit, u64::MAX, |_| true)
    }

    /// Like [`State::list`], but of the live colors with one shard it has only those on `shard` that have a setting.
    #[must_use]
    pub fn list_for(&self, shard: Option<ShardId>, kind: Kind, after: Option<&Key>, limit: usize) -> Page {
        self.select(kind, after, limit, 0, |form| form.narrow().is_none_or(|it| Some(ShardId(it.shard)) == shard))
    }

    fn select(&self, kind: Kind, after: Option<&Key>, limit: usize, rank: u64, wanted: impl Fn(&Form) -> bool) -> Page {
        let prefix = vec![prefix_of(kind)];
        let from = after.map(|after| [encode_key(after), vec![0]].concat()).unwrap_or_default().max(prefix.clone());
        let entries = self.entries.scan(&from, rank).within(&prefix).map_while(|key, value| {
            let is_wanted = wanted(&Form::decode(split(value).1)?);
            Some(is_wanted.then(|| Some((decode_key(key)?, unpack(value)))).flatten())
        });
        Page { entries: entries.flatten().take(limit).collect(), revision: self.revision }
    }

    /// See [`crate::Metadata::colors_of`].
    #[must_use]
    pub fn colors_of(&self, shard: ShardId) -> Vec<Color> {
        let prefix = [prefix_of(Kind::Color)];
        let colors = self.entries.iter_from(&prefix).within(&prefix).map_while(|key, value| {
            let (Key::Color(color), record) = (decode_key(key)?, split(value).1) else { return None };
            let is_on_shard = match Form::shard_of(record) {
                Some(own) => own == shard,
                None => matches!(Form::decode(record)?.value()?, Value::Color(it) if it.shards.contains(&shard)),
            };
            Some(is_on_shard.then_some(color))
        });
        colors.flatten().collect()
    }

    /// Inserts an entry from a snapshot or a listing, without advancing the revision.
    pub fn restore(&mut self, key: &Key, version: Revision, value: &Value) {
        self.set(key, version, Some(&Packed::new(value)));
    }

    /// Applies the changes that a watch has delivered.
    pub fn follow(&mut self, changes: &Changes) {
        self.write(changes.revision, writes_of(changes));
    }

    /// Applies a transaction whose conditions hold. Returns its writes, without the deletes of absent keys.
    pub(super) fn write(&mut self, revision: Revision, mut writes: Writes) -> Writes {
        self.revision = revision;
        writes.retain(|(key, value)| self.set(key, revision, value.as_ref()) || value.is_some());
        writes
    }

    /// Returns whether the key was present.
    fn set(&mut self, key: &Key, version: Revision, record: Option<&Packed>) -> bool {
        // Memory has space for a number.
        let value = record.map(|record| [&postcard::to_vec(&version).unwrap_or_default(), &record.0[..]].concat());
        self.entries.put(&encode_key(key), value.as_deref(), |_| ()).is_some()
    }
}

pub(super) fn writes_of(changes: &Changes) -> Writes {
    changes.changes.iter().map(|change| (change.key.clone(), change.value.as_ref().map(Packed::new))).collect()
}
