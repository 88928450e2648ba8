//! The engine's queue entries with the messages of [`flexlog_protocol::internal`]. They may gain variants.

use flexlog_protocol::{ShardId, extend_enum};
use flexlog_sequencer::tree;

pub use crate::answers::cost;

extend_enum! {
    /// A message inside the process, and the core that it is addressed to.
    #[derive(Clone, Debug)]
    pub enum Message extends crate::Message {
        Member(index: usize, input: flexlog_replica::internal::Input),
        Leader(shard: ShardId, input: flexlog_sequencer::internal::Input),
        Sequencer(input: tree::Input),
    }
}
