//! `Produce`.

use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use flexlog_client::{Compaction, Record};
use flexlog_service::share::Reservation;
use futures::future::LocalBoxFuture;
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Request, Response};
use crate::Right;
use crate::batch::{Batch, Codec};
use crate::callers::{Appender, Caller};
use crate::error::{Code, Error, Malformed, Result};
use crate::producer::parts::Part;
use crate::producer::target::{Source, Target, Terms};
use crate::producer::transactional::Membership;
use crate::producer::{IdempotentAppend, plain, random_id, throttle};
use crate::record::{KEY, KafkaRecord, NO_TIMESTAMP};
use crate::session::Session;
use crate::transaction::state::Producer;
use crate::wire::{ByTopic, Decoded, Reader};

/// The offset of a batch that has none, or whose records' offsets are not consecutive.
const NO_OFFSET: i64 = -1;
/// The memory that a batch in flight takes besides its records.
const TASK_BYTES: usize = 8192;
/// Clients that ask for no wait mean that of replication, which is not optional here.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// With `acks=0` nobody waits, and a batch that times out is lost.
const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(300);
/// The time for a closed connection to answer a probe with a reset.
const PROBE_TIME: Duration = Duration::from_millis(20);
/// The most invalid records of a batch that a response names.
const MAX_RECORD_ERRORS: usize = 16_384;

/// A decoded batch, and where it goes.
struct Prepared {
    target: Target,
    parts: Vec<Part>,
    memory: Option<Reservation>,
}

/// One partition of a request.
struct Entry<'a> {
    source: &'a Rc<Source>,
    terms: Terms,
    /// The transactional id, and since when this gateway has all changes of it.
    transaction: Option<&'a (String, Result<std::time::Instant>)>,
    /// Whether its producer has set `acks=all`.
    needs_all_replicas: bool,
    topic: &'a str,
    index: i32,
    /// The indexes of the records for which the batch is refused.
    invalid: Vec<i32>,
}

/// Starts the appends of a request, in order. The returned future waits for them. `probe` sends the client a byte,
/// which reveals a closed connection even if its end is queued behind unread requests.
pub(crate) async fn start(
    source: &Rc<Source>,
    request: Request,
    probe: LocalBoxFuture<'_, ()>,
) -> Decoded<impl Future<Output = Decoded<Option<Response>>> + use<>> {
    let session = &source.session;
    let Request { input: mut r, output: mut w, .. } = request;
    let transactional_id = r.since(3, Reader::nullable_string)?.flatten();
    let (acks, timeout) = (r.i16()?, Duration::from_millis(r.i32()?.max(0) as u64));
    let batches = r.topics(|r| Ok((r.i32()?, r.bytes()?)))?;
    let is_answered = acks != 0;

    // The wait for rate limits does not count against the timeout.
    let mut admission = None;
    if let Ok(caller) = session.caller() {
        let is_abandoned = || is_answered && session.socket.is_closed();
        let limited = limited_partitions(session, caller, &batches, is_abandoned).await;
        if !limited.is_empty() {
            let admitted = throttle::admit(&caller.admitting, &limited, is_abandoned).await;
            let why = "its producer has disconnected while it waited for a rate limit: see `flexlog limit list`";
            admission = Some(admitted.ok_or(Malformed(why))?);
        }
    }
    if is_answered && admission.as_ref().is_some_and(|admission| admission.has_waited) {
        probe.await;
        source.probed_by.set(Some(Instant::now() + PROBE_TIME));
    }

    let timeout = timeout.max(if is_answered { MIN_TIMEOUT } else { UNANSWERED_TIMEOUT });
    let deadline = Instant::now() + timeout;
    let arrival = session.fence.arrival();
    let terms = Terms { arrival, timeout, deadline, is_answered, admission: admission.is_some().then(random_id) };
    let transaction = match transactional_id {
        Some(id) => Some((id.clone(), Box::pin(catch_up(session, &id)).await)),
        None => None,
    };
    let mut topics = Vec::new();
    for (name, partitions) in batches {
        let allowed = match acks {
            -1..=1 => session.authorize(Right::Append, "kafka-produce", &name),
            _ => Err(Code::INVALID_REQUIRED_ACKS.because("set acks to all, 1 or 0")),
        };
        let mut started = Vec::with_capacity(partitions.len());
        for (index, bytes) in partitions {
            let mut entry = Entry {
                source,
                terms,
                transaction: transaction.as_ref(),
                needs_all_replicas: acks == -1,
                topic: &name,
                index,
                invalid: Vec::new(),
            };
            let task = entry.start(bytes, &allowed).await;
            started.push((index, task, entry.invalid));
        }
        topics.push((name, started));
    }
    drop(admission);
    Ok(async move {
        let mut outcomes = Vec::with_capacity(topics.len());
        let mut has_failed = false;
        for (name, started) in topics {
            let mut ended = Vec::with_capacity(started.len());
            for (index, task, invalid) in started {
                let offset = outcome(task, deadline).await;
                has_failed |= offset.is_err();
                ended.push((index, offset, invalid));
            }
            outcomes.push((name, ended));
        }
        w.topics(outcomes, |w, (index, offset, invalid)| {
            w.i32(index).code(&offset).i64(*offset.as_ref().unwrap_or(&NO_OFFSET)).since(2, |w| w.i64(-1));
            w.since(5, |w| w.i64(NO_OFFSET));
            w.since(8, |w| w.array(invalid, |w, record| w.i32(record).nullable_string(None)).message(&offset))
        });
        w.throttle(1);
        match acks {
            0 if has_failed => Err(Malformed("a batch with acks=0 has failed, which only this tells its producer")),
            0 => Ok(None),
            _ => Response::of(w, None).map(Some),
        }
    })
}

