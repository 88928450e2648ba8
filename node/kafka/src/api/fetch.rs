//! `Fetch`, with long polling.
//!
//! A connection keeps a reader for each partition, which continues if the next request asks for the offset at which it
//! has stopped. Kafka's own fetch sessions are declined, so every request is complete.

use std::collections::HashMap;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use flexlog_service::share::{Reservation, Share};
use tokio::time::{Instant, timeout, timeout_at};

use super::each_partition;
use crate::Right;
use crate::batch::BatchWriter;
use crate::error::{Error, Result};
use crate::reader::Reader as PartitionReader;
use crate::session::Session;
use crate::wire::{ByTopic, Decoded, Reader, Writer};

/// The largest response, apart from one record.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// A response of up to this size is not counted against its principal's memory.
pub(super) const UNCOUNTED_BYTES: usize = 64 << 10;
const MAX_WAIT: Duration = Duration::from_secs(60);
/// How long a request waits for records that are known to exist, however little it asks to wait.
const MIN_WAIT: Duration = Duration::from_millis(200);
/// How long one partition may delay the others. Its client then asks again.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// When a reader that no request names is closed, and when one that has caught up gives up its large window.
const CLOSE_AFTER: Duration = Duration::from_secs(30);
const SHRINK_AFTER: Duration = Duration::from_secs(5);
/// A reader that is behind gets a large window once a response has this much of its partition.
const BUSY_BYTES: usize = 16 << 10;

struct Kept {
    reader: PartitionReader,
    used: Instant,
    /// When it was last busy, and whether it was behind then.
    busy: Instant,
    is_behind: bool,
}

/// The readers of one connection.
#[derive(Default)]
pub(crate) struct Readers(HashMap<(String, i32), Kept>);

impl Readers {
    pub fn close_idle(&mut self) {
        let now = Instant::now();
        self.0.retain(|_, kept| now - kept.used < CLOSE_AFTER);
    }
}

/// One partition of a request.
struct Part {
    index: i32,
    max_bytes: usize,
    kept: Result<Kept>,
    batches: BatchWriter,
    /// It takes no more records in this response.
    is_done: bool,
}

/// The space that is left in a response.
struct Budget {
    used: usize,
    max_bytes: usize,
    memory: Option<Share>,
    reserved: Option<Reservation>,
}

impl Budget {
    /// Takes `bytes` if they fit. The first record always does, so that consumers make progress.
    #[inline]
    fn take(&mut self, bytes: usize) -> bool {
        let total = self.used + bytes;
        let fits = total <= self.max_bytes && (total <= UNCOUNTED_BYTES || self.reserve(total)) || self.used == 0;
        self.used = if fits { total } else { self.used };
        fits
    }

    #[inline]
    fn reserve(&mut self, total: usize) -> bool {
        // The records are in memory twice while the response is assembled.
        let needed = 2 * total;
        self.reserved.as_ref().is_some_and(|reserved| reserved.amount() >= needed)
            || self.memory.as_ref().is_some_and(|it| it.grow(&mut self.reserved, needed + UNCOUNTED_BYTES).is_ok())
    }
}

impl Part {
    /// Moves the records that have arrived into the response.
    async fn drain(&mut self, budget: &mut Budget) {
        let Ok(Kept { reader, .. }) = &mut self.kept else { return };
        while !self.is_done && reader.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready() {
            if let Some(Ok(record)) = reader.peek() {
                let size = BatchWriter::size_of(record);
                let fits = self.batches.len() == 0 || self.batches.len() + size <= self.max_bytes;
                self.is_done = !(fits && budget.take(size));
                if self.is_done {
                    return;
                }
            }
            let next = match reader.try_next() {
                Some(next) => Ok(next),
                None => within_step(reader.next()).await,
            };
            match next {
                Ok((offset, record)) => self.batches.push(offset, &record),
                // The next request meets the failure again.
                Err(_) if self.batches.len() > 0 => self.is_done = true,
                Err(error) => return self.kept = Err(error),
            }
        }
    }
}

async fn within_step<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = |_| Error::unavailable("a partition's shard does not answer: see `flexlog status`");
    timeout(STEP_TIMEOUT, step).await.map_err(timed_out)?
}

async fn open(session: &Session, topic: &str, index: i32, offset: i64) -> Result<Kept> {
    let kept = session.readers.borrow_mut().0.remove(&(topic.to_owned(), index));
    let continues = |kept: &Kept| kept.reader.position() == offset && !matches!(kept.reader.peek(), Some(Err(_)));
    if let Some(mut kept) = kept {
        // A trim may have arrived since the last request.
        let _ = kept.reader.poll_ready(&mut Context::from_waker(Waker::noop()));
        if continues(&kept) {
            return Ok(kept);
        }
    }
    let open = async {
        let partition = session.gateway.topics.partition(topic, index).await?;
        let bounds = partition.bounds().await?;
        let reader = PartitionReader::open(&partition, session.caller()?, offset, &bounds).await?;
        Ok(Kept { reader, used: Instant::now(), busy: Instant::now(), is_behind: offset < bounds.end })
    };
    Box::pin(within_step(open)).await
}

