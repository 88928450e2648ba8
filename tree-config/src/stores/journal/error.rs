//! Why a folder cannot be opened as a metadata store.

use std::io;
use std::path::{Path, PathBuf};

use flexlog_protocol::{UnknownVersion, disk};

/// The metadata store could not be opened. Its journal is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The folder is locked by another process, or by another store in this process.
    #[error("the metadata folder {} is in use by another process: stop that one, or use another folder", folder.display())]
    Locked {
        /// The folder.
        folder: PathBuf,
    },
    /// The folder is not writable.
    #[error(
        "the metadata folder {} cannot be written ({source}): make it writable for this user, or use another folder",
        folder.display()
    )]
    ReadOnly {
        /// The folder.
        folder: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// This release does not support the journal's format version.
    #[error("{} has {source}. Nothing was changed", file.display())]
    UnknownFormat {
        /// The journal.
        file: PathBuf,
        /// The version found, and the supported ones.
        source: UnknownVersion,
    },
    /// The journal has corruption that a crash cannot explain.
    #[error(
        "{}, line {line} is damaged: {why}. Nothing was changed: put the newest copy of the file back, and check the disk",
        file.display()
    )]
    Damaged {
        /// The journal.
        file: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// A description of the corruption.
        why: String,
    },
    /// A voter's journal has corruption that a crash cannot explain.
    #[error(
        "{}, line {line} is damaged: {why}. Nothing was changed: check the disk, and move the file away. The process then gets a new \
         copy from the other voters",
        file.display()
    )]
    DamagedCopy {
        /// The journal.
        file: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// A description of the corruption.
        why: String,
    },
    /// The path does not hold a voter's copy that can be exported.
    #[error("cannot export {}: {why}", path.display())]
    NotExported {
        /// The path that was given.
        path: PathBuf,
        /// The cause and a next step.
        why: &'static str,
    },
    /// A journal cannot be created because one already exists.
    #[error("{} already has metadata: move the folder away first", folder.display())]
    Exists {
        /// The folder.
        folder: PathBuf,
    },
    /// Any other I/O error.
    #[error("cannot {doing} {}: {source}{}", path.display(), disk::advice(source))]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The affected file or folder.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

impl OpenError {
    /// Wraps an I/O error with its operation and path.
    pub(in crate::stores) fn io(doing: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { doing, path: path.to_owned(), source }
    }

    /// Like [`OpenError::io`], for writes in `folder`. A permission error on a path that does not exist is attributed
    /// to the folder.
    pub(in crate::stores) fn writing(doing: &'static str, folder: &Path, path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem if path == folder || !path.exists() => {
                Self::ReadOnly { folder: folder.to_owned(), source }
            }
            _ => Self::io(doing, path, source),
        }
    }
}
