//! I21: a shard numbers nothing in a color that it has forgotten, and a color without a tombstone leaves no state and
//! no records at any replica.

use flexlog_protocol::{Body, Color, Epoch, Lsn, SeqNum, Token};

use super::{Checked, Invariant, check};
use crate::history::History;
use crate::machine::Machine;
use crate::store::read_all;

const I21: Invariant = Invariant::ForgottenStaysGone;

fn is_forgotten(history: &History, shard: usize, color: Color) -> bool {
    forgotten_at(history, shard, color).is_some()
}

fn forgotten_at(history: &History, shard: usize, color: Color) -> Option<Lsn> {
    history.colors.get(&color)?.parts_of.get(&shard)?.forgotten_at
}

/// A server passes on a request for a color that its replica does not know, and so takes for an empty one.
pub(crate) fn served_as_new(history: &History, member: usize, color: Color) -> Checked {
    check(!is_forgotten(history, history.home(member), color), I21, || {
        format!("member {member} serves the forgotten color {color} as a new one")
    })
}

/// The same, by a stale copy of the metadata. A replica that is behind still drops the color's appends later.
pub(crate) fn served_from_copy(history: &History, member: usize, commit: Lsn, color: Color) -> Checked {
    check(forgotten_at(history, history.home(member), color).is_none_or(|lsn| commit < lsn), I21, || {
        format!("member {member} has forgotten the color {color}, and serves it from a stale copy of the metadata")
    })
}

/// The leader of `epoch` asks for a color's tail. If an earlier leader has forgotten the color, this one knows nothing
/// of it, and the answer may make it write a hole. A repeated batch closes the color anew, and forgets it again.
pub(crate) fn tail_asked(history: &History, shard: usize, epoch: Epoch, color: Color) -> Checked {
    let Some(lsn) = forgotten_at(history, shard, color) else { return Ok(()) };
    let later = history.shards[shard].committed.iter().rev().take_while(|entry| entry.lsn >= lsn);
    let mut changes = later.filter_map(|entry| match &entry.body {
        Body::Command(command) => Some((entry.epoch, command.phase_change()?)),
        _ => None,
    });
    let last = changes.find(|(_, change)| change.color == color);
    check(last.is_none_or(|(written, change)| epoch <= written || !change.is_forget()), I21, || {
        format!("a later leader asks for the tail of the forgotten color {color}")
    })
}

/// An append gets its number.
pub(crate) fn numbered(history: &History, shard: usize, token: Token, color: Color) -> Checked {
    check(!is_forgotten(history, shard, color), I21, || format!("{token} gets a number in the forgotten color {color}"))
}

/// Checks the replicas once all have caught up. A server would serve a color that its replica still knows.
pub(crate) fn nothing_remains(machines: &[Machine], color: Color) -> Checked {
    machines.iter().filter_map(|machine| Some((machine.member, machine.up()?))).try_for_each(|(at, member)| {
        let records = read_all(member.store(), color, SeqNum::MIN..SeqNum::MAX).0.len();
        let is_known = member.engine.knows(color);
        check(records == 0 && !is_known, I21, || {
            format!("member {at} has {records} records of the forgotten color {color}, and knows it: {is_known}")
        })
    })
}
