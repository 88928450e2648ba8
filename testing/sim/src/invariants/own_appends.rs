//! A member sends a number only to a connection that has sent it that very append.

use flexlog_protocol::api::Answer;
use flexlog_protocol::{Append, Assign, Token};
use flexlog_replica::ConnId;

use super::{Checked, Invariant, check};
use crate::history::{History, identity};

/// A member answers on a connection.
pub(crate) fn answers(history: &History, member: usize, conn: ConnId, answer: &Answer) -> Checked {
    let written = |token: Token| history.ledgers[member].written(token).map(|written| &*written.append);
    let was_received = |append: &Append| {
        let is_own = history.received.contains(&(append.token(), identity(append), member, conn));
        check(is_own, Invariant::ClientTellsTheTruth, || {
            format!("member {member} answers {answer:?} on {conn:?}, which has not sent it {append:?}")
        })
    };
    let Answer::Appended(appended) = answer else { return Ok(()) };
    for (token, first) in appended.runs.iter().flat_map(Assign::each) {
        let settled = history.appends.get(&token).filter(|_| history.tokens.get(&token) == Some(&first));
        if let Some(append) = settled.map(|append| &**append).or_else(|| written(token)) {
            was_received(append)?;
        }
    }
    Ok(())
}