/// Fills the parts until they have `min_bytes`, one has failed or is full, or the time is over.
async fn collect(topics: &mut ByTopic<Part>, budget: &mut Budget, min_bytes: usize, deadline: Instant) {
    let mut parts: Vec<&mut Part> = topics.iter_mut().flat_map(|(_, parts)| parts).collect();
    let is_behind = parts.iter().any(|part| part.kept.as_ref().is_ok_and(|kept| kept.is_behind));
    let patience = if is_behind { deadline.max(Instant::now() + MIN_WAIT) } else { deadline };
    loop {
        for part in &mut parts {
            part.drain(budget).await;
        }
        let is_enough = budget.used >= min_bytes && (budget.used > 0 || !is_behind);
        if is_enough || parts.iter().any(|part| part.is_done || part.kept.is_err()) {
            return;
        }
        let any_ready = poll_fn(|context| {
            let mut readers = parts.iter_mut().filter_map(|part| part.kept.as_mut().ok());
            if readers.any(|kept| kept.reader.poll_ready(context).is_ready()) { Poll::Ready(()) } else { Poll::Pending }
        });
        let until = if budget.used == 0 { patience } else { deadline };
        if timeout_at(until, any_ready).await.is_err() || budget.used > 0 && Instant::now() >= deadline {
            return;
        }
    }
}

/// What a response says about a partition.
struct Fetched {
    index: i32,
    /// The start and end offsets.
    offsets: Result<(i64, i64)>,
    batches: Vec<u8>,
}

/// Finds the partition's end, by which consumers know whether they have read everything, and keeps its reader.
async fn finish(session: &Session, topic: &str, Part { index, kept, batches, .. }: Part) -> Fetched {
    let offsets = async {
        let mut kept = kept?;
        let position = kept.reader.position();
        let end = match within_step(kept.reader.partition.end()).await {
            Ok(end) => end.max(position),
            Err(_) if batches.len() > 0 => position + 1,
            Err(error) => return Err(error),
        };
        kept.used = Instant::now();
        kept.is_behind = position < end;
        if kept.is_behind && batches.len() >= BUSY_BYTES {
            kept.busy = kept.used;
            kept.reader.enlarge_window();
        } else if kept.used - kept.busy > SHRINK_AFTER {
            kept.reader.shrink_window();
        }
        let start = kept.reader.log_start;
        session.readers.borrow_mut().0.insert((topic.to_owned(), index), kept);
        Ok((start, end))
    };
    Fetched { index, offsets: offsets.await, batches: batches.finish() }
}

pub(super) async fn fetch(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<Option<Reservation>> {
    let size = |bytes: i32| (bytes.max(0) as usize).min(MAX_RESPONSE_BYTES);
    let (_replica, max_wait, min_bytes, max_bytes) = (r.i32()?, r.i32()?, size(r.i32()?), size(r.i32()?));
    let (_isolation, _session) = (r.i8()?, r.since(7, Reader::i64)?);
    let deadline = Instant::now() + Duration::from_millis(max_wait.max(0) as u64).min(MAX_WAIT);
    let wanted = r.topics(|r| {
        let (index, _leader_epoch, offset) = (r.i32()?, r.since(9, Reader::i32)?, r.i64()?);
        let (_last_epoch, _log_start) = (r.since(12, Reader::i32)?, r.since(5, Reader::i64)?);
        Ok((index, offset, size(r.i32()?)))
    })?;
    let authorize = |topic: &str| session.authorize(Right::Read, "kafka-fetch", topic);
    let mut topics = each_partition(wanted, authorize, async |topic, allowed, (index, offset, max_bytes)| {
        let kept = async {
            allowed.clone()?;
            open(session, topic, index, offset).await
        };
        Part { index, max_bytes, kept: kept.await, batches: BatchWriter::default(), is_done: false }
    })
    .await;
    session.readers.borrow_mut().close_idle();

    let memory = session.caller().ok().map(|caller| caller.shares.responses.clone());
    let mut budget = Budget { used: 0, max_bytes, memory, reserved: None };
    collect(&mut topics, &mut budget, min_bytes, deadline).await;
    let fetched = each_partition(topics, |_| (), async |topic, (), part| finish(session, topic, part).await).await;

    w.reserve(budget.used);
    w.throttle(1).since(7, |w| w.i16(0).i32(0));
    w.topics(fetched, |w, Fetched { index, offsets, batches }| {
        let (start, end) = *offsets.as_ref().unwrap_or(&(-1, -1));
        w.i32(index).code(&offsets).i64(end).i64(end).since(5, |w| w.i64(start));
        // No aborted transactions, and no preferred replica.
        w.length(Some(0)).since(11, |w| w.i32(-1)).bytes(&batches)
    });
    Ok(budget.reserved)
}
