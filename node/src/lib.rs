//! The `flexlog` command, and the public modules of [`flexlog_server`] under their released paths.

pub mod cli;

pub use flexlog_server::{engine, links, metrics};

/// A cluster in one process.
pub mod embedded {
    pub use flexlog_server::embedded::{
        AgesError, Builder, DEFAULT_REPLICAS, Embedded, MIN_SEGMENT_BYTES, Options, Ready, SsdPlace, StartError,
        finalize, run, set_tag_memory, suitable_shards,
    };
}

/// One process of a cluster, as the topology file describes it: a sequencer, a standby or a replica.
pub mod process {
    pub use flexlog_server::process::{Options, ProcessRole, Ready, What, replace, run, run_together};
}
