//! A member sends a number, or a report of durability, only to a connection that has sent it that very append.

use flexlog_protocol::api::{Answer, StagedReport};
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
    if let Some(StagedReport { shard, session, seqs, .. }) = StagedReport::of(answer) {
        return seqs.iter().filter_map(|&seq| written(Token { shard, session, seq })).try_for_each(was_received);
    }
    let Answer::Appended(appended) = answer else { return Ok(()) };
    for (token, first) in appended.runs.iter().flat_map(Assign::each) {
        let settled = history.appends.get(&token).filter(|_| history.tokens.get(&token) == Some(&first));
        if let Some(append) = settled.map(|append| &**append).or_else(|| written(token)) {
            was_received(append)?;
        }
    }
    Ok(())
}
