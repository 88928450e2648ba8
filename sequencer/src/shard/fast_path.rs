//! The leader's side of the fast path: which members support it, and whose report is enough to number an append.
//!
//! The *anchor* is the member in the leader's own process. While every member's [`Offer`] is open and the view is
//! steady, its report completes an append, and the other members report nothing. They are sent each entry's digest
//! instead, and pull the records that they lack. No commit and no answer to a client depends on any of this (I3).

use flexlog_protocol::ReplicaId;
use flexlog_protocol::fast_path::{Notice, Offer, Reporting};
use flexlog_protocol::peer::ToMember;

use super::context::Context;
use super::members::MemberSet;

#[derive(Debug, Default)]
pub(super) struct FastPath {
    pub(super) is_enabled: bool,
    pub(super) anchor: Option<ReplicaId>,
    /// The replicas that have sent an offer since they were last sealed, and those whose offer is open.
    pub(super) capable: MemberSet,
    open: MemberSet,
    /// The replicas that were told to report eagerly, and those that were told to be quiet.
    eager: MemberSet,
    quiet: MemberSet,
}

impl FastPath {
    pub(super) fn on_offer(&mut self, slot: usize, offer: Offer) {
        self.capable.insert(slot);
        match offer {
            Offer::Open => _ = self.open.insert(slot),
            Offer::Closed => self.open.remove(slot),
        }
    }

    /// Whether one of these members has more appends than it can take at once.
    pub(super) fn has_closed_offer(&self, members: MemberSet) -> bool {
        !(members & self.capable).is_subset(self.open)
    }

    /// A replica that reports may have restarted, so it is told again.
    pub(super) fn on_report(&mut self, slot: usize) {
        self.eager.remove(slot);
        self.quiet.remove(slot);
    }

    /// A replica that is sealed may be another process by now, of any version.
    pub(super) fn on_seal(&mut self, slot: usize) {
        self.capable.remove(slot);
        self.open.remove(slot);
    }
}

impl Context {
    /// The anchor's slot, if its report is enough now. It is not while the anchor may have to leave the view: the last
    /// member that has a numbered record cannot.
    pub(super) fn active_anchor(&self) -> Option<usize> {
        let Self { fast_path, views, detector, .. } = self;
        let slot = views.slot_of(fast_path.anchor?)?;
        let staying = views.members() - detector.stalled - self.late() - views.retired();
        (views.in_force().is_subset(fast_path.open) && !views.is_changing() && staying.contains(slot)).then_some(slot)
    }

    /// Tells the members whose way of reporting changes.
    pub(super) fn send_reporting(&mut self) {
        let capable = self.fast_path.capable & self.views.recipients();
        let anchor = self.active_anchor();
        let quiet = anchor.map_or(MemberSet::default(), |slot| self.views.members() - MemberSet::from_iter([slot]));
        for slot in ((capable - quiet - self.fast_path.eager) | ((capable & quiet) - self.fast_path.quiet)).iter() {
            self.fast_path.on_report(slot);
            let reporting = if let Some(anchor) = anchor.filter(|_| quiet.contains(slot)) {
                self.fast_path.quiet.insert(slot);
                Reporting::Quiet { anchor: self.views.id(anchor) }
            } else {
                self.fast_path.eager.insert(slot);
                Reporting::Eager
            };
            self.send(slot, ToMember::Notice(Notice::Report(reporting)));
        }
    }
}
