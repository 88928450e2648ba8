//! The *base*: the last numbers that a rewrite of the journal has put into page files.
//!
//! Its pages never change. Memory has an index with a filter for each page, and a bounded cache. A lookup that needs
//! another page ends with a [`Miss`], and the replica then requests that page.

mod index;
mod writer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use flexlog_protocol::journal::{Page, PageError};
use flexlog_protocol::table::{Block, Table};
use flexlog_protocol::{Color, SeqNum, limit, mark};
use rustc_hash::FxHashMap;

use super::numbers::number_of;
use index::{ByLowest, Row};
pub(crate) use writer::PageWriter;

/// The memory of the cached pages that nothing waits for.
const PAGE_CACHE_BYTES: usize = 16 << 20;
/// What a cached page takes besides its bytes.
const PAGE_OVERHEAD: usize = 160;
/// The most pages in one read. A scan requests as many ahead.
pub(crate) const PAGES_PER_READ: usize = 256;

/// A page that is cached or requested.
type Slot = Arc<OnceLock<Block>>;

/// The answer needs a page that is being read, or a scan has done enough for one step. Ask again in a later step. The
/// page stays in memory for as long as this value exists.
#[derive(Clone, Debug, Default)]
pub struct Miss(Option<(Page, Slot)>);

impl Miss {
    /// Whether its page has arrived.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.0.as_ref().is_none_or(|(_, slot)| slot.get().is_some())
    }
}

/// A page in memory.
#[derive(Debug)]
pub(super) struct Loaded {
    slot: Slot,
    pub(super) last_key: Vec<u8>,
}

impl Loaded {
    pub(super) fn block(&self) -> Option<&Block> {
        self.slot.get()
    }
}

/// All states and snapshots that have these pages share it.
#[derive(Debug, Default)]
pub(crate) struct Base(Mutex<Pages>);

#[derive(Debug, Default)]
pub(crate) struct Pages {
    /// A [`Row`] for each page, under its last key.
    index: Table<ByLowest>,
    pub(crate) files: Option<RangeInclusive<u64>>,
    /// The length of all pages.
    pub(crate) bytes: usize,
    cache: FxHashMap<Page, Slot>,
    /// The same pages, the oldest first.
    by_age: VecDeque<Page>,
    cached_bytes: usize,
    /// The pages to request.
    pub(crate) wanted: VecDeque<Page>,
    /// The colors whose lookups wait for each page.
    waiting: FxHashMap<Page, BTreeSet<Color>>,
    /// The colors whose scans have paused.
    pub(crate) paused: BTreeSet<Color>,
    /// The pages whose last read failed, and the damaged ones among them with their errors.
    pub(crate) failed: Vec<Page>,
    damaged: BTreeMap<Page, String>,
}

impl Base {
    pub(crate) fn pages(&self) -> MutexGuard<'_, Pages> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pages {
    /// Adds a block of the index. Returns false if it is invalid, or does not follow the others.
    #[must_use]
    pub(crate) fn add_index(&mut self, block: Block) -> bool {
        let mut is_valid = true;
        block.for_each(|_, value| match Row::decode(value) {
            Some(Row { page: Page { file, len, .. }, .. }) => {
                self.bytes += usize::from(len);
                self.files = Some(self.files.as_ref().map_or(file, |files| *files.start())..=file);
            }
            None => is_valid = false,
        });
        is_valid && self.index.push(block)
    }

    pub(crate) fn index_bytes(&self) -> usize {
        self.index.bytes()
    }

