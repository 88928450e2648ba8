//! `Fetch`, with long polling.
//!
//! A connection keeps a reader for each partition, which continues if the next request asks for the offset at which it
//! has stopped. Kafka's own fetch sessions are declined, so every request is complete.

mod collect;

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use flexlog_service::share::Reservation;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use self::collect::{Demand, Part, collect};
use super::each;
use super::metadata::NO_LEADER_EPOCH;
use crate::Right;
use crate::batch::encode_all;
use crate::error::{Code, Error, Result};
use crate::reader::Reader as PartitionReader;
use crate::session::Session;
use crate::topics::Topic;
use crate::wire::{Decoded, Reader, Writer};

/// The largest response before compression, apart from one record.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// A response of up to this size is not counted against its principal's memory.
pub(super) const UNCOUNTED_BYTES: usize = 64 << 10;
const MAX_WAIT: Duration = Duration::from_secs(60);
/// How long one partition may delay the others. Its client then asks again.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the end of a quiet partition is read while others have records, or while it has no subscription.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// When a reader that no request names is closed, and when one that has caught up gives up its large window.
const CLOSE_AFTER: Duration = Duration::from_secs(30);
const SHRINK_AFTER: Duration = Duration::from_secs(5);
/// A reader that is behind gets a large window once a response has this much of its partition.
const BUSY_BYTES: usize = 16 << 10;
/// The first versions that allow zstd, that name topics by their ids, and that lack a replica's id.
const WITH_ZSTD: i16 = 10;
const WITH_IDS: i16 = 13;
const WITHOUT_REPLICA: i16 = 15;

/// A reader, with the last times at which it was named, was busy, read its partition's end, and got all that it could.
struct Kept {
    reader: PartitionReader,
    used: Instant,
    busy: Instant,
    polled: Instant,
    served: Option<Instant>,
}

/// The readers of one connection, by their partitions' serial numbers.
#[derive(Default)]
pub(crate) struct Readers(HashMap<u64, Kept>);

impl Readers {
    pub fn close_idle(&mut self) {
        let now = Instant::now();
        self.0.retain(|_, kept| now - kept.used < CLOSE_AFTER);
    }
}

enum TopicKey {
    Name(String),
    Id(Uuid),
}

struct WantedTopic {
    key: TopicKey,
    partitions: Vec<Wanted>,
}

struct Wanted {
    index: i32,
    leader_epoch: i32,
    offset: i64,
    max_bytes: usize,
    is_committed: bool,
}

/// What a response says about a partition.
struct Fetched {
    start: i64,
    stable: i64,
    end: i64,
    batches: Vec<Bytes>,
}

fn decode(r: &mut Reader) -> Decoded<(Demand, Vec<WantedTopic>)> {
    let size = |bytes: i32| (bytes.max(0) as usize).min(MAX_RESPONSE_BYTES);
    if r.version < WITHOUT_REPLICA {
        r.i32()?;
    }
    let (max_wait, min_bytes, max_bytes) = (r.i32()?, size(r.i32()?), size(r.i32()?));
    let (is_committed, _session) = (r.bool()?, r.since(7, Reader::i64)?);
    let deadline = Instant::now() + Duration::from_millis(max_wait.max(0) as u64).min(MAX_WAIT);
    let topics = r.array(|r| {
        let key = if r.version >= WITH_IDS { TopicKey::Id(r.uuid()?) } else { TopicKey::Name(r.string()?) };
        let partitions = r.array(|r| {
            let (index, leader_epoch) = (r.i32()?, r.since(9, Reader::i32)?.unwrap_or(NO_LEADER_EPOCH));
            let (offset, _last_epoch, _log_start) = (r.i64()?, r.since(12, Reader::i32)?, r.since(5, Reader::i64)?);
            Ok(Wanted { index, leader_epoch, offset, max_bytes: size(r.i32()?), is_committed })
        })?;
        Ok(WantedTopic { key, partitions })
    })?;
    Ok((Demand { min_bytes, max_bytes, deadline }, topics))
}

async fn within_step<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = |_| Error::unavailable("a partition's shard does not answer: see `flexlog status`");
    timeout(STEP_TIMEOUT, step).await.map_err(timed_out)?
}

/// The topic, if the caller may read it.
async fn resolve(session: &Session, key: &TopicKey) -> Result<Rc<Topic>> {
    let topics = &session.gateway.topics;
    let name = match key {
        TopicKey::Name(name) => name.clone(),
        TopicKey::Id(id) => topics.by_id(*id).await?.name.clone(),
    };
    session.authorize(Right::Read, "kafka-fetch", &name)?;
    topics.with_partition(&name, 0).await
}

