//! A part of I10: while an area has a dropped copy of an append, it also has the copy that was staged after it.
//!
//! Recovery gives an entry's numbers to the last copy that it finds. A wrong choice would show only after a crash at
//! the right moment, and only if the copies differ, so the area is read instead.

use std::collections::BTreeMap;

use flexlog_storage_pm::inspect::{Depth, examine, list_entries};

use super::{Checked, Invariant, check};
use crate::machine::Machine;

/// The appends of a running store that have copies in several segments.
#[derive(Default)]
pub(crate) struct Restaged {
    /// An append was staged again since the area was last read.
    pub(crate) has_new: bool,
    /// By token, as text: the generations of the segments with the first and the last copy.
    copies: BTreeMap<String, (u32, u32)>,
}

/// Reads a member's area, if it may have such appends.
pub(crate) fn last_copies_remain(machine: &mut Machine) -> Checked {
    let at = machine.member;
    let device = machine.media.device();
    let Some(restaged) = machine.up_mut().map(|member| &mut member.restaged) else { return Ok(()) };
    if !std::mem::take(&mut restaged.has_new) && restaged.copies.is_empty() {
        return Ok(());
    }
    let mut copies = BTreeMap::new();
    let report = examine(&device, "area", None, Depth::Contents);
    let listed = list_entries(&device, &report, &mut |line| {
        if let Some((token, _)) = line.says.strip_prefix("append ").and_then(|rest| rest.split_once(" of ")) {
            copies.entry(token.to_owned()).or_insert((line.generation, 0)).1 = line.generation;
        }
        true
    });
    for (token, (_, due)) in &restaged.copies {
        let remains = listed.is_err() || copies.get(token).is_none_or(|(_, last)| last >= due);
        check(remains, Invariant::Recovery, || format!("member {at} would recover a dropped copy of {token}"))?;
    }
    copies.retain(|_, (first, last)| first != last);
    restaged.copies = copies;
    Ok(())
}
