//! The encoding of a color's state, without its packed holes.

use flexlog_protocol::ages::Ages;
use flexlog_protocol::holes::{Compacted, run_of};
use flexlog_protocol::{Color, Epoch, SeqNum};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::{ColorState, Narrow, Settled, Span, Wide};
use crate::message::RestoreError;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ColorBytes {
    #[prost(uint64, tag = "1")]
    pub(crate) color: u64,
    #[prost(fixed64, tag = "2")]
    stable: u64,
    #[prost(fixed64, optional, tag = "3")]
    trim: Option<u64>,
    /// For each epoch: its number, its exclusive end, and 1 if it is closed.
    #[prost(uint32, repeated, tag = "4")]
    spans: Vec<u32>,
    #[prost(fixed64, repeated, tag = "5")]
    holes: Vec<u64>,
    #[prost(uint32, repeated, tag = "6")]
    hole_counts: Vec<u32>,
    /// For a wide color, which has no spans: the known epoch ends. `nexts` has the epoch after each.
    #[prost(fixed64, repeated, tag = "7")]
    ends: Vec<u64>,
    #[prost(uint32, repeated, tag = "8")]
    nexts: Vec<u32>,
    /// The exclusive end of its last epoch with a number or an end, and whether it is closed.
    #[prost(fixed64, optional, tag = "9")]
    end: Option<u64>,
    #[prost(bool, tag = "10")]
    closed: bool,
    /// The first number of each of the shard's ranges at or above stable. `own_counts` has their lengths.
    #[prost(fixed64, repeated, tag = "11")]
    own: Vec<u64>,
    #[prost(uint32, repeated, tag = "12")]
    own_counts: Vec<u32>,
    /// The start and the end of each of [`Settled::trimmed_holes`]. Older releases ignore them.
    #[prost(fixed64, repeated, tag = "13")]
    trimmed_holes: Vec<u64>,
    /// [`Settled::attempt`]. Older releases ignore it.
    #[prost(uint64, optional, tag = "14")]
    attempt: Option<u64>,
    /// See [`Ages::to_deltas`].
    #[prost(sint64, repeated, tag = "15")]
    ages: Vec<i64>,
    /// [`Wide::is_stamped`].
    #[prost(bool, tag = "16")]
    is_stamped: bool,
}

/// Whether an encoded color has a trim point or holes.
pub(crate) fn has_discards(mut bytes: &[u8]) -> bool {
    while let Ok((field, wire_type)) = decode_key(&mut bytes) {
        if matches!(field, 3 | 5) || skip_field(wire_type, field, &mut bytes, DecodeContext::default()).is_err() {
            return true;
        }
    }
    false
}

pub(crate) fn encode_color(color: Color, state: &ColorState) -> ColorBytes {
    let (holes, hole_counts) = state.settled().listed_holes().map(|hole| (hole.first.to_raw(), hole.count)).unzip();
    let stable = state.stable().to_raw();
    let trim = state.trim_point().map(SeqNum::to_raw);
    let bounds = state.settled().trimmed_holes.iter().flat_map(|hole| [hole.start, hole.end]);
    let trimmed_holes = bounds.map(SeqNum::to_raw).collect();
    let (color, attempt, ages) = (color.0, state.settled().attempt, state.settled().ages.to_deltas());
    let bytes =
        ColorBytes { color, stable, trim, holes, hole_counts, trimmed_holes, attempt, ages, ..ColorBytes::default() };
    match state {
        ColorState::Narrow(state) => {
            let spans = state.spans.iter().flat_map(|s| [s.epoch.0, s.end, u32::from(s.closed)]).collect();
            ColorBytes { spans, ..bytes }
        }
        ColorState::Wide(state) => {
            let (ends, nexts) = state.ends.iter().map(|(end, next)| (end.to_raw(), next.0)).unzip();
            let (own, own_counts) = state.own().map(|range| (range.first.to_raw(), range.count)).unzip();
            let (end, closed) = state.last.map_or((None, false), |(end, closed)| (Some(end.to_raw()), closed));
            ColorBytes { ends, nexts, end, closed, own, own_counts, is_stamped: state.is_stamped, ..bytes }
        }
    }
}

