//! Replay of the log's entries when a store opens: which records are staged, which are numbered and where, and which
//! are damaged.

use flexlog_protocol::media::{Device, Query};
use flexlog_protocol::peer::Staged;
use flexlog_protocol::{Assign, Body, Color, Entry, Incarnation, Lsn, Marks, SeqNum, Tag, Token};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::codec::{self, StagedMeta};
use crate::index::{Index, Loc};
use crate::layout::{Kind, Place};
use crate::recover::{Found, Kept, Problem, Reader};
use crate::segments::{Segments, Span};
use crate::ssd::{FileMeta, Tier};
use crate::store::StagedAt;

/// For each generation of a segment that records moved from to SSD files: those numbered up to there did.
pub(crate) fn moved_from(tier: Option<&Tier>) -> FxHashMap<u32, Lsn> {
    sources_of(tier.into_iter().flat_map(Tier::files))
}

/// The same of the files of a manifest.
pub(crate) fn sources_of(files: impl Iterator<Item = FileMeta>) -> FxHashMap<u32, Lsn> {
    let mut moved = FxHashMap::default();
    for file in files {
        for generation in file.sources {
            let upto = moved.entry(generation).or_insert(file.upto);
            *upto = (*upto).max(file.upto);
        }
    }
    moved
}

/// What the entries of the log say.
pub(crate) struct Replayed {
    pub(crate) segments: Segments,
    pub(crate) index: Index,
    /// What is staged and has no number.
    pub(crate) staged: FxHashMap<Token, (Place, StagedAt, Staged)>,
    /// The marks of those that have any.
    pub(crate) waiting: FxHashMap<Token, Marks>,
    /// The marks of what got its numbers above the checkpoint.
    pub(crate) numbered: Vec<(Token, Marks)>,
    /// Those above the checkpoint.
    pub(crate) entries: Vec<Entry>,
    /// The highest place that was written down as committed.
    pub(crate) committed: Lsn,
    pub(crate) fence: Option<Incarnation>,
    /// What got its numbers from entries that were taken back since the checkpoint, and so is staged again.
    pub(crate) again: FxHashSet<Token>,
    /// Entries with damaged records that were found as they were read.
    pub(crate) spoiled: Vec<u64>,
    /// What got its numbers, and is not in the area.
    absent: Vec<Absent>,
    /// What is in segments that moved to SSD files.
    departed: Vec<Departed>,
    /// How far the log says that colors are trimmed; the index hears of that from the replica.
    trimmed: FxHashMap<Color, SeqNum>,
}

/// An append that got its numbers from the entry at the byte `at`, in the segment `by`, and that the area does not have.
struct Absent {
    by: usize,
    at: u64,
    color: Color,
    first: SeqNum,
    records: u32,
}

/// An append in the segment `slot`, which moved to SSD files; the entry that numbers it is in the segment `by`.
struct Departed {
    slot: usize,
    by: usize,
    append: StagedAt,
    first: SeqNum,
    tags: Vec<(u32, Tag)>,
}

impl Replayed {
    pub(crate) fn of<D: Device>(
        reader: &Reader<'_, D>,
        found: &Found,
        kept: Kept,
        moved: &FxHashMap<u32, Lsn>,
    ) -> Result<Self, Problem> {
        let mut segments = Segments::new();
        segments.grow(reader.slots());
        for (slot, end) in &found.chain {
            segments.adopt(*slot, *end);
        }
        let (name, checkpoint) = match &found.checkpoint {
            Some((name, checkpoint)) => (*name, Some(checkpoint)),
            None => (Place::default(), None),
        };
        let mut replayed = Self {
            segments,
            index: Index::default(),
            staged: FxHashMap::default(),
            waiting: FxHashMap::default(),
            numbered: Vec::new(),
            entries: Vec::new(),
            committed: Lsn(0),
            fence: checkpoint.and_then(|checkpoint| checkpoint.fence),
            again: FxHashSet::default(),
            spoiled: Vec::new(),
            absent: Vec::new(),
            departed: Vec::new(),
            trimmed: FxHashMap::default(),
        };
        for (color, upto) in checkpoint.into_iter().flat_map(|checkpoint| &checkpoint.trims) {
            replayed.index.trim(*color, *upto);
        }
        let upto = checkpoint.map(|checkpoint| checkpoint.upto);
        replayed.spoiled = reader.each_segment(found, kept, |slot, end, bytes| {
            reader.replay(slot, end, bytes, |place, at, header, body| {
                let read = match header.kind {
                    Kind::Staged => replayed.stage(place, at, body),
                    Kind::Copied => replayed.copied(slot, place, at, body, moved),
                    Kind::Repaired => replayed.repaired(slot, place, at, body, reader, moved),
                    Kind::Entry => match codec::decode_entry(body) {
                        Some(entry) if found.is_taken_back(place, entry.lsn) => {
                            replayed.taken_back(slot, found.is_taken_back_since(place, entry.lsn), &entry);
                            Some(())
                        }
                        Some(entry) => replayed.entry((slot, at), entry, body, upto, reader, moved),
                        None => None,
                    },
                    Kind::Fence if place > name => {
                        replayed.fence = codec::decode_fence(body);
                        replayed.fence.map(|_| ())
                    }
                    Kind::Committed => codec::decode_committed(body).map(|upto| {
                        replayed.committed = replayed.committed.max(upto);
                    }),
                    // What an older fence said is in the checkpoint, what was taken back is known beforehand.
                    Kind::Fence | Kind::Part | Kind::Continue | Kind::Truncate => Some(()),
                };
                read.ok_or(Problem::Corrupt(at))
            })
        })?;
        // What was staged before the checkpoint and is not in its list was numbered or dropped, and what says so may be
        // gone with its segment.
        let kept: FxHashSet<Place> =
            checkpoint.into_iter().flat_map(|checkpoint| &checkpoint.staged).copied().collect();
        let again = std::mem::take(&mut replayed.again);
        replayed.staged.retain(|token, (place, ..)| *place > name || kept.contains(place) || again.contains(token));
        replayed.waiting.retain(|token, _| replayed.staged.contains_key(token));
        for (_, at, _) in replayed.staged.values() {
            replayed.segments.get_mut(reader.slot_of(at.entry)).staged += 1;
        }
        Ok(replayed)
    }

