//! Appends batches without a producer id, so that a replaced leader stores none after its successor's first.
//!
//! No check at the gateway can stop an append that is on its way, so the log does. A leader *claims* a partition with a
//! tag on its first append, and its later appends are conditional on that tag's last number.

use std::cell::Cell;

use flexlog_client::{AppendError, AppendRefusal, Condition, PrevOutcome, SeqNum, Tag};
use flexlog_protocol::quota::KAFKA_LEADER_TAG;
use tokio::sync::RwLock;

use super::parts::Part;
use super::target::Target;
use crate::error::{Error, Result};

/// How often a claim may meet another before its client has to retry.
const MAX_CONFLICTS: usize = 4;

#[derive(Clone, Copy)]
struct Claim {
    leader_epoch: i32,
    /// The tag's last number. `None` if the color takes no such condition.
    number: Option<SeqNum>,
}

/// This gateway's claim to a partition.
#[derive(Default)]
pub(super) struct Fence {
    claim: Cell<Option<Claim>>,
    /// Shared by the appends in flight, which a new claim would void.
    in_use: RwLock<()>,
}

fn tag() -> Result<Tag> {
    Ok(Tag::new(KAFKA_LEADER_TAG)?)
}

/// Whether an append was refused only for its tag or its condition.
fn is_unfenceable(error: &AppendError) -> bool {
    use AppendRefusal::{HolesFull, TagsFull, Unsupported};
    matches!(error, AppendError::Refused { why: HolesFull | TagsFull | Unsupported, .. })
}

/// Returns the batch's first number, if its records got consecutive ones.
pub(crate) async fn append(target: &Target, parts: Vec<Part>) -> Result<Option<SeqNum>> {
    let fence = &target.partition.producers.fence;
    let is_exclusive = target.terms.is_answered;
    let mut parts = parts.into_iter().peekable();
    // The first number and the count of each append.
    let mut stored = Vec::new();
    let turn = target.appender.turn.lock().await;

    let mut in_use = fence.in_use.read().await;
    target.check(is_exclusive).await?;
    let mut claimed = None;
    if is_exclusive && let Some(leader_epoch) = target.source.session.leader_epoch() {
        let current = || fence.claim.get().filter(|claim| claim.leader_epoch == leader_epoch);
        if current().is_none() {
            drop(in_use);
            let exclusive = fence.in_use.write().await;
            target.check(true).await?;
            if let (None, Some(part)) = (current(), parts.peek()) {
                let count = part.records.len() as u32;
                let first = Box::pin(claim(target, part)).await?;
                fence.claim.set(Some(Claim { leader_epoch, number: first.and_then(|first| first.plus(count - 1)) }));
                if let Some(first) = first {
                    stored.push((first, count));
                    parts.next();
                }
            }
            in_use = exclusive.downgrade();
        }
        claimed = current().and_then(|claim| claim.number);
    }

    let condition = Vec::from_iter(claimed.is_some().then_some(Condition::Tag { tag: tag()?, last: claimed }));
    let mut submitted = Vec::with_capacity(parts.len());
    for part in parts {
        let count = part.records.len() as u32;
        submitted.push((target.submit(part, condition.clone()).await?, count));
    }
    drop(turn);
    for (pending, count) in submitted {
        match pending.await {
            Ok(first) => stored.push((first, count)),
            Err(error) => {
                let is_lost = matches!(error, AppendError::ConditionFailed { .. }) || is_unfenceable(&error);
                if claimed.is_none() || !is_lost {
                    return Err(error.into());
                }
                fence.claim.set(None);
                return Err(replaced(target));
            }
        }
    }
    drop(in_use);
    let is_consecutive = stored.is_sorted_by(|(first, count), (next, _)| first.plus(*count) == Some(*next));
    Ok(if is_consecutive { stored.first().map(|(first, _)| *first) } else { None })
}

fn replaced(Target { topic, index, .. }: &Target) -> Error {
    Error::unavailable(format_args!("another broker has led partition {index} of '{topic}': send the batch again"))
}

/// Appends `part` with the tag, and returns its first number. `None` if the color refuses the tag or the condition.
async fn claim(target: &Target, part: &Part) -> Result<Option<SeqNum>> {
    let (log, tag) = (&target.partition.log, tag()?);
    // What is read before this cannot include the claim of a successor.
    let confirm = || target.source.session.confirm_lead(&target.topic, target.index);
    let mut expected = None;
    if log.has_tag_slot(tag.clone()).await == Some(false) {
        confirm().await?;
    } else {
        let upto = log.tail().await?.below().unwrap_or_default();
        confirm().await?;
        // The previous claim's record may be gone, and a wrong guess of its number would leave a gap in the offsets.
        if log.release_tags([tag.clone()], upto).await.is_err()
            && let PrevOutcome::Record { number, .. } = log.tag(tag.clone()).read_prev(upto).await?
        {
            expected = Some(number);
        }
    }
    let mut part = part.clone();
    if let Some(last) = part.records.pop() {
        part.records.push(last.with_tag(tag.clone())?);
    }
    for _ in 0..MAX_CONFLICTS {
        target.check(true).await?;
        match target.submit(part.clone(), vec![Condition::Tag { tag: tag.clone(), last: expected }]).await?.await {
            Ok(first) => return Ok(Some(first)),
            Err(AppendError::ConditionFailed { last, .. }) => expected = last,
            Err(error) if is_unfenceable(&error) => {
                tracing::warn!(%error, "a Kafka partition is not fenced: use idempotent producers to keep their order");
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        }
        confirm().await?;
    }
    Err(replaced(target))
}
