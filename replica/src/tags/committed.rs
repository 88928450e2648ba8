//! The committed state of tags: last numbers and trim points.
//!
//! The last numbers of all colors share one table, so a color with one tag costs little more than that tag. A change
//! that affects many tags takes effect at once, and [`Committed::clean_up`] frees their memory in steps.

use std::sync::Arc;

use flexlog_protocol::limits::MAX_TAG_BYTES;
use flexlog_protocol::quota::KEY_PREFIX;
use flexlog_protocol::table::{Block, Rank, Scan, Table};
use flexlog_protocol::transaction::HOLD_PREFIX;
use flexlog_protocol::{Color, SeqNum, limit, visit};
use imbl::{OrdMap, OrdSet};
use prost::encoding::{decode_varint, encode_varint};

use super::codec;
use super::numbers::{ByNumber, Numbers, number_of};
use super::trims::{Size, Trims};
use crate::message::RestoreError;

/// The most last numbers of dropped colors that one step frees.
const FREED_PER_STEP: usize = 2048;
/// The length of a color's id in a key.
const ID: usize = size_of::<u64>();

/// A change to the tags of one color.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change<'a> {
    Last(&'a [u8], Option<SeqNum>),
    TrimPoint(&'a [u8], SeqNum),
    /// See [`Totals::released`].
    Released(SeqNum),
    ColorTrimmed(SeqNum),
    ColorDropped,
}

/// Calls `with` with the key of a tag in [`Committed::lasts`].
#[inline]
fn with_key<T>(color: Color, tag: &[u8], with: impl FnOnce(&[u8]) -> T) -> T {
    let mut key = [0; ID + MAX_TAG_BYTES];
    key[..ID].copy_from_slice(&color.0.to_be_bytes());
    key[ID..][..tag.len()].copy_from_slice(tag);
    with(&key[..ID + tag.len()])
}

/// The color that a key begins with, and the rest.
pub(crate) fn split_key(key: &[u8]) -> Option<(Color, &[u8])> {
    key.split_first_chunk().map(|(id, rest)| (Color(u64::from_be_bytes(*id)), rest))
}

/// What is known of all last numbers of one color.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Totals {
    /// How many are of idempotency keys, and how many of the holds of open transactions.
    keys: usize,
    holds: usize,
    pub(crate) lasts: Size,
    /// Tags without a last number may have records up to here.
    pub(crate) released: Option<SeqNum>,
}

impl Totals {
    /// Its fields as varints, in their order.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(16);
        let counts = [self.keys, self.holds, self.lasts.tags, self.lasts.bytes].map(|count| count as u64);
        counts.into_iter().chain(self.released.map(SeqNum::to_raw)).for_each(|it| encode_varint(it, &mut bytes));
        bytes
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Self {
        let mut next = || (!bytes.is_empty()).then(|| decode_varint(&mut bytes).unwrap_or_default());
        let [keys, holds, tags, bytes] = [(); 4].map(|()| next().unwrap_or_default() as usize);
        Self { keys, holds, lasts: Size { tags, bytes }, released: next().map(SeqNum::from_raw) }
    }

    pub(crate) fn has_had_keys(&self) -> bool {
        self.keys > 0 || self.released.is_some()
    }

    fn count(&mut self, tag: &[u8], is_added: bool) {
        self.lasts.count(tag, is_added);
        for (count, prefix) in [(&mut self.keys, KEY_PREFIX), (&mut self.holds, HOLD_PREFIX)] {
            if tag.starts_with(prefix.as_bytes()) {
                *count = if is_added { *count + 1 } else { *count - 1 };
            }
        }
    }
}

/// Ranks the [`Totals`] with idempotency keys at 0.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeysFirst;

impl Rank for KeysFirst {
    fn rank(value: &[u8]) -> u64 {
        u64::from(value.first() == Some(&0))
    }
}

