//! A replica's interface in the released message types. It converts them from and to those of `internal`.

use flexlog_protocol::internal::{Extends, with_released};
use flexlog_protocol::media::{Recovered, Room};
use flexlog_protocol::{ReplicaId, ShardId, Time};

use crate::{Input, Output, Replica, RestoreError};

impl Replica {
    /// Restores a member from its store's contents. Also returns the first outputs for the store.
    ///
    /// # Errors
    /// When the store's contents are not a replica's.
    pub fn restore(id: ReplicaId, shard: ShardId, recovered: Recovered) -> Result<(Self, Vec<Output>), RestoreError> {
        let (mut replica, outputs) = Self::restore_internal(id, shard, recovered)?;
        // The journal's writes have no released form.
        replica.disable_tag_journal();
        Ok((replica, outputs.into_iter().filter_map(Extends::<Output>::into_released).collect()))
    }

    /// Handles `input`, and appends the resulting outputs to `out`, in order.
    pub fn handle(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        with_released(out, |out| self.handle_internal(now, input.into(), out));
    }

    /// Reports that the store has accepted or refused every write so far, and that all refusals were handled. `room` is
    /// its space for appends.
    pub fn flush(&mut self, now: Time, room: Room, out: &mut Vec<Output>) {
        with_released(out, |out| self.flush_internal(now, room, out));
    }
}
