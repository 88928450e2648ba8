//! Subscriptions to one shard: where each one is, and how much the node may still send.
//!
//! Each has a window of bytes. What was delivered and not taken yet, and what the node may still send, together never
//! exceed it by more than one record, so a slow user costs that much memory and no more. After a reconnect a subscription goes on
//! from the first number that did not come; numbers that come twice are passed over.

use rustc_hash::FxHashMap;
use uuid::Uuid;

use flexlog_protocol::api::{Answer, Failure, PayloadFilter, Request, RequestId, delivered_cost};
use flexlog_protocol::{Color, Record, SeqNum, ShardId, Tag, Time, Token};

use super::backoff::Backoff;
use super::nodes::{NodeId, Paths, To};
use super::settling::Wait;

/// The first and the longest wait before a node that is not ready is asked again, in microseconds.
const RETRY_MICROS: (u64, u64) = (5_000, 500_000);

/// Of a shard that brings nothing for this long, in microseconds, it is asked whether it would.
const IDLE_MICROS: u64 = 10_000_000;

/// What a subscription is for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wanted {
    /// The log.
    pub color: Color,
    /// Only records of this sub-stream.
    pub tag: Option<Tag>,
    /// Inclusive.
    pub from: SeqNum,
}

/// What a subscription got.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// Records, in order; everything below `upto` has come now.
    Records {
        /// May be empty.
        records: Vec<(SeqNum, Record)>,
        /// Exclusive.
        upto: SeqNum,
    },
    /// What was there up to and including this number is gone; it goes on behind.
    Trimmed(SeqNum),
    /// It is over.
    Failed(Failure),
}

#[derive(Debug)]
struct Subscription<S> {
    /// `from` is the first number that did not come yet.
    wanted: Wanted,
    shard: ShardId,
    /// Whom it is at.
    at: NodeId,
    window: u64,
    /// Bytes that came and that the user has not taken.
    held: u64,
    /// Bytes that the user has taken and the node does not know of.
    owed: u64,
    /// Whether the node has been asked, over the connection in force.
    asked: bool,
    /// When it was, or when something came last.
    heard: Time,
    retry_at: Option<Time>,
    /// The decision that what is next waits for.
    waits: Option<Token>,
    /// Records with these tags are asked for without their payloads.
    omitted: Vec<Tag>,
    handle: S,
}

impl<S> Subscription<S> {
    fn is_idle(&self, now: Time) -> bool {
        self.asked && self.heard.after(IDLE_MICROS) <= now
    }
}

/// The subscriptions of a client.
#[derive(Debug)]
pub(super) struct Subscriptions<S> {
    open: FxHashMap<RequestId, Subscription<S>>,
    /// Those that may have something to send.
    dirty: Vec<RequestId>,
    ended: Vec<(NodeId, RequestId)>,
    /// Decisions that subscriptions have met.
    waits: Vec<Wait>,
    /// Shards that were asked whether they would bring anything, and when.
    probed: FxHashMap<ShardId, Time>,
    backoff: Backoff,
}

impl<S: Clone> Subscriptions<S> {
    pub(super) fn new(seed: Uuid) -> Self {
        let backoff = Backoff::new(RETRY_MICROS.0, RETRY_MICROS.1, seed);
        let (open, probed) = (FxHashMap::default(), FxHashMap::default());
        Self { open, dirty: Vec::new(), ended: Vec::new(), waits: Vec::new(), probed, backoff }
    }

    pub(super) fn begin(
        &mut self,
        id: RequestId,
        wanted: Wanted,
        shard: ShardId,
        window: u64,
        handle: S,
        paths: &mut Paths,
    ) {
        let at = paths.pick(To::Shard(shard));
        let (held, owed, asked, heard, retry_at, waits) = (0, 0, false, Time::default(), None, None);
        let subscription = Subscription {
            wanted,
            shard,
            at,
            window,
            held,
            owed,
            asked,
            heard,
            retry_at,
            waits,
            omitted: Vec::new(),
            handle,
        };
        self.open.insert(id, subscription);
        self.dirty.push(id);
    }

