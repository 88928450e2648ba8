//! I12: memory, staged bytes, queues and sessions are bounded; at the bound the sender is told to wait; nothing is
//! dropped in silence.

use flexlog_engine::Message;
use flexlog_protocol::Token;
use flexlog_protocol::api::{Answer, AppendRequest};
use flexlog_protocol::limits::{MAX_SESSIONS, MAX_STAGED_TOKENS};
use flexlog_protocol::media::LogStore;
use flexlog_replica::{ConnId, Input, Summary};
use flexlog_sequencer::{MAX_UNCOMMITTED_ENTRIES, Status};

use super::{Checked, Invariant, Violation, check};
use crate::history::History;
use crate::store::Engine;

const I12: Invariant = Invariant::Bounds;
/// What a leader may write beyond its bound: ends of epochs, holes, and closed sessions.
const BEYOND: u64 = 256;
/// The most messages that wait in one stream: what a leader has uncommitted, and what its flushes and rounds add.
const MAX_QUEUE: usize = 4 * MAX_UNCOMMITTED_ENTRIES;

/// A member took appends: each was staged, answered, refused, or is known to it from before.
pub(crate) fn told(
    history: &History,
    member: usize,
    request: &AppendRequest,
    answers: &[(ConnId, Answer)],
    engine: &Engine,
) -> Checked {
    for token in request.appends.iter().map(|append| append.token()) {
        let has_no_room = |message| matches!(message, &Message::Member(_, Input::StageRefused(of)) if of == token);
        let heard = history.ledgers[member].knows(token)
            // A log that lost its end may have appends staged again.
            || matches!(engine.members()[0].store().read_staged(token), Ok(Some(_)))
            || engine.queued().iter().any(has_no_room)
            || answers.iter().any(|(_, answer)| speaks_of(answer, token));
        check(heard, I12, || format!("member {member} dropped {token} and told nobody"))?;
    }
    Ok(())
}

fn speaks_of(answer: &Answer, token: Token) -> bool {
    match answer {
        Answer::AppendRefused { token: of, .. } => *of == token,
        Answer::Appended(appended) => appended.runs.iter().any(|run| run.each().any(|(of, _)| of == token)),
        _ => false,
    }
}

/// A member's counts are within their bounds.
pub(crate) fn member(member: usize, summary: &Summary) -> Checked {
    check(summary.staged <= MAX_STAGED_TOKENS as u64, I12, || {
        format!("member {member} has {} staged", summary.staged)
    })?;
    check(summary.sessions <= MAX_SESSIONS as u64, I12, || format!("member {member} has {} sessions", summary.sessions))
}

/// A leader's counts are within their bounds.
pub(crate) fn leader(status: &Status) -> Checked {
    let uncommitted = status.last.0.saturating_sub(status.commit.0);
    check(uncommitted <= MAX_UNCOMMITTED_ENTRIES as u64 + BEYOND, I12, || {
        format!("the leader of epoch {} has {uncommitted} entries uncommitted", status.epoch)
    })?;
    check(status.sessions <= MAX_SESSIONS, I12, || format!("the leader has {} sessions", status.sessions))
}

/// No stream was ever longer than it may be.
pub(crate) fn queues(longest: usize) -> Checked {
    check(longest <= MAX_QUEUE, I12, || format!("{longest} messages waited in one stream"))
}

/// A client was refused in a way that it gave no reason for.
pub(crate) fn wrong_refusal(what: String) -> Violation {
    Violation { invariant: I12, what }
}
