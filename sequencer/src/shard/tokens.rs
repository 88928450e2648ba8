//! Open sessions, and the tokens that some members have reported and whose numbers are not committed yet.
//!
//! It relies on members to report a token only before they acknowledge the entry that numbers it, on a stream that
//! keeps that order. So a token can be forgotten when this entry commits: no member reports it afterwards. Until then a
//! repeated report has no effect. It guarantees that a token becomes complete once, and only when every member has
//! reported the same append, or the anchor has and no member is known to disagree (I2).
//!
//! It also guarantees that a session's appends to one color are *released* for numbering in the order of their seqs
//! (I13): a complete token waits for earlier ones that some member has, and a token reported after a later one was
//! released is never released. That loses nothing, since members accept a session's appends to a color in order.
//!
//! If members report different appends under one token, clones share the session. That token and the later ones are
//! dropped unless they are released, and the session is closed.
//!
//! This is the leader's hot path, with three reports for each token. It looks up the session and the color once for
//! each run of tokens, and the seq once for each token.

mod sessions;

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use flexlog_protocol::fast_path::entry_digest;
use flexlog_protocol::limits::{COMPLETION_DELAY_MICROS, TOKEN_WINDOW};
use flexlog_protocol::peer::Staged;
use flexlog_protocol::{Assign, Color, SessionId, ShardId, Time, Token, limit, mark};
use rustc_hash::{FxHashMap, FxHashSet};
use uuid::Uuid;

use super::members::MemberSet;
use crate::checks::Ignored;

/// Up to this many queued tokens, a late one also gets three early retries.
const FEW_TOKENS: usize = 256;
/// A late token is retried once in this many delays, which is well within a member's timeout.
const DELAYS_PER_RETRY: u32 = 10;
/// With fewer queues in a session, pruning them is not worth the time.
const MIN_QUEUES_TO_PRUNE: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Tokens {
    shard: ShardId,
    /// The members that must report a token for it to be complete.
    needed: MemberSet,
    /// The member whose report is enough instead.
    pub(super) anchor: Option<usize>,
    sessions: FxHashMap<SessionId, Session>,
    /// Tokens numbered by uncommitted entries of earlier incarnations. A member that lacks those may report them as
    /// staged.
    numbered: FxHashSet<Token>,
    /// Nonces that are certain to name an open session: one opened in this incarnation, or a recovered one, whose nonce
    /// is unknown. In the second case members map the session recorded here to the earlier one. That is harmless: it
    /// stays unused, and is closed as idle. Missing a session that a client uses would be harmful.
    nonces: FxHashSet<Uuid>,
    /// Tokens in the order of their first report, each with the time at which it is late.
    incomplete: VecDeque<(Time, Token)>,
    /// The sessions that may have pending tokens. Most sessions of a busy shard are idle.
    active: FxHashSet<SessionId>,
    /// All sessions, by a lower bound on their last use.
    by_use: BTreeSet<(Time, SessionId)>,
    /// Idle sessions are not closed before this time.
    next_sweep: Time,
    /// The sessions that are closed once their pending tokens have committed. They get no new ones.
    closing: BTreeSet<SessionId>,
    /// Until then, they wait to share a sync with other entries.
    defer_closing: Option<Time>,
}

#[derive(Debug, Default)]
struct Session {
    nonce: Option<Uuid>,
    last_used: Time,
    /// Its key in [`Tokens::by_use`].
    indexed_at: Time,
    /// Pending tokens by seq, bounded by the members' limit on staged appends.
    pending: FxHashMap<u64, Pending>,
    queues: Queues,
    gaps: Gaps,
}

/// Finds out whether the anchor has skipped a seq. Other members may have that append, and would keep it for as long as
/// the session lives if a later one were numbered before they have reported it.
#[derive(Debug, Default)]
struct Gaps {
    /// The highest seq that was complete.
    complete: u64,
    /// The latest consecutive seqs that the anchor has reported.
    run: Range<u64>,
}

