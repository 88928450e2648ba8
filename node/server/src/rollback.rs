//! What a first start creates, so that a refused one leaves nothing behind and the next one goes by its own options.
//!
//! Only what was not there is removed, and of a folder that others may use too only what this process alone could make.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use flexlog_protocol::disk;

use crate::error::StartError;
use crate::logging;

/// What this start created.
#[derive(Debug, Default)]
pub(crate) struct Rollback {
    /// Folders that others may use: they go if nothing is in them.
    shared: Vec<PathBuf>,
    /// Paths that only this process creates: they go with all that is in them.
    own: Vec<PathBuf>,
}

/// Whether there is nothing of this name. What cannot be looked at may be there.
pub fn is_missing(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Whether a folder can be there, or be made, as far as its name says. A shell puts nothing in for `~` in `--dir=~/data`, and
/// nothing does in a file: a folder of that name was not meant.
pub fn check_folder(path: &Path) -> Result<(), StartError> {
    let is_unfilled = |name: &OsStr| {
        let name = name.to_string_lossy();
        name == "~" || name.starts_with('$') || name.trim().is_empty()
    };
    let new = path.ancestors().take_while(|path| is_missing(path)).filter_map(Path::file_name);
    let source = match new.into_iter().find(|name| is_unfilled(name)) {
        Some(name) => {
            io::Error::new(io::ErrorKind::InvalidInput, format!("nothing was put in for '{}'", name.display()))
        }
        None if path.ancestors().any(Path::is_file) => io::ErrorKind::NotADirectory.into(),
        None => return Ok(()),
    };
    Err(StartError::Folder { path: path.to_owned(), source })
}

impl Rollback {
    /// Makes a folder and those above it.
    pub(crate) fn create_folder(&mut self, path: &Path) -> Result<(), StartError> {
        check_folder(path)?;
        let result = match fs::create_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => match path.parent() {
                Some(above) if !above.as_os_str().is_empty() => {
                    self.create_folder(above)?;
                    fs::create_dir(path)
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
        // There by now: its name is made durable.
        disk::make_folder(path).map_err(|source| StartError::Folder { path: path.to_owned(), source })
    }

    /// Adds paths that were missing, and that only this process creates.
    pub(crate) fn add(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        self.own.extend(paths);
    }

    /// Removes the created folders that are empty; with `all`, first the paths that were added.
    pub(crate) fn undo(self, all: bool) {
        for path in self.own.iter().filter(|_| all) {
            let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            if let Err(error) = removed
                && error.kind() != io::ErrorKind::NotFound
            {
                logging::warn!(path = %path.display(), %error, "this was made by a start that was refused, and is left behind");
            }
        }
        // The innermost first. One that others have used meanwhile stays.
        self.shared.iter().rev().for_each(|path| _ = fs::remove_dir(path));
    }
}
