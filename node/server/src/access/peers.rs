//! What a process expects of the nodes that it dials with its key: whether they must prove it, and whether they may run
//! 0.1.3, which needs the key itself.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use flexlog_protocol::disk;

use crate::logging;

/// The level from which all nodes of a cluster prove the key.
const PROOF_LEVEL: u32 = 5;
/// An empty file in a process's folder, once its cluster has that level. A start dials before it can read the level.
pub(crate) const FINALIZED_FILE: &str = "finalized";

/// By default nothing is known about the cluster, so no peer is sent the key.
#[derive(Debug, Default)]
pub(super) struct Peers {
    must_prove: AtomicBool,
    /// The highest level that the cluster is known to have had; 0 for none.
    level: AtomicU32,
    /// The path of [`FINALIZED_FILE`].
    file: Option<PathBuf>,
    is_recorded: AtomicBool,
}

impl Peers {
    /// Those of the process with this folder. `has_cluster`: the folder has been used in a cluster.
    pub(super) fn of_process(folder: &Path, has_cluster: bool) -> Self {
        let file = folder.join(FINALIZED_FILE);
        let is_recorded = file.exists();
        let level = match (is_recorded, has_cluster) {
            (true, _) => PROOF_LEVEL,
            (false, true) => PROOF_LEVEL - 1,
            (false, false) => 0,
        };
        Self { must_prove: false.into(), level: level.into(), file: Some(file), is_recorded: is_recorded.into() }
    }

    pub(super) fn require_proofs(&self, is_required: bool) {
        self.must_prove.store(is_required, Ordering::Relaxed);
    }

    pub(super) fn must_prove(&self) -> bool {
        self.must_prove.load(Ordering::Relaxed)
    }

    /// Whether the cluster was upgraded, and is not known to be finalized.
    pub(super) fn may_be_previous_release(&self) -> bool {
        (1..PROOF_LEVEL).contains(&self.level.load(Ordering::Relaxed))
    }

    /// Learns the cluster's level. `has_key` is asked whether there is a key for [`FINALIZED_FILE`] to protect.
    pub(super) fn observe_level(&self, level: u32, has_key: impl FnOnce() -> bool) {
        self.level.fetch_max(level.max(1), Ordering::Relaxed);
        let Some(file) = &self.file else { return };
        if level < PROOF_LEVEL || self.is_recorded.load(Ordering::Relaxed) || !has_key() {
            return;
        }
        match disk::replace(file, &[]) {
            Ok(()) => self.is_recorded.store(true, Ordering::Relaxed),
            // The next observation tries again, and a full disk has its own alarm.
            Err(error) => logging::debug!(%error, "cannot write {}", file.display()),
        }
    }
}
