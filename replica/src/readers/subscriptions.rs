//! Subscriptions: deliver all settled records of a color or a tag, in order, within the subscriber's credit.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use flexlog_protocol::api::{Answer, Failure, RequestId};
use flexlog_protocol::block::Block;
use flexlog_protocol::holes::Presence;
use flexlog_protocol::{Color, SeqNum, Tag, Time, limit, limits};

use super::backpressure::QueuedRead;
use super::by_color::ByColor;
use super::sleepers::Sleepers;
use super::{ClientFetch, ReadHandler};
use crate::color::ColorState;
use crate::io::{Caller, Io, Limit};
use crate::log::{TagKey, tag_key};
use crate::message::ConnId;
use crate::state::State;

/// The maximum number of records, and of bytes, in one delivery.
const DELIVERY_LIMIT: Limit = (4096, 256 << 10);

/// A subscriber to a tag gets an empty delivery only after this many numbers without a matching record. The client of a
/// wide color needs each step, because it holds back the other shards' records until this one has passed them.
fn progress_interval(color: Color) -> u64 {
    if color.is_wide() { 1 } else { 4096 }
}

#[derive(Debug, Default)]
pub(crate) struct Subscription {
    /// Distinguishes this subscription from earlier ones with the same id, whose reads may still be in flight.
    serial: u64,
    pub(super) color: Color,
    /// Only records with this tag.
    pub(super) tag: Option<Tag>,
    /// This log has no record with the tag from this number on.
    tag_end: SeqNum,
    /// It is among the [`Sleepers`], and `next` is not kept current.
    is_asleep: bool,
    /// The next number to deliver.
    next: SeqNum,
    /// The value of `next` that was last sent to the subscriber.
    announced: SeqNum,
    /// The bytes that may be sent. Negative after a record that exceeded the remaining credit.
    credit: i64,
    pub(super) is_fetching: bool,
    /// The subscription is queued until its client may start another read.
    pub(super) is_queued: bool,
    /// The pending number that the subscriber was last told of.
    undecided: Option<SeqNum>,
    /// Records with one of these tags are sent without their payloads.
    pub(crate) omitted_tags: Vec<Tag>,
}

impl Subscription {
    pub(crate) fn add_credit(&mut self, bytes: u64) {
        let max = limits::MAX_CREDIT_BYTES;
        self.credit = (self.credit + bytes.min(max) as i64).min(max as i64);
    }

    /// The most records and bytes that the credit allows in one fetch. A record costs at least 32 bytes of credit, so
    /// the count is limited too, or many small records would far exceed it.
    pub(super) fn fetch_limit(&self) -> (usize, usize) {
        let credit = self.credit.max(1) as usize;
        (limit!(DELIVERY_LIMIT.0).min(credit.div_ceil(32)), DELIVERY_LIMIT.1.min(credit))
    }

    /// A rare tag in a busy color must not cost a message for each of the other records.
    fn is_progress_due(&self) -> bool {
        self.next.to_raw().saturating_sub(self.announced.to_raw()) >= progress_interval(self.color)
    }

    /// Sends `records`, which are all records below `upto`, and deducts them from the credit.
    fn send(&mut self, (conn, id): Caller, mut records: Block, upto: SeqNum, state: &State, io: &mut Io) {
        if !self.omitted_tags.is_empty() {
            let mut decoded = records.to_records();
            for (_, record) in &mut decoded {
                record.omit_payload_of(&self.omitted_tags);
            }
            records = Block::from_iter(decoded);
        }
        self.credit -= records.cost() as i64;
        self.next = upto;
        self.announced = upto;
        let is_committed = state.is_committed_below(self.color, upto);
        io.answer(conn, Answer::Delivered { id, records, upto, is_committed });
    }
}

/// All subscriptions.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    all: BTreeMap<Caller, Subscription>,
    pub(super) by_color: ByColor<Caller>,
    /// Those that each commit of their color feeds. All others are in `sleepers`.
    pub(super) awake: ByColor<Caller>,
    sleepers: Sleepers,
    /// The overdue number for which each color's sleepers were last woken.
    overdue: BTreeMap<Color, SeqNum>,
    by_tag: BTreeSet<(TagKey, Caller)>,
    last_serial: u64,
}

