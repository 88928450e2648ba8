//! What the devices over a file have in common: the file with its bounds, and the memory of a failure.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flexlog_protocol::media::AreaReader;
use rustix::fs::{SeekFrom, seek};

/// The file of an area. Clones share the open file.
#[derive(Clone, Debug)]
pub(crate) struct AreaFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<File>,
    /// Bytes that can be used.
    pub(crate) len: u64,
}

impl AreaFile {
    /// Opens or creates it.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        Ok(Self { path: path.to_owned(), len: file.metadata()?.len(), file: Arc::new(file) })
    }

    /// Refuses what is not within its length.
    #[inline]
    pub(super) fn check(&self, at: u64, len: usize) -> io::Result<()> {
        if at.checked_add(len as u64).is_some_and(|end| end <= self.len) { Ok(()) } else { Err(self.beyond(at, len)) }
    }

    #[cold]
    fn beyond(&self, at: u64, len: usize) -> io::Error {
        let what = format!("{len} bytes at {at} are beyond the {} of {}", self.len, self.path.display());
        io::Error::new(io::ErrorKind::UnexpectedEof, what)
    }

    /// Whether the file says that it has no data in this range.
    pub(super) fn has_hole(&self, at: u64, len: u64) -> bool {
        match seek(&self.file, SeekFrom::Data(at)) {
            Ok(data) => data >= at + len,
            Err(error) => error == rustix::io::Errno::NXIO,
        }
    }

    /// Looks whether it is still there, and not shorter than it was.
    pub(super) fn check_medium(&self) -> io::Result<()> {
        let Self { path, file, len } = self;
        let gone = |what: &str| {
            let what = format!("{} {what} while it was in use", path.display());
            Err(io::Error::new(io::ErrorKind::NotFound, what))
        };
        let open = file.metadata()?;
        if open.is_file() && open.len() < *len {
            return gone(&format!("was cut to {} of {len} bytes", open.len()));
        }
        match fs::metadata(path) {
            Ok(found) if (found.dev(), found.ino()) == (open.dev(), open.ino()) => Ok(()),
            Ok(_) => gone("was replaced by another file"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => gone("was removed"),
            // It cannot be looked at now, which says nothing about the file.
            Err(_) => Ok(()),
        }
    }
}

impl AreaReader for AreaFile {
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, at)
    }
}

/// An error that is final, if there was one: what the medium holds is unknown from then on.
#[derive(Debug, Default)]
pub(crate) struct Failure(Option<io::Error>);

impl Failure {
    /// Keeps the first error, the one that the operator needs, and returns it.
    #[cold]
    pub(crate) fn note(&mut self, kind: io::ErrorKind, what: String) -> io::Error {
        copy(self.0.get_or_insert_with(|| io::Error::new(kind, what)))
    }

    /// That error again.
    #[inline]
    pub(crate) fn check(&self) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |error| Err(copy(error)))
    }
}

#[cold]
fn copy(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}
