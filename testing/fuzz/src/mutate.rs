//! Mutations that libFuzzer's own rarely achieve: extreme varints, and a change of size within nested protobuf fields.

use std::ops::Range;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

/// A number at a power of two, mostly at the end of an integer type.
fn extreme(rng: &mut SmallRng) -> u64 {
    let bits = *[rng.random_range(0..64), 1, 31, 32, 63, 64, 64].choose(rng).unwrap();
    1_u64.unbounded_shl(bits).wrapping_sub(rng.random_range(0..3))
}

/// The ranges of a message's fields, if it is protobuf.
fn fields(message: &[u8]) -> Option<Vec<Range<usize>>> {
    let mut fields = Vec::new();
    let mut rest = message;
    while !rest.is_empty() {
        let start = message.len() - rest.len();
        let (number, kind) = decode_key(&mut rest).ok()?;
        skip_field(kind, number, &mut rest, DecodeContext::default()).ok()?;
        fields.push(start..message.len() - rest.len());
    }
    Some(fields)
}

/// Changes one part of `input`, and corrects the protobuf lengths around it. `plain` is libFuzzer's mutation.
pub fn mutate(input: &mut Vec<u8>, rng: &mut SmallRng, plain: fn(&mut Vec<u8>)) {
    let mut new = Vec::new();
    if rng.random_ratio(5, 6)
        && let Some(field) = fields(input).unwrap_or_default().choose(rng)
    {
        let mut value = &input[field.clone()];
        // Sometimes the original stays too.
        if rng.random_ratio(1, 8) {
            new.extend_from_slice(value);
        }
        let (number, kind) = decode_key(&mut value).unwrap();
        encode_key(number, kind, &mut new);
        match kind {
            WireType::Varint => encode_varint(extreme(rng), &mut new),
            WireType::LengthDelimited => {
                decode_varint(&mut value).unwrap();
                let mut inner = value.to_vec();
                mutate(&mut inner, rng, plain);
                encode_varint(inner.len() as u64, &mut new);
                new.extend(inner);
            }
            _ => new.extend(extreme(rng).to_le_bytes().iter().take(value.len())),
        }
        input.splice(field.clone(), new);
    } else if rng.random_ratio(1, 4) {
        let at = rng.random_range(0..=input.len());
        let len = input[at..].iter().position(|byte| *byte < 0x80).map_or(0, |last| last + 1);
        encode_varint(extreme(rng), &mut new);
        input.splice(at..at + len, new);
    } else {
        plain(input);
    }
}
