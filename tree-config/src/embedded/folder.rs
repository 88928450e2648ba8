//! The folder: its lock, and which of its files is the journal.
//!
//! | file | what it is |
//! |---|---|
//! | `journal` | the facts, see [`super::journal`] |
//! | `journal.new` | the next journal, before it is whole; of no meaning after a crash |
//! | `lock` | empty; locked by the process that has the folder |

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use flexlog_protocol::disk;
use rustix::fs::{FlockOperation, flock};

use super::error::OpenError;
use super::journal::{self, Journal, ScanError};
use super::state::State;

/// A folder that this process has for itself.
#[derive(Debug)]
pub(super) struct Folder {
    path: PathBuf,
    _lock: Lock,
}

/// The file that is locked.
#[derive(Debug)]
struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // A child that this process has just forked has the file too, until it runs its own program: closing is not enough.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

impl Folder {
    /// Creates the folder if it is not there, and locks it.
    pub(super) fn lock(path: &Path) -> Result<Self, OpenError> {
        // Durable, or the folder itself could be gone after a crash, and all that was promised with it.
        disk::make_folder(path).map_err(|e| OpenError::writing("create the folder", path, path, e))?;
        let file = path.join("lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&file)
            .map_err(|e| OpenError::writing("open", path, &file, e))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { path: path.to_owned(), _lock: Lock(lock) }),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::Locked { folder: path.to_owned() }),
            Err(e) => Err(OpenError::io("lock", &file, e.into())),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Where the journal is.
    pub(super) fn journal(&self) -> PathBuf {
        self.path.join("journal")
    }

    fn next_journal(&self) -> PathBuf {
        self.path.join("journal.new")
    }

    /// Reads the journal, or begins one. Also answers how many bytes of it a crash had left half written.
    pub(super) fn open_journal(&self) -> Result<(Journal, State, u64), OpenError> {
        let path = self.journal();
        // Only what is durable counts: after a sync that failed, the journal can be read as it was written, and the disk has less.
        let bytes = match disk::read(&path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let state = State::default();
                let journal = self
                    .replace_journal(&state)
                    .map_err(|e| OpenError::writing("begin a journal in", &self.path, &self.path, e))?;
                return Ok((journal, state, 0));
            }
            Err(e) => return Err(OpenError::io("read", &path, e)),
        };
        let scanned = journal::scan(&bytes).map_err(|e| match e {
            ScanError::Format(source) => OpenError::UnknownFormat { file: path.clone(), source },
            ScanError::Damage { line, why } => OpenError::Damaged { file: path.clone(), line, why },
        })?;
        let dropped = bytes.len() as u64 - scanned.good;
        let file =
            OpenOptions::new().write(true).open(&path).map_err(|e| OpenError::writing("open", &self.path, &path, e))?;
        if dropped > 0 {
            file.set_len(scanned.good).map_err(|e| OpenError::io("shorten", &path, e))?;
        }
        // It is shown from now on, so it must be there, and under this name.
        let synced = file.sync_all().and_then(|()| disk::sync_folder(&self.path));
        synced.map_err(|e| OpenError::io("make durable", &path, e))?;
        match fs::remove_file(self.next_journal()) {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(OpenError::io("remove", &self.next_journal(), e)),
        }
        Ok((Journal::new(file, scanned.good), scanned.state, dropped))
    }

    /// Puts a journal of `state` alone in place of the one that is there: whole, or not at all.
    ///
    /// Until it is in place an error leaves the old journal in force, see [`Folder::install`].
    pub(super) fn replace_journal(&self, state: &State) -> io::Result<Journal> {
        let journal = self.write_next(state)?;
        self.install()?;
        Ok(journal)
    }

    /// Writes the next journal beside the one in force, durable.
    pub(super) fn write_next(&self, state: &State) -> io::Result<Journal> {
        let path = self.next_journal();
        let written = (|| {
            let mut file = io::BufWriter::with_capacity(1 << 16, File::create(&path)?);
            let size = journal::write_snapshot(state, &mut file)?;
            file.flush()?;
            let file = file.into_inner().map_err(|e| e.into_error())?;
            file.sync_all()?;
            Ok(Journal::new(file, size))
        })();
        if written.is_err() {
            // It holds space that the disk may be short of; it means nothing where it stays.
            let _ = fs::remove_file(&path);
        }
        written
    }

    /// Puts what [`Folder::write_next`] wrote in force. After an error it is not known which of the two a crash leaves.
    pub(super) fn install(&self) -> io::Result<()> {
        fs::rename(self.next_journal(), self.journal())?;
        disk::sync_folder(&self.path)
    }
}
