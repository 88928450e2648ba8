//! What the servers and ports of one cluster share within a process, apart from the released `Options`.

use std::sync::atomic::{AtomicU64, Ordering};

use flexlog_protocol::journal::TAG_MEMORY_BYTES;

use crate::metrics::Monitoring;

static DEFAULT_TAG_MEMORY: AtomicU64 = AtomicU64::new(TAG_MEMORY_BYTES);

/// Sets the memory budget for the tags of each replica that this process opens from now on; 2 GiB by default.
/// A cluster's own [budget](crate::embedded::Builder::tag_memory) takes precedence.
pub fn set_tag_memory(bytes: u64) {
    DEFAULT_TAG_MEMORY.store(bytes, Ordering::Relaxed);
}

/// A cluster's settings and shared state. Each way to run one fills it, and a new setting is a field here.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Context {
    /// The memory budget for the tags of each replica, in bytes; by default that of [`set_tag_memory`].
    pub tag_memory: Option<u64>,
    pub monitoring: Monitoring,
}

impl Default for Context {
    fn default() -> Self {
        Self { tag_memory: None, monitoring: Monitoring::new() }
    }
}

impl Context {
    pub(crate) fn tag_budget(&self) -> u64 {
        self.tag_memory.unwrap_or_else(|| DEFAULT_TAG_MEMORY.load(Ordering::Relaxed))
    }
}
