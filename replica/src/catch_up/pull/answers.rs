//! Stages the appends that peers send in answer to pulls, in the order of their sessions (I13).

use std::ops::Range;
use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::limits::COMPLETION_DELAY_MICROS;
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::{Append, Assign, Color, Guard, ReplicaId, SeqNum, Token, mark};

use super::{MAX_RETRIED, Pull, Puller, RETRY_MICROS, Unavailable};
use crate::io::Io;
use crate::message::{CopyPurpose, Persist, Records};
use crate::session::{Identity, Slot, SlotState};
use crate::session_table::SessionTable;
use crate::state::{State, runs_of};

impl Puller {
    /// Notes that a peer has this append before one that is pulled from it. The leader may not know that it is missing.
    pub(crate) fn on_predecessor(&mut self, token: Token, sessions: &SessionTable) {
        let is_lacking = sessions.open.get(&token.session).is_some_and(|session| {
            token.seq >= session.base() && session.get(token.seq).is_none_or(|slot| slot.state == SlotState::Staging)
        });
        let later = Token { seq: token.seq.saturating_add(1), ..token }..=Token { seq: u64::MAX, ..token };
        if is_lacking && self.requested.range(later).next().is_some() && !self.awaits(token) {
            self.requested.insert(token, Pull::Unnumbered { lacking: None });
        }
    }

    pub(crate) fn on_pulled(&mut self, peer: ReplicaId, append: Arc<Append>, sessions: &mut SessionTable, io: &mut Io) {
        self.in_flight.on_answer(peer, append.token(), io.now);
        self.last_source = Some(peer);
        let answered = append.token();
        let Some(token) = self.overtaken_pull(peer, &append, sessions) else { return self.stage(append, sessions, io) };
        // If it were staged without its predecessor, it could be numbered first after that peer is lost (I13).
        self.overtaking.insert(answered, peer);
        if self.last_repull.is_none_or(|(last, until)| last != token || until <= io.now) {
            mark!("a pull overtakes another");
            self.last_repull = Some((token, io.now.after(COMPLETION_DELAY_MICROS)));
            self.in_flight.pull(peer, token, io);
            self.pull_unnumbered(token..answered, peer, sessions, io);
        }
    }

    /// Now and then asks for all the unnumbered appends after the first of `tokens`. If their source has crashed, it
    /// would take too long to find out for one after another that this peer lacks them.
    fn pull_unnumbered(&mut self, tokens: Range<Token>, peer: ReplicaId, sessions: &SessionTable, io: &mut Io) {
        if io.now < self.next_bulk_repull {
            return;
        }
        self.next_bulk_repull = io.now.after(RETRY_MICROS);
        let is_open = |(token, pull): &(&Token, &Pull)| pull.may_be_at(peer) && sessions.slot(**token).is_none();
        for (&token, _) in self.requested.range(tokens).skip(1).filter(is_open).take(MAX_RETRIED) {
            self.in_flight.pull(peer, token, io);
        }
    }

    /// An earlier append of the same session that is being pulled too, from whichever peer, unless this peer lacks it.
    /// Those of uncommitted entries count too, since these may be lost with the only member that has them.
    fn overtaken_pull(&self, peer: ReplicaId, append: &Append, sessions: &SessionTable) -> Option<Token> {
        planted_bug!(PullsOvertake => return None);
        let token = append.token();
        let pull = *self.requested.get(&token)?;
        let session = sessions.open.get(&token.session)?;
        let is_missing = |one: &Token| session.get(one.seq).is_none();
        let mut earlier = self.requested.range(Token { seq: 0, ..token }..token).filter(|(one, _)| is_missing(one));
        if earlier.clone().next().is_some() {
            // Entries order a session's appends only within a color.
            let runs = self.blocked.iter().filter(|entry| entry.lsn > self.commit).flat_map(|entry| runs_of(entry));
            let runs = runs.filter(|run| run.token.session == token.session && run.color == append.color());
            let mut numbered = runs.flat_map(Assign::each).map(|(one, _)| one).take_while(|one| one.seq < token.seq);
            let is_pulled = |one: &Token| self.requested.contains_key(one) && !self.forgotten.contains(one);
            if let Some(one) = numbered.find(|one| is_missing(one) && is_pulled(one)) {
                mark!("a pull overtakes a numbered append");
                return Some(one);
            }
        }
        if pull == Pull::Numbered {
            return None;
        }
        earlier.find(|(_, other)| other.may_be_at(peer)).map(|(one, _)| *one)
    }

