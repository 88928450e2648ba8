//! Tracks the files that a first start creates, so that a refused start leaves nothing behind and the next start uses
//! its own options.
//!
//! Only paths that did not exist before are removed. In a shared folder, only those that no other process creates.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use flexlog_protocol::disk::{self, private};

use crate::error::StartError;
use crate::logging;

/// The paths that this start created.
#[derive(Debug, Default)]
pub(crate) struct Rollback {
    /// Folders that other processes may use; removed only if empty.
    shared: Vec<PathBuf>,
    /// Paths that only this process creates; removed with their contents.
    own: Vec<PathBuf>,
}

/// Whether the path certainly does not exist. A path that cannot be inspected may exist.
pub fn is_missing(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Checks that the path can name a folder. Refuses an unexpanded `~` or variable: a shell does not expand
/// `--dir=~/data`, nothing is expanded in a file, and a folder of that name was not intended.
pub fn check_folder(path: &Path) -> Result<(), StartError> {
    let is_unexpanded = |name: &OsStr| {
        let name = name.to_string_lossy();
        name == "~" || name.starts_with('$') || name.trim().is_empty()
    };
    let new = path.ancestors().take_while(|path| is_missing(path)).filter_map(Path::file_name);
    let source = match new.into_iter().find(|name| is_unexpanded(name)) {
        Some(name) => io::Error::new(io::ErrorKind::InvalidInput, format!("'{}' was not expanded", name.display())),
        None if path.ancestors().any(Path::is_file) => io::ErrorKind::NotADirectory.into(),
        None => return Ok(()),
    };
    Err(StartError::Folder { path: path.to_owned(), source })
}

impl Rollback {
    /// Creates a folder and its missing ancestors.
    pub(crate) fn create_folder(&mut self, path: &Path) -> Result<(), StartError> {
        check_folder(path)?;
        let result = match private::create_folder(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => match path.parent() {
                Some(parent) if !parent.as_os_str().is_empty() => {
                    self.create_folder(parent)?;
                    private::create_folder(path)
                }
                _ => Err(error),
            },
            done => done,
        };
        match result {
            Ok(()) => self.shared.push(path.to_owned()),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
            Err(source) => return Err(StartError::Folder { path: path.to_owned(), source }),
        }
        // The folder exists now; this makes its directory entry durable.
        disk::make_folder(path).map_err(|source| StartError::Folder { path: path.to_owned(), source })
    }

    /// Registers paths that were missing and that only this process creates.
    pub(crate) fn add(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        self.own.extend(paths);
    }

    /// Removes the created folders that are empty; with `all`, removes the registered paths first.
    pub(crate) fn undo(self, all: bool) {
        for path in self.own.iter().filter(|_| all) {
            let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            if let Err(error) = removed
                && error.kind() != io::ErrorKind::NotFound
            {
                logging::warn!(
                    path = %path.display(), %error, "cannot remove a path that the refused start created; remove it by hand"
                );
            }
        }
        // Innermost first. A folder that another process has used meanwhile is not empty, and stays.
        self.shared.iter().rev().for_each(|path| _ = fs::remove_dir(path));
    }
}
