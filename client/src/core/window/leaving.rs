//! Open appends whose color may have been moved.
//!
//! Each needs its own proof that it did not commit here: an append may be numbered even though an earlier one was
//! refused for its content.

use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::{Color, ReplicaId};

use super::{AppendState, Queued, Window};
use crate::core::AppendFailure;
use crate::core::ledger::Ledger;

impl<A> Window<A> {
    pub(in crate::core) fn color_of(&mut self, seq: u64) -> Option<Color> {
        Some(self.open_mut(seq)?.append.color())
    }

    pub(in crate::core) fn hold(&mut self, seq: u64) {
        if let Some(open) = self.open_mut(seq) {
            open.is_held = true;
        }
    }

    /// Ends the hold on this color's appends, and fails those that all members have refused.
    pub(in crate::core) fn fail_held(
        &mut self,
        color: Color,
        why: &AppendFailure,
        members: &[ReplicaId],
        ledger: &mut Ledger<A>,
    ) {
        self.fail_where(ledger, |_, open| {
            let was_held = open.append.color() == color && std::mem::take(&mut open.is_held);
            (was_held && open.is_refused_by(members)).then(|| match why {
                _ if !open.is_resent() => why.clone(),
                AppendFailure::Refused(_) => AppendFailure::RefusedLater(AppendRefusal::NoSuchColor),
                _ => AppendFailure::Deadline,
            })
        });
    }

    /// Releases the appends to moved colors that have not committed here and never will.
    pub(in crate::core) fn release_moved(
        &mut self,
        is_moved: impl Fn(Color) -> bool,
        members: &[ReplicaId],
        ledger: &mut Ledger<A>,
    ) -> Vec<Queued<A>> {
        let (reach, mut released) = (self.reach(), Vec::new());
        for (slot, seq) in (self.base..self.next_seq()).enumerate() {
            let Some(open) = self.slots[slot].as_ref().filter(|open| is_moved(open.append.color())) else { continue };
            let is_nowhere = match open.state {
                AppendState::FirstAttempt => seq >= reach || open.is_refused_by(members),
                // One that is not stored may have been overtaken, which the end of its session checks.
                AppendState::Resent | AppendState::NotStored => false,
            };
            // A member that has dropped a color still returns the numbers of an append that has them.
            if !open.is_held && !is_nowhere {
                continue;
            }
            match open.stopped.clone() {
                None => released.extend(self.release(slot)),
                Some(why) => self.finish(slot, Err(why), ledger),
            }
        }
        self.raise_low_mark();
        released
    }
}
