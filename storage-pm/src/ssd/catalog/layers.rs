//! The runs of each color. Most colors have few, which are kept encoded in a table at about 25 bytes each.

use std::borrow::Cow;
use std::ops::Range;

use flexlog_protocol::table::{Builder, Table};
use flexlog_protocol::{Color, Epoch, SeqNum, UnixNanos};
use prost::encoding::{decode_varint, encode_varint};
use rustc_hash::FxHashMap;

use super::Run;

/// The most runs of a color that are encoded. Each lookup decodes them.
const MAX_ENCODED: usize = 8;

/// Disjoint runs, ascending.
pub(super) type Layer<'a> = Cow<'a, [Run]>;

#[derive(Debug, Default)]
pub(super) struct Layers {
    /// The colors with one short layer.
    short: Table,
    others: FxHashMap<Color, Vec<Vec<Run>>>,
    other_bytes: usize,
}

fn encode(runs: &[Run]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(32 * runs.len());
    for run in runs {
        let records = u64::from(run.records) << 2 | u64::from(run.may_have_tags) << 1 | u64::from(run.is_summable);
        let (epoch, counter) = (run.first.epoch().0.into(), run.first.counter().into());
        let extent = run.last.to_raw().wrapping_sub(run.first.to_raw());
        let fields = [epoch, counter, extent, run.file, run.payload, UnixNanos::to_raw(run.max_time), records];
        fields.into_iter().for_each(|field| encode_varint(field, &mut bytes));
    }
    bytes
}

fn decode(mut bytes: &[u8]) -> Vec<Run> {
    let mut runs = Vec::new();
    while !bytes.is_empty() {
        let [epoch, counter, extent, file, payload, time, records] =
            [(); 7].map(|()| decode_varint(&mut bytes).unwrap_or_default());
        let first = SeqNum::new(Epoch(epoch as u32), counter as u32);
        runs.push(Run {
            first,
            last: SeqNum::from_raw(first.to_raw().wrapping_add(extent)),
            file,
            payload,
            max_time: UnixNanos::from_raw(time),
            records: (records >> 2) as u32,
            may_have_tags: records & 2 != 0,
            is_summable: records & 1 != 0,
        });
    }
    runs
}

fn bytes_of(layers: &Vec<Vec<Run>>) -> usize {
    layers.capacity() * size_of::<Vec<Run>>() + layers.iter().map(Vec::capacity).sum::<usize>() * size_of::<Run>()
}

/// The runs of a layer that overlap `numbers`.
pub(super) fn overlapping(layer: Layer<'_>, numbers: Range<SeqNum>) -> impl Iterator<Item = Run> {
    let first = layer.partition_point(|run| run.last < numbers.start);
    (first..layer.len()).map(move |at| layer[at]).take_while(move |run| run.first < numbers.end)
}

/// The encoding of a color's layers, if they are short.
fn short(layers: &[Vec<Run>]) -> Option<Vec<u8>> {
    let [runs] = layers else { return None };
    (runs.len() <= MAX_ENCODED).then(|| encode(runs))
}

impl Layers {
    /// Builds them from ascending colors, which takes no search.
    pub(super) fn new(colors: impl Iterator<Item = (Color, Vec<Vec<Run>>)>) -> Self {
        let (mut all, mut block, mut colors) = (Self::default(), Builder::default(), colors.peekable());
        while let Some((color, layers)) = colors.next() {
            match short(&layers) {
                Some(bytes) => block.push(&color.0.to_be_bytes(), &bytes),
                None => all.update(color, |empty| *empty = layers),
            }
            if block.is_full() || colors.peek().is_none() && !block.is_empty() {
                let ascends = all.short.push(block.take());
                debug_assert!(ascends);
            }
        }
        all
    }

    pub(super) fn of(&self, color: Color) -> impl Iterator<Item = Layer<'_>> {
        let others = self.others.get(&color);
        let short = others.is_none().then(|| self.short.get(&color.0.to_be_bytes())).flatten();
        others.into_iter().flatten().map(Layer::from).chain(short.map(|bytes| decode(bytes).into()))
    }

    /// The colors as of now.
    pub(super) fn colors(&self) -> impl Iterator<Item = Color> + use<> {
        let short = self.short.iter_from(&[]).map_while(|key, _| Some(Color(u64::from_be_bytes(key.try_into().ok()?))));
        short.chain(Vec::from_iter(self.others.keys().copied()))
    }

    /// Memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.short.bytes() + self.other_bytes + self.others.capacity() * size_of::<(Color, Vec<Run>)>()
    }

    /// Changes a color's layers. None of them may be left empty.
    pub(super) fn update(&mut self, color: Color, change: impl FnOnce(&mut Vec<Vec<Run>>)) {
        let key = color.0.to_be_bytes();
        let mut layers = match self.others.remove(&color) {
            Some(layers) => {
                self.other_bytes -= bytes_of(&layers);
                layers
            }
            None => Vec::from_iter(self.short.get(&key).map(decode)),
        };
        change(&mut layers);
        if let Some(bytes) = short(&layers) {
            self.short.insert(&key, &bytes);
            return;
        }
        self.short.remove(&key);
        if !layers.is_empty() {
            self.other_bytes += bytes_of(&layers);
            self.others.insert(color, layers);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_stay_the_same_as_a_color_gains_and_loses_them() {
        let run = |nth: u32| Run {
            first: SeqNum::new(Epoch(nth), u32::MAX - nth),
            last: SeqNum::new(Epoch(nth + 1), 0),
            file: u64::MAX >> nth,
            payload: 1 << nth,
            max_time: UnixNanos::from_raw(u64::from(nth) << 58),
            records: u32::MAX >> nth,
            may_have_tags: nth.is_multiple_of(2),
            is_summable: nth.is_multiple_of(3),
        };
        let mut all = Layers::default();
        for count in (1..=12).chain((1..12).rev()) {
            let runs = Vec::from_iter((0..count).map(run));
            all.update(Color(5), |layers| *layers = vec![runs.clone()]);
            assert!(all.of(Color(5)).eq([&runs[..]]) && all.colors().eq([Color(5)]));
            assert_eq!(all.short.len(), usize::from(runs.len() <= MAX_ENCODED));
        }
        all.update(Color(5), Vec::clear);
        assert_eq!((all.colors().count(), all.short.bytes(), all.other_bytes), (0, 0, 0));
    }
}