fn callers_of(conn: ConnId) -> RangeInclusive<Caller> {
    (conn, 0)..=(conn, RequestId::MAX)
}

impl Subscriptions {
    pub(crate) fn get_mut(&mut self, caller: Caller) -> Option<&mut Subscription> {
        self.all.get_mut(&caller)
    }

    /// Whether `read` serves a subscription that has ended or was replaced.
    pub(super) fn is_stale(&self, read: &ClientFetch) -> bool {
        let ClientFetch::Subscription { caller, serial, .. } = read else { return false };
        self.all.get(caller).is_none_or(|subscription| subscription.serial != *serial)
    }

    pub(super) fn remove(&mut self, caller: Caller) -> Option<Subscription> {
        let subscription = self.all.remove(&caller)?;
        let color = subscription.color;
        self.by_color.remove(color, caller);
        self.awake.remove(color, caller);
        self.sleepers.remove(color, subscription.announced, caller);
        if let Some(tag) = &subscription.tag {
            self.by_tag.remove(&(tag_key(color, tag), caller));
        }
        if !self.by_color.has(color) {
            self.sleepers.forget(color);
            self.overdue.remove(&color);
        }
        Some(subscription)
    }

    fn insert(&mut self, caller: Caller, subscription: Subscription) {
        let color = subscription.color;
        self.by_color.add(color, caller);
        self.awake.add(color, caller);
        if let Some(tag) = &subscription.tag {
            self.by_tag.insert((tag_key(color, tag), caller));
        }
        self.last_serial += 1;
        self.all.insert(caller, Subscription { serial: self.last_serial, ..subscription });
    }

    /// Wakes the subscriptions whose tags have new records. None of these records may be committed yet.
    pub(crate) fn on_numbered(&mut self, state: &State) {
        if self.by_tag.is_empty() {
            return;
        }
        for run in state.log.numbered_tags.chunk_by(|one, next| one.0 == next.0) {
            let Some(&(key, end)) = run.iter().max() else { continue };
            for caller in self.of_tag(key) {
                if let Some(subscription) = self.wake(caller, state) {
                    subscription.tag_end = subscription.tag_end.max(end);
                }
            }
        }
    }

    /// Wakes the subscriptions of a tag that is being trimmed, so that they report their progress past the trim point.
    pub(crate) fn wake_tag(&mut self, color: Color, tag: &Tag, state: &State) {
        for caller in self.of_tag(tag_key(color, tag)) {
            self.wake(caller, state);
        }
    }

    fn of_tag(&self, key: TagKey) -> Vec<Caller> {
        let matching = self.by_tag.range((key, Caller::default())..).take_while(|(other, _)| *other == key);
        matching.map(|(_, caller)| *caller).collect()
    }

    /// Returns a subscription, which is awake from now on.
    fn wake(&mut self, caller: Caller, state: &State) -> Option<&mut Subscription> {
        let subscription = self.all.get_mut(&caller)?;
        if std::mem::take(&mut subscription.is_asleep) {
            subscription.next = subscription.next.max(state.readable_end(subscription.color));
            self.sleepers.remove(subscription.color, subscription.announced, caller);
            self.awake.add(subscription.color, caller);
        }
        Some(subscription)
    }

    fn sleep(&mut self, caller: Caller) {
        let Some(subscription) = self.all.get_mut(&caller) else { return };
        subscription.is_asleep = true;
        self.awake.remove(subscription.color, caller);
        self.sleepers.add(subscription.color, subscription.announced, caller);
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.sleepers.next_deadline()
    }

