//! Reads a partition from an offset on, through a subscription with the caller's rights.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use flexlog_client::{Event, Record, SeqNum, Subscription};
use flexlog_service::share::{Reservation, Share};
use futures::Stream as _;

use crate::callers::{Caller, ReaderSlot};
use crate::error::{Code, Error, Result};
use crate::partition::{Bounds, Partition};

/// The read-ahead of a reader, and that of one which is catching up.
const SMALL_WINDOW_BYTES: u64 = 64 << 10;
const LARGE_WINDOW_BYTES: u64 = 2 << 20;

pub(crate) struct Reader {
    pub partition: Rc<Partition>,
    /// The partition's first offset when the reader was opened.
    pub log_start: i64,
    subscription: Subscription,
    _slot: ReaderSlot,
    /// The offset after the last record that was taken, and the number to continue from.
    position: i64,
    next: SeqNum,
    /// The next record or the failure, once it has arrived.
    peeked: Option<Result<(SeqNum, Record)>>,
    windows: Share,
    large_window: Option<Reservation>,
}

impl Reader {
    /// Starts at an offset, which must be within `bounds`.
    pub async fn open(partition: &Rc<Partition>, caller: &Caller, offset: i64, bounds: &Bounds) -> Result<Self> {
        if !(bounds.start..=bounds.end).contains(&offset) {
            return Err(Code::OFFSET_OUT_OF_RANGE.into());
        }
        let (log, slot) = caller.reader(partition).await?;
        let next = partition.number_of(offset, bounds);
        Ok(Self {
            partition: Rc::clone(partition),
            log_start: bounds.start,
            subscription: log.subscribe(next),
            _slot: slot,
            position: offset,
            next,
            peeked: None,
            windows: caller.shares.windows.clone(),
            large_window: None,
        })
    }

    pub fn position(&self) -> i64 {
        self.position
    }

    /// Ready once the next record or a failure has arrived.
    #[inline]
    pub fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while self.peeked.is_none() {
            self.peeked = match ready!(Pin::new(&mut self.subscription).poll_next(context)) {
                Some(Ok(Event::Record { number, record })) => Some(Ok((number, record))),
                Some(Ok(Event::Progress { .. })) => None,
                // Whether a record was lost shows when the reader is opened again.
                Some(Ok(Event::Trimmed { .. })) => Some(Err(Error::unavailable("the partition was trimmed"))),
                Some(Err(error)) => Some(self.partition.observe(Err(error))),
                None => Some(Err(Error::unavailable("the subscription has ended"))),
            };
        }
        Poll::Ready(())
    }

    /// What [`Reader::poll_ready`] has received.
    #[inline]
    pub fn peek(&self) -> Option<Result<&Record, &Error>> {
        self.peeked.as_ref().map(|peeked| peeked.as_ref().map(|(_, record)| record))
    }

    /// Takes the record that has arrived, unless its offset is still to be found.
    #[inline]
    pub fn try_next(&mut self) -> Option<(i64, Record)> {
        let (number, _) = self.peeked.as_ref()?.as_ref().ok()?;
        let offset = self.partition.known_offset_of(*number)?;
        let (number, record) = self.peeked.take()?.ok()?;
        self.position = offset + 1;
        self.next = number.above();
        self.partition.note_record(number, offset);
        Some((offset, record))
    }

    /// Waits for the next record and its offset. Cancel safe.
    pub async fn next(&mut self) -> Result<(i64, Record)> {
        poll_fn(|context| self.poll_ready(context)).await;
        match &self.peeked {
            Some(Ok((number, _))) => _ = self.partition.offset_of(*number).await?,
            Some(Err(error)) => return Err(error.clone()),
            None => {}
        }
        self.try_next().ok_or_else(|| Error::unavailable("the partition was trimmed"))
    }

    /// Reads further ahead, if the caller's share of memory allows it.
    pub fn enlarge_window(&mut self) {
        if self.large_window.is_none()
            && let Ok(reserved) = self.windows.take(LARGE_WINDOW_BYTES as usize)
        {
            self.large_window = Some(reserved);
            self.restart(LARGE_WINDOW_BYTES);
        }
    }

    pub fn shrink_window(&mut self) {
        if self.large_window.take().is_some() {
            self.restart(SMALL_WINDOW_BYTES);
        }
    }

    fn restart(&mut self, window: u64) {
        self.peeked.take_if(|peeked| peeked.is_ok());
        self.subscription.restart(self.next, window);
    }
}
