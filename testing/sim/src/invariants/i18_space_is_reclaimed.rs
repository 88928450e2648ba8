//! I18: while the SSD has space, a shard keeps accepting appends, however small its areas are. No append is refused as
//! `Full`, and none waits for a trim.
//!
//! It is checked in the runs with small areas. Their SSDs are unlimited, and nothing trims colors to help them finish.

use flexlog_protocol::api::{Answer, AppendRefusal};
use flexlog_protocol::media::{LogStore, Room};

use super::{Checked, Invariant, check};
use crate::machine::Machine;

/// Checks an answer of the member `at`.
pub(crate) fn is_not_full(at: usize, store: &impl LogStore, answer: &Answer) -> Checked {
    let is_full = matches!(answer, Answer::AppendRefused { why: AppendRefusal::Full, .. });
    check(!is_full, Invariant::SpaceIsReclaimed, || {
        format!("member {at} has SSD space, and answers {answer:?}: {:?}", store.usage())
    })
}

/// Checks that every running store accepts appends.
pub(crate) fn all_have_space(machines: &[Machine]) -> Checked {
    machines.iter().filter_map(|machine| Some((machine.member, machine.up()?.store()))).try_for_each(|(at, store)| {
        check(store.room() == Room::Enough, Invariant::SpaceIsReclaimed, || {
            format!("the area of member {at} stays without space: {:?}", store.usage())
        })
    })
}
