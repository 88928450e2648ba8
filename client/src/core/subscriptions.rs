//! Subscriptions: one stream for each shard of the color, merged by number.
//!
//! A narrow color has one stream, whose deliveries pass through unchanged. With several streams each has its own
//! window, so a lagging stream pauses the others once their windows are full, but they never block it. That bounds
//! memory without a deadlock. Consumed bytes are credited to the streams that they came from.

use std::collections::VecDeque;
use std::ops::Range;

use rustc_hash::FxHashMap;
use uuid::Uuid;

use flexlog_protocol::api::{Failure, RequestId};
use flexlog_protocol::limits::MAX_RECORD_BYTES;
use flexlog_protocol::{ShardId, Tag};

use super::merge::Merge;
use super::nodes::Routing;
use super::streams::{Delivery, Streams, Wanted};

/// The smallest window of a stream, in bytes. Credit is returned in batches, so a smaller window could stall forever at
/// a large record.
pub const MIN_PART_WINDOW: u64 = 2 * MAX_RECORD_BYTES as u64;

#[derive(Clone, Debug)]
struct Subscription<S> {
    handle: S,
    /// The ids of its streams; the first is also its own.
    streams: Range<RequestId>,
    /// Present if there are several streams.
    merge: Option<Merge>,
    /// Unconsumed deliveries, as runs of a stream id and a byte count.
    unconsumed: VecDeque<(RequestId, u64)>,
}

/// The subscriptions of a client.
#[derive(Clone, Debug)]
pub(super) struct Subscriptions<S> {
    open: FxHashMap<RequestId, Subscription<S>>,
    pub streams: Streams,
}

impl<S: Clone> Subscriptions<S> {
    pub(super) fn new(seed: Uuid) -> Self {
        Self { open: FxHashMap::default(), streams: Streams::new(seed) }
    }

    /// Begins a subscription. There are as many `streams` as `shards`.
    pub(super) fn begin(
        &mut self,
        streams: Range<RequestId>,
        wanted: &Wanted,
        shards: &[ShardId],
        window: u64,
        handle: S,
        routing: &mut Routing,
    ) {
        let window = match shards.len() as u64 {
            0 => return,
            1 => window,
            // A small window is not divided.
            width => (window / width).max(window.clamp(64 << 10, MIN_PART_WINDOW)),
        };
        for (stream, shard) in streams.clone().zip(shards) {
            self.streams.begin(stream, streams.start, wanted.clone(), *shard, window, routing);
        }
        let merge = (shards.len() > 1).then(|| Merge::new(shards.len(), wanted.from));
        self.open.insert(streams.start, Subscription { handle, streams, merge, unconsumed: VecDeque::new() });
    }

    pub(super) fn omit_payloads(&mut self, id: RequestId, tags: &[Tag]) {
        for stream in self.open.get(&id).into_iter().flat_map(|subscription| subscription.streams.clone()) {
            self.streams.omit_payloads(stream, tags);
        }
    }

    pub(super) fn consumed(&mut self, id: RequestId, mut bytes: u64, routing: &mut Routing) {
        let Some(subscription) = self.open.get_mut(&id) else { return };
        if subscription.merge.is_none() {
            return self.streams.consumed(id, bytes, routing);
        }
        while bytes > 0
            && let Some((stream, left)) = subscription.unconsumed.front_mut()
        {
            let taken = bytes.min(*left);
            (bytes, *left) = (bytes - taken, *left - taken);
            self.streams.consumed(*stream, taken, routing);
            subscription.unconsumed.pop_front_if(|(_, left)| *left == 0);
        }
    }

    pub(super) fn end(&mut self, id: RequestId, routing: &mut Routing) {
        for stream in self.open.remove(&id).into_iter().flat_map(|subscription| subscription.streams) {
            self.streams.end(stream, routing);
        }
    }

    pub(super) fn fail_all(&mut self, why: &Failure, routing: &mut Routing, out: &mut Vec<(S, Delivery)>) {
        let ids: Vec<_> = self.open.keys().copied().collect();
        for id in ids {
            self.deliver(id, id, Delivery::Failed(why.clone()), routing, out);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Passes on a delivery of one of the streams of subscription `id`.
    pub(super) fn deliver(
        &mut self,
        id: RequestId,
        stream: RequestId,
        delivery: Delivery,
        routing: &mut Routing,
        out: &mut Vec<(S, Delivery)>,
    ) {
        let Some(subscription) = self.open.get_mut(&id) else { return };
        let merged = match (delivery, &mut subscription.merge) {
            (Delivery::Records { records, upto, .. }, Some(merge)) => {
                merge.records((stream - id) as usize, records.to_records(), upto)
            }
            (Delivery::Trimmed(point), Some(merge)) => merge.trimmed((stream - id) as usize, point),
            (failed @ Delivery::Failed(_), _) => {
                out.push((subscription.handle.clone(), failed));
                return self.end(id, routing);
            }
            (delivery, None) => return out.push((subscription.handle.clone(), delivery)),
        };
        for (part, cost) in merged.passed {
            match subscription.unconsumed.back_mut() {
                Some((last, bytes)) if *last == id + part as u64 => *bytes += cost,
                _ => subscription.unconsumed.push_back((id + part as u64, cost)),
            }
        }
        out.extend(merged.deliveries.into_iter().map(|delivery| (subscription.handle.clone(), delivery)));
        for (part, cost) in merged.dropped {
            self.streams.consumed(id + part as u64, cost, routing);
        }
    }

    pub(super) fn into_handles(self) -> impl Iterator<Item = S> {
        self.open.into_values().map(|subscription| subscription.handle)
    }
}
