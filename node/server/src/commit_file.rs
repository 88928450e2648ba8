//! The file `commit` in a replica's folder, which holds its [`History`].

use std::fs::{self, File};
use std::path::Path;

use flexlog_replica::history::{BYTES, History, Recorder};
use flexlog_storage_pm::device::mmap::MappedFile;

use crate::logging;

const NAME: &str = "commit";

/// What the replica in `folder` knew to be committed. It is empty if the file is missing or damaged.
#[must_use]
pub fn read(folder: &Path) -> History {
    History::decode(&fs::read(folder.join(NAME)).unwrap_or_default())
}

/// Makes the file durable, if it exists. Blocks on the disk.
pub(crate) fn sync(folder: &Path) {
    // A failing disk also fails the store, which reports it.
    let _ = File::open(folder.join(NAME)).and_then(|file| file.sync_data());
}

/// Opens or creates the file. A replica can serve without it, as it must on a full disk.
pub(crate) fn recorder(folder: &Path) -> Option<Recorder> {
    let path = folder.join(NAME);
    match MappedFile::open(&path, BYTES) {
        Ok(mut file) => Some(Recorder::new(move |at, bytes| file.write(at, bytes))),
        Err(error) => {
            logging::warn!(
                path = %path.display(), %error,
                "cannot record commits, so this replica may not notice that others were restored from snapshots; check \
                 the disk, and restart the process"
            );
            None
        }
    }
}
