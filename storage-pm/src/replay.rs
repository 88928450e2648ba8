//! Replay of the log's entries when a store opens: which records are staged, which are numbered and where, and which
//! are damaged.

use flexlog_planted::planted_bug;
use flexlog_protocol::holes::{Deletions, PackedHoles, Presence};
use flexlog_protocol::media::{Device, Query};
use flexlog_protocol::peer::Staged;
use flexlog_protocol::{Body, Color, Entry, Incarnation, Lsn, Marks, SeqNum, Tag, Token, mark};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::codec::{self, StagedMeta};
use crate::index::zones::AppendSums;
use crate::index::{Index, Loc};
use crate::layout::{self, Kind, LogAddress};
use crate::recover::{CachedSegments, Reader, RecoveredLog, RecoveryError, StoredEntry};
use crate::segments::{Segments, Span};
use crate::ssd::{FileMeta, SsdError, Tier};
use crate::store::StagedAt;

/// Maps the generation of each source segment of these SSD files to the lsn up to which its records have moved.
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

/// The state rebuilt from the log's entries.
#[derive(Default)]
pub(crate) struct Replayed {
    segment_bytes: u64,
    /// For each source segment's generation, the lsn up to which its records have moved ([`moved_from`]).
    moved: FxHashMap<u32, Lsn>,
    pub(crate) segments: Segments,
    pub(crate) index: Index,
    /// Appends that are staged and not yet numbered.
    pub(crate) staged: FxHashMap<Token, (LogAddress, StagedAt, Staged)>,
    /// The marks of the staged appends that have any.
    pub(crate) staged_marks: FxHashMap<Token, Marks>,
    /// The marks of appends that were numbered after the checkpoint.
    pub(crate) numbered_marks: Vec<(Token, Marks)>,
    /// The shard-log entries after the checkpoint.
    pub(crate) entries: Vec<Entry>,
    /// The highest lsn recorded as committed.
    pub(crate) committed: Lsn,
    pub(crate) fence: Option<Incarnation>,
    /// Appends that are staged again, because the entries that numbered them were truncated after the checkpoint.
    restaged: FxHashSet<Token>,
    /// Area offsets of the entries with damaged records that the replay found.
    pub(crate) damaged_entries: Vec<u64>,
    /// Numbered appends that are not in the area.
    absent: Vec<AbsentAppend>,
    /// Appends in segments that moved to SSD files.
    moved_appends: Vec<MovedAppend>,
    /// The area offset of each record's last repair.
    repairs: FxHashMap<(Color, SeqNum), u64>,
    /// The trim points in the log. The index learns them later, from the replica.
    trimmed: FxHashMap<Color, SeqNum>,
    /// The holes in the log and the packed ones of its checkpoint, which cover all removed records.
    holes: PackedHoles,
}

/// An append that the area lacks. It was numbered by the entry at the area offset `at`, in the segment `entry_slot`.
struct AbsentAppend {
    entry_slot: usize,
    at: u64,
    color: Color,
    first: SeqNum,
    records: u32,
}

/// An append in the segment `slot`, which moved to SSD files; the entry that numbers it is in the segment `entry_slot`.
struct MovedAppend {
    slot: usize,
    entry_slot: usize,
    append: StagedAt,
    first: SeqNum,
    tags: Vec<(u32, Tag)>,
}