impl Gaps {
    /// Records a report of the anchor. Returns whether it follows a complete append without a gap.
    fn follows_on(&mut self, seq: u64) -> bool {
        let start = if seq == self.run.end { self.run.start } else { seq };
        self.run = start..seq.saturating_add(1);
        start <= self.complete.saturating_add(1)
    }
}

/// The order in which a session's tokens are released, color by color.
#[derive(Debug, Default)]
struct Queues {
    by_color: FxHashMap<Color, Queue>,
    /// The watermark of every color without a queue.
    watermark: u64,
    /// The number of queues above which they are pruned.
    prune_at: usize,
}

/// A session's tokens for one color.
#[derive(Debug, Default)]
struct Queue {
    /// The seqs that are pending and not released, ascending.
    waiting: VecDeque<u64>,
    /// The number of complete tokens in `waiting`.
    complete: usize,
    /// The last seq that was released or skipped: earlier ones come too late.
    watermark: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pending {
    color: Color,
    records: u32,
    digest: u64,
    /// The members that have staged the append.
    holders: MemberSet,
    /// The members that were told to pull it. They stage no later append of its session before it.
    pulling: MemberSet,
    /// Whether every needed member, or the anchor, has reported the token.
    complete: bool,
    /// Whether an entry numbers it.
    has_entry: bool,
    /// The delays that have passed since it can be pulled.
    times_late: u32,
}

impl Pending {
    /// The members whose report is awaited; none once the token is complete.
    fn lacking(&self, needed: MemberSet) -> MemberSet {
        if self.complete { MemberSet::default() } else { needed - self.holders }
    }

    /// Whether the token can complete without its client, because a member has it.
    fn may_complete(&self, needed: MemberSet) -> bool {
        !(self.holders & needed).is_empty()
    }
}

impl Queues {
    fn queue_mut(&mut self, color: Color) -> &mut Queue {
        if self.by_color.len() > self.prune_at.max(limit!(MIN_QUEUES_TO_PRUNE)) {
            // No client has this many seqs open, so it has given up any append that arrives so late.
            let newest = self.by_color.values().map(|q| q.waiting.back().map_or(0, |seq| *seq).max(q.watermark)).max();
            let watermark = newest.unwrap_or_default().saturating_sub(limit!(TOKEN_WINDOW)).max(self.watermark);
            self.by_color.retain(|_, queue| !queue.waiting.is_empty() || queue.watermark > watermark);
            self.watermark = watermark;
            self.prune_at = 2 * self.by_color.len();
        }
        self.by_color.entry(color).or_insert_with(|| Queue { watermark: self.watermark, ..Queue::default() })
    }
}

impl Queue {
    /// Adds a seq that is not queued yet.
    fn insert(&mut self, seq: u64) {
        let is_last = self.waiting.back().is_none_or(|last| *last < seq);
        let at = if is_last { self.waiting.len() } else { self.waiting.partition_point(|other| *other < seq) };
        self.waiting.insert(at, seq);
    }

    /// Drops the waiting tokens from `first` on.
    fn drop_from(&mut self, first: u64, pending: &mut FxHashMap<u64, Pending>) {
        while let Some(seq) = self.waiting.pop_back_if(|seq| *seq >= first) {
            let was_complete = pending.remove(&seq).is_some_and(|token| token.complete);
            self.complete = self.complete.saturating_sub(was_complete.into());
        }
    }

    /// Records that a token is complete. Returns whether it is released at once and alone, which needs no further
    /// lookup.
    fn mark_complete(&mut self, seq: u64) -> bool {
        let alone = self.complete == 0 && self.waiting.front() == Some(&seq);
        if alone {
            self.waiting.pop_front();
            self.watermark = seq;
        } else {
            self.complete += 1;
        }
        alone
    }

