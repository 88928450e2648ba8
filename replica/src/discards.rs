//! Withholds trims, voids and removals from the store while a backup or a learner needs their records.
//!
//! Readers use the replicated state, so they see no difference. A restart sends all of them to the store again.

use std::collections::BTreeMap;

use flexlog_protocol::holes::{NumberSet, counted, run_of};
use flexlog_protocol::{Color, SeqNum, Tag};

use crate::Output;

/// What the store may discard of one color.
#[derive(Debug, Default)]
struct Withheld {
    trim: Option<SeqNum>,
    tag_trims: BTreeMap<Tag, SeqNum>,
    voids: NumberSet,
    removals: NumberSet,
}

#[derive(Debug, Default)]
pub(crate) struct Discards {
    colors: BTreeMap<Color, Withheld>,
    /// Whether anything was withheld since the store last wanted space.
    pub(crate) has_grown: bool,
}

impl Discards {
    /// Takes what concerns the kept colors out of `out[from..]`.
    pub(crate) fn withhold(&mut self, out: &mut Vec<Output>, from: usize, is_kept: impl Fn(Color) -> bool) {
        let is_withheld = |output: &mut Output| {
            match output {
                Output::Trim { color, upto } if is_kept(*color) => {
                    let known = &mut self.of(*color).trim;
                    *known = Some(*upto).max(*known);
                }
                Output::TrimTag { color, tag, upto } if is_kept(*color) => {
                    let known = self.of(*color).tag_trims.entry(tag.clone()).or_insert(*upto);
                    *known = (*upto).max(*known);
                }
                Output::Void { color, first, count } if is_kept(*color) => {
                    self.of(*color).voids.insert(run_of(*first, *count))
                }
                Output::Remove { color, numbers } if is_kept(*color) => {
                    self.of(*color).removals.merge(std::mem::take(numbers))
                }
                _ => return false,
            }
            true
        };
        out.extract_if(from.., is_withheld).for_each(drop);
    }

    fn of(&mut self, color: Color) -> &mut Withheld {
        self.has_grown = true;
        self.colors.entry(color).or_default()
    }

    /// Sends the store what was withheld of all other colors.
    pub(crate) fn release(&mut self, out: &mut Vec<Output>, is_kept: impl Fn(Color) -> bool) {
        for (color, Withheld { trim, tag_trims, voids, removals }) in
            self.colors.extract_if(.., |color, _| !is_kept(*color))
        {
            out.extend(voids.iter().map(counted).map(|run| Output::Void { color, first: run.first, count: run.count }));
            if !removals.is_empty() {
                out.push(Output::Remove { color, numbers: removals });
            }
            out.extend(tag_trims.into_iter().map(|(tag, upto)| Output::TrimTag { color, tag, upto }));
            out.extend(trim.map(|upto| Output::Trim { color, upto }));
        }
    }
}
