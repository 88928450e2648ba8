//! Requests the release of tags at the worst moment: while the entry that uses them again is on its way to the member.
//! The entries are checked (I7), not the answers.

use flexlog_protocol::Body;
use flexlog_protocol::api::Request;
use flexlog_protocol::peer::ToMember;
use flexlog_replica::{ConnId, Input};

use crate::client::nth_tag;
use crate::world::World;

/// A connection that no client has.
pub(crate) const CONN: ConnId = ConnId(1 << 60);

impl World {
    /// Sometimes a request for a member that is about to get `message`.
    pub(crate) fn racing_release(&mut self, message: &ToMember) -> Option<Input> {
        let ToMember::Entries { entries, .. } = message else { return None };
        let Some(Body::Assign(runs)) = entries.first().map(|entry| &entry.body) else { return None };
        let run = runs.first()?;
        let (color, upto) = (run.color, run.first.below()?);
        if color.is_wide() || !self.chooser.one_in(6) {
            return None;
        }
        if self.transfers.is_unnamed(color) {
            return None;
        }
        let tags: Vec<_> = (0..3).filter_map(nth_tag).collect();
        for tag in &tags {
            self.history.model.allow_release(color, tag, upto);
        }
        Some(Input::Request { from: CONN, request: Request::ReleaseTags { id: 1, color, tags, upto } })
    }
}
