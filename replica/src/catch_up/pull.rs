//! Appends the leader's entries to the log. An entry that numbers a missing append is blocked, with all later entries,
//! until the append has arrived from its client or has been pulled from a peer. So is one that needs pages of tags.

mod answers;
mod in_flight;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use flexlog_protocol::fast_path::Reporting;
use flexlog_protocol::limits::COMPLETION_DELAY_MICROS;
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::{Assign, Body, Entry, Lsn, ReplicaId, SeqNum, SessionId, Time, Token, View, limit, mark};
use rustc_hash::FxHashMap;

use self::in_flight::InFlight;
use super::verify::{Verdict, Verifier};
use crate::io::Io;
use crate::log::view_of;
use crate::message::{CopyPurpose, Persist};
use crate::session::{Slot, SlotState};
use crate::session_table::SessionTable;
use crate::state::{Origin, State, runs_of};
use crate::tags::{Misses, PAGE_ADVICE};

/// Microseconds after which a pull or its answer is presumed lost, and the next member is asked.
const RETRY_MICROS: u64 = 200_000;
/// The maximum number of pulls retried at once, so that a slow member does not get more work with each retry.
const MAX_RETRIED: usize = 1024;
/// The most appends of committed entries that a learner pulls at once, and the most such entries in one sync.
const MAX_REPLAYED: usize = 1024;
/// How long an entry waits for appends that are probably on their way from their client, in microseconds.
const GRACE_MICROS: u64 = 1_000;
/// How long a member with a damaged page accepts no entries, in microseconds. Its leader then drops it, and it copies
/// all tags from another member. If that does not happen, it continues, and stops at an entry that needs the page.
const ABSTAIN_MICROS: u64 = 5_000_000;

/// Holds back the leader's entries until the appends that they number have been fetched from a peer.
#[derive(Debug, Default)]
pub(crate) struct Puller {
    /// Appends requested from a peer. They stay until the store has accepted them, so that none overtakes one that it
    /// refuses for lack of space (I13).
    requested: BTreeMap<Token, Pull>,
    /// The pulls that were in flight when a color was last forgotten. Their colors are unknown until their answers
    /// arrive.
    outdated: BTreeSet<Token>,
    /// The append that was last pulled again because a later one arrived first, and until when that is not repeated.
    last_repull: Option<(Token, Time)>,
    next_bulk_repull: Time,
    /// The pulls whose answers came too early and were dropped, each with the peer that answered.
    overtaking: BTreeMap<Token, ReplicaId>,
    /// Those of them for which the store has since accepted an earlier append. The next `unblock` repeats them.
    due: Vec<(Token, ReplicaId)>,
    blocked: VecDeque<Arc<Entry>>,
    /// The entries after the blocked ones, whose appends are not pulled yet. Only a learner has any.
    backlog: VecDeque<Arc<Entry>>,
    /// The leader's commit.
    commit: Lsn,
    /// The time and round number of the next retry for blocked entries.
    retry: Option<(Time, usize)>,
    /// The donor of the last copy. It is asked first: others may lack the end of the log.
    pub(crate) last_donor: Option<ReplicaId>,
    /// The member whose reports the leader numbers, or did. It is asked before all others.
    pub(crate) anchor: Option<ReplicaId>,
    /// The peer that last answered a pull with its append.
    last_source: Option<ReplicaId>,
    /// When the missing appends of the blocked entries up to this lsn are pulled.
    grace: Option<(Time, Lsn)>,
    /// The sessions whose latest append was pulled. Their entries get no grace.
    lagging: BTreeSet<SessionId>,
    /// When an append of each open session last came from its client.
    arrivals: FxHashMap<SessionId, Time>,
    /// The numbered appends that a peer has forgotten. They are committed or abandoned, so later ones may overtake them.
    forgotten: BTreeSet<Token>,
    /// The peers that have said that they lack records, since an entry was last appended.
    lacking: BTreeSet<ReplicaId>,
    /// The pages that the next entry waits for.
    misses: Misses,
    abstains_until: Option<Time>,
    pub(crate) in_flight: InFlight,
    pub(crate) verifier: Verifier,
}

/// Why an append is pulled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pull {
    /// A blocked entry numbers it.
    Numbered,
    /// The leader waits for its report. `lacking` is the last peer that has said that it does not have it.
    Unnumbered { lacking: Option<ReplicaId> },
}

