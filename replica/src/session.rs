//! A client's session at this member: which of its appends are open, staged or numbered, and which are forgotten.
//!
//! A session is a ring of at most [`TOKEN_WINDOW`] slots, indexed by seq. Each append carries the client's low mark:
//! answers below it are forgotten, and tokens below it are never staged again. Unnumbered appends below the low mark
//! are kept outside the ring, since a staged record is removed only by an assignment or with its session.
//!
//! Appends to one color are accepted in seq order. After a temporary refusal, later appends are refused until the
//! refused one arrives or its client abandons it ([`Session::refused_before`]).

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_protocol::peer::Staged;
use flexlog_protocol::{Append, Color, Lsn, Marks, SeqNum, Token, limit, mark};
use rustc_hash::FxHashMap;
use uuid::Uuid;

use crate::message::ConnId;
use crate::tags::Outcome;

/// The maximum number of remembered refusals. A correct client has at most half as many open appends.
const MAX_REFUSED: usize = 2 * TOKEN_WINDOW as usize;

/// A session's temporarily refused appends that the client has not resent successfully yet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Refusals(BTreeMap<(Color, u64), AppendRefusal>);

impl Refusals {
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records a temporary refusal. The client has abandoned the appends below `base`.
    pub(crate) fn add(&mut self, base: u64, color: Color, seq: u64, why: AppendRefusal) {
        if self.0.len() >= MAX_REFUSED {
            self.0.retain(|(_, seq), _| *seq >= base);
        }
        if self.0.len() < MAX_REFUSED {
            self.0.insert((color, seq), why);
        }
    }
}

/// Tells a retry from another append under the same token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Identity {
    /// See [`Append::digest`]. It is 0 if a restart has lost it.
    pub(crate) digest: u64,
    /// See [`Append::stamp`]. An earlier release may have dropped the times, so 0 matches any.
    pub(crate) stamp: u64,
}

impl Identity {
    pub(crate) fn of(append: &Append) -> Self {
        Self { digest: append.digest(), stamp: append.stamp() }
    }

    pub(crate) fn is_known(self) -> bool {
        self.digest != 0
    }

    pub(crate) fn matches(self, other: Self) -> bool {
        self.digest == other.digest && (self.stamp == other.stamp || self.stamp == 0 || other.stamp == 0)
    }

    /// The digest that the leader compares.
    pub(crate) fn for_leader(self, compares_times: bool) -> u64 {
        if compares_times { self.digest ^ self.stamp } else { self.digest }
    }
}

/// The state of one append in a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Slot {
    pub(crate) color: Color,
    pub(crate) records: u32,
    pub(crate) identity: Identity,
    /// The newest connection that has sent this very append. No other is told its number.
    pub(crate) sender: Option<ConnId>,
    pub(crate) bytes: u32,
    /// See [`Append::merged`].
    pub(crate) merged: u32,
    pub(crate) state: SlotState,
}

impl Slot {
    pub(crate) fn staging(append: &Append) -> Self {
        let color = append.color();
        let records = append.count();
        let identity = Identity::of(append);
        let bytes = Self::bytes_of(append);
        Self { color, records, identity, sender: None, bytes, merged: append.merged(), state: SlotState::Staging }
    }

    /// The size of an append for the limit on staged bytes. A store needs a row for each further record, however small.
    pub(crate) fn bytes_of(append: &Append) -> u32 {
        const ROW_BYTES: u32 = 8;
        append.encoded_len() as u32 + ROW_BYTES * append.count().saturating_sub(1)
    }

    /// The slot of an append from before a restart. Its size is unknown.
    pub(crate) fn recovered(color: Color, records: u32, identity: Identity, state: SlotState) -> Self {
        Self { color, records, identity, sender: None, bytes: 0, merged: 0, state }
    }

    pub(crate) fn is_numbered(self) -> bool {
        matches!(self.state, SlotState::Assigned(..))
    }

    pub(crate) fn is_settled(self, commit: Lsn) -> bool {
        matches!(self.state, SlotState::Assigned(_, lsn) if lsn <= commit)
    }

    /// Whether the store has accepted the append, and it has no number.
    pub(crate) fn is_staged(self) -> bool {
        matches!(self.state, SlotState::Buffered | SlotState::Staged)
    }

    /// The append's report for the leader.
    pub(crate) fn report(self, token: Token, compares_times: bool) -> Staged {
        Staged { token, color: self.color, records: self.records, digest: self.identity.for_leader(compares_times) }
    }
}

