//! What clients are told of settled numbers apart from the answers to what they ask: after a change of view, and where another
//! member got the records from here.

use flexlog_protocol::api::Answer;
use flexlog_protocol::entry::push_assign;
use flexlog_protocol::{Assign, Token, View};

use crate::message::Output;
use crate::replica::Replica;
use crate::session::SlotState;

impl Replica {
    /// These numbers are committed: clients hear so where not every member that they ask may tell them.
    pub(crate) fn tell_given(&mut self, runs: &[Assign], out: &mut Vec<Output>) {
        if self.pulled_by_peers.is_empty() {
            return;
        }
        let Some(view) = self.log.view().cloned() else { return };
        for run in runs {
            for (token, first) in run.each() {
                if self.pulled_by_peers.remove(&token)
                    && let Some(to) = self.connections.get(&token.session)
                {
                    let runs = vec![Assign::one(token, run.color, first, run.records)];
                    let answer = self.appended(view.clone(), true, runs);
                    out.push(Output::Answer { to: *to, answer: Answer::Appended(answer) });
                }
            }
        }
    }

    /// A new view is in force. What was answered under an older one is settled now, and some member of that may be gone
    /// without a word: so clients hear it of everything that they may still wait for.
    pub(crate) fn tell_settled(&mut self, view: &View, out: &mut Vec<Output>) {
        // What it learns by copying is of the past.
        if self.learning.is_none() {
            let (was, is) = (self.not_in_view, !view.members.contains(&self.id));
            self.not_in_view = is;
            match (was, is) {
                (true, false) => self.report_staged(out),
                (false, true) => self.turn_away(out),
                _ => {}
            }
        }
        let commit = self.log.commit();
        for (id, to) in &self.connections {
            let Some(session) = self.sessions.get(id) else { continue };
            let mut runs: Vec<Assign> = Vec::new();
            for (seq, slot) in session.slots() {
                if let SlotState::Assigned(first, lsn) = slot.state
                    && lsn <= commit
                {
                    let token = Token { shard: self.shard, session: *id, seq };
                    push_assign(&mut runs, Assign::one(token, slot.color, first, slot.records));
                }
            }
            if !runs.is_empty() {
                let answer = self.appended(view.clone(), true, runs);
                out.push(Output::Answer { to: *to, answer: Answer::Appended(answer) });
            }
        }
    }
}