pub(crate) fn decode_color(bytes: ColorBytes, packed: Option<Compacted>) -> Result<ColorState, RestoreError> {
    let (spans, rest) = bytes.spans.as_chunks::<3>();
    let paired = bytes.holes.len() == bytes.hole_counts.len()
        && bytes.ends.len() == bytes.nexts.len()
        && bytes.own.len() == bytes.own_counts.len();
    let (Some(mut ages), [], true) = (Ages::from_deltas(&bytes.ages), rest, paired) else {
        return Err(RestoreError(format!("its checkpoint of color {} is incomplete", bytes.color)));
    };
    let Compacted { mut holes, extents: removed_extents } = packed.unwrap_or_default();
    for (first, count) in bytes.holes.into_iter().zip(bytes.hole_counts) {
        holes.insert(run_of(SeqNum::from_raw(first), count));
    }
    let trim = bytes.trim.map(SeqNum::from_raw);
    if let Some(upto) = trim {
        ages.trim(upto);
    }
    let bounds = bytes.trimmed_holes.as_chunks::<2>().0.iter();
    let trimmed_holes = bounds.map(|&[start, end]| SeqNum::from_raw(start)..SeqNum::from_raw(end)).collect();
    let (stable, attempt) = (SeqNum::from_raw(bytes.stable), bytes.attempt);
    let settled = Settled { stable, trim, holes, removed_extents, trimmed_holes, attempt, ages };
    if Color(bytes.color).is_wide() {
        let ends = bytes.ends.into_iter().map(SeqNum::from_raw).zip(bytes.nexts.into_iter().map(Epoch)).collect();
        let own = bytes.own.into_iter().map(SeqNum::from_raw).zip(bytes.own_counts).collect();
        let last = bytes.end.map(|end| (SeqNum::from_raw(end), bytes.closed));
        return Ok(ColorState::Wide(Wide {
            settled,
            ends,
            last,
            own,
            assigned: SeqNum::MIN,
            is_stamped: bytes.is_stamped,
        }));
    }
    let spans = spans.iter().map(|[epoch, end, closed]| Span { epoch: Epoch(*epoch), end: *end, closed: *closed == 1 });
    Ok(ColorState::Narrow(Narrow { spans: spans.collect(), settled }))
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::Position;

    use super::*;

    #[test]
    fn a_wide_color_round_trips() {
        let n = |epoch, counter| SeqNum::new(Epoch(epoch), counter);
        let color = Color::new(Position(3), true, 7).unwrap();
        let mut state = ColorState::new(color);
        state.assign(n(1, 2), 3).unwrap();
        state.hole(n(1, 8), 2).unwrap();
        state.end_epoch(n(1, 12), Epoch(3)).unwrap();
        state.assign(n(3, 4), 2).unwrap();
        let ColorState::Wide(wide) = &mut state else { panic!("expected a wide color") };
        wide.settle(n(1, 4));
        wide.trim(n(1, 2));
        let Ok(ColorState::Wide(found)) = decode_color(encode_color(color, &state), None) else {
            panic!("expected a wide color")
        };
        assert_eq!(
            (found.settled.stable, found.settled.trim, found.last),
            (n(1, 4), Some(n(1, 2)), Some((n(3, 6), false)))
        );
        assert_eq!(
            found.own().map(|r| (r.first, r.count)).collect::<Vec<_>>(),
            [(n(1, 4), 1), (n(1, 8), 2), (n(3, 4), 2)]
        );
        assert_eq!(found.settled.holes.hull(), n(1, 8)..n(1, 10));
        assert_eq!(found.ends.iter().collect::<Vec<_>>(), [(&n(1, 12), &Epoch(3))]);
        let incomplete = ColorBytes { nexts: vec![], ..encode_color(color, &state) };
        assert!(decode_color(incomplete, None).is_err());
    }
}
