//! A table from byte strings to sequence numbers.

use flexlog_protocol::SeqNum;
use flexlog_protocol::table::{Rank, Scan, Table};
use prost::encoding::{decode_varint, encode_varint};

/// Ranks the values by their numbers. A value is the epoch as a varint, and then the counter in little-endian order
/// without its final zeros. An empty value stands for no number, and ranks last.
#[derive(Clone, Debug, Default)]
pub(crate) struct ByNumber;

impl Rank for ByNumber {
    #[inline]
    fn rank(mut value: &[u8]) -> u64 {
        let Ok(epoch) = decode_varint(&mut value) else { return u64::MAX };
        epoch << 32 | value.iter().take(4).rev().fold(0, |counter, byte| counter << 8 | u64::from(*byte))
    }
}

pub(crate) fn number_of(value: &[u8]) -> SeqNum {
    SeqNum::from_raw(ByNumber::rank(value))
}

/// Calls `with` with the value that stands for a number.
#[inline]
pub(crate) fn with_value<T>(number: SeqNum, with: impl FnOnce(&[u8]) -> T) -> T {
    let mut value = [0; 9];
    let mut rest = &mut value[..];
    encode_varint(number.epoch().0.into(), &mut rest);
    rest[..4].copy_from_slice(&number.counter().to_le_bytes());
    let unused = rest.len() - 4 + number.counter().leading_zeros() as usize / 8;
    with(&value[..value.len() - unused])
}

/// A sorted map from byte strings to numbers. A clone shares its memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Numbers(pub(crate) Table<ByNumber>);

impl Numbers {
    pub(crate) fn get(&self, key: &[u8]) -> Option<SeqNum> {
        self.0.get(key).map(number_of)
    }

    /// Sets or removes a key's number, and returns the previous one.
    pub(crate) fn put(&mut self, key: &[u8], number: Option<SeqNum>) -> Option<SeqNum> {
        match number {
            Some(number) => with_value(number, |value| self.0.put(key, Some(value), number_of)),
            None => self.0.put(key, None, number_of),
        }
    }

    /// The entries from the key `from` on whose numbers are at most `upto`, ascending.
    pub(crate) fn scan(&self, from: &[u8], upto: SeqNum) -> Scan<ByNumber> {
        self.0.scan(from, upto.to_raw())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_every_size_round_trip() {
        let mut numbers = Numbers::default();
        for raw in (0..64).flat_map(|bits| [1 << bits, u64::MAX >> bits]).chain([0]) {
            let number = Some(SeqNum::from_raw(raw));
            numbers.put(b"a", number);
            assert_eq!(numbers.get(b"a"), number);
        }
        assert_eq!(numbers.0.bytes(), 5);
    }
}
