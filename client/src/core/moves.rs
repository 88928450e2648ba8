//! Follows moved colors, which have a new id and possibly other shards.
//!
//! A `NoSuchColor` refusal is held back until a node has reported the color's location. If the color was moved, its
//! appends get no more tokens at the old location, and those that cannot commit there lose theirs. Once none is open
//! there, all are handed to the new location in submission order, and later ones go there directly. Until then they
//! wait in their old sessions' queues, with the usual limits, deadlines and failures.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};

use flexlog_protocol::api::{Answer, AppendRefusal, Failure, FailureCode, Request, Status};
use flexlog_protocol::transfer::Placement;
use flexlog_protocol::{Color, Condition, Guard, ShardId, Time, Token};

use super::nodes::To;
use super::{AppendFailure, CallFailure, Caller, Core, Delivery, LOOKUP_MICROS};

/// How long a node's notice explains its refusals, in microseconds. It repeats the notice while that holds.
pub(crate) const NOTICE_MICROS: u64 = 3_000_000;
/// The most colors for which notices are kept.
pub(crate) const MAX_NOTICES: usize = 4096;

/// The location of a color: its id there, and its shards (at least one).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ColorLocation {
    pub color: Color,
    pub shards: Vec<ShardId>,
}

impl ColorLocation {
    /// Picks a shard round-robin, by any counter.
    pub(crate) fn nth_shard(&self, nth: u64) -> ShardId {
        self.shards[(nth % self.shards.len() as u64) as usize]
    }
}

#[derive(Clone, Debug)]
struct Move {
    to: Arc<ColorLocation>,
    /// Appends go there directly. The first never does, since it may be chained to one at the old location.
    is_handed_over: bool,
}

/// What a client knows of moves.
#[derive(Clone, Debug, Default)]
pub(crate) struct Moves {
    pub(super) are_followed: bool,
    /// By the old id.
    known: FxHashMap<Color, Move>,
    /// Old ids that may still have appends.
    leaving: FxHashSet<Color>,
    /// Colors whose appends wait for a `Locate`.
    locating: FxHashSet<Color>,
    /// Colors whose tail is awaited, since they are busy.
    watched: FxHashSet<Color>,
    /// Until when a color's refusals are due to missing rights, and so prove nothing about an earlier attempt.
    denied: FxHashMap<Color, Time>,
    /// Something waits for the next tick.
    pub is_due: bool,
}

impl Moves {
    pub(crate) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    fn chain(&self, color: Color) -> impl Iterator<Item = &Move> {
        std::iter::successors(self.known.get(&color), |last| self.known.get(&last.to.color))
    }

    /// A color's current location, if it was moved.
    pub(crate) fn newest(&self, color: Color) -> Option<&Arc<ColorLocation>> {
        self.chain(color).last().map(|last| &last.to)
    }

    /// Whether two ids are known to be of one color.
    pub(crate) fn is_same(&self, one: Color, other: Color) -> bool {
        let newest = |color| self.newest(color).map_or(color, |location| location.color);
        newest(one) == newest(other)
    }

    /// Where an append to a color is to be submitted, if not under this id.
    pub(crate) fn forward(&self, color: Color) -> Option<&Arc<ColorLocation>> {
        self.chain(color).take_while(|next| next.is_handed_over).last().map(|last| &last.to)
    }

    /// Whether any appends are still to be handed over.
    pub(crate) fn is_any_leaving(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// Whether an append under the color's newest id would overtake earlier ones.
    pub(crate) fn is_leaving(&self, color: Color) -> bool {
        self.leaving.contains(&color) || self.chain(color).any(|next| self.leaving.contains(&next.to.color))
    }

    /// Records a notice that appends to a color are denied.
    pub(super) fn on_denial(&mut self, now: Time, color: Color) {
        if self.denied.len() >= MAX_NOTICES {
            self.denied.clear();
        }
        self.denied.insert(color, now.after(NOTICE_MICROS));
    }
}

/// Whether an append is valid only at its original location: an import, or a part of an atomic append.
pub(crate) fn is_pinned(guard: Option<&Guard>) -> bool {
    guard.is_some_and(|guard| matches!(guard, Guard::One(Condition::Decided(_))) || Placement::of(guard).is_some())
}

/// Whether a failed `Locate` leaves the location unknown. Any other failure means a deleted color.
pub(crate) fn is_inconclusive(why: &Failure) -> bool {
    matches!(why.code(), FailureCode::Metadata | FailureCode::OverLimit)
}

/// Whether a status shows that the shard was removed. It must have been requested after the shard became known.
pub(super) fn is_removed(status: &Status, shard: ShardId) -> bool {
    let tree = &status.tree;
    tree.stale.is_none() && !tree.shards.is_empty() && tree.shards.iter().all(|placement| placement.shard != shard)
}

impl<A, C, S: Clone> Core<A, C, S> {
    /// Makes appends follow their colors when those are moved.
    #[must_use]
    pub fn following_moves(mut self) -> Self {
        self.moves.are_followed = true;
        self
    }

    pub(crate) fn moves(&self) -> &Moves {
        &self.moves
    }

    /// Requests a color's location. If it was moved, [`Moves::newest`] is updated before the outcome is delivered.
    pub(crate) fn locate(&mut self, deadline: Time, color: Color, waiter: Option<C>) {
        self.ask(deadline, To::Home, Caller::Locator(color, waiter), |id| Request::Locate { id, color });
    }