    pub(super) fn omit_payloads(&mut self, id: RequestId, tags: &[Tag]) {
        if let Some(subscription) = self.open.get_mut(&id) {
            subscription.omitted = tags.to_vec();
        }
    }

    pub(super) fn has(&self, id: RequestId) -> bool {
        self.open.contains_key(&id)
    }

    pub(super) fn consumed(&mut self, id: RequestId, bytes: u64, paths: &mut Paths) {
        if let Some(subscription) = self.open.get_mut(&id) {
            subscription.held = subscription.held.saturating_sub(bytes);
            subscription.owed += bytes;
            // Not for each record: a quarter of the window is worth a message.
            if subscription.owed >= subscription.window / 4 {
                self.dirty.push(id);
                paths.nodes.wake(subscription.at);
            }
        }
    }

    pub(super) fn end(&mut self, id: RequestId, paths: &mut Paths) {
        if let Some(subscription) = self.open.remove(&id)
            && subscription.asked
        {
            self.ended.push((subscription.at, id));
            paths.nodes.wake(subscription.at);
        }
    }

    /// The connection to this node is gone, and its subscriptions with it.
    pub(super) fn disconnected(&mut self, node: NodeId) {
        self.ended.retain(|(at, _)| *at != node);
        for subscription in self.open.values_mut().filter(|subscription| subscription.at == node) {
            subscription.asked = false;
            subscription.retry_at = None;
        }
        self.backoff.reset();
    }

    /// Some node came or went: what was not asked goes to whoever is to be asked now.
    pub(super) fn steer(&mut self, paths: &mut Paths) {
        for (id, subscription) in &mut self.open {
            if !subscription.asked && subscription.retry_at.is_none() {
                subscription.at = paths.pick(To::Shard(subscription.shard));
                self.dirty.push(*id);
            }
        }
        self.dirty.sort_unstable();
        self.dirty.dedup();
    }

    /// Whether something is at this node.
    pub(super) fn needs(&self, node: NodeId) -> bool {
        self.open.values().any(|subscription| subscription.at == node)
    }

    pub(super) fn answer(
        &mut self,
        now: Time,
        from: NodeId,
        id: RequestId,
        answer: Answer,
        paths: &mut Paths,
        out: &mut Vec<(S, Delivery)>,
    ) {
        // One that moved hears no more of where it was.
        let Some(subscription) = self.open.get_mut(&id).filter(|subscription| subscription.at == from) else { return };
        subscription.heard = now;
        let delivery = match answer {
            Answer::Delivered { mut records, upto, .. } => {
                let next = subscription.wanted.from;
                if records.first().is_some_and(|(number, _)| *number < next) {
                    records.retain(|(number, _)| *number >= next);
                }
                if upto <= next && records.is_empty() {
                    return;
                }
                subscription.held += records.iter().map(|(_, record)| delivered_cost(record)).sum::<u64>();
                subscription.wanted.from = next.max(upto);
                subscription.waits = None;
                self.backoff.reset();
                Delivery::Records { records, upto: subscription.wanted.from }
            }
            Answer::Trimmed { point, .. } => {
                if point < subscription.wanted.from {
                    return;
                }
                subscription.wanted.from = point.above();
                Delivery::Trimmed(point)
            }
            Answer::Failed { why: Failure::NotReady(_), .. } => {
                subscription.asked = false;
                subscription.retry_at = Some(self.backoff.next(now));
                paths.move_on(To::Shard(subscription.shard), from);
                return;
            }
            Answer::Failed { why, .. } => {
                if let Some(subscription) = self.open.remove(&id) {
                    out.push((subscription.handle, Delivery::Failed(why)));
                }
                return;
            }
            Answer::Pending { decision, .. } => {
                subscription.waits = Some(decision);
                self.waits.push(Wait { decision, color: subscription.wanted.color, shard: subscription.shard });
                return;
            }
            // Not an answer to a subscription.
            _ => return,
        };
        out.push((subscription.handle.clone(), delivery));
    }

