//! The index from numbers to records: for each color, runs of contiguous numbers, 8 bytes a number.
//!
//! A run lies within one epoch and has at most [`MAX_RUN_LEN`] numbers, so that growing copies little and trimming
//! releases memory. A number without a record is either between runs, or [`NONE`] within one. A *removed* record (void,
//! or trimmed under all of its tags) stays readable as long as its segment exists, but does not pin it.
//!
//! A color without records in the area has only its trim point here.

mod trims;
pub(crate) mod zones;

use std::collections::{BTreeSet, VecDeque};

use flexlog_protocol::{Color, SeqNum, Tag};
use rustc_hash::FxHashMap;

use crate::index::trims::TrimPoints;
use crate::index::zones::{AppendSums, Zone, Zones};
use crate::tag_index::TagIndex;

/// The most tags of records that are forgotten at once, while the engine waits.
pub(crate) const TAGS_PER_STEP: usize = 8192;
/// The maximum number of entries in a run.
const MAX_RUN_LEN: usize = 1 << 16;
/// A gap in the numbers up to this long is filled with [`NONE`]; a longer one begins a new run.
const MAX_FILLED_GAP: u32 = 64;

/// A record's location: its entry's area offset, its index in that entry, and a flag for removed records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Loc(u64);

const NONE: Loc = Loc(u64::MAX);
const REMOVED: u64 = 1 << 23;

impl Loc {
    /// `entry` is the area offset of the entry, a multiple of 8.
    #[inline]
    pub(crate) fn new(entry: u64, index: u32) -> Self {
        Self((entry / 8) << 24 | u64::from(index))
    }

    pub(crate) fn entry(self) -> u64 {
        (self.0 >> 24) * 8
    }

    pub(crate) fn index(self) -> u32 {
        self.0 as u32 & 0x7f_ffff
    }

    pub(crate) fn is_removed(self) -> bool {
        self.0 & REMOVED != 0
    }

    /// Whether both locations name the same record, ignoring the removed flag.
    fn is_same_record(self, other: Self) -> bool {
        self.0 | REMOVED == other.0 | REMOVED
    }
}

#[derive(Debug)]
struct Run {
    /// The number of `locs[0]`, trimmed or not.
    first: SeqNum,
    locs: Vec<Loc>,
    /// The number of leading entries that are trimmed or forgotten.
    skipped: usize,
}

impl Run {
    /// The index that `number` has, or would have, in the run.
    fn offset(&self, number: SeqNum) -> Option<usize> {
        (number >= self.first && number.epoch() == self.first.epoch())
            .then(|| (number.counter() - self.first.counter()) as usize)
    }

    fn number(&self, offset: usize) -> SeqNum {
        SeqNum::new(self.first.epoch(), self.first.counter() + offset as u32)
    }

    /// The count of the run's numbers below `bound`.
    fn below(&self, bound: SeqNum) -> usize {
        if bound <= self.first {
            0
        } else {
            self.offset(bound).map_or(self.locs.len(), |offset| offset.min(self.locs.len()))
        }
    }

    fn below_or_at(&self, bound: SeqNum) -> usize {
        let at = self.offset(bound).is_some_and(|offset| offset < self.locs.len());
        self.below(bound) + usize::from(at)
    }
}

/// The index of one color's records in the area.
#[derive(Debug, Default)]
pub(crate) struct ColorIndex {
    /// A copy from [`Index::trims`].
    trim: Option<SeqNum>,
    runs: VecDeque<Run>,
    /// The sum of the capacities of the runs.
    capacity: usize,
    /// The tag index, if any record has a tag.
    tagged: Option<Box<TagIndex>>,
    pub(crate) zones: Zones,
}

/// Maps the sequence numbers of each color to the locations of their records in the area.
#[derive(Debug, Default)]
pub(crate) struct Index {
    by_color: FxHashMap<Color, usize>,
    colors: Vec<(Color, ColorIndex)>,
    pub(crate) trims: TrimPoints,
    /// The color that was looked up last. Only that one can change.
    last: Option<(Color, usize)>,
    /// The memory of all other colors, and the number of their distinct tags.
    other_bytes: usize,
    other_tags: usize,
    records: u64,
    /// The colors whose tag indexes still have trimmed numbers.
    with_trimmed_tags: BTreeSet<Color>,
}