    /// Looks for what got its numbers and is not in the area: trimmed, or in SSD files. Earlier programs could take
    /// an entry without the records that it numbers, where there was no room for them: those count as damaged, in the place of
    /// the entry, so that they are fetched from another replica. Returns the places of such entries.
    pub(crate) fn find_absent(&mut self, tier: Option<&Tier>) -> Vec<u64> {
        let mut lacking = Vec::new();
        for Absent { by, at, color, first, records } in std::mem::take(&mut self.absent) {
            for (_, number) in self.missing(tier, color, first, records) {
                self.index.insert(color, number, 1, at);
                self.segments.get_mut(by).own.add(color, Span { low: number, high: number });
                lacking.push(at);
            }
        }
        lacking.dedup();
        lacking
    }

    /// A segment moves without the damaged records that were repaired. Where the repair is lost with the end of the log, their
    /// numbers name the damaged bytes again, so that they are fetched once more. `spoiled` is sorted.
    pub(crate) fn find_left_behind(&mut self, tier: Option<&Tier>, spoiled: &[u64]) {
        for Departed { slot, by, append, first, tags } in std::mem::take(&mut self.departed) {
            let StagedAt { entry, color, records } = append;
            if spoiled.binary_search(&entry).is_err() {
                continue;
            }
            for (nth, number) in self.missing(tier, color, first, records) {
                self.index.replace(color, number, Loc::new(entry, nth));
                tags.iter().filter(|(of, _)| *of == nth).for_each(|(_, tag)| self.index.tag(color, number, tag));
                let span = Span { low: number, high: number };
                self.segments.get_mut(slot).own.add(color, span);
                if by != slot {
                    self.segments.get_mut(by).given.add(color, span);
                }
            }
        }
    }

    /// Which of so many records from `first` on are neither trimmed, nor in the index, nor in SSD files.
    fn missing(&self, tier: Option<&Tier>, color: Color, first: SeqNum, records: u32) -> Vec<(u32, SeqNum)> {
        let mut moved = Vec::new();
        let (last, count) = (first.plus(records - 1).unwrap_or(first), records as usize);
        if let Some(Err(error)) =
            tier.map(|tier| tier.read(Query::new(color, first..last.above()).limit(count, usize::MAX), &mut moved))
        {
            // A reader of them is told that file's damage.
            tracing::warn!(%error, %color, %first, "records cannot be read");
            return Vec::new();
        }
        let trimmed = self.index.trim_point(color).max(self.trimmed.get(&color).copied());
        let is_missing = |number: SeqNum| {
            trimmed.is_none_or(|point| point < number)
                && moved.binary_search_by_key(&number, |(number, _)| *number).is_err()
                && self.index.find(color, number).is_none()
        };
        (0..records).filter_map(|nth| Some((nth, first.plus(nth).filter(|number| is_missing(*number))?))).collect()
    }

    /// Records that came with their numbers are in a segment that moved.
    fn depart(&mut self, slot: usize, at: u64, body: &[u8]) -> Option<()> {
        let (meta, first) = codec::decode_copied(body)?;
        let append = StagedAt { entry: at, color: meta.staged.color, records: meta.staged.records };
        let tags = if meta.is_marked() { meta.marks(body)?.tags } else { Vec::new() };
        self.departed.push(Departed { slot, by: slot, append, first, tags });
        Some(())
    }

    fn stage(&mut self, place: Place, at: u64, body: &[u8]) -> Option<()> {
        let meta = StagedMeta::decode(body)?;
        let staged = meta.staged;
        if meta.is_marked() {
            self.waiting.insert(staged.token, meta.marks(body)?);
        } else {
            // Another one was staged under this token before, and dropped.
            self.waiting.remove(&staged.token);
        }
        let waits = StagedAt { entry: at, color: staged.color, records: staged.records };
        self.staged.insert(staged.token, (place, waits, staged));
        Some(())
    }

