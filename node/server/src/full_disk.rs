//! Lets a process start on a disk that filled up before its metadata had space of its own, as under an older program.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use flexlog_protocol::disk::space::Space;
use flexlog_storage_pm::ssd::SPARE;

use crate::logging;

/// With fewer free bytes, the metadata may not be able to record a start.
const START_BYTES: u64 = 64 << 10;

/// Removes the spare files of the replicas in `directory` if its metadata needs their space. No store opens without
/// the metadata, and each creates its file again when there is space.
pub(crate) fn free_space_for_metadata(directory: &Path) {
    let has_own_space = directory.join("metadata/journal.spare").metadata().is_ok_and(|spare| spare.blocks() > 0);
    if has_own_space
        || !directory.join("metadata/journal").exists()
        || Space::at(directory).is_none_or(|space| space.available >= START_BYTES)
    {
        return;
    }
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let spare = entry.path().join("ssd").join(SPARE);
        if entry.file_name().to_string_lossy().starts_with("replica-") && fs::remove_file(&spare).is_ok() {
            logging::info!(file = %spare.display(), "the disk is full: gave a placeholder's space to the metadata");
        }
    }
}
