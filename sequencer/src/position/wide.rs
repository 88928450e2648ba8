//! The wide colors that a position's children follow. Settlements travel up to the owner, and stable marks travel down
//! to the followers.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::peer::{ColorEnd, FromParent, Range, ToParent};
use flexlog_protocol::{Color, Epoch, Position, SeqNum};
use rustc_hash::FxHashMap;

use super::Output;
use super::children::Children;
use super::granted::Granted;
use super::parent::Parent;

#[derive(Debug)]
pub(super) struct WideColors {
    position: Position,
    /// The first number of the position's epoch, once it serves: it grants no owned color's numbers below.
    start: SeqNum,
    colors: FxHashMap<Color, Wide>,
    /// Colors that may have an update for the parent or a child.
    dirty: BTreeSet<Color>,
}

#[derive(Debug, Default)]
struct Wide {
    granted: Granted,
    /// The children that follow the color, each with the last stable mark sent to it.
    followers: BTreeMap<usize, SeqNum>,
    /// The stable mark: every number below it is settled on all of the color's shards.
    stable: SeqNum,
    /// The last settlement sent to the parent.
    sent_settled: SeqNum,
}

impl WideColors {
    pub(super) fn new(position: Position) -> Self {
        Self { position, start: SeqNum::MIN, colors: FxHashMap::default(), dirty: BTreeSet::new() }
    }

    /// Returns the color's state, and marks it for the next flush.
    fn update(&mut self, color: Color) -> &mut Wide {
        self.dirty.insert(color);
        self.colors.entry(color).or_default()
    }

    /// Subscribes the child to the color's stable mark, regardless of what its predecessor was sent.
    fn add_follower(&mut self, child: usize, color: Color) -> &mut Wide {
        let start = if color.owner() == self.position { self.start } else { SeqNum::MIN };
        let wide = self.update(color);
        wide.granted.skip(start);
        wide.followers.insert(child, SeqNum::MIN);
        wide
    }

    pub(super) fn begin_epoch(&mut self, epoch: Epoch) {
        self.start = SeqNum::first_of(epoch);
        for (color, wide) in self.colors.iter_mut().filter(|(color, _)| color.owner() == self.position) {
            wide.granted.skip(self.start);
            self.dirty.insert(*color);
        }
    }

    /// Subscribes the child to the color's stable mark, if the color is wide.
    pub(super) fn follow(&mut self, child: usize, color: Color) {
        if color.is_wide() && self.colors.get(&color).is_none_or(|wide| !wide.followers.contains_key(&child)) {
            self.add_follower(child, color);
        }
    }

    pub(super) fn unfollow(&mut self, child: usize) {
        self.colors.values_mut().for_each(|wide| _ = wide.followers.remove(&child));
    }

    /// Applies a child's report. Of the ranges granted to it and its predecessors, only those in its logs remain.
    pub(super) fn apply_report(&mut self, child: usize, colors: &[ColorEnd]) {
        for (color, wide) in self.colors.iter_mut().filter(|(_, wide)| wide.granted.has(child)) {
            wide.granted.replace(child, &[]);
            self.dirty.insert(*color);
        }
        for end in colors.iter().filter(|end| end.color.is_wide()) {
            let wide = self.add_follower(child, end.color);
            wide.granted.skip(end.stable);
            wide.granted.replace(child, &end.own);
            wide.stable = wide.stable.max(end.stable);
        }
    }

    pub(super) fn grant(&mut self, child: usize, color: Color, range: Range) {
        if color.is_wide() {
            self.colors.entry(color).or_default().granted.grant(range, child);
        }
    }

    /// Marks ungranted numbers below `upto` as holes, such as those requested by a child that was replaced.
    pub(super) fn skip(&mut self, color: Color, upto: SeqNum) {
        if color.is_wide() {
            self.update(color).granted.skip(upto);
        }
    }

    pub(super) fn settle(&mut self, child: usize, settled: Vec<(Color, SeqNum)>) {
        for (color, upto) in settled {
            if let Some(wide) = self.colors.get_mut(&color) {
                wide.granted.settle(child, upto);
                self.dirty.insert(color);
            }
        }
    }

    /// Raises stable marks, even of colors without followers: the parent sends each mark once, and the child that needs
    /// it may not have asked yet.
    pub(super) fn raise_stable(&mut self, colors: Vec<(Color, SeqNum)>) {
        for (color, upto) in colors {
            let wide = self.update(color);
            wide.stable = wide.stable.max(upto);
        }
    }

    /// Schedules all settlements to be sent again, since a parent that has sealed again knows none.
    pub(super) fn resend_settled(&mut self) {
        for (color, wide) in self.colors.iter_mut().filter(|(color, _)| color.owner() != self.position) {
            wide.sent_settled = SeqNum::MIN;
            self.dirty.insert(*color);
        }
    }

    pub(super) fn mark_dirty(&mut self, color: Color) {
        if self.colors.contains_key(&color) {
            self.dirty.insert(color);
        }
    }

    pub(super) fn mark_all_dirty(&mut self) {
        self.dirty.extend(self.colors.keys());
    }

    /// Excludes the colors that `keep` rejects from the next flush.
    pub(super) fn retain_dirty(&mut self, mut keep: impl FnMut(Color) -> bool) {
        self.dirty.retain(|color| keep(*color));
    }

    /// Sends new stable marks to the children, and new settlements to `parent` if it is attached. Call it only while
    /// the position serves.
    pub(super) fn flush(&mut self, parent: Option<&Parent>, children: &Children, out: &mut Vec<Output>) {
        let mut settled = Vec::new();
        let mut stable: BTreeMap<usize, Vec<(Color, SeqNum)>> = BTreeMap::new();
        for color in std::mem::take(&mut self.dirty) {
            let Some(wide) = self.colors.get_mut(&color) else { continue };
            let floor = wide.granted.floor();
            if color.owner() == self.position {
                wide.stable = wide.stable.max(floor);
            } else if parent.is_some() && floor > wide.sent_settled {
                wide.sent_settled = floor;
                settled.push((color, floor));
            }
            // A child that has not reported yet gets the mark after its report.
            for (child, sent) in wide.followers.iter_mut().filter(|(child, _)| children.has_reported(**child)) {
                if *sent < wide.stable {
                    *sent = wide.stable;
                    stable.entry(*child).or_default().push((color, wide.stable));
                }
            }
        }
        if let Some(parent) = parent.filter(|_| !settled.is_empty()) {
            parent.send(ToParent::Settle(settled), out);
        }
        stable.into_iter().for_each(|(child, colors)| children.send(child, FromParent::Stable(colors), out));
    }
}
