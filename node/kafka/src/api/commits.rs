//! `OffsetCommit`, `TxnOffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::rc::Rc;
use std::time::Instant;

use uuid::Uuid;

use super::membership::identity;
use super::{each, each_partition};
use crate::Right;
use crate::error::{Code, Result};
use crate::group::coordinator::{Access, Live};
use crate::group::membership::Identity;
use crate::group::state::{Change, Committed, OffsetChange};
use crate::session::Session;
use crate::transaction::state::Producer;
use crate::wire::{ByTopic, Decoded, Reader, Writer};

/// Kafka's default of `offset.metadata.max.bytes`.
const MAX_METADATA_BYTES: usize = 4096;
const NO_GENERATION: i32 = -1;
const NO_LEADER_EPOCH: i32 = -1;
const NO_OFFSET: i64 = -1;

/// For each partition: the offset to store, `None` to delete it, or why neither is done.
type Checked = ByTopic<(i32, Result<Option<Committed>>)>;

/// By topic and partition.
type Offsets = BTreeMap<String, BTreeMap<i32, Committed>>;
/// The partitions for which an open transaction has an offset.
type Unstable = BTreeMap<String, BTreeSet<i32>>;

/// Who changes a group's offsets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Committer {
    /// A member or a transaction. Its late request must not overwrite newer offsets.
    Participant,
    /// It may be a tool, which means to overwrite them, and does not repeat a refused request.
    Outsider,
}

/// Stores the change that `change` makes of the valid ones, at the time when it is appended.
async fn store(
    session: &Session,
    live: &Live,
    committer: Committer,
    checked: &Checked,
    change: impl Fn(Vec<OffsetChange>) -> Result<Change>,
) -> Result<()> {
    let mut changes: Vec<OffsetChange> = Vec::new();
    for (topic, partitions) in checked {
        let valid = partitions.iter().filter_map(|(index, change)| Some((*index, change.clone().ok()?)));
        changes.extend(valid.map(|(index, change)| ((topic.clone(), index), change)));
    }
    if changes.is_empty() {
        return change(changes).map(drop);
    }
    let sent_at = || {
        let state = session.gateway.groups.store.state();
        BTreeSet::from_iter(changes.iter().filter_map(|(key, _)| state.sent_at(live.name(), key)))
    };
    let decide = || {
        let change = change(changes.clone())?;
        if committer == Committer::Participant {
            for time in sent_at() {
                session.fence.check_follows(time)?;
            }
        }
        Ok(change)
    };
    live.write(&session.gateway, decide).await?;
    for time in sent_at() {
        session.fence.note_own_change(time);
    }
    Ok(())
}

/// Writes each partition's own failure, or else that of the whole request.
fn write_outcomes(w: &mut Writer, checked: Checked, stored: &Result<()>) {
    w.topics(checked, |w, (index, change)| w.i32(index).code(&change.and(stored.clone())));
}

async fn check_commits(session: &Session, live: &Result<Rc<Live>>, wanted: ByTopic<(i32, Committed)>) -> Checked {
    each(wanted, async |(name, partitions): (String, Vec<(i32, Committed)>)| {
        // Not from the cache: a commit under the id of a deleted topic would be lost.
        let topic = match live.clone().and_then(|_| session.authorize(Right::Read, "kafka-commit", &name)) {
            Ok(()) => session.gateway.topics.current(&name).await,
            Err(error) => Err(error),
        };
        let check = |index: i32, committed: Committed| -> Result<Option<Committed>> {
            let topic = topic.clone().map_err(|error| error.retried_as(Code::COORDINATOR_LOAD_IN_PROGRESS))?;
            topic.check_index(index)?;
            if committed.metadata.len() > MAX_METADATA_BYTES {
                let why = format_args!("keep an offset's metadata within {MAX_METADATA_BYTES} bytes");
                return Err(Code::OFFSET_METADATA_TOO_LARGE.because(why));
            }
            Ok(Some(Committed { topic: topic.stored_id().unwrap_or_default(), ..committed }))
        };
        let checked: Vec<_> = partitions.into_iter().map(|(index, it)| (index, check(index, it))).collect();
        (name, checked)
    })
    .await
}

