//! Finds the dead records of files. A trim visits only the files whose runs it cuts, and frees what it can without
//! writing: whole files and whole blocks. The rest is left to [rewrites](super::rewrite).

use flexlog_protocol::{Color, SeqNum};
use rustc_hash::FxHashMap;
use tracing::warn;

use super::{Reclaimed, Tier, WriterState};
use crate::ssd::catalog::{Condition, DeadBytes};
use crate::ssd::dead::Removal;
use crate::ssd::error::{Refusal, SsdError, lacks_descriptor};
use crate::ssd::file::{BlockIndex, SsdFile, is_trimmed};
use crate::ssd::manifest::FileMeta;
use crate::ssd::rows::ALL_KEYS;

/// One round of reclaiming ends after this many files, or this many freed bytes.
const MAX_FILES: usize = 64;
const MAX_BYTES: u64 = 512 << 20;
/// A visit decodes all runs of a file. So the file then rests for a step of maintenance for each so many, up to a limit.
const RUNS_PER_REST: u64 = 4096;
const MAX_REST: u64 = 60;
/// The number of blocks from which the removed share of a file is estimated.
const SAMPLES: usize = 16;
/// The pause between two samples of an archived file grows fourfold this many times, to some hours.
const MAX_BACKOFF: u8 = 7;

impl Tier {
    /// Reclaims the space of trimmed records: whole files if nothing else is in them, otherwise blocks. Works on a full
    /// disk, using the space from punching and from the spare file.
    ///
    /// # Errors
    /// `Full`: the disk is full and there was no spare file; blocks may already be freed. `Failed` is final.
    pub fn trim(&self, trim: &dyn Fn(Color) -> Option<SeqNum>) -> Result<Reclaimed, SsdError> {
        self.change(|state| {
            let colors = Vec::from_iter(self.catalog().colors());
            self.note_trims(state, colors.iter().filter_map(|color| Some((*color, trim(*color)?))));
            let mut reclaimed = Reclaimed::default();
            while !state.trimmed.is_empty() {
                self.reclaim(state, &mut reclaimed)?;
            }
            self.forget_colors(colors.into_iter().filter(|color| self.highest(*color).is_none()));
            Ok(reclaimed)
        })
    }

    /// Drops the trim points of colors that no file has.
    pub(crate) fn forget_colors(&self, colors: impl Iterator<Item = Color>) {
        for color in colors {
            self.0.dead.write().forget(color);
        }
    }

    pub(super) fn note_trims(&self, state: &mut WriterState, trims: impl IntoIterator<Item = (Color, SeqNum)>) {
        for (color, upto) in trims {
            let numbers = self.0.dead.write().trim(color, upto);
            if let Some(numbers) = numbers {
                state.trimmed.extend(self.catalog().overlapping(color, numbers).map(|run| run.file));
            }
        }
    }

    pub(super) fn note_removals(&self, state: &mut WriterState, removals: &[Removal]) {
        let mut tag_ends: FxHashMap<Color, SeqNum> = FxHashMap::default();
        for removal in removals {
            let (color, numbers) = removal.numbers();
            if let Removal::Tag { .. } = removal {
                let end = tag_ends.entry(color).or_default();
                *end = numbers.end.max(*end);
            } else if let Removal::Numbers { numbers: removed, .. } = removal {
                for run in self.catalog().overlapping(color, numbers) {
                    if removed.overlapping(run.first..run.last.above()).next().is_some() {
                        state.unsampled.insert(run.file);
                    }
                }
            } else if self.highest(color) >= Some(numbers.start) {
                state.unsampled.extend(self.catalog().overlapping(color, numbers).map(|run| run.file));
            } else {
                // Its records are in the area, and do not move.
                continue;
            }
            self.0.dead.write().remove(removal);
        }
        let catalog = self.catalog();
        for (color, end) in tag_ends {
            let runs = catalog.overlapping(color, SeqNum::MIN..end).filter(|run| run.may_have_tags);
            state.unsampled.extend(runs.map(|run| run.file));
        }
    }