impl Replayed {
    pub(crate) fn of<D: Device>(
        reader: &Reader<'_, D>,
        found: &RecoveredLog,
        cached: CachedSegments,
        tier: Option<&Tier>,
    ) -> Result<Self, RecoveryError> {
        let moved = moved_from(tier.into_iter().flat_map(Tier::files));
        let mut replayed = Self { segment_bytes: reader.segment_bytes, moved, ..Self::default() };
        replayed.segments.grow(reader.slots);
        for (slot, end) in &found.chain {
            replayed.segments.adopt(*slot, *end);
        }
        if let Some((_, checkpoint)) = &found.checkpoint {
            replayed.fence = checkpoint.fence;
            // The replica reports a malformed state.
            replayed.holes = PackedHoles::of_checkpoint(&checkpoint.state).unwrap_or_default();
            for (color, upto) in &checkpoint.trims {
                replayed.index.trim(*color, *upto);
            }
        }
        replayed.damaged_entries = reader.replay(found, cached, |stored| replayed.apply(found, stored))?;
        if !(replayed.damaged_entries.is_empty() && found.damaged_entries.is_empty()) {
            // Some sums were taken from damaged bytes.
            replayed.index.discard_zones();
            for (_, at, _) in replayed.staged.values_mut() {
                at.sums = None;
            }
        }
        let may_be_staged = found.may_be_staged();
        let is_staged = |token: &Token, address| may_be_staged(address) || replayed.restaged.contains(token);
        for (token, (address, ..)) in replayed.staged.extract_if(|token, (address, ..)| !is_staged(token, *address)) {
            replayed.segments.note_dropped(token, address.generation);
        }
        replayed.staged_marks.retain(|token, _| replayed.staged.contains_key(token));
        for (_, at, _) in replayed.staged.values() {
            replayed.segments.get_mut(layout::slot_of(at.entry, reader.segment_bytes)).staged_bytes += at.bytes;
        }
        Ok(replayed)
    }

    /// Whether records moved to SSD files from the segment of this generation.
    pub(crate) fn has_moved(&self, generation: u32) -> bool {
        self.moved.contains_key(&generation)
    }

    /// Applies the next entry of the log. Returns `None` if it is invalid.
    fn apply(&mut self, found: &RecoveredLog, stored: StoredEntry<'_>) -> Option<()> {
        let StoredEntry { address, body, .. } = stored;
        match stored.kind {
            Kind::Staged => self.apply_staged(stored)?,
            Kind::Copied => self.apply_copied(stored)?,
            Kind::Repaired => self.apply_repaired(stored)?,
            Kind::Entry => match codec::decode_entry(body)? {
                entry if found.is_truncated(address, entry.lsn) => {
                    self.segments.get_mut(stored.slot).has_truncated_entries = true;
                    self.restaged.extend(found.staged_again(address, &entry));
                }
                entry => {
                    self.apply_entry(stored, entry, found.checkpoint.as_ref().map(|(_, checkpoint)| checkpoint.upto))?
                }
            },
            Kind::Fence if address > found.checkpoint_at() => self.fence = Some(codec::decode_fence(body)?),
            Kind::Committed => self.committed = self.committed.max(codec::decode_committed(body)?),
            // The checkpoint covers older fences, and the truncations are already known.
            Kind::Fence | Kind::Part | Kind::Continue | Kind::Truncate => {}
        }
        Some(())
    }

    /// Checks that numbered records which the area lacks are trimmed or in SSD files. Earlier releases could accept an
    /// entry without its records if they had no space for them. Such records are indexed at the entry's offset, so that
    /// they read as damaged and are fetched from another replica. Returns the offsets of such entries.
    pub(crate) fn find_absent(&mut self, tier: Option<&Tier>) -> Vec<u64> {
        let mut offsets = Vec::new();
        for AbsentAppend { entry_slot, at, color, first, records } in std::mem::take(&mut self.absent) {
            // Every opening has absent records, and must not wait for the archive.
            if tier
                .is_some_and(|tier| tier.has_or_may_have_archived(color, first..Span::new(first, records).high.above()))
            {
                continue;
            }
            // Only the replica knows the trims of tags, and it asks again before a repair reports a loss.
            let trim = self.trimmed.get(&color).copied();
            let deletions = Deletions { trim, tag_trim: None, holes: self.holes.of(color) };
            let mut missing = self.missing(tier, color, first, records);
            missing.retain(|(_, number)| deletions.presence(*number) == Presence::Required);
            for (_, number) in missing {
                self.index.insert(color, number, 1, at);
                self.segments.get_mut(entry_slot).stored.add(color, Span { low: number, high: number });
                offsets.push(at);
            }
        }
        offsets.dedup();
        offsets
    }

