//! The bounded caches that the files of a tier share.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

use super::block::Block;
use super::rows::{Key, Row};
use super::v1::TagParts;

/// The cache of tag directories gets this fraction of the index cache's size, in addition to it.
const TAGS_SHARE: u64 = 4;
/// The number of sequential readers whose unfinished block is kept.
const MAX_PAUSED: usize = 32;
/// The memory overhead of a cached item, in bytes.
const OVERHEAD: u64 = 64;

/// A file's id and an offset in it.
type Place = (u64, u64);
/// A block with its row.
pub(super) type Loaded = (Row, Block);

#[derive(Clone, Debug)]
pub(super) struct ByBytes;

impl Weighter<Place, Arc<[Row]>> for ByBytes {
    fn weight(&self, _: &Place, rows: &Arc<[Row]>) -> u64 {
        OVERHEAD + size_of_val::<[Row]>(rows) as u64
    }
}

impl Weighter<Place, Arc<TagParts>> for ByBytes {
    fn weight(&self, _: &Place, parts: &Arc<TagParts>) -> u64 {
        OVERHEAD + parts.bytes()
    }
}

#[derive(Debug)]
pub(super) struct Caches {
    /// Pages and directories of block indexes.
    pub(super) tables: Cache<Place, Arc<[Row]>, ByBytes>,
    /// Directories of the tag indexes of format 1.
    pub(super) tags: Cache<Place, Arc<TagParts>, ByBytes>,
    /// Blocks in which a read reached its limit, by file id and the key at which the next read will start.
    paused: Mutex<VecDeque<((u64, Key), Loaded)>>,
}

impl Caches {
    pub(super) fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self { tables: cache(bytes), tags: cache(bytes / TAGS_SHARE), paused: Mutex::default() })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.tables.weight() + self.tags.weight()
    }

    pub(super) fn pause(&self, file: u64, next: Key, block: Loaded) {
        let mut paused = self.paused.lock();
        paused.push_front(((file, next), block));
        paused.truncate(MAX_PAUSED);
    }

    pub(super) fn resume(&self, file: u64, next: Key) -> Option<Loaded> {
        let mut paused = self.paused.lock();
        let at = paused.iter().position(|(key, _)| *key == (file, next))?;
        paused.remove(at).map(|(_, block)| block)
    }
}

/// Uses one shard, because an index of format 1 would often exceed a shard's share of the capacity.
fn cache<T: Clone>(bytes: u64) -> Cache<Place, T, ByBytes>
where
    ByBytes: Weighter<Place, T>,
{
    let items = (bytes >> 14).clamp(16, 4096) as usize;
    let mut options = OptionsBuilder::new();
    options.shards(1).estimated_items_capacity(items).weight_capacity(bytes);
    match options.build() {
        Ok(options) => {
            Cache::with_options(options, ByBytes, DefaultHashBuilder::default(), DefaultLifecycle::default())
        }
        Err(_) => Cache::with_weighter(items, bytes, ByBytes),
    }
}
