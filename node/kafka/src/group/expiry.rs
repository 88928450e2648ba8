//! When a group without members is deleted. Its consumers may return at any time, and would skip or repeat records
//! without their offsets. So these are kept while their records exist, unless the groups are at their size limit.

use std::collections::{BTreeMap, HashMap};

use super::state::{Committed, State, StoredGroup};
use super::store::MAX_BYTES;
use crate::error::Result;
use crate::gateway::Gateway;

/// How long a group without members is kept at least, in seconds: Kafka's defaults with offsets and without.
const KEEP_OFFSETS_SECS: i64 = 7 * 24 * 3600;
const KEEP_EMPTY_SECS: i64 = 600;
/// The size from which idle groups make space for others.
const FULL_BYTES: usize = MAX_BYTES / 32 * 31;

/// Whether it has had no members and commits for long.
pub(super) fn is_idle(group: &StoredGroup, now: i64) -> bool {
    let kept = if group.offsets.is_empty() { KEEP_EMPTY_SECS } else { KEEP_OFFSETS_SECS };
    group.membership.members.is_empty() && group.pending.is_empty() && now.saturating_sub(group.used_at) > kept
}

/// The longest idle groups that must go, so that all groups and each principal's stay below their limits.
pub(super) fn evicted(state: &State, now: i64) -> Vec<String> {
    let mut idle = BTreeMap::new();
    for (name, group) in state.groups().filter(|(_, group)| is_idle(group, now)) {
        if state.bytes() > FULL_BYTES || exceeds_share(&group.owner, state.bytes_of(&group.owner)) {
            idle.insert((group.used_at, name), group);
        }
    }
    let (mut total, mut by_owner, mut evicted) = (state.bytes(), HashMap::new(), Vec::new());
    for ((_, name), group) in idle {
        let own = by_owner.entry(&group.owner).or_insert_with(|| state.bytes_of(&group.owner));
        if total > FULL_BYTES || exceeds_share(&group.owner, *own) {
            total -= group.bytes();
            *own -= group.bytes();
            evicted.push(name.clone());
        }
    }
    evicted
}

fn exceeds_share(owner: &str, bytes: usize) -> bool {
    !owner.is_empty() && bytes > FULL_BYTES / 2
}

/// Whether no consumer could continue at any of a group's offsets. A missing topic may yet be restored.
pub(super) async fn has_only_spent_offsets(gateway: &Gateway, name: &str) -> bool {
    let offsets = gateway.groups.store.state().get(name).map(|group| group.offsets.clone()).unwrap_or_default();
    for ((topic, index), committed) in offsets {
        if is_spent(gateway, &topic, index, &committed).await != Ok(true) {
            return false;
        }
    }
    true
}

async fn is_spent(gateway: &Gateway, name: &str, index: i32, committed: &Committed) -> Result<bool> {
    let topics = &gateway.topics;
    let topic = topics.with_partition(name, index).await?;
    if !committed.belongs_to(topic.id()) {
        // The cached topic may be the older one.
        return Ok(!committed.belongs_to(topics.read(name).await?.id()));
    }
    Ok(committed.offset < topics.open(&topic, index as u32).await?.bounds_for(committed.offset).await?.start)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use flexlog_client::SeqNum;

    use super::super::state::{Change, Entry};
    use super::*;

    #[test]
    fn a_group_without_members_becomes_idle() {
        let mut group = StoredGroup::default();
        assert_eq!([600, 601].map(|now| is_idle(&group, now)), [false, true]);
        group.offsets.insert(("t".to_owned(), 0), Committed::new(7, String::new()));
        assert_eq!([604_800, 604_801].map(|now| is_idle(&group, now)), [false, true]);
    }

    #[test]
    fn only_the_size_limit_evicts_groups_and_only_the_longest_idle_ones() {
        let (mut state, now) = (State::default(), 100 * KEEP_OFFSETS_SECS);
        let add = |state: &mut State, name: &str, owner: &str, used_at, mebibytes: usize| {
            let committed = Committed::new(7, "m".repeat(mebibytes << 20));
            let change = Change::Offsets(vec![(("t".to_owned(), 0), Some(committed))]);
            let entry = Entry { group: name.into(), owner: owner.into(), used_at, is_base: true, change };
            state.apply(SeqNum::MIN, 0, entry, Instant::now());
        };
        add(&mut state, "oldest", "other", 1, 1);
        add(&mut state, "older", "shop", 2, 1);
        add(&mut state, "old", "shop", 3, 1);
        add(&mut state, "in use", "shop", now, 28);
        assert_eq!(evicted(&state, now), [""; 0]);
        add(&mut state, "new", "shop", now, 1);
        assert_eq!(evicted(&state, now), ["older"]);
        add(&mut state, "large", "", now, 30);
        assert_eq!(evicted(&state, now), ["oldest", "older"]);
    }
}