    /// A segment moves without its damaged records if they were repaired. If a crash then loses the repair, this points
    /// their numbers at the damaged bytes again, so that they are fetched once more. `damaged_entries` must be sorted.
    ///
    /// The trims and holes in the log do not count, since they may yet be truncated. The replica repeats those that
    /// commit.
    pub(crate) fn find_lost_repairs(&mut self, tier: Option<&Tier>, damaged_entries: &[u64]) {
        for MovedAppend { slot, entry_slot, append, first, tags } in std::mem::take(&mut self.moved_appends) {
            let StagedAt { entry, color, records, .. } = append;
            if damaged_entries.binary_search(&entry).is_err() {
                continue;
            }
            for (nth, number) in self.missing(tier, color, first, records) {
                // The repair is not lost, so a trim of its tags has discarded the record.
                if self.repairs.get(&(color, number)).is_some_and(|last| *last != entry) {
                    mark!("recovery finds a discarded repair");
                    continue;
                }
                mark!("recovery misses a moved record");
                self.index.replace(color, number, Loc::new(entry, nth));
                tags.iter().filter(|(of, _)| *of == nth).for_each(|(_, tag)| self.index.tag(color, number, tag));
                self.segments.note_assignment(slot, entry_slot, color, Span::new(number, 1));
            }
        }
    }

    /// The `records` numbers from `first` on that are not trimmed by the checkpoint, in the index or in SSD files.
    fn missing(&self, tier: Option<&Tier>, color: Color, first: SeqNum, records: u32) -> Vec<(u32, SeqNum)> {
        let mut moved = Vec::new();
        let query =
            Query::new(color, first..Span::new(first, records).high.above()).limit(records as usize, usize::MAX);
        // Records that the archive does not return are treated as missing: fetching one again is safer than skipping
        // it.
        if let Some(Err(error)) = tier.map(|tier| tier.read(query, &mut moved))
            && !matches!(error, SsdError::Unavailable { .. })
        {
            // A damaged record must not hide that its neighbour is missing.
            if records > 1 {
                let each = (0..records).filter_map(|nth| Some((nth, first.plus(nth)?)));
                return each.filter(|(_, number)| !self.missing(tier, color, *number, 1).is_empty()).collect();
            }
            // Readers of these records will get the file's error.
            tracing::warn!(%error, %color, %first, "records cannot be read");
            return Vec::new();
        }
        let is_missing = |number: SeqNum| {
            Some(number) > self.index.trim_point(color)
                && moved.binary_search_by_key(&number, |(number, _)| *number).is_err()
                && self.index.find(color, number).is_none()
        };
        (0..records).filter_map(|nth| Some((nth, first.plus(nth).filter(|number| is_missing(*number))?))).collect()
    }

    fn apply_staged(&mut self, StoredEntry { address, slot, at, body, .. }: StoredEntry<'_>) -> Option<()> {
        let meta = StagedMeta::decode(body)?;
        let staged = meta.staged;
        if meta.is_marked() {
            self.staged_marks.insert(staged.token, meta.marks(body)?);
        } else {
            // An earlier append with this token may have been staged and dropped.
            self.staged_marks.remove(&staged.token);
        }
        let sums = AppendSums::of_stored(meta, body);
        let location = StagedAt { sums, ..StagedAt::new(at, staged.color, staged.records, body.len()) };
        if let Some((original, ..)) = self.staged.insert(staged.token, (address, location, staged)) {
            mark!("recovery finds an append twice");
            planted_bug!(RestagedCopyFreedFirst => return Some(()));
            self.segments.note_replacement(slot, original.generation);
        }
        Some(())
    }

    fn apply_copied(&mut self, stored: StoredEntry<'_>) -> Option<()> {
        let (meta, first) = codec::decode_copied(stored.body)?;
        if !self.has_moved(stored.address.generation) {
            let sums = AppendSums::of_stored(meta, stored.body);
            self.index.insert_summed(meta.staged.color, first, meta.staged.records, stored.at, sums);
        }
        self.register_settled(stored, meta, first)
    }

