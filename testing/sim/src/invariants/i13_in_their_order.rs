//! I13: what one session appends to one color of one shard is numbered in the order in which it was appended, whatever
//! members refuse meanwhile; and nothing is numbered in the place of an append that its client still waits for. What
//! its client has given up may come later: with a replica that was away, when a new leader knows nothing of what was
//! numbered meanwhile.

use flexlog_protocol::{Color, Token};

use super::{Checked, Invariant, Violation, check};
use crate::history::History;

/// An append gets its number.
pub(crate) fn numbered(history: &mut History, token: Token, color: Color) -> Checked {
    // What members disagree on others pass by, until some of them are gone.
    if history.sent.get(&token).is_some_and(|sent| sent.variants.len() > 1 || sent.is_given_up) {
        return Ok(());
    }
    let Some(last) = history.last_of_session.insert((token.shard, token.session, color), token.seq) else {
        return Ok(());
    };
    check(last < token.seq, Invariant::InTheirOrder, || {
        format!("{token} gets its number in color {color} behind {last} of its session")
    })
}

/// A client that keeps the rules is told that an append which it waits for comes too late.
pub(crate) fn passed_over(token: Token) -> Violation {
    Violation { invariant: Invariant::InTheirOrder, what: format!("{token} was passed over by a later append") }
}
