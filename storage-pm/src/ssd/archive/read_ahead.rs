//! Chooses the archived blocks to download before a reader needs them.
//!
//! The stubs' indexes name exactly the blocks that follow, across files, so only the last window of a reader that stops
//! is wasted. A subscription does not say where it will stop. Its window is therefore a fifth of what it has read, and
//! grows only when it has to wait. Reads carry no identity: one that starts where another has ended continues its
//! *stream*.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, SeqNum, Tag};

use super::cache::{CACHE_BYTES, Place};
use super::{Remote, gate};
use crate::ssd::query::Upcoming;
use crate::ssd::read::BATCH;
use crate::ssd::rows::Row;
use crate::ssd::tier::Tier;

/// A stream's window doubles up to this size, and then follows its length.
const START_WINDOW: u64 = 512 << 10;
const LENGTH_PER_WINDOW: u64 = 5;
pub(in crate::ssd) const MAX_WINDOW: u64 = CACHE_BYTES / 4;
/// The bytes that the windows of active streams share.
const ALL_WINDOWS: u64 = CACHE_BYTES / 2;
const ACTIVE_FOR: Duration = Duration::from_secs(2);
const MAX_STREAMS: usize = 1024;
/// A stream may skip this many blocks, as it does for removed records.
const MAX_SKIPPED: usize = 8;
/// A window is refilled when an eighth of it is free, within these bounds. A request has at most twice that size.
const MIN_STEP: u64 = 128 << 10;
const MAX_STEP: u64 = 1 << 20;
/// The least that a block takes of a window, which bounds their number.
const MIN_WEIGHT: u64 = 4 << 10;

/// A block that a reader will need.
pub(in crate::ssd) struct Needed<P> {
    pub(in crate::ssd) file: u64,
    pub(in crate::ssd) row: Row,
    /// The reader's position after it.
    pub(in crate::ssd) end: P,
}

/// The blocks that were requested ahead of one reader.
#[derive(Debug, Default)]
pub(in crate::ssd) struct Window<P> {
    /// The end and the weight of each.
    blocks: VecDeque<(P, u64)>,
    bytes: u64,
}

impl<P: Ord> Window<P> {
    /// Moves the window to `position`, and fills it up to `size` bytes with the blocks that follow its last one.
    pub(in crate::ssd) fn advance(
        &mut self,
        remote: &Arc<Remote>,
        position: &P,
        size: u64,
        mut following: impl Iterator<Item = Needed<P>>,
    ) {
        while let Some((_, weight)) = self.blocks.pop_front_if(|(end, _)| *end <= *position) {
            self.bytes -= weight;
        }
        let step = (size / 8).clamp(MIN_STEP, MAX_STEP);
        if self.bytes + step.min(size / 2) > size {
            return;
        }
        let mut requests: Vec<(u64, Range<u64>)> = Vec::new();
        while self.bytes < size
            && let Some(Needed { file, row, end }) = following.next()
        {
            let weight = row.len.max(MIN_WEIGHT);
            self.blocks.push_back((end, weight));
            self.bytes += weight;
            match requests.iter_mut().rfind(|(other, _)| *other == file) {
                Some((_, range)) if range.end == row.offset && range.end - range.start < 2 * step => {
                    range.end = row.end()
                }
                _ => requests.push((file, row.offset..row.end())),
            }
        }
        // The reader downloads a single block itself.
        if self.blocks.len() > 1 {
            for (file, range) in requests {
                remote.prefetch(file, range);
            }
        }
    }
}

/// Consecutive reads of a color or a tag.
#[derive(Debug, Default)]
struct Stream {
    color: Color,
    tag: Option<Tag>,
    /// The last block that it has read, and the numbers that this covered.
    block: Option<Place>,
    numbers: Range<SeqNum>,
    /// The bytes of its blocks so far.
    length: u64,
    window: Window<SeqNum>,
    window_size: u64,
    /// Blocks below this number have been in the window.
    frontier: SeqNum,
}

