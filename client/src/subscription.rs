//! [`Subscription`]: a stream of a color's records.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::SystemTime;

use futures_core::Stream;

use flexlog_protocol::api::{Answer, Failure, Request, RequestId, delivered_cost};
use flexlog_protocol::block::Block;
use flexlog_protocol::{Record, SeqNum, Tag};

use crate::committed::{Gate, Isolation, Passage};
use crate::core::{Delivery, MIN_PART_WINDOW, To, Wanted};
use crate::error::{CallError, ReadError, SubscribeError};
use crate::fork::Mutex;
use crate::log::Log;
use crate::position::Start;
use crate::shell::Answered;

/// An event of a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The next record.
    Record {
        /// Its number.
        number: SeqNum,
        /// The record.
        record: Record,
    },
    /// The records up to and including `point` were trimmed, in the color or under the subscription's tag. Delivery
    /// continues after it.
    Trimmed {
        /// The trim point.
        point: SeqNum,
    },
    /// Every record below `upto` was delivered. Sent when no other event is ready.
    Progress {
        /// Exclusive: the number at which to resume.
        upto: SeqNum,
    },
}

/// An [`Event`] with all records of a delivery.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockEvent {
    /// At least one record.
    Records(Block),
    Trimmed {
        point: SeqNum,
    },
    Progress {
        upto: SeqNum,
    },
}

/// [`Event`] or [`BlockEvent`].
trait AnyEvent: Sized {
    /// Takes the next records, if there are any, and returns their cost too.
    fn take(records: &mut Block) -> Option<(u64, Self)>;
    fn trimmed(point: SeqNum) -> Self;
    fn progress(upto: SeqNum) -> Self;
}

impl AnyEvent for Event {
    #[inline]
    fn take(records: &mut Block) -> Option<(u64, Self)> {
        records.pop_front().map(|(number, record)| (delivered_cost(&record), Self::Record { number, record }))
    }

    fn trimmed(point: SeqNum) -> Self {
        Self::Trimmed { point }
    }

    fn progress(upto: SeqNum) -> Self {
        Self::Progress { upto }
    }
}

impl AnyEvent for BlockEvent {
    fn take(records: &mut Block) -> Option<(u64, Self)> {
        (!records.is_empty()).then(|| (records.cost(), Self::Records(std::mem::take(records))))
    }

    fn trimmed(point: SeqNum) -> Self {
        Self::Trimmed { point }
    }

    fn progress(upto: SeqNum) -> Self {
        Self::Progress { upto }
    }
}

/// Deliveries not yet consumed, bounded by the subscription's window.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    state: Mutex<InboxState>,
}

#[derive(Debug, Default)]
struct InboxState {
    deliveries: VecDeque<Delivery>,
    stopped: bool,
    waker: Option<Waker>,
}

impl Inbox {
    pub(crate) fn put(&self, delivery: Delivery) {
        self.update(|state| match (state.deliveries.back_mut(), delivery) {
            // Merge progress marks, which would otherwise pile up for an idle consumer.
            (Some(Delivery::Records { upto, .. }), Delivery::Records { records, upto: later, .. })
                if records.is_empty() =>
            {
                *upto = later;
            }
            (Some(Delivery::Trimmed(point)), Delivery::Trimmed(later)) => *point = later,
            (_, delivery) => state.deliveries.push_back(delivery),
        });
    }

    pub(crate) fn stop(&self) {
        self.update(|state| state.stopped = true);
    }

    fn update(&self, change: impl FnOnce(&mut InboxState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }
}

/// What a subscription does when it meets a trim point.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OnTrim {
    Report,
    /// It fails, unless it is still at this number: the start of the color, as far as it knows.
    FailUnlessAt(SeqNum),
}

