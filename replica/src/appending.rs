//! Appends: what a member stages, and what it answers to those it knows.

use std::sync::Arc;

use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Appended};
use flexlog_protocol::entry::push_assign;
use flexlog_protocol::media::Room;
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::{Append, Assign, Guard, Lsn, ReplicaId, Time, Token, View, limits};

use crate::message::{ConnId, Output, Persist};
use crate::replica::{Pending, Replica};
use crate::session::{Lookup, Marked, Slot, SlotState};
use crate::tags::Outcome;

/// Why a new append is not taken, where the stores' room is such.
fn no_room(room: Room) -> Option<AppendRefusal> {
    match room {
        Room::Enough => None,
        Room::Soon => Some(AppendRefusal::Busy),
        Room::None => Some(AppendRefusal::Full),
    }
}

impl Replica {
    pub(crate) fn on_append(&mut self, from: ConnId, request: &AppendRequest, out: &mut Vec<Output>) {
        let (commit, persisted) = (self.log.commit(), self.log.persisted());
        let member = self.id;
        let mut settled = Vec::new();
        let mut unsettled: Vec<(Lsn, Assign)> = Vec::new();
        let mut stage = Vec::new();
        let is_conditional = request.appends.iter().any(|append| append.guard().is_some());
        let may_be_void = !is_conditional || self.has_room_for_holes();
        let mut refuse = |token: Token, why| {
            out.push(Output::Answer { to: from, answer: Answer::AppendRefused { token, member, why } });
        };
        // What it knows of sessions is of another time. A client that is told so asks again until it is a member.
        if self.learning.is_some() {
            request.appends.iter().for_each(|append| refuse(append.token(), AppendRefusal::NotReady));
            return self.turn_appends_away(request);
        }
        // A store may have come back without the end of its log: only who is led knows which sessions there are.
        let why = if self.is_led() { AppendRefusal::SessionExpired } else { AppendRefusal::NotReady };
        let session = self.sessions.get_mut(&request.session).filter(|_| request.shard == self.shard);
        let Some(session) = session else {
            for append in &request.appends {
                refuse(append.token(), why);
            }
            if why == AppendRefusal::NotReady {
                self.turn_appends_away(request);
            }
            return;
        };
        if let Some(refused) = self.turned_away.remove(&request.session) {
            session.refused_before(refused);
        }
        self.connections.insert(request.session, from);
        session.forget_below(request.low);
        // Looked up once, and only where appends come late.
        let mut numbered = None;
        for append in &request.appends {
            let (token, color) = (append.token(), append.color());
            let lookup = session.lookup(token.seq);
            let is_open = !matches!(lookup, Lookup::Known(Slot { state: SlotState::Assigned(..), .. }));
            if is_open && session.is_passed(token.seq) {
                let numbered = numbered.get_or_insert_with(|| session.numbered());
                if numbered.get(&color).is_some_and(|last| *last > token.seq) {
                    refuse(token, AppendRefusal::TooOld);
                    continue;
                }
            }
            if matches!(lookup, Lookup::Free)
                && self.stopped.is_none()
                && let Some(why) = session.behind(color, token.seq)
            {
                session.refuse(color, token.seq, why);
                refuse(token, why);
                continue;
            }
            match lookup {
                Lookup::TooOld => refuse(token, AppendRefusal::TooOld),
                Lookup::WindowFull => refuse(token, AppendRefusal::WindowFull),
                // The digest of what was assigned before a restart is not known any more.
                Lookup::Known(slot) if slot.digest != 0 && slot.digest != append.digest() => {
                    refuse(token, AppendRefusal::Conflict);
                }
                Lookup::Known(Slot { state: SlotState::Assigned(first, lsn), color, records, .. }) => {
                    let assign = Assign::one(token, color, first, records);
                    if lsn <= commit {
                        push_assign(&mut settled, assign);
                    } else if lsn <= persisted {
                        unsettled.push((lsn, assign));
                    }
                }
                // It was on its way when the store failed, and will not arrive.
                Lookup::Known(Slot { state: SlotState::Staging, .. }) if self.stopped.is_some() => {
                    refuse(token, AppendRefusal::StorageFailed);
                }
                Lookup::Known(_) => {}
                Lookup::Free if self.stopped.is_some() => refuse(token, AppendRefusal::StorageFailed),
                Lookup::Free if append.color().is_wide() && append.guard().is_some_and(Guard::needs_one_shard) => {
                    refuse(token, AppendRefusal::Unsupported);
                }
                Lookup::Free => {
                    let (marks, slot) = (append.marks(), slot_of(append));
                    let bytes = self.staged_bytes + u64::from(slot.bytes);
                    if !self.tags.have_room(append.color(), &marks) {
                        refuse(token, AppendRefusal::TagsFull);
                    } else if marks.condition.is_some() && !may_be_void {
                        refuse(token, AppendRefusal::HolesFull);
                    } else if let Some(why) = no_room(self.room) {
                        session.refuse(color, token.seq, why);
                        refuse(token, why);
                    } else if self.staged_tokens >= limits::MAX_STAGED_TOKENS || bytes > self.max_staged_bytes {
                        session.refuse(color, token.seq, AppendRefusal::Busy);
                        refuse(token, AppendRefusal::Busy);
                    } else {
                        session.put(token.seq, slot);
                        session.mark(token.seq, marks);
                        self.staged_tokens += 1;
                        self.staged_bytes = bytes;
                        stage.push(Arc::clone(append));
                    }
                }
            }
        }
        for append in stage {
            self.follow(append.color(), out);
            self.persist(Persist::Stage(append), out);
        }
        if !self.blocked.is_empty() {
            self.unblock(out);
        }
        if let Some(view) = self.log.view().filter(|_| !settled.is_empty()) {
            let answer = self.appended(view.clone(), true, settled);
            out.push(Output::Answer { to: from, answer: Answer::Appended(answer) });
        }
        for (lsn, assign) in unsettled {
            if let Some(view) = self.log.view_at(lsn) {
                let answer = self.appended(view.clone(), false, vec![assign]);
                out.push(Output::Answer { to: from, answer: Answer::Appended(answer) });
            }
        }
    }

