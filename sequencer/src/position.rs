//! One position of the ordering tree, in one incarnation: it numbers the colors that it owns, and merges its children's
//! requests to the positions above.
//!
//! It relies on streams to its neighbours that are ordered and exactly-once while both incarnations live, and on its
//! caller to report when a neighbour's process was replaced. It guarantees that every request gets contiguous numbers
//! of one epoch, each granted once (I1); that no color is numbered before all of its shards have reported to this
//! incarnation; that it accepts only the parent that sealed it last and the child that reported last (I9); and that
//! every number below a color's stable mark is settled or permanently lost (I6).
//!
//! It has three independent kinds of state:
//!
//! ```text
//!                        its report
//! each child    Sealing ────────────▶ Reported          only a reported child is heard
//!                  ▲────────────────────┘ it is replaced, or asks for a seal
//!
//!                        all children have reported
//! the role    Recovering ───────────────────────────▶ Serving      all own colors are numbered
//!
//!                        its seal               all children have answered it
//! the parent   Detached ──────────▶ Answering ──────────────────────────────▶ Attached      requests are sent
//!                  ▲                    ▲───────────── a newer seal ─────────────┤
//!                  └──────────────── it is replaced (in either state) ───────────┘          (the root is always Root)
//! ```
//!
//! **Seals.** Every child is sealed at the start. After all messages that it has already forwarded, it reports where
//! the numbers in the logs below it end. With the last report the position can start numbering in its own epoch, so
//! recovery needs nothing from the parent. A parent's seal is forwarded to all children and answered with their merged
//! reports, so a grant that was in flight appears in the report of the child that received it.
//!
//! **Missing shards.** A shard that cannot be sealed is [skipped](Sequencer::skip_shard), and reports to the parent
//! name it. Colors without a part on it are numbered meanwhile (I20); the others get no first number and no new stable
//! mark. When the set of missing shards changes, the position asks to be sealed again before it forwards another
//! request.
//!
//! Memory is bounded by the children's requests in flight, plus a few words for each owned color that was reported or
//! got numbers in this epoch, and for each wide color that a child follows.

mod children;
mod granted;
mod missing;
mod owner;
mod parent;
mod wide;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use flexlog_protocol::peer::{Child, ColorEnd, FromParent, PositionEnvelope, Range, ToParent};
use flexlog_protocol::{Color, Epoch, Incarnation, Position, SeqNum, ShardId};
use rustc_hash::FxHashMap;
use uuid::Uuid;

use crate::checks::{Ignored, ensure};
use crate::requests::Requests;
use crate::rounds::{Query, Rounds};
use children::Children;
use missing::{Missing, Report};
use owner::{Numbers, Owner};
use parent::{Link, Parent};
use wide::WideColors;

/// The most numbers in one request, so that any request fits into an epoch that is not nearly exhausted.
const MAX_REQUEST: u32 = 1 << 24;

/// An input to a [`Sequencer`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// A message from a child position. Its incarnations are not checked yet.
    Child {
        /// The sender.
        from: Position,
        /// The message.
        message: PositionEnvelope<ToParent>,
    },
    /// A message from a shard leader of this incarnation.
    Shard {
        /// The shard.
        from: ShardId,
        /// The message.
        message: ToParent,
    },
    /// A message from the parent position. Its incarnations are not checked yet.
    Parent(PositionEnvelope<FromParent>),
    /// The process at a position below was replaced, or a message to it was lost.
    ChildReplaced(Position),
    /// The process at the position above was replaced, or a message to it was lost.
    ParentReplaced,
}

/// An action that a [`Sequencer`] requests. Actions must be carried out in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Send this to a position below.
    Child {
        /// The recipient.
        to: Position,
        /// The message.
        message: PositionEnvelope<FromParent>,
    },
    /// Send this to a shard leader of this incarnation.
    Shard {
        /// The shard.
        to: ShardId,
        /// The message.
        message: FromParent,
    },
    /// Send this to the position above.
    Parent(PositionEnvelope<ToParent>),
    /// All children have reported, and the position now grants numbers.
    Serving,
    /// Claim the position again, if this incarnation still holds it, and start it in the new epoch. Either a color has
    /// (nearly) exhausted this epoch, or the epoch is not above all earlier ones. The next incarnation grants the
    /// requests that remain.
    EpochFull,
}

