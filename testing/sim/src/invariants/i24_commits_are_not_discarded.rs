//! I24: no replica silently discards a record that it knew to be committed.
//!
//! It holds even after a rollback that no quorum survives. That no replica stops without a rollback is part of liveness.

use flexlog_protocol::{Record, SeqNum};

use super::{Checked, Invariant, check};

const I24: Invariant = Invariant::CommitsAreNotDiscarded;

/// Numbered records of one color.
pub(crate) type Records = Vec<(SeqNum, Record)>;

/// A replica that knew the records `known` to be committed has returned, and stores `own` now. Another member of its
/// shard stores `shared`.
pub(crate) fn returned(known: &Records, own: &Records, shared: &Records, has_diverged: bool) -> Checked {
    let lacking = |stored: &Records| known.iter().filter(|record| !stored.contains(record)).count();
    check(lacking(own) == 0, I24, || format!("a replica has discarded {} committed records", lacking(own)))?;
    check(has_diverged == (lacking(shared) > 0), I24, || {
        let alarm = if has_diverged { "an" } else { "no" };
        format!("the shard lacks {} of a replica's committed records, and it raises {alarm} alarm", lacking(shared))
    })
}