impl Pull {
    /// Whether it has no number, and this peer has not said that it lacks it.
    fn may_be_at(self, peer: ReplicaId) -> bool {
        matches!(self, Self::Unnumbered { lacking } if lacking != Some(peer))
    }
}

/// A peer lacks records of an append that an entry waits for.
pub(crate) struct Unavailable;

impl Puller {
    pub(crate) fn is_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Drops the blocked entries and all pulls. A leader will resend or replace them.
    pub(crate) fn reset(&mut self) {
        *self = Self { last_donor: self.last_donor, abstains_until: self.abstains_until, ..Self::default() };
    }

    /// Whether a blocked entry waits for this append.
    pub(crate) fn awaits(&self, token: Token) -> bool {
        self.is_blocked() && self.requested.get(&token) == Some(&Pull::Numbered)
    }

    pub(crate) fn on_sent_by_client(&mut self, now: Time, session: SessionId) {
        self.lagging.remove(&session);
        self.note_arrival(now, session);
    }

    pub(crate) fn note_arrival(&mut self, now: Time, session: SessionId) {
        self.arrivals.insert(session, now);
    }

    /// Whether an append is probably on its way, because its client is still delivering earlier ones. Under overload
    /// most appends are late somewhere, and pulling them would add to the load. Appends that were refused may be resent
    /// and refused forever, as may those beyond the window of a closing session, so their arrival means nothing.
    pub(crate) fn is_arriving(&self, token: Token, sessions: &SessionTable, now: Time) -> bool {
        let session = sessions.open.get(&token.session).filter(|it| it.refused.is_empty() && !it.is_closing);
        let is_next = session.is_some_and(|it| token.seq >= it.base() && !it.has_later(token.seq));
        is_next && self.arrivals.get(&token.session).is_some_and(|at| now < at.after(COMPLETION_DELAY_MICROS))
    }

    /// Cancels the pulls of a session.
    pub(crate) fn cancel(&mut self, session: SessionId) {
        self.requested.retain(|token, _| token.session != session);
        self.overtaking.retain(|token, _| token.session != session);
        self.lagging.remove(&session);
        self.arrivals.remove(&session);
    }

    pub(crate) fn on_color_forgotten(&mut self) {
        self.outdated = self.requested.keys().copied().collect();
    }

    /// Cancels the pull of an append to a forgotten color, and returns true, if the pull began before the color was
    /// forgotten. A later pull is completed, since the leader waits for it.
    pub(crate) fn cancel_if_outdated(&mut self, token: Token) -> bool {
        self.outdated.remove(&token) && self.requested.remove(&token).is_some()
    }

    pub(crate) fn commit(&self) -> Lsn {
        self.commit
    }

    /// Appends the leader's entries, or blocks them.
    pub(crate) fn on_entries(&mut self, entries: &[Arc<Entry>], commit: Lsn, state: &mut State, io: &mut Io) {
        self.commit = self.commit.max(commit);
        self.backlog.extend(entries.iter().cloned());
        self.advance_backlog(state, io);
    }

    /// Takes entries from the backlog. The answer to a pull costs time for each blocked append, so those are limited.
    /// So are the entries that are not durable: the store can free their space only after they have committed here.
    fn advance_backlog(&mut self, state: &mut State, io: &mut Io) {
        let weight = |entry: &Arc<Entry>| runs_of(entry).iter().map(|run| run.tokens as usize).sum::<usize>().max(1);
        let mut blocked = None;
        while let Some(entry) = self.backlog.front().cloned()
            && !io.is_stopped()
        {
            if entry.lsn <= self.commit && self.is_blocked() {
                let blocked = blocked.get_or_insert_with(|| self.blocked.iter().map(weight).sum::<usize>());
                if *blocked >= limit!(MAX_REPLAYED) {
                    return;
                }
                *blocked += weight(&entry);
            }
            let (durable, last) = (state.log.durable_end().1, state.log.last().1);
            let is_replayed = last < entry.lsn && entry.lsn <= self.commit;
            if is_replayed && !self.is_blocked() && last.0 - durable.0 >= limit!(MAX_REPLAYED) as u64 {
                return;
            }
            self.backlog.pop_front();
            self.on_entry(&entry, state, io);
        }
    }