impl Index {
    #[inline]
    fn color(&mut self, color: Color) -> &mut ColorIndex {
        let nth = match self.last {
            Some((last, nth)) if last == color => nth,
            _ => self.switch_to(color),
        };
        &mut self.colors[nth].1
    }

    /// Makes `color` the last one, adds it if it is new, and returns its place.
    fn switch_to(&mut self, color: Color) -> usize {
        self.leave_last();
        let next = self.colors.len();
        let nth = *self.by_color.entry(color).or_insert(next);
        self.last = Some((color, nth));
        if nth == next {
            self.colors.push((color, ColorIndex { trim: self.trims.get(color), ..ColorIndex::default() }));
        } else {
            self.other_bytes -= self.colors[nth].1.bytes();
            self.other_tags -= self.colors[nth].1.tags();
        }
        nth
    }

    /// Counts the last color among the others, or removes it if it is empty.
    fn leave_last(&mut self) {
        let Some((color, nth)) = self.last.take() else { return };
        let (_, index) = &self.colors[nth];
        if index.runs.is_empty() && index.tagged.is_none() {
            self.by_color.remove(&color);
            self.colors.swap_remove(nth);
            self.by_color.extend(self.colors.get(nth).map(|(moved, _)| (*moved, nth)));
        } else {
            self.other_bytes += index.bytes();
            self.other_tags += index.tags();
        }
    }

    fn of_last(&self, read: impl FnOnce(&ColorIndex) -> usize) -> usize {
        self.last.map_or(0, |(_, nth)| read(&self.colors[nth].1))
    }

    /// The number of colors with records in the area, and perhaps one more.
    pub(crate) fn colors(&self) -> usize {
        self.colors.len()
    }