/// A summary of a position's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The incarnation's epoch.
    pub epoch: Epoch,
    /// The children that have not reported yet, and the missing shards further down.
    pub awaited: Vec<Child>,
    /// The parent's epoch, if the position has sealed to one; the root has none.
    pub parent: Option<Epoch>,
    /// The number of owned colors that it has a counter for: those that were active lately.
    pub colors: usize,
    /// The count of numbers granted, over all owned colors.
    pub granted: u64,
    /// Requests in flight to the parent.
    pub under_way: usize,
    /// The number of ignored messages.
    pub ignored: u64,
}

/// One position, in one incarnation. Call [`Sequencer::start`] once, then [`Sequencer::handle`] for each input, and
/// [`Sequencer::flush`] whenever no input is waiting.
#[derive(Debug)]
pub struct Sequencer {
    me: Incarnation,
    limit: u32,
    role: Role,
    children: Children,
    parent: Parent,
    /// Requests to the parent. An origin is `None` if its child has since been replaced.
    requests: Requests<Option<Origin>>,
    rounds: Rounds<Vec<Color>>,
    wide: WideColors,
    missing: Missing,
    /// The neighbours' epochs when this incarnation began. Older incarnations were replaced, perhaps unknowingly.
    min_epochs: BTreeMap<Position, Epoch>,
    /// Whether [`Output::EpochFull`] was sent.
    reclaim_requested: bool,
    ignored: Ignored,
}

#[derive(Debug)]
enum Role {
    Recovering(Recovery),
    Serving(Owner),
}

/// The state of the owned colors according to the reports so far.
#[derive(Debug, Default)]
struct Recovery {
    ends: FxHashMap<Color, SeqNum>,
    /// The highest epoch that has numbers or was announced to readers.
    latest: Epoch,
    /// Requests that arrived during recovery.
    deferred: Vec<(Origin, Color, u32)>,
    /// Once only missing shards are awaited: the counters of the colors that do not depend on them.
    partial: Option<Owner>,
    /// Successors that have numbers, until there is an owner.
    continued: Vec<Color>,
}

impl Role {
    /// Returns the counters if this owned color may be numbered. Its first use fixes the end of its previous epoch.
    fn owner_of(&mut self, color: Color, missing: &mut Missing) -> Option<&mut Owner> {
        let recovery = match self {
            Self::Serving(owner) => return Some(owner),
            Self::Recovering(recovery) => recovery,
        };
        let owner = recovery.partial.as_mut()?;
        if !owner.has(color) {
            let end = recovery.ends.get(&color).copied();
            // A narrow color can only have been reported by its one shard.
            let is_reported = (end.is_some() && !color.is_wide()) || missing.is_unaffected(color);
            if !is_reported || recovery.latest >= owner.epoch {
                return None;
            }
            owner.add([(color, end.unwrap_or_default())]);
        }
        Some(owner)
    }
}

/// The source of a request: a child's index and that child's batch id.
#[derive(Clone, Copy, Debug)]
struct Origin {
    child: usize,
    batch: u64,
}

impl Sequencer {
    /// Creates the position that `me` has claimed, with these children. Call [`Sequencer::start`] next.
    #[must_use]
    pub fn new(me: Incarnation, is_root: bool, children: &[Child]) -> Self {
        Self {
            me,
            limit: SeqNum::MAX_COUNT,
            role: Role::Recovering(Recovery::default()),
            children: Children::new(me, children),
            parent: Parent::new(me, is_root),
            requests: Requests::new(),
            rounds: Rounds::default(),
            wide: WideColors::new(me.position),
            missing: Missing::default(),
            min_epochs: BTreeMap::new(),
            reclaim_requested: false,
            ignored: Ignored::default(),
        }
    }

    /// Grants at most `limit` numbers of each color in this epoch. For tests of an exhausted epoch.
    #[must_use]
    pub fn with_limit(self, limit: u32) -> Self {
        Self { limit, ..self }
    }

