//! Faults that leave a node running, but slow, full or only partly reachable. One of them is active at a time.

use flexlog_engine::standby;
use flexlog_protocol::Time;

use super::site;
use crate::net::{Cut, Endpoint, Packet, Sites, Stream};
use crate::world::{Action, World};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Degradation {
    /// Two nodes cannot reach each other. Both reach all others, and the metadata.
    BrokenLink,
    /// The same, in one direction.
    OneWayLink,
    /// Neither nodes nor clients can connect to a node, whose own connections work.
    ClosedPort,
    /// Each sync of one node takes a member's whole timeout.
    SlowDisk,
    /// So does each sync of every node, and each write to the metadata.
    SlowDisks,
    /// Each new link waits longer than that for its peer's name to resolve.
    SlowLookups,
    /// The areas and SSD files of a node cannot grow.
    FullDisk,
}

impl Degradation {
    pub(super) const ALL: [Self; 7] = [
        Self::BrokenLink,
        Self::OneWayLink,
        Self::ClosedPort,
        Self::SlowDisk,
        Self::SlowDisks,
        Self::SlowLookups,
        Self::FullDisk,
    ];
}

/// The active degradation.
pub(super) struct Degraded {
    kind: Degradation,
    node: usize,
    /// The event at which it ends.
    pub(super) until: u64,
    /// The slow actions that have begun, and when each may complete.
    delayed: Vec<(Action, Time)>,
}

impl World {
    /// Degrades `node`, or its link to `peer`, until the event `until`.
    pub(super) fn degrade(&mut self, kind: Degradation, node: usize, peer: usize, until: u64) {
        self.end_degradation();
        self.record(|| format!("         {kind:?} at node {node}, with peer {peer}"));
        self.counts.degradations += 1;
        self.nodes.degraded = Some(Degraded { kind, node, until, delayed: Vec::new() });
        let from = site(node);
        let to = site(peer) & !from;
        match kind {
            Degradation::BrokenLink => {
                self.net.cuts.extend([Cut { from, to, until }, Cut { from: to, to: from, until }]);
            }
            Degradation::OneWayLink => self.net.cuts.push(Cut { from, to, until }),
            Degradation::ClosedPort => self.net.closed = from,
            Degradation::FullDisk => {
                for member in self.members_on(node) {
                    self.machines[member].fill_disk();
                }
            }
            Degradation::SlowDisk | Degradation::SlowDisks | Degradation::SlowLookups => {}
        }
        self.update_quorum();
    }

    pub(super) fn end_degradation(&mut self) {
        let Some(Degraded { kind, node, until, .. }) = self.nodes.degraded.take() else { return };
        self.net.cuts.retain(|cut| cut.until != until);
        self.net.closed = 0;
        if kind == Degradation::FullDisk {
            for member in self.members_on(node) {
                self.machines[member].free_disk();
            }
        }
        self.update_quorum();
    }

    /// Breaks the connections that the network no longer carries, as their keepalives would.
    pub(super) fn time_out_connections(&mut self) {
        let endpoints = || self.links.keys().copied();
        let pairs = endpoints().flat_map(|from| endpoints().map(move |to| (from, to)));
        let broken: Vec<_> = pairs.filter(|(from, to)| !self.answers(*from, *to)).collect();
        self.silence(|from, to| broken.contains(&(from, to)));
    }

    fn members_on(&self, node: usize) -> Vec<usize> {
        self.nodes.servers_of(node).into_iter().filter_map(|at| self.sequencers[at].member).collect()
    }

    /// How long an action takes in microseconds, if it is slow.
    fn duration_of(&self, action: Action) -> Option<u64> {
        let degraded = self.nodes.degraded.as_ref()?;
        let timeout = self.kind.replica_timeout;
        let site_of = |member| -> Sites { self.net.site(Endpoint::Replica(member)) };
        match (degraded.kind, action) {
            (Degradation::SlowDisk, Action::FinishFence(at)) if site_of(at) == site(degraded.node) => Some(timeout),
            (Degradation::SlowDisks, Action::FinishFence(_)) => Some(timeout),
            (Degradation::SlowDisks, Action::Deliver(stream @ Stream::ToMetadata { .. })) => {
                let next = self.net.packets(stream).next()?;
                matches!(next, Packet::ChangeView(..) | Packet::FromStandby(_, standby::Output::Claim(_)))
                    .then_some(timeout)
            }
            (Degradation::SlowLookups, Action::Dial(..)) => Some(timeout * 3 / 2),
            _ => None,
        }
    }

    /// A slow action is scheduled twice: to begin, and to complete. Returns whether this one only begins.
    pub(crate) fn begins_slowly(&mut self, action: Action) -> bool {
        let (Some(micros), Some(degraded)) = (self.duration_of(action), &mut self.nodes.degraded) else { return false };
        let begun = degraded.delayed.iter().position(|(other, _)| *other == action);
        match begun {
            Some(index) => _ = degraded.delayed.swap_remove(index),
            None => degraded.delayed.push((action, self.now.after(micros))),
        }
        begun.is_none()
    }

    /// Removes the slow actions that have begun and cannot complete yet.
    pub(crate) fn remove_delayed(&self, options: &mut Vec<(Action, u64)>) {
        if let Some(Degraded { delayed, .. }) = &self.nodes.degraded {
            options.retain(|(action, _)| !delayed.iter().any(|(other, due)| other == action && self.now < *due));
        }
    }
}
