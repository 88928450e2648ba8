//! Streams, each the part of a subscription at one shard, with their read offsets and credit.
//!
//! Each has a window in bytes. Unconsumed deliveries plus the node's credit never exceed it by more than one record,
//! which bounds the memory of a slow subscriber. After a reconnect a stream resumes at the first number not yet
//! received, and skips duplicates.

use rustc_hash::FxHashMap;
use uuid::Uuid;

use flexlog_protocol::api::{Answer, Failure, MAX_FILTER_TAGS, Request, RequestId};
use flexlog_protocol::block::Block;
use flexlog_protocol::limits::MAX_SUBSCRIPTIONS_PER_CONNECTION;
use flexlog_protocol::{Color, SeqNum, ShardId, Tag, Time, Token};

use super::anchors::Anchors;
use super::backoff::Backoff;
use super::nodes::{NodeId, Routing, To};
use super::settling::InDoubt;

/// The first and the longest wait before a node that is not ready is asked again, in microseconds.
const RETRY_MICROS: (u64, u64) = (5_000, 500_000);

/// A shard is probed when a stream has had nothing from it for this long, in microseconds.
const IDLE_MICROS: u64 = 10_000_000;

/// A smaller delivery, in bytes of credit, suggests that the subscriber keeps up with new records.
const LIVE_BYTES: u64 = 8 << 10;

/// The bits of a request id that name a stream. The higher ones count its moves.
const STREAM_BITS: u32 = 48;

fn stream_of(request: RequestId) -> RequestId {
    request % (1 << STREAM_BITS)
}

/// The records that a subscription selects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wanted {
    /// The color to read.
    pub color: Color,
    /// Only records of this sub-stream.
    pub tag: Option<Tag>,
    /// The first number, inclusive.
    pub from: SeqNum,
}

impl Wanted {
    /// All records of `color` from `from` on.
    #[must_use]
    pub fn all(color: Color, from: SeqNum) -> Self {
        Self { color, tag: None, from }
    }
}

/// An event delivered to a subscription.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// Records in order. Everything below `upto` has now been delivered.
    Records {
        /// May be empty.
        records: Block,
        /// Exclusive.
        upto: SeqNum,
        /// Whether it is known that no transaction is open below `upto`.
        is_committed: bool,
    },
    /// Records up to and including this number are trimmed. The subscription continues after it.
    Trimmed(SeqNum),
    /// The subscription has ended.
    Failed(Failure),
}

#[derive(Clone, Debug)]
struct Stream {
    subscription: RequestId,
    /// `from` is the first number not yet received.
    wanted: Wanted,
    shard: ShardId,
    node: NodeId,
    /// How often it has left a member while its connection lasted.
    moves: u8,
    window: u64,
    /// Bytes received but not yet consumed.
    held: u64,
    /// Bytes consumed but not yet credited to the node.
    owed: u64,
    /// Whether the stream is subscribed on the current connection.
    asked: bool,
    /// When it was subscribed, or last got an answer.
    heard: Time,
    retry_at: Option<Time>,
    /// The decision that its next record waits for.
    blocked_by: Option<Token>,
    /// Records with these tags are asked for without their payloads.
    omitted: Vec<Tag>,
}

impl Stream {
    /// The id of its requests, which changes whenever it leaves a node. After a return, it would otherwise accept the
    /// rest of the old deliveries, and miss those that it has ignored meanwhile.
    fn request_id(&self, id: RequestId) -> RequestId {
        id | (RequestId::from(self.moves) << STREAM_BITS)
    }

    fn is_idle(&self, now: Time) -> bool {
        self.asked && self.heard.after(IDLE_MICROS) <= now
    }

    /// Unsubscribes at the node, if subscribed.
    fn leave(&mut self, id: RequestId, ended: &mut Vec<(NodeId, RequestId)>, routing: &mut Routing) {
        if std::mem::take(&mut self.asked) {
            ended.push((self.node, self.request_id(id)));
            routing.nodes.wake(self.node);
            self.moves = self.moves.wrapping_add(1);
        }
    }
}

/// The streams of all subscriptions of a client.
#[derive(Clone, Debug)]
pub(super) struct Streams {
    open: FxHashMap<RequestId, Stream>,
    /// Those that may have something to send.
    dirty: Vec<RequestId>,
    /// To be unsubscribed.
    ended: Vec<(NodeId, RequestId)>,
    /// When each shard was probed last.
    probed: FxHashMap<ShardId, Time>,
    backoff: Backoff,
    pub anchors: Anchors,
}

impl Streams {
    pub(super) fn new(seed: Uuid) -> Self {
        let (open, probed) = (FxHashMap::default(), FxHashMap::default());
        Self {
            open,
            dirty: Vec::new(),
            ended: Vec::new(),
            probed,
            backoff: Backoff::new(RETRY_MICROS, seed),
            anchors: Anchors::default(),
        }
    }

