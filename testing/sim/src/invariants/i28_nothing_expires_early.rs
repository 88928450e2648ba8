//! I28: no job removes what another feature still needs, and nothing expires early.
//!
//! A request is judged when a job makes it, by the true time and the committed history. It may take effect much later,
//! so each reason below is one that stays true.

use std::collections::BTreeMap;
use std::ops::Range;

use flexlog_protocol::api::Tally;
use flexlog_protocol::compaction::millis;
use flexlog_protocol::quota::{EXPIRED_KEYS_TAG, KEY_PREFIX};
use flexlog_protocol::{Color, Compaction, Note, Record, SeqNum, Tag, Time};
use flexlog_replica::Replica;

use super::{Checked, Invariant, check};
use crate::history::History;
use crate::jobs::JobsTruth;
use crate::ledger::numbers;

const I28: Invariant = Invariant::NothingExpiresEarly;

/// The milliseconds since a record was first sent. Clocks are read in whole ones.
fn age(history: &History, truth: &JobsTruth, now: Time, color: Color, number: SeqNum) -> u64 {
    let sent = history.name(color, number).and_then(|(token, _)| history.sent.get(&token));
    sent.map_or(u64::MAX, |sent| (now.0 - truth.time_of(sent.event).0) / 1000 + 2)
}

fn policy_of(truth: &JobsTruth, color: Color) -> Option<Compaction> {
    truth.settings.get(&color)?.policy.as_ref()?.parse().ok()
}

/// A shard's records of a color, whatever has become of them.
fn records(history: &History, shard: usize, color: Color) -> Vec<(SeqNum, &Record)> {
    let Some(truth) = history.colors.get(&color) else { return Vec::new() };
    let own = truth.records.keys().filter(|number| truth.home(**number) == Some(shard));
    own.filter_map(|number| Some((*number, history.record(color, *number)?))).collect()
}

fn is_visible(history: &History, shard: usize, color: Color, number: SeqNum) -> bool {
    history.would_show(color, number, None) && !history.colors[&color].is_trimmed(shard, number)
}

/// No stamp of a member makes a record older than it is.
pub(crate) fn stamps_are_late(history: &History, truth: &JobsTruth, now: Time, at: usize, member: &Replica) -> Checked {
    let Some(time) = member.clock().now(now) else { return Ok(()) };
    for (&color, known) in &history.colors {
        for stamp in member.ages(color).export(time) {
            let Some((&last, _)) = known.records.range(..stamp.end).next_back() else { continue };
            let real = age(history, truth, now, color, last);
            check(stamp.millis <= real, I28, || {
                format!("member {at} takes {color}/{last} for {} ms old, but it was sent {real} ms ago", stamp.millis)
            })?;
        }
    }
    Ok(())
}

/// Members with the same commit have the same time and stamps.
pub(crate) fn stamps_are_shared(truth: &JobsTruth, one: &Replica, other: &Replica) -> Checked {
    let are_led = [one, other].iter().all(|member| member.is_led() && !member.is_outside());
    if !are_led || (one.shard(), one.commit()) != (other.shard(), other.commit()) {
        return Ok(());
    }
    let state = |it: &Replica| (it.clock().time, Vec::from_iter(truth.settings.keys().map(|color| it.ages(*color))));
    check(state(one) == state(other), I28, || format!("members differ: {:?} and {:?}", state(one), state(other)))
}

/// The most bytes that a pass may have left of these records, at whichever of them it ended.
fn most_left(policy: Option<&Compaction>, records: &[(SeqNum, &Record)]) -> u64 {
    let (mut bytes, mut most) = (0, 0);
    let mut replaceable = BTreeMap::<&[u8], u64>::new();
    for &(number, record) in records {
        let size = Tally::of(number, record).bytes;
        bytes += size;
        // A tag may pin a record, and a tag's trim may hide one from the cleaner.
        if let Some(key) = policy.and_then(|policy| policy.key(record)).filter(|_| record.tags().is_empty()) {
            bytes -= replaceable.insert(key, size).unwrap_or(0);
        }
        most = most.max(bytes);
    }
    most
}

/// Each record that a trim deletes exceeds a bound. In a compacted color, only live records count towards that on size.
pub(crate) fn trims(
    history: &History,
    truth: &JobsTruth,
    now: Time,
    shard: usize,
    color: Color,
    upto: SeqNum,
) -> Checked {
    let bounds = truth.settings.get(&color).map(|settings| settings.bounds).unwrap_or_default();
    let all = records(history, shard, color);
    for (nth, &(number, _)) in all.iter().enumerate().take_while(|(_, (number, _))| *number <= upto) {
        if !is_visible(history, shard, color, number) {
            continue;
        }
        let age = age(history, truth, now, color, number);
        let later = most_left(policy_of(truth, color).as_ref(), &all[nth + 1..]);
        let is_expired = bounds.max_age_secs.is_some_and(|secs| age >= secs.get() * 1000);
        check(is_expired || bounds.max_bytes.is_some_and(|bytes| later >= bytes.get()), I28, || {
            format!("retention deletes {color}/{number}: {age} ms old, before {later} live bytes, with {bounds:?}")
        })?;
    }
    Ok(())
}

