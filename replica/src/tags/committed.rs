//! The committed state of tags: last numbers and trim points.
//!
//! A change that affects many tags takes effect at once, and [`Committed::clean_up`] frees their memory in steps.

use std::sync::Arc;

use flexlog_protocol::quota::KEY_PREFIX;
use flexlog_protocol::table::{Block, Rank, Table};
use flexlog_protocol::transaction::HOLD_PREFIX;
use flexlog_protocol::{Color, SeqNum, visit};
use imbl::{OrdMap, OrdSet};
use prost::encoding::{decode_varint, encode_varint};

use super::codec;
use super::lasts::{Lasts, split_key};
use super::trims::{Size, Trims};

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
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(16);
        let counts = [self.keys, self.holds, self.lasts.tags, self.lasts.bytes].map(|count| count as u64);
        counts.into_iter().chain(self.released.map(SeqNum::to_raw)).for_each(|it| encode_varint(it, &mut bytes));
        bytes
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Self {
        let mut next = || (!bytes.is_empty()).then(|| decode_varint(&mut bytes).unwrap_or_default());
        let [keys, holds, tags, bytes] = [(); 4].map(|()| next().unwrap_or_default() as u32 as usize);
        Self { keys, holds, lasts: Size { tags, bytes }, released: next().map(SeqNum::from_raw) }
    }

    pub(crate) fn has_had_keys(&self) -> bool {
        self.keys > 0 || self.released.is_some()
    }

    fn count(&mut self, tag: &[u8], is_added: bool) {
        self.lasts.count(tag, is_added);
        for (count, prefix) in [(&mut self.keys, KEY_PREFIX), (&mut self.holds, HOLD_PREFIX)] {
            if tag.starts_with(prefix.as_bytes()) {
                *count = count.saturating_add_signed(if is_added { 1 } else { -1 });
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
    pub(crate) lasts: Lasts,
    /// The [`Totals`] of the colors that have any, under their ids.
    pub(crate) totals: Table<KeysFirst>,
    /// The colors with holds.
    held: OrdSet<Color>,
    trims: OrdMap<Color, Arc<Trims>>,
    /// The colors that have redundant trim points.
    unpruned: OrdSet<Color>,
    pub(super) last_count: usize,
    pub(super) trim_count: usize,
    /// The length of the last numbers as changes, and that of the rest.
    pub(crate) last_bytes: usize,
    other_bytes: usize,
}

impl Committed {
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

    /// An upper bound on the length of their encoding, with the last numbers in blocks or as changes. Blocks leave out
    /// the last numbers if there is a base, but have its index.
    pub(crate) fn encoded_bytes(&self, is_in_blocks: bool) -> usize {
        let lasts = self.lasts.base().map_or(self.lasts.delta_bytes(), |base| base.pages().index_bytes());
        self.other_bytes + if is_in_blocks { lasts + self.totals.bytes() } else { self.last_bytes }
    }

    /// A change of a last number is counted only if `counts`, which needs all of them in memory.
    pub(crate) fn apply(&mut self, color: Color, change: Change<'_>, counts: bool) {
        match change {
            Change::Last(tag, last) => {
                if self.lasts.put(color, tag, last) != last.is_some() && counts {
                    self.count(color, [(tag, last.is_some())]);
                }
            }
            Change::TrimPoint(tag, point) => self.update_trims(color, |trims| trims.put(tag, Some(point))),
            Change::Released(upto) => self.update_totals(color, |it| it.released = it.released.max(Some(upto))),
            Change::ColorTrimmed(upto) => {
                self.update_totals(color, |totals| _ = totals.released.take_if(|released| *released <= upto));
                self.update_trims(color, |trims| match trims.highest > upto {
                    true => trims.redundant_upto = trims.redundant_upto.max(Some(upto)),
                    false => *trims = Trims::default(),
                });
                self.prune(color);
            }
            Change::ColorDropped => {
                self.update_trims(color, |trims| *trims = Trims::default());
                self.update_totals(color, |totals| *totals = Totals::default());
                self.lasts.drop_color(color);
            }
        }
    }

    /// Counts tags that have gained a last number, or lost it.
    pub(super) fn count<'a>(&mut self, color: Color, tags: impl IntoIterator<Item = (&'a [u8], bool)>) {
        self.update_totals(color, |totals| tags.into_iter().for_each(|(tag, is_added)| totals.count(tag, is_added)));
    }

    pub(crate) fn restore_totals(&mut self, color: Color, encoded: &[u8]) {
        self.update_totals(color, |totals| *totals = Totals::decode(encoded));
    }

    /// Adds a block of totals that are above all others. Returns whether it is valid.
    pub(crate) fn restore_totals_block(&mut self, block: Block) -> bool {
        let mut is_valid = true;
        block.for_each(|key, encoded| match split_key(key) {
            Some((color, [])) => self.sum_up(color, Totals::default(), Totals::decode(encoded)),
            _ => is_valid = false,
        });
        is_valid && self.totals.push(block)
    }

    /// Changes a color's totals, and keeps those of all colors current.
    fn update_totals(&mut self, color: Color, change: impl FnOnce(&mut Totals)) {
        let before = self.totals(color);
        let mut after = before;
        change(&mut after);
        if after == before {
            return;
        }
        self.sum_up(color, before, after);
        let value = (after != Totals::default()).then(|| after.encode());
        self.totals.put(&color.0.to_be_bytes(), value.as_deref(), |_| ());
    }

    fn sum_up(&mut self, color: Color, before: Totals, after: Totals) {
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
    }

    /// Like [`Self::update_totals`].
    fn update_trims<T>(&mut self, color: Color, change: impl FnOnce(&mut Trims) -> T) -> T {
        let trims = Arc::make_mut(self.trims.entry(color).or_default());
        let before = trims.size;
        let result = change(trims);
        let (after, overhead) = (trims.size, codec::overhead(color));
        self.trim_count = self.trim_count + after.tags - before.tags;
        self.other_bytes = self.other_bytes + after.with(overhead) - before.with(overhead);
        if after.tags == 0 {
            self.trims.remove(&color);
        }
        result
    }

    fn prune(&mut self, color: Color) {
        if !self.update_trims(color, Trims::prune) {
            self.unpruned.insert(color);
        }
    }

    pub(crate) fn needs_cleanup(&self) -> bool {
        !self.unpruned.is_empty() || self.lasts.needs_cleanup()
    }

    /// Frees a bounded amount of memory.
    pub(super) fn clean_up(&mut self) {
        if let Some(color) = self.unpruned.remove_min() {
            self.prune(color);
        }
        self.lasts.clean_up();
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::probes::take_visits;

    use super::*;
    use crate::tags::lasts::FREED_PER_STEP;

    #[test]
    fn trims_and_drops_take_effect_at_once_and_free_memory_in_steps() {
        let (color, n) = (Color(1), SeqNum::from_raw);
        for count in [2500_u64, 25_000] {
            let mut all = Committed::default();
            for at in 1..=count {
                all.apply(color, Change::Last(&at.to_be_bytes(), Some(n(at))), true);
                all.apply(color, Change::TrimPoint(&at.to_be_bytes(), n(at)), true);
            }
            let finish = |all: &mut Committed| loop {
                assert!(take_visits() <= 3 * FREED_PER_STEP);
                if !all.needs_cleanup() {
                    return (all.last_count + 2 * all.trim_count) as u64;
                }
                all.clean_up();
            };
            take_visits();
            all.apply(color, Change::ColorTrimmed(n(count / 2)), true);
            assert_eq!(all.trims(color).unwrap().get(&(count / 2).to_be_bytes()), None);
            assert_eq!(finish(&mut all), 2 * count);
            let trims = all.trims(color).unwrap();
            assert!(trims.descending().map(|(_, point)| point).eq((count / 2 + 1..=count).rev().map(n)));
            assert_eq!(trims.size.with(1) as u64, 9 * count / 2);
            take_visits();
            all.apply(color, Change::ColorDropped, true);
            assert_eq!((all.lasts.get(color, &count.to_be_bytes()).unwrap(), all.encoded_bytes(false)), (None, 0));
            assert_eq!((finish(&mut all), all.lasts.delta_bytes()), (0, 0));
        }
    }

    #[test]
    fn colors_with_keys_or_holds_are_found_without_visiting_the_others() {
        let mut all = Committed::default();
        for color in (0..20_000).map(Color) {
            all.apply(color, Change::Last(b"t", Some(SeqNum::MIN)), true);
        }
        for last in [Some(SeqNum::MIN), None] {
            all.apply(Color(7000), Change::Last(b"idempotency-key:a", last), true);
            all.apply(Color(9000), Change::Last(b"kafka.open:1", last), true);
            take_visits();
            assert!(all.keyed_from(Color(0)).eq(last.map(|_| Color(7000))) && take_visits() < 400);
            assert!(all.held().iter().eq(last.map(|_| &Color(9000))));
        }
    }
}
