//! Creates files and folders that only their owner can use, whatever the umask.
//!
//! Rights protect records only if other users of the machine cannot read the files. So everything that a program writes
//! is created here, and a test in `ci` finds code that does otherwise.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

const GROUP_AND_OTHERS: u32 = 0o077;
/// The setgid and sticky bits, which mark a folder that users share, such as `/tmp` or a Kubernetes volume.
const SHARED_FOLDER: u32 = 0o3000;

/// Options that open a file for writing, and create it with mode 0600 if it is missing.
#[must_use]
pub fn options() -> OpenOptions {
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(0o600);
    options
}

/// Opens a file for reading and writing, or creates it.
///
/// # Errors
/// File system errors.
pub fn open(path: &Path) -> io::Result<File> {
    options().read(true).open(path)
}

/// Creates a file, or empties it.
///
/// # Errors
/// File system errors.
pub fn create(path: &Path) -> io::Result<File> {
    options().truncate(true).open(path)
}

/// Writes a whole file, neither atomically nor durably.
///
/// # Errors
/// File system errors.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    create(path)?.write_all(bytes)
}

/// Creates one folder with mode 0700. [`make_folder`](super::make_folder) also creates its ancestors, and is durable.
///
/// # Errors
/// `AlreadyExists`, `NotFound` without a parent, and other file system errors.
pub fn create_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// A path stays open to other users, usually because another user owns it.
#[derive(Debug, thiserror::Error)]
#[error("cannot make {} private: {source}. Run `chmod -R go=` on it as its owner", path.display())]
pub struct TightenError {
    path: PathBuf,
    source: io::Error,
}

/// Takes all permissions from other users, for a file or folder that is wholly the program's own. A private folder is
/// not searched, so only the first call takes time. Missing paths, devices and links within a folder are left alone.
///
/// # Errors
/// A mode cannot be changed. The other paths are still tightened.
pub fn tighten(path: &Path) -> Result<(), TightenError> {
    let Ok(found) = fs::metadata(path) else { return Ok(()) };
    let mode = found.permissions().mode();
    if mode & GROUP_AND_OTHERS == 0 || !(found.is_file() || found.is_dir()) {
        return Ok(());
    }
    // The folder comes last, so that the next call finishes an interrupted one.
    let mut result = Ok(());
    for entry in entries(path) {
        if entry.file_type().is_ok_and(|kind| !kind.is_symlink()) {
            result = result.and(tighten(&entry.path()));
        }
    }
    result.and(restrict(path, mode))
}

/// [Tightens](tighten) the program's own entries in a folder that the user has named, and may use for more. The folder
/// itself changes only if it holds nothing else.
///
/// # Errors
/// As for [`tighten`].
pub fn tighten_entries(folder: &Path, is_own: impl Fn(&str) -> bool) -> Result<(), TightenError> {
    let (own, foreign): (Vec<_>, Vec<_>) =
        entries(folder).partition(|entry| entry.file_name().to_str().is_some_and(&is_own));
    let mut result = Ok(());
    for entry in &own {
        result = result.and(tighten(&entry.path()));
    }
    let Ok(mode) = fs::metadata(folder).map(|found| found.permissions().mode()) else { return result };
    if !own.is_empty() && foreign.is_empty() && mode & SHARED_FOLDER == 0 && mode & GROUP_AND_OTHERS != 0 {
        // A volume may belong to root. Its listing shows only the names of the private entries.
        let _ = restrict(folder, mode);
    }
    result
}

fn entries(folder: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

fn restrict(path: &Path, mode: u32) -> Result<(), TightenError> {
    match fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHERS)) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(TightenError { path: path.to_owned(), source }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{make_folder, replace};

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn new_files_and_folders_are_private() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        make_folder(&path("a/b")).unwrap();
        write(&path("written"), b"").unwrap();
        replace(&path("replaced"), b"").unwrap();
        open(&path("opened")).unwrap();
        assert_eq!(["a", "a/b"].map(|name| mode(&path(name))), [0o700; 2]);
        assert_eq!(["written", "replaced", "opened"].map(|name| mode(&path(name))), [0o600; 3]);
    }

    #[test]
    fn only_the_programs_own_entries_are_tightened() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        fs::create_dir(path("own")).unwrap();
        for name in ["own/area", "notes"] {
            fs::write(path(name), "").unwrap();
            set_mode(&path(name), 0o644);
        }
        std::os::unix::fs::symlink(path("notes"), path("own/link")).unwrap();
        set_mode(&path("own"), 0o755);
        let tighten_with = |top_mode| {
            set_mode(top.path(), top_mode);
            tighten_entries(top.path(), |name| name == "own").unwrap();
            mode(top.path())
        };
        assert_eq!(tighten_with(0o755), 0o755);
        assert_eq!(["own", "own/area", "notes"].map(|name| mode(&path(name))), [0o700, 0o600, 0o644]);

        fs::remove_file(path("notes")).unwrap();
        assert_eq!(tighten_with(0o1777), 0o1777);
        assert_eq!(tighten_with(0o755), 0o700);
    }
}