pub(super) async fn commit(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (name, generation) = (r.string()?, r.since(1, Reader::i32)?.unwrap_or(NO_GENERATION));
    let identity: Identity = r.since(1, |r| identity(r, 7))?.unwrap_or_default();
    if (2..=4).contains(&r.version) {
        let _retention = r.i64()?;
    }
    let wanted = r.topics(|r| {
        let (index, offset, leader_epoch) = (r.i32()?, r.i64()?, r.since(6, Reader::i32)?);
        if r.version == 1 {
            let _timestamp = r.i64()?;
        }
        let committed = Committed::new(offset, r.nullable_string()?.unwrap_or_default());
        Ok((index, Committed { leader_epoch: leader_epoch.unwrap_or(NO_LEADER_EPOCH), ..committed }))
    })?;
    let live = session.group(&name, Access::Use).await;
    let checked = check_commits(session, &live, wanted).await;
    let stored = match &live {
        Ok(live) => {
            let is_member = || live.change(|group| group.check_commit(&identity, generation, Instant::now()));
            let committer = if generation < 0 { Committer::Outsider } else { Committer::Participant };
            store(session, live, committer, &checked, |changes| is_member().map(|()| Change::Offsets(changes))).await
        }
        Err(_) => Ok(()),
    };
    write_outcomes(w.throttle(3), checked, &stored);
    Ok(())
}

pub(super) async fn commit_in_transaction(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (id, name, producer) = (r.string()?, r.string()?, Producer::decode(r)?);
    let generation = r.since(3, Reader::i32)?.unwrap_or(NO_GENERATION);
    let identity: Identity = r.since(3, |r| identity(r, 3))?.unwrap_or_default();
    let wanted = r.topics(|r| {
        let (index, offset, leader_epoch) = (r.i32()?, r.i64()?, r.since(2, Reader::i32)?);
        let committed = Committed::new(offset, r.nullable_string()?.unwrap_or_default());
        Ok((index, Committed { leader_epoch: leader_epoch.unwrap_or(NO_LEADER_EPOCH), ..committed }))
    })?;
    let check_open = || session.check_open(&id, producer, |transaction| transaction.groups.contains(&name));
    let opened = async {
        session.admit_id(&id)?;
        let live = session.group(&name, Access::Use).await?;
        session.gateway.groups.store.catch_up().await?;
        Ok((live, check_open()?))
    };
    let opened: Result<(Rc<Live>, u64)> = opened.await;
    let checked = check_commits(session, &opened.clone().map(|(live, _)| live), wanted).await;
    let stored = match &opened {
        Ok((live, count)) => {
            // The transaction's end changes the group's tag, so this is checked again if that comes first.
            let pending = |changes: Vec<OffsetChange>| {
                if check_open()? != *count {
                    return Err(
                        Code::INVALID_TXN_STATE.because("offsets have arrived after the end of their transaction")
                    );
                }
                live.change(|group| group.check_transactional_commit(&identity, generation, Instant::now()))?;
                Ok(Change::Pending(changes.into_iter().map(|(key, it)| ((key, producer.id), it)).collect()))
            };
            store(session, live, Committer::Participant, &checked, pending).await
        }
        Err(_) => Ok(()),
    };
    write_outcomes(w.throttle(0), checked, &stored);
    Ok(())
}

/// The id of the topic that has this name now, or nil. `committed` has the ids in a group's offsets.
async fn current_id(session: &Session, name: &str, committed: &HashSet<Uuid>) -> Result<Uuid> {
    let topics = &session.gateway.topics;
    let topic = match topics.current(name).await {
        // This node's copy may be stale, and must not hide an offset.
        Ok(topic) if !committed.contains(&topic.id()) => topics.read(name).await,
        topic => topic,
    };
    match topic {
        Ok(topic) => Ok(topic.id()),
        Err(error) if error.is_unknown_topic() || error.code == Code::INVALID_TOPIC => Ok(Uuid::nil()),
        Err(error) => Err(error.retried_as(Code::COORDINATOR_LOAD_IN_PROGRESS)),
    }
}

/// A group's offsets in the `wanted` topics or in all, except those in earlier topics of the same names.
async fn offsets_of(session: &Session, group: &str, wanted: Option<&ByTopic<i32>>) -> Result<(Offsets, Unstable)> {
    let store = &session.gateway.groups.store;
    session.group(group, Access::Describe).await?;
    store.catch_up().await?;
    let wanted: Option<HashSet<&String>> = wanted.map(|topics| topics.iter().map(|(name, _)| name).collect());
    let (mut offsets, mut unstable) = (Offsets::new(), Unstable::new());
    if let Some(stored) = store.state().get(group) {
        for (topic, index) in stored.pending.keys() {
            unstable.entry(topic.clone()).or_default().insert(*index);
        }
        for ((topic, index), committed) in &stored.offsets {
            if wanted.as_ref().is_none_or(|wanted| wanted.contains(topic)) {
                offsets.entry(topic.clone()).or_default().insert(*index, committed.clone());
            }
        }
    }
    let is_visible = session.visible();
    offsets.retain(|topic, _| is_visible(topic));
    unstable.retain(|topic, _| is_visible(topic));
    let current = each(offsets, async |(topic, mut partitions): (String, BTreeMap<i32, Committed>)| -> Result<_> {
        let ids: HashSet<Uuid> = partitions.values().map(|it| it.topic).filter(|id| !id.is_nil()).collect();
        if !ids.is_empty() {
            let id = current_id(session, &topic, &ids).await?;
            partitions.retain(|_, committed| committed.belongs_to(id));
        }
        Ok((topic, partitions))
    });
    Ok((current.await.into_iter().collect::<Result<_>>()?, unstable))
}

