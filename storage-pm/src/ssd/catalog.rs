//! The catalog: the tier's files, and for each color its runs in order. It is an image of the files' tables of runs, and
//! all that the tier keeps in memory for each file.
//!
//! Runs of different files overlap after a repair, and where records were numbered in another order than they arrived.
//! So a color has a few *layers* of disjoint runs, and a lookup is one binary search in each.

mod layers;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use flexlog_protocol::{Color, SeqNum, UnixNanos};

use self::layers::{Layers, overlapping};
use super::file::SsdFile;
use super::format::Format;
use super::handles::Handle;
use super::read::Direction;
use super::rows::Row;
use super::tier::TagFile;

/// A file's records of one color in a range of numbers. Trimmed runs stay for as long as their file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Run {
    pub(super) first: SeqNum,
    pub(super) last: SeqNum,
    pub(super) file: u64,
    pub(super) payload: u64,
    pub(super) max_time: Option<UnixNanos>,
    pub(super) records: u32,
    pub(super) may_have_tags: bool,
    /// It has sums, and shares no record with another summable run.
    pub(super) is_summable: bool,
}

const _: () = assert!(size_of::<Run>() == 48);

impl Run {
    pub(super) fn new(file: &SsdFile, row: &Row) -> Self {
        let records = u32::try_from(row.sums.records);
        Self {
            first: row.first.1,
            last: row.last.1,
            file: file.meta().id,
            payload: row.sums.payload,
            max_time: row.sums.max_time,
            records: records.unwrap_or(0),
            may_have_tags: row.sums.tagged > 0 || file.format() == Format::Plain && file.tag_bytes() > 0,
            is_summable: !row.has_duplicates && records.is_ok(),
        }
    }
}

/// What a file needs, beyond what its sizes say. It is forgotten at a restart, and found out again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    Normal,
    /// Merging it with its neighbors would not make its runs longer.
    Settled,
    /// It has a damaged tag index, or damaged records of which another file now has a copy.
    NeedsRewrite,
    /// A rewrite met damage that is not repaired. The file must stay, so that readers find the damage.
    Damaged,
}

/// The estimate of a file's dead records, and the work that was spent on them.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct DeadBytes {
    /// The trimmed bytes of its blocks, punched or not.
    pub(super) trimmed: u64,
    /// How many of a thousand other bytes are void, compacted away, or trimmed under all of their tags.
    pub(super) removed_per_mille: u16,
    /// Its rewrites on a full disk that have not succeeded.
    pub(super) attempts: u16,
    /// Its samples in the archive, and the archiver's first turn for the next one.
    pub(super) samples: u8,
    pub(super) next_sample: u64,
}

/// A file that the manifest lists.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) file: Arc<SsdFile>,
    pub(super) handle: Arc<Handle>,
    pub(super) runs: u64,
    /// Bytes of its encoded records.
    pub(super) encoded: u64,
    pub(super) dead: DeadBytes,
    pub(super) condition: Condition,
    /// The tag file that covers it.
    pub(super) tag_file: Option<Arc<TagFile>>,
}

/// A range of numbers throughout which the same runs apply.
#[derive(Debug)]
pub(super) struct Stretch {
    pub(super) numbers: Range<SeqNum>,
    pub(super) runs: Vec<(Run, Entry)>,
}

/// How runs lie around a number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Surroundings {
    /// The exclusive end of the runs that include the number.
    pub(super) covered_end: SeqNum,
    /// The lowest first and last number of the runs above it.
    pub(super) next_first: SeqNum,
    pub(super) next_last: SeqNum,
}

#[derive(Debug, Default)]
pub(super) struct Catalog {
    pub(super) files: BTreeMap<u64, Entry>,
    layers: Layers,
}

/// The runs of a layer that end at or above `number`.
fn runs_from(layer: &[Run], number: SeqNum) -> &[Run] {
    &layer[layer.partition_point(|run| run.last < number)..]
}