    fn on_entry(&mut self, entry: &Arc<Entry>, state: &mut State, io: &mut Io) {
        let is_new = entry.lsn > state.log.last().1;
        if !self.is_blocked() && (!is_new || self.is_ready(entry, state, io)) {
            return self.append(entry, state, io);
        }
        if is_new {
            if self.is_blocked() {
                // Its pages are read together with those of the earlier entries.
                state.load_tags(entry, &[]);
            }
            let is_quiet = matches!(io.reporting, Some(Reporting::Quiet { .. }));
            for token in missing(entry, &state.sessions) {
                // It must not overtake an append that is still in its grace.
                let before = Token { seq: token.seq.saturating_sub(1), ..token };
                let is_next = || self.requested.contains_key(&before) || state.sessions.slot(before).is_some();
                if !is_quiet || self.lagging.contains(&token.session) && is_next() {
                    self.pull_each(vec![token], 0, state, io);
                }
            }
            if is_quiet {
                self.grace.get_or_insert((io.now.after(GRACE_MICROS), entry.lsn));
            }
        }
        if self.blocked.back().is_none_or(|last| last.lsn < entry.lsn) {
            self.blocked.push_back(Arc::clone(entry));
            if matches!(entry.body, Body::NewView(_)) {
                mark!("a view waits behind missing records");
                // The view may have changed because the peer that was asked has failed permanently, so ask the new
                // view's members.
                self.pull_each(self.all_missing(state).collect(), 0, state, io);
            }
        }
    }

    /// Appends the blocked entries whose records have arrived.
    pub(crate) fn unblock(&mut self, state: &mut State, io: &mut Io) {
        self.pull_due(io);
        let mut opened = BTreeSet::new();
        while let Some(entry) = self.blocked.front().cloned()
            && !io.is_stopped()
            && self.is_ready(&entry, state, io)
        {
            self.blocked.pop_front();
            self.lacking.clear();
            if entry.lsn <= self.commit {
                // A learner is blocked all the time, and must stay with the donor for as long as that answers.
                self.retry = None;
            }
            self.append(&entry, state, io);
            if let Body::OpenSession { nonce } = entry.body {
                opened.extend(state.sessions.by_nonce(nonce));
            }
        }
        // These sessions were unknown when the blocked entries arrived, so their appends were not pulled. A learner
        // that waited for a retry after each of them, or asked a failed peer, would never catch up in time.
        if !opened.is_empty() && !io.is_stopped() {
            mark!("a session's opening is unblocked");
            let tokens = self.all_missing(state).filter(|token| opened.contains(&token.session)).collect();
            let source = self.peers(state, io.id).iter().position(|id| self.last_source == Some(*id));
            self.pull_each(tokens, source.unwrap_or(0), state, io);
        }
        self.advance_backlog(state, io);
    }

    /// Whether the store has accepted all appends that the next entry numbers, and they are the right ones. It may
    /// still refuse a write in flight, and the entry would then number missing records.
    fn is_ready(&mut self, entry: &Entry, state: &mut State, io: &mut Io) -> bool {
        if !slots(entry, &state.sessions).all(|(_, slot)| slot.is_some_and(|slot| slot.state != SlotState::Staging)) {
            return false;
        }
        if !state.tags.is_damaged() {
            self.abstains_until = None;
        } else if !self.peers(state, io.id).is_empty()
            && io.now < *self.abstains_until.get_or_insert(io.now.after(ABSTAIN_MICROS))
        {
            return false;
        }
        if !self.misses.are_none(|| state.load_tags(entry, &[])) {
            mark!("an entry waits for a page of tags");
            if let Some(why) = self.misses.damage(&state.tags) {
                io.stop(format!("an append needs a page of tags that is damaged: {why}. {PAGE_ADVICE}"));
            }
            return false;
        }
        let verdict = self.verifier.judge(entry, state, io);
        if verdict == Verdict::StartCheck {
            mark!("an entry's digest is in doubt");
            self.read_unconfirmed(entry, state, io);
        }
        verdict == Verdict::Matches
    }