    /// Applies a repair. The damaged record precedes it in the log or is in an SSD file.
    fn apply_repaired(&mut self, stored: StoredEntry<'_>) -> Option<()> {
        let (meta, number) = codec::decode_copied(stored.body).filter(|(meta, _)| meta.staged.records == 1)?;
        let color = meta.staged.color;
        self.repairs.insert((color, number), stored.at);
        let before = self.index.find(color, number);
        if let Some(before) = before {
            let generation = self.segments.get(layout::slot_of(before.entry(), self.segment_bytes)).generation;
            self.segments.note_replacement(stored.slot, generation);
        }
        if self.has_moved(stored.address.generation) {
            mark!("recovery finds a moved repair");
            // The repaired copy is in an SSD file.
            if let Some(before) = before {
                self.index.forget(color, number, before);
            }
        } else {
            self.index.replace(color, number, Loc::new(stored.at, 0));
        }
        self.register_settled(stored, meta, number)
    }

    /// Registers copied or repaired records from `first` on. They were already settled, so they moved if their segment
    /// did.
    fn register_settled(&mut self, stored: StoredEntry<'_>, meta: StagedMeta, first: SeqNum) -> Option<()> {
        let Staged { color, records, .. } = meta.staged;
        let slot = stored.slot;
        let tags = if meta.is_marked() { meta.marks(stored.body)?.tags } else { Vec::new() };
        if self.has_moved(stored.address.generation) {
            let append = StagedAt::new(stored.at, color, records, stored.body.len());
            self.moved_appends.push(MovedAppend { slot, entry_slot: slot, append, first, tags });
        } else {
            self.segments.get_mut(slot).stored.add(color, Span::new(first, records));
            self.index.tag_all(color, first, &tags);
        }
        Some(())
    }

    /// Applies a shard-log entry that was not truncated. `upto` is the lsn that the checkpoint covers.
    fn apply_entry(
        &mut self,
        StoredEntry { slot: entry_slot, at, body, .. }: StoredEntry<'_>,
        entry: Entry,
        upto: Option<Lsn>,
    ) -> Option<()> {
        let segment = self.segments.get_mut(entry_slot);
        segment.lsn = segment.lsn.max(entry.lsn);
        let is_above = upto.is_none_or(|upto| entry.lsn > upto);
        self.holes.note(&entry.body);
        if let Body::Trim { color, upto } = entry.body {
            let point = self.trimmed.entry(color).or_insert(upto);
            *point = upto.max(*point);
        }
        if let Body::Assign(assigns) = &entry.body {
            for (nth, assign) in assigns.iter().enumerate() {
                self.segments.get_mut(entry_slot).assigned.add(assign.color, Span::new(assign.first, assign.count()));
                for (token, first) in assign.each() {
                    let Some((address, staged, _)) = self.staged.remove(&token) else {
                        // An append with marks may have been removed without a trim.
                        if !codec::is_marked(body, nth) {
                            self.absent.push(AbsentAppend {
                                entry_slot,
                                at,
                                color: assign.color,
                                first,
                                records: assign.records,
                            });
                        }
                        continue;
                    };
                    let marks = self.staged_marks.remove(&token);
                    let slot = layout::slot_of(staged.entry, self.segment_bytes);
                    // Even if it moved, its marks must be reported until a checkpoint covers the entry.
                    self.segments.get_mut(slot).numbered_lsn = entry.lsn;
                    let tags = marks.as_ref().map_or(&[][..], |marks| &marks.tags);
                    if self.moved.get(&address.generation).is_some_and(|upto| entry.lsn <= *upto) {
                        self.moved_appends.push(MovedAppend {
                            slot,
                            entry_slot,
                            append: staged,
                            first,
                            tags: tags.to_vec(),
                        });
                    } else {
                        self.index.insert_summed(assign.color, first, staged.records, staged.entry, staged.sums);
                        self.index.tag_all(assign.color, first, tags);
                        self.segments.note_assignment(slot, entry_slot, assign.color, Span::new(first, staged.records));
                    }
                    self.numbered_marks.extend(marks.filter(|_| is_above).map(|marks| (token, marks)));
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
