//! A bounded map from the 128-bit hashes of keys to their last numbers.

use flexlog_protocol::SeqNum;
use rustc_hash::FxHashMap;
use siphasher::sip128::SipHasher13;

/// The most keys of a round: what 256 tables of 16,384 buckets hold. They take 104 MiB.
pub const MAX_KEYS: usize = 3_500_000;
/// Each table grows by itself, so that no insertion moves more than a few thousand entries.
const TABLES: usize = 256;

/// The fate of the records that a sweep has met before a key's last one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Earlier {
    Nothing,
    Removed,
    /// At least one stays.
    Pinned,
}

#[derive(Clone, Copy)]
pub(super) struct Entry {
    /// Bytes, because a `u64` would add padding.
    last: [u8; 8],
    pub(super) earlier: Earlier,
}

const _: () = assert!(size_of::<([u8; 16], Entry)>() == 25);

impl Entry {
    pub(super) fn last(&self) -> SeqNum {
        SeqNum::from_raw(u64::from_ne_bytes(self.last))
    }
}

pub(super) struct Keys {
    hasher: SipHasher13,
    tables: Vec<FxHashMap<[u8; 16], Entry>>,
    len: usize,
    max_len: usize,
}

impl Keys {
    pub(super) fn new(secret: u128, max_len: usize) -> Self {
        let hasher = SipHasher13::new_with_key(&secret.to_le_bytes());
        Self { hasher, tables: vec![FxHashMap::default(); TABLES], len: 0, max_len }
    }

    pub(super) fn is_full(&self) -> bool {
        self.len >= self.max_len
    }

    pub(super) fn insert(&mut self, key: &[u8], number: SeqNum) {
        let hash = self.hasher.hash(key).as_bytes();
        let entry = Entry { last: number.to_raw().to_ne_bytes(), earlier: Earlier::Nothing };
        if self.tables[usize::from(hash[0])].insert(hash, entry).is_none() {
            self.len += 1;
        }
    }

    pub(super) fn get_mut(&mut self, key: &[u8]) -> Option<&mut Entry> {
        let hash = self.hasher.hash(key).as_bytes();
        self.tables[usize::from(hash[0])].get_mut(&hash)
    }
}
