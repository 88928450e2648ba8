//! `OffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::time::Instant;

use super::each_partition;
use super::membership::identity;
use super::metadata::NO_LEADER_EPOCH;
use crate::Right;
use crate::error::{Code, Result};
use crate::group::coordinator::{Access, Live};
use crate::group::membership::Identity;
use crate::group::state::{Change, Committed, OffsetChange};
use crate::session::Session;
use crate::wire::{ByTopic, Decoded, Reader, Writer};

/// Kafka's default of `offset.metadata.max.bytes`.
const MAX_METADATA_BYTES: usize = 4096;
const NO_GENERATION: i32 = -1;

/// For each partition: the offset to store, `None` to delete it, or why neither is done.
type Checked = ByTopic<(i32, Result<Option<Committed>>)>;

/// Stores the valid changes, if `is_allowed` holds when they are appended.
async fn store(session: &Session, live: &Live, checked: &Checked, is_allowed: impl Fn() -> Result<()>) -> Result<()> {
    let mut changes: Vec<OffsetChange> = Vec::new();
    for (topic, partitions) in checked {
        let valid = partitions.iter().filter_map(|(index, change)| Some((*index, change.clone().ok()?)));
        changes.extend(valid.map(|(index, change)| ((topic.clone(), index), change)));
    }
    if changes.is_empty() {
        return is_allowed();
    }
    live.write(&session.gateway, || is_allowed().map(|()| Change::Offsets(changes.clone()))).await
}

/// Writes each partition's own failure, or else that of the whole request.
fn write_outcomes(w: &mut Writer, checked: Checked, stored: &Result<()>) {
    w.topics(checked, |w, (index, change)| w.i32(index).code(&change.and(stored.clone())));
}

pub(super) async fn commit(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (name, generation) = (r.string()?, r.since(1, Reader::i32)?.unwrap_or(NO_GENERATION));
    let identity: Identity = r.since(1, |r| identity(r, 7))?.unwrap_or_default();
    if (2..=4).contains(&r.version) {
        let _retention = r.i64()?;
    }
    let wanted = r.topics(|r| {
        let (index, offset, _leader_epoch) = (r.i32()?, r.i64()?, r.since(6, Reader::i32)?);
        if r.version == 1 {
            let _timestamp = r.i64()?;
        }
        Ok((index, Committed { offset, metadata: r.nullable_string()?.unwrap_or_default() }))
    })?;
    let live = session.group(&name, Access::Use).await;
    let authorize = |topic: &str| live.clone().and_then(|_| session.authorize(Right::Read, "kafka-commit", topic));
    let checked = each_partition(wanted, authorize, async |topic, allowed, (index, committed)| {
        let check = async {
            allowed.clone()?;
            let topic = session.gateway.topics.with_partition(topic, index).await;
            topic.map_err(|error| error.retried_as(Code::COORDINATOR_LOAD_IN_PROGRESS))?;
            if committed.metadata.len() > MAX_METADATA_BYTES {
                let why = format_args!("keep an offset's metadata within {MAX_METADATA_BYTES} bytes");
                return Err(Code::OFFSET_METADATA_TOO_LARGE.because(why));
            }
            Ok(Some(committed))
        };
        (index, check.await)
    })
    .await;
    let stored = match &live {
        Ok(live) => {
            let is_member = || live.change(|group| group.check_commit(&identity, generation, Instant::now()));
            store(session, live, &checked, is_member).await
        }
        Err(_) => Ok(()),
    };
    write_outcomes(w.throttle(3), checked, &stored);
    Ok(())
}

pub(super) async fn fetch(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (name, wanted) = (r.string()?, r.nullable_array(|r| Ok((r.string()?, r.values(Reader::i32)?)))?);
    let store = &session.gateway.groups.store;
    let found = async {
        session.group(&name, Access::Describe).await?;
        store.catch_up().await
    };
    let found = found.await;
    let state = store.state();
    let offsets = state.get(&name).filter(|_| found.is_ok()).map(|group| &group.offsets);
    let wanted = wanted.unwrap_or_else(|| {
        let (mut all, is_visible) = (ByTopic::new(), session.visible());
        for (topic, index) in offsets.into_iter().flat_map(|offsets| offsets.keys()) {
            match all.last_mut() {
                Some((last, indexes)) if last == topic => indexes.push(*index),
                _ => all.push((topic.clone(), vec![*index])),
            }
        }
        all.retain(|(topic, _)| is_visible(topic));
        all
    });
    w.throttle(3).array(wanted, |w, (topic, indexes)| {
        let allowed = found.clone().and_then(|()| session.authorize(Right::Describe, "kafka-describe", &topic));
        let mut key = (topic, 0);
        w.string(&key.0).array(indexes, |w, index| {
            key.1 = index;
            let committed = offsets.and_then(|offsets| offsets.get(&key)).filter(|_| allowed.is_ok());
            w.i32(index).i64(committed.map_or(-1, |committed| committed.offset)).since(5, |w| w.i32(NO_LEADER_EPOCH));
            w.string(committed.map_or("", |committed| &committed.metadata)).code(&allowed)
        })
    });
    w.since(2, |w| w.code(&found));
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
        store(session, &live, &checked, || Ok(())).await.map(|()| checked)
    };
    let deleted = deleted.await;
    write_outcomes(w.code(&deleted).throttle(0), deleted.unwrap_or_default(), &Ok(()));
    Ok(())
}