/// Writes one group's offsets and its outcome.
async fn fetch_group(session: &Session, w: &mut Writer, group: &str, wanted: Option<ByTopic<i32>>, needs_stable: bool) {
    let ((offsets, mut unstable), found) = match offsets_of(session, group, wanted.as_ref()).await {
        Ok(offsets) => (offsets, Ok(())),
        Err(error) => (Default::default(), Err(error)),
    };
    if !needs_stable {
        unstable.clear();
    }
    let wanted = wanted.unwrap_or_else(|| {
        let mut all = unstable.clone();
        for (topic, partitions) in offsets.iter().filter(|(_, partitions)| !partitions.is_empty()) {
            all.entry(topic.clone()).or_default().extend(partitions.keys());
        }
        all.into_iter().map(|(topic, indexes)| (topic, Vec::from_iter(indexes))).collect()
    });
    // Java's consumer ignores leaders below a commit's epoch, which may come from another cluster or clock.
    let current_epoch = session.brokers().epoch;
    let known = |epoch: i32| if Some(epoch) <= current_epoch { epoch } else { NO_LEADER_EPOCH };
    let none = Committed::new(NO_OFFSET, String::new());
    w.array(wanted, |w, (topic, indexes)| {
        let allowed = found.clone().and_then(|()| session.authorize(Right::Describe, "kafka-describe", &topic));
        w.string(&topic).array(indexes, |w, index| {
            let mut committed = offsets.get(&topic).and_then(|partitions| partitions.get(&index)).unwrap_or(&none);
            let mut outcome = allowed.clone();
            if unstable.get(&topic).is_some_and(|indexes| indexes.contains(&index)) {
                (committed, outcome) = (&none, outcome.and(Err(Code::UNSTABLE_OFFSET_COMMIT.into())));
            }
            w.i32(index).i64(committed.offset).since(5, |w| w.i32(known(committed.leader_epoch)));
            w.string(&committed.metadata).code(&outcome)
        })
    });
    w.since(2, |w| w.code(&found));
}

pub(super) async fn fetch(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let group = |r: &mut Reader| -> Decoded<(String, Option<ByTopic<i32>>)> {
        let (name, _member, _epoch) = (r.string()?, r.since(9, Reader::nullable_string)?, r.since(9, Reader::i32)?);
        Ok((name, r.nullable_array(|r| Ok((r.string()?, r.values(Reader::i32)?)))?))
    };
    w.throttle(3);
    if r.version < 8 {
        let (name, wanted) = group(r)?;
        fetch_group(session, w, &name, wanted, r.since(7, Reader::bool)?.unwrap_or(false)).await;
        return Ok(());
    }
    let (groups, needs_stable) = (r.array(group)?, r.bool()?);
    let mut seen = HashSet::new();
    w.length(Some(groups.len()));
    for (name, wanted) in groups {
        w.string(&name);
        if seen.insert(name.clone()) {
            fetch_group(session, w, &name, wanted, needs_stable).await;
        } else {
            // Repeated names would multiply the work.
            let why = format_args!("the request names the group '{name}' twice: name it once");
            w.length(Some(0)).code::<()>(&Err(Code::INVALID_REQUEST.because(why)));
        }
        w.tagged_fields();
    }
    Ok(())
}

pub(super) async fn delete(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (name, wanted) = (r.string()?, r.topics(Reader::i32)?);
    let deleted = async {
        let live = session.existing_group(&name).await?;
        let subscribed = live.change(|group| group.subscribed_topics())?;
        let authorize = |topic: &str| {
            session.authorize(Right::Read, "kafka-commit", topic)?;
            if subscribed.contains(topic) { Err(Code::GROUP_SUBSCRIBED_TO_TOPIC.into()) } else { Ok(None) }
        };
        let checked = each_partition(wanted, authorize, async |_, allowed, index| (index, allowed.clone())).await;
        store(session, &live, Committer::Outsider, &checked, |changes| Ok(Change::Offsets(changes)))
            .await
            .map(|()| checked)
    };
    let deleted = deleted.await;
    write_outcomes(w.code(&deleted).throttle(0), deleted.unwrap_or_default(), &Ok(()));
    Ok(())
}
