//! What planted faults make of a member's state on its way to a medium or to a learner. Its format is the member's own;
//! all that is known of it here is that it is a protobuf message, and which of its fields has the last numbers of tags.

use bytes::Bytes;
use flexlog_protocol::holes::PACKED_FIELD;
use flexlog_protocol::{Color, SeqNum, Tag};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, message, skip_field};

/// The field with the last numbers of tags.
const LASTS: u32 = 7;
/// The field with blocks of them.
const BLOCKS: u32 = 27;

#[derive(Message)]
struct Last {
    #[prost(uint64, tag = "1")]
    color: u64,
    #[prost(bytes = "vec", tag = "2")]
    tag: Vec<u8>,
    #[prost(fixed64, tag = "3")]
    number: u64,
}

/// The same state, without a last number for any tag.
pub(crate) fn without_lasts(state: &[u8]) -> Bytes {
    without(BLOCKS, &without(LASTS, state))
}

/// The same state, without the holes of compacted colors.
pub(crate) fn without_removals(state: &[u8]) -> Bytes {
    without(PACKED_FIELD, state)
}

fn without(omitted: u32, mut state: &[u8]) -> Bytes {
    let (mut rest, mut kept) = (state, Vec::new());
    while let Ok((field, wire_type)) = decode_key(&mut rest)
        && skip_field(wire_type, field, &mut rest, DecodeContext::default()).is_ok()
    {
        if field != omitted {
            kept.extend_from_slice(&state[..state.len() - rest.len()]);
        }
        state = rest;
    }
    kept.into()
}

/// The same state, with these last numbers in the place of those that it has for the same tags.
pub(crate) fn with_lasts(state: &[u8], lasts: &[(Color, Tag, SeqNum)]) -> Bytes {
    let mut bytes = state.to_vec();
    for (color, tag, number) in lasts {
        let last = Last { color: color.0, tag: tag.as_bytes().to_vec(), number: number.to_raw() };
        message::encode(LASTS, &last, &mut bytes);
    }
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Epoch;

    #[test]
    fn only_the_last_numbers_are_left_out() {
        let other = [1 << 3, 0x96, 1, 9 << 3 | 2, 2, 7, 7, 3 << 3 | 1, 1, 2, 3, 4, 5, 6, 7, 8];
        let lasts = [(Color(300), Tag::new("a").unwrap_or_else(|_| unreachable!()), SeqNum::new(Epoch(1), 2))];
        let with = with_lasts(&other, &lasts);
        assert_eq!(with.len(), other.len() + 2 + 3 + 3 + 9);
        assert_eq!(without_lasts(&with), other[..]);
    }
}
