//! The folder: its lock, and which of its files is the journal.
//!
//! | file | what it is |
//! |---|---|
//! | `journal` | the facts, see [`super::file`] |
//! | `journal.new` | the next journal, before it is whole; of no meaning after a crash |
//! | `lock` | empty; locked by the process that has the folder |

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use flexlog_protocol::disk;

use super::error::OpenError;
use super::file::{self, Journal};
use super::state::State;

/// Writes a whole journal, and answers how long it is.
pub(in crate::stores) trait WriteJournal: FnOnce(&mut dyn io::Write) -> io::Result<u64> {}

impl<F: FnOnce(&mut dyn io::Write) -> io::Result<u64>> WriteJournal for F {}

/// A folder that this process has for itself.
#[derive(Debug)]
pub(in crate::stores) struct Folder {
    path: PathBuf,
    lock: File,
}

impl Drop for Folder {
    fn drop(&mut self) {
        // A child that this process has just forked has the file too, until it runs its own program: closing is not enough.
        let _ = self.lock.unlock();
    }
}

impl Folder {
    /// Creates the folder if it is not there, and locks it.
    pub(in crate::stores) fn lock(path: &Path) -> Result<Self, OpenError> {
        // Durable, or the folder itself could be gone after a crash, and all that was promised with it.
        disk::make_folder(path).map_err(|e| OpenError::writing("create the folder", path, path, e))?;
        let file = path.join("lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&file)
            .map_err(|e| OpenError::writing("open", path, &file, e))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { path: path.to_owned(), lock }),
            Err(TryLockError::WouldBlock) => Err(OpenError::Locked { folder: path.to_owned() }),
            Err(TryLockError::Error(e)) => Err(OpenError::io("lock", &file, e)),
        }
    }

    fn journal(&self) -> PathBuf {
        self.path.join("journal")
    }

    fn next_journal(&self) -> PathBuf {
        self.path.join("journal.new")
    }

    fn has_journal(&self) -> bool {
        !fs::metadata(self.journal()).is_err_and(|e| e.kind() == io::ErrorKind::NotFound)
    }

    /// Reads the journal, or begins one.
    pub(in crate::stores) fn open_journal(&self) -> Result<(Journal, State), OpenError> {
        if self.has_journal() {
            return self.read_journal(file::scan);
        }
        let state = State::default();
        Ok((self.create_journal(|file| file::write_snapshot(&state, file))?, state))
    }

    /// Begins a journal with what `write` writes, where there is none.
    pub(in crate::stores) fn create_journal(&self, write: impl WriteJournal) -> Result<Journal, OpenError> {
        if self.has_journal() {
            return Err(OpenError::Exists { folder: self.path.clone() });
        }
        let begun = self.write_next(write).and_then(|journal| self.install().map(|()| journal));
        begun.map_err(|e| OpenError::writing("begin a journal in", &self.path, &self.path, e))
    }

    /// Reads the journal with `scan`, which also says how many bytes are good. What a crash left half written is cut off.
    pub(in crate::stores) fn read_journal<T>(
        &self,
        scan: impl FnOnce(&Path, &[u8]) -> Result<(T, u64), OpenError>,
    ) -> Result<(Journal, T), OpenError> {
        let path = self.journal();
        // Only what is durable counts: after a sync that failed, the journal can be read as it was written, and the disk has less.
        let bytes = disk::read(&path).map_err(|e| OpenError::io("read", &path, e))?;
        let (state, good) = scan(&path, &bytes)?;
        let file =
            OpenOptions::new().write(true).open(&path).map_err(|e| OpenError::writing("open", &self.path, &path, e))?;
        if good < bytes.len() as u64 {
            file.set_len(good).map_err(|e| OpenError::io("shorten", &path, e))?;
        }
        // It is shown from now on, so it must be there, and under this name.
        let synced = file.sync_all().and_then(|()| disk::sync_folder(&self.path));
        synced.map_err(|e| OpenError::io("make durable", &path, e))?;
        match fs::remove_file(self.next_journal()) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(OpenError::io("remove", &self.next_journal(), e)),
            _ => Ok((Journal::new(file, good), state)),
        }
    }

    /// Writes the next journal beside the one in force, durable. An error leaves that one in force.
    pub(in crate::stores) fn write_next(&self, write: impl WriteJournal) -> io::Result<Journal> {
        let path = self.next_journal();
        let written = File::create(&path).and_then(|file| {
            let mut file = io::BufWriter::with_capacity(1 << 16, file);
            let size = write(&mut file)?;
            let file = file.into_inner()?;
            file.sync_all()?;
            Ok(Journal::new(file, size))
        });
        // It holds space that the disk may be short of; it means nothing where it stays.
        written.inspect_err(|_| drop(fs::remove_file(&path)))
    }

    /// Puts what [`Folder::write_next`] wrote in force. After an error it is not known which of the two a crash leaves.
    pub(in crate::stores) fn install(&self) -> io::Result<()> {
        fs::rename(self.next_journal(), self.journal())?;
        disk::sync_folder(&self.path)
    }
}