    /// Decisions that subscriptions have met since this was called last.
    pub(super) fn take_waits(&mut self) -> Vec<Wait> {
        std::mem::take(&mut self.waits)
    }

    /// Nothing came of this decision. A node speaks of it once, so those who wait for it begin anew after a while.
    pub(super) fn ask_again(&mut self, now: Time, decision: Token, paths: &mut Paths) {
        for (id, subscription) in self.open.iter_mut().filter(|(_, it)| it.asked && it.waits == Some(decision)) {
            self.ended.push((subscription.at, *id));
            paths.nodes.wake(subscription.at);
            (subscription.asked, subscription.waits) = (false, None);
            subscription.retry_at = Some(self.backoff.next(now));
        }
    }

    /// Shards to ask whether they would bring anything, each by a color: a member that is cut off from its leaf answers, and
    /// brings nothing.
    pub(super) fn take_idle(&mut self, now: Time) -> Vec<(ShardId, Color)> {
        let mut idle = Vec::new();
        for subscription in self.open.values().filter(|subscription| subscription.is_idle(now)) {
            let probed = self.probed.entry(subscription.shard).or_default();
            if probed.after(IDLE_MICROS) <= now {
                *probed = now;
                idle.push((subscription.shard, subscription.wanted.color));
            }
        }
        idle.sort_unstable();
        idle
    }

    /// A member of this shard would bring something: those that got nothing from another one move there.
    pub(super) fn gather(&mut self, now: Time, shard: ShardId, paths: &mut Paths) {
        let at = paths.pick(To::Shard(shard));
        for (id, subscription) in self.open.iter_mut().filter(|(_, it)| it.shard == shard && it.is_idle(now)) {
            if subscription.at != at {
                self.ended.push((subscription.at, *id));
                paths.nodes.wake(subscription.at);
                (subscription.at, subscription.asked) = (at, false);
                self.dirty.push(*id);
            }
        }
    }

    pub(super) fn tick(&mut self, now: Time, paths: &mut Paths) {
        for (id, subscription) in &mut self.open {
            if subscription.retry_at.is_some_and(|at| at <= now) {
                subscription.retry_at = None;
                subscription.at = paths.pick(To::Shard(subscription.shard));
                self.dirty.push(*id);
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.open.values().filter_map(|subscription| subscription.retry_at).min()
    }

    pub(super) fn take_requests(&mut self, now: Time, node: NodeId, into: &mut Vec<Request>) {
        let ended = self.ended.extract_if(.., |(at, _)| *at == node);
        into.extend(ended.map(|(_, id)| Request::Unsubscribe { id }));
        let open = &self.open;
        let here = |id: &mut RequestId| open.get(id).is_none_or(|subscription| subscription.at == node);
        let dirty: Vec<_> = self.dirty.extract_if(.., here).collect();
        for id in dirty {
            let Some(subscription) = self.open.get_mut(&id) else { continue };
            if subscription.retry_at.is_some() {
                continue;
            }
            if subscription.asked {
                let bytes = std::mem::take(&mut subscription.owed);
                if bytes > 0 {
                    into.push(Request::Credit { id, bytes });
                }
            } else {
                subscription.asked = true;
                subscription.heard = now;
                subscription.owed = 0;
                let Wanted { color, tag, from } = subscription.wanted.clone();
                let credit = subscription.window.saturating_sub(subscription.held);
                if subscription.omitted.is_empty() {
                    into.push(Request::Subscribe { id, color, tag, from, credit });
                } else {
                    // Nothing may be sent before the filter is there.
                    into.push(Request::Subscribe { id, color, tag, from, credit: 0 });
                    into.push(PayloadFilter { subscription: id, tags: subscription.omitted.clone() }.to_request(color));
                    into.push(Request::Credit { id, bytes: credit });
                }
            }
        }
    }
}
