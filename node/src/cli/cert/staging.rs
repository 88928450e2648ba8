//! Installs several files in a folder, all or none. They are written and validated in a staging folder first, and a
//! partial installation is rolled back.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use flexlog_protocol::disk::{self, PendingFile, private};
use flexlog_protocol::small_file;
use flexlog_server::rollback::check_folder;

use super::super::Stop;

/// A file's previous contents and mode.
type Before = (Vec<u8>, u32);

/// An installation, which is rolled back unless it is [finished](Staging::finish).
pub(super) struct Staging {
    folder: PathBuf,
    /// Next to the destination, so that files can be renamed into place.
    stage: PathBuf,
    /// The installed files, each with the contents and mode that it replaced.
    placed: Vec<(PathBuf, Option<Before>)>,
}

impl Staging {
    pub(super) fn new(folder: &Path) -> Result<Self, Stop> {
        check_folder(folder)?;
        let stage = folder.join(format!(".new-{}", std::process::id()));
        // Discard a staging folder left by a crash.
        let _ = fs::remove_dir_all(&stage);
        let made = disk::make_folder(folder).and_then(|()| private::create_folder(&stage));
        made.map_err(|error| cannot("write in", folder, &error))?;
        Ok(Self { folder: folder.to_owned(), stage, placed: Vec::new() })
    }

    /// The staging folder.
    pub(super) fn stage(&self) -> &Path {
        &self.stage
    }

    /// An error about a staged file, with the path that the file was to have.
    pub(super) fn wrong(&self, error: &dyn std::error::Error) -> Stop {
        let (stage, folder) = (self.stage.display().to_string(), self.folder.display().to_string());
        Stop::Failed(format!("{}. Nothing was changed", error.to_string().replace(&stage, &folder)))
    }

    /// Writes a file to the staging folder.
    pub(super) fn write(&self, name: &str, bytes: &[u8], mode: u32) -> Result<(), Stop> {
        let path = self.stage.join(name);
        write(&path, bytes, mode).map_err(|error| cannot("write", &path, &error))
    }

    /// Installs the staged file `from` as `name`. Overwrites an existing file only with `replace`.
    pub(super) fn put(&mut self, from: &str, name: &str, replace: bool) -> Result<(), Stop> {
        let (from, to) = (self.stage.join(from), self.folder.join(name));
        let put = || {
            let before = match small_file::read(&to) {
                Ok(bytes) if replace => Some((bytes, fs::metadata(&to)?.permissions().mode())),
                Ok(_) => return Err(io::ErrorKind::AlreadyExists.into()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => return Err(error),
            };
            fs::rename(&from, &to)?;
            Ok(before)
        };
        let before = put().map_err(|error| cannot("write", &to, &error))?;
        self.placed.push((to, before));
        Ok(())
    }

    /// Commits the installation.
    pub(super) fn finish(mut self) -> Result<(), Stop> {
        disk::sync_folder(&self.folder).map_err(|error| cannot("write in", &self.folder, &error))?;
        self.placed.clear();
        Ok(())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        for (path, before) in self.placed.drain(..).rev() {
            // A second fault cannot be reported.
            let _ = match before {
                Some((bytes, mode)) => write(&path, &bytes, mode),
                None => fs::remove_file(&path),
            };
        }
        let _ = fs::remove_dir_all(&self.stage);
    }
}

fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let pending = PendingFile::unique(path)?;
    pending.file().set_permissions(fs::Permissions::from_mode(mode))?;
    pending.file().write_all(bytes)?;
    pending.replace()
}

pub(super) fn cannot(what: &str, path: &Path, error: &io::Error) -> Stop {
    Stop::Failed(format!("cannot {what} {}: {error}. Check that path", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_finished_is_undone() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("a"), "old").unwrap();
        let place = |finish: bool| {
            let mut staging = Staging::new(folder.path()).unwrap();
            for name in ["a", "b"] {
                staging.write(name, b"new", 0o600).unwrap();
                staging.put(name, name, true).unwrap();
            }
            staging.write("c", b"new", 0o600).unwrap();
            if finish {
                staging.finish().unwrap();
            } else {
                assert!(staging.put("c", "a", false).is_err(), "it is there");
            }
        };
        let names = || {
            let mut names: Vec<_> =
                fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            names.sort();
            names
        };
        place(false);
        assert_eq!((fs::read(path("a")).unwrap(), names()), (b"old".to_vec(), vec!["a".into()]));
        place(true);
        assert_eq!((fs::read(path("a")).unwrap(), names()), (b"new".to_vec(), vec!["a".into(), "b".into()]));
    }
}