/// Adds a run to the first layer in which it overlaps no other.
fn insert(layers: &mut Vec<Vec<Run>>, run: Run) {
    let fits = |layer: &&mut Vec<Run>| runs_from(layer, run.first).first().is_none_or(|it| it.first > run.last);
    let Some(layer) = layers.iter_mut().find(fits) else {
        layers.reserve_exact(1);
        return layers.push(vec![run]);
    };
    // Doubling would waste up to half of the catalog's memory.
    if layer.len() == layer.capacity() {
        layer.reserve_exact(layer.len() / 8 + 1);
    }
    layer.insert(layer.partition_point(|other| other.last < run.first), run);
}

impl Catalog {
    /// The runs are in the order of their files.
    pub(super) fn new(files: BTreeMap<u64, Entry>, mut runs: Vec<(Color, Run)>) -> Self {
        runs.sort_by_key(|(color, _)| *color);
        let colors = runs.chunk_by(|one, next| one.0 == next.0).map(|runs| {
            let mut layers = Vec::new();
            for (_, run) in runs {
                insert(&mut layers, *run);
            }
            (runs[0].0, layers)
        });
        Self { files, layers: Layers::new(colors) }
    }

    pub(super) fn colors(&self) -> impl Iterator<Item = Color> + use<> {
        self.layers.colors()
    }

    /// Memory usage of the runs, in bytes.
    pub(super) fn run_bytes(&self) -> u64 {
        self.layers.bytes() as u64
    }

    pub(super) fn highest(&self, color: Color) -> Option<SeqNum> {
        self.layers.of(color).filter_map(|layer| Some(layer.last()?.last)).max()
    }

    /// Replaces a color's runs in the files `removed`, which is sorted, by `added`.
    pub(super) fn replace(&mut self, color: Color, removed: &[u64], added: &[Run]) {
        self.layers.update(color, |layers| {
            if !removed.is_empty() {
                layers.retain_mut(|layer| {
                    layer.retain(|run| removed.binary_search(&run.file).is_err());
                    layer.shrink_to(layer.len() + layer.len() / 8 + 1);
                    !layer.is_empty()
                });
            }
            added.iter().for_each(|run| insert(layers, *run));
        });
    }

    /// The runs that overlap `numbers`, in no particular order.
    pub(super) fn overlapping(&self, color: Color, numbers: Range<SeqNum>) -> impl Iterator<Item = Run> {
        self.layers.of(color).flat_map(move |layer| overlapping(layer, numbers.clone()))
    }

    /// The first or the last stretch within `numbers` that has any run.
    pub(super) fn stretch(&self, color: Color, numbers: Range<SeqNum>, direction: Direction) -> Option<Stretch> {
        let nearest = self.layers.of(color).filter_map(|layer| {
            let run = match direction {
                Direction::Forward => runs_from(&layer, numbers.start).first()?,
                Direction::Backward => layer[..layer.partition_point(|run| run.first < numbers.end)].last()?,
            };
            let part = run.first.max(numbers.start)..run.last.above().min(numbers.end);
            (!part.is_empty()).then_some((*run, part))
        });
        let nearest: Vec<_> = nearest.collect();
        let bounds = || nearest.iter().flat_map(|(_, part)| [part.start, part.end]);
        let (lowest, highest) = (bounds().min()?, bounds().max()?);
        let numbers = match direction {
            Direction::Forward => lowest..bounds().filter(|bound| *bound > lowest).min()?,
            Direction::Backward => bounds().filter(|bound| *bound < highest).max()?..highest,
        };
        let runs = nearest.iter().filter(|(_, part)| part.contains(&numbers.start));
        let runs = runs.map(|(run, _)| (*run, self.files[&run.file].clone())).collect();
        Some(Stretch { numbers, runs })
    }

    /// The surroundings of a number among the runs of all files but `ignored`.
    pub(super) fn surroundings(&self, color: Color, number: SeqNum, ignored: &[u64]) -> Surroundings {
        let mut found = Surroundings { covered_end: SeqNum::MIN, next_first: SeqNum::MAX, next_last: SeqNum::MAX };
        for layer in self.layers.of(color) {
            for run in runs_from(&layer, number).iter().filter(|run| !ignored.contains(&run.file)).take(2) {
                if run.first <= number {
                    found.covered_end = found.covered_end.max(run.last.above());
                } else {
                    found.next_first = found.next_first.min(run.first);
                    found.next_last = found.next_last.min(run.last);
                }
            }
        }
        found
    }
}
