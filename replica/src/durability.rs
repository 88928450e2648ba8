//! Reports to clients that their appends are durable, which does not wait for their numbers.
//!
//! A report only states this member's state; the client draws the conclusion once all members have reported (I14).
//! Reports are optional, since the number supersedes them, so one that cannot be sent at once is dropped. None is sent
//! once its color or session is closing, or the session may have expired: the leader may learn of the append too late
//! to number it.

use std::collections::BTreeSet;

use flexlog_protocol::api::{StagedQuery, StagedReport};
use flexlog_protocol::limits::SESSION_SPARE_MICROS;
use flexlog_protocol::{Body, Entry, SessionId, Time, Token, View};
use rustc_hash::FxHashMap;

use crate::internal::Output;
use crate::io::Io;
use crate::message::ConnId;
use crate::session::{Lookup, Session, Slot, SlotState};
use crate::state::{State, runs_of, session_of};

/// How long appends are reported after the leader has seen their session, in microseconds. The other half leaves time
/// for the messages from and to the leader.
const FRESH_MICROS: u64 = SESSION_SPARE_MICROS / 2;

/// When the leader last saw a session in use, by this member's clock. A client's clocks may stop while it is frozen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Activity {
    /// `None` after a restart, until a new append is numbered.
    seen: Option<Time>,
    /// No append from this seq on has arrived before this time. An entry itself may follow long after its appends.
    unconfirmed: Option<(u64, Time)>,
}

impl Activity {
    /// Records the arrival of the session's highest seq so far.
    pub(crate) fn on_append(&mut self, seq: u64, now: Time) {
        self.unconfirmed.get_or_insert((seq, now));
    }
}

/// Records which sessions the leader has seen, as its entry proves.
pub(crate) fn on_entry(entry: &Entry, state: &mut State, now: Time) {
    if matches!(entry.body, Body::OpenSession { .. })
        && let Some(session) = state.sessions.open.get_mut(&session_of(entry))
    {
        session.activity.seen.get_or_insert(now);
    }
    for run in runs_of(entry) {
        let end = run.token.seq.saturating_add(run.tokens.into());
        if let Some(session) = state.sessions.open.get_mut(&run.token.session)
            && let Some((_, arrived)) = session.activity.unconfirmed.take_if(|(seq, _)| *seq < end)
        {
            session.activity.seen = Some(arrived);
        }
    }
}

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
                Lookup::Known(slot) if !may_report(from, session, slot, state, io.now) => {}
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
            let seqs =
                asked.filter(|seq| open.get(*seq).is_some_and(|slot| may_report(*to, open, slot, state, io.now)));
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

fn may_report(to: ConnId, session: &Session, slot: Slot, state: &State, now: Time) -> bool {
    let is_fresh = session.activity.seen.is_some_and(|seen| now < seen.after(FRESH_MICROS));
    is_fresh && slot.sender == Some(to) && !session.is_closing && state.phases.is_open(slot.color)
}

/// Tells a client that these appends are staged here. Sends nothing if `view` is `None`.
pub(crate) fn report(to: ConnId, session: SessionId, seqs: Vec<u64>, view: Option<&View>, io: &mut Io) {
    if let Some(view) = view.filter(|_| !seqs.is_empty()) {
        let report = StagedReport { shard: io.shard, session, seqs, members: vec![io.id], view: view.clone() };
        io.out.push(Output::Staged { to, report });
    }
}
