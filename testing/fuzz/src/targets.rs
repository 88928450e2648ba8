//! The list of targets.

use std::path::Path;
use std::{fs, io};

use flexlog_admin::backup::fuzz as backup;
use flexlog_cache_core::site::fuzz as cache;
use flexlog_kafka::fuzz as kafka;
use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::wire::LinkFrame;
use flexlog_replica::fuzz as replica;
use flexlog_storage_pm::fuzz as area;
use flexlog_storage_pm::ssd::fuzz as ssd;
use flexlog_tree_config::stores::journal::fuzz as metadata;

use crate::{planted, wire};

pub struct Target {
    name: &'static str,
    /// Returns `None` if the parser refuses the input, and panics if it breaks a rule.
    pub check: fn(&[u8]) -> Option<()>,
    /// Valid inputs, from which the search starts.
    seeds: fn() -> Vec<Vec<u8>>,
    /// The largest single allocation, in bytes.
    pub max_allocation: usize,
}

const TARGETS: &[Target] = &[
    Target::new("wire-hello", wire::hello, wire::hello_seeds),
    Target::new("wire-request", wire::frame::<Request>, wire::request_seeds),
    Target::new("wire-answer", wire::frame::<Answer>, wire::answer_seeds),
    Target::new("wire-link", wire::frame::<LinkFrame>, wire::link_seeds),
    Target::new("wire-node", wire::node, wire::node_seeds),
    Target::new("area-entry", area::entry, area::entry_seeds),
    Target::new("area-checkpoint", area::checkpoint, area::checkpoint_seeds),
    Target::new("ssd-block", ssd::block, ssd::block_seeds),
    Target::new("ssd-file", ssd::file, ssd::file_seeds),
    Target::new("ssd-manifest", ssd::manifest, ssd::manifest_seeds),
    Target::new("replica-checkpoint", replica::checkpoint, replica::checkpoint_seeds),
    Target::new("metadata-block", metadata::block, metadata::block_seeds),
    Target::new("kafka-request", kafka_requests, kafka::request_seeds),
    // A batch may expand to 32 MiB, in a vector that doubles.
    Target { max_allocation: 64 << 20, ..Target::new("kafka-batch", kafka::batch, kafka::batch_seeds) },
    Target::new("backup-manifest", backup::manifest, backup::manifest_seeds),
    Target::new("backup-chunk", backup::chunk, backup::chunk_seeds),
    Target::new("backup-compressed", backup::compressed_chunk, backup::compressed_chunk_seeds),
    Target::new("cache-message", cache::message, cache::message_seeds),
    Target::new("cache-text", cache::text, cache::text_seeds),
];
/// It must fail, so it is not listed.
const PLANTED: Target = Target::new("planted", planted::parse, planted::seeds);

impl Target {
    const fn new(name: &'static str, check: fn(&[u8]) -> Option<()>, seeds: fn() -> Vec<Vec<u8>>) -> Self {
        Self { name, check, seeds, max_allocation: 8 << 20 }
    }

    /// Panics if a seed is refused, since the search would then miss what lies behind it.
    pub fn write_seeds(&self, folder: &Path) -> io::Result<()> {
        fs::create_dir_all(folder)?;
        for (index, seed) in (self.seeds)().iter().enumerate() {
            let path = folder.join(format!("seed-{index}"));
            fs::write(&path, seed)?;
            assert!((self.check)(seed).is_some(), "{} is refused: update the target's seeds", path.display());
        }
        Ok(())
    }
}

pub fn names() -> Vec<&'static str> {
    TARGETS.iter().map(|target| target.name).collect()
}

pub fn find(name: &str) -> Result<&'static Target, String> {
    let found = TARGETS.iter().chain([&PLANTED]).find(|target| target.name == name);
    found.ok_or_else(|| format!("there is no target '{name}'. Choose from: {}", names().join(" ")))
}

/// The runtime has no sockets, and its clock skips every wait.
fn kafka_requests(input: &[u8]) -> Option<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, kafka::requests(input))
}