    /// Handles a sign that a color may have been moved.
    pub(super) fn suspect_move(&mut self, now: Time, color: Color) {
        if self.moves.known.contains_key(&color) {
            self.moves.leaving.insert(color);
        } else if self.moves.locating.insert(color) {
            self.locate(now.after(LOOKUP_MICROS), color, None);
        }
    }

    /// Inspects a refusal before its session handles it.
    pub(super) fn screen_refusal(&mut self, now: Time, token: Token, why: AppendRefusal) {
        let Some(session) = self.sessions.of_token(token).filter(|_| self.moves.are_followed) else { return };
        let Some(color) = session.color_of(token) else { return };
        match why {
            AppendRefusal::NoSuchColor if self.moves.denied.get(&color).is_none_or(|until| *until <= now) => {
                session.hold(token);
                self.suspect_move(now, color);
            }
            // A closed color blocks this request and fails it as soon as the color is dropped, well before a long
            // backoff ends.
            AppendRefusal::Busy if !session.is_backing_off() && self.moves.watched.insert(color) => {
                let (until, to) = (now.after(LOOKUP_MICROS), To::Shard(token.shard));
                self.ask(until, to, Caller::Watcher(color), |id| Request::Tail { id, color });
            }
            _ => {}
        }
    }

    pub(super) fn watched(&mut self, now: Time, color: Color, outcome: &Result<Answer, CallFailure>) {
        self.moves.watched.remove(&color);
        if matches!(outcome, Err(CallFailure::Failed(Failure::NoSuchColor(_)))) {
            self.suspect_move(now, color);
        }
    }

    pub(super) fn located(&mut self, now: Time, color: Color, waiter: Option<C>, outcome: Result<Answer, CallFailure>) {
        if let Ok(Answer::Color { info, .. }) = &outcome
            && !self.moves.known.contains_key(&color)
            && !self.moves.is_same(color, info.color)
            && !info.shards.is_empty()
        {
            let to = ColorLocation { color: info.color, shards: info.shards.iter().map(|info| info.shard).collect() };
            self.moves.known.insert(color, Move { to: Arc::new(to), is_handed_over: false });
            self.moves.leaving.insert(color);
        }
        if let Some(waiter) = waiter {
            return self.outcomes.calls.push((waiter, outcome));
        }
        self.moves.locating.remove(&color);
        let why = match outcome {
            _ if self.moves.known.contains_key(&color) => return,
            Err(CallFailure::Deadline(_)) => {
                if self.sessions.values().any(|session| session.has_color(color)) {
                    self.suspect_move(now, color);
                }
                return;
            }
            Err(CallFailure::Failed(why)) if is_inconclusive(&why) => AppendFailure::NoSession(why),
            _ => AppendFailure::Refused(AppendRefusal::NoSuchColor),
        };
        for session in self.sessions.values_mut() {
            session.fail_held(color, &why, self.routing.is_removed(session.shard));
        }
    }

    /// An append was queued at this shard.
    pub(super) fn follow_submission(&mut self, shard: ShardId, color: Color) {
        self.moves.is_due |= self.routing.is_removed(shard);
        if self.moves.known.contains_key(&color) && self.moves.leaving.insert(color) {
            // The append may fail during the hand-over.
            self.moves.is_due = true;
            self.hand_over();
        }
    }

    /// Hands the appends of moved colors to their new locations, where none is open at the old one.
    pub(super) fn hand_over(&mut self) {
        while self.moves.is_any_leaving() {
            let mut open = FxHashSet::default();
            self.sessions.values_mut().for_each(|session| session.leave(&self.moves.leaving, &mut open));
            let ready: Vec<_> = self.moves.leaving.extract_if(|color| !open.contains(color)).collect();
            ready.iter().for_each(|color| self.hand_over_color(*color));
            self.advance_sessions();
            if ready.is_empty() {
                return;
            }
        }
    }

    fn hand_over_color(&mut self, color: Color) {
        let mut appends: Vec<_> = self.sessions.values_mut().flat_map(|session| session.take_color(color)).collect();
        let Some(known) = self.moves.known.get_mut(&color).filter(|_| !appends.is_empty()) else { return };
        known.is_handed_over = true;
        let Some(to) = self.moves.forward(color).cloned() else { return };
        appends.sort_unstable_by_key(|queued| queued.order);
        for (turn, mut queued) in (0..).zip(appends) {
            let shard = to.nth_shard(turn);
            queued.job.color = to.color;
            self.moves.is_due |= self.routing.is_removed(shard);
            self.enqueue(self.sessions.of_color(shard, to.color), queued);
        }
        if self.moves.known.contains_key(&to.color) {
            self.moves.leaving.insert(to.color);
        }
    }

    /// Fails everything that waits for a removed shard. Such a shard had no colors left, so the failure is
    /// `NoSuchColor`.
    pub(super) fn leave_removed_shards(&mut self, now: Time) {
        self.moves.is_due = false;
        for shard in self.routing.removed().to_vec() {
            let why = Failure::NoSuchColor(format!("on shard {shard}, which was removed: look the color up again"));
            for caller in self.calls.take_all(To::Shard(shard)) {
                self.call_done(now, (caller, Err(CallFailure::Failed(why.clone()))));
            }
            for (subscription, stream) in self.subscriptions.streams.at(shard) {
                let (failed, out) = (Delivery::Failed(why.clone()), &mut self.outcomes.deliveries);
                self.subscriptions.deliver(subscription, stream, failed, &mut self.routing, out);
            }
            let colors: Vec<_> = self.sessions.at_mut(shard).iter_mut().flat_map(|session| session.abandon()).collect();
            for color in colors {
                self.suspect_move(now, color);
            }
        }
    }
}
