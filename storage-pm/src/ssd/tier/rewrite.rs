//! The rewrite: replaces some files by new ones with their live records. It merges small files and short runs, frees
//! dead records, drops repaired damage and upgrades the format, for local and archived files alike.
//!
//! It runs in steps, between which records move. One manifest replaces all inputs by all outputs, so after a crash it
//! lists either. It gives way whenever the disk could not hold the rest of it beside a reserve for appends,
//! unless it is what frees that disk. Without live records it writes only the manifest.

use flexlog_planted::planted_bug;
use flexlog_protocol::{Color, SeqNum};
use rustc_hash::FxHashSet;
use tracing::warn;

use super::merge::{InputError, Merge, Piece};
use super::output::Output;
use super::plan::{Plan, Sizes, plan, plan_for_full_disk};
use super::{Tier, WriterState};
use crate::ssd::catalog::{Condition, Entry};
use crate::ssd::error::{Refusal, SsdError, is_temporary};
use crate::ssd::file::SsdFile;
use crate::ssd::manifest::FileMeta;
use crate::ssd::rows::{Row, Sums};
use crate::ssd::scan::Scan;

/// Bytes that are read before they are written.
const BATCH_BYTES: u64 = 1 << 20;

/// A rewrite in progress.
#[derive(Debug)]
pub(super) struct Rewrite {
    /// The sorted ids of the inputs.
    inputs: Vec<u64>,
    merge: Merge,
    /// One output for the colors in `large`, so that the next merge of the others need not write them again.
    outputs: [Output; 2],
    large: FxHashSet<Color>,
    sizes: Sizes,
    /// An estimate of the bytes that it writes.
    pub(super) bytes: u64,
    /// The count of removals whose records it leaves out.
    removals: u64,
    /// It frees a disk on which no other rewrite fits.
    pub(super) may_use_reserve: bool,
}

impl Tier {
    /// Bytes that rewrites may still write.
    pub(super) fn spare_space(&self) -> u64 {
        planted_bug!(RewriteTakesReserve => return u64::MAX);
        let reserve = self.0.settings.lock().sizes.reserve;
        self.room().map_or(u64::MAX, |(available, total)| available.saturating_sub(reserve.min(total / 4)))
    }

    /// Whether a move may not fit.
    pub(super) fn is_nearly_full(&self) -> bool {
        let segment = self.0.settings.lock().sizes.step;
        self.space().is_some_and(|space| space.for_files() < segment)
    }

    /// The next rewrite among the files that `is_eligible` accepts.
    pub(super) fn plan(&self, is_eligible: impl Fn(&FileMeta) -> bool) -> Option<Plan> {
        // Estimates may be low, and appends continue meanwhile.
        let space = Some(self.spare_space() / 4 * 3).filter(|space| *space > 0)?;
        self.plan_within(space, is_eligible)
    }

    pub(super) fn plan_within(&self, space: u64, is_eligible: impl Fn(&FileMeta) -> bool) -> Option<Plan> {
        let settings = self.0.settings.lock().clone();
        plan(self.catalog().files.values().filter(|entry| is_eligible(entry.file.meta())).collect(), &settings, space)
    }

    /// A listed file's runs. If its table is unreadable, the catalog has their bounds, and so a rewrite can replace it.
    pub(super) fn runs_of(&self, file: &SsdFile) -> Vec<Row> {
        file.runs().unwrap_or_else(|_| {
            let colors = self.catalog().colors();
            let mut rows = Vec::new();
            for color in colors {
                let catalog = self.catalog();
                let runs =
                    catalog.overlapping(color, SeqNum::MIN..SeqNum::MAX).filter(|run| run.file == file.meta().id);
                rows.extend(runs.map(|run| Row::new((color, run.first), (color, run.last), Sums::default())));
            }
            rows.sort_unstable_by_key(|row| row.first);
            rows
        })
    }

    /// Excludes a file from rewrites, unless the error is temporary.
    fn on_input_error(&self, InputError { file, error }: InputError) -> Result<(), SsdError> {
        if matches!(&error, SsdError::Refused(Refusal::Io { source, .. }) if is_temporary(source)) {
            return Err(error);
        }
        warn!(%error, "a damaged file keeps its space until its records are repaired or trimmed");
        self.set_condition(file, Condition::Damaged);
        Ok(())
    }

    /// The number of runs that `runs`, which are sorted, would form after a merge of the files `inputs`.
    fn joined_runs(&self, runs: &[&Row], inputs: &[u64]) -> usize {
        let mut count = 0;
        let mut limit = None;
        for run in runs {
            if limit < Some(run.first) {
                let (color, first) = run.first;
                limit = Some((color, self.catalog().surroundings(color, first, inputs).next_last));
                count += 1;
            }
        }
        count
    }
}