    /// Those colors, in any order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = Color> {
        self.colors.iter().map(|(color, _)| *color)
    }

    /// The number of distinct tags in each color, added up.
    pub(crate) fn tags(&self) -> usize {
        self.other_tags + self.of_last(ColorIndex::tags)
    }

    /// The index of one color, for callers that make several lookups in it.
    pub(crate) fn get(&self, color: Color) -> Option<&ColorIndex> {
        self.by_color.get(&color).map(|nth| &self.colors[*nth].1)
    }

    /// Maps the numbers from `first` on to the `count` records of the entry at `entry`. Skips trimmed numbers, and
    /// numbers that are already mapped, whose records were written first and so are durable first. Returns whether all
    /// were added.
    #[inline]
    pub(crate) fn insert(&mut self, color: Color, first: SeqNum, count: u32, entry: u64) -> bool {
        self.insert_summed(color, first, count, entry, None)
    }

    /// Like [`Index::insert`], with the sums of the records if they are known.
    #[inline]
    pub(crate) fn insert_summed(
        &mut self,
        color: Color,
        first: SeqNum,
        count: u32,
        entry: u64,
        sums: Option<AppendSums>,
    ) -> bool {
        let index = self.color(color);
        let skip = match index.trim {
            Some(trim) if first <= trim && trim.epoch() != first.epoch() => return false,
            Some(trim) if first <= trim => (trim.counter() - first.counter()).saturating_add(1),
            _ => 0,
        };
        let highest = index.runs.back().map(|run| run.number(run.locs.len() - 1));
        match (first.plus(count.saturating_sub(1)), sums) {
            (Some(last), Some(sums)) if skip == 0 && highest < Some(first) => {
                index.zones.push(highest, Zone { first, last, records: count, sums, has_removed: false });
            }
            (last, _) => index.zones.discard(first..=last.unwrap_or(SeqNum::MAX)),
        }
        let mut added = 0;
        for i in skip..count {
            let Some(number) = first.plus(i) else { break };
            added += u64::from(index.put(number, Loc::new(entry, i)));
        }
        self.records += added;
        added == u64::from(count)
    }

    pub(crate) fn discard_zones(&mut self) {
        self.leave_last();
        for (_, index) in &mut self.colors {
            self.other_bytes -= std::mem::take(&mut index.zones).bytes();
        }
    }

    /// Points a number at `loc`, unless it is trimmed. Returns its previous location.
    pub(crate) fn replace(&mut self, color: Color, number: SeqNum, loc: Loc) -> Option<Loc> {
        let index = self.color(color);
        index.zones.discard(number..=number);
        if let Some(stored) = index.loc_mut(number) {
            return Some(std::mem::replace(stored, loc));
        }
        if index.trim.is_none_or(|trim| trim < number) {
            let added = u64::from(index.put(number, loc));
            self.records += added;
        }
        None
    }

    /// Adds a tag to a record.
    pub(crate) fn tag(&mut self, color: Color, number: SeqNum, tag: &Tag) {
        let index = self.color(color);
        if index.trim.is_none_or(|trim| trim < number) {
            index.tagged.get_or_insert_default().insert(number, tag);
        }
    }

    /// Adds tags to the records from `first` on. Each tag comes with the index of its record.
    pub(crate) fn tag_all(&mut self, color: Color, first: SeqNum, tags: &[(u32, Tag)]) {
        for (nth, tag) in tags {
            first.plus(*nth).into_iter().for_each(|number| self.tag(color, number, tag));
        }
    }

    /// The tags of a record.
    pub(crate) fn tags_of(&self, color: Color, number: SeqNum) -> impl Iterator<Item = Tag> {
        self.get(color).and_then(ColorIndex::tagged).into_iter().flat_map(move |tagged| tagged.tags_of(number))
    }

    /// Marks the records of `count` numbers from `first` on as removed.
    pub(crate) fn void(&mut self, color: Color, first: SeqNum, count: u32) {
        let upto = first.plus(count).unwrap_or(SeqNum::new(first.epoch(), u32::MAX));
        let numbers: Vec<SeqNum> = self.range(color, first, upto).map(|(number, _)| number).collect();
        let index = self.color(color);
        for number in numbers {
            if let Some(stored) = index.loc_mut(number) {
                stored.0 |= REMOVED;
            }
            index.zones.note_removed(number);
            index.untag(|tagged| tagged.forget(number));
        }
    }

    /// Trims a tag up to `upto`. Returns the records that have no tag left.
    pub(crate) fn trim_tag(&mut self, color: Color, tag: &Tag, upto: SeqNum) -> Vec<SeqNum> {
        self.color(color).untag(|tagged| tagged.trim_tag(tag, upto))
    }

    /// Forgets the numbers of `color` up to and including `upto`. Returns whether the trim point advanced.
    pub(crate) fn trim(&mut self, color: Color, upto: SeqNum) -> bool {
        let index = self.color(color);
        if index.trim.is_some_and(|trim| trim >= upto) {
            return false;
        }
        index.trim = Some(upto);
        index.zones.discard(SeqNum::MIN..=upto);
        let mut removed = 0;
        while let Some(run) = index.runs.front_mut() {
            let skipped = run.below_or_at(upto).max(run.skipped);
            removed += run.locs[run.skipped..skipped].iter().filter(|loc| **loc != NONE).count();
            run.skipped = skipped;
            if skipped < run.locs.len() {
                break;
            }
            index.remove_run(0);
        }
        if index.untag(|tagged| tagged.trim(upto)) {
            self.with_trimmed_tags.insert(color);
        }
        self.records -= removed as u64;
        self.trims.set(color, upto);
        true
    }

    pub(crate) fn has_trimmed_tags(&self) -> bool {
        !self.with_trimmed_tags.is_empty()
    }

    /// Continues to free the tags of a large trim.
    pub(crate) fn forget_trimmed_tags(&mut self) {
        if let Some(color) = self.with_trimmed_tags.pop_first()
            && self.color(color).untag(TagIndex::forget_trimmed)
        {
            self.with_trimmed_tags.insert(color);
        }
    }

    /// Forgets a number, if it still points at `loc`. Returns how many tags it had.
    pub(crate) fn forget(&mut self, color: Color, number: SeqNum, loc: Loc) -> usize {
        let index = self.color(color);
        let Some((nth, offset)) = index.locate(number) else { return 0 };
        let run = &mut index.runs[nth];
        if !run.locs[offset].is_same_record(loc) {
            return 0;
        }
        run.locs[offset] = NONE;
        index.zones.discard(number..=number);
        while run.locs.get(run.skipped) == Some(&NONE) {
            run.skipped += 1;
        }
        if run.skipped == run.locs.len() {
            index.remove_run(nth);
        }
        let tags = index.untag(|tagged| tagged.forget(number));
        self.records -= 1;
        tags
    }

    /// The location of a record.
    pub(crate) fn find(&self, color: Color, number: SeqNum) -> Option<Loc> {
        self.get(color)?.find(number)
    }

    /// Whether any number in `low..=high` has a record in the area that is not removed.
    pub(crate) fn any(&self, color: Color, low: SeqNum, high: SeqNum) -> bool {
        self.range(color, low, SeqNum::MAX).take_while(|(number, _)| *number <= high).any(|(_, loc)| !loc.is_removed())
    }

    /// Drops the trim point of a color that has no records.
    pub(crate) fn forget_trim(&mut self, color: Color) {
        self.trims.remove(color);
        if self.by_color.contains_key(&color) {
            self.color(color).trim = None;
        }
    }

    /// The trim point of a color.
    pub(crate) fn trim_point(&self, color: Color) -> Option<SeqNum> {
        self.get(color).map_or_else(|| self.trims.get(color), |found| found.trim)
    }

    /// The records of `color` from `from` up to but not including `upto`, in order.
    pub(crate) fn range(&self, color: Color, from: SeqNum, upto: SeqNum) -> impl Iterator<Item = (SeqNum, Loc)> {
        let runs = self.get(color).map(|found| &found.runs);
        let start = runs.map_or(0, |runs| runs.partition_point(|run| run.number(run.locs.len() - 1) < from));
        runs.into_iter().flat_map(move |runs| runs.range(start..)).take_while(move |run| run.first < upto).flat_map(
            move |run| {
                let low = run.below(from).max(run.skipped);
                let high = run.below(upto);
                (low..high.max(low)).map(|i| (run.number(i), run.locs[i])).filter(|(_, loc)| *loc != NONE)
            },
        )
    }

    /// All records in the area that are not removed.
    pub(crate) fn all(&self) -> impl Iterator<Item = (Color, SeqNum, Loc)> {
        let of = |color: &Color| {
            let color = *color;
            self.range(color, SeqNum::MIN, SeqNum::MAX).map(move |(number, loc)| (color, number, loc))
        };
        self.by_color.keys().flat_map(of).filter(|(_, _, loc)| !loc.is_removed())
    }

    /// The number of readable records.
    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// Approximate memory usage in bytes. Its time does not depend on the number of colors.
    pub(crate) fn bytes(&self) -> u64 {
        let map = self.by_color.capacity() * size_of::<(Color, usize)>();
        (map + self.trims.bytes() + self.other_bytes + self.of_last(ColorIndex::bytes)) as u64
    }
}