    /// Releases complete tokens up to the first that waits for a member. Skips tokens that no member has any more.
    /// `session_token` is any token of the session.
    fn release(
        &mut self,
        needed: MemberSet,
        pending: &mut FxHashMap<u64, Pending>,
        session_token: Token,
        out: &mut Vec<Staged>,
    ) {
        while self.complete > 0
            && let Some(seq) = self.waiting.front().copied()
        {
            match pending.get(&seq) {
                Some(&Pending { complete: true, color, records, digest, .. }) => {
                    self.complete -= 1;
                    out.push(Staged { token: Token { seq, ..session_token }, color, records, digest });
                }
                Some(token) if token.may_complete(needed) => return,
                _ => _ = pending.remove(&seq),
            }
            self.waiting.pop_front();
            self.watermark = seq;
        }
    }
}

/// A late token: the members that have it, and those that must pull it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LateToken {
    pub(super) token: Token,
    pub(super) holders: MemberSet,
    pub(super) lacking: MemberSet,
}

impl Tokens {
    pub(super) fn new(shard: ShardId, needed: MemberSet) -> Self {
        Self { shard, needed, ..Self::default() }
    }

    pub(super) fn needed(&self) -> MemberSet {
        self.needed
    }

    pub(super) fn pending(&self) -> usize {
        self.active().map(|(_, session)| session.pending.len()).sum()
    }

    fn active(&self) -> impl Iterator<Item = (&SessionId, &Session)> {
        self.active.iter().filter_map(|id| self.sessions.get_key_value(id))
    }

