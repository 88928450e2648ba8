//! Why a folder cannot be opened as a metadata store.

use std::io;
use std::path::{Path, PathBuf};

use flexlog_protocol::{UnknownVersion, disk};

/// The metadata store cannot be opened. Its journal is as it was.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has it, or another store of this one.
    #[error("the metadata folder {} is in use by another process: stop that one, or use another folder", folder.display())]
    Locked {
        /// The folder.
        folder: PathBuf,
    },
    /// It cannot be written.
    #[error(
        "the metadata folder {} cannot be written ({source}): make it writable for this user, or use another folder",
        folder.display()
    )]
    ReadOnly {
        /// The folder.
        folder: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The journal is of a version that this program does not know.
    #[error("{} has {source}. Nothing was changed", file.display())]
    UnknownFormat {
        /// The journal.
        file: PathBuf,
        /// Its version.
        source: UnknownVersion,
    },
    /// The journal is damaged where no crash can damage it.
    #[error(
        "{}, line {line} is damaged: {why}. Nothing was changed: put the newest copy of the file back, and check the disk",
        file.display()
    )]
    Damaged {
        /// The journal.
        file: PathBuf,
        /// Which line, from 1.
        line: usize,
        /// What is wrong with it.
        why: String,
    },
    /// A voter's journal is damaged where no crash can damage it.
    #[error(
        "{}, line {line} is damaged: {why}. Nothing was changed: check the disk, and move the file away. The process then gets a new \
         copy from the other voters",
        file.display()
    )]
    DamagedCopy {
        /// The journal.
        file: PathBuf,
        /// Which line, from 1.
        line: usize,
        /// What is wrong with it.
        why: String,
    },
    /// Something is not a voter's copy that can be exported.
    #[error("cannot export {}: {why}", path.display())]
    NotExported {
        /// What was named.
        path: PathBuf,
        /// Why, and what to do.
        why: &'static str,
    },
    /// A journal was to be begun where there is one.
    #[error("{} has metadata already: move the folder away first", folder.display())]
    Exists {
        /// The folder.
        folder: PathBuf,
    },
    /// The system refused something else.
    #[error("cannot {doing} {}: {source}{}", path.display(), disk::advice(source))]
    Io {
        /// What was tried.
        doing: &'static str,
        /// On what.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

impl OpenError {
    /// What the system refused, told apart where a user can do something about it.
    pub(in crate::stores) fn io(doing: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { doing, path: path.to_owned(), source }
    }

    /// As [`OpenError::io`], for what writes to `folder`. What is not there could not be made, and that is up to the folder.
    pub(in crate::stores) fn writing(doing: &'static str, folder: &Path, path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem if path == folder || !path.exists() => {
                Self::ReadOnly { folder: folder.to_owned(), source }
            }
            _ => Self::io(doing, path, source),
        }
    }
}