impl Stream {
    fn is_continued_by(&self, query: Query<'_>, block: Place, position: SeqNum) -> bool {
        let reach = || self.window.blocks.iter().take(MAX_SKIPPED).fold(self.numbers.end, |max, it| max.max(it.0));
        (self.color, self.tag.as_ref()) == (query.color, query.tag)
            && (self.block == Some(block) || self.numbers.start <= position && query.from <= reach())
    }
}

/// The recent streams, each with the time of its last read, the newest first.
#[derive(Debug, Default)]
pub(super) struct Streams(VecDeque<(Instant, Stream)>);

impl Streams {
    /// Takes out the longest stream that a read continues, or returns a new one.
    fn take(&mut self, query: Query<'_>, block: Place, position: SeqNum) -> Stream {
        let continued = self.0.iter().zip(0..).filter(|((_, it), _)| it.is_continued_by(query, block, position));
        let longest = continued.map(|((_, stream), nth)| (stream.length, nth)).max();
        match longest.and_then(|(_, nth)| self.0.remove(nth)) {
            Some((_, stream)) => stream,
            None => Stream { color: query.color, tag: query.tag.cloned(), ..Stream::default() },
        }
    }

    fn put(&mut self, stream: Stream) {
        self.0.truncate(MAX_STREAMS - 1);
        self.0.push_front((Instant::now(), stream));
    }

    /// The largest window of one more stream: what the others leave, and at least an equal share.
    fn max_window(&self) -> u64 {
        let now = Instant::now();
        let active = self.0.iter().take_while(|(used, _)| now - *used < ACTIVE_FOR);
        let windows = active.map(|(_, stream)| stream.window.bytes).filter(|bytes| *bytes > 0);
        let share = ALL_WINDOWS / (1 + windows.clone().count() as u64);
        ALL_WINDOWS.saturating_sub(windows.sum()).max(share).min(MAX_WINDOW)
    }
}

/// Prefetches for one forward read.
pub(in crate::ssd) struct ReadAhead {
    tier: Tier,
    query: Query<'static>,
    tag: Option<Tag>,
}

impl ReadAhead {
    pub(in crate::ssd) fn new(tier: &Tier, query: Query<'_>) -> Self {
        Self { tier: tier.clone(), query: query.with_tag(None), tag: query.tag.cloned() }
    }

    /// Call it before the read, which has reached `position`, loads an archived block.
    pub(in crate::ssd) fn before_block(&self, position: SeqNum, Needed { file, row, end }: Needed<SeqNum>) {
        let (Some(remote), Ok(())) = (self.tier.remote(), gate::enter()) else { return };
        let query = self.query.with_tag(self.tag.as_ref());
        let block = (file, row.offset);
        let extent = remote.cache.lock().find(block).cloned();
        let mut streams = remote.streams.lock();
        let mut stream = streams.take(query, block, position);
        stream.numbers = position..end;
        if stream.block.replace(block) == Some(block) {
            return streams.put(stream);
        }
        let max_window = streams.max_window();
        drop(streams);

        // Its blocks were evicted, or their files replaced.
        if extent.is_none() {
            stream.window = Window::default();
            stream.frontier = position;
        }
        if extent.is_none_or(|extent| extent.bytes.get().is_none()) {
            let asked = if query.max_records >= BATCH { query.max_bytes as u64 } else { 0 };
            let doubled = asked.saturating_add(stream.length).min(START_WINDOW);
            stream.window_size = doubled.max(stream.length / LENGTH_PER_WINDOW);
        }
        stream.length += row.len;

        // The bound of a read of one record says nothing of the next read.
        let upto = if query.max_records == 1 { SeqNum::MAX } else { query.upto };
        let mut upcoming = Upcoming::new(&self.tier, Query { from: stream.frontier.max(position), upto, ..query });
        stream.window.advance(remote, &position, stream.window_size.min(max_window), &mut upcoming);
        stream.frontier = upcoming.frontier();
        remote.streams.lock().put(stream);
    }
}