/// The records of a color from a given number on. It implements [`Stream`].
///
/// Flow control is by a window of bytes, so a slow consumer stalls only its own subscription.
///
/// ```no_run
/// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
/// use flexlog_client::Event;
///
/// let mut events = log.subscribe_from_now().await?;
/// while let Some(event) = events.next().await {
///     match event? {
///         Event::Record { number, record } => println!("{number}: {} bytes", record.payload().len()),
///         Event::Trimmed { point } => println!("what was there up to {point} is gone"),
///         Event::Progress { upto } => println!("that is all below {upto}"),
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Subscription {
    log: Log,
    inbox: Arc<Inbox>,
    id: RequestId,
    /// The current request; `from` is the first number not yet received.
    wanted: Wanted,
    omitted: Vec<Tag>,
    /// After the color was refused: the failure, and the pending lookup of its new location.
    locating: Option<(Failure, Answered)>,
    /// The start that is yet to be checked.
    unchecked: Option<Start>,
    /// The request for the tail that checks it.
    tail: Option<Answered>,
    /// `None` for a reader that takes all records as they are stored.
    gate: Option<Box<Gate>>,
    on_trim: OnTrim,
    /// The remaining records of the current delivery.
    records: Block,
    /// Progress not yet reported to the consumer.
    upto: Option<SeqNum>,
    /// Consumed bytes not yet reported to the core.
    taken: u64,
    window: u64,
    over: bool,
}

impl Log {
    /// Delivers all records from `from` on, in order, as they become stable. [`SeqNum::MIN`] starts at the first
    /// record. The subscription fails if `from` is in a future epoch.
    ///
    /// Returns at once. A subscription outlives lost connections and moves of the color, and ends with the color,
    /// when another cluster takes the nodes' addresses, or when it is dropped.
    #[must_use]
    pub fn subscribe(&self, from: SeqNum) -> Subscription {
        self.follow(None, from, &[])
    }

    /// Like [`Log::subscribe`], for a caller that knows that `from` is not above the tail.
    #[doc(hidden)]
    #[must_use]
    pub fn subscribe_unchecked(&self, from: SeqNum) -> Subscription {
        self.follow_unchecked(None, from, &[])
    }

    /// The records that are appended from now on: all whose append was acknowledged after this has returned, and
    /// perhaps some from just before.
    ///
    /// # Errors
    /// [`ReadError`] if the tail cannot be read.
    pub async fn subscribe_from_now(&self) -> Result<Subscription, ReadError> {
        Ok(self.follow_unchecked(None, self.tail().await?, &[]))
    }

    /// The first record whose time is at or after `time`, and all that follow it. See [`Log::since`].
    ///
    /// # Errors
    /// As [`Log::since`].
    pub async fn subscribe_since(&self, time: SystemTime) -> Result<Subscription, ReadError> {
        Ok(self.subscribe(self.since(time).await?))
    }

    /// Records with one of the `omitted` tags are asked for without their payloads.
    pub(crate) fn follow(&self, tag: Option<&Tag>, from: SeqNum, omitted: &[Tag]) -> Subscription {
        self.follow_unchecked(tag, from, omitted).checking(Start::Chosen(from))
    }

    /// Like [`Log::follow`], for a caller that checks `from` itself.
    pub(crate) fn follow_unchecked(&self, tag: Option<&Tag>, from: SeqNum, omitted: &[Tag]) -> Subscription {
        let mut subscription = Subscription {
            log: self.clone(),
            inbox: Arc::default(),
            id: 0,
            wanted: Wanted { color: self.color(), tag: tag.cloned(), from },
            omitted: omitted.to_vec(),
            locating: None,
            unchecked: None,
            tail: None,
            gate: (self.isolation() != Isolation::Verbatim).then(Box::default),
            on_trim: OnTrim::Report,
            records: Block::default(),
            upto: None,
            taken: 0,
            window: self.handle().settings().subscription_window,
            over: false,
        };
        subscription.begin();
        subscription
    }
}

