//! Downloads extents of an archive's objects into the cache: on a reader's thread, or ahead of it on others.
//!
//! Prefetching is only a hint. A reader downloads any extent that is still empty when it gets there, and only readers
//! report errors.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::thread;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::cache::{Cache, Extent, MAX_EXTENTS};
use super::read_ahead::Streams;
use super::{Archive, Unavailable};
use crate::ssd::format::file_name;

/// The most requests in flight. Each needs a file descriptor.
const MAX_REQUESTS: usize = 32;
/// The most threads that prefetch. They leave some requests to readers.
const MAX_THREADS: usize = 24;
/// Adjacent reads that nothing has prefetched, as by a rewrite or of many small colors, double in size up to this.
const MAX_ADJACENT_BYTES: u64 = 1 << 20;

#[derive(Debug, Default)]
struct Prefetches {
    /// An extent that is evicted meanwhile is not downloaded.
    queue: VecDeque<Weak<Extent>>,
    threads: usize,
}

/// An archive with its cache.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(in crate::ssd) archive: Arc<dyn Archive>,
    pub(super) cache: Mutex<Cache>,
    pub(super) streams: Mutex<Streams>,
    prefetches: Mutex<Prefetches>,
    requests: Mutex<usize>,
    request_ended: Condvar,
    /// The error of the last read, until the archive answers again.
    last_error: Mutex<Option<String>>,
    /// Held by the one reader that retries during an outage. The others fail at once, and try another replica.
    retry_lock: Mutex<()>,
    /// Whether the first failure is final, with no retry.
    strict: bool,
}

impl Remote {
    pub(in crate::ssd) fn new(archive: Arc<dyn Archive>) -> Self {
        let (cache, streams, prefetches, requests, request_ended, last_error, retry_lock) = Default::default();
        Self { archive, cache, streams, prefetches, requests, request_ended, last_error, retry_lock, strict: false }
    }

    /// A remote that gives up after the first failure, for a full verification, which one failure invalidates.
    pub(crate) fn strict(archive: Arc<dyn Archive>) -> Arc<Self> {
        Arc::new(Self { strict: true, ..Self::new(archive) })
    }

    /// The error of the last read, unless the archive has answered since.
    pub(crate) fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    pub(in crate::ssd) fn clear_error(&self) {
        *self.last_error.lock() = None;
    }

    /// At least one byte from the start of `range` on. The file's blocks end at `limit`.
    pub(super) fn read(&self, file: u64, range: Range<u64>, limit: u64) -> Result<Bytes, Unavailable> {
        let mut cache = self.cache.lock();
        let before = cache.find((file, range.start.saturating_sub(1))).map_or(0, |extent| extent.len());
        let end = limit.min(range.start + MAX_ADJACENT_BYTES.min(2 * before)).max(range.end);
        let extent = cache.find_or_add(file, range.start..end);
        cache.touch(&extent, extent.range.end <= range.end);
        drop(cache);

        let skipped = (range.start - extent.range.start) as usize;
        if let Some(bytes) = extent.bytes.get() {
            return Ok(bytes.slice(skipped..));
        }
        let retry = match self.last_error() {
            Some(why) if self.strict => return Err(Unavailable(why)),
            Some(why) => Some(self.retry_lock.try_lock().ok_or(Unavailable(why))?),
            None => None,
        };
        let _download = extent.download.lock();
        let result = self.download(&extent, retry.is_some());
        *self.last_error.lock() = result.as_ref().err().cloned();
        Ok(result.map_err(Unavailable)?.slice(skipped..))
    }

    /// Fills an extent whose lock the caller holds. During an outage, only a retry sends a request.
    fn download<'a>(&self, extent: &'a Extent, is_retry: bool) -> Result<&'a Bytes, String> {
        if let Some(bytes) = extent.bytes.get() {
            return Ok(bytes);
        }
        let mut requests = self.requests.lock();
        self.request_ended.wait_while(&mut requests, |requests| *requests >= MAX_REQUESTS);
        *requests += 1;
        drop(requests);
        let name = file_name(extent.file);
        let result = match self.last_error() {
            Some(why) if !is_retry => Err(why),
            _ => self.archive.read(&name, extent.range.clone()).map_err(|error| error.to_string()),
        };
        *self.requests.lock() -= 1;
        self.request_ended.notify_one();

        // Spare capacity would not count towards the cache's size.
        let bytes = result?.into_boxed_slice();
        if bytes.len() as u64 != extent.len() {
            return Err(format!("a read of {} has the wrong length. Check the service", self.archive.describe(&name)));
        }
        Ok(extent.bytes.get_or_init(|| bytes.into()))
    }

    /// Starts to download the parts of `range` that are not cached.
    pub(super) fn prefetch(self: &Arc<Self>, file: u64, mut range: Range<u64>) {
        while !range.is_empty() && self.last_error.lock().is_none() {
            let mut cache = self.cache.lock();
            let extent = cache.find_or_add(file, range.clone());
            cache.touch(&extent, false);
            drop(cache);
            range.start = extent.range.end;

            let mut prefetches = self.prefetches.lock();
            if extent.bytes.get().is_some() || prefetches.queue.len() >= MAX_EXTENTS {
                continue;
            }
            prefetches.queue.push_back(Arc::downgrade(&extent));
            if prefetches.threads < MAX_THREADS {
                let remote = self.clone();
                let started = thread::Builder::new().name("prefetch".to_owned()).spawn(move || remote.run_prefetches());
                prefetches.threads += usize::from(started.is_ok());
            }
        }
    }

    fn run_prefetches(&self) {
        loop {
            let mut prefetches = self.prefetches.lock();
            let Some(extent) = prefetches.queue.pop_front() else {
                prefetches.threads -= 1;
                return;
            };
            drop(prefetches);
            if let Some(extent) = extent.upgrade()
                && let Some(_download) = extent.download.try_lock()
            {
                let _ = self.download(&extent, false);
            }
        }
    }
}
