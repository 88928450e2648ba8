//! Reads a partition in blocks from an offset on, through a subscription with the caller's rights.
//!
//! Without its subscription a reader is only a position, and holds no records.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use flexlog_client::{Block, BlockEvent, RecordRef, SeqNum, Subscription};
use flexlog_protocol::transaction::Note;
use flexlog_service::share::{Reservation, Share};

use crate::batch::Run;
use crate::callers::{Caller, ReaderSlot};
use crate::error::{Code, Error, Result};
use crate::partition::{Bounds, Partition};

/// The read-ahead of a reader, and that of one which is catching up.
const SMALL_WINDOW_BYTES: u64 = 64 << 10;
const LARGE_WINDOW_BYTES: u64 = 2 << 20;
/// A large window, and the block that has left it.
const LARGE_MEMORY_BYTES: usize = LARGE_WINDOW_BYTES as usize + (256 << 10);

struct Source {
    subscription: Subscription,
    _slot: ReaderSlot,
    windows: Share,
    large_window: Option<Reservation>,
}

pub(crate) struct Reader {
    pub partition: Rc<Partition>,
    /// Kafka's `read_committed`.
    pub is_committed: bool,
    source: Option<Box<Source>>,
    /// The offset after the last one that was taken.
    position: i64,
    /// The records that have arrived, and the first number that has not.
    block: Block,
    next: SeqNum,
    failure: Option<Error>,
}

/// Whether a record was lost shows when a reader is opened again.
fn trimmed() -> Error {
    Error::unavailable("the partition was trimmed while it was read: fetch again")
}

#[inline]
fn is_marker(record: RecordRef<'_>) -> bool {
    Note::of_stored(record).is_some_and(Note::is_marker)
}

impl Reader {
    /// Starts at an offset, which must be within `bounds`.
    pub fn new(partition: &Rc<Partition>, offset: i64, bounds: &Bounds, is_committed: bool) -> Result<Self> {
        if !(bounds.start..=bounds.end).contains(&offset) {
            return Err(Code::OFFSET_OUT_OF_RANGE.into());
        }
        Ok(Self {
            partition: Rc::clone(partition),
            is_committed,
            source: None,
            position: offset,
            block: Block::default(),
            next: partition.number_of(offset, bounds),
            failure: None,
        })
    }

    /// `place` is one of the caller's readers or turns.
    pub async fn subscribe(&mut self, caller: &Caller, place: Reservation) -> Result<()> {
        let (log, slot) = caller.reader(&self.partition, place).await?;
        let log = if self.is_committed { log.committed() } else { log };
        let (subscription, windows) = (log.subscribe(self.next), caller.shares.windows.clone());
        self.source = Some(Box::new(Source { subscription, _slot: slot, windows, large_window: None }));
        Ok(())
    }

    pub fn unsubscribe(&mut self) {
        self.drop_block();
        self.source = None;
    }

    fn drop_block(&mut self) {
        self.next = std::mem::take(&mut self.block).first().unwrap_or(self.next);
    }

    pub fn is_subscribed(&self) -> bool {
        self.source.is_some()
    }

    pub fn position(&self) -> i64 {
        self.position
    }

    /// Whether the partition is known to have later offsets.
    pub fn is_behind(&self) -> bool {
        self.position < self.expected_end()
    }

    fn expected_end(&self) -> i64 {
        self.partition.expected_end(self.is_committed)
    }

    /// Whether it can serve a request for this offset.
    pub fn continues_at(&mut self, offset: i64) -> bool {
        // A trim may have arrived since the last request.
        let has_failed = self.is_ready() && self.failure.is_some();
        !has_failed && self.position == offset && offset >= self.partition.known_start()
    }

    /// Whether it is behind, but only by offsets that have no record.
    fn has_only_holes_left(&self) -> bool {
        self.block.is_empty() && self.is_behind() && self.partition.ends_below(self.expected_end(), self.next)
    }

    /// Ready once [`Reader::take`] has records, a failure, or holes to pass.
    pub fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while self.block.is_empty() && self.failure.is_none() {
            let Some(source) = &mut self.source else { return Poll::Pending };
            let Poll::Ready(event) = source.subscription.poll_block(context) else {
                return if self.has_only_holes_left() { Poll::Ready(()) } else { Poll::Pending };
            };
            match event {
                Some(Ok(BlockEvent::Records(mut block))) => {
                    self.next = block.last().map_or(self.next, SeqNum::above);
                    if !self.is_committed && block.iter().any(|(_, record)| is_marker(record)) {
                        block.retain(|_, record| !is_marker(record));
                    }
                    self.block = block;
                }
                Some(Ok(BlockEvent::Progress { upto })) => self.next = self.next.max(upto),
                Some(Ok(BlockEvent::Trimmed { .. })) => self.failure = Some(trimmed()),
                Some(Err(error)) => self.failure = self.partition.observe(Err::<(), _>(error)).err(),
                None => self.failure = Some(Error::unavailable("the partition's subscription has ended: fetch again")),
            }
        }
        Poll::Ready(())
    }

    pub fn is_ready(&mut self) -> bool {
        self.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    /// The records that [`Reader::poll_ready`] has received.
    pub fn peek(&self) -> &Block {
        &self.block
    }

    /// Waits for records, and takes up to `max_bytes` of them, but at least one. Returns `None` if it has passed holes
    /// up to the partition's end instead. Cancel safe.
    pub async fn take(&mut self, max_bytes: usize) -> Result<Option<Run>> {
        poll_fn(|context| self.poll_ready(context)).await;
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let Some(first) = self.block.first() else {
            self.position = self.expected_end();
            return Ok(None);
        };
        let offset = match self.partition.known_offset_of(first) {
            Some(offset) => Some(offset),
            None => Box::pin(self.partition.offset_of(first)).await?,
        };
        let run = offset.and_then(|offset| Run::take(&mut self.block, offset, max_bytes)).ok_or_else(trimmed)?;
        self.position = run.last_offset() + 1;
        self.partition.note_record(run.last, run.last_offset());
        Ok(Some(run))
    }

    /// Reads further ahead, if the caller's share of memory allows it.
    pub fn enlarge_window(&mut self) {
        if let Some(source) = &mut self.source
            && source.large_window.is_none()
            && let Ok(reserved) = source.windows.take(LARGE_MEMORY_BYTES)
        {
            source.large_window = Some(reserved);
            self.restart(LARGE_WINDOW_BYTES);
        }
    }

    pub fn shrink_window(&mut self) {
        if self.source.as_mut().and_then(|source| source.large_window.take()).is_some() {
            self.drop_block();
            self.restart(SMALL_WINDOW_BYTES);
        }
    }

    fn restart(&mut self, window: u64) {
        if let Some(source) = &mut self.source {
            source.subscription.restart(self.next, window);
        }
    }
}