    /// Asks all peers for the records of an entry's unconfirmed appends. Those without the entry have none.
    fn read_unconfirmed(&self, entry: &Entry, state: &State, io: &mut Io) {
        let peers = self.peers(state, io.id);
        let appends = runs_of(entry).iter().flat_map(|run| run.each().map(move |(token, first)| (run, token, first)));
        for (run, _, from) in appends.filter(|(_, token, _)| self.verifier.is_unconfirmed(*token)) {
            let upto = from.plus(run.records).unwrap_or(SeqNum::MAX);
            let read = PeerMessage::CopyRead { copy: CopyPurpose::Pull.id(0), color: run.color, from, upto };
            peers.iter().for_each(|peer| io.send_peer(*peer, read.clone()));
        }
    }

    fn append(&mut self, entry: &Arc<Entry>, state: &mut State, io: &mut Io) {
        let staged_bytes = state.sessions.usage.bytes;
        match state.append(entry, Origin::Leader) {
            Ok(true) => io.persist_with(Persist::Entry(Arc::clone(entry)), state.is_urgent(entry)),
            Ok(false) => return,
            Err(why) => return io.stop(why),
        }
        if let Some(budget) = &mut io.budget {
            budget.on_numbered(entry.lsn, staged_bytes - state.sessions.usage.bytes);
        }
        // Only the current leader's view is known to be newer than the donor's membership.
        if let Some(view) = view_of(entry)
            && io.seal.leader().is_some_and(|leader| leader.epoch == entry.epoch)
        {
            self.last_donor.take_if(|donor| !view.members.contains(donor));
        }
        if !self.requested.is_empty() {
            runs_of(entry).iter().flat_map(Assign::each).for_each(|(token, _)| self.on_staged(token));
        }
    }

    /// Pulls the appends that are in their grace, so that a later pull does not overtake them.
    pub(crate) fn end_grace(&mut self, state: &State, io: &mut Io) {
        if self.grace.take().is_some() {
            self.pull_each(self.all_missing(state).filter(|token| !self.awaits(*token)).collect(), 0, state, io);
        }
    }

    /// Lets a peer send an append that has no number yet, and no later one of its session before it.
    pub(crate) fn expect(&mut self, token: Token) {
        self.requested.entry(token).or_insert(Pull::Unnumbered { lacking: None });
    }

    /// Pulls from the `nth` peer, wrapping around.
    fn pull_each(&mut self, tokens: Vec<Token>, nth: usize, state: &State, io: &mut Io) {
        if tokens.is_empty() {
            return;
        }
        let peers = self.peers(state, io.id);
        if let Some(peer) = peers.get(nth % peers.len().max(1)) {
            for token in tokens {
                self.requested.insert(token, Pull::Numbered);
                self.in_flight.pull(*peer, token, io);
            }
        }
    }

    fn all_missing(&self, state: &State) -> impl Iterator<Item = Token> {
        self.blocked.iter().flat_map(|entry| missing(entry, &state.sessions))
    }

    /// The newest view among the blocked entries, or else in the log.
    pub(crate) fn newest_view<'a>(&'a self, state: &'a State) -> Option<&'a View> {
        self.blocked.iter().rev().find_map(|entry| view_of(entry)).or(state.log.newest_view())
    }

    /// The other members of the newest known view. A member that joined later has the records too, and an earlier
    /// member may have left. The donor follows if it is not among them: it may have joined under a leader that wrote
    /// nothing, and be the only member left.
    fn peers(&self, state: &State, me: ReplicaId) -> Vec<ReplicaId> {
        let view = self.newest_view(state);
        let mut peers: Vec<_> = view.iter().flat_map(|view| &view.members).copied().filter(|id| *id != me).collect();
        peers.sort_by_key(|id| (self.anchor != Some(*id), self.last_donor != Some(*id)));
        peers.extend(self.last_donor.filter(|donor| !peers.contains(donor)));
        peers
    }

    /// Pulls from the next peer, because messages to `peer` were lost.
    pub(crate) fn on_peer_replaced(&mut self, peer: ReplicaId, state: &State, io: &mut Io) {
        self.in_flight.forget(peer);
        let next = self.peers(state, io.id).iter().position(|id| *id == peer).map_or(0, |at| at + 1);
        self.pull_each(self.all_missing(state).collect(), next, state, io);
    }