    /// The earliest time at which [`Tokens::take_late`] or [`Tokens::close_idle`] may have work.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.incomplete
            .front()
            .map(|(deadline, _)| *deadline)
            .into_iter()
            .chain(self.next_expiry())
            .chain(self.defer_closing)
            .min()
    }

    /// Records a member's reports. Returns the released tokens, and the conflicts to send to the member.
    pub(super) fn report(
        &mut self,
        now: Time,
        slot: usize,
        reports: &[Staged],
        ignored: &mut Ignored,
    ) -> (Vec<Staged>, Vec<Token>) {
        let mut released = Vec::new();
        let mut conflicts = Vec::new();
        let needed = self.needed;
        let is_anchor = self.anchor == Some(slot);
        for session_reports in reports.chunk_by(|one, next| one.token.session == next.token.session) {
            let first = session_reports[0].token;
            let Some(Session { last_used, pending, queues, gaps, .. }) = self.sessions.get_mut(&first.session) else {
                ignored.stale += session_reports.len() as u64;
                continue;
            };
            *last_used = now;
            self.active.insert(first.session);
            let mut is_closing = self.closing.contains(&first.session);
            let mut first_conflict = u64::MAX;
            for color_reports in session_reports.chunk_by(|one, next| one.color == next.color) {
                let queue = queues.queue_mut(color_reports[0].color);
                for staged in color_reports {
                    let Staged { token, color, records, digest } = *staged;
                    if token.shard != self.shard || records == 0 {
                        ignored.malformed += 1;
                        continue;
                    }
                    let known = match pending.entry(token.seq) {
                        _ if self.numbered.contains(&token) => continue,
                        Entry::Occupied(known) if token.seq > first_conflict && !known.get().complete => continue,
                        Entry::Occupied(known) => known.into_mut(),
                        Entry::Vacant(_) if is_closing || token.seq <= queue.watermark => continue,
                        Entry::Vacant(free) => {
                            self.incomplete.push_back((now.after(COMPLETION_DELAY_MICROS), token));
                            queue.insert(token.seq);
                            free.insert(Pending { color, records, digest, ..Pending::default() })
                        }
                    };
                    if (known.color, known.records, known.digest) != (color, records, digest) {
                        known.holders.remove(slot);
                        first_conflict = first_conflict.min(token.seq);
                        is_closing = true;
                    } else if known.holders.insert(slot)
                        && !known.complete
                        && (is_anchor && gaps.follows_on(token.seq) || needed.is_subset(known.holders))
                    {
                        known.complete = true;
                        gaps.complete = gaps.complete.max(token.seq);
                        if queue.mark_complete(token.seq) {
                            released.push(*staged);
                        } else {
                            queue.release(needed, pending, token, &mut released);
                        }
                    }
                }
            }
            self.defer_closing.take_if(|_| is_closing);
            if first_conflict < u64::MAX {
                mark!("members report different appends");
                queues.by_color.values_mut().for_each(|queue| queue.drop_from(first_conflict, pending));
                self.closing.insert(first.session);
                conflicts.push(Token { seq: first_conflict, ..first });
            }
        }
        (released, conflicts)
    }

    /// The digest of an entry with these runs. `None` if it has none, or their tokens are forgotten.
    pub(super) fn digest(&self, runs: &[Assign]) -> Option<u64> {
        let digests = runs.iter().flat_map(|run| {
            let session = self.sessions.get(&run.token.session);
            run.each().map(move |(token, _)| Some(session?.pending.get(&token.seq)?.digest))
        });
        entry_digest(digests).filter(|_| !runs.is_empty())
    }

    /// Records tokens that an earlier incarnation numbered, in an entry that some member lacks.
    pub(super) fn mark_numbered(&mut self, run: &Assign) {
        self.numbered.extend(run.each().map(|(token, _)| token));
        self.advance_past(run);
    }

    /// Raises the watermark past a numbered run, so that earlier tokens of its session and color are ignored.
    pub(super) fn advance_past(&mut self, run: &Assign) {
        if let Some(session) = self.sessions.get_mut(&run.token.session) {
            let queue = session.queues.queue_mut(run.color);
            queue.watermark = queue.watermark.max(run.token.seq + u64::from(run.tokens) - 1);
        }
    }

    /// Discards tokens whose numbers are committed.
    pub(super) fn forget(&mut self, run: &Assign) {
        if !self.numbered.is_empty() {
            run.each().for_each(|(token, _)| _ = self.numbered.remove(&token));
        }
        if let Some(session) = self.sessions.get_mut(&run.token.session) {
            (0..u64::from(run.tokens)).for_each(|i| _ = session.pending.remove(&(run.token.seq + i)));
            if session.pending.is_empty() {
                self.active.remove(&run.token.session);
            }
        }
    }

    /// Discards a released token that gets no number.
    pub(super) fn abandon(&mut self, token: Token) {
        self.sessions.get_mut(&token.session).map(|session| session.pending.remove(&token.seq));
    }

    /// Discards all tokens of a color, so that none is numbered or pulled.
    pub(super) fn abandon_color(&mut self, color: Color) {
        for session in self.sessions.values_mut() {
            if session.queues.by_color.remove(&color).is_some() {
                session.pending.retain(|_, pending| pending.color != color);
            }
        }
    }

    /// Whether a token of this color may yet be numbered, or its number is not committed.
    pub(super) fn has(&self, color: Color) -> bool {
        let mut pending = self.active().flat_map(|(_, session)| session.pending.values());
        pending.any(|pending| pending.color == color && (pending.complete || pending.may_complete(self.needed)))
    }

    // ---- view changes ----

    /// Sets the members that must report a token. Returns the tokens that this releases.
    pub(super) fn set_needed(&mut self, now: Time, needed: MemberSet) -> Vec<Staged> {
        self.needed = needed;
        self.recount(now)
    }

    /// Applies a member's repeated report. It has only `staged`, since a restart or its disk may have lost appends, even
    /// of released tokens. Unreleased ones that no member has are discarded. Returns the tokens that this releases.
    pub(super) fn resync(&mut self, now: Time, slot: usize, staged: &[Staged]) -> Vec<Staged> {
        let has: FxHashSet<_> = staged.iter().map(|staged| (staged.token.session, staged.token.seq)).collect();
        for (id, Session { pending, queues, .. }) in &mut self.sessions {
            for (seq, known) in pending.iter_mut() {
                known.pulling.remove(slot);
                if !has.contains(&(*id, *seq)) {
                    known.holders.remove(slot);
                }
            }
            for queue in queues.by_color.values_mut() {
                queue.waiting.retain(|seq| {
                    let is_lost = pending.get(seq).is_some_and(|it| it.holders.is_empty());
                    !(is_lost && pending.remove(seq).is_some())
                });
            }
        }
        self.recount(now)
    }

    /// Recomputes which unreleased tokens are complete. Returns the released ones, in order. Tokens that are no longer
    /// complete become late at once, keeping the order in which members must pull them.
    fn recount(&mut self, now: Time) -> Vec<Staged> {
        let mut released = Vec::new();
        let mut late = Vec::new();
        for (session, Session { pending, queues, .. }) in &mut self.sessions {
            let token = |seq| Token { shard: self.shard, session: *session, seq };
            for queue in queues.by_color.values_mut() {
                queue.complete = 0;
                for seq in &queue.waiting {
                    let Some(known) = pending.get_mut(seq) else { continue };
                    let was_complete = std::mem::replace(&mut known.complete, self.needed.is_subset(known.holders));
                    queue.complete += usize::from(known.complete);
                    late.extend((was_complete && !known.complete).then(|| token(*seq)));
                }
                queue.release(self.needed, pending, token(0), &mut released);
            }
        }
        late.into_iter().rev().for_each(|token| self.incomplete.push_front((now, token)));
        released.sort_unstable_by_key(|staged| staged.token);
        released
    }

    /// Puts back a released token for which no number was requested. [`Tokens::set_needed`] comes next.
    pub(super) fn requeue(&mut self, token: Token) {
        // If its session was closed, its numbers would only become holes.
        if let Some(Session { pending, queues, .. }) = self.sessions.get_mut(&token.session)
            && let Some(known) = pending.get(&token.seq)
        {
            mark!("a view change requeues an append");
            let queue = queues.queue_mut(known.color);
            queue.insert(token.seq);
            queue.watermark = queue.watermark.min(token.seq - 1);
        }
    }

    /// Whether one of these members has reported each token that was complete and is not settled, other than `except`.
    pub(super) fn all_held_by(&self, members: MemberSet, except: &FxHashSet<Token>) -> bool {
        self.active().all(|(id, session)| {
            let lacking = session.pending.iter().filter(|(_, it)| it.complete && (it.holders & members).is_empty());
            lacking.map(|(&seq, _)| Token { shard: self.shard, session: *id, seq }).all(|it| except.contains(&it))
        })
    }

    /// Discards a replica's reports.
    pub(super) fn forget_member(&mut self, slot: usize) {
        for pending in self.sessions.values_mut().flat_map(|session| session.pending.values_mut()) {
            pending.holders.remove(slot);
            pending.pulling.remove(slot);
        }
    }

    // ---- incomplete tokens ----

    pub(super) fn has_incomplete(&self) -> bool {
        !self.incomplete.is_empty()
    }

    /// The lowest token that some members have and others lack; if `is_paused`, also one that all of them have.
    pub(super) fn first_blocked(&self, is_paused: bool) -> Option<Token> {
        let is_blocked =
            |pending: &Pending| if pending.complete { is_paused } else { pending.may_complete(self.needed) };
        let first_of = |(id, session): (&SessionId, &Session)| {
            let seq = session.pending.iter().filter(|(_, pending)| is_blocked(pending)).map(|(seq, _)| *seq).min()?;
            Some(Token { shard: self.shard, session: *id, seq })
        };
        self.active().filter_map(first_of).min()
    }

    /// The members that lack a token which they can pull from a member that is not `stalled`.
    pub(super) fn lacking(&self, stalled: MemberSet) -> MemberSet {
        let awaited = self.incomplete.iter().filter_map(|(_, token)| self.awaited(*token));
        awaited
            .filter(|late| !late.holders.is_subset(stalled))
            .fold(MemberSet::default(), |all, late| all | late.lacking)
    }

    /// The members that have a token which others were told to pull.
    pub(super) fn sources(&self) -> MemberSet {
        let queued = self.incomplete.iter();
        let pending = queued.filter_map(|(_, token)| self.sessions.get(&token.session)?.pending.get(&token.seq));
        let pulled = pending.filter(|it| !(it.lacking(self.needed) & it.pulling).is_empty());
        pulled.fold(MemberSet::default(), |all, it| all | it.holders)
    }

    /// The members that have and that lack a token. `None` if it waits for no report.
    fn awaited(&self, token: Token) -> Option<LateToken> {
        let pending = self.sessions.get(&token.session)?.pending.get(&token.seq)?;
        let lacking = pending.lacking(self.needed);
        // Nothing can be pulled from a former member.
        (!lacking.is_empty()).then_some(LateToken { token, holders: pending.holders & self.needed, lacking })
    }

    /// Drops the oldest queued tokens that wait for no report, so that [`Tokens::next_deadline`] is accurate.
    pub(super) fn prune_incomplete(&mut self) {
        while self.incomplete.front().is_some_and(|(_, token)| self.awaited(*token).is_none()) {
            self.incomplete.pop_front();
        }
    }

    /// Adds the earlier tokens of a late one that have no entry, and that its members neither have nor pull yet. They
    /// are pulled first, or they could be lost while it is numbered (I13).
    fn add_earlier(&mut self, late: LateToken, color: Color, list: &mut Vec<LateToken>) {
        for (&seq, it) in
            self.sessions.get_mut(&late.token.session).into_iter().flat_map(|session| &mut session.pending)
        {
            let lacking = late.lacking - it.holders - it.pulling;
            if seq < late.token.seq && it.color == color && !it.has_entry && !lacking.is_empty() {
                it.pulling = it.pulling | lacking;
                list.push(LateToken { token: Token { seq, ..late.token }, holders: late.holders, lacking });
            }
        }
    }

    /// Notes that an entry numbers a token. Returns false if its session is closed.
    pub(super) fn note_entry(&mut self, token: Token) -> bool {
        let Some(session) = self.sessions.get_mut(&token.session) else { return false };
        session.pending.entry(token.seq).and_modify(|pending| pending.has_entry = true);
        true
    }

    /// Returns the late tokens, and queues each again with the same delay. Soon each is returned only once in
    /// [`DELAYS_PER_RETRY`] delays, so that a slow member's backlog does not keep growing.
    pub(super) fn take_late(&mut self, now: Time, unreachable: MemberSet) -> Vec<LateToken> {
        let mut list = Vec::new();
        let are_few = self.incomplete.len() <= limit!(FEW_TOKENS);
        let mut latest = FxHashMap::default();
        while let Some((_, token)) = self.incomplete.pop_front_if(|(deadline, _)| *deadline <= now) {
            if let Some(late) = self.awaited(token)
                && let Some(pending) = self.sessions.get_mut(&token.session).and_then(|s| s.pending.get_mut(&token.seq))
            {
                // An unreachable member is awaited, or dropped. What it has is unknown until it reports again.
                let late =
                    LateToken { holders: late.holders - unreachable, lacking: late.lacking - unreachable, token };
                let can_pull = !late.holders.is_empty() && !late.lacking.is_empty();
                pending.times_late = if can_pull { pending.times_late.saturating_add(1) } else { 0 };
                let is_due = match pending.times_late {
                    0 => false,
                    1 => true,
                    2 | 3 | 5 => are_few,
                    times => times.is_multiple_of(DELAYS_PER_RETRY),
                };
                if is_due {
                    pending.pulling = pending.pulling | late.lacking;
                    let known: &mut LateToken =
                        latest.entry((token.session, pending.color, late.lacking)).or_insert(late);
                    if known.token < token {
                        *known = late;
                    }
                    list.push(late);
                }
                self.incomplete.push_back((now.after(COMPLETION_DELAY_MICROS), token));
            }
        }
        for ((_, color, _), late) in latest {
            self.add_earlier(late, color, &mut list);
        }
        list.sort_by_key(|late| late.token);
        list
    }
}

#[cfg(test)]
mod tests;
