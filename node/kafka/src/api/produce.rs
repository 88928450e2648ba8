//! `Produce` and `InitProducerId`.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use flexlog_client::Record;
use flexlog_service::share::Reservation;
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::{Instant, timeout_at};

use super::{Request, Response};
use crate::Right;
use crate::batch::{Batch, no_transactions};
use crate::callers::Appender;
use crate::error::{Code, Error, Malformed, Result};
use crate::partition::Partition;
use crate::producer::{self, IdempotentAppend};
use crate::session::Session;
use crate::wire::{Decoded, Reader, Writer};

/// The offset of a batch that has none, or whose records' offsets are not consecutive.
const NO_OFFSET: i64 = -1;
/// The memory that a batch in flight takes besides its records.
const TASK_BYTES: usize = 2048;
/// Clients that ask for no wait mean that of replication, which is not optional here.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A decoded batch, and where it goes.
struct Prepared {
    partition: Rc<Partition>,
    appender: Rc<Appender>,
    records: Vec<Record>,
    _memory: Option<Reservation>,
}

/// Starts the appends of a request, in order. The returned future waits for them; they continue if it is dropped.
pub(crate) async fn start(
    session: &Rc<Session>,
    request: Request,
) -> Decoded<impl Future<Output = Decoded<Option<Response>>> + use<>> {
    let Request { input: mut r, output: mut w, .. } = request;
    let is_transactional = r.since(3, Reader::nullable_string)?.flatten().is_some();
    let (acks, timeout) = (r.i16()?, r.i32()?);
    let deadline = Instant::now() + Duration::from_millis(timeout.max(0) as u64).max(MIN_TIMEOUT);
    let mut topics = Vec::new();
    for (name, partitions) in r.topics(|r| Ok((r.i32()?, r.bytes()?)))? {
        let allowed = match acks {
            _ if is_transactional => Err(no_transactions()),
            -1..=1 => session.authorize(Right::Append, "kafka-produce", &name),
            _ => Err(Code::INVALID_REQUIRED_ACKS.because("set acks to all, 1 or 0")),
        };
        let mut started = Vec::with_capacity(partitions.len());
        for (index, bytes) in partitions {
            started.push((index, start_batch(session, &name, index, bytes, &allowed).await));
        }
        topics.push((name, started));
    }
    Ok(async move {
        let mut outcomes = Vec::with_capacity(topics.len());
        for (name, started) in topics {
            let mut ended = Vec::with_capacity(started.len());
            for (index, task) in started {
                ended.push((index, outcome(task, deadline).await));
            }
            outcomes.push((name, ended));
        }
        let has_failed = outcomes.iter().flat_map(|(_, partitions)| partitions).any(|(_, offset)| offset.is_err());
        w.topics(outcomes, |w, (index, offset)| {
            w.i32(index).code(&offset).i64(*offset.as_ref().unwrap_or(&NO_OFFSET)).since(2, |w| w.i64(-1));
            w.since(5, |w| w.i64(NO_OFFSET)).since(8, |w| w.length(Some(0)).message(&offset))
        });
        w.throttle(1);
        match acks {
            0 if has_failed => Err(Malformed("a batch with acks=0 has failed, which only this tells its producer")),
            0 => Ok(None),
            _ => Response::of(w, None).map(Some),
        }
    })
}

async fn outcome(task: Result<JoinHandle<Result<i64>>>, deadline: Instant) -> Result<i64> {
    match timeout_at(deadline, task?).await {
        Ok(Ok(outcome)) => outcome,
        _ => Err(Code::REQUEST_TIMED_OUT.because("the log has not confirmed a batch in time: see `flexlog status`")),
    }
}

/// Spawns the task that appends one batch. Tasks take their locks in the order in which they are spawned.
async fn start_batch(
    session: &Rc<Session>,
    topic: &str,
    index: i32,
    bytes: Bytes,
    allowed: &Result<()>,
) -> Result<JoinHandle<Result<i64>>> {
    let size = bytes.len();
    let batch = allowed.clone().and_then(|()| Batch::parse(bytes))?;
    let producer = batch.sequence.map(|sequence| ((topic.to_owned(), index, sequence.producer), sequence));
    let prepared = prepare(session, topic, index, batch, size).await;
    if let (Err(_), Some((key, sequence))) = (&prepared, &producer) {
        session.note_outcome(key.clone(), *sequence, true);
    }
    let Prepared { partition, appender, records, _memory } = prepared?;
    let session = Rc::clone(session);
    Ok(spawn_local(async move {
        let (_memory, count) = (_memory, records.len() as u32);
        let first = match producer {
            None => producer::append(&appender, records).await,
            Some((key, batch)) => {
                let append = IdempotentAppend { partition: &partition, appender: &appender, batch, records: &records };
                let first = append.run(|| session.follows_failure(&key, batch)).await;
                session.note_outcome(key, batch, first.is_err());
                first
            }
        };
        let Some(first) = partition.observe(first)? else { return Ok(NO_OFFSET) };
        // The records are stored, so an error would only make the producer send them again.
        let Ok(Some(offset)) = partition.offset_of(first).await else { return Ok(NO_OFFSET) };
        first.plus(count - 1).into_iter().for_each(|last| partition.note_record(last, offset + i64::from(count - 1)));
        Ok(offset)
    }))
}

async fn prepare(session: &Session, name: &str, index: i32, batch: Batch, size: usize) -> Result<Prepared> {
    let (topics, caller) = (&session.gateway.topics, session.caller()?);
    let topic = topics.with_partition(name, index).await?;
    if size as u64 > topic.max_batch_bytes() {
        let why = format_args!("a batch of {size} bytes exceeds max.message.bytes of the topic '{name}': send less");
        return Err(Code::MESSAGE_TOO_LARGE.because(why));
    }
    let partition = topics.open(&topic, index as u32).await?;
    let appender = caller.appender(&partition).await?;
    let mut memory = caller.shares.batches.wait_for(batch.memory_bound() + TASK_BYTES).await;
    let (records, bytes) = match batch.is_compressed() {
        // Decompression would delay all other connections.
        true => spawn_blocking(|| batch.decode()).await.map_err(Error::unavailable)??,
        false => batch.decode()?,
    };
    memory.iter_mut().for_each(|memory| memory.shrink_to(bytes + TASK_BYTES));
    Ok(Prepared { partition, appender, records, _memory: memory })
}

/// Ids are random, so they need no registry, and no tenant can guess another's.
pub(super) fn init_producer_id(r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let id = match r.nullable_string()? {
        Some(_) => Err(no_transactions()),
        None => Ok((uuid::Uuid::new_v4().as_u64_pair().1 & u64::MAX >> 2) as i64),
    };
    w.throttle(0).code(&id).i64(*id.as_ref().unwrap_or(&-1)).i16(if id.is_ok() { 0 } else { -1 });
    Ok(())
}