impl ColorIndex {
    fn bytes(&self) -> usize {
        let runs = self.runs.len() * size_of::<Run>() + self.capacity * size_of::<Loc>();
        size_of::<Self>() + runs + self.zones.bytes() + self.tagged().map_or(0, TagIndex::bytes)
    }

    fn tags(&self) -> usize {
        self.tagged().map_or(0, TagIndex::len)
    }

    fn remove_run(&mut self, nth: usize) {
        self.capacity -= self.runs.remove(nth).map_or(0, |run| run.locs.capacity());
    }

    /// The color's tag index.
    pub(crate) fn tagged(&self) -> Option<&TagIndex> {
        self.tagged.as_deref()
    }

    /// The location of a record.
    pub(crate) fn find(&self, number: SeqNum) -> Option<Loc> {
        self.locate(number).map(|(nth, offset)| self.runs[nth].locs[offset])
    }

    /// The index of a record's run, and its index within that run.
    #[inline]
    fn locate(&self, number: SeqNum) -> Option<(usize, usize)> {
        // A move asks for each number of the first run.
        let is_later = self.runs.get(1).is_some_and(|run| run.first <= number);
        let nth = if is_later { self.runs.partition_point(|run| run.first <= number) - 1 } else { 0 };
        let run = self.runs.get(nth)?;
        let offset = run.offset(number).filter(|offset| *offset >= run.skipped)?;
        (*run.locs.get(offset)? != NONE).then_some((nth, offset))
    }