    /// Keeps the next visit from the files that rest, unless space is short.
    pub(super) fn spare_resting(&self, state: &mut WriterState) {
        let is_urgent = !state.resting.is_empty() && self.is_nearly_full();
        state.resting.retain(|id, (steps, is_cut)| {
            *is_cut |= state.trimmed.remove(id);
            *steps = if is_urgent { 0 } else { *steps - 1 };
            state.trimmed.extend((*steps == 0 && *is_cut).then_some(id));
            *steps > 0
        });
    }

    /// Visits some of the files that trims have cut, and adds what it frees to `reclaimed`.
    pub(super) fn reclaim(&self, state: &mut WriterState, reclaimed: &mut Reclaimed) -> Result<(), SsdError> {
        let limit = reclaimed.bytes + MAX_BYTES;
        let mut dead = Vec::new();
        let mut dead_bytes = 0;
        // Take turns, since a file may be cut again before the others had theirs.
        let ids = state.trimmed.range(state.next_trimmed..).chain(state.trimmed.range(..state.next_trimmed));
        for id in ids.copied().take(MAX_FILES).collect::<Vec<_>>() {
            if reclaimed.bytes + dead_bytes >= limit {
                break;
            }
            state.trimmed.remove(&id);
            state.next_trimmed = id + 1;
            let Some(file) = self.file(id) else { continue };
            match self.punch(&file, reclaimed) {
                Ok(false) => {
                    let rest =
                        self.catalog().files.get(&id).map_or(0, |entry| entry.runs / RUNS_PER_REST).min(MAX_REST);
                    state.resting.extend((rest > 0).then_some((id, (rest, false))));
                    // The removed share of the rest may differ.
                    if self.catalog().files.get(&id).is_some_and(|entry| entry.dead.removed_per_mille > 0) {
                        state.unsampled.insert(id);
                    }
                }
                Ok(true) => {
                    dead.push(id);
                    dead_bytes += file.local_bytes();
                }
                Err(SsdError::Refused(Refusal::Io { file, source })) if lacks_descriptor(&source) => {
                    state.trimmed.extend(dead.into_iter().chain([id]));
                    return Err(SsdError::Full { what: file, source });
                }
                Err(error) => {
                    warn!(%error, "cannot tell what of a file is trimmed: its space stays until the next start")
                }
            }
        }
        dead.sort_unstable();
        if !dead.is_empty() {
            self.publish(state, Vec::new(), &dead).inspect_err(|_| state.trimmed.extend(&dead))?;
        }
        reclaimed.files += dead.len() as u64;
        reclaimed.bytes += dead_bytes;
        self.count_usage();
        Ok(())
    }

    /// Frees a file's trimmed blocks, and returns whether it has no others.
    fn punch(&self, file: &SsdFile, reclaimed: &mut Reclaimed) -> Result<bool, SsdError> {
        let trim = |color| self.dead().trim_point(color);
        let runs = file.runs()?;
        let is_dead = is_trimmed(&runs, ALL_KEYS, &trim);
        let trimmed = match file.trimmed(&runs, &trim) {
            Err(_) if is_dead => return Ok(true),
            trimmed => trimmed?,
        };
        // Punch even a file that will be removed, since on a full disk the manifest needs the space.
        match file.punch(&trimmed.blocks) {
            Ok(bytes) => reclaimed.bytes += bytes,
            Err(error) => warn!(file = file.name(), %error, "cannot give space back"),
        }
        self.update_dead_bytes(file.meta().id, |dead| dead.trimmed = trimmed.bytes);
        Ok(is_dead)
    }

    pub(super) fn update_dead_bytes(&self, id: u64, update: impl FnOnce(&mut DeadBytes)) {
        self.0.catalog.write().files.entry(id).and_modify(|entry| {
            // The damage may be dead by now. Attempts stay few, since each needs half of the rest to go first.
            let live_bits = entry.live_bytes().checked_ilog2();
            update(&mut entry.dead);
            if entry.condition == Condition::Damaged && entry.live_bytes().checked_ilog2() < live_bits {
                entry.condition = Condition::Normal;
            }
        });
    }