/// A key is forgotten only with its records, and no key that has a slot counts as expired.
pub(crate) fn trims_tag(history: &History, shard: usize, note: &Note) -> Checked {
    let Note::TrimTag { color, tag, upto, .. } = note else { return Ok(()) };
    if tag.as_bytes() != EXPIRED_KEYS_TAG.as_bytes() {
        let is_trimmed = history.colors.get(color).is_some_and(|known| known.is_trimmed(shard, *upto));
        return check(is_trimmed, I28, || format!("a job trims {tag:?} of {color} up to {upto}, beyond the color"));
    }
    for (number, record) in records(history, shard, *color).into_iter().take_while(|(number, _)| number <= upto) {
        let mut keys = record.tags().iter().filter(|tag| tag.as_bytes().starts_with(KEY_PREFIX.as_bytes()));
        let is_live = keys.any(|key| history.model.last(*color, key) == Some(number));
        check(!is_live || !is_visible(history, shard, *color, number), I28, || {
            format!("the key of {color}/{number} counts as expired, but has its slot")
        })?;
    }
    Ok(())
}

/// A key is released only after its lifetime.
pub(crate) fn releases(
    history: &History,
    truth: &JobsTruth,
    now: Time,
    color: Color,
    tag: &Tag,
    upto: SeqNum,
) -> Checked {
    let Some(last) = history.model.last(color, tag).filter(|last| *last <= upto) else { return Ok(()) };
    let lifetime = truth.settings.get(&color).and_then(|settings| settings.key_lifetime);
    let age = age(history, truth, now, color, last);
    let is_key = tag.as_bytes().starts_with(KEY_PREFIX.as_bytes());
    check(is_key && lifetime.is_some_and(|secs| age >= secs.get() * 1000), I28, || {
        format!("{tag:?} of {color}/{last} is released after {age} ms, with a lifetime of {lifetime:?} s")
    })
}

/// Compaction removes only old records that no tag needs: replaced values, and tombstones that have long been alone.
pub(crate) fn removes(
    history: &mut History,
    truth: &mut JobsTruth,
    now: Time,
    shard: usize,
    color: Color,
    ranges: &[Range<SeqNum>],
) -> Checked {
    let policy = policy_of(truth, color).unwrap_or_default();
    let all = records(history, shard, color);
    let mut removed = Vec::new();
    for (nth, &(number, record)) in all.iter().enumerate() {
        if !ranges.iter().any(|range| range.contains(&number)) {
            continue;
        }
        removed.push(number);
        if !is_visible(history, shard, color, number) {
            continue;
        }
        let has_key = |other: &Record| policy.key(other).is_some() && policy.key(other) == policy.key(record);
        let is_replaced = all[nth + 1..].iter().any(|(_, later)| has_key(later));
        let is_long_gone = |earlier: SeqNum| {
            let has_waited = |at: &Time| (now.0 - at.0) / 1000 + 2 >= millis(policy.delete_retention);
            let is_removed = history.is_removed(color, earlier);
            !is_visible(history, shard, color, earlier)
                && (!is_removed || truth.removals.get(&(color, earlier)).is_none_or(has_waited))
        };
        let is_alone = all[..nth].iter().all(|(earlier, other)| !has_key(other) || is_long_gone(*earlier));
        let is_obsolete = is_replaced || has_key(record) && policy.is_tombstone(record) && is_alone;
        let is_pinned = record.tags().iter().any(|tag| history.model.last(color, tag) == Some(number));
        let age = age(history, truth, now, color, number);
        check(is_obsolete && !is_pinned && age >= millis(policy.min_lag), I28, || {
            format!("compaction removes {color}/{number}; obsolete: {is_obsolete}, pinned: {is_pinned}, {age} ms old")
        })?;
    }
    for &number in &removed {
        truth.removals.entry((color, number)).or_insert(now);
    }
    // A range may span numbers that never showed a record.
    let known = history.color(color);
    let holes = known.holes.iter().flat_map(|&(first, end)| numbers(first, end.counter() - first.counter()));
    removed.extend(known.voids.keys().copied().chain(holes).filter(|it| ranges.iter().any(|range| range.contains(it))));
    known.removable.extend(removed);
    Ok(())
}
