//! The file `commit` in a replica's folder, which holds its [`History`].

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flexlog_protocol::disk::private;
use flexlog_replica::history::{BYTES, History, Recorder};
use flexlog_storage_pm::device::mmap::MappedFile;

use crate::logging;

const NAME: &str = "commit";
/// The least time between attempts to open a file that has failed.
const RETRY_AFTER: Duration = Duration::from_secs(1);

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

/// Replaces the file of a closed store.
pub(crate) fn write(folder: &Path, history: &History) -> io::Result<()> {
    private::write(&folder.join(NAME), &history.encode())
}

/// Opens or creates the file. A replica can serve without it, as it must on a full disk; later commits try again.
pub(crate) fn recorder(folder: &Path) -> Recorder {
    let mut writer = Writer::new(folder);
    Recorder::new(move |at, bytes| writer.write(at, bytes, Instant::now))
}

struct Writer {
    folder: PathBuf,
    file: Option<MappedFile>,
    /// What the file should contain.
    image: Vec<u8>,
    failed_at: Option<Instant>,
}

impl Writer {
    fn new(folder: &Path) -> Self {
        let mut writer = Self { folder: folder.to_owned(), file: None, image: vec![0; BYTES], failed_at: None };
        writer.open();
        writer
    }

    fn open(&mut self) {
        match try_read(&self.folder).and_then(|_| MappedFile::open(&self.folder.join(NAME), BYTES)) {
            Ok(file) => self.file = Some(file),
            Err(error) => self.fail(&error),
        }
    }

    fn write(&mut self, at: usize, bytes: &[u8], now: impl FnOnce() -> Instant) {
        self.image[at..at + bytes.len()].copy_from_slice(bytes);
        if self.failed_at.is_some_and(|failed_at| now() >= failed_at + RETRY_AFTER) {
            self.open();
        }
        let Some(file) = &mut self.file else { return };
        if self.failed_at.is_some() {
            file.write(0, &self.image);
        } else {
            file.write(at, bytes);
        }
        if file.has_lost_pages() {
            self.fail(&io::Error::other("the file system has refused a write"));
        } else if self.failed_at.take().is_some() {
            logging::info!(folder = %self.folder.display(), "commits are recorded again");
        }
    }

    fn fail(&mut self, error: &io::Error) {
        self.file = None;
        if self.failed_at.replace(Instant::now()).is_none() {
            let path = self.folder.join(NAME);
            logging::warn!(
                path = %path.display(), %error,
                "cannot record commits, so this replica may not notice that others were restored from snapshots; check \
                 the disk or remove the file"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_has_failed_gets_all_missed_writes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(NAME);
        let later = || Instant::now() + RETRY_AFTER;
        fs::create_dir(&path).unwrap();
        let mut writer = Writer::new(folder.path());
        writer.write(0, &[1], later);
        fs::remove_dir(&path).unwrap();
        writer.write(1, &[2], later);
        assert_eq!(fs::read(&path).unwrap()[..2], [1, 2]);

        // Truncation takes the mapped pages away.
        fs::write(&path, b"").unwrap();
        writer.write(2, &[3], later);
        writer.write(3, &[4], later);
        assert_eq!(fs::read(&path).unwrap()[..4], [1, 2, 3, 4]);
    }
}
