//! A position's children, by index: the current incarnation of each, and whether it has reported.

use std::collections::BTreeMap;

use flexlog_protocol::Incarnation;
use flexlog_protocol::peer::{Child, FromParent, PositionEnvelope};

use super::Output;

#[derive(Debug)]
pub(super) struct Children {
    me: Incarnation,
    all: Vec<Peer>,
    indices: BTreeMap<Child, usize>,
}

#[derive(Debug)]
struct Peer {
    name: Child,
    state: State,
    /// The number of repeated seals. Always 0 for a shard leader.
    reseals: u32,
}

/// A child's progress through the seal. A shard leader has the position's own incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// The child's report is awaited. Holds its latest known incarnation.
    Sealing(Option<Incarnation>),
    /// A shard that has not reported, and is not waited for.
    Skipped,
    Reported(Incarnation),
}

impl Children {
    pub(super) fn new(me: Incarnation, names: &[Child]) -> Self {
        let state = |name: &Child| State::Sealing(matches!(name, Child::Shard(_)).then_some(me));
        let all = names.iter().map(|name| Peer { name: *name, state: state(name), reseals: 0 }).collect();
        Self { me, all, indices: names.iter().copied().zip(0..).collect() }
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn index(&self, name: Child) -> Option<usize> {
        self.indices.get(&name).copied()
    }

    pub(super) fn incarnation(&self, child: usize) -> Option<Incarnation> {
        match self.all[child].state {
            State::Sealing(known) => known,
            State::Skipped => Some(self.me),
            State::Reported(known) => Some(known),
        }
    }

    pub(super) fn has_reported(&self, child: usize) -> bool {
        matches!(self.all.get(child), Some(Peer { state: State::Reported(_), .. }))
    }

    pub(super) fn awaited(&self) -> impl Iterator<Item = Child> {
        self.all.iter().filter(|peer| matches!(peer.state, State::Sealing(_))).map(|peer| peer.name)
    }

    /// Stops waiting for a shard. Returns whether it was awaited.
    pub(super) fn skip(&mut self, child: usize) -> bool {
        let was_awaited = matches!(self.all[child].state, State::Sealing(_));
        if was_awaited {
            self.all[child].state = State::Skipped;
        }
        was_awaited
    }

    /// The number of children that must answer a seal.
    pub(super) fn not_skipped(&self) -> usize {
        self.all.iter().filter(|peer| peer.state != State::Skipped).count()
    }

    /// Accepts the report if it is its sender's first and answers the latest seal. Returns whether it was accepted.
    pub(super) fn accept_report(&mut self, child: usize, from: Incarnation, nth: u32) -> bool {
        let peer = &mut self.all[child];
        if nth != peer.reseals {
            return false;
        }
        let is_first = peer.state != State::Reported(from);
        peer.state = State::Reported(from);
        is_first
    }

    pub(super) fn reseal(&mut self, child: usize, incarnation: Option<Incarnation>, out: &mut Vec<Output>) {
        self.all[child].state = State::Sealing(incarnation);
        self.all[child].reseals += 1;
        self.seal(child, self.me, self.all[child].reseals, out);
    }

    pub(super) fn seal_all(&self, by: Incarnation, nth: u32, out: &mut Vec<Output>) {
        (0..self.len()).for_each(|child| self.seal(child, by, nth, out));
    }

    /// Sends a seal, addressed to whichever incarnation holds the child's position.
    pub(super) fn seal(&self, child: usize, by: Incarnation, nth: u32, out: &mut Vec<Output>) {
        out.push(self.output(child, None, FromParent::Seal { by, nth }));
    }

    pub(super) fn send(&self, child: usize, message: FromParent, out: &mut Vec<Output>) {
        out.push(self.output(child, self.incarnation(child), message));
    }

    fn output(&self, child: usize, to: Option<Incarnation>, message: FromParent) -> Output {
        match self.all[child].name {
            Child::Position(name) => {
                Output::Child { to: name, message: PositionEnvelope { from: self.me, to, message } }
            }
            Child::Shard(name) => Output::Shard { to: name, message },
        }
    }
}
