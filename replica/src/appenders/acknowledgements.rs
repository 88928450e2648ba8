//! Tells clients the numbers of their appends. A number goes only to the connection that has sent that very append.

use std::collections::BTreeMap;

use flexlog_planted::planted_bug;
use flexlog_protocol::api::{Answer, Appended};
use flexlog_protocol::entry::push_assign;
use flexlog_protocol::{Assign, Lsn, Token, View, ViewNumber};

use super::Appenders;
use crate::io::Io;
use crate::message::ConnId;
use crate::session::Marked;
use crate::session_table::SessionTable;
use crate::state::{State, runs_of};
use crate::tags::Outcome;

/// The numbers assigned by entries that became durable together, batched into one answer per client and view.
#[derive(Default)]
pub(crate) struct Acknowledgements(BTreeMap<(ViewNumber, ConnId), (View, Vec<Assign>)>);

impl Acknowledgements {
    /// Adds the entry at `lsn`, which is persisted here with its records.
    pub(crate) fn add(&mut self, lsn: Lsn, appenders: &Appenders, state: &State, io: &Io) {
        let runs = state.log.uncommitted_at(lsn).map(|entry| runs_of(entry)).unwrap_or_default();
        let Some(view) = runs.first().and_then(|_| view_to_acknowledge(lsn, state, io)) else { return };
        for run in runs {
            let Some(session) = state.sessions.open.get(&run.token.session) else { continue };
            for to in appenders.connections.of(run.token.session) {
                let (_, own) = self.0.entry((view.number, to)).or_insert_with(|| (view.clone(), Vec::new()));
                for (token, first) in run.each() {
                    if session.get(token.seq).is_some_and(|slot| slot.sender == Some(to)) {
                        push_assign(own, Assign::one(token, run.color, first, run.records));
                    }
                }
            }
        }
    }

    pub(crate) fn send(self, sessions: &SessionTable, io: &mut Io) {
        for ((_, to), (view, runs)) in self.0.into_iter().filter(|(_, (_, runs))| !runs.is_empty()) {
            send_appended(to, view, false, runs, sessions, io);
        }
    }
}

/// The view whose members together acknowledge the uncommitted entry at `lsn`.
///
/// An earlier leader's entry waits for its commit instead. It may have arrived here only after a new member copied this
/// log, so all members of its view may have it although one of the current view does not.
pub(super) fn view_to_acknowledge<'a>(lsn: Lsn, state: &'a State, io: &Io) -> Option<&'a View> {
    planted_bug!(EarlierEntriesAcknowledged => return state.log.view_at(lsn));
    let is_current = state.log.uncommitted_at(lsn)?.epoch == io.seal.leader()?.epoch;
    state.log.view_at(lsn).filter(|_| is_current)
}

/// Tells a client the numbers of its appends, and which of them are void.
pub(super) fn send_appended(
    to: ConnId,
    view: View,
    settled: bool,
    runs: Vec<Assign>,
    sessions: &SessionTable,
    io: &mut Io,
) {
    let mut voids = Vec::new();
    for run in &runs {
        let Some(session) = sessions.get(run.token.session).filter(|it| it.has_marks()) else { continue };
        for (token, _) in run.each() {
            if let Some(Marked { outcome: Some(Outcome::Void(actual)), .. }) = session.marked(token.seq) {
                voids.push((token, *actual));
            }
        }
    }
    voids.sort_unstable();
    voids.dedup();
    io.answer(to, Answer::Appended(Appended { members: vec![io.id], view, settled, runs, voids }));
}

impl Appenders {
    /// Tells a client that the numbers of one append are committed.
    pub(crate) fn acknowledge_settled(&self, run: Assign, view: &View, sessions: &SessionTable, io: &mut Io) {
        if let Some(to) = sessions.slot(run.token).and_then(|slot| self.sender_of(run.token, slot)) {
            send_appended(to, view.clone(), true, vec![run], sessions, io);
        }
    }

    /// Resends all settled numbers that clients may still wait for, once a `NewView` has committed. Appends of
    /// earlier views and leaders are settled now, and a member may have left or been sealed without answering.
    pub(crate) fn acknowledge_all_settled(&self, view: &View, state: &State, io: &mut Io) {
        for (id, to) in self.connections.iter() {
            let Some(session) = state.sessions.get(id) else { continue };
            let mut runs = Vec::new();
            for (seq, first, _, slot) in session.settled(state.log.commit()).filter(|(.., it)| it.sender == Some(to)) {
                let token = Token { shard: io.shard, session: id, seq };
                push_assign(&mut runs, Assign::one(token, slot.color, first, slot.records));
            }
            if !runs.is_empty() {
                send_appended(to, view.clone(), true, runs, &state.sessions, io);
            }
        }
    }
}