    /// Handles a peer that lacks numbered records, and returns whether they must have been trimmed. On the fast path and
    /// during recovery it may not have them yet, so all other peers are asked first.
    pub(crate) fn are_trimmed(&mut self, peer: ReplicaId, state: &State, io: &mut Io) -> bool {
        let peers = self.peers(state, io.id);
        let is_new = self.lacking.insert(peer);
        let next = peers.iter().position(|id| !self.lacking.contains(id));
        if let Some(next) = next.filter(|_| is_new) {
            mark!("a peer lacks pulled records");
            self.pull_each(self.all_missing(state).take(max_retried()).collect(), next, state, io);
        }
        let may_be_pinned = self.last_donor.is_some_and(|donor| !self.lacking.contains(&donor));
        next.is_none() || !may_be_pinned && self.retry.is_some_and(|(_, round)| round > peers.len())
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.retry.map(|(at, _)| self.grace.map_or(at, |(grace, _)| grace.min(at)))
    }

    /// Keeps the timer running for as long as entries are blocked.
    pub(crate) fn update_timer(&mut self, io: &Io) {
        let is_due = self.is_blocked() && !io.is_stopped();
        self.retry = is_due.then(|| self.retry.unwrap_or((io.now.after(RETRY_MICROS), 1)));
        // A grace whose entries are all appended passes to those that came since.
        let first = self.blocked.front().filter(|_| is_due).map(|entry| entry.lsn);
        if self.grace.is_some_and(|(_, upto)| first.is_none_or(|first| upto < first)) {
            self.restart_grace(io.now);
        }
    }

    /// Retries the pulls, from another member each time: the last one may have failed permanently, and only the sender
    /// notices when an answer is lost with its stream.
    pub(crate) fn tick(&mut self, state: &mut State, io: &mut Io) {
        if let Some((_, upto)) = self.grace.take_if(|(at, _)| *at <= io.now) {
            let waited = self.blocked.iter().take_while(|entry| entry.lsn <= upto);
            let tokens = waited.flat_map(|entry| missing(entry, &state.sessions));
            self.pull_each(tokens.filter(|token| !self.awaits(*token)).collect(), 0, state, io);
            if self.blocked.back().is_some_and(|last| last.lsn > upto) {
                mark!("a grace ends with later entries blocked");
                self.restart_grace(io.now);
            }
        }
        let Some((_, round)) = self.retry.filter(|(at, _)| *at <= io.now) else { return };
        self.retry = Some((io.now.after(RETRY_MICROS), round + 1));
        // Only the donor pins the appends of committed entries, so it gets every other round.
        let is_replaying = self.blocked.front().is_some_and(|entry| entry.lsn <= self.commit);
        let nth = match self.peers(state, io.id).iter().position(|id| self.last_donor == Some(*id)) {
            Some(donor) if is_replaying && round % 2 == 1 => donor,
            Some(_) if is_replaying => round / 2,
            _ => round,
        };
        self.pull_each(self.all_missing(state).take(max_retried()).collect(), nth, state, io);
        self.blocked.front().into_iter().for_each(|entry| self.read_unconfirmed(entry, state, io));
        self.unblock(state, io);
    }

    fn restart_grace(&mut self, now: Time) {
        self.grace = self.blocked.back().map(|last| (now.after(GRACE_MICROS), last.lsn));
    }
}

/// One retry must cover all that a learner pulls at once, also with a simulator's limits, or it would fall behind.
fn max_retried() -> usize {
    limit!(MAX_RETRIED).max(limit!(MAX_REPLAYED))
}

/// The appends that an entry numbers, each with its local slot. Those of unknown sessions are omitted: an earlier
/// blocked entry opens the session, or the entry is rejected.
fn slots(entry: &Entry, sessions: &SessionTable) -> impl Iterator<Item = (Token, Option<Slot>)> {
    let known = runs_of(entry).iter().filter_map(|run| Some((run, sessions.open.get(&run.token.session)?)));
    known.flat_map(|(run, session)| {
        let seqs = (0..u64::from(run.tokens)).map(|i| run.token.seq + i);
        seqs.map(|seq| (Token { seq, ..run.token }, session.get(seq)))
    })
}

fn missing(entry: &Entry, sessions: &SessionTable) -> impl Iterator<Item = Token> {
    slots(entry, sessions).filter(|(_, slot)| slot.is_none()).map(|(token, _)| token)
}