    pub(crate) fn is_damaged(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// The error of a damaged page, if there is one.
    pub(crate) fn damage(&self) -> Option<String> {
        self.damaged.values().next().cloned()
    }

    /// The error of a damaged page that one of these misses waits for.
    pub(super) fn damage_of(&self, misses: &[Miss]) -> Option<String> {
        misses.iter().find_map(|miss| self.damaged.get(&miss.0.as_ref()?.0)).cloned()
    }

    fn slot(&mut self, page: Page) -> &Slot {
        self.cache.entry(page).or_insert_with(|| {
            self.cached_bytes += usize::from(page.len) + PAGE_OVERHEAD;
            self.by_age.push_back(page);
            self.wanted.push_back(page);
            Slot::default()
        })
    }

    pub(super) fn miss(&mut self, page: Page, color: Option<Color>) -> Miss {
        mark!("a page of tags is not in memory");
        self.waiting.entry(page).or_default().extend(color);
        Miss(Some((page, Arc::clone(self.slot(page)))))
    }

    pub(super) fn pause(&mut self, color: Color) -> Miss {
        self.paused.insert(color);
        Miss(None)
    }

    /// A key's last number, or the page that may have it and is not in memory.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<SeqNum>, Page> {
        let row = self.index.ceiling(key).and_then(Row::decode);
        let Some(Row { page, .. }) = row.filter(|row| row.may_have(key)) else { return Ok(None) };
        Ok(self.cache.get(&page).and_then(|slot| slot.get()).ok_or(page)?.get(key).map(number_of))
    }

    /// The first page with keys from `from` on that may have a number up to `upto`. It is for a scan of `color`, or of
    /// all colors.
    pub(super) fn next(&mut self, from: &[u8], upto: SeqNum, color: Option<Color>) -> Result<Option<Loaded>, Miss> {
        let rows = self.index.scan(from, upto.to_raw());
        let mut rows = rows.map_while(|key, value| Some((key.to_vec(), Row::decode(value)?.page)));
        let Some((mut last_key, page)) = rows.next() else { return Ok(None) };
        if self.slot(page).get().is_some() {
            return Ok(Some(Loaded { slot: Arc::clone(self.slot(page)), last_key }));
        }
        // A backup scans one color after the other.
        let within = color.filter(|_| upto < SeqNum::MAX).map(|color| color.0.to_be_bytes());
        for (key, ahead) in rows.take(limit!(PAGES_PER_READ) - 1) {
            if within.is_some_and(|id| !last_key.starts_with(&id)) {
                break;
            }
            self.slot(ahead);
            last_key = key;
        }
        Err(self.miss(page, color))
    }

    /// Notes that the entries of a page below `lowest` have all been replaced, so that later scans skip it.
    pub(super) fn raise(&mut self, page: &Loaded, lowest: u64) {
        if let Some(row) = self.index.get(&page.last_key).and_then(Row::decode) {
            let value = Row { lowest, ..row }.encode();
            self.index.insert(&page.last_key, &value);
        }
    }

    /// Takes the result of a read. Returns the colors that have waited for it.
    pub(crate) fn on_read(&mut self, page: Page, result: Result<Block, PageError>) -> BTreeSet<Color> {
        match result {
            Ok(block) => {
                self.damaged.remove(&page);
                if let Some(slot) = self.cache.get(&page) {
                    slot.get_or_init(|| block);
                }
                self.waiting.remove(&page).unwrap_or_default()
            }
            Err(PageError { is_damage, why }) => {
                self.failed.push(page);
                self.damaged.extend(is_damage.then_some((page, why)));
                BTreeSet::new()
            }
        }
    }

    /// Ends all misses, since nothing reads this base any more. Returns the colors that have waited.
    pub(crate) fn take_waiting(&mut self) -> BTreeSet<Color> {
        for slot in self.waiting.keys().filter_map(|page| self.cache.get(page)) {
            slot.get_or_init(Block::default);
        }
        self.waiting.drain().flat_map(|(_, colors)| colors).chain(std::mem::take(&mut self.paused)).collect()
    }

    /// Drops some of the oldest pages, if the cache is too large.
    pub(crate) fn evict(&mut self) {
        for _ in 0..self.by_age.len().min(2 * PAGES_PER_READ) {
            let Some(page) = self.by_age.pop_front_if(|_| self.cached_bytes > limit!(PAGE_CACHE_BYTES)) else { return };
            if self.cache.get(&page).is_some_and(|slot| slot.get().is_none() || Arc::strong_count(slot) > 1) {
                self.by_age.push_back(page);
            } else {
                self.cache.remove(&page);
                self.cached_bytes -= usize::from(page.len) + PAGE_OVERHEAD;
            }
        }
    }
}