/// Returns a time before which this gateway has all changes of transactions.
async fn catch_up(session: &Session, id: &str) -> Result<std::time::Instant> {
    let now = std::time::Instant::now();
    let caught_up = async {
        session.admit_id(id)?;
        session.gateway.groups.store.catch_up().await
    };
    caught_up.await.map(|()| now).map_err(|error| match error.code {
        Code::COORDINATOR_NOT_AVAILABLE => Error::unavailable(error.message),
        _ => error,
    })
}

/// The partitions of a request that have a rate limit. Their batches report any failure to open them.
async fn limited_partitions(
    session: &Session,
    caller: &Caller,
    batches: &ByTopic<(i32, Bytes)>,
    is_abandoned: impl Fn() -> bool,
) -> Vec<Rc<Appender>> {
    let mut limited = Vec::new();
    let Some(principal) = session.principal() else { return limited };
    for (name, partitions) in batches.iter().filter(|(name, _)| principal.may(Right::Append, Some(name.as_str()))) {
        for (index, _) in partitions {
            if let Ok(partition) = session.gateway.topics.partition(name, *index).await
                && caller.is_rate_limited(partition.log.name())
            {
                // The limit also refuses the lookup of a partition.
                let mut appender = caller.appender(&partition).await;
                while appender.as_ref().is_err_and(Error::is_unavailable) && !is_abandoned() {
                    sleep(throttle::HORIZON).await;
                    appender = caller.appender(&partition).await;
                }
                limited.extend(appender);
            }
        }
    }
    limited
}

async fn outcome(task: Result<JoinHandle<Result<i64>>>, deadline: Instant) -> Result<i64> {
    match timeout_at(deadline, task?).await {
        Ok(Ok(outcome)) => outcome,
        _ => Err(Code::REQUEST_TIMED_OUT.because("the log has not confirmed a batch in time: see `flexlog status`")),
    }
}

