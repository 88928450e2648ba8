//! The bounded cache of an archive's extents, including those that are still to be downloaded.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

pub(super) const CACHE_BYTES: u64 = 64 << 20;
/// Extents that were read to their end are evicted first, down to this size. A fast reader thus does not displace what
/// was prefetched for a slow one.
const READ_BYTES: u64 = CACHE_BYTES / 4;
pub(super) const MAX_EXTENTS: usize = 8192;

/// A file's id and an offset in it.
pub(super) type Place = (u64, u64);

/// The part of an object that one request downloads.
#[derive(Debug)]
pub(super) struct Extent {
    pub(super) file: u64,
    pub(super) range: Range<u64>,
    pub(super) bytes: OnceLock<Bytes>,
    /// Held during the download.
    pub(super) download: Mutex<()>,
}

impl Extent {
    pub(super) fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    fn weight(&self) -> u64 {
        self.len().max(CACHE_BYTES / MAX_EXTENTS as u64)
    }
}

/// Extents by the time of their last use, and their total weight.
#[derive(Debug, Default)]
struct Queue {
    extents: BTreeMap<u64, Arc<Extent>>,
    weight: u64,
}

#[derive(Debug, Default)]
pub(super) struct Cache {
    /// Disjoint extents by their starts, each with the time of its last use.
    extents: BTreeMap<Place, (Arc<Extent>, u64)>,
    read: Queue,
    unread: Queue,
    clock: u64,
}

impl Cache {
    /// The extent that includes a byte.
    pub(super) fn find(&self, (file, at): Place) -> Option<&Arc<Extent>> {
        let (_, (extent, _)) = self.extents.range((file, 0)..=(file, at)).next_back()?;
        extent.range.contains(&at).then_some(extent)
    }

    /// The extent that includes the start of `range`. A new one ends with `range`, or at the next extent.
    pub(super) fn find_or_add(&mut self, file: u64, range: Range<u64>) -> Arc<Extent> {
        if let Some(extent) = self.find((file, range.start)) {
            return extent.clone();
        }
        let next = self.extents.range((file, range.start)..(file, range.end)).next();
        let range = range.start..next.map_or(range.end, |((_, start), _)| *start);
        let extent = Arc::new(Extent { file, range, bytes: OnceLock::new(), download: Mutex::default() });
        while self.read.weight + self.unread.weight + extent.weight() > CACHE_BYTES {
            let queue = if self.read.weight > READ_BYTES { &self.read } else { &self.unread };
            let Some(oldest) = queue.extents.values().next().cloned() else { break };
            self.remove(&oldest);
        }
        self.touch(&extent, false);
        extent
    }

    /// Records a use of an extent that was just found or added.
    pub(super) fn touch(&mut self, extent: &Arc<Extent>, is_read_to_end: bool) {
        self.remove(extent);
        self.clock += 1;
        self.extents.insert((extent.file, extent.range.start), (extent.clone(), self.clock));
        let queue = if is_read_to_end { &mut self.read } else { &mut self.unread };
        queue.extents.insert(self.clock, extent.clone());
        queue.weight += extent.weight();
    }

    fn remove(&mut self, extent: &Extent) {
        let Some((_, used)) = self.extents.remove(&(extent.file, extent.range.start)) else { return };
        for queue in [&mut self.read, &mut self.unread] {
            queue.weight -= queue.extents.remove(&used).map_or(0, |removed| removed.weight());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_is_bounded_and_unread_extents_outlast_a_fast_reader() {
        let mut cache = Cache::default();
        cache.find_or_add(0, 100..200);
        assert_eq!(cache.find_or_add(0, 50..300).range, 50..100);
        for is_read in [true, false] {
            for file in 1..200 {
                let extent = cache.find_or_add(file, 0..1 << 20);
                cache.touch(&extent, is_read);
                assert!(cache.extents.values().map(|(extent, _)| extent.len()).sum::<u64>() <= CACHE_BYTES);
            }
            assert_eq!(cache.find((0, 199)).is_some(), is_read);
        }
    }
}