    pub(super) fn begin(
        &mut self,
        id: RequestId,
        subscription: RequestId,
        wanted: Wanted,
        shard: ShardId,
        window: u64,
        routing: &mut Routing,
    ) {
        let stream = Stream {
            subscription,
            wanted,
            shard,
            node: routing.pick(To::Shard(shard)),
            window,
            moves: 0,
            held: 0,
            owed: 0,
            asked: false,
            heard: Time::default(),
            retry_at: None,
            blocked_by: None,
            omitted: Vec::new(),
        };
        self.open.insert(id, stream);
        self.dirty.push(id);
    }

    pub(super) fn omit_payloads(&mut self, id: RequestId, tags: &[Tag]) {
        self.open.entry(id).and_modify(|stream| stream.omitted = tags.to_vec());
    }

    /// The subscription and the stream that a request belongs to, if any.
    pub(super) fn subscription_of(&self, request: RequestId) -> Option<(RequestId, RequestId)> {
        let id = stream_of(request);
        self.open.get(&id).map(|stream| (stream.subscription, id))
    }

    /// The streams at a shard, as pairs of subscription id and stream id.
    pub(super) fn at(&self, shard: ShardId) -> Vec<(RequestId, RequestId)> {
        self.open.iter().filter(|(_, it)| it.shard == shard).map(|(id, it)| (it.subscription, *id)).collect()
    }

    pub(super) fn consumed(&mut self, id: RequestId, bytes: u64, routing: &mut Routing) {
        let Some(stream) = self.open.get_mut(&id) else { return };
        stream.held = stream.held.saturating_sub(bytes);
        stream.owed += bytes;
        // Credit is returned in batches, to save messages.
        if stream.owed >= stream.window / 4 {
            self.dirty.push(id);
            routing.nodes.wake(stream.node);
        }
    }

    pub(super) fn end(&mut self, id: RequestId, routing: &mut Routing) {
        if let Some(mut stream) = self.open.remove(&id) {
            stream.leave(id, &mut self.ended, routing);
        }
    }

    /// Handles the loss of the connection to this node, which ends its streams there.
    pub(super) fn disconnected(&mut self, node: NodeId) {
        self.ended.retain(|(at, _)| *at != node);
        for stream in self.open.values_mut().filter(|stream| stream.node == node) {
            (stream.asked, stream.retry_at) = (false, None);
        }
        self.backoff.reset();
    }

    /// Picks new nodes for the streams that are not subscribed, after a node connected or disconnected.
    pub(super) fn reroute(&mut self, routing: &mut Routing) {
        for (id, stream) in self.open.iter_mut().filter(|(_, stream)| !stream.asked && stream.retry_at.is_none()) {
            stream.node = routing.pick(To::Shard(stream.shard));
            self.dirty.push(*id);
        }
        self.dirty.sort_unstable();
        self.dirty.dedup();
    }

    /// Moves the streams whose nodes are doubted, or have no member of their shards' views any more.
    pub(super) fn leave_lagging(&mut self, doubted: &[NodeId], routing: &mut Routing) {
        // A move must not exceed the other node's limit, which would end the stream.
        if self.open.len() > MAX_SUBSCRIPTIONS_PER_CONNECTION {
            return;
        }
        for (id, stream) in self.open.iter_mut().filter(|(_, stream)| stream.asked) {
            let has_left =
                routing.location(stream.shard).is_some_and(|it| it.lanes.iter().all(|lane| lane.node != stream.node));
            if !has_left && !doubted.contains(&stream.node) {
                continue;
            }
            let node = routing.pick(To::Shard(stream.shard));
            if node != stream.node {
                stream.leave(*id, &mut self.ended, routing);
                stream.node = node;
                self.dirty.push(*id);
            }
        }
    }

    /// Whether a stream is at this node.
    pub(super) fn needs(&self, node: NodeId) -> bool {
        self.open.values().any(|stream| stream.node == node)
    }

