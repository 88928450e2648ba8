//! Requests the removal of records of colors in use. The entries and their effects are checked (I26), not the
//! answers.

use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::internal::{Request, ToMember};
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, SeqNum};
use flexlog_replica::internal::Input;

use crate::bug::Bug;
use crate::ledger::runs;
use crate::releases::CONN;
use crate::versions::Versions;
use crate::world::World;

impl World {
    /// Sometimes a request for a member that is about to get `message`.
    pub(crate) fn racing_removal(&mut self, at: usize, message: &ToMember) -> Option<Input> {
        let ToMember::Entries { entries, .. } = message else { return None };
        let color = entries.iter().flat_map(|entry| runs(entry)).next()?.color;
        if !self.chooser.one_in(5 * self.kind.load.trims) || self.transfers.is_unnamed(color) {
            return None;
        }
        Some(Input::Request { from: CONN, request: self.draw_removal(at, color, 1)? })
    }

    /// A request for a third of a color's records that a member has settled, if the cluster is finalized.
    pub(crate) fn draw_removal(&mut self, at: usize, color: Color, id: u64) -> Option<Request> {
        let shard = self.history.home(at);
        let is_finalized = self.kind.versions >= Versions::New && self.kind.always_compresses();
        let is_wanted = self.config.bug.is_none_or(Bug::needs_removals);
        if !is_finalized || !is_wanted || self.history.phase(shard, color) != Phase::Open {
            return None;
        }
        let truth = self.history.colors.get(&color)?;
        let settled = self.stable(at, color).min(truth.waiting.keys().next().copied().unwrap_or(SeqNum::MAX));
        let here = truth.records.range(..settled).map(|(number, _)| *number).filter(|it| truth.is_at(shard, *it));
        let chosen: Vec<_> = here.filter(|_| self.chooser.one_in(3)).collect();
        self.removal_of(color, &chosen, id)
    }

    /// The request that removes these records, if there are any.
    pub(crate) fn removal_of(&mut self, color: Color, numbers: &[SeqNum], id: u64) -> Option<Request> {
        self.history.color(color).removable.extend(numbers);
        let set: NumberSet = numbers.iter().map(|number| *number..number.above()).collect();
        (!set.is_empty()).then(|| Request::Remove { id, color, ranges: set.iter().collect() })
    }
}
