//! Keeps the state of active colors only: their ends and phases.
//!
//! Seal reports leave out idle colors, and the leader evicts those that it loaded longest ago. Whatever names such a
//! color waits until a member has sent its state. The leader writes no entry for the color meanwhile, so any member's
//! state is current whose commit has reached the end that the log had at the last eviction, or at the recovery.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_planted::planted_bug;
use flexlog_protocol::peer::{Ends, ToLeader, ToMember, ToParent};
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Lsn, Note, SeqNum, Time, limit, mark};
use rustc_hash::{FxHashMap, FxHashSet};

use super::{Leading, Stage};
use crate::shard::Output;
use crate::shard::context::Context;

/// The narrow colors that stay loaded. An eighth of them is evicted at a time.
const MAX_LOADED: usize = 16_384;
/// The most colors in one question.
const MAX_ASKED: usize = 1024;
/// The most messages that wait. More are dropped: their clients time out, and retry.
const MAX_DEFERRED: usize = 1 << 18;
/// Delay before unanswered questions are repeated, in microseconds.
const RETRY_MICROS: u64 = 100_000;

#[derive(Debug)]
pub(super) struct Loading {
    /// Until the first eviction from complete reports, a color without state has none.
    has_all: bool,
    /// No color that is not loaded has an entry above this.
    floor: Lsn,
    /// The colors that are waited for, each with the floor when it was first needed.
    needed: BTreeMap<Color, Lsn>,
    unasked: BTreeSet<Color>,
    pub(super) retry_at: Option<Time>,
    /// The messages that wait for each color, with the slots of their senders, and the number of all.
    deferred: FxHashMap<Color, Vec<(usize, ToLeader)>>,
    deferred_count: usize,
    /// The number of loaded colors, if the last eviction had to keep all.
    kept: usize,
}

impl Loading {
    pub(super) fn new(has_all: bool, new_view: Lsn) -> Self {
        Self {
            has_all,
            floor: new_view,
            needed: BTreeMap::new(),
            unasked: BTreeSet::new(),
            retry_at: None,
            deferred: FxHashMap::default(),
            deferred_count: 0,
            kept: 0,
        }
    }

    pub(super) fn on_tick(&mut self, now: Time) {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            mark!("colors are asked for again");
            self.unasked.extend(self.needed.keys());
        }
    }
}

/// The color whose end or phase decides what a message does.
fn color_of(message: &ToLeader) -> Option<Color> {
    match message {
        ToLeader::Trim { color, .. }
        | ToLeader::TailAsk { color, .. }
        | ToLeader::Remove { color, .. }
        | ToLeader::Note(Note::TrimTag { color, .. }) => Some(*color),
        ToLeader::Release(release) => Some(release.color),
        ToLeader::Command(command) => command.color(),
        _ => None,
    }
}

impl Leading {
    /// Returns whether a color is loaded, and has it loaded otherwise.
    pub(super) fn need(&mut self, color: Color) -> bool {
        let Self { loading, numbering, commands, .. } = self;
        if color.is_wide() || numbering.has(color) {
            return true;
        }
        if loading.has_all || commands.has(color) {
            // It must still count as loaded after the next eviction, since requests for it may be in flight by then.
            numbering.load_unnumbered(color);
            return true;
        }
        loading.needed.entry(color).or_insert_with(|| {
            loading.unasked.insert(color);
            loading.floor
        });
        false
    }

    /// Returns the message, unless it must wait for its color.
    pub(super) fn defer_if_unloaded(&mut self, slot: usize, message: ToLeader) -> Option<ToLeader> {
        let Some(color) = color_of(&message).filter(|color| !self.need(*color)) else { return Some(message) };
        if self.loading.deferred_count < MAX_DEFERRED {
            self.loading.deferred_count += 1;
            self.loading.deferred.entry(color).or_default().push((slot, message));
        }
        None
    }