/// An append's progress on this replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SlotState {
    /// Written, but the store may still refuse it.
    Staging,
    /// Accepted by the store, and not durable yet. Only the fast path has this state.
    Buffered,
    /// Durable, without a number.
    Staged,
    /// Numbered by the entry at this lsn.
    Assigned(SeqNum, Lsn),
}

/// The result of looking up a seq in a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lookup {
    /// Never seen; it may be staged.
    Free,
    /// Already being staged, staged or numbered.
    Known(Slot),
    /// Below the client's low mark.
    TooOld,
    /// Too far above the client's low mark.
    WindowFull,
}

/// The condition, tags and outcome of an append that has a condition or tags.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Marked {
    pub(crate) marks: Marks,
    /// The outcome, once the append is numbered.
    pub(crate) outcome: Option<Outcome>,
}

/// The append of a session that was numbered last, in the order of the log: all members agree on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LatestAppend {
    pub(crate) seq: u64,
    pub(crate) color: Color,
    /// The number of its last record.
    pub(crate) last: SeqNum,
}

/// The state of one client session on this member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Session {
    pub(crate) nonce: Uuid,
    /// The smallest seq that is still answered; the ring starts here.
    base: u64,
    /// Below this seq, a forgotten append may have a number that its client does not know.
    pub(crate) unknown_below: u64,
    /// The highest seq that arrived below the low mark. A request that still has it open is late, or a clone's.
    pub(crate) last_too_old: Option<u64>,
    /// Whether this member has asked for the closing or has its entry, and so accepts no new append.
    pub(crate) is_closing: bool,
    ring: VecDeque<Option<Slot>>,
    /// Unnumbered appends whose seq is below `base`.
    below_ring: BTreeMap<u64, Slot>,
    /// The marks of the appends that have any, by seq.
    marked: BTreeMap<u64, Marked>,
    pub(crate) refused: Refusals,
    /// The latest append as of each uncommitted entry, and as of the last entry before those.
    latest: VecDeque<(Lsn, LatestAppend)>,
}

impl Session {
    pub(crate) fn new(nonce: Uuid) -> Self {
        Self { nonce, base: 1, unknown_below: 1, ..Self::default() }
    }

    /// Its latest append as of the entry at `lsn`, which is at or above commit.
    pub(crate) fn latest(&self, lsn: Lsn) -> Option<LatestAppend> {
        self.latest.iter().rfind(|(at, _)| *at <= lsn).map(|(_, latest)| *latest)
    }

    pub(crate) fn set_latest(&mut self, lsn: Lsn, latest: LatestAppend, commit: Lsn) {
        self.latest.push_back((lsn, latest));
        while self.latest.get(1).is_some_and(|(at, _)| *at <= commit) {
            self.latest.pop_front();
        }
    }

    /// Undoes the entries above `upto`.
    pub(crate) fn truncate(&mut self, upto: Lsn) {
        self.latest.retain(|(at, _)| *at <= upto);
    }

    pub(crate) fn base(&self) -> u64 {
        self.base
    }

    /// Raises the low mark to `low`, on the word of the connection `by`.
    pub(crate) fn forget_below(&mut self, low: u64, by: Option<ConnId>) {
        self.drop_below(low, by);
        // An append that is staged below the ring comes first in `marked`, and keeps the later marks alive.
        let is_forgotten = |seq: &u64| *seq < self.base && !self.below_ring.contains_key(seq);
        while let Some(first) = self.marked.first_entry().filter(|first| is_forgotten(first.key())) {
            first.remove();
        }
    }

    fn drop_below(&mut self, low: u64, by: Option<ConnId>) {
        while self.base < low {
            match self.ring.pop_front() {
                None => {
                    self.base = low;
                    return;
                }
                Some(Some(slot)) if !slot.is_numbered() => _ = self.below_ring.insert(self.base, slot),
                Some(Some(slot)) if by.is_none() || slot.sender != by => self.unknown_below = self.base + 1,
                Some(_) => {}
            }
            self.base += 1;
        }
    }

    pub(crate) fn lookup(&self, seq: u64) -> Lookup {
        if seq < self.base {
            return Lookup::TooOld;
        }
        if seq - self.base >= limit!(TOKEN_WINDOW) {
            mark!("a window is full");
            return Lookup::WindowFull;
        }
        self.get(seq).map_or(Lookup::Free, Lookup::Known)
    }

    /// The refusal of an earlier append to `color`, if the append at `seq` would overtake it.
    pub(crate) fn refused_before(&mut self, color: Color, seq: u64) -> Option<AppendRefusal> {
        while let Some((&first, &why)) = self.refused.0.range((color, 0)..(color, seq)).next() {
            if first.1 >= self.base {
                return Some(why);
            }
            // Its client has abandoned it.
            self.refused.0.remove(&first);
        }
        None
    }

