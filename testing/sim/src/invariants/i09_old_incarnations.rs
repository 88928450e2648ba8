//! I9: a message from an old incarnation changes nothing.

use std::fmt::Debug;

use flexlog_protocol::Incarnation;
use flexlog_protocol::peer::SealReport;

use super::{Checked, Invariant, check};
use crate::history::History;

const I9: Invariant = Invariant::OldIncarnations;

/// Someone took a message of an incarnation that it does not follow, or that is not meant.
pub(crate) fn unchanged<S: PartialEq + Debug>(who: &str, before: &S, after: &S) -> Checked {
    check(before == after, I9, || format!("{who} took a message of another incarnation: {before:?} became {after:?}"))
}

/// A member has sealed: its medium says so, and what it reports is on it.
pub(crate) fn seals(history: &History, member: usize, leader: Incarnation, report: &SealReport) -> Checked {
    let ledger = &history.ledgers[member];
    check(ledger.fence == Some(leader), I9, || {
        format!(
            "member {member} reports that it has sealed to epoch {}, its medium says {:?}",
            leader.epoch, ledger.fence
        )
    })?;
    let last = report.last.1.0;
    check(last <= ledger.durable && ledger.epoch_at(last) == report.last.0, I9, || {
        format!("member {member} reports a log up to {:?}, its medium has {} entries", report.last, ledger.durable)
    })
}