/// The committed tags of all colors. A clone takes constant time, and shares their memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Committed {
    /// Under the color's id in big-endian order, followed by the tag.
    lasts: Numbers,
    /// The colors whose entries in `lasts` no longer count.
    dropped: OrdSet<Color>,
    /// The [`Totals`] of the colors that have any, under their ids.
    totals: Table<KeysFirst>,
    /// The colors with holds.
    held: OrdSet<Color>,
    trims: OrdMap<Color, Arc<Trims>>,
    /// The colors that have redundant trim points.
    unpruned: OrdSet<Color>,
    pub(super) last_count: usize,
    pub(super) trim_count: usize,
    /// The length of the last numbers as changes, and that of the rest.
    last_bytes: usize,
    other_bytes: usize,
}

impl Committed {
    pub(crate) fn last(&self, color: Color, tag: &[u8]) -> Option<SeqNum> {
        with_key(color, tag, |key| self.lasts.get(key)).filter(|_| !self.is_dropped(color))
    }

    /// The tags of a color from `from` on whose last numbers are at most `upto`, ascending.
    pub(crate) fn lasts(
        &self,
        color: Color,
        from: &[u8],
        upto: SeqNum,
    ) -> impl Iterator<Item = (Vec<u8>, SeqNum)> + use<> {
        let (id, is_dropped) = (color.0.to_be_bytes(), self.is_dropped(color));
        let scan = self.lasts.scan(&[&id, from].concat(), upto).within(&id);
        scan.map_while(move |key, last| (!is_dropped).then(|| (key[ID..].to_vec(), number_of(last))))
    }

    /// The entries of the table of last numbers from a key on, with those of [dropped](Self::is_dropped) colors.
    pub(crate) fn lasts_from(&self, key: &[u8]) -> Scan<ByNumber> {
        self.lasts.0.iter_from(key)
    }

    pub(crate) fn is_dropped(&self, color: Color) -> bool {
        !self.dropped.is_empty() && self.dropped.contains(&color)
    }

    pub(crate) fn totals(&self, color: Color) -> Totals {
        self.totals.get(&color.0.to_be_bytes()).map(Totals::decode).unwrap_or_default()
    }

    /// The colors from `from` on that have last numbers or released tags, ascending.
    pub(crate) fn totals_from(&self, from: Color) -> impl Iterator<Item = (Color, Totals)> + use<> {
        let scan = self.totals.iter_from(&from.0.to_be_bytes());
        scan.map_while(|key, totals| Some((split_key(key)?.0, Totals::decode(totals))))
    }

    /// The colors from `from` on that have idempotency keys, ascending.
    pub(crate) fn keyed_from(&self, from: Color) -> impl Iterator<Item = Color> + use<> {
        self.totals.scan(&from.0.to_be_bytes(), 0).map_while(|key, _| Some(split_key(key)?.0))
    }

    /// The colors with the holds of open transactions.
    pub(crate) fn held(&self) -> &OrdSet<Color> {
        &self.held
    }

    pub(crate) fn trims(&self, color: Color) -> Option<&Trims> {
        self.trims.get(&color).map(Arc::as_ref)
    }

    /// The colors from `from` on that have trim points, ascending.
    pub(crate) fn trims_from(&self, from: Color) -> impl Iterator<Item = (Color, &Arc<Trims>)> {
        self.trims.range(from..).inspect(|_| visit!(1)).map(|(color, trims)| (*color, trims))
    }

    /// The colors with trim points that `other` may lack.
    pub(crate) fn trimmed_since(&self, other: &Self) -> impl Iterator<Item = Color> {
        let is_shared = |color, trims| other.trims.get(&color).is_some_and(|theirs| Arc::ptr_eq(trims, theirs));
        self.trims_from(Color(0)).filter_map(move |(color, trims)| (!is_shared(color, trims)).then_some(color))
    }

    /// An upper bound on the length of their encoding, with the last numbers in blocks or as changes.
    pub(crate) fn encoded_bytes(&self, is_in_blocks: bool) -> usize {
        self.other_bytes + if is_in_blocks { self.lasts.0.bytes() } else { self.last_bytes }
    }