    /// The first record in `from..upto`. Cheaper than taking the first item of [`Index::range`].
    #[inline]
    pub(crate) fn first(&self, from: SeqNum, upto: SeqNum) -> Option<(SeqNum, Loc)> {
        let start = self.runs.partition_point(|run| run.first <= from).saturating_sub(1);
        let runs = (start..self.runs.len()).map(|nth| &self.runs[nth]);
        runs.take_while(|run| run.first < upto).find_map(|run| {
            let offset =
                (run.below(from).max(run.skipped)..run.below(upto)).find(|offset| run.locs[*offset] != NONE)?;
            Some((run.number(offset), run.locs[offset]))
        })
    }

    /// The number of consecutive records in `from..upto` that follow `loc` in its entry, up to `most`.
    pub(crate) fn count_following(&self, loc: Loc, from: SeqNum, upto: SeqNum, most: usize) -> usize {
        let Some((nth, offset)) = self.locate(from) else { return 0 };
        let run = &self.runs[nth];
        let locs = run.locs[..run.below(upto)].iter().skip(offset).take(most).zip(loc.index() + 1..);
        locs.take_while(|(next, index)| next.is_same_record(Loc::new(loc.entry(), *index))).count()
    }

    /// The records with `tag` from `from` up to but not including `upto`, in order.
    pub(crate) fn range_tagged(&self, tag: &Tag, from: SeqNum, upto: SeqNum) -> impl Iterator<Item = (SeqNum, Loc)> {
        let numbers = self.tagged.iter().flat_map(move |tagged| tagged.range(tag, from, upto));
        numbers.filter_map(|number| self.find_tagged(number))
    }

    /// The last record at or before `upto` that is not removed and, if a `tag` is given, carries it.
    pub(crate) fn prev(&self, tag: Option<&Tag>, upto: SeqNum) -> Option<(SeqNum, Loc)> {
        if let Some(tag) = tag {
            return self.find_tagged(self.tagged()?.prev(tag, upto)?);
        }
        let after = self.runs.partition_point(|run| run.first <= upto);
        self.runs.range(..after).rev().find_map(|run| {
            let offsets = run.skipped..run.below_or_at(upto).max(run.skipped);
            offsets.rev().map(|i| (run.number(i), run.locs[i])).find(|(_, loc)| *loc != NONE && !loc.is_removed())
        })
    }

    fn find_tagged(&self, number: SeqNum) -> Option<(SeqNum, Loc)> {
        let loc = self.find(number);
        debug_assert!(loc.is_some(), "{number} is in the tag index but has no record");
        Some((number, loc?))
    }

    /// The location of a record, for updating.
    fn loc_mut(&mut self, number: SeqNum) -> Option<&mut Loc> {
        self.locate(number).map(|(nth, offset)| &mut self.runs[nth].locs[offset])
    }

    /// Applies `forget` to the tag index, if there is one, and frees the index once it is empty.
    fn untag<T: Default>(&mut self, forget: impl FnOnce(&mut TagIndex) -> T) -> T {
        let forgotten = self.tagged.as_deref_mut().map(forget);
        self.tagged.take_if(|tagged| tagged.is_empty());
        forgotten.unwrap_or_default()
    }

    /// Maps a number unless it is already mapped. Returns whether it was added.
    #[inline]
    fn put(&mut self, number: SeqNum, loc: Loc) -> bool {
        if let Some(run) = self.runs.back_mut()
            && let Some(offset) = run.offset(number)
            && (run.locs.len()..=run.locs.len() + MAX_FILLED_GAP as usize).contains(&offset)
            && offset < MAX_RUN_LEN
        {
            let capacity = run.locs.capacity();
            if offset > run.locs.len() {
                run.locs.resize(offset, NONE);
            }
            run.locs.push(loc);
            self.capacity += run.locs.capacity() - capacity;
            return true;
        }
        self.put_anywhere(number, loc)
    }

