//! Shared parts of the file-backed devices: the area's file with its bounds, and a latch for final errors.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flexlog_protocol::disk::private;
use flexlog_protocol::media::AreaReader;
use rustix::fs::{SeekFrom, seek};

/// The file of an area. Clones share the open file.
#[derive(Clone, Debug)]
pub(crate) struct AreaFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<File>,
    /// The usable length in bytes.
    pub(crate) len: u64,
}

impl AreaFile {
    /// Opens or creates the file.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = private::open(path)?;
        Ok(Self { path: path.to_owned(), len: file.metadata()?.len(), file: Arc::new(file) })
    }

    /// Refuses a range that extends beyond the length.
    #[inline]
    pub(super) fn check(&self, at: u64, len: usize) -> io::Result<()> {
        if at.checked_add(len as u64).is_some_and(|end| end <= self.len) {
            Ok(())
        } else {
            Err(self.out_of_bounds(at, len))
        }
    }

    #[cold]
    fn out_of_bounds(&self, at: u64, len: usize) -> io::Error {
        let what = format!("{len} bytes at {at} are beyond the {} of {}", self.len, self.path.display());
        io::Error::new(io::ErrorKind::UnexpectedEof, what)
    }

    /// Whether the file system reports this whole range as a hole.
    pub(super) fn has_hole(&self, at: u64, len: u64) -> bool {
        match seek(&self.file, SeekFrom::Data(at)) {
            Ok(data) => data >= at + len,
            Err(error) => error == rustix::io::Errno::NXIO,
        }
    }

    /// Checks that the file still exists and has not been replaced or truncated.
    pub(super) fn check_medium(&self) -> io::Result<()> {
        let Self { path, file, len } = self;
        let fail = |what: &str| {
            let what = format!("{} {what} while it was in use", path.display());
            Err(io::Error::new(io::ErrorKind::NotFound, what))
        };
        let open = file.metadata()?;
        if open.is_file() && open.len() < *len {
            return fail(&format!("was cut to {} of {len} bytes", open.len()));
        }
        match fs::metadata(path) {
            Ok(found) if (found.dev(), found.ino()) == (open.dev(), open.ino()) => Ok(()),
            Ok(_) => fail("was replaced by another file"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => fail("was removed"),
            // Other errors do not show that the file was removed.
            Err(_) => Ok(()),
        }
    }
}

impl AreaReader for AreaFile {
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, at)
    }
}

/// A latch for a final error, after which the medium's contents are unknown.
#[derive(Debug, Default)]
pub(crate) struct Failure(Option<io::Error>);

impl Failure {
    /// Keeps the first error, the one that the operator needs, and returns it.
    #[cold]
    pub(crate) fn note(&mut self, kind: io::ErrorKind, what: String) -> io::Error {
        copy(self.0.get_or_insert_with(|| io::Error::new(kind, what)))
    }

    /// Returns the latched error, if any.
    #[inline]
    pub(crate) fn check(&self) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |error| Err(copy(error)))
    }
}

#[cold]
fn copy(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}
