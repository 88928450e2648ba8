//! A row of the index of pages.
//!
//! ```text
//! lowest number 8 | file 8 | offset 4 | length 2 | CRC32C 4 | Bloom filter of the page's keys
//! ```
//!
//! The numbers are in little-endian order.

use bytes::{Buf, BufMut};
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::journal::Page;
use flexlog_protocol::table::Rank;

/// With these, about one absent key in 250 passes a filter.
const BITS_PER_KEY: usize = 12;
const PROBES: usize = 7;

/// Ranks the rows by the lowest numbers of their pages.
#[derive(Clone, Debug, Default)]
pub(super) struct ByLowest;

impl Rank for ByLowest {
    fn rank(mut value: &[u8]) -> u64 {
        value.try_get_u64_le().unwrap_or_default()
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Row<'a> {
    pub(super) lowest: u64,
    pub(super) page: Page,
    pub(super) filter: &'a [u8],
}

pub(super) fn hash(key: &[u8]) -> u32 {
    crc32c(key)
}

/// The bits that stand for a key in a filter of `len` bytes.
fn bits(hash: u32, len: usize) -> impl Iterator<Item = usize> {
    let mut state = u64::from(hash);
    (0..PROBES).map(move |_| {
        state = (state ^ state >> 29).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (((state >> 32) * 8 * len as u64) >> 32) as usize
    })
}

/// The filter of the keys with these hashes.
pub(super) fn filter_of(hashes: &[u32]) -> Vec<u8> {
    let len = (hashes.len() * BITS_PER_KEY).div_ceil(8);
    let mut filter = vec![0; len];
    for hash in hashes {
        for bit in bits(*hash, len) {
            filter[bit / 8] |= 1 << (bit % 8);
        }
    }
    filter
}

impl<'a> Row<'a> {
    pub(super) fn decode(value: &'a [u8]) -> Option<Self> {
        let (mut head, filter) = value.split_at_checked(26).filter(|(_, filter)| !filter.is_empty())?;
        let (lowest, file) = (head.get_u64_le(), head.get_u64_le());
        let page = Page { file, offset: head.get_u32_le(), len: head.get_u16_le(), crc: head.get_u32_le() };
        Some(Self { lowest, page, filter })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = Vec::new();
        value.put_u64_le(self.lowest);
        value.put_u64_le(self.page.file);
        value.put_u32_le(self.page.offset);
        value.put_u16_le(self.page.len);
        value.put_u32_le(self.page.crc);
        value.put_slice(self.filter);
        value
    }

    pub(super) fn may_have(&self, key: &[u8]) -> bool {
        bits(hash(key), self.filter.len()).all(|bit| self.filter[bit / 8] >> (bit % 8) & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_has_its_keys_and_few_others_and_keeps_its_bits() {
        let key = |nth: u32| format!("idempotency-key:{nth}").into_bytes();
        let page = Page { file: 1, offset: 2, len: 3, crc: 4 };
        let filter = filter_of(&Vec::from_iter((0..48).map(|nth| hash(&key(nth)))));
        let value = Row { lowest: 5, page, filter: &filter }.encode();
        let row = Row::decode(&value).unwrap();
        assert!((0..48).all(|nth| row.may_have(&key(nth))) && (row.page, ByLowest::rank(&value)) == (page, 5));
        let passed = (48..100_048).filter(|nth| row.may_have(&key(*nth))).count();
        assert!(passed < 700, "{passed}");
        assert_eq!(crc32c(&value), 2_970_220_821, "stored filters have these bits");
    }
}
