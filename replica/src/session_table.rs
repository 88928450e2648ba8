//! The open and the recently closed sessions, and the total of the staged appends. One session is a [`Session`].

use std::collections::VecDeque;

use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::peer::{Staged, ToLeader};
use flexlog_protocol::{Append, Color, Lsn, SessionId, ShardId, Token, limit};
use rustc_hash::FxHashMap;
use uuid::Uuid;

use crate::io::Io;
use crate::session::{Identity, Session, Slot, SlotState};
use crate::writes::Write;

/// The most closed sessions that are kept, together with their appends.
const MAX_CLOSED: usize = 32_768;

/// The count and total size of unnumbered appends.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    pub(crate) tokens: usize,
    pub(crate) bytes: u64,
}

impl Usage {
    pub(crate) fn add(&mut self, slot: Slot) {
        self.tokens += 1;
        self.bytes += u64::from(slot.bytes);
    }

    pub(crate) fn remove(&mut self, slot: Slot) {
        self.tokens = self.tokens.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(u64::from(slot.bytes));
    }
}

/// The latest sessions whose closing has committed. They give retries their final outcomes, and are in no checkpoint.
#[derive(Debug, Default)]
struct Closed {
    sessions: FxHashMap<SessionId, Box<Session>>,
    /// Oldest first, each with its share of [`MAX_CLOSED`].
    order: VecDeque<(SessionId, usize)>,
    weight: usize,
}

impl Closed {
    fn insert(&mut self, id: SessionId, mut session: Box<Session>) {
        session.compact();
        let weight = 1 + session.capacity();
        self.sessions.insert(id, session);
        self.order.push_back((id, weight));
        self.weight += weight;
        while let Some((oldest, weight)) = self.order.pop_front_if(|_| self.weight > limit!(MAX_CLOSED)) {
            self.sessions.remove(&oldest);
            self.weight -= weight;
        }
    }
}

/// The sessions as of the last entry of the log, committed or not.
#[derive(Debug, Default)]
pub(crate) struct SessionTable {
    pub(crate) open: FxHashMap<SessionId, Box<Session>>,
    closed: Closed,
    pub(crate) usage: Usage,
    nonces: FxHashMap<Uuid, SessionId>,
    /// The number of nonces by their first half, which names a principal while rights are on.
    by_prefix: FxHashMap<u64, usize>,
}

