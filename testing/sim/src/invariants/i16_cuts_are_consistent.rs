//! I16: a cut has all that was acknowledged before something in it was sent, and atomic appends whole or not at all;
//! and every record of an image stays readable from its snapshot, whatever is trimmed meanwhile.

use std::collections::BTreeMap;

use flexlog_protocol::peer::Range;
use flexlog_protocol::transfer::{ColorImage, Image};
use flexlog_protocol::{Color, Record, SeqNum, Tag, Token};

use super::i05_stays_readable::is_same;
use super::{Checked, Invariant, check};
use crate::history::History;
use crate::shape::shard_of;

const I16: Invariant = Invariant::CutsAreConsistent;

fn covers(range: &Range, number: SeqNum) -> bool {
    (range.first..range.end()).contains(&number)
}

fn is_hole(image: &ColorImage, number: SeqNum) -> bool {
    image.holes.iter().any(|hole| covers(hole, number))
}

/// Whether a record that a store has is one of an image: neither trimmed, nor void, nor gone under all of its tags.
pub(crate) fn has_record(image: &ColorImage, number: SeqNum, record: &Record) -> bool {
    let is_trimmed = |tag: &Tag| image.tags.iter().any(|state| state.tag == *tag && Some(number) <= state.trim);
    let is_gone = !record.tags().is_empty() && record.tags().iter().all(is_trimmed);
    number < image.end && Some(number) > image.trim && !is_hole(image, number) && !is_gone
}

/// A cut is taken: an image of each shard.
pub(crate) fn taken(history: &History, images: &[Image]) -> Checked {
    let image_with = |token: Token, color: Color, number: SeqNum| {
        images[shard_of(token.shard)].colors.iter().find(|image| image.color == color && number < image.end)
    };
    let settled = history.tokens.iter().filter_map(|(token, first)| {
        let sent = history.sent.get(token).filter(|sent| !sent.is_import)?;
        Some((*token, sent, image_with(*token, history.appends.get(token)?.color(), *first).is_some()))
    });
    let (inside, outside): (Vec<_>, Vec<_>) = settled.partition(|(.., is_in)| *is_in);
    let last = inside.iter().map(|(token, sent, _)| (sent.event, *token)).max();
    let first = outside.iter().filter_map(|(token, sent, _)| Some((sent.acknowledged_at?, *token))).min();
    if let Some(((sent, later), (acknowledged, earlier))) = last.zip(first) {
        check(sent < acknowledged, I16, || {
            format!("a cut has {later}, sent at event {sent}, and lacks {earlier}, acknowledged at {acknowledged}")
        })?;
    }

    let mut verdicts = BTreeMap::new();
    for (color, truth) in &history.colors {
        for (&number, (decision, _)) in &truth.parts {
            let counts = match truth.named(number).and_then(|(token, _)| image_with(token, *color, number)) {
                None => false,
                Some(image) if Some(number) <= image.trim => continue,
                Some(image) if is_hole(image, number) && history.is_removed(*color, number) => continue,
                Some(image) if image.undecided.iter().any(|(range, _)| covers(range, number)) => {
                    images[shard_of(decision.shard)].commits.contains(decision)
                }
                Some(image) => !is_hole(image, number),
            };
            check(*verdicts.entry(*decision).or_insert(counts) == counts, I16, || {
                format!("in a cut the part {color}/{number} of {decision} counts: {counts}; and another part otherwise")
            })?;
        }
    }
    Ok(())
}

/// These records were read from a shard's snapshot, as all that it has of a color.
pub(crate) fn read(history: &History, shard: usize, image: &ColorImage, records: &[(SeqNum, Record)]) -> Checked {
    let color = image.color;
    let Some(truth) = history.colors.get(&color) else { return Ok(()) };
    // What was decided against meanwhile does not count in the cut either.
    for &number in truth.records.keys().chain(truth.waiting.keys()) {
        let appended = history.record(color, number);
        if truth.home(number) == Some(shard) && appended.is_some_and(|record| has_record(image, number, record)) {
            let read = records.iter().find(|(other, _)| *other == number).map(|(_, record)| record);
            check(is_same(read, appended), I16, || {
                format!("{color}/{number} is read from a snapshot as {read:?}, and was appended as {appended:?}")
            })?;
        }
    }
    let invented = records.iter().find(|(number, record)| {
        let is_undecided = image.undecided.iter().any(|(range, _)| covers(range, *number));
        has_record(image, *number, record) && !is_undecided && !truth.records.contains_key(number)
    });
    check(invented.is_none(), I16, || format!("a snapshot of color {color} has {invented:?}, which does not count"))
}