    /// What this member says of these numbers.
    pub(crate) fn appended(&self, view: View, settled: bool, runs: Vec<Assign>) -> Appended {
        let mut appended = Appended { members: vec![self.id], view, settled, runs, voids: Vec::new() };
        self.tell_voids(&mut appended);
        appended
    }

    /// Says which of the appends are void.
    pub(crate) fn tell_voids(&self, appended: &mut Appended) {
        let Appended { runs, voids, .. } = appended;
        for run in runs {
            let Some(session) = self.sessions.get(&run.token.session).filter(|session| !session.is_unmarked()) else {
                continue;
            };
            for (token, _) in run.each() {
                if let Some(Marked { outcome: Some(Outcome::Void(met)), .. }) = session.marked(token.seq) {
                    voids.push((token, *met));
                }
            }
        }
        voids.sort_unstable();
        voids.dedup();
    }

    /// Remembers appends that were refused before their session is known here: what stands behind them must not come first.
    fn turn_appends_away(&mut self, request: &AppendRequest) {
        // More clients than there may be sessions: most of them are gone.
        if self.turned_away.len() >= limits::MAX_SESSIONS && !self.turned_away.contains_key(&request.session) {
            self.turned_away.clear();
        }
        let refused = self.turned_away.entry(request.session).or_default();
        for append in &request.appends {
            refused.add(request.low, append.color(), append.token().seq, AppendRefusal::NotReady);
        }
    }

    pub(crate) fn on_stage_refused(&mut self, token: Token, out: &mut Vec<Output>) {
        // The write counts as done, but there is nothing to report about it. It is one of the last.
        if let Some(pending) = self.pending.iter_mut().rfind(|p| matches!(p, Pending::Stage(t) if *t == token)) {
            *pending = Pending::Other;
        }
        let Some(session) = self.sessions.get_mut(&token.session) else { return };
        if let Some(slot) = session.get(token.seq) {
            session.clear(token.seq);
            session.refuse(slot.color, token.seq, AppendRefusal::Full);
            self.unstage(slot);
        }
        if let Some(to) = self.connections.get(&token.session).copied() {
            let why = no_room(self.room).unwrap_or(AppendRefusal::Full);
            let answer = Answer::AppendRefused { token, member: self.id, why };
            out.push(Output::Answer { to, answer });
        }
    }

    pub(crate) fn unstage(&mut self, slot: Slot) {
        self.staged_tokens = self.staged_tokens.saturating_sub(1);
        self.staged_bytes = self.staged_bytes.saturating_sub(u64::from(slot.bytes));
    }

    pub(crate) fn on_peer(&mut self, now: Time, from: ReplicaId, message: PeerMessage, out: &mut Vec<Output>) {
        match message {
            PeerMessage::Pull { token } => self.on_pull(from, token, out),
            PeerMessage::Pulled(append) => {
                let token = append.token();
                // A pull ignores the client's low mark: the record is staged elsewhere and will be numbered.
                let wanted = self.sessions.get_mut(&token.session).filter(|s| s.get(token.seq).is_none());
                let asked = self.pulling.remove(&token);
                if let Some(session) = wanted.filter(|_| asked && self.stopped.is_none()) {
                    let slot = slot_of(&append);
                    session.put(token.seq, slot);
                    session.mark(token.seq, append.marks());
                    self.staged_tokens += 1;
                    self.staged_bytes += u64::from(slot.bytes);
                    self.persist(Persist::Stage(append), out);
                }
            }
            PeerMessage::NotHere { token } => self.on_not_here(from, token, out),
            other => self.on_copying(now, from, other, out),
        }
    }
}

fn slot_of(append: &Append) -> Slot {
    Slot {
        color: append.color(),
        records: append.count(),
        digest: append.digest(),
        bytes: append.encoded_len() as u32,
        state: SlotState::Staging,
    }
}
