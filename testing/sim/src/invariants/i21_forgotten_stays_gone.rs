//! I21: a shard numbers nothing in a color that it has forgotten, and a color without a tombstone leaves no state and
//! no records at any replica.

use flexlog_protocol::{Color, SeqNum, Token};

use super::{Checked, Invariant, check};
use crate::history::History;
use crate::machine::Machine;
use crate::store::read_all;

const I21: Invariant = Invariant::ForgottenStaysGone;

fn is_forgotten(history: &History, shard: usize, color: Color) -> bool {
    history.colors.get(&color).and_then(|truth| truth.parts_of.get(&shard)).is_some_and(|part| part.is_forgotten)
}

/// A server passes on a request for a color that its replica does not know, and so takes for an empty one.
pub(crate) fn served_as_new(history: &History, member: usize, color: Color) -> Checked {
    check(!is_forgotten(history, history.home(member), color), I21, || {
        format!("member {member} serves the forgotten color {color} as a new one")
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