    fn stage(&mut self, append: Arc<Append>, sessions: &mut SessionTable, io: &mut Io) {
        let token = append.token();
        // A pull ignores the client's low mark: the append is staged elsewhere and will be numbered.
        if self.requested.contains_key(&token)
            && !io.is_stopped()
            && let Some(session) = sessions.open.get_mut(&token.session).filter(|it| it.get(token.seq).is_none())
        {
            let slot = Slot::staging(&append);
            session.stage(token.seq, slot, append.marks());
            sessions.usage.add(slot);
            self.lagging.insert(token.session);
            io.persist(Persist::Stage(append));
        }
    }

    /// Called when the store has accepted an append, whether it was pulled or not.
    pub(crate) fn on_staged(&mut self, token: Token) {
        self.forgotten.remove(&token);
        if self.requested.remove(&token).is_some() {
            self.due.extend(self.overtaking.extract_if(token..=Token { seq: u64::MAX, ..token }, |_, _| true));
        }
    }

    /// Asks again for the numbered appends that have overtaken one which is now accepted. Overtaking needs no fault: a
    /// peer answers sooner for a staged append than for a numbered one. For unnumbered appends the leader asks again.
    pub(super) fn pull_due(&mut self, io: &mut Io) {
        for (token, peer) in self.due.drain(..).filter(|(token, _)| self.requested.get(token) == Some(&Pull::Numbered))
        {
            self.in_flight.pull(peer, token, io);
        }
    }

    /// A peer forgets a token that its client has abandoned, but may still have the records under their numbers.
    pub(crate) fn on_not_here(&mut self, peer: ReplicaId, token: Token, sessions: &SessionTable, io: &mut Io) {
        self.in_flight.on_answer(peer, token, io.now);
        if let Some(Pull::Unnumbered { lacking }) = self.requested.get_mut(&token) {
            *lacking = Some(peer);
        }
        let nth = |run: &Assign| token.seq.checked_sub(run.token.seq).filter(|_| run.token.session == token.session);
        if let Some((_, color, from, upto)) = self.find_missing(sessions, nth) {
            mark!("an append is pulled by number");
            self.forgotten.extend(self.requested.contains_key(&token).then_some(token));
            io.send_peer(peer, PeerMessage::CopyRead { copy: CopyPurpose::Pull.id(0), color, from, upto });
        }
    }

    /// Stages the copied records of the append whose numbers end at `covered`, or compares them with the local copy.
    /// Returns that copy if they replace it.
    pub(crate) fn on_copied(
        &mut self,
        (color, covered): (Color, SeqNum),
        records: Records,
        condition: Option<Guard>,
        state: &mut State,
        io: &mut Io,
    ) -> Result<Option<(Token, Slot)>, Unavailable> {
        let nth = |run: &Assign| {
            let offset = covered.to_raw().checked_sub(run.first.above().to_raw()).filter(|_| run.color == color)?;
            offset.checked_div(run.records.into())
        };
        let Some((token, _, first, upto)) = self.find_missing(&state.sessions, nth) else { return Ok(None) };
        let is_complete = records.len() as u64 == upto.to_raw() - first.to_raw();
        let records = records.into_iter().map(|(_, record)| record).collect();
        let local = state.sessions.slot(token);
        let Some(append) = Append::guarded(token, color, condition, records).ok().filter(|_| is_complete) else {
            return if local.is_some() { Ok(None) } else { Err(Unavailable) };
        };
        self.verifier.confirm(token);
        if local.is_some_and(|slot| slot.identity.matches(Identity::of(&append))) {
            mark!("a doubted append is confirmed");
            self.unblock(state, io);
            return Ok(None);
        }
        state.sessions.drop_conflicting(token, io);
        self.requested.insert(token, Pull::Numbered);
        self.stage(Arc::new(append), &mut state.sessions, io);
        Ok(local.map(|slot| (token, slot)))
    }

    /// Finds a missing or unconfirmed append of a blocked entry, and returns its token, color, first number and
    /// exclusive end. `nth` gives the append's index in a run.
    fn find_missing(
        &self,
        sessions: &SessionTable,
        nth: impl Fn(&Assign) -> Option<u64>,
    ) -> Option<(Token, Color, SeqNum, SeqNum)> {
        self.blocked.iter().flat_map(|entry| runs_of(entry)).find_map(|run| {
            let nth = nth(run).filter(|nth| *nth < run.tokens.into())?;
            let token = Token { seq: run.token.seq + nth, ..run.token };
            let first = run.first.plus((nth as u32).checked_mul(run.records)?)?;
            let is_missing = sessions.open.get(&token.session)?.get(token.seq).is_none();
            (is_missing || self.verifier.is_unconfirmed(token)).then_some((
                token,
                run.color,
                first,
                first.plus(run.records)?,
            ))
        })
    }
}
