//! The requests of transactional producers, except `Produce` and `TxnOffsetCommit`, and those that describe them.

use std::collections::HashSet;
use std::rc::Rc;

use flexlog_protocol::transaction::{hold_of, producer_of_hold};
use regex_lite::RegexBuilder;
use tokio::task::spawn_blocking;

use super::{each, each_partition, unique};
use crate::Right;
use crate::error::{Code, Error, Result};
use crate::group::store::unix_millis;
use crate::partition::Partition;
use crate::producer::history::{History, LastBatch};
use crate::producer::random_id;
use crate::record::NO_TIMESTAMP;
use crate::session::Session;
use crate::transaction::state::{Outcome, PHASES, Producer, Transaction};
use crate::transaction::table::Stored;
use crate::wire::{ByTopic, Decoded, Reader, Writer};

/// The size of a compiled pattern, which bounds the time for each byte of an id.
const MAX_PATTERN_BYTES: usize = 32 << 10;

/// Gives an error the code that a client knows, which has `PRODUCER_FENCED` from the version `since` on.
fn for_version<T>(outcome: Result<T>, w: &Writer, since: i16) -> Result<T> {
    outcome.map_err(|error| if w.version < since { error.fenced_as(Code::INVALID_PRODUCER_EPOCH) } else { error })
}

fn topics(r: &mut Reader) -> Decoded<ByTopic<i32>> {
    r.array(|r| Ok((r.string()?, r.values(Reader::i32)?)))
}

/// Ids are random, so no tenant can guess another's. As in Kafka, an idempotent producer that names its previous id
/// gets a new one too.
pub(super) async fn init_producer_id(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let producer = match r.nullable_string()? {
        None => Ok(Producer { id: random_id() as i64, epoch: 0 }),
        Some(id) => {
            let (timeout_ms, given) = (r.i32()?, r.since(3, Producer::decode_optional)?.flatten());
            for_version(session.init_producer(&id, given, timeout_ms).await, w, 4)
        }
    };
    Producer::encode(producer.clone().ok(), w.throttle(0).code(&producer));
    Ok(())
}

async fn check_partition(session: &Session, topic: &str, index: i32) -> Result<()> {
    let partition = session.gateway.topics.partition(topic, index).await;
    let log = partition.map_err(|error| error.retried_as(Code::COORDINATOR_LOAD_IN_PROGRESS))?.log.clone();
    if log.color().is_wide() {
        let why = format_args!("the color '{}' is on several shards: use one of width 1 in transactions", log.name());
        return Err(Code::POLICY_VIOLATION.because(why));
    }
    Ok(())
}

pub(super) async fn add_partitions(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (id, producer, wanted) = (r.string()?, Producer::decode(r)?, topics(r)?);
    let admitted = session.admit_id(&id);
    let authorize =
        |topic: &str| admitted.clone().and_then(|()| session.authorize(Right::Append, "kafka-produce", topic));
    let check = async |topic: &str, allowed: &Result<()>, index| match allowed {
        Ok(()) => (index, check_partition(session, topic, index).await),
        Err(error) => (index, Err(error.clone())),
    };
    let checked = each_partition(wanted, authorize, check).await;
    let add = |transaction: &mut Transaction| {
        for (topic, partitions) in &checked {
            transaction.partitions.entry(topic.clone()).or_default().extend(partitions.iter().map(|(index, _)| *index));
        }
    };
    let added = match checked.iter().flat_map(|(_, partitions)| partitions).all(|(_, outcome)| outcome.is_ok()) {
        true => for_version(session.extend_transaction(&id, producer, add).await, w, 2),
        false => Err(Code::OPERATION_NOT_ATTEMPTED.into()),
    };
    session.refused_producer.set((Code::of(&added) == Code::OPERATION_NOT_ATTEMPTED).then_some(producer));
    w.throttle(0).topics(checked, |w, (index, outcome)| w.i32(index).code(&outcome.and(added.clone())));
    Ok(())
}

pub(super) async fn add_offsets(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (id, producer, group) = (r.string()?, Producer::decode(r)?, r.string()?);
    let added = async {
        session.admit_id(&id)?;
        session.authorize_group(&group)?;
        session.extend_transaction(&id, producer, |transaction| _ = transaction.groups.insert(group.clone())).await
    };
    let added = for_version(added.await, w, 2);
    w.throttle(0).code(&added);
    Ok(())
}

pub(super) async fn end(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (id, producer) = (r.string()?, Producer::decode(r)?);
    let outcome = if r.bool()? { Outcome::Commit } else { Outcome::Abort };
    let ended = for_version(session.end_transaction(&id, producer, outcome).await, w, 2);
    w.throttle(0).code(&ended);
    Ok(())
}