    pub(crate) fn apply(&mut self, color: Color, change: Change<'_>) {
        match change {
            Change::Last(tag, last) => self.put_lasts(color, [(tag, last)]),
            Change::TrimPoint(tag, point) => {
                self.update_trims(color, |trims, has_last| trims.put(tag, Some(point), has_last));
            }
            Change::Released(upto) => self.update_totals(color, |it| it.released = it.released.max(Some(upto))),
            Change::ColorTrimmed(upto) => {
                self.update_totals(color, |totals| _ = totals.released.take_if(|released| *released <= upto));
                self.update_trims(color, |trims, _| match trims.highest > upto {
                    true => trims.redundant_upto = trims.redundant_upto.max(Some(upto)),
                    false => *trims = Trims::default(),
                });
                self.prune(color);
            }
            Change::ColorDropped => {
                self.update_trims(color, |trims, _| *trims = Trims::default());
                self.update_totals(color, |totals| *totals = Totals::default());
                self.dropped.insert(color);
            }
        }
    }

    /// Sets or removes last numbers, in this order.
    pub(super) fn put_lasts<'a>(&mut self, color: Color, lasts: impl IntoIterator<Item = (&'a [u8], Option<SeqNum>)>) {
        while self.is_dropped(color) {
            self.free(color, FREED_PER_STEP);
        }
        let mut totals = None;
        for (tag, last) in lasts {
            if with_key(color, tag, |key| self.lasts.put(key, last)).is_some() == last.is_some() {
                continue;
            }
            totals.get_or_insert_with(|| self.totals(color)).count(tag, last.is_some());
            if self.trims(color).is_some_and(|trims| trims.points.get(tag).is_some()) {
                self.update_trims(color, |trims, _| trims.with_last.count(tag, last.is_some()));
            }
        }
        if let Some(changed) = totals {
            self.update_totals(color, |totals| *totals = changed);
        }
    }

    /// Adds a block of last numbers that are above all others. It must precede all changes to its colors.
    pub(crate) fn restore_block(&mut self, block: Block) -> Result<(), RestoreError> {
        let mut added: Vec<(Color, Totals)> = Vec::new();
        let mut is_valid = self.trims.is_empty() && self.dropped.is_empty();
        block.for_each(|key, _| {
            let Some((color, tag)) = split_key(key).filter(|(_, tag)| tag.len() <= MAX_TAG_BYTES) else {
                return is_valid = false;
            };
            if added.last().is_none_or(|(last, _)| *last != color) {
                added.push((color, self.totals(color)));
            }
            added.iter_mut().rev().take(1).for_each(|(_, totals)| totals.count(tag, true));
        });
        if !is_valid || !self.lasts.0.push(block) {
            return Err(RestoreError("its tags are damaged".into()));
        }
        added.into_iter().for_each(|(color, added)| self.update_totals(color, |totals| *totals = added));
        Ok(())
    }

    /// Changes a color's totals, and keeps those of all colors current.
    fn update_totals(&mut self, color: Color, change: impl FnOnce(&mut Totals)) {
        let before = self.totals(color);
        let mut after = before;
        change(&mut after);
        if after == before {
            return;
        }
        let overhead = codec::overhead(color);
        let released_bytes = |totals: Totals| totals.released.map_or(0, |_| overhead + 1);
        self.last_count = self.last_count + after.lasts.tags - before.lasts.tags;
        self.last_bytes = self.last_bytes + after.lasts.with(overhead) - before.lasts.with(overhead);
        self.other_bytes = self.other_bytes + released_bytes(after) - released_bytes(before);
        match (before.holds, after.holds) {
            (0, 1..) => _ = self.held.insert(color),
            (1.., 0) => _ = self.held.remove(&color),
            _ => {}
        }
        let value = (after != Totals::default()).then(|| after.encode());
        self.totals.put(&color.0.to_be_bytes(), value.as_deref(), |_| ());
    }

    /// Like [`Self::update_totals`]. `change` can ask whether a tag has a last number.
    fn update_trims<T>(&mut self, color: Color, change: impl FnOnce(&mut Trims, &dyn Fn(&[u8]) -> bool) -> T) -> T {
        let is_dropped = self.is_dropped(color);
        let trims = Arc::make_mut(self.trims.entry(color).or_default());
        let before = trims.size;
        let result = change(trims, &|tag| !is_dropped && with_key(color, tag, |key| self.lasts.get(key)).is_some());
        let (after, overhead) = (trims.size, codec::overhead(color));
        self.trim_count = self.trim_count + after.tags - before.tags;
        self.other_bytes = self.other_bytes + after.with(overhead) - before.with(overhead);
        if after.tags == 0 {
            self.trims.remove(&color);
        }
        result
    }

    fn prune(&mut self, color: Color) {
        if !self.update_trims(color, |trims, has_last| trims.prune(has_last)) {
            self.unpruned.insert(color);
        }
    }

    /// Removes up to `most` last numbers of a dropped color. Returns how many.
    fn free(&mut self, color: Color, most: usize) -> usize {
        let id = color.0.to_be_bytes();
        let keys = Vec::from_iter(self.lasts_from(&id).within(&id).map_while(|key, _| Some(key.to_vec())).take(most));
        keys.iter().for_each(|key| _ = self.lasts.put(key, None));
        if keys.len() < most {
            self.dropped.remove(&color);
        }
        keys.len()
    }

    pub(crate) fn needs_cleanup(&self) -> bool {
        !self.unpruned.is_empty() || !self.dropped.is_empty()
    }

    /// Frees a bounded amount of memory.
    pub(super) fn clean_up(&mut self) {
        if let Some(color) = self.unpruned.remove_min() {
            self.prune(color);
        }
        let mut left = limit!(FREED_PER_STEP);
        while let Some(&color) = self.dropped.get_min().filter(|_| left > 0) {
            left -= self.free(color, left).max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::probes::take_visits;

    use super::*;

    #[test]
    fn trims_and_drops_take_effect_at_once_and_free_memory_in_steps() {
        let (color, n) = (Color(1), SeqNum::from_raw);
        for count in [2500_u64, 25_000] {
            let mut all = Committed::default();
            for at in 1..=count {
                all.apply(color, Change::Last(&at.to_be_bytes(), Some(n(at))));
                all.apply(color, Change::TrimPoint(&at.to_be_bytes(), n(at)));
            }
            let finish = |all: &mut Committed| loop {
                assert!(take_visits() <= 3 * FREED_PER_STEP);
                if !all.needs_cleanup() {
                    return (all.lasts.0.len() + 2 * all.trim_count) as u64;
                }
                all.clean_up();
            };
            take_visits();
            all.apply(color, Change::ColorTrimmed(n(count / 2)));
            assert_eq!(all.trims(color).unwrap().get(&(count / 2).to_be_bytes()), None);
            assert_eq!(finish(&mut all), 2 * count);
            let trims = all.trims(color).unwrap();
            assert!(trims.descending().map(|(_, point)| point).eq((count / 2 + 1..=count).rev().map(n)));
            assert_eq!((trims.with_last, trims.size.with(1) as u64), (trims.size, 9 * count / 2));
            take_visits();
            all.apply(color, Change::ColorDropped);
            assert_eq!((all.last(color, &count.to_be_bytes()), all.encoded_bytes(false)), (None, 0));
            assert_eq!(finish(&mut all), 0);
        }
    }

    #[test]
    fn colors_with_keys_or_holds_are_found_without_visiting_the_others() {
        let mut all = Committed::default();
        for color in (0..20_000).map(Color) {
            all.apply(color, Change::Last(b"t", Some(SeqNum::MIN)));
        }
        for last in [Some(SeqNum::MIN), None] {
            all.apply(Color(7000), Change::Last(b"idempotency-key:a", last));
            all.apply(Color(9000), Change::Last(b"kafka.open:1", last));
            take_visits();
            assert!(all.keyed_from(Color(0)).eq(last.map(|_| Color(7000))) && take_visits() < 400);
            assert!(all.held().iter().eq(last.map(|_| &Color(9000))));
        }
    }
}
