//! The tags of each block of a file, from its tag index, so that a copied block need not be decompressed to index it.

use super::file::SsdFile;
use super::postings::MAX_HASH;
use super::rows::Row;

/// A larger index is not loaded. In memory it takes up to four times as much.
const MAX_INDEX_BYTES: u64 = 512 << 10;
const HASHES_PER_BLOCK: u64 = MAX_HASH + 1;

/// A file's postings by block, each as `ordinal * HASHES_PER_BLOCK + hash`. They are loaded on first use.
#[derive(Debug, Default)]
pub(super) struct BlockTags(Option<Vec<u64>>);

impl BlockTags {
    /// The hashes of the tags in a block of format 2. Empty also if the index is too large or unreadable.
    pub(super) fn of(&mut self, file: &SsdFile, ordinal: usize, row: &Row) -> Vec<u64> {
        if row.sums.tagged == 0 || file.tag_bytes() > MAX_INDEX_BYTES {
            return Vec::new();
        }
        let all = self.0.get_or_insert_with(|| load(file).unwrap_or_default());
        let start_of = |ordinal: usize| all.partition_point(|packed| packed / HASHES_PER_BLOCK < ordinal as u64);
        all[start_of(ordinal)..start_of(ordinal + 1)].iter().map(|packed| packed % HASHES_PER_BLOCK).collect()
    }
}

fn load(file: &SsdFile) -> Option<Vec<u64>> {
    let mut postings = file.postings();
    let mut all = Vec::new();
    while let more @ [_, ..] = &postings.read_on().ok()?[..] {
        for &(hash, ordinal) in more {
            all.push(ordinal.checked_mul(HASHES_PER_BLOCK)?.checked_add(hash).filter(|_| hash <= MAX_HASH)?);
        }
    }
    all.sort_unstable();
    Some(all)
}
