//! Reports to clients that their appends are durable, which does not wait for their numbers.
//!
//! A report only states this member's state; the client draws the conclusion once all members have reported (I14).
//! Reports are optional, since the number supersedes them, so one that cannot be sent at once is dropped. None is sent
//! once its color or session is closing: the leader may have learned of the append too late to number it.

use std::collections::BTreeSet;

use flexlog_protocol::api::{StagedQuery, StagedReport};
use flexlog_protocol::{SessionId, Token, View};
use rustc_hash::FxHashMap;

use crate::internal::Output;
use crate::io::Io;
use crate::message::ConnId;
use crate::session::{Lookup, Session, Slot, SlotState};
use crate::state::State;

/// Queried appends that are not staged yet, by session: the newest connection that asked, and at most a window of seqs.
#[derive(Debug, Default)]
pub(crate) struct StagedQueries(FxHashMap<SessionId, (ConnId, BTreeSet<u64>)>);

impl StagedQueries {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn awaits(&self, token: Token) -> bool {
        !self.is_empty() && self.0.get(&token.session).is_some_and(|(_, awaited)| awaited.contains(&token.seq))
    }

    /// Returns the seqs that are durable already, and remembers those that may be later: a query can overtake appends
    /// that wait for space. Buffered appends are synced without waiting for their entries.
    pub(crate) fn on_query(&mut self, from: ConnId, query: StagedQuery, state: &State, io: &mut Io) -> Vec<u64> {
        let Some(session) = state.sessions.open.get(&query.session) else { return Vec::new() };
        let (conn, mut awaited) = self.0.remove(&query.session).unwrap_or((from, BTreeSet::new()));
        while awaited.first().is_some_and(|seq| *seq < session.base()) {
            awaited.pop_first();
        }
        let mut staged = Vec::new();
        for seq in query.seqs {
            match session.lookup(seq) {
                Lookup::Known(slot) if !may_report(from, session, slot, state) => {}
                Lookup::Known(Slot { state: SlotState::Staged, .. }) => staged.push(seq),
                Lookup::Known(Slot { state: SlotState::Buffered, .. }) => {
                    awaited.insert(seq);
                    io.writes.sync_now();
                }
                Lookup::Known(Slot { state: SlotState::Staging, .. }) | Lookup::Free => _ = awaited.insert(seq),
                Lookup::Known(_) | Lookup::TooOld | Lookup::WindowFull => {}
            }
        }
        if !awaited.is_empty() {
            self.0.insert(query.session, (conn.max(from), awaited));
        }
        staged
    }

    /// Reports those of the newly staged appends that a client has queried.
    pub(crate) fn on_staged(&mut self, staged: &[Token], state: &State, view: Option<&View>, io: &mut Io) {
        for of_session in staged.chunk_by(|one, next| one.session == next.session) {
            let session = of_session[0].session;
            let Some(((to, awaited), open)) = self.0.get_mut(&session).zip(state.sessions.open.get(&session)) else {
                continue;
            };
            let asked = of_session.iter().map(|token| token.seq).filter(|seq| awaited.remove(seq));
            let seqs = asked.filter(|seq| open.get(*seq).is_some_and(|slot| may_report(*to, open, slot, state)));
            report(*to, session, seqs.collect(), view, io);
            if awaited.is_empty() {
                self.0.remove(&session);
            }
        }
    }

    pub(crate) fn on_session_closed(&mut self, id: SessionId) {
        self.0.remove(&id);
    }

    pub(crate) fn disconnect(&mut self, conn: ConnId) {
        self.0.retain(|_, (other, _)| *other != conn);
    }
}

fn may_report(to: ConnId, session: &Session, slot: Slot, state: &State) -> bool {
    slot.sender == Some(to) && !session.is_closing && state.phases.is_open(slot.color)
}

/// Tells a client that these appends are staged here. Sends nothing if `view` is `None`.
pub(crate) fn report(to: ConnId, session: SessionId, seqs: Vec<u64>, view: Option<&View>, io: &mut Io) {
    if let Some(view) = view.filter(|_| !seqs.is_empty()) {
        let report = StagedReport { shard: io.shard, session, seqs, members: vec![io.id], view: view.clone() };
        io.out.push(Output::Staged { to, report });
    }
}
