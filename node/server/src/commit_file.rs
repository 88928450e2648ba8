//! The file `commit` in a replica's folder, which holds its [`History`].

use std::fs::{self, File};
use std::io;
use std::path::Path;

use flexlog_replica::history::{BYTES, History, Recorder};
use flexlog_storage_pm::device::mmap::MappedFile;

use crate::logging;

const NAME: &str = "commit";

/// What the replica in `folder` knew to be committed. It is empty if the file is missing or unusable.
#[must_use]
pub fn read(folder: &Path) -> History {
    try_read(folder).unwrap_or_default()
}

/// Like [`read`], but fails for a file that may be intact: one that cannot be read now, or is a later release's.
pub(crate) fn try_read(folder: &Path) -> io::Result<History> {
    match fs::read(folder.join(NAME)) {
        Ok(bytes) if History::is_newer_format(&bytes) => Err(io::Error::other("a newer program has written it")),
        Ok(bytes) => Ok(History::decode(&bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(History::default()),
        Err(error) => Err(error),
    }
}

/// Makes the file durable, if it exists. Blocks on the disk.
pub(crate) fn sync(folder: &Path) {
    // A failing disk also fails the store, which reports it.
    let _ = File::open(folder.join(NAME)).and_then(|file| file.sync_data());
}

/// Opens or creates the file. A replica can serve without it, as it must on a full disk.
pub(crate) fn recorder(folder: &Path) -> Option<Recorder> {
    let path = folder.join(NAME);
    match try_read(folder).and_then(|_| MappedFile::open(&path, BYTES)) {
        Ok(mut file) => Some(Recorder::new(move |at, bytes| file.write(at, bytes))),
        Err(error) => {
            logging::warn!(
                path = %path.display(), %error,
                "cannot record commits, so this replica may not notice that others were restored from snapshots; check \
                 the disk or remove the file, and restart the process"
            );
            None
        }
    }
}