    fn copied(&mut self, slot: usize, place: Place, at: u64, body: &[u8], moved: &FxHashMap<u32, Lsn>) -> Option<()> {
        let (meta, first) = codec::decode_copied(body)?;
        // Settled before they came here: where their segment moved, they did.
        if moved.contains_key(&place.generation) {
            self.depart(slot, at, body)?;
        } else {
            let waits = StagedAt { entry: at, color: meta.staged.color, records: meta.staged.records };
            self.index.insert(waits.color, first, waits.records, at);
            self.segments.get_mut(slot).own.add(waits.color, Span { low: first, high: waits.last(first) });
            if meta.is_marked() {
                self.tag(waits.color, first, &meta.marks(body)?);
            }
        }
        Some(())
    }

    /// A record that takes the place of a damaged one, which stands before it or is in an SSD file.
    fn repaired<D: Device>(
        &mut self,
        slot: usize,
        place: Place,
        at: u64,
        body: &[u8],
        reader: &Reader<'_, D>,
        moved: &FxHashMap<u32, Lsn>,
    ) -> Option<()> {
        let (meta, number) = codec::decode_copied(body).filter(|(meta, _)| meta.staged.records == 1)?;
        let color = meta.staged.color;
        let before = self.index.find(color, number);
        if let Some(before) = before {
            let generation = self.segments.get(reader.slot_of(before.entry())).generation;
            self.segments.stand_in(slot, generation);
        }
        if !moved.contains_key(&place.generation) {
            self.index.replace(color, number, Loc::new(at, 0));
            self.segments.get_mut(slot).own.add(color, Span { low: number, high: number });
            if meta.is_marked() {
                self.tag(color, number, &meta.marks(body)?);
            }
        } else {
            // What took its place is in an SSD file.
            before.into_iter().for_each(|before| self.index.forget(color, number, before));
            self.depart(slot, at, body)?;
        }
        Some(())
    }

    /// The records with the numbers from `first` on have these tags.
    fn tag(&mut self, color: Color, first: SeqNum, marks: &Marks) {
        for (at, tag) in &marks.tags {
            first.plus(*at).into_iter().for_each(|number| self.index.tag(color, number, tag));
        }
    }

    /// An entry in the segment `by` was taken back; `since`: later than the checkpoint.
    fn taken_back(&mut self, by: usize, since: bool, entry: &Entry) {
        self.segments.get_mut(by).taken_back = true;
        if let (true, Body::Assign(assigns)) = (since, &entry.body) {
            self.again.extend(assigns.iter().flat_map(Assign::each).map(|(token, _)| token));
        }
    }

    /// An entry that stands in the segment `by`, at the byte `at` of the area.
    fn entry<D: Device>(
        &mut self,
        (by, at): (usize, u64),
        entry: Entry,
        body: &[u8],
        upto: Option<Lsn>,
        reader: &Reader<'_, D>,
        moved: &FxHashMap<u32, Lsn>,
    ) -> Option<()> {
        let segment = self.segments.get_mut(by);
        segment.lsn = segment.lsn.max(entry.lsn);
        let is_above = upto.is_none_or(|upto| entry.lsn > upto);
        if let Body::Trim { color, upto } = entry.body {
            let point = self.trimmed.entry(color).or_insert(upto);
            *point = upto.max(*point);
        }
        if let Body::Assign(assigns) = &entry.body {
            for (nth, assign) in assigns.iter().enumerate() {
                for (token, first) in assign.each() {
                    let Some((place, staged, _)) = self.staged.remove(&token) else {
                        // What has marks may be gone without a trim.
                        if !codec::is_marked(body, nth) {
                            self.absent.push(Absent { by, at, color: assign.color, first, records: assign.records });
                        }
                        continue;
                    };
                    let marks = self.waiting.remove(&token);
                    let slot = reader.slot_of(staged.entry);
                    // Moved or not, its marks are to be told as long as no checkpoint covers the entry.
                    self.segments.get_mut(slot).numbered = entry.lsn;
                    if moved.get(&place.generation).is_some_and(|upto| entry.lsn <= *upto) {
                        let tags = marks.as_ref().map(|marks| marks.tags.clone()).unwrap_or_default();
                        self.departed.push(Departed { slot, by, append: staged, first, tags });
                        self.numbered.extend(marks.filter(|_| is_above).map(|marks| (token, marks)));
                        continue;
                    }
                    self.index.insert(assign.color, first, staged.records, staged.entry);
                    if let Some(marks) = marks {
                        self.tag(assign.color, first, &marks);
                        self.numbered.extend(is_above.then_some((token, marks)));
                    }
                    let span = Span { low: first, high: staged.last(first) };
                    self.segments.get_mut(slot).own.add(assign.color, span);
                    if by != slot {
                        self.segments.get_mut(by).given.add(assign.color, span);
                    }
                }
            }
        }
        if is_above {
            let last = self.entries.last().map(|last| last.lsn).or(upto);
            if last.is_some_and(|last| last.next() != entry.lsn) {
                return None;
            }
            self.entries.push(entry);
        }
        Some(())
    }
}
