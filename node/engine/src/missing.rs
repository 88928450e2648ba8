//! Keeps a position numbering while a shard below it cannot be sealed.

use flexlog_protocol::media::LogStore;
use flexlog_protocol::{Color, ShardId};
use flexlog_sequencer::{Sequencer, ShardLeader};

use crate::Engine;
use crate::position::PositionCores;

impl<S: LogStore> Engine<S> {
    /// Tells the sequencer not to wait for this shard, if its leader cannot recover the log.
    pub(crate) fn skip_if_unrecoverable(&mut self, shard: ShardId) {
        if self.leader(shard).is_some_and(ShardLeader::cannot_recover)
            && let Some(sequencer) = self.cores.as_mut().and_then(PositionCores::sequencer)
        {
            sequencer.skip_shard(shard, &mut self.sequencer_out);
            self.route_sequencer();
        }
    }

    /// Takes the colors whose shards the caller must read from the metadata and pass to [`Engine::place`].
    pub fn take_lookups(&mut self) -> Vec<Color> {
        self.cores.as_mut().and_then(PositionCores::sequencer).map(Sequencer::take_lookups).unwrap_or_default()
    }

    /// Answers lookups; see [`Sequencer::place`]. The shards of a color id never change, so an answer is valid for any
    /// incarnation. Call [`Engine::run`] next.
    pub fn place(&mut self, placements: Vec<(Color, Vec<ShardId>)>) {
        if let Some(sequencer) = self.cores.as_mut().and_then(PositionCores::sequencer) {
            sequencer.place(placements, &mut self.sequencer_out);
            self.route_sequencer();
        }
    }
}