impl Rewrite {
    /// Returns `None` if the plan is useless. The next plan is then another.
    pub(super) fn begin(tier: &Tier, plan: Plan) -> Option<Self> {
        let settings = tier.0.settings.lock().clone();
        let sizes = settings.sizes;
        let metas = || plan.inputs.iter().map(|entry| entry.file.meta());
        let mut inputs: Vec<u64> = metas().map(|meta| meta.id).collect();
        inputs.sort_unstable();
        let scan = |entry: &Entry| Scan::new(tier.runs_of(&entry.file), entry.file.clone());
        let scans: Vec<Scan> = plan.inputs.iter().map(scan).collect();

        // Colors that each appear in few files would have as many runs afterwards.
        let mut runs: Vec<&Row> = scans.iter().flat_map(|scan| &scan.runs).collect();
        let before = runs.len();
        runs.retain(|run| tier.dead().trim_point(run.last.0) < Some(run.last.1));
        runs.sort_by_key(|run| run.first);
        if plan.must_join_runs && 3 * tier.joined_runs(&runs, &inputs) > before {
            for id in inputs {
                tier.set_condition(id, Condition::Settled);
            }
            return None;
        }
        let mut large = FxHashSet::default();
        for runs in runs.chunk_by(|a, b| a.first.0 == b.first.0) {
            if runs.iter().map(|run| run.sums.encoded).sum::<u64>() >= 4 * sizes.short_run {
                large.insert(runs[0].first.0);
            }
        }

        // While a source segment exists, recovery and `verify` expect all that moved from it and is not trimmed.
        let sourced = metas().find(|meta| settings.has_live_source(meta));
        debug_assert!(sourced.is_none() || inputs.len() == 1, "{inputs:?} cannot keep their sources");
        let sources = sourced.map(|meta| meta.sources.clone()).unwrap_or_default();
        planted_bug!(MergeForgetsSources => let sources = metas().flat_map(|meta| meta.sources.clone()).collect());
        let upto = metas().map(|meta| meta.upto).max().unwrap_or_default();
        let options = tier.write_options(true);
        Some(Self {
            merge: Merge::new(scans, sourced.is_none(), sizes.block as u64 / 2),
            outputs: [(); 2].map(|()| Output::new(options, upto, sources.clone(), inputs.clone())),
            inputs,
            large,
            may_use_reserve: false,
            removals: if sourced.is_none() { tier.dead().removals } else { 0 },
            sizes,
            bytes: plan.inputs.iter().map(Entry::live_bytes).sum(),
        })
    }

    /// Begins the rewrite of one local file with dead records, which writes about `space` bytes at most.
    pub(super) fn begin_in_reserve(tier: &Tier, space: u64, is_full: bool) -> Option<Self> {
        let plan = plan_for_full_disk(tier.catalog().files.values(), space, is_full)?;
        let rewrite = Self::begin(tier, plan)?;
        for id in &rewrite.inputs {
            tier.update_dead_bytes(*id, |dead| dead.attempts = dead.attempts.wrapping_add(1));
        }
        Some(Self { may_use_reserve: true, ..rewrite })
    }

    /// Does about `bytes` of work, and returns the rewrite unless it has ended. Once `is_stopped`, it leaves the folder
    /// alone.
    ///
    /// # Errors
    /// `Failed` is final. After any other error nothing has changed, and the rewrite can be tried again later.
    pub(super) fn step(
        mut self,
        tier: &Tier,
        bytes: u64,
        is_stopped: &dyn Fn() -> bool,
    ) -> Result<Option<Self>, SsdError> {
        let until = self.merge.work.saturating_add(bytes);
        loop {
            let batch = self.merge.next_batch(tier, BATCH_BYTES.min(bytes));
            let next = tier.change(|state| if is_stopped() { Ok(None) } else { self.apply(tier, state, batch) })?;
            match next {
                Some(next) if next.merge.work < until => self = next,
                next => return Ok(next),
            }
        }
    }

    fn apply(
        mut self,
        tier: &Tier,
        state: &mut WriterState,
        batch: Result<Vec<Piece>, InputError>,
    ) -> Result<Option<Self>, SsdError> {
        // A removed input was trimmed entirely. The store may forget that trim, so its records must not return.
        let is_current = self.inputs.iter().all(|id| tier.catalog().files.contains_key(id));
        planted_bug!(RewriteOutlivesInput => let is_current = true);
        let result = match batch {
            _ if !is_current => Ok(()),
            Err(error) => tier.on_input_error(error),
            Ok(pieces) => match self.write(tier, state, pieces) {
                Ok(()) if self.merge.is_done() => {
                    drop(self.merge);
                    let outputs = tier.publish(state, self.outputs.into(), &self.inputs)?;
                    if tier.dead().removals > self.removals {
                        state.unsampled.extend(outputs.iter().map(|meta| meta.id));
                    }
                    return Ok(None);
                }
                Ok(()) => return Ok(Some(self)),
                Err(error) => Err(error),
            },
        };
        if let Err(SsdError::Source { color, number, .. }) = &result {
            // A block with valid checksums did not decode.
            let runs: Vec<_> = tier.catalog().overlapping(*color, *number..number.above()).collect();
            for run in runs {
                tier.set_condition(run.file, Condition::Damaged);
            }
        }
        self.abandon(tier, state);
        result.map(|()| None)
    }

    fn write(&mut self, tier: &Tier, state: &mut WriterState, pieces: Vec<Piece>) -> Result<(), SsdError> {
        if !self.may_use_reserve {
            tier.require_space(self.bytes.saturating_sub(self.merge.read))?;
        }
        for piece in pieces {
            let (Piece::Record((color, _), ..) | Piece::Block(Row { first: (color, _), .. }, ..)) = &piece;
            let output = &mut self.outputs[usize::from(self.large.contains(color))];
            match &piece {
                Piece::Record(key, crc, encoded) => output.add(tier, state, *key, *crc, encoded)?,
                Piece::Block(row, stored, tags) => output.add_block(tier, state, row, stored, tags)?,
            }
            if output.is_full(self.sizes.max_file) {
                output.cut(tier)?;
            }
        }
        Ok(())
    }

    pub(super) fn abandon(self, tier: &Tier, state: &mut WriterState) {
        for output in self.outputs {
            output.abandon(tier, state);
        }
    }
}