    /// Handles an answer, and returns the stream's delivery if there is one. A record in doubt is put into `in_doubt`.
    pub(super) fn answer(
        &mut self,
        now: Time,
        from: NodeId,
        request: RequestId,
        answer: Answer,
        routing: &mut Routing,
        in_doubt: &mut Option<InDoubt>,
    ) -> Option<Delivery> {
        let id = stream_of(request);
        // A move must not exceed the anchor's limit, which would end the stream.
        let may_move = self.open.len() <= MAX_SUBSCRIPTIONS_PER_CONNECTION;
        // A stream that has moved ignores its old node.
        let stream = self.open.get_mut(&id).filter(|stream| stream.node == from && stream.request_id(id) == request)?;
        stream.heard = now;
        let next = stream.wanted.from;
        match answer {
            Answer::Delivered { mut records, upto, is_committed, .. } => {
                if records.first().is_some_and(|number| number < next) {
                    records.retain(|number, _| number >= next);
                }
                if upto <= next && records.is_empty() {
                    return None;
                }
                let bytes = records.cost();
                stream.held += bytes;
                (stream.wanted.from, stream.blocked_by) = (next.max(upto), None);
                self.backoff.reset();
                let is_live = (1..LIVE_BYTES).contains(&bytes) && stream.held < stream.window / 2;
                let better = match routing.local_reader(stream.shard) {
                    _ if !may_move => None,
                    // A commit reaches a local member as early as the anchor's delivery would reach the client.
                    Some(local) => (local != from).then_some(local),
                    None if is_live => self.anchors.on_live_delivery(now, stream.shard, from, routing),
                    None => None,
                };
                if let Some(node) = better {
                    stream.leave(id, &mut self.ended, routing);
                    stream.node = node;
                    self.dirty.push(id);
                }
                Some(Delivery::Records { records, upto: stream.wanted.from, is_committed })
            }
            Answer::Trimmed { point, .. } if point >= next => {
                stream.wanted.from = point.above();
                Some(Delivery::Trimmed(point))
            }
            Answer::Failed { why: Failure::NotReady(_), .. } => {
                (stream.asked, stream.retry_at) = (false, Some(self.backoff.next(now)));
                routing.move_on(To::Shard(stream.shard), from);
                None
            }
            Answer::Failed { why, .. } => self.open.remove(&id).map(|_| Delivery::Failed(why)),
            Answer::Pending { decision, .. } => {
                stream.blocked_by = Some(decision);
                *in_doubt = Some(InDoubt { decision, color: stream.wanted.color, shard: stream.shard });
                None
            }
            _ => None,
        }
    }

    /// Restarts, after a backoff, the streams blocked by a decision that could not be resolved: a node reports it only
    /// once.
    pub(super) fn restart_blocked(&mut self, now: Time, decision: Token, routing: &mut Routing) {
        for (id, stream) in self.open.iter_mut().filter(|(_, it)| it.asked && it.blocked_by == Some(decision)) {
            stream.leave(*id, &mut self.ended, routing);
            (stream.blocked_by, stream.retry_at) = (None, Some(self.backoff.next(now)));
        }
    }

    /// The shards to probe, each with a color. A member that is cut off from its leader answers pings but delivers
    /// nothing.
    pub(super) fn take_idle(&mut self, now: Time) -> Vec<(ShardId, Color)> {
        let mut idle = Vec::new();
        for stream in self.open.values().filter(|stream| stream.is_idle(now)) {
            let probed = self.probed.entry(stream.shard).or_default();
            if probed.after(IDLE_MICROS) <= now {
                *probed = now;
                idle.push((stream.shard, stream.wanted.color));
            }
        }
        idle.sort_unstable();
        idle
    }

    /// A member of this shard has answered a probe: idle streams at other members move there, as many as it accepts.
    pub(super) fn move_idle(&mut self, now: Time, shard: ShardId, routing: &mut Routing) {
        let node = routing.pick(To::Shard(shard));
        let present = self.open.values().filter(|it| it.shard == shard && it.node == node).count();
        let idle = self.open.iter_mut().filter(|(_, it)| it.shard == shard && it.is_idle(now) && it.node != node);
        for (id, stream) in idle.take(MAX_SUBSCRIPTIONS_PER_CONNECTION.saturating_sub(present)) {
            stream.leave(*id, &mut self.ended, routing);
            stream.node = node;
            self.dirty.push(*id);
        }
    }

    pub(super) fn tick(&mut self, now: Time, routing: &mut Routing) {
        for (id, stream) in &mut self.open {
            if stream.retry_at.take_if(|at| *at <= now).is_some() {
                stream.node = routing.pick(To::Shard(stream.shard));
                self.dirty.push(*id);
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.open.values().filter_map(|stream| stream.retry_at).min()
    }

    pub(super) fn take_requests(&mut self, now: Time, node: NodeId, into: &mut Vec<Request>) {
        let ended = self.ended.extract_if(.., |(at, _)| *at == node);
        into.extend(ended.map(|(_, id)| Request::Unsubscribe { id }));
        let here = |id: &mut RequestId| self.open.get(id).is_none_or(|stream| stream.node == node);
        for id in self.dirty.extract_if(.., here).collect::<Vec<_>>() {
            let Some(stream) = self.open.get_mut(&id).filter(|stream| stream.retry_at.is_none()) else { continue };
            let id = stream.request_id(id);
            let bytes = std::mem::take(&mut stream.owed);
            if stream.asked {
                into.extend((bytes > 0).then_some(Request::Credit { id, bytes }));
                continue;
            }
            (stream.asked, stream.heard) = (true, now);
            let Wanted { color, tag, from } = stream.wanted.clone();
            let credit = stream.window.saturating_sub(stream.held);
            if stream.omitted.is_empty() {
                into.push(Request::Subscribe { id, color, tag, from, credit });
            } else {
                // No credit until the filter is installed.
                into.push(Request::Subscribe { id, color, tag, from, credit: 0 });
                let tags = stream.omitted.iter().take(MAX_FILTER_TAGS).cloned().collect();
                into.push(Request::PayloadFilter { color, subscription: id, tags });
                into.push(Request::Credit { id, bytes: credit });
            }
        }
    }
}
