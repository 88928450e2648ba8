//! Replay of the log's entries when a store opens: which records are staged, which are numbered and where, and which
//! are damaged.

use flexlog_protocol::media::{Device, Query};
use flexlog_protocol::peer::Staged;
use flexlog_protocol::{Body, Color, Entry, Incarnation, Lsn, Marks, SeqNum, Tag, Token};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::codec::{self, StagedMeta};
use crate::index::{Index, Loc};
use crate::layout::{self, Kind, LogAddress};
use crate::recover::{Found, Kept, Problem, Reader, Stored};
use crate::segments::{Segments, Span};
use crate::ssd::{FileMeta, SsdError, Tier};
use crate::store::StagedAt;

/// For each generation of a segment that records moved from to these SSD files: those numbered up to there did.
pub(crate) fn moved_from(files: impl Iterator<Item = FileMeta>) -> FxHashMap<u32, Lsn> {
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
#[derive(Default)]
pub(crate) struct Replayed {
    segment_bytes: u64,
    /// See [`moved_from`].
    moved: FxHashMap<u32, Lsn>,
    pub(crate) segments: Segments,
    pub(crate) index: Index,
    /// What is staged and has no number.
    pub(crate) staged: FxHashMap<Token, (LogAddress, StagedAt, Staged)>,
    /// The marks of those that have any.
    pub(crate) waiting: FxHashMap<Token, Marks>,
    /// The marks of what got its numbers above the checkpoint.
    pub(crate) numbered: Vec<(Token, Marks)>,
    /// Those above the checkpoint.
    pub(crate) entries: Vec<Entry>,
    /// The highest LSN that was written down as committed.
    pub(crate) committed: Lsn,
    pub(crate) fence: Option<Incarnation>,
    /// What got its numbers from entries that were taken back since the checkpoint, and so is staged again.
    again: FxHashSet<Token>,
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
        tier: Option<&Tier>,
    ) -> Result<Self, Problem> {
        let moved = moved_from(tier.into_iter().flat_map(Tier::files));
        let mut replayed = Self { segment_bytes: reader.segment_bytes, moved, ..Self::default() };
        replayed.segments.grow(reader.slots);
        for (slot, end) in &found.chain {
            replayed.segments.adopt(*slot, *end);
        }
        if let Some((_, checkpoint)) = &found.checkpoint {
            replayed.fence = checkpoint.fence;
            for (color, upto) in &checkpoint.trims {
                replayed.index.trim(*color, *upto);
            }
        }
        replayed.spoiled = reader.replay(found, kept, |stored| replayed.take(found, stored))?;
        let may_wait = found.may_wait();
        replayed.staged.retain(|token, (address, ..)| may_wait(*address) || replayed.again.contains(token));
        replayed.waiting.retain(|token, _| replayed.staged.contains_key(token));
        for (_, at, _) in replayed.staged.values() {
            replayed.segments.get_mut(layout::slot_of(at.entry, reader.segment_bytes)).staged_bytes += at.bytes;
        }
        Ok(replayed)
    }

    /// Whether records moved to SSD files from the segment of this generation.
    pub(crate) fn has_moved(&self, generation: u32) -> bool {
        self.moved.contains_key(&generation)
    }

    /// The next entry of the log. `None`: it cannot be there.
    fn take(&mut self, found: &Found, stored: Stored<'_>) -> Option<()> {
        let Stored { address, body, .. } = stored;
        match stored.kind {
            Kind::Staged => self.stage(stored)?,
            Kind::Copied => self.copied(stored)?,
            Kind::Repaired => self.repaired(stored)?,
            Kind::Entry => match codec::decode_entry(body)? {
                entry if found.is_taken_back(address, entry.lsn) => {
                    self.segments.get_mut(stored.slot).taken_back = true;
                    self.again.extend(found.staged_again(address, &entry));
                }
                entry => self.entry(stored, entry, found.checkpoint.as_ref().map(|(_, checkpoint)| checkpoint.upto))?,
            },
            Kind::Fence if address > found.checkpoint_at() => self.fence = Some(codec::decode_fence(body)?),
            Kind::Committed => self.committed = self.committed.max(codec::decode_committed(body)?),
            // What an older fence said is in the checkpoint, what was taken back is known beforehand.
            Kind::Fence | Kind::Part | Kind::Continue | Kind::Truncate => {}
        }
        Some(())
    }

    /// Looks for what got its numbers and is not in the area: trimmed, or in SSD files. Earlier programs could take
    /// an entry without the records that it numbers, where there was no room for them: those count as damaged, in the place of
    /// the entry, so that they are fetched from another replica. Returns the offsets of such entries.
    pub(crate) fn find_absent(&mut self, tier: Option<&Tier>) -> Vec<u64> {
        let mut lacking = Vec::new();
        for Absent { by, at, color, first, records } in std::mem::take(&mut self.absent) {
            // Every opening has such records, and must not wait for the archive.
            if tier.is_some_and(|tier| tier.may_be_archived(color, first, Span::new(first, records).high.above())) {
                continue;
            }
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
            let StagedAt { entry, color, records, .. } = append;
            if spoiled.binary_search(&entry).is_err() {
                continue;
            }
            for (nth, number) in self.missing(tier, color, first, records) {
                self.index.replace(color, number, Loc::new(entry, nth));
                tags.iter().filter(|(of, _)| *of == nth).for_each(|(_, tag)| self.index.tag(color, number, tag));
                self.segments.number(slot, by, color, Span::new(number, 1));
            }
        }
    }

    /// Which of so many records from `first` on are neither trimmed, nor in the index, nor in SSD files.
    fn missing(&self, tier: Option<&Tier>, color: Color, first: SeqNum, records: u32) -> Vec<(u32, SeqNum)> {
        let mut moved = Vec::new();
        let query =
            Query::new(color, first..Span::new(first, records).high.above()).limit(records as usize, usize::MAX);
        // What the archive does not show counts as missing: a record that is fetched again is not passed by.
        if let Some(Err(error)) = tier.map(|tier| tier.read(query, &mut moved))
            && !matches!(error, SsdError::Unavailable { .. })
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

    fn stage(&mut self, Stored { address, at, body, .. }: Stored<'_>) -> Option<()> {
        let meta = StagedMeta::decode(body)?;
        let staged = meta.staged;
        if meta.is_marked() {
            self.waiting.insert(staged.token, meta.marks(body)?);
        } else {
            // Another one was staged under this token before, and dropped.
            self.waiting.remove(&staged.token);
        }
        let waits = StagedAt::new(at, staged.color, staged.records, body.len());
        self.staged.insert(staged.token, (address, waits, staged));
        Some(())
    }

    fn copied(&mut self, stored: Stored<'_>) -> Option<()> {
        let (meta, first) = codec::decode_copied(stored.body)?;
        if !self.has_moved(stored.address.generation) {
            self.index.insert(meta.staged.color, first, meta.staged.records, stored.at);
        }
        self.settled(stored, meta, first)
    }

    /// A record that takes the place of a damaged one, which stands before it or is in an SSD file.
    fn repaired(&mut self, stored: Stored<'_>) -> Option<()> {
        let (meta, number) = codec::decode_copied(stored.body).filter(|(meta, _)| meta.staged.records == 1)?;
        let color = meta.staged.color;
        let before = self.index.find(color, number);
        if let Some(before) = before {
            let generation = self.segments.get(layout::slot_of(before.entry(), self.segment_bytes)).generation;
            self.segments.stand_in(stored.slot, generation);
        }
        if self.has_moved(stored.address.generation) {
            // What took its place is in an SSD file.
            before.into_iter().for_each(|before| self.index.forget(color, number, before));
        } else {
            self.index.replace(color, number, Loc::new(stored.at, 0));
        }
        self.settled(stored, meta, number)
    }

    /// Records that came with their numbers, from `first` on. They were settled before: where their segment moved, they did.
    fn settled(&mut self, stored: Stored<'_>, meta: StagedMeta, first: SeqNum) -> Option<()> {
        let (Staged { color, records, .. }, slot) = (meta.staged, stored.slot);
        let tags = if meta.is_marked() { meta.marks(stored.body)?.tags } else { Vec::new() };
        if self.has_moved(stored.address.generation) {
            let append = StagedAt::new(stored.at, color, records, stored.body.len());
            self.departed.push(Departed { slot, by: slot, append, first, tags });
        } else {
            self.segments.get_mut(slot).own.add(color, Span::new(first, records));
            self.index.tag_all(color, first, &tags);
        }
        Some(())
    }

    /// An entry of the shard log that was not taken back. `upto`: the LSN that the checkpoint covers.
    fn entry(&mut self, Stored { slot: by, at, body, .. }: Stored<'_>, entry: Entry, upto: Option<Lsn>) -> Option<()> {
        let segment = self.segments.get_mut(by);
        segment.lsn = segment.lsn.max(entry.lsn);
        let is_above = upto.is_none_or(|upto| entry.lsn > upto);
        if let Body::Trim { color, upto } = entry.body {
            let point = self.trimmed.entry(color).or_insert(upto);
            *point = upto.max(*point);
        }
        if let Body::Assign(assigns) = &entry.body {
            for (nth, assign) in assigns.iter().enumerate() {
                self.segments.get_mut(by).assigned.add(assign.color, Span::new(assign.first, assign.count()));
                for (token, first) in assign.each() {
                    let Some((address, staged, _)) = self.staged.remove(&token) else {
                        // What has marks may be gone without a trim.
                        if !codec::is_marked(body, nth) {
                            self.absent.push(Absent { by, at, color: assign.color, first, records: assign.records });
                        }
                        continue;
                    };
                    let marks = self.waiting.remove(&token);
                    let slot = layout::slot_of(staged.entry, self.segment_bytes);
                    // Moved or not, its marks are to be told as long as no checkpoint covers the entry.
                    self.segments.get_mut(slot).numbered = entry.lsn;
                    let tags = marks.as_ref().map_or(&[][..], |marks| &marks.tags);
                    if self.moved.get(&address.generation).is_some_and(|upto| entry.lsn <= *upto) {
                        self.departed.push(Departed { slot, by, append: staged, first, tags: tags.to_vec() });
                    } else {
                        self.index.insert(assign.color, first, staged.records, staged.entry);
                        self.index.tag_all(assign.color, first, tags);
                        self.segments.number(slot, by, assign.color, Span::new(first, staged.records));
                    }
                    self.numbered.extend(marks.filter(|_| is_above).map(|marks| (token, marks)));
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
