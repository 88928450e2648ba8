//! I4: if append A was acknowledged before append B of the same color was sent, A's number is smaller. So it is if A
//! was read, or a tail above A told, before B was sent.

use flexlog_protocol::{Color, SeqNum, Token};

use super::{Checked, Invariant, check};
use crate::history::History;

/// An append gets its number.
pub(crate) fn numbered(history: &History, token: Token, color: Color, first: SeqNum) -> Checked {
    let Some(&floor) = history.sent.get(&token).and_then(|sent| sent.floors.get(&color)) else { return Ok(()) };
    check(first >= floor, Invariant::AcknowledgedBeforeSent, || {
        format!("{token} gets {color}/{first}, and all below {floor} were given away before it was sent")
    })
}
