//! The trim point that a reader meets: that of its color or that of its tag, whichever is higher.

use flexlog_planted::planted_bug;
use flexlog_protocol::{Body, Color, Note, SeqNum, Tag};

use crate::state::State;

impl State {
    /// The committed trim point for a reader of `tag`, or of the whole color.
    pub(super) fn trim_point_of(&self, color: Color, tag: Option<&Tag>) -> Option<SeqNum> {
        planted_bug!(TagTrimNotReported => return self.colors.trim_point(color));
        self.colors.trim_point(color).max(tag.and_then(|tag| self.tags.trim_point(color, tag)))
    }

    /// The highest trim for that reader above commit. A store, here or at another member, may have applied it already.
    pub(super) fn uncommitted_trim_of(&self, color: Color, tag: Option<&Tag>) -> Option<SeqNum> {
        let mut highest = self.log.uncommitted_trim(color);
        if tag.is_some() && self.log.uncommitted_tag_trim(color) > highest {
            for entry in self.log.uncommitted() {
                if let Body::Note(Note::TrimTag { color: of, tag: trimmed, upto, .. }) = &entry.body
                    && (*of, Some(trimmed)) == (color, tag)
                {
                    highest = highest.max(Some(*upto));
                }
            }
        }
        highest
    }

    /// The higher of the two.
    pub(super) fn trim_horizon_of(&self, color: Color, tag: Option<&Tag>) -> Option<SeqNum> {
        self.trim_point_of(color, tag).max(self.uncommitted_trim_of(color, tag))
    }
}
