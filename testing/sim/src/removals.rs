//! Requests the removal of records of colors in use. The entries and their effects are checked (I26), not the
//! answers.

use flexlog_protocol::api::Request;
use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::peer::ToMember;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Note, SeqNum};
use flexlog_replica::Input;

use crate::bug::Bug;
use crate::client::nth_tag;
use crate::invariants::Checked;
use crate::ledger::runs;
use crate::readers::Reader;
use crate::releases::CONN;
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

    /// A request for a third of a color's records that a member has settled, if there are any.
    pub(crate) fn draw_removal(&mut self, at: usize, color: Color, id: u64) -> Option<Request> {
        let mut chosen = self.removable(at, color)?;
        chosen.retain(|_| self.chooser.one_in(3));
        self.removal_of(color, &chosen, id)
    }

    /// Removes a color's newest records and those that have rotted at a member, or trims all of its tags.
    pub(crate) fn discard_in_bulk(&mut self, at: usize) -> Checked {
        let shard = self.history.home(at);
        let color = self.outside().color_on(shard);
        self.discard_of(at, color)
    }

    pub(crate) fn discard_of(&mut self, at: usize, color: Color) -> Checked {
        let shard = self.history.home(at);
        if self.chooser.one_in(3)
            && let Some(mut chosen) = self.removable(at, color)
        {
            let newest = chosen.split_off(self.chooser.index(chosen.len()));
            chosen.retain(|number| self.history.ledgers[at].rot.ever(color, *number, number.above()).next().is_some());
            chosen.extend(newest);
            if let Some(request) = self.removal_of(color, &chosen, 1) {
                self.at_member(at, |engine| engine.request(CONN, request))?;
            }
        } else if !color.is_wide()
            && let Some(&upto) = self.history.color(color).records.keys().next_back()
        {
            for tag in (0..3).filter_map(nth_tag) {
                self.readers[0].notes.want(Note::TrimTag { color, tag, upto, forget: false }, shard);
            }
            self.reader(0, Reader::notes_on);
        }
        Ok(())
    }

    /// The records of a color that a member has settled, if the cluster can remove them.
    fn removable(&self, at: usize, color: Color) -> Option<Vec<SeqNum>> {
        let shard = self.history.home(at);
        // The checks of compaction take each record for seen by the cleaner.
        let is_wanted = self.config.bug.is_none_or(Bug::needs_removals) && !self.is_compacted(color);
        if !is_wanted || self.history.phase(shard, color) != Phase::Open {
            return None;
        }
        let truth = self.history.colors.get(&color)?;
        let settled = self.stable(at, color).min(truth.waiting.keys().next().copied().unwrap_or(SeqNum::MAX));
        let here = truth.records.range(..settled).map(|(number, _)| *number).filter(|it| truth.is_at(shard, *it));
        Some(here.collect())
    }

    /// The request that removes these records, if there are any.
    pub(crate) fn removal_of(&mut self, color: Color, numbers: &[SeqNum], id: u64) -> Option<Request> {
        self.history.color(color).removable.extend(numbers);
        let set: NumberSet = numbers.iter().map(|number| *number..number.above()).collect();
        (!set.is_empty()).then(|| Request::Remove { id, color, ranges: set.iter().collect() })
    }
}