/// An id with its producer and its state's name.
type Listed = (String, i64, &'static str);

/// Keeps the ids that a regular expression matches as a whole. That would delay all other connections.
async fn matching(pattern: String, mut listed: Vec<Listed>) -> Result<Vec<Listed>> {
    let filter = move || {
        let compile = |pattern: &str| RegexBuilder::new(pattern).size_limit(MAX_PATTERN_BYTES).build();
        // Alone it must be valid too, or its parentheses could pair with these.
        let whole = compile(&pattern).and_then(|_| compile(&format!("^(?:{pattern})$"))).map_err(|error| {
            Code::INVALID_REGULAR_EXPRESSION.because(format_args!("correct the pattern of transactional ids: {error}"))
        })?;
        listed.retain(|(id, ..)| whole.is_match(id));
        Ok(listed)
    };
    spawn_blocking(filter).await.map_err(|error| Code::COORDINATOR_LOAD_IN_PROGRESS.because(error))?
}

/// Lists the ids that this gateway coordinates: clients ask every broker.
pub(super) async fn list(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let states = HashSet::<String>::from_iter(r.values(Reader::string)?);
    let producers = HashSet::<i64>::from_iter(r.values(Reader::i64)?);
    let min_age = r.since(1, Reader::i64)?.unwrap_or(-1);
    let pattern = r.since(2, Reader::nullable_string)?.flatten().filter(|pattern| !pattern.is_empty());
    let store = &session.gateway.groups.store;
    // Java's client retries only on this code.
    let outcome = store.catch_up().await.map_err(|error| Code::COORDINATOR_LOAD_IN_PROGRESS.because(error.message));
    let (now, is_coordinated) = (unix_millis(), session.gateway.coordinated());
    let is_wanted = |it: &Transaction| {
        (states.is_empty() || states.contains(it.phase.name()))
            && (producers.is_empty() || producers.contains(&it.producer.id))
            && (min_age < 0 || now.saturating_sub(it.started_at) > min_age)
    };
    let mut listed = Vec::new();
    for (id, Stored { transaction, owner, .. }) in store.state().transactions.all() {
        if is_wanted(transaction) && is_coordinated(id) && session.may_use_id(Right::Describe, id, owner) {
            listed.push((id.clone(), transaction.producer.id, transaction.phase.name()));
        }
    }
    let outcome = match (outcome, pattern) {
        (Ok(()), Some(pattern)) => matching(pattern, listed).await,
        (outcome, _) => outcome.map(|()| listed),
    };
    let unknown = Vec::from_iter(states.iter().filter(|name| PHASES.iter().all(|(_, known)| known != name)));
    w.throttle(0).code(&outcome).values(unknown, |w, name| w.string(name));
    w.array(outcome.unwrap_or_default(), |w, (id, producer, state)| w.string(&id).i64(producer).string(state));
    Ok(())
}

pub(super) async fn describe(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let ids = unique(r.values(Reader::string)?);
    let store = &session.gateway.groups.store;
    let caught_up = store.catch_up().await;
    let (state, is_visible) = (store.state(), session.visible());
    w.throttle(0).array(ids, |w, id| {
        let stored = state.transactions.get(&id);
        let found = session.authorize_id(Right::Describe, &id, stored.map_or("", |it| &it.owner));
        let found = found.and(caught_up.clone()).and_then(|()| stored.ok_or(Code::TRANSACTIONAL_ID_NOT_FOUND.into()));
        w.code(&found).string(&id);
        let Ok(transaction) = found.map(|stored| &stored.transaction) else {
            return Producer::encode(None, w.string("").i32(0).i64(-1)).length(Some(0));
        };
        w.string(transaction.phase.name()).i32(transaction.timeout_ms).i64(transaction.started_at);
        let topics = Vec::from_iter(transaction.partitions.iter().filter(|(topic, _)| is_visible(topic)));
        Producer::encode(Some(transaction.producer), w)
            .array(topics, |w, (topic, indexes)| w.string(topic).values(indexes.iter().copied(), Writer::i32))
    });
    Ok(())
}

/// A producer with open records in a partition.
struct Active {
    id: i64,
    last: LastBatch,
    first_offset: i64,
}

async fn active_producers(session: &Session, topic: &str, index: i32, partition: Rc<Partition>) -> Result<Vec<Active>> {
    let (log, store) = (&partition.log, &session.gateway.groups.store);
    let Some((lowest, _)) = partition.observe(log.stable(None).await)?.hold else { return Ok(Vec::new()) };
    store.catch_up().await.map_err(|error| Error::unavailable(error.message))?;
    let mut ids = Vec::from_iter(producer_of_hold(lowest.as_bytes()));
    for (_, transaction) in store.state().transactions.unfinished().filter(|(_, it)| it.has_partition(topic, index)) {
        ids.push(transaction.producer.id);
    }
    let describe = async |id: i64| {
        let Some((_, hold)) = log.stable(Some(hold_of(id)?)).await?.hold else { return Ok(None) };
        let unknown = LastBatch { epoch: -1, sequence: -1, timestamp: NO_TIMESTAMP };
        let last = History::new(log, id)?.last_batch().await?.unwrap_or(unknown);
        let first_offset = partition.offset_of(hold).await?.unwrap_or(-1);
        Ok(Some(Active { id, last, first_offset }))
    };
    each(unique(ids), describe).await.into_iter().filter_map(Result::transpose).collect()
}

pub(super) async fn describe_producers(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let authorize = |topic: &str| session.authorize(Right::Read, "kafka-describe", topic);
    let describe = async |topic: &str, allowed: &Result<()>, index| {
        let query = |partition| active_producers(session, topic, index, partition);
        match allowed {
            Ok(()) => (index, session.gateway.topics.query(topic, index, query).await),
            Err(error) => (index, Err(error.clone())),
        }
    };
    let described = each_partition(topics(r)?, authorize, describe).await;
    w.throttle(0).topics(described, |w, (index, active)| {
        let active = active.map_err(|error| error.retried_as(Code::NOT_LEADER_OR_FOLLOWER));
        w.i32(index).code(&active).message(&active).array(active.unwrap_or_default(), |w, it| {
            w.i64(it.id).i32(it.last.epoch.into()).i32(it.last.sequence).i64(it.last.timestamp);
            // No coordinator has an epoch.
            w.i32(-1).i64(it.first_offset)
        })
    });
    Ok(())
}
