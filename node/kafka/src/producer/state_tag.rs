//! A producer's state as a tag. The shard keeps the latest in a slot, so it outlives trims and compaction.
//!
//! ```text
//! tag     the producer's own tag | "/" | 128 bits, big-endian, in unpadded base64url
//! bits    0 (14) | is a later append of its batch (1) | start, or 0 (31) | epoch (15) | first (31)
//!         | count (18) | stored (18)
//! ```

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flexlog_client::{SeqNum, Tag};
use flexlog_protocol::quota::{PRODUCER_PREFIX, STATE_SEPARATOR};

use super::{Mark, Sequence};
use crate::error::Result;

/// The bits of each field, from the lowest on.
const WIDTHS: [u32; 6] = [18, 18, 31, 15, 31, 1];
/// Stands for the first number of a batch of several appends, which the tag lacks. No record has it.
pub(super) const UNKNOWN_FIRST: SeqNum = SeqNum::MIN;

pub(super) fn encode(Mark { batch, stored, first, start }: Mark) -> Result<Tag> {
    let fields = [
        stored,
        batch.count,
        batch.first as u32,
        batch.epoch as u32,
        start.unwrap_or(0) as u32,
        first.is_some().into(),
    ];
    let bits = fields.into_iter().zip(WIDTHS).rfold(0_u128, |bits, (field, width)| bits << width | u128::from(field));
    let state = URL_SAFE_NO_PAD.encode(bits.to_be_bytes());
    Ok(Tag::new(format!("{PRODUCER_PREFIX}{}{}{state}", batch.producer, char::from(STATE_SEPARATOR)))?)
}

/// Like [`Mark::of`], for the tag of the record `last`.
pub(super) fn decode(tag: &Tag, last: SeqNum) -> Option<Mark> {
    let text = str::from_utf8(tag.as_bytes()).ok()?.strip_prefix(PRODUCER_PREFIX)?;
    let (producer, state) = text.split_once(char::from(STATE_SEPARATOR))?;
    let mut bits = u128::from_be_bytes(URL_SAFE_NO_PAD.decode(state).ok()?.try_into().ok()?);
    let [stored, count, first, epoch, start, is_later] = WIDTHS.map(|width| {
        let field = bits as u32 % (1 << width);
        bits >>= width;
        field
    });
    if bits != 0 || !(1..=count).contains(&stored) {
        return None;
    }
    let batch = Sequence { producer: producer.parse().ok()?, epoch: epoch as i16, first: first as i32, count };
    let first =
        if is_later == 1 { UNKNOWN_FIRST } else { SeqNum::new(last.epoch(), last.counter().checked_sub(stored - 1)?) };
    Some(Mark { batch, stored, first: Some(first), start: (start != 0).then_some(start as i32) })
}

#[cfg(test)]
mod tests {
    use flexlog_client::Epoch;

    use super::*;

    #[test]
    fn a_state_tag_keeps_its_text() {
        let batch = Sequence { producer: 7, epoch: 3, first: 10, count: 5 };
        let mark = Mark { batch, stored: 4, first: None, start: Some(2) };
        let tag = Tag::new("idempotency-key:kafka:7/AAAAAAAIABgAAACgABQABA").unwrap();
        assert_eq!(encode(mark).as_ref(), Ok(&tag));
        let [first, last] = [6, 9].map(|counter| SeqNum::new(Epoch(1), counter));
        assert_eq!(decode(&tag, last), Some(Mark { first: Some(first), ..mark }));
    }
}