    /// Records a temporary refusal. Returns `why`.
    pub(crate) fn refuse(&mut self, color: Color, seq: u64, why: AppendRefusal) -> AppendRefusal {
        self.refused.add(self.base, color, seq, why);
        why
    }

    /// Adopts the refusals from before the session was known here.
    pub(crate) fn adopt_refusals(&mut self, refused: Refusals) {
        for ((color, seq), why) in refused.0 {
            if matches!(self.lookup(seq), Lookup::Free | Lookup::WindowFull) {
                self.refuse(color, seq, why);
            }
        }
    }

    /// The seq of the last numbered append to each color. Earlier unnumbered appends will never get a number, since the
    /// leader numbers in order.
    pub(crate) fn numbered(&self) -> FxHashMap<Color, u64> {
        self.slots().filter(|(_, slot)| slot.is_numbered()).map(|(seq, slot)| (slot.color, seq)).collect()
    }

    /// The last append before `seq` to its color, unless the client has its outcome or has abandoned it.
    pub(crate) fn predecessor(&self, seq: u64) -> Option<(u64, Slot)> {
        let color = self.get(seq)?.color;
        (self.base..seq).rev().find_map(|seq| Some((seq, self.get(seq).filter(|slot| slot.color == color)?)))
    }

    /// Whether an append after `seq` is known.
    pub(crate) fn has_later(&self, seq: u64) -> bool {
        seq + 1 < self.base + self.ring.len() as u64
    }

    /// The slot of `seq`, even if it is below the ring.
    pub(crate) fn get(&self, seq: u64) -> Option<Slot> {
        match seq.checked_sub(self.base) {
            Some(at) => self.ring.get(at as usize).copied().flatten(),
            None => self.below_ring.get(&seq).copied(),
        }
    }

    pub(crate) fn get_mut(&mut self, seq: u64) -> Option<&mut Slot> {
        match seq.checked_sub(self.base) {
            Some(at) => self.ring.get_mut(at as usize)?.as_mut(),
            None => self.below_ring.get_mut(&seq),
        }
    }

    /// Puts `slot` at `seq`. A seq more than the window above the base moves the base: the client had abandoned
    /// everything below when it sent that seq.
    pub(crate) fn put(&mut self, seq: u64, slot: Slot) {
        if !self.refused.0.is_empty() {
            self.refused.0.remove(&(slot.color, seq));
        }
        if let Some(low) = (seq + 1).checked_sub(limit!(TOKEN_WINDOW)) {
            self.forget_below(low, None);
        }
        if seq < self.base {
            if slot.is_numbered() {
                mark!("an append is numbered below the window");
                self.unknown_below = self.unknown_below.max(seq + 1);
                self.below_ring.remove(&seq);
                self.marked.remove(&seq);
            } else {
                mark!("an append is staged below the window");
                self.below_ring.insert(seq, slot);
            }
            return;
        }
        let at = (seq - self.base) as usize;
        if self.ring.len() <= at {
            // Most sessions of short-lived clients have one append.
            self.ring.reserve_exact(usize::from(self.ring.capacity() == 0));
            self.ring.resize(at + 1, None);
        }
        self.ring[at] = Some(slot);
    }

    pub(crate) fn stage(&mut self, seq: u64, slot: Slot, marks: Marks) {
        self.put(seq, slot);
        self.mark(seq, marks);
    }

    /// Forgets `seq`: its records are not in the store.
    pub(crate) fn clear(&mut self, seq: u64) {
        self.marked.remove(&seq);
        match seq.checked_sub(self.base) {
            Some(at) => {
                if let Some(slot) = self.ring.get_mut(at as usize) {
                    *slot = None;
                }
            }
            None => _ = self.below_ring.remove(&seq),
        }
    }

    /// Stores the marks of a known append.
    pub(crate) fn mark(&mut self, seq: u64, marks: Marks) {
        if !marks.is_empty() {
            self.marked.insert(seq, Marked { marks, outcome: None });
        }
    }

    /// An append's marks and outcome, or `None` if it has no marks.
    pub(crate) fn marked(&self, seq: u64) -> Option<&Marked> {
        self.marked.get(&seq)
    }

    /// Sets the outcome of an append that has marks.
    pub(crate) fn set_outcome(&mut self, seq: u64, outcome: Option<Outcome>) {
        if let Some(marked) = self.marked.get_mut(&seq) {
            marked.outcome = outcome;
        }
    }