    /// Asks all members, so that a failed one delays nothing. Call it after the commit was sent.
    pub(super) fn ask_for_colors(&mut self, cx: &mut Context) {
        let Loading { needed, unasked, retry_at, .. } = &mut self.loading;
        let commit = self.log.commit();
        planted_bug!(EndLoadedTooEarly => let commit = Lsn(u64::MAX));
        let is_due = |color: &Color| needed.get(color).is_none_or(|floor| *floor <= commit);
        let colors: Vec<Color> = unasked.extract_if(.., is_due).collect();
        for some in colors.chunks(limit!(MAX_ASKED)) {
            cx.views.members().iter().for_each(|slot| cx.send(slot, ToMember::AskEnds(some.to_vec())));
            retry_at.get_or_insert(cx.now.after(RETRY_MICROS));
        }
    }

    pub(super) fn on_ends(&mut self, cx: &mut Context, slot: usize, Ends { commit, asked, colors, phases }: Ends) {
        if !cx.views.in_force().contains(slot) {
            return;
        }
        let mut ends: FxHashMap<_, _> = colors.into_iter().map(|end| (end.color, end)).collect();
        let phases: FxHashMap<_, _> = phases.into_iter().map(|change| (change.color, change)).collect();
        let (mut loaded, mut continued) = (Vec::new(), Vec::new());
        for color in asked {
            let floor = self.loading.needed.get(&color).copied();
            planted_bug!(EndLoadedTooEarly => let floor = floor.map(|floor| floor.min(commit)));
            let Some(floor) = floor.filter(|floor| *floor <= commit) else { continue };
            mark!("a color is loaded");
            self.loading.needed.remove(&color);
            self.loading.unasked.remove(&color);
            self.numbering.load(color, ends.remove(&color), floor);
            phases.get(&color).into_iter().for_each(|change| self.commands.load(*change));
            let has_numbers = self.numbering.end(color) > SeqNum::MIN && self.commands.phase(color) != Phase::Importing;
            continued.extend((color.is_successor() && has_numbers).then_some(color));
            loaded.push(color);
        }
        self.loading.retry_at.take_if(|_| self.loading.needed.is_empty());
        if !continued.is_empty() && self.stage == Stage::Attached {
            cx.out.push(Output::Parent(ToParent::Continue(continued)));
        }
        if !loaded.is_empty() {
            self.enqueue_parked();
        }
        for color in loaded {
            for (slot, message) in self.loading.deferred.remove(&color).unwrap_or_default() {
                self.loading.deferred_count -= 1;
                if cx.views.slot_of(cx.views.id(slot)).is_some() {
                    self.on_member(cx, slot, message);
                }
            }
        }
    }

    /// Evicts the open colors that were loaded longest ago, unless something waits in them.
    pub(super) fn evict_colors(&mut self) {
        let batch = limit!(MAX_LOADED).div_ceil(8);
        if self.numbering.by_age.len() < limit!(MAX_LOADED).max(self.loading.kept + batch) {
            return;
        }
        mark!("colors are evicted");
        let queued = self.commands.colors_in_use().chain(self.releases.colors_in_use());
        let requested = self.numbering.colors_in_use().chain(self.tails.rounds.colors());
        let in_use: FxHashSet<Color> = queued.chain(requested).chain(self.removals.iter().map(|it| it.0)).collect();
        let before = self.numbering.by_age.len();
        self.loading.has_all = false;
        self.loading.floor = self.log.last();
        for color in Vec::from_iter(self.numbering.by_age.drain(..batch)) {
            if in_use.contains(&color) || self.commands.phase(color) != Phase::Open {
                self.numbering.by_age.extend(self.numbering.has(color).then_some(color));
            } else {
                self.numbering.evict(color);
                self.commands.evict(color);
            }
        }
        self.loading.kept = if self.numbering.by_age.len() == before { before } else { 0 };
    }
}