    /// The next local file that may have more removed records than when it was last sampled.
    pub(super) fn next_unsampled(&self, state: &WriterState) -> Option<u64> {
        let settings = self.0.settings.lock().clone();
        let catalog = self.catalog();
        let ids = state.unsampled.range(state.next_sampled..).chain(state.unsampled.range(..state.next_sampled));
        let mut metas = ids.filter_map(|id| Some(catalog.files.get(id)?.file.meta()));
        metas.find(|meta| !meta.archived && !settings.has_live_source(meta)).map(|meta| meta.id)
    }

    /// Estimates a file's share of removed records from a few blocks, and returns whether a rewrite is due. Counting
    /// them would cost a search of all tag indexes for each trim of a tag.
    pub(super) fn sample(&self, state: &mut WriterState, id: u64) -> bool {
        state.unsampled.remove(&id);
        state.next_sampled = id + 1;
        // Errors are left to readers and the scrub.
        let Some(share) = self.file(id).and_then(|file| self.removed_per_mille(&file)) else { return false };
        self.update_dead_bytes(id, |dead| dead.removed_per_mille = share);
        self.catalog().files.get(&id).is_some_and(|entry| entry.is_due())
    }

    /// Like [`Self::sample`], for one of the archived files that `is_readable` accepts. A sample costs downloads, and
    /// any trim of a tag asks for one, so a file gets them ever less often. It holds no lock while it waits.
    pub(super) fn sample_archived(&self, is_readable: impl Fn(&FileMeta) -> bool) {
        let settings = self.0.settings.lock().clone();
        let mut state = self.0.state.lock();
        state.archive_turns += 1;
        let turn = state.archive_turns;
        let catalog = self.catalog();
        let entries = state.unsampled.iter().filter_map(|id| catalog.files.get(id));
        let entries = entries.filter(|it| is_readable(it.file.meta()) && !settings.has_live_source(it.file.meta()));
        let next = entries.min_by_key(|it| it.dead.next_sample).filter(|it| it.dead.next_sample <= turn);
        let Some(file) = next.map(|entry| entry.file.clone()) else { return };
        let id = file.meta().id;
        state.unsampled.remove(&id);
        drop((catalog, state));

        let share = self.removed_per_mille(&file);
        self.update_dead_bytes(id, |dead| {
            dead.removed_per_mille = share.unwrap_or(dead.removed_per_mille);
            dead.next_sample = turn + 4_u64.pow(dead.samples.into());
            dead.samples = MAX_BACKOFF.min(dead.samples + 1);
        });
        if share.is_none() {
            self.0.state.lock().unsampled.insert(id);
        }
    }

    /// Measures [`DeadBytes::removed_per_mille`].
    fn removed_per_mille(&self, file: &SsdFile) -> Option<u16> {
        let mut index = BlockIndex::direct();
        let blocks = index.last_below(file, ALL_KEYS.end).ok()??.0 + 1;
        let stride = blocks.div_ceil(SAMPLES);
        let (mut removed, mut untrimmed) = (0, 0);
        for ordinal in (stride / 2..blocks).step_by(stride) {
            let (_, row) = index.nth(file, ordinal).ok()??;
            let block = file.block(&row).ok()?;
            // Blocks compress differently, and it is their stored bytes that count.
            let weight = (1024 * row.len).div_ceil(block.bytes.len().max(1) as u64);
            let dead = self.dead();
            let voids = dead.are_void(block.slots.iter().map(|slot| slot.keys.start));
            for (slot, is_void) in block.slots.iter().zip(voids) {
                let Some((_, encoded)) = block.intact(slot) else { continue };
                let key = slot.keys.start;
                let bytes = if dead.trim_point(key.0) < Some(key.1) { weight * encoded.len() as u64 } else { 0 };
                untrimmed += bytes;
                if is_void || dead.is_trimmed_by_tags(key, encoded) {
                    removed += bytes;
                }
            }
        }
        Some((1000 * removed / untrimmed.max(1)) as u16)
    }
}