    pub(super) fn disconnect(&mut self, conn: ConnId) {
        while let Some((&caller, _)) = self.all.range(callers_of(conn)).next() {
            self.remove(caller);
        }
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Caller> {
        let empty = Self { last_serial: self.last_serial, ..Self::default() };
        std::mem::replace(self, empty).all.into_keys()
    }
}

impl ReadHandler<'_> {
    /// Starts a subscription, which replaces any with the same id.
    pub(crate) fn subscribe(&mut self, caller: Caller, color: Color, tag: Option<Tag>, from: SeqNum, credit: u64) {
        self.readers.unsubscribe(caller);
        if self.readers.subscriptions.all.range(callers_of(caller.0)).count()
            >= limits::MAX_SUBSCRIPTIONS_PER_CONNECTION
        {
            return self.io.fail(caller, Failure::TooMany("subscriptions".into()));
        }
        if self.is_dropped(color) {
            return self.io.fail(caller, Failure::deleted(color));
        }
        let end_of = |tag| self.state.tag_end(color, tag).unwrap_or_else(|| self.state.numbered_end(color));
        let tag_end = tag.as_ref().map_or(SeqNum::MAX, end_of);
        let subscription = Subscription { color, tag, tag_end, next: from, announced: from, ..Subscription::default() };
        self.readers.subscriptions.insert(caller, subscription);
        self.io.watch(&self.state.colors, color);
        self.feed_after(caller, |subscription| subscription.add_credit(credit));
    }

    /// Changes a subscription, if it still exists, and feeds it.
    pub(crate) fn feed_after(&mut self, caller: Caller, change: impl FnOnce(&mut Subscription)) {
        if let Some(subscription) = self.readers.subscriptions.get_mut(caller) {
            change(subscription);
            self.feed(caller);
        }
    }

    /// Feeds the subscriptions of a color that are awake, and the sleepers that have something to report.
    pub(crate) fn feed_color(&mut self, color: Color) {
        let Subscriptions { by_color, awake, sleepers, overdue, .. } = &mut self.readers.subscriptions;
        let mut behind = self.state.colors.trim_point(color);
        if let Some((number, _, true)) = self.state.undecided.first(color)
            && number < self.state.colors.stable(color)
            && by_color.has(color)
            && overdue.insert(color, number) != Some(number)
        {
            // Any subscriber may resolve an overdue decision. Later sleepers are told before they fall asleep.
            behind = Some(SeqNum::MAX);
        } else if let Some(far) = self.state.readable_end(color).to_raw().checked_sub(progress_interval(color))
            && sleepers.start_report(self.io.now, color, SeqNum::from_raw(far))
        {
            behind = behind.max(Some(SeqNum::from_raw(far)));
        }
        let mut callers = awake.get(color);
        if let Some(upto) = behind {
            callers.extend(sleepers.behind(color, upto));
        }
        for caller in callers {
            self.feed(caller);
        }
    }

    /// Sends the reports of progress that were postponed until now.
    pub(super) fn report_progress(&mut self) {
        while let Some(color) = self.readers.subscriptions.sleepers.pop_due(self.io.now) {
            self.feed_color(color);
        }
    }

