//! What the servers and ports of one cluster share within a process.

use flexlog_protocol::journal::TAG_MEMORY_BYTES;

use crate::metrics::Monitoring;

/// The state and limits that all servers of a cluster have in common, however it is run.
#[derive(Clone, Debug)]
pub struct Context {
    /// The memory budget for the tags of each replica, in bytes.
    pub tag_memory: u64,
    pub monitoring: Monitoring,
}

impl Default for Context {
    fn default() -> Self {
        Self { tag_memory: TAG_MEMORY_BYTES, monitoring: Monitoring::new() }
    }
}