    #[cold]
    fn put_anywhere(&mut self, number: SeqNum, loc: Loc) -> bool {
        let after = self.runs.partition_point(|run| run.first <= number);
        if let Some(run) = after.checked_sub(1).and_then(|nth| self.runs.get_mut(nth))
            && let Some(offset) = run.offset(number).filter(|offset| *offset < run.locs.len())
        {
            if offset < run.skipped {
                // Clear the skipped entries that come back into range, so that they stay absent.
                run.locs[offset..run.skipped].fill(NONE);
                run.skipped = offset;
            }
            let free = run.locs[offset] == NONE;
            if free {
                run.locs[offset] = loc;
            }
            return free;
        }
        let run = Run { first: number, locs: vec![loc], skipped: 0 };
        self.capacity += run.locs.capacity();
        self.runs.insert(after, run);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flexlog_protocol::Epoch;
    use proptest::prelude::*;

    use super::*;

    const C: Color = Color(1);

    fn n(epoch: u32, counter: u32) -> SeqNum {
        SeqNum::new(Epoch(epoch), counter)
    }

    fn all(index: &Index) -> Vec<(SeqNum, u64, u32)> {
        index.range(C, SeqNum::MIN, SeqNum::MAX).map(|(n, loc)| (n, loc.entry(), loc.index())).collect()
    }

    #[test]
    fn locations_fit_their_bits() {
        for (entry, index) in [(0, 0), (8192, 4095), (1 << 42, 1)] {
            let loc = Loc::new(entry, index);
            assert_eq!((loc.entry(), loc.index()), (entry, index));
        }
    }

    #[test]
    fn a_large_gap_costs_no_memory() {
        let mut index = Index::default();
        index.insert(C, n(1, 0), 1, 8);
        index.insert(C, n(1, u32::MAX - 2), 1, 16);
        index.insert(C, n(9, 5), 1, 24);
        assert_eq!(all(&index), [(n(1, 0), 8, 0), (n(1, u32::MAX - 2), 16, 0), (n(9, 5), 24, 0)]);
        assert!(index.bytes() < 4096);
    }

    #[test]
    fn long_runs_are_split_and_freed() {
        let mut index = Index::default();
        for i in 0..200 {
            index.insert(C, n(1, i * 1000), 1000, 8);
        }
        assert_eq!((index.records(), index.colors[0].1.runs.len()), (200_000, 4));
        assert!(index.trim(C, n(1, 199_998)) && !index.trim(C, n(1, 5)));
        assert_eq!((index.records(), index.colors[0].1.runs.len()), (1, 1));
        assert_eq!(all(&index), [(n(1, 199_999), 8, 999)]);
        assert_eq!(index.trim_point(C), Some(n(1, 199_998)));
    }

    #[test]
    fn tags_are_removed_with_their_numbers() {
        let mut index = Index::default();
        let tag = |name: u8| Tag::new(vec![name]).unwrap();
        index.insert(C, n(1, 0), 100, 8);
        (0..100).for_each(|i| index.tag(C, n(1, i), &tag(i as u8 % 10)));
        let full = index.bytes();
        let of = |index: &Index| index.get(C)?.tagged().map(|tagged| tagged.prev(&tag(3), n(1, 99)));
        assert_eq!(of(&index), Some(Some(n(1, 93))));
        index.forget(C, n(1, 93), Loc::new(8, 93));
        assert_eq!(of(&index), Some(Some(n(1, 83))));
        index.tag(C, n(1, 84), &tag(3));
        for number in index.trim_tag(C, &tag(3), n(1, 84)) {
            index.void(C, number, 1);
        }
        assert_eq!(index.trim_tag(C, &tag(3), n(1, 84)), []);
        // Record 84 still has its other tag.
        assert!(!index.any(C, n(1, 83), n(1, 83)) && index.any(C, n(1, 84), n(1, 84)));
        assert!(index.find(C, n(1, 83)).is_some_and(Loc::is_removed), "a removed record stays readable");
        index.void(C, n(1, 84), 2);
        assert_eq!(index.get(C).unwrap().prev(None, n(1, 85)).map(|(number, _)| number), Some(n(1, 82)));
        assert!(!index.any(C, n(1, 83), n(1, 85)) && index.any(C, n(1, 83), n(1, 86)));
        index.trim(C, n(1, 99));
        assert!(index.get(C).unwrap().tagged().is_none() && index.bytes() < full / 2);
    }

    proptest! {
        #[test]
        fn the_counted_memory_is_that_of_all_colors(
            steps in proptest::collection::vec((0u64..4, 0u32..300, 1u32..20, 0u8..8), 1..60),
        ) {
            let mut index = Index::default();
            for (color, counter, count, action) in steps {
                let (color, first) = (Color(color), n(1, counter));
                match (action, index.find(color, first)) {
                    (0, _) => _ = index.trim(color, first),
                    (1, _) => index.discard_zones(),
                    (2, Some(loc)) => _ = index.forget(color, first, loc),
                    (3, Some(_)) => index.void(color, first, count),
                    (_, Some(_)) => index.tag(color, first, &Tag::new(vec![count as u8]).unwrap()),
                    (_, None) => _ = index.insert_summed(color, first, count, 8, Some(AppendSums::default())),
                }
                for (id, color) in &index.colors {
                    prop_assert!(index.get(*id).is_some_and(|found| std::ptr::eq(found, color)));
                    prop_assert_eq!(color.trim, index.trims.get(*id));
                    prop_assert_eq!(color.capacity, color.runs.iter().map(|run| run.locs.capacity()).sum::<usize>());
                }
                let sum = |of: fn(&ColorIndex) -> usize| index.colors.iter().map(|(_, color)| of(color)).sum::<usize>();
                prop_assert_eq!(index.other_bytes + index.of_last(ColorIndex::bytes), sum(ColorIndex::bytes));
                prop_assert_eq!(index.tags(), sum(ColorIndex::tags));
                prop_assert!(sum(|color| usize::from(color.runs.is_empty())) <= 1, "empty colors are removed");
            }
        }

        #[test]
        fn behaves_like_a_map(
            steps in proptest::collection::vec((0u32..3, 0u32..300, 1u32..20, 0u8..8), 1..60),
            from in (0u32..3, 0u32..320), upto in (0u32..3, 0u32..320),
        ) {
            let mut index = Index::default();
            let mut model = BTreeMap::new();
            let mut trim = None;
            for (at, (epoch, counter, count, action)) in steps.into_iter().enumerate() {
                let first = n(epoch, counter);
                if action == 1 {
                    let stored: Vec<_> = index.range(C, first, SeqNum::MAX).take(count as usize).collect();
                    for (number, loc) in stored {
                        index.forget(C, number, Loc::new(loc.entry() + 8, 0));
                        index.forget(C, number, loc);
                        index.forget(C, number, loc);
                        model.remove(&number);
                    }
                } else if action == 0 {
                    index.trim(C, first);
                    trim = trim.max(Some(first));
                    model.retain(|number, _| *number > first);
                } else {
                    let entry = 8 * at as u64;
                    index.insert(C, first, count, entry);
                    for i in 0..count {
                        let number = n(epoch, counter + i);
                        if Some(number) > trim {
                            model.entry(number).or_insert((entry, i));
                        }
                    }
                }
                prop_assert_eq!(index.records(), model.len() as u64);
            }
            let from = n(from.0, from.1);
            let upto = n(upto.0, upto.1);
            let found: Vec<_> = index.range(C, from, upto).map(|(n, l)| (n, (l.entry(), l.index()))).collect();
            let expected: Vec<_> =
                model.iter().filter(|(n, _)| (from..upto).contains(*n)).map(|(n, l)| (*n, *l)).collect();
            if from <= upto {
                let any = model.range(from..=upto).next().is_some();
                prop_assert_eq!(index.any(C, from, upto), any);
            }
            let first = index.get(C).and_then(|of| of.first(from, upto)).map(|(n, l)| (n, (l.entry(), l.index())));
            prop_assert_eq!(first.as_ref(), expected.first());
            prop_assert_eq!(found, expected);
            let last = index.get(C).and_then(|of| of.prev(None, upto)).map(|(n, l)| (n, (l.entry(), l.index())));
            prop_assert_eq!(last, model.range(..=upto).next_back().map(|(n, l)| (*n, *l)));
        }
    }
}