impl SessionTable {
    /// An open or recently closed session.
    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.open.get(&id).or_else(|| self.closed.sessions.get(&id)).map(Box::as_ref)
    }

    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.open.get_mut(&id).or_else(|| self.closed.sessions.get_mut(&id)).map(Box::as_mut)
    }

    pub(crate) fn count_with_prefix(&self, prefix: u64) -> usize {
        self.by_prefix.get(&prefix).copied().unwrap_or_default()
    }

    fn insert_nonce(&mut self, nonce: Uuid, id: SessionId) {
        if self.nonces.insert(nonce, id).is_none() {
            *self.by_prefix.entry(nonce.as_u64_pair().0).or_default() += 1;
        }
    }

    /// Asks the leader to close a session, and accepts no new append in it.
    pub(crate) fn request_close(&mut self, id: SessionId, io: &mut Io) {
        if let Some(session) = self.open.get_mut(&id) {
            session.is_closing = true;
            io.send_leader(ToLeader::CloseSession { session: id });
        }
    }

    pub(crate) fn slot(&self, token: Token) -> Option<Slot> {
        self.open.get(&token.session)?.get(token.seq)
    }

    fn slot_mut(&mut self, token: Token) -> Option<&mut Slot> {
        self.open.get_mut(&token.session)?.get_mut(token.seq)
    }

    pub(crate) fn by_nonce(&self, nonce: Uuid) -> Option<SessionId> {
        self.nonces.get(&nonce).copied()
    }

    pub(crate) fn insert(&mut self, id: SessionId, session: Session) {
        self.insert_nonce(session.nonce, id);
        self.open.insert(id, Box::new(session));
    }

    /// Handles the entry that closes a session. The session is removed when that entry commits.
    pub(crate) fn on_closing(&mut self, id: SessionId) {
        self.open.entry(id).and_modify(|session| session.is_closing = true);
        self.release_nonce(id);
    }

    fn release_nonce(&mut self, id: SessionId) {
        if let Some(session) = self.open.get(&id).filter(|session| self.by_nonce(session.nonce) == Some(id)) {
            self.nonces.remove(&session.nonce);
            let (prefix, _) = session.nonce.as_u64_pair();
            match self.by_prefix.get_mut(&prefix) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.by_prefix.remove(&prefix),
            }
        }
    }

    /// Undoes [`Self::release_nonce`] when the closing entry is truncated.
    pub(crate) fn reclaim_nonce(&mut self, id: SessionId) {
        if let Some(session) = self.open.get(&id).filter(|session| self.by_nonce(session.nonce).is_none()) {
            self.insert_nonce(session.nonce, id);
        }
    }

    /// Removes a session without keeping it for retries.
    pub(crate) fn remove(&mut self, id: SessionId) -> Option<Box<Session>> {
        self.release_nonce(id);
        self.open.remove(&id)
    }

    /// Applies the closing of a session, and returns its appends that have no number.
    pub(crate) fn close(&mut self, shard: ShardId, id: SessionId) -> Option<Vec<(Token, Slot)>> {
        let session = self.remove(id)?;
        let dropped = session.unnumbered().inspect(|(_, slot)| self.usage.remove(*slot));
        let dropped = dropped.map(|(seq, slot)| (Token { shard, session: id, seq }, slot)).collect();
        self.closed.insert(id, session);
        Some(dropped)
    }

    /// The appends that the store has and no entry numbers. Sorted, so that the same history gives the same report.
    pub(crate) fn staged(&self, io: &Io) -> Vec<Staged> {
        let mut staged: Vec<_> = self.open.keys().flat_map(|id| self.staged_in(*id, io)).collect();
        staged.sort_unstable_by_key(|staged| staged.token);
        staged
    }

    /// The staged appends of one session.
    fn staged_in(&self, id: SessionId, io: &Io) -> impl Iterator<Item = Staged> {
        let slots = self.open.get(&id).into_iter().flat_map(|session| session.staged());
        slots.map(move |(seq, slot)| slot.report(Token { shard: io.shard, session: id, seq }, io.compares_times))
    }

    /// The sessions that were opened at or below `commit`, sorted.
    pub(crate) fn committed(&self, commit: Lsn) -> Vec<(SessionId, &Session)> {
        let committed = self.open.iter().filter(|(id, _)| id.lsn <= commit);
        let mut sessions: Vec<_> = committed.map(|(id, session)| (*id, &**session)).collect();
        sessions.sort_unstable_by_key(|(id, _)| *id);
        sessions
    }

    pub(crate) fn on_buffered(&mut self, token: Token) {
        if let Some(slot) = self.slot_mut(token).filter(|slot| slot.state == SlotState::Staging) {
            slot.state = SlotState::Buffered;
        }
    }

    /// Marks an append as durable. Returns its slot from before.
    pub(crate) fn on_staged(&mut self, token: Token) -> Option<Slot> {
        let slot = self.slot_mut(token).filter(|slot| slot.state != SlotState::Staged)?;
        let before = *slot;
        if !slot.is_numbered() {
            slot.state = SlotState::Staged;
        }
        Some(before)
    }

    /// Drops an append whose token an entry has numbered for other records.
    pub(crate) fn drop_conflicting(&mut self, token: Token, io: &mut Io) {
        if let Some(session) = self.open.get_mut(&token.session)
            && let Some(slot) = session.get(token.seq)
        {
            session.clear(token.seq);
            self.usage.remove(slot);
            io.writes.ignore(|write| write == Write::Stage(token));
            io.drop_staged(vec![token]);
        }
    }

    /// Drops staged appends that a numbered append of their session and color has overtaken: leaders number in order,
    /// and this leader has no report of them from here. If a client has abandoned an append, its successors may be
    /// forgotten here. Such an append is dropped for a new leader, but kept for a leader that has its report and relies
    /// on it.
    pub(crate) fn drop_overtaken(&mut self, is_new_leader: bool, io: &mut Io) {
        let mut dropped = Vec::new();
        for (id, session) in self.open.iter_mut().filter(|(_, session)| session.staged().next().is_some()) {
            let numbered = session.numbered();
            for (seq, slot) in session.staged().collect::<Vec<_>>() {
                if is_new_leader && seq < session.base() || is_overtaken(&numbered, slot.color, seq) {
                    session.clear(seq);
                    self.usage.remove(slot);
                    dropped.push(Token { shard: io.shard, session: *id, seq });
                }
            }
        }
        dropped.sort_unstable();
        io.drop_staged(dropped);
    }

    /// Drops the abandoned appends that a committed one has overtaken. A restart may have brought them back, and they
    /// would take the space of new ones until the next leader.
    pub(crate) fn drop_abandoned(&mut self, committed: Token, color: Color, io: &mut Io) {
        let Some(session) = self.open.get_mut(&committed.session) else { return };
        let mut dropped = Vec::new();
        for (seq, slot) in session.abandoned_before(color, committed.seq) {
            session.clear(seq);
            self.usage.remove(slot);
            dropped.push(Token { seq, ..committed });
        }
        io.drop_staged(dropped);
    }

    /// Drops the unnumbered appends of some colors as if they had been refused, so that no later one overtakes them,
    /// and returns them.
    pub(crate) fn drop_staged(&mut self, is_dropped: impl Fn(Color) -> bool, io: &mut Io) -> Vec<(Token, Slot)> {
        let mut tokens = Vec::new();
        for (id, session) in &self.open {
            let dropped = session.unnumbered().filter(|(_, slot)| is_dropped(slot.color));
            tokens.extend(dropped.map(|(seq, _)| Token { shard: io.shard, session: *id, seq }));
        }
        tokens.sort_unstable();
        // Writes in flight for them must not be reported.
        io.writes.ignore(|write| matches!(write, Write::Stage(token) if tokens.binary_search(&token).is_ok()));
        io.drop_staged(tokens.clone());
        tokens.into_iter().filter_map(|token| Some((token, self.unstage(token, AppendRefusal::NotReady)?))).collect()
    }

    /// Removes an admitted append, and records it as refused.
    pub(crate) fn unstage(&mut self, token: Token, why: AppendRefusal) -> Option<Slot> {
        let session = self.open.get_mut(&token.session)?;
        let slot = session.get(token.seq)?;
        session.clear(token.seq);
        session.refuse(slot.color, token.seq, why);
        self.usage.remove(slot);
        Some(slot)
    }

    /// Sets the size and the identity of a recovered append, if it is staged.
    pub(crate) fn describe_staged(&mut self, append: &Append) {
        let token = append.token();
        let Some(session) = self.open.get_mut(&token.session) else { return };
        let Some(old) = session.get(token.seq).filter(|slot| !slot.is_numbered()) else { return };
        let new = Slot { bytes: Slot::bytes_of(append), identity: Identity::of(append), ..old };
        session.put(token.seq, new);
        self.usage.remove(old);
        self.usage.add(new);
    }

    /// Takes over from `old` what no snapshot has: the closing and the closed sessions.
    pub(crate) fn succeed(&mut self, old: Self) {
        self.closed = old.closed;
        for (id, old) in old.open {
            if let Some(session) = self.open.get_mut(&id) {
                session.is_closing = old.is_closing;
            }
        }
    }
}

/// Whether a later append to `color` is among [`Session::numbered`]: then this one will not get a number.
pub(crate) fn is_overtaken(numbered: &FxHashMap<Color, u64>, color: Color, seq: u64) -> bool {
    numbered.get(&color).is_some_and(|last| *last > seq)
}
