//! I26: only requested records are removed; no restart, failover, catch-up, repair, move or restore brings one back.
//!
//! That all others keep their numbers and bytes is left to I5, I15 and I16.

use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Lsn, SeqNum};
use flexlog_replica::Replica;

use super::{Checked, Invariant, check};
use crate::history::History;
use crate::ledger::numbers;

const I26: Invariant = Invariant::RemovedStaysGone;

/// The entry `lsn` of a shard removes `count` records from `first` on.
pub(crate) fn removes(
    history: &mut History,
    shard: usize,
    lsn: Lsn,
    color: Color,
    first: SeqNum,
    count: u32,
) -> Checked {
    let phase = history.phase(shard, color);
    let truth = history.color(color);
    for number in numbers(first, count) {
        let is_requested = truth.removable.contains(&number) && truth.home(number).is_none_or(|home| home == shard);
        check(is_requested && matches!(phase, Phase::Open | Phase::Importing), I26, || {
            format!("shard {shard} removes {color}/{number} while it is {phase:?}; requested: {is_requested}")
        })?;
        truth.removed.entry(number).or_insert(lsn);
    }
    Ok(())
}

/// A replica hides every record whose removal is within its commit.
pub(crate) fn hides(history: &History, member: usize, replica: &Replica) -> Checked {
    for (&color, truth) in &history.colors {
        for (&number, &lsn) in &truth.removed {
            let knows = lsn <= replica.commit() && truth.is_at(history.home(member), number);
            check(!knows || replica.is_hole(color, number), I26, || {
                format!("member {member} would serve {color}/{number}, which entry {lsn} has removed")
            })?;
        }
    }
    Ok(())
}

/// A member of a shard that is at rest shows a record.
pub(crate) fn shows(history: &History, color: Color, number: SeqNum) -> Checked {
    check(!history.is_removed(color, number), I26, || format!("{color}/{number} is shown, and was removed"))
}

/// A moved or restored color gets its name. `removed` are the holes of its source.
pub(crate) fn copied(history: &History, target: Color, mut removed: impl Iterator<Item = SeqNum>) -> Checked {
    let Some(truth) = history.colors.get(&target) else { return Ok(()) };
    let is_kept = |number| truth.home(number).is_some_and(|shard| !history.may_lack(shard, target, number));
    let revived = removed.find(|number| is_kept(*number));
    check(revived.is_none(), I26, || format!("color {target} has {revived:?}, which was removed from its source"))
}