    /// Sets the epochs of the parent and the child positions at the time of this claim. Messages from their older
    /// incarnations are ignored.
    ///
    /// The metadata orders all claims, so of two neighbours claimed at about the same time the later knows of the
    /// earlier. Without this check, the later one and the earlier one's predecessor could accept each other
    /// permanently, and two pairs would grant numbers side by side.
    #[must_use]
    pub fn with_neighbours(self, holders: impl IntoIterator<Item = (Position, Epoch)>) -> Self {
        Self { min_epochs: holders.into_iter().collect(), ..self }
    }

    /// Seals the children, and asks the parent to seal this position.
    pub fn start(&mut self, out: &mut Vec<Output>) {
        self.children.seal_all(self.me, 0, out);
        self.parent.detach(out);
    }

    /// Processes one input. Adds to `out` the outputs that cannot wait for [`Sequencer::flush`].
    pub fn handle(&mut self, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Shard { from, message } => match self.children.index(Child::Shard(from)) {
                Some(child) => self.on_child(child, self.me, message, out),
                None => self.ignored.malformed += 1,
            },
            Input::Child { from, message } => self.on_child_position(from, message, out),
            Input::Parent(message) => self.on_parent(message, out),
            Input::ChildReplaced(position) => {
                if let Some(child) = self.children.index(Child::Position(position)) {
                    self.reseal(child, self.children.incarnation(child), out);
                }
            }
            Input::ParentReplaced => self.parent.detach(out),
        }
        debug_assert_eq!(self.validate(), Ok(()));
    }

    /// Stops waiting for a shard whose leader cannot recover its log. It takes part again as soon as it reports. This
    /// is safe at any time, and does nothing once the shard has reported.
    pub fn skip_shard(&mut self, shard: ShardId, out: &mut Vec<Output>) {
        let Some(child) = self.children.index(Child::Shard(shard)) else { return };
        if self.children.skip(child) {
            self.missing.set(child, [shard].into());
            self.answer_seals(out);
            self.advance_recovery(out);
        }
        debug_assert_eq!(self.validate(), Ok(()));
    }

    /// Takes the colors whose shards are to be looked up for [`Sequencer::place`]. Empty unless a shard is missing.
    pub fn take_lookups(&mut self) -> Vec<Color> {
        std::mem::take(&mut self.missing.lookups)
    }

    /// Answers lookups with each color's shards. The list is empty if the metadata does not have the color.
    pub fn place(&mut self, placements: Vec<(Color, Vec<ShardId>)>, out: &mut Vec<Output>) {
        for (color, shards) in placements {
            self.missing.place(color, shards);
            self.wide.mark_dirty(color);
        }
        self.advance_recovery(out);
        debug_assert_eq!(self.validate(), Ok(()));
    }

    /// The missing shards, if the position waits for nothing else and numbers the colors of all other shards.
    #[must_use]
    pub fn serves_without(&self) -> Option<Vec<ShardId>> {
        (self.owner().is_some() && !self.serves()).then(|| Vec::from_iter(self.missing.shards()))
    }

    /// Sends the accumulated requests, tail round, settlements and stable marks.
    pub fn flush(&mut self, out: &mut Vec<Output>) {
        let is_attached = self.parent.link() == Link::Attached;
        if is_attached {
            self.requests.merge(MAX_REQUEST, |order| self.parent.send(order, out));
            if self.owner().is_some()
                && let Some((round, colors)) = self.rounds.begin(|color| color.owner() != self.me.position)
            {
                self.parent.send(ToParent::Tails { round, colors }, out);
            }
        }
        if self.owner().is_some() {
            // A missing shard may hold unsettled numbers, which stable must not pass.
            self.wide.retain_dirty(|color| {
                let is_own = color.owner() == self.me.position;
                self.missing.is_unaffected(color) && (!is_own || self.role.owner_of(color, &mut self.missing).is_some())
            });
            self.wide.flush(is_attached.then_some(&self.parent), &self.children, out);
        }
        debug_assert_eq!(self.validate(), Ok(()));
    }

    /// Whether all children have reported, so that the position grants numbers.
    #[must_use]
    pub fn serves(&self) -> bool {
        matches!(self.role, Role::Serving(_))
    }

    fn owner(&self) -> Option<&Owner> {
        match &self.role {
            Role::Serving(owner) => Some(owner),
            Role::Recovering(recovery) => recovery.partial.as_ref(),
        }
    }

    /// Returns a summary of the position's state.
    #[must_use]
    pub fn status(&self) -> Status {
        Status {
            epoch: self.me.epoch,
            awaited: self.children.awaited().chain(self.missing.shards().into_iter().map(Child::Shard)).collect(),
            parent: self.parent.incarnation().map(|parent| parent.epoch),
            colors: self.owner().map_or(0, Owner::colors),
            granted: self.owner().map_or(0, |owner| owner.granted),
            under_way: self.requests.in_flight().len(),
            ignored: self.ignored.total(),
        }
    }

    /// Checks the invariants that hold after every step, whatever the input. Debug builds call it automatically. Its
    /// cost does not grow with the number of colors or requests.
    ///
    /// # Errors
    /// The invariant that is broken, which is a bug in the position.
    pub fn validate(&self) -> Result<(), &'static str> {
        let parent = self.parent.incarnation();
        ensure(parent.is_none_or(|parent| self.successor(parent).is_none()), "a replaced parent does not count (I9)")?;
        let has_asked = self.requests.has_sent() || self.rounds.in_flight().is_some();
        ensure(parent.is_some() || !has_asked, "nothing is requested before a parent has sealed")?;
        if let Some(owner) = self.owner() {
            ensure(self.reclaim_requested || !owner.is_full, "a full epoch is reported")?;
        } else {
            let is_waiting = self.children.len() == 0 || self.children.awaited().next().is_some();
            ensure(is_waiting || self.reclaim_requested, "recovery ends with the last report")?;
            ensure(self.rounds.in_flight().is_none(), "no tail is requested during recovery")?;
        }
        self.parent.validate(&self.children)
    }

    // ---- incarnations ----

    /// The incarnation that had replaced this neighbour when this one began. Only its epoch is known.
    fn successor(&self, of: Incarnation) -> Option<Incarnation> {
        let epoch = *self.min_epochs.get(&of.position).filter(|epoch| of.epoch < **epoch)?;
        Some(Incarnation { epoch, uuid: Uuid::nil(), ..of })
    }

    /// Whether `other`, named by a neighbour, is an incarnation of this position that this one does not replace. An
    /// equal epoch without a UUID may mean this incarnation: messages for a predecessor arrive here too.
    fn is_superseded_by(&self, other: Incarnation) -> bool {
        let is_twin = other.epoch == self.me.epoch && !other.uuid.is_nil() && other.uuid != self.me.uuid;
        other.position == self.me.position && (other.epoch > self.me.epoch || is_twin)
    }

    fn request_reclaim(&mut self, out: &mut Vec<Output>) {
        if !std::mem::replace(&mut self.reclaim_requested, true) {
            out.push(Output::EpochFull);
        }
    }

    /// Tells a stale parent which incarnation of its position is current. If the sender is in fact the newer one, but
    /// has a reused epoch, it then claims a later epoch.
    fn reject_parent(&mut self, newer: Incarnation, out: &mut Vec<Output>) {
        self.ignored.stale += 1;
        out.push(Output::Parent(PositionEnvelope { from: self.me, to: Some(newer), message: ToParent::RequestSeal }));
    }

    /// Like [`Sequencer::reject_parent`], but tells a stale child position.
    fn reject_child(&mut self, newer: Incarnation, out: &mut Vec<Output>) {
        self.ignored.stale += 1;
        let message = PositionEnvelope { from: self.me, to: Some(newer), message: FromParent::Stable(Vec::new()) };
        out.push(Output::Child { to: newer.position, message });
    }

    // ---- children ----

    fn on_child_position(&mut self, position: Position, envelope: PositionEnvelope<ToParent>, out: &mut Vec<Output>) {
        let PositionEnvelope { from, to, message } = envelope;
        let requests_seal = message == ToParent::RequestSeal;
        match (self.successor(from), self.children.index(Child::Position(position)), to) {
            (_, _, Some(to)) if requests_seal && self.is_superseded_by(to) => self.request_reclaim(out),
            (Some(newer), _, None) if requests_seal => self.reject_child(newer, out),
            (Some(_), ..) => self.ignored.stale += 1,
            // A known incarnation also requests a seal when its messages may have been lost.
            (None, Some(child), None) if requests_seal => match self.children.incarnation(child) {
                Some(newer) if newer.epoch > from.epoch => self.reject_child(newer, out),
                _ => self.reseal(child, Some(from), out),
            },
            (None, Some(child), Some(to)) if to == self.me => self.on_child(child, from, message, out),
            (None, Some(_), Some(_)) => self.ignored.stale += 1,
            (None, ..) => self.ignored.malformed += 1,
        }
    }

    fn on_child(&mut self, child: usize, from: Incarnation, message: ToParent, out: &mut Vec<Output>) {
        match message {
            ToParent::Sealed { by, nth, colors, missing } if by == self.me => {
                self.on_report(child, from, Report { nth, colors, missing }, out)
            }
            _ if self.children.incarnation(child) != Some(from) => self.ignored.stale += 1,
            _ if !self.children.has_reported(child) => self.ignored.out_of_turn += 1,
            ToParent::RequestSeal => self.ignored.out_of_turn += 1,
            ToParent::Sealed { by, nth, colors, .. } => {
                if self.parent.add_report(by, nth, child, colors) {
                    self.answer_seals(out);
                } else if let Some((_, nth)) = self.parent.pending_seals().find(|(pending, _)| *pending == by)
                    && from != self.me
                {
                    // A position ignores an ancestor's seal while it has an earlier one to answer.
                    self.children.seal(child, by, nth, out);
                } else {
                    self.ignored.out_of_turn += 1;
                }
            }
            ToParent::Order { batch, color, count } => {
                self.wide.follow(child, color);
                if color.owner() == self.me.position {
                    self.grant(Origin { child, batch }, color, count, out);
                } else if self.parent.link() == Link::Root {
                    self.ignored.malformed += 1;
                } else {
                    self.requests.push(color, [(Some(Origin { child, batch }), count)]);
                }
            }
            ToParent::Tails { round, colors } => {
                colors.iter().for_each(|color| self.wide.follow(child, *color));
                self.rounds.push(Query { from: child, id: round, colors });
                self.answer_local_queries(out);
            }
            ToParent::Settle(settled) => self.wide.settle(child, settled),
            ToParent::Continue(colors) => self.on_continue(colors, out),
        }
    }

    fn on_continue(&mut self, mut colors: Vec<Color>, out: &mut Vec<Output>) {
        let own = colors.extract_if(.., |color| color.owner() == self.me.position);
        match &mut self.role {
            Role::Serving(owner) | Role::Recovering(Recovery { partial: Some(owner), .. }) => owner.continue_all(own),
            Role::Recovering(recovery) => recovery.continued.extend(own),
        }
        if !colors.is_empty() && self.parent.link() == Link::Attached {
            self.parent.send(ToParent::Continue(colors), out);
        }
    }

    /// Makes the child report again, as this incarnation or a later one: a predecessor's report may still be in flight.
    fn reseal(&mut self, child: usize, incarnation: Option<Incarnation>, out: &mut Vec<Output>) {
        self.forget(child);
        self.children.reseal(child, incarnation, out);
        self.parent.pending_seals().for_each(|(by, nth)| self.children.seal(child, by, nth, out));
    }

    /// Drops the requests and reports of a child's predecessor.
    fn forget(&mut self, child: usize) {
        self.requests.cancel(|origin| origin.child == child);
        self.rounds.forget(child);
        self.wide.unfollow(child);
        self.parent.forget_reports(child);
        if let Role::Recovering(recovery) = &mut self.role {
            recovery.deferred.retain(|(origin, ..)| origin.child != child);
        }
    }

    /// Handles a child's answer to this position's own seal.
    fn on_report(&mut self, child: usize, from: Incarnation, report: Report, out: &mut Vec<Output>) {
        let Report { nth, colors, missing } = report;
        let predecessor = self.children.incarnation(child).filter(|known| *known != from);
        if predecessor.is_some_and(|known| known.epoch >= from.epoch) {
            self.ignored.stale += 1;
            return;
        }
        if !self.children.accept_report(child, from, nth) {
            self.ignored.out_of_turn += 1;
            return;
        }
        if predecessor.is_some() {
            // The predecessor may have reported late, after it was known to be replaced.
            self.forget(child);
        }
        self.wide.apply_report(child, &colors);
        if self.missing.set(child, missing) {
            self.wide.mark_all_dirty();
            if self.parent.link() == Link::Attached {
                self.parent.detach(out);
            }
        }
        let Role::Recovering(recovery) = &mut self.role else { return };
        for ColorEnd { color, end, stable, .. } in colors.iter().filter(|end| end.color.owner() == self.me.position) {
            if recovery.partial.as_ref().is_some_and(|owner| owner.has(*color)) {
                continue;
            }
            recovery.latest = recovery.latest.max(end.epoch()).max(stable.epoch());
            if color.is_summary() {
                continue;
            }
            let known = recovery.ends.entry(*color).or_default();
            *known = (*known).max(if stable.counter() > 0 { *end.max(stable) } else { *end });
        }
        self.advance_recovery(out);
    }

    /// Starts to number the colors that the reports so far allow.
    fn advance_recovery(&mut self, out: &mut Vec<Output>) {
        let Role::Recovering(recovery) = &mut self.role else { return };
        if recovery.partial.is_none() && self.children.awaited().next().is_some() {
            return;
        }
        if recovery.latest >= self.me.epoch {
            // The metadata was restored from an older state, and reuses epochs.
            return self.request_reclaim(out);
        }
        let (deferred, continued) = (std::mem::take(&mut recovery.deferred), std::mem::take(&mut recovery.continued));
        let mut owner = recovery.partial.take().unwrap_or_else(|| {
            self.wide.begin_epoch(self.me.epoch);
            Owner::new(self.me.epoch, self.limit, [])
        });
        if self.missing.is_empty() {
            owner.add(std::mem::take(&mut recovery.ends));
            self.role = Role::Serving(owner);
            out.push(Output::Serving);
        } else {
            recovery.partial = Some(owner);
        }
        self.on_continue(continued, out);
        deferred.into_iter().for_each(|(origin, color, count)| self.grant(origin, color, count, out));
        self.answer_local_queries(out);
    }

    /// Fixes the first number of a successor color. Must precede the color's first grant or tail.
    fn start_successor(&mut self, color: Color) {
        if color.owner() == self.me.position
            && color.is_successor()
            && let Some(owner) = self.role.owner_of(color, &mut self.missing)
            && let Some(first) = owner.start_successor(color)
        {
            self.wide.skip(color, first);
        }
    }

    /// Numbers a request for an owned color.
    fn grant(&mut self, origin: Origin, color: Color, count: u32, out: &mut Vec<Output>) {
        self.start_successor(color);
        let Some(owner) = self.role.owner_of(color, &mut self.missing) else {
            if let Role::Recovering(recovery) = &mut self.role {
                recovery.deferred.push((origin, color, count));
            }
            return;
        };
        let numbers = owner.grant(color, count);
        let is_full = owner.is_full;
        if let Some(Numbers { first, ends }) = numbers {
            self.send_grant(origin, color, Range { first, count }, ends, out);
        }
        if is_full {
            self.request_reclaim(out);
        }
    }

    fn send_grant(&mut self, to: Origin, color: Color, range: Range, ends: Option<SeqNum>, out: &mut Vec<Output>) {
        self.wide.grant(to.child, color, range);
        let grant = FromParent::Grant { batch: to.batch, color, first: range.first, count: range.count, ends };
        self.children.send(to.child, grant, out);
    }

    fn answer_local_queries(&mut self, out: &mut Vec<Output>) {
        if self.owner().is_none() {
            return;
        }
        let is_root = self.parent.link() == Link::Root;
        let mut is_answerable = |color: &Color| {
            if color.owner() != self.me.position {
                return is_root;
            }
            self.role.owner_of(*color, &mut self.missing).is_some() || !self.missing.is_looking_up(*color)
        };
        // Every color is visited, so that their lookups start together.
        let is_local =
            |query: &Query<Vec<Color>>| query.colors.iter().filter(|color| !is_answerable(color)).count() == 0;
        for query in self.rounds.take_if(is_local) {
            self.answer_query(&query, &FxHashMap::default(), out);
        }
    }

    /// Answers a tail query. Colors that wait for a missing shard are omitted so that they block no others; their
    /// leaders ask again.
    fn answer_query(
        &mut self,
        query: &Query<Vec<Color>>,
        parent_tails: &FxHashMap<Color, Numbers>,
        out: &mut Vec<Output>,
    ) {
        query.colors.iter().for_each(|color| self.start_successor(*color));
        let tail = |color: &Color| {
            let tail = if color.owner() == self.me.position {
                self.role.owner_of(*color, &mut self.missing)?.tail(*color)
            } else if self.parent.link() == Link::Root {
                // A color whose owner is not on the path to the root never has numbers here.
                Numbers { first: SeqNum::MIN, ends: None }
            } else {
                *parent_tails.get(color)?
            };
            Some((*color, tail.first, tail.ends))
        };
        let tails = query.colors.iter().filter_map(tail).collect();
        self.children.send(query.from, FromParent::Tails { round: query.id, tails }, out);
    }

    // ---- the parent ----

    fn on_parent(&mut self, envelope: PositionEnvelope<FromParent>, out: &mut Vec<Output>) {
        let PositionEnvelope { from, to, message } = envelope;
        match (self.successor(from), message) {
            (_, FromParent::Stable(colors)) if colors.is_empty() && to.is_some_and(|to| self.is_superseded_by(to)) => {
                self.request_reclaim(out);
            }
            (Some(newer), FromParent::Seal { by, .. }) if by == from => self.reject_parent(newer, out),
            (Some(_), _) => self.ignored.stale += 1,
            (None, FromParent::Seal { by, nth }) => self.on_seal(from, by, nth, out),
            _ if to != Some(self.me) || self.parent.incarnation() != Some(from) => self.ignored.stale += 1,
            (None, FromParent::Grant { batch, color, first, count, ends }) => {
                match self.requests.split(color, batch, Range { first, count }) {
                    _ if first.plus(count).is_none() => self.ignored.malformed += 1,
                    None => self.ignored.out_of_turn += 1,
                    Some(parts) => parts.for_each(|(origin, range)| match origin {
                        Some(origin) => self.send_grant(origin, color, range, ends, out),
                        None => self.wide.skip(color, range.end()),
                    }),
                }
            }
            (None, FromParent::Tails { round, tails }) => {
                let parent_tails =
                    tails.into_iter().map(|(color, first, ends)| (color, Numbers { first, ends })).collect();
                self.rounds.finish(round).iter().for_each(|query| self.answer_query(query, &parent_tails, out));
            }
            (None, FromParent::Stable(colors)) => self.wide.raise_stable(colors),
        }
    }

    /// Handles a seal from the parent `from`: its own, or one that it forwards for the ancestor `by`.
    fn on_seal(&mut self, from: Incarnation, by: Incarnation, nth: u32, out: &mut Vec<Output>) {
        if !self.parent.accepts_seal(from, by, nth) {
            match self.parent.incarnation().filter(|current| *current != from && current.epoch >= from.epoch) {
                Some(newer) => self.reject_parent(newer, out),
                None => self.ignored.out_of_turn += 1,
            }
        } else if self.parent.add_seal(from, by, nth) {
            self.children.seal_all(by, nth, out);
            // If every child is skipped, no report will follow.
            if !self.missing.is_empty() {
                self.answer_seals(out);
            }
        } else {
            self.answer_seals(out);
        }
    }

    /// Answers the seals that all children have answered. After the answer to the parent's own seal, all requests in
    /// flight are resent.
    fn answer_seals(&mut self, out: &mut Vec<Output>) {
        while let Some(by) = self.parent.answer_next_seal(self.children.not_skipped(), &self.missing, out) {
            if self.parent.incarnation() == Some(by) {
                let tails =
                    self.rounds.in_flight().map(|(round, colors)| ToParent::Tails { round, colors: colors.into() });
                self.requests.in_flight().into_iter().chain(tails).for_each(|message| self.parent.send(message, out));
                self.wide.resend_settled();
            }
        }
    }
}