    /// Whether a known append has marks.
    pub(crate) fn has_marks(&self) -> bool {
        !self.marked.is_empty()
    }

    /// The slots that it has allocated.
    pub(crate) fn capacity(&self) -> usize {
        self.ring.capacity()
    }

    /// Drops the unnumbered appends and all else that a closed session does not need.
    pub(crate) fn compact(&mut self) {
        self.unnumbered().collect::<Vec<_>>().into_iter().for_each(|(seq, _)| self.clear(seq));
        self.refused = Refusals::default();
        self.latest = VecDeque::new();
        self.ring.shrink_to_fit();
    }

    /// Every known append, in order of seq.
    pub(crate) fn slots(&self) -> impl Iterator<Item = (u64, Slot)> {
        let ring = self.ring.iter().enumerate().filter_map(|(at, slot)| Some((self.base + at as u64, (*slot)?)));
        self.below_ring.iter().map(|(seq, slot)| (*seq, *slot)).chain(ring)
    }

    pub(crate) fn staged(&self) -> impl Iterator<Item = (u64, Slot)> {
        self.slots().filter(|(_, slot)| slot.is_staged())
    }

    /// The staged appends to `color` before `seq` that are also below the client's low mark.
    pub(crate) fn abandoned_before(&self, color: Color, seq: u64) -> Vec<(u64, Slot)> {
        let before = self.below_ring.range(..seq).map(|(seq, slot)| (*seq, *slot));
        before.filter(|(_, slot)| slot.color == color && slot.is_staged()).collect()
    }

    pub(crate) fn unnumbered(&self) -> impl Iterator<Item = (u64, Slot)> {
        self.slots().filter(|(_, slot)| !slot.is_numbered())
    }

    /// The appends that an entry at or below `commit` numbers: seq, first number, that entry, and slot.
    pub(crate) fn settled(&self, commit: Lsn) -> impl Iterator<Item = (u64, SeqNum, Lsn, Slot)> {
        self.slots().filter_map(move |(seq, slot)| match slot.state {
            SlotState::Assigned(first, lsn) if lsn <= commit => Some((seq, first, lsn, slot)),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Epoch;

    fn slot(state: SlotState) -> Slot {
        Slot::recovered(Color(1), 1, Identity { digest: 7, stamp: 0 }, state)
    }

    fn assigned() -> Slot {
        slot(SlotState::Assigned(SeqNum::new(Epoch(1), 0), Lsn(3)))
    }

    #[test]
    fn a_forgotten_append_is_too_old() {
        let mut session = Session::new(Uuid::nil());
        session.put(1, assigned());
        session.put(2, slot(SlotState::Staged));
        assert_eq!(session.lookup(1), Lookup::Known(assigned()));
        session.forget_below(3, None);
        assert_eq!((session.lookup(1), session.lookup(2)), (Lookup::TooOld, Lookup::TooOld));
        assert_eq!(session.get(1), None);
        assert_eq!(session.get(2), Some(slot(SlotState::Staged)), "a staged append stays known until it is numbered");
        session.put(2, assigned());
        assert_eq!(session.get(2), None);
    }

    #[test]
    fn the_window_is_bounded() {
        let mut session = Session::new(Uuid::nil());
        assert_eq!(session.lookup(TOKEN_WINDOW), Lookup::Free);
        assert_eq!(session.lookup(TOKEN_WINDOW + 1), Lookup::WindowFull);
        session.forget_below(2, None);
        assert_eq!(session.lookup(TOKEN_WINDOW + 1), Lookup::Free);
    }

    #[test]
    fn replay_without_low_marks_keeps_a_window() {
        let mut session = Session::new(Uuid::nil());
        for seq in 1..=3 * TOKEN_WINDOW {
            session.put(seq, assigned());
        }
        assert_eq!(session.slots().count() as u64, TOKEN_WINDOW);
        assert_eq!(session.lookup(2 * TOKEN_WINDOW), Lookup::TooOld);
        assert_eq!(session.lookup(2 * TOKEN_WINDOW + 1), Lookup::Known(assigned()));
    }

    #[test]
    fn low_marks_may_jump() {
        let mut session = Session::new(Uuid::nil());
        session.put(1, assigned());
        session.forget_below(1_000_000, None);
        assert_eq!((session.base(), session.lookup(1_000_000)), (1_000_000, Lookup::Free));
        session.forget_below(5, None);
        assert_eq!(session.base(), 1_000_000, "a late message does not lower the low mark");
    }
}
