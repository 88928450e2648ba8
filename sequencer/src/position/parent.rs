//! A position's parent: its current incarnation, and its unanswered seals.

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::peer::{ColorEnd, PositionEnvelope, ToParent};
use flexlog_protocol::{Color, Incarnation};

use super::Output;
use super::children::Children;
use super::missing::Missing;
use crate::checks::ensure;

#[derive(Debug)]
pub(super) struct Parent {
    me: Incarnation,
    link: Link,
    /// The incarnation that sealed this position last, and the number of that seal.
    sealed_to: Option<(Incarnation, u32)>,
    /// The latest seal of the parent and of each position above it, in the order in which they are to be answered.
    seals: VecDeque<PendingSeal>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Link {
    Root,
    /// A seal is awaited. None is answered meanwhile: the parent would get the answer and the following requests twice.
    Detached,
    /// The parent has sealed, and accepts nothing before the answer.
    Answering,
    Attached,
}

/// A seal that was forwarded to the children, and their reports so far.
#[derive(Debug)]
struct PendingSeal {
    by: Incarnation,
    nth: u32,
    /// The number that the children must answer with. An answer to an earlier seal may lack later grants.
    forwarded: u32,
    reports: BTreeMap<usize, Vec<ColorEnd>>,
}

impl Parent {
    pub(super) fn new(me: Incarnation, is_root: bool) -> Self {
        Self { me, link: if is_root { Link::Root } else { Link::Detached }, sealed_to: None, seals: VecDeque::new() }
    }

    pub(super) fn link(&self) -> Link {
        self.link
    }

    pub(super) fn incarnation(&self) -> Option<Incarnation> {
        self.sealed_to.map(|(parent, _)| parent)
    }

    pub(super) fn validate(&self, children: &Children) -> Result<(), &'static str> {
        match (self.link, self.sealed_to) {
            (Link::Root, Some(_)) => Err("the root has no parent"),
            (Link::Answering | Link::Attached, None) => Err("a link begins with a seal"),
            _ => {
                let mut reporters = self.seals.iter().flat_map(|seal| seal.reports.keys());
                ensure(reporters.all(|child| children.has_reported(*child)), "only sealed children answer a seal")
            }
        }
    }

    pub(super) fn send(&self, message: ToParent, out: &mut Vec<Output>) {
        out.push(Output::Parent(PositionEnvelope { from: self.me, to: self.incarnation(), message }));
    }

    /// Asks the parent's holder for a seal, since any message sent so far may be lost, including the answer to a seal.
    pub(super) fn detach(&mut self, out: &mut Vec<Output>) {
        if self.link != Link::Root {
            self.link = Link::Detached;
            out.push(Output::Parent(PositionEnvelope { from: self.me, to: None, message: ToParent::RequestSeal }));
        }
    }

    pub(super) fn accepts_seal(&self, from: Incarnation, by: Incarnation, nth: u32) -> bool {
        let is_known = |seal: &PendingSeal| seal.by.position == by.position && seal.by.epoch >= by.epoch;
        match self.sealed_to {
            None => by == from && self.link != Link::Root,
            // The same parent seals again when messages were lost, which this position may not have noticed.
            Some((current, before)) if by == from => current.epoch < from.epoch || (current == from && before < nth),
            // A parent that does not know this incarnation yet may forward seals before its own. It repeats them
            // afterwards.
            Some((current, _)) => current == from && !self.seals.iter().any(is_known),
        }
    }

    /// Records an accepted seal. Returns whether it must be forwarded; otherwise the children already have it.
    pub(super) fn add_seal(&mut self, from: Incarnation, by: Incarnation, nth: u32) -> bool {
        let seal = PendingSeal { by, nth, forwarded: nth, reports: BTreeMap::new() };
        if by != from {
            self.seals.retain(|other| other.by.position != by.position);
            self.seals.push_back(seal);
            return true;
        }
        if self.incarnation() != Some(from) {
            // The new parent forwards its predecessor's pending seals again.
            self.seals.clear();
        }
        self.link = Link::Answering;
        self.sealed_to = Some((from, nth));
        if let Some(known) = self.seals.iter_mut().find(|known| known.by == by) {
            known.nth = nth;
            return false;
        }
        self.seals.push_front(seal);
        true
    }

    pub(super) fn pending_seals(&self) -> impl Iterator<Item = (Incarnation, u32)> {
        self.seals.iter().map(|seal| (seal.by, seal.forwarded))
    }

    /// Records a child's answer to a seal. Returns whether that seal is pending.
    pub(super) fn add_report(&mut self, by: Incarnation, nth: u32, child: usize, colors: Vec<ColorEnd>) -> bool {
        let seal = self.seals.iter_mut().find(|seal| (seal.by, seal.forwarded) == (by, nth));
        seal.map(|seal| seal.reports.entry(child).or_insert(colors)).is_some()
    }

    pub(super) fn forget_reports(&mut self, child: usize) {
        self.seals.iter_mut().for_each(|seal| _ = seal.reports.remove(&child));
    }

    /// Answers the first pending seal once all `children` have, with their merged reports on colors owned by ancestors.
    /// Returns the incarnation that issued the seal.
    pub(super) fn answer_next_seal(
        &mut self,
        children: usize,
        missing: &Missing,
        out: &mut Vec<Output>,
    ) -> Option<Incarnation> {
        let is_due = |seal: &mut PendingSeal| self.link != Link::Detached && seal.reports.len() == children;
        let PendingSeal { by, nth, reports, .. } = self.seals.pop_front_if(is_due)?;
        let mut colors: BTreeMap<Color, ColorEnd> = BTreeMap::new();
        for end in reports.into_values().flatten().filter(|end| end.color.owner() != self.me.position) {
            colors.entry(end.color).and_modify(|known| merge(known, &end)).or_insert(end);
        }
        let colors = colors.into_values().collect();
        if self.incarnation() == Some(by) {
            self.send(ToParent::Sealed { by, nth, colors, missing: missing.shards() }, out);
            self.link = Link::Attached;
        } else {
            // The parent knows the missing shards from the answer to its own seal.
            self.send(ToParent::Sealed { by, nth, colors, missing: [].into() }, out);
        }
        Some(by)
    }
}

/// Merges another child's report on a color. The later end wins; of two equal ends, a closed one.
fn merge(known: &mut ColorEnd, other: &ColorEnd) {
    (known.end, known.closed) = (known.end, known.closed).max((other.end, other.closed));
    known.stable = known.stable.max(other.stable);
    known.own.extend(&other.own);
    known.own.sort_unstable();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position::Sequencer;
    use crate::position::tests::{assert_caught, attached, me};

    #[test]
    fn a_wrong_link_is_caught() {
        assert_caught(attached(), |position| position.parent.link = Link::Root, "the root has no parent");
        assert_caught(attached(), |position| position.parent.sealed_to = None, "begins with a seal");
        let add_unknown_reporter = |position: &mut Sequencer| {
            position.parent.seals.push_back(PendingSeal {
                by: me(),
                nth: 0,
                forwarded: 0,
                reports: [(9, vec![])].into(),
            });
        };
        assert_caught(attached(), add_unknown_reporter, "only sealed children");
    }
}