impl Subscription {
    /// Waits for the next event. An error ends the stream. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Event, SubscribeError>> {
        std::future::poll_fn(|context| self.poll_event(context)).await
    }

    /// Makes the subscription end with [`SubscribeError::Trimmed`] if records are trimmed before it has delivered
    /// them. One that starts at [`SeqNum::MIN`] first gets [`Event::Trimmed`] for the records that are gone already.
    #[must_use]
    pub fn fail_on_trim(mut self) -> Self {
        self.on_trim = OnTrim::FailUnlessAt(SeqNum::MIN);
        self
    }

    /// Makes the subscription report each trim with [`Event::Trimmed`], and continue after it. That is the default,
    /// except for a [cursor](crate::Cursor::subscribe).
    #[must_use]
    pub fn skip_trimmed(mut self) -> Self {
        self.on_trim = OnTrim::Report;
        self
    }

    /// Continues after a trim point, if the subscription may.
    fn pass_trim(&mut self, point: SeqNum) -> Result<(), SubscribeError> {
        let next = self.wanted.from;
        if let OnTrim::FailUnlessAt(start) = &mut self.on_trim {
            if *start != next {
                return Err(SubscribeError::Trimmed { color: self.log.name().to_owned(), next, point });
            }
            *start = point.above();
        }
        self.reset_gate();
        // Report progress, because no record may follow.
        self.upto = Some(point.above());
        self.wanted.from = point.above();
        Ok(())
    }

    /// Makes the subscription fail if `start` does not belong to the color. The check delays no record.
    pub(crate) fn checking(mut self, start: Start) -> Self {
        if !start.is_always_valid() {
            self.unchecked = Some(start);
            self.request_tail();
        }
        self
    }

    fn request_tail(&mut self) {
        let handle = self.log.handle();
        let location = self.log.location();
        let request = |id| Request::Tail { id, color: location.color };
        self.tail = Some(handle.start_call(handle.deadline(), To::Shard(location.nth_shard(0)), request));
    }

    /// The failure to report, once the tail shows that the start is invalid.
    fn poll_start(&mut self, context: &mut Context<'_>) -> Option<Failure> {
        loop {
            let answer = self.tail.as_mut()?;
            let Poll::Ready(answer) = Pin::new(answer).poll(context) else { return None };
            self.tail = None;
            match self.log.handle().outcome_of(answer) {
                Ok(Answer::Tail { tail, .. }) => return self.unchecked.take()?.failure(tail),
                Err(CallError::NoAnswer(_)) => self.request_tail(),
                Err(CallError::Failed(why)) if why.access_refusal().is_some() => return Some(why),
                // The subscription meets the same failure. After a move it repeats the check.
                _ => return None,
            }
        }
    }

    /// Subscribes at the color's current location. All earlier deliveries were consumed, so the window is whole.
    fn begin(&mut self) {
        let location = self.log.location();
        self.wanted.color = location.color;
        self.taken = 0;
        self.id = self.log.handle().subscribe(&self.wanted, &self.omitted, &location.shards, self.window, &self.inbox);
    }

    /// Drops the unconsumed events, and subscribes again with another window.
    #[doc(hidden)]
    pub fn restart(&mut self, from: SeqNum, window: u64) {
        self.log.handle().unsubscribe(self.id);
        self.inbox = Arc::default();
        self.records = Block::default();
        self.reset_gate();
        self.upto = None;
        self.locating = None;
        self.wanted.from = from;
        self.window = window;
        self.begin();
    }

    /// The next delivery may begin within an append.
    fn reset_gate(&mut self) {
        if let Some(gate) = &mut self.gate {
            **gate = Gate::default();
        }
    }

    /// Resumes at the color's new location once that is known. Fails if there is none.
    fn poll_move(&mut self, context: &mut Context<'_>) -> Poll<Result<(), SubscribeError>> {
        let Some((why, answer)) = &mut self.locating else { return Poll::Ready(Ok(())) };
        let located = self.log.handle().located(self.wanted.color, ready!(Pin::new(answer).poll(context)));
        let why = why.clone();
        self.locating = None;
        Poll::Ready(match located {
            // After a timeout, the subscription fails again and repeats the lookup.
            Ok(Some(_)) | Err(CallError::NoAnswer(_)) => {
                self.begin();
                if self.unchecked.is_some() {
                    self.request_tail();
                }
                self.poll_start(context).map_or(Ok(()), |why| Err(self.failed(why)))
            }
            Ok(None) | Err(CallError::Unexpected) => Err(self.failed(why)),
            Err(CallError::Failed(why)) => Err(self.failed(why)),
            Err(CallError::Stopped) => Err(SubscribeError::Stopped { address: self.log.handle().address() }),
        })
    }

    fn failed(&self, why: Failure) -> SubscribeError {
        SubscribeError::Failed { color: self.log.name().to_owned(), address: self.log.handle().address(), why }
    }

    /// Whether a record is ready without a look at the inbox.
    pub(crate) fn has_record(&self) -> bool {
        !self.records.is_empty()
    }

    /// Polls for the next event. A block counts as consumed once it is returned.
    #[doc(hidden)]
    pub fn poll_block(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<BlockEvent, SubscribeError>>> {
        self.poll_with(context)
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Event, SubscribeError>>> {
        self.poll_with(context)
    }

    fn poll_with<E: AnyEvent>(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<E, SubscribeError>>> {
        if self.over {
            return Poll::Ready(None);
        }
        if self.log.handle().is_inherited() {
            self.over = true;
            return Poll::Ready(Some(Err(SubscribeError::Stopped { address: self.log.handle().address() })));
        }
        if let Some(why) = self.poll_start(context) {
            self.over = true;
            return Poll::Ready(Some(Err(self.failed(why))));
        }
        loop {
            if let Some((cost, event)) = E::take(&mut self.records) {
                self.take(cost);
                return Poll::Ready(Some(Ok(event)));
            }
            if let Some(gate) = self.gate.as_mut().filter(|gate| !gate.is_empty()) {
                match ready!(gate.poll(&self.log, context)) {
                    Passage::Records { records, dropped } => {
                        self.records = records;
                        self.take(dropped);
                    }
                    Passage::Waits(number) => return Poll::Ready(Some(Ok(E::progress(number)))),
                    Passage::Outdated(from) => self.restart(from, self.window),
                    Passage::Failed(error) => {
                        self.over = true;
                        return Poll::Ready(Some(Err(match error {
                            CallError::Failed(why) => self.failed(why),
                            _ => SubscribeError::Stopped { address: self.log.handle().address() },
                        })));
                    }
                }
                continue;
            }
            if let Err(error) = ready!(self.poll_move(context)) {
                self.over = true;
                return Poll::Ready(Some(Err(error)));
            }
            let mut state = self.inbox.state.lock();
            let event = match state.deliveries.pop_front() {
                Some(Delivery::Records { records, upto, is_committed }) => {
                    match &mut self.gate {
                        Some(gate) => gate.put(records, is_committed),
                        None => self.records = records,
                    }
                    self.upto = Some(upto);
                    self.wanted.from = upto;
                    continue;
                }
                Some(Delivery::Trimmed(point)) => {
                    drop(state);
                    self.pass_trim(point).map(|()| E::trimmed(point))
                }
                Some(Delivery::Failed(why @ Failure::NoSuchColor(_))) => {
                    // The core fills the inbox under its own lock.
                    drop(state);
                    self.locating = Some((why, self.log.handle().locate(self.wanted.color)));
                    continue;
                }
                Some(Delivery::Failed(why)) => Err(self.failed(why)),
                None => match self.upto.take() {
                    Some(upto) => Ok(E::progress(upto)),
                    None if state.stopped => Err(SubscribeError::Stopped { address: self.log.handle().address() }),
                    None => {
                        state.waker = Some(context.waker().clone());
                        return Poll::Pending;
                    }
                },
            };
            self.over = event.is_err();
            return Poll::Ready(Some(event));
        }
    }

    fn take(&mut self, bytes: u64) {
        self.taken += bytes;
        // Return credit in steps of an eighth of the smallest window.
        if self.taken >= self.window.min(MIN_PART_WINDOW) / 8 {
            self.log.handle().consumed(self.id, std::mem::take(&mut self.taken));
        }
    }
}

impl Stream for Subscription {
    type Item = Result<Event, SubscribeError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_event(context)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.log.handle().unsubscribe(self.id);
    }
}