impl Entry<'_> {
    /// Spawns the task that appends the batch. Tasks take their locks in the order in which they are spawned.
    async fn start(&mut self, bytes: Bytes, allowed: &Result<()>) -> Result<JoinHandle<Result<i64>>> {
        let size = bytes.len();
        let batch = allowed.clone().and_then(|()| Batch::parse(bytes))?;
        let producer = batch.sequence.map(|it| ((self.topic.to_owned(), self.index, it.producer), it));
        let prepared = self.prepare(batch, size).await;
        if let (Err(_), Some((key, sequence))) = (&prepared, &producer) {
            self.source.session.note_outcome(key.clone(), *sequence, true);
        }
        let Prepared { target, parts, memory } = prepared?;
        Ok(spawn_local(async move {
            let _memory = memory;
            let (session, partition) = (&target.source.session, &target.partition);
            let count = parts.iter().map(|part| part.records.len() as u32).sum::<u32>();
            let first = match producer {
                None => plain::append(&target, parts).await,
                Some((key, batch)) => {
                    let append = IdempotentAppend { target: &target, batch, parts: &parts };
                    let first = append.run(|| session.follows_failure(&key, batch)).await;
                    let is_stored = [Code::NONE, Code::DUPLICATE_SEQUENCE_NUMBER].contains(&Code::of(&first));
                    session.note_outcome(key, batch, !is_stored);
                    first
                }
            };
            let Some(first) = partition.observe(first)? else { return Ok(NO_OFFSET) };
            // The records are stored, so an error would only make the producer send them again.
            let Ok(Some(offset)) = partition.offset_of(first).await else { return Ok(NO_OFFSET) };
            if let Some(last) = first.plus(count - 1) {
                partition.note_record(last, offset + i64::from(count - 1));
            }
            Ok(offset)
        }))
    }

    fn membership(&self, batch: &Batch) -> Result<Option<Membership>> {
        let Some(sequence) = batch.sequence.filter(|_| batch.is_transactional) else { return Ok(None) };
        let (id, caught_up) =
            self.transaction.ok_or(Malformed("it is transactional, but its request has no such id"))?;
        let (checked_at, producer) = (caught_up.clone()?, Producer { id: sequence.producer, epoch: sequence.epoch });
        let count = self.source.session.check_open(id, producer, |it| it.has_partition(self.topic, self.index))?;
        Ok(Some(Membership { id: id.clone(), count, checked_at }))
    }

    async fn prepare(&mut self, batch: Batch, size: usize) -> Result<Prepared> {
        let Self { source, terms, topic: name, index, .. } = *self;
        let (gateway, caller) = (&source.session.gateway, source.session.caller()?);
        let transaction = self.membership(&batch)?;
        let topic = gateway.topics.with_partition(name, index).await?;
        if size as u64 > topic.max_batch_bytes() {
            let why = format!("a batch of {size} bytes exceeds max.message.bytes of the topic '{name}': send less");
            return Err(Code::MESSAGE_TOO_LARGE.because(why));
        }
        if self.needs_all_replicas {
            gateway.topics.copies.check_batch(name, topic.min_in_sync()).await?;
        }
        let partition = gateway.topics.open(&topic, index as u32).await?;
        let appender = caller.appender(&partition).await?;
        let mut memory = caller.shares.batches.wait_for(batch.memory_bound() + TASK_BYTES).await;
        // A transaction changes the first record later.
        let (codec, compresses) = (topic.codec(), !gateway.config.is_alone && transaction.is_none());
        let policy = topic.mapped_policy();
        let (parts, bytes) = if batch.is_compressed() {
            // Codecs would delay all other connections.
            spawn_blocking(move || decode(batch, codec, policy.as_deref(), compresses.then_some(size)))
                .await
                .map_err(Error::unavailable)??
        } else {
            decode(batch, codec, policy.as_deref(), None)?
        };
        if let Some(memory) = &mut memory {
            memory.shrink_to(bytes + TASK_BYTES);
        }
        let is_compacted = topic.key_header().is_some();
        if let Some(header) = topic.key_header() {
            self.require_keys(&parts, header)?;
        }
        if let Some(skew) = topic.timestamp_skew() {
            self.check_timestamps(&parts, skew)?;
        }
        if terms.admission.is_some() {
            throttle::announce(&appender.log, &parts).await;
        }
        let (source, topic) = (Rc::clone(source), name.to_owned());
        let target = Target { source, terms, topic, index, is_compacted, transaction, partition, appender };
        Ok(Prepared { target, parts, memory })
    }

    /// Notes the invalid records, and returns whether there are any.
    fn find_invalid(&mut self, parts: &[Part], is_invalid: impl Fn(&Record) -> bool) -> bool {
        let records = (0..).zip(parts.iter().flat_map(|part| &part.records));
        let invalid = records.filter(|(_, record)| is_invalid(record));
        self.invalid = invalid.map(|(index, _)| index).take(MAX_RECORD_ERRORS).collect();
        !self.invalid.is_empty()
    }

    fn check_timestamps(&mut self, parts: &[Part], skew: &RangeInclusive<i64>) -> Result<()> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
        let is_invalid = |record: &Record| {
            let timestamp = KafkaRecord::of_owned(record).timestamp;
            timestamp != NO_TIMESTAMP && !skew.contains(&timestamp.saturating_sub(now))
        };
        if !self.find_invalid(parts, is_invalid) {
            return Ok(());
        }
        Err(Code::INVALID_TIMESTAMP.because(format_args!(
            "a timestamp is too far from the node's time {now}: correct it, or raise message.timestamp.after.max.ms \
             or message.timestamp.before.max.ms of the topic '{}'",
            self.topic
        )))
    }

    /// Compaction by another header than Kafka's key allows records without any key, but none with two.
    fn require_keys(&mut self, parts: &[Part], header: &str) -> Result<()> {
        let is_invalid = |record: &Record| match record.header(KEY) {
            Some(key) => record.header(header) != Some(key),
            None => header == KEY,
        };
        if !self.find_invalid(parts, is_invalid) {
            return Ok(());
        }
        let topic = self.topic;
        Err(Code::INVALID_RECORD.because(if header == KEY {
            format!("the topic '{topic}' is compacted: give each record a key")
        } else {
            format!(
                "the topic '{topic}' keeps keys in the header '{header}', and a record's key differs from that header: \
                 send only one of them"
            )
        }))
    }
}

/// Returns a batch's appends, and the memory that they take. They are compressed for the replicas if the batch's
/// `compressed_size` shows that this saves an eighth.
fn decode(
    batch: Batch,
    codec: Codec,
    policy: Option<&Compaction>,
    compressed_size: Option<usize>,
) -> Result<(Vec<Part>, usize)> {
    let noted = if let Codec::AsSent { .. } = codec { batch.compression } else { None };
    let max_record_bytes = batch.max_marked_bytes();
    let (records, mut memory) = match policy {
        Some(policy) => batch.decode_for(policy)?,
        None => batch.decode()?,
    };
    let plain_size = || records.iter().map(Record::read_len).sum::<usize>();
    let is_compressible = compressed_size.is_some_and(|size| size < plain_size() / 8 * 7);
    let mut parts = Part::split(records, noted, max_record_bytes);
    if is_compressible {
        for part in &mut parts {
            memory += part.compress();
        }
    }
    Ok((parts, memory))
}
