//! Engine operations that the server needs to delete a color.

use flexlog_protocol::Color;
use flexlog_protocol::media::LogStore;
use flexlog_protocol::transfer::Phase;
use flexlog_replica::{Input, Replica};

use crate::{Engine, OWN};

impl<S: LogStore> Engine<S> {
    /// Ends the reads and subscriptions of a deleted color. Call [`Engine::run`] next.
    pub fn color_deleted(&mut self, color: Color) {
        self.router.tell_members(|| Input::ColorDeleted(color));
    }

    /// A count that rises whenever a member may have forgotten a color. A copy of the metadata from before then
    /// cannot tell that color from a new one.
    #[must_use]
    pub fn forgettings(&self) -> u64 {
        self.replicas().map(Replica::forgettings).sum()
    }

    /// Whether a color is open at the member that answers the server's internal requests. An unknown color is.
    #[must_use]
    pub fn is_open(&self, color: Color) -> bool {
        self.members.get(self.reader_of(OWN)).is_some_and(|member| member.replica.phase(color) == Phase::Open)
    }

    /// The member that answers the server's internal requests, if it knows everything that its shard has committed.
    #[must_use]
    pub fn current_member(&self) -> Option<&Replica> {
        let member = self.members.get(self.reader_of(OWN)).map(|member| &member.replica);
        member.filter(|replica| replica.is_led() && !replica.is_outside())
    }
}