async fn open(session: &Session, key: &TopicKey, name: &str, wanted: &Wanted, version: i16) -> Result<Part> {
    let topic = session.gateway.topics.with_partition(name, wanted.index).await?;
    if matches!(key, TopicKey::Id(id) if *id != topic.id()) {
        return Err(Code::UNKNOWN_TOPIC_ID.because(format_args!("the topic '{name}' has a new id: refresh metadata")));
    }
    session.check_epoch(name, wanted.index, wanted.leader_epoch)?;
    let partition = session.gateway.topics.open(&topic, wanted.index as u32).await?;
    let mut earlier = session.readers.borrow_mut().0.remove(&partition.serial);
    let continues =
        |it: &mut Kept| it.reader.is_committed == wanted.is_committed && it.reader.continues_at(wanted.offset);
    let kept = match earlier.take_if(continues) {
        Some(kept) => kept,
        None => {
            let served = earlier.and_then(|kept| kept.served);
            let bounds = Box::pin(partition.bounds_for(wanted.offset)).await?;
            let reader = PartitionReader::new(&partition, wanted.offset, &bounds, wanted.is_committed)?;
            let now = Instant::now();
            Kept { reader, used: now, busy: now, polled: now, served }
        }
    };
    let codec = if version >= WITH_ZSTD { topic.codec() } else { topic.codec().without_zstd() };
    Ok(Part::new(kept, wanted.max_bytes, codec, topic.mapped_policy()))
}

/// Finds the partition's end, by which consumers know whether they have read everything, and keeps its reader.
async fn finish(session: &Session, part: Part, is_response_empty: bool, now: Instant) -> Result<Fetched> {
    let Part { mut kept, bytes, failure, .. } = part;
    // After records, the next request meets the failure again.
    if let Some(failure) = failure
        && bytes == 0
    {
        return Err(failure);
    }
    let mut least_end = kept.reader.position();
    if bytes > 0 || is_response_empty || kept.reader.is_behind() || now - kept.polled >= POLL_EVERY {
        let outcome = Box::pin(within_step(kept.reader.partition.end())).await;
        match outcome {
            Ok(_) => kept.polled = now,
            Err(_) if bytes > 0 => least_end += 1,
            Err(error) => return Err(error),
        }
    }
    kept.used = now;
    if kept.reader.is_behind() && bytes >= BUSY_BYTES {
        kept.busy = now;
        kept.reader.enlarge_window();
    } else if now - kept.busy > SHRINK_AFTER {
        kept.reader.shrink_window();
    }
    let partition = Rc::clone(&kept.reader.partition);
    let stable = partition.known_stable().max(if kept.reader.is_committed { least_end } else { 0 });
    session.readers.borrow_mut().0.insert(partition.serial, kept);
    let end = partition.known_end().max(least_end);
    Ok(Fetched { start: partition.known_start().min(end), stable, end, batches: Vec::new() })
}

/// Encodes the parts' batches while their ends are read.
async fn complete(session: &Session, mut parts: Vec<Result<Part>>) -> Vec<Result<Fetched>> {
    let counts: Vec<usize> = parts.iter().map(|part| part.as_ref().map_or(0, |part| part.drafts.len())).collect();
    let drafts: Vec<_> = parts.iter_mut().flatten().flat_map(|part| std::mem::take(&mut part.drafts)).collect();
    let (is_empty, now) = (drafts.is_empty(), Instant::now());
    let finishing = each(parts, async |part| finish(session, part?, is_empty, now).await);
    let (fetched, batches) = futures::future::join(finishing, encode_all(drafts)).await;
    let mut batches = batches.map(Vec::into_iter);
    let with_batches = |(fetched, count): (Result<Fetched>, usize)| -> Result<Fetched> {
        let own = batches.as_mut().map_err(|error| error.clone())?.take(count).collect();
        Ok(Fetched { batches: own, ..fetched? })
    };
    fetched.into_iter().zip(counts).map(with_batches).collect()
}

pub(super) async fn fetch(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<Option<Reservation>> {
    let (mut demand, topics) = decode(r)?;
    let version = r.version;
    let resolved = each(&topics, async |topic| resolve(session, &topic.key).await).await;
    let mut all = Vec::new();
    for (topic, resolved) in topics.iter().zip(&resolved) {
        all.extend(topic.partitions.iter().map(|wanted| (&topic.key, resolved, wanted)));
    }
    let mut parts = each(all, async |(key, resolved, wanted)| match resolved {
        Ok(topic) => within_step(open(session, key, &topic.name, wanted, version)).await,
        Err(error) => Err(error.clone()),
    })
    .await;
    session.readers.borrow_mut().close_idle();

    if parts.iter().any(Result::is_err) {
        demand.min_bytes = 0;
    }
    let reserved = match session.caller() {
        Ok(caller) => collect(parts.iter_mut().flatten().collect(), caller, demand).await,
        // Such a connection is closed before its first fetch.
        Err(_) => None,
    };
    let mut fetched = complete(session, parts).await.into_iter();

    w.throttle(1).since(7, |w| w.i16(0).i32(0));
    w.array(&topics, |w, topic| {
        match &topic.key {
            TopicKey::Name(name) => w.string(name),
            TopicKey::Id(id) => w.uuid(*id),
        };
        w.array(topic.partitions.iter().zip(&mut fetched), |w, (wanted, fetched)| {
            w.i32(wanted.index).code(&fetched);
            let Fetched { start, stable, end, batches } =
                fetched.unwrap_or(Fetched { start: -1, stable: -1, end: -1, batches: Vec::new() });
            w.i64(end).i64(stable).since(5, |w| w.i64(start));
            // Aborted records are not sent, so no aborted transactions are listed. No replica is preferred.
            w.length(Some(0)).since(11, |w| w.i32(-1)).shared_bytes(batches)
        })
    });
    Ok(reserved)
}