    /// Sends a subscription the records that are available, within its credit.
    fn feed(&mut self, caller: Caller) {
        let state = self.state;
        let (conn, id) = caller;
        let Some(subscription) = self.readers.subscriptions.wake(caller, state) else { return };
        let Some(color) = state.colors.get(subscription.color) else { return };
        if subscription.is_fetching || subscription.credit <= 0 || subscription.is_queued {
            return;
        }
        if !self.readers.backpressure.may_read(conn) {
            subscription.is_queued = true;
            return self.readers.backpressure.enqueue(conn, QueuedRead::Subscription(id));
        }
        let trim_point = state.trim_point_of(subscription.color, subscription.tag.as_ref());
        if let Some(point) = trim_point.filter(|point| *point >= subscription.next) {
            let ends_below = state.tag_ends_below(subscription.color, subscription.tag.as_ref(), subscription.next);
            // The page's arrival wakes it.
            let Ok(has_missed_nothing) = ends_below else { return };
            // As a bound, the number after the trim point may be one that names no record.
            subscription.next = point.above();
            if !has_missed_nothing {
                subscription.announced = subscription.next;
                self.io.answer(conn, Answer::Trimmed { id, point });
            }
        }
        // A subscriber that resumed from a trimmed number would be told that it has missed records.
        if trim_point >= Some(subscription.announced) {
            subscription.send(caller, Block::default(), subscription.next, state, self.io);
        }
        let undecided = state.undecided.first(subscription.color).filter(|(number, ..)| *number < color.stable());
        let upto = undecided.map_or(color.stable(), |(number, ..)| number);
        if subscription.next >= subscription.tag_end {
            subscription.next = subscription.next.max(upto);
        }
        if subscription.next < upto {
            let upto = upto.min(subscription.tag_end);
            let first = match &*color {
                ColorState::Narrow(color) if subscription.tag.is_none() => {
                    color.next_record(subscription.next).filter(|next| *next < upto)
                }
                // The commit of the trim wakes it.
                _ if Some(subscription.next)
                    <= state.uncommitted_trim_of(subscription.color, subscription.tag.as_ref()) =>
                {
                    return;
                }
                _ => Some(subscription.next),
            };
            if let Some(first) = first {
                subscription.is_fetching = true;
                let limit = subscription.fetch_limit();
                let fetch = self.io.scan(subscription.color, subscription.tag.clone(), first..upto, limit);
                let read = ClientFetch::Subscription { caller, serial: subscription.serial, upto };
                return self.readers.start_fetch(fetch, read);
            }
            subscription.send(caller, Block::default(), upto, state, self.io);
        }
        if subscription.is_progress_due() {
            subscription.send(caller, Block::default(), subscription.next, state, self.io);
        }
        if let Some((number, decision, true)) = undecided
            && subscription.undecided.replace(number) != Some(number)
        {
            self.io.answer(conn, Answer::Pending { id, number, decision });
        }
        if subscription.next >= subscription.tag_end {
            self.readers.subscriptions.sleep(caller);
        }
    }

    /// Handles the records that a subscription's fetch found below `upto`.
    pub(super) fn deliver(&mut self, caller: Caller, upto: SeqNum, mut records: Block) {
        let state = self.state;
        let doubts_absence = self.doubts_absence();
        let Some(subscription) = self.readers.subscriptions.get_mut(caller) else { return };
        subscription.is_fetching = false;
        let color = subscription.color;
        let next = subscription.next;
        let is_search = color.is_wide() || subscription.tag.is_some();
        // After a trim, records may be missing between those that were read. Tell the subscriber of the trim, and read
        // again.
        let tag = subscription.tag.as_ref();
        if Some(next) <= if is_search { state.trim_horizon_of(color, tag) } else { state.colors.trim_point(color) } {
            return self.feed(caller);
        }
        if records.is_empty() && state.log.will_trim(color, next) {
            // The trim will wake it.
            return;
        }
        if doubts_absence && (is_search || Some(next) <= state.tags.may_lack_upto(color)) {
            self.readers.unsubscribe(caller);
            return self.io.fail(caller, self.unconfirmed());
        }
        let known = state.colors.get(color);
        let mut end = records.last().map_or(upto, SeqNum::above);
        if !is_search
            && let Some(known) = &known
            && let Some(missing) = known.first_missing(
                next..end,
                records.iter().map(|(number, _)| number),
                state.tags.may_lack_upto(color),
            )
        {
            if records.first().is_none_or(|first| missing < first) {
                if state.presence(color, missing) == Presence::Required {
                    self.readers.unsubscribe(caller);
                    self.io.fail(caller, self.not_found(color, missing));
                }
                return;
            }
            records.retain(|number, _| number < missing);
            end = missing;
        }
        let has_read = !records.is_empty();
        let records = state.visible_block(color, subscription.tag.as_ref(), records);
        let narrow = known.as_deref().and_then(ColorState::narrow);
        let has_record_from = |from| narrow.and_then(|it| it.next_record(from)).is_some_and(|it| it < upto);
        if is_search {
            subscription.next = end;
            if subscription.tag.is_none() || !records.is_empty() || subscription.is_progress_due() {
                subscription.send(caller, records, end, state, self.io);
            }
        } else if has_read || has_record_from(next) {
            // If only holes follow, the delivery covers the whole requested range.
            subscription.send(caller, records, if has_record_from(end) { end } else { upto }, state, self.io);
        }
        self.feed(caller);
    }
}
