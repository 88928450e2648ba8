//! I14: an append is reported as durable only with its number.
//!
//! Clients of earlier releases call an append durable once all members have reported it as staged. So no member may
//! send such a report, although those clients ask for it.

use flexlog_protocol::api::{Answer, StagedReport};

use super::{Checked, Invariant, check};

/// A member answers a client.
pub(crate) fn answers(member: usize, answer: &Answer) -> Checked {
    let report = StagedReport::of(answer);
    check(report.is_none(), Invariant::DurableGetsItsNumber, || format!("member {member} sends {report:?}"))
}
