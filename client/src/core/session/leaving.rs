//! How appends leave a session whose shard does not have their color any more.

use std::collections::VecDeque;

use rustc_hash::FxHashSet;

use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::{Color, Condition, Extended, Guard, Token};

use super::{ShardSession, State};
use crate::core::moves::is_pinned;
use crate::core::window::{Queued, Window};
use crate::core::{AppendFailure, open_cost};

const NOT_HERE: AppendFailure = AppendFailure::Refused(AppendRefusal::NoSuchColor);

impl<A> ShardSession<A> {
    fn window_of(&mut self, token: Token) -> Option<&mut Window<A>> {
        self.state.window_mut().into_iter().chain(&mut self.old).find(|window| window.session == token.session)
    }

    /// The color of an open append.
    pub(in crate::core) fn color_of(&mut self, token: Token) -> Option<Color> {
        self.window_of(token)?.color_of(token.seq)
    }

    pub(in crate::core) fn has_color(&self, color: Color) -> bool {
        self.windows().any(|window| window.has_color(color))
            || self.queued.iter().rev().any(|queued| queued.job.color == color)
    }

    pub(in crate::core) fn is_backing_off(&self) -> bool {
        self.retry_at.is_some()
    }

    /// Marks an append whose color a member lacks. Refusals do not fail it until the color's location is known.
    pub(in crate::core) fn hold(&mut self, token: Token) {
        if let Some(window) = self.window_of(token) {
            window.hold(token.seq);
        }
    }

    /// Fails the held appends of a color that was not found elsewhere. If the shard was removed, fails its queued
    /// appends too.
    pub(in crate::core) fn fail_held(&mut self, color: Color, why: &AppendFailure, is_removed: bool) {
        for window in self.state.window_mut().into_iter().chain(&mut self.old) {
            window.fail_held(color, why, &self.members, &mut self.ledger);
        }
        self.fail_queued(why, |queued| is_removed && queued.job.color == color);
        self.apply_stops();
    }

    /// Releases the tokens of appends to these colors that cannot commit here.
    fn release(&mut self, is_moved: impl Fn(Color) -> bool + Copy) {
        let before = self.queued.len();
        for window in self.state.window_mut().into_iter().chain(&mut self.old) {
            self.queued.extend(window.release_moved(is_moved, &self.members, &mut self.ledger));
        }
        if self.queued.len() > before {
            self.queued.make_contiguous().sort_by_key(|queued| queued.index);
        }
        self.apply_stops();
    }

    /// Stops issuing tokens for these moved colors. Adds those that still have open tokens to `open`.
    pub(in crate::core) fn leave(&mut self, moved: &FxHashSet<Color>, open: &mut FxHashSet<Color>) {
        self.release(|color| moved.contains(&color));
        let left: Vec<_> = self.windows().flat_map(Window::colors).filter(|color| moved.contains(color)).collect();
        if left.iter().any(|color| !self.parked.contains(color)) {
            // Members that were busy can now give a final answer.
            self.backoff.reset();
            self.retry_due.fill(true);
        }
        self.parked.clone_from(moved);
        open.extend(left);
    }

    /// Takes the appends that continue at a moved color's new location, in order. None of them has a token.
    pub(in crate::core) fn take_color(&mut self, color: Color) -> VecDeque<Queued<A>> {
        self.parked.remove(&color);
        self.fail_queued(&NOT_HERE, |queued| queued.job.color == color && is_pinned(queued.guard.as_ref()));
        self.restart_chain(color);
        self.apply_stops();
        let taken = self.take_queued(|queued| queued.job.color == color);
        self.ledger.bytes -= taken.iter().map(|queued| open_cost(&queued.job.records)).sum::<u64>();
        taken
    }

    /// Makes the first queued append of a chain name its predecessor's number, which another session does not know.
    pub(super) fn restart_chain(&mut self, color: Color) {
        if let Some(first) = self.queued.iter_mut().find(|queued| queued.job.color == color)
            && let Some(Guard::Extended(Extended::Chained(tag))) = &first.guard
        {
            let index = first.index;
            match self.ledger.last_guarded.filter(|(before, _)| before + 1 == index) {
                Some((_, last)) => {
                    first.guard = Some(Guard::One(Condition::Tag { tag: tag.clone(), last: Some(last) }))
                }
                None => self.fail_queued(&AppendFailure::NotSent, |queued| queued.index == index),
            }
        }
    }

    /// Handles the removal of the shard, and with it of its members' deduplication state. Returns the colors of the
    /// appends that can be sent elsewhere.
    pub(in crate::core) fn abandon(&mut self) -> FxHashSet<Color> {
        self.release(|_| true);
        for window in self.state.window_mut().into_iter().chain(&mut self.old) {
            window.fail_all(&AppendFailure::SessionExpired, &mut self.ledger);
        }
        (self.state, self.retry_at, self.probe) = (State::Closed, None, None);
        self.retry_due.fill(false);
        self.fail_queued(&NOT_HERE, |queued| queued.job.records.is_empty());
        self.apply_stops();
        self.queued.iter().map(|queued| queued.job.color).collect()
    }
}
