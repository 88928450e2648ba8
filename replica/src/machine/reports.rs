//! What a leader learns of the colors: the active ones with the seal report, and idle ones when it asks.

use std::collections::BTreeSet;

use flexlog_protocol::peer::{ColorEnd, Ends, Staged, ToLeader};
use flexlog_protocol::transfer::PhaseChange;
use flexlog_protocol::{Body, Color, Epoch, Position};

use super::Replica;
use crate::state::runs_of;

impl Replica {
    /// The colors and phases of a seal report with these staged appends, sorted by color.
    pub(super) fn reported_colors(&self, staged: &[Staged]) -> (Vec<ColorEnd>, Vec<PhaseChange>) {
        let colors = &self.state.colors;
        let (mut listed, mut ends) = (Vec::new(), Vec::new());
        if self.journal.may_have_colors() {
            let mut named = BTreeSet::from_iter(staged.iter().map(|staged| staged.color));
            for entry in self.state.log.uncommitted() {
                named.extend(runs_of(entry).iter().map(|run| run.color));
                match &entry.body {
                    Body::Hole { color, .. } | Body::EpochEnd { color, .. } => _ = named.insert(*color),
                    Body::Command(command) => named.extend(command.color()),
                    _ => {}
                }
            }
            listed.extend(colors.states().active().inspect(|(color, _)| _ = named.remove(color)));
            listed.extend(named.into_iter().filter_map(|color| Some((color, colors.get(color)?))));
            ends.extend(colors.latest_epochs().map(|(owner, latest)| ColorEnd::summary(owner, latest)));
            if ends.is_empty() {
                ends.push(ColorEnd::summary(Position(0), Epoch(0)));
            }
        } else {
            listed.extend(colors.iter());
        }
        ends.extend(listed.iter().filter_map(|(color, known)| known.for_leader(*color)));
        ends.sort_unstable_by_key(|end| end.color);
        (ends, self.state.phases_of(&listed))
    }

    /// Answers [`ToMember::AskEnds`](flexlog_protocol::peer::ToMember::AskEnds).
    pub(super) fn send_ends(&mut self, asked: Vec<Color>) {
        if !self.is_led() || self.is_learning() || self.io.is_stopped() {
            return;
        }
        let (mut colors, mut phases) = (Vec::new(), Vec::new());
        for (color, known) in asked.iter().filter_map(|color| Some((*color, self.state.colors.get(*color)?))) {
            colors.extend(known.for_leader(color));
            phases.extend(self.state.phase_of(color, &known));
        }
        self.io.send_leader(ToLeader::Ends(Box::new(Ends { commit: self.commit(), asked, colors, phases })));
    }
}
