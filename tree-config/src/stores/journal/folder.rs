//! The metadata folder: locking, and atomic replacement of the journal.
//!
//! | file | contents |
//! |---|---|
//! | `journal` | the records, see [`super::file`] |
//! | `journal.spare` | never read; a replacement journal is written here, and then the two files exchange their names |
//! | `lock` | empty; locked by the process that uses the folder |

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use flexlog_protocol::disk::{self, space};

use super::error::OpenError;
use super::file::{self, Journal};
use super::state::State;

/// Writes a complete journal, and returns its length in bytes.
pub(in crate::stores) trait WriteJournal: FnOnce(&mut dyn io::Write) -> io::Result<u64> {}

impl<F: FnOnce(&mut dyn io::Write) -> io::Result<u64>> WriteJournal for F {}

/// A folder that this process has locked exclusively.
#[derive(Debug)]
pub(in crate::stores) struct Folder {
    path: PathBuf,
    lock: File,
    /// Stays open, since a sync that fails for lack of a descriptor would be final.
    opened: File,
}

impl Drop for Folder {
    fn drop(&mut self) {
        // Closing is not enough: a forked child shares the descriptor until it calls exec.
        let _ = self.lock.unlock();
    }
}

impl Folder {
    /// Creates the folder if necessary, and locks it.
    pub(in crate::stores) fn lock(path: &Path) -> Result<Self, OpenError> {
        // Create it durably, or a crash could lose the folder with all acknowledged commits.
        disk::make_folder(path).map_err(|e| OpenError::writing("create the folder", path, path, e))?;
        let file = path.join("lock");
        let lock = disk::private::open(&file).map_err(|e| OpenError::writing("open", path, &file, e))?;
        let opened = File::open(path.join(".")).map_err(|e| OpenError::io("open", path, e))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { path: path.to_owned(), lock, opened }),
            Err(TryLockError::WouldBlock) => Err(OpenError::Locked { folder: path.to_owned() }),
            Err(TryLockError::Error(e)) => Err(OpenError::io("lock", &file, e)),
        }
    }

    fn journal(&self) -> PathBuf {
        self.path.join("journal")
    }

    fn spare(&self) -> PathBuf {
        self.path.join("journal.spare")
    }

    fn has_journal(&self) -> bool {
        !fs::metadata(self.journal()).is_err_and(|e| e.kind() == io::ErrorKind::NotFound)
    }

    /// Reads the journal, or creates an empty one.
    pub(in crate::stores) fn open_journal(&self) -> Result<(Journal, State), OpenError> {
        if self.has_journal() {
            return self.read_journal(file::scan);
        }
        let state = State::default();
        Ok((self.create_journal(|file| file::write_snapshot(&state, file))?, state))
    }

    /// Creates a journal with the output of `write`. Fails if one exists.
    pub(in crate::stores) fn create_journal(&self, write: impl WriteJournal) -> Result<Journal, OpenError> {
        if self.has_journal() {
            return Err(OpenError::Exists { folder: self.path.clone() });
        }
        let begun = self.write_next(write).and_then(|journal| self.install(journal));
        begun.map_err(|e| OpenError::writing("create a journal in", &self.path, &self.path, e))
    }

    /// Reads the journal with `scan`, which also returns the length of the valid prefix, and removes any torn tail.
    pub(in crate::stores) fn read_journal<T>(
        &self,
        scan: impl FnOnce(&Path, &[u8]) -> Result<(T, u64), OpenError>,
    ) -> Result<(Journal, T), OpenError> {
        let path = self.journal();
        // Read only durable data: after a failed sync, the page cache may hold writes that the disk lacks.
        let bytes = disk::read(&path).map_err(|e| OpenError::io("read", &path, e))?;
        let (state, good) = scan(&path, &bytes)?;
        let file =
            OpenOptions::new().write(true).open(&path).map_err(|e| OpenError::writing("open", &self.path, &path, e))?;
        // Readers will see this state, so both the file and its directory entry must be durable.
        let synced = file::end_at(&file, good).and_then(|()| self.opened.sync_all());
        synced.map_err(|e| OpenError::io("make durable", &path, e))?;
        // A crash of an older program may have left this replacement. It is never read.
        let _ = fs::remove_file(self.path.join("journal.new"));
        // The first append allocates the headroom, since the caller may yet refuse the folder untouched.
        Ok((Journal::new(file, good, self.spare()), state))
    }

    /// Writes and syncs a replacement journal. The current journal stays valid, even after an error.
    pub(in crate::stores) fn write_next(&self, write: impl WriteJournal) -> io::Result<Journal> {
        let spare = file::open_or_create(&self.spare())?;
        if spare.metadata()?.len() > 0 {
            // The sync of an earlier attempt may have failed.
            disk::drop_caches(&spare)?;
        }
        let mut writer = io::BufWriter::with_capacity(1 << 16, spare);
        let size = write(&mut writer)?;
        let spare = writer.into_inner()?;
        file::end_at(&spare, size)?;
        let mut journal = Journal::new(spare, size, self.spare());
        journal.compacted_size = size;
        Ok(journal)
    }

    /// Installs the journal from [`Folder::write_next`]. After an error, either journal may be the one that survives a
    /// crash.
    pub(in crate::stores) fn install(&self, mut journal: Journal) -> io::Result<Journal> {
        space::exchange(&self.spare(), &self.journal())?;
        self.opened.sync_all()?;
        journal.allocate_headroom();
        Ok(journal)
    }
}
