//! Temporary folders on a chosen kind of file system.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

use crate::programs::profile_folder;
use crate::skipped;

const PREFIX: &str = "flexlog-test-";
const TMPFS: &str = "/dev/shm";

/// The kind of file system for a test's folder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum On {
    /// `/dev/shm`.
    Tmpfs,
    /// The file system of cargo's target folder.
    Disk,
}

/// A temporary folder. Reports the test as skipped if the machine has no such file system.
pub fn folder(on: On) -> Option<TempDir> {
    let parent = match on {
        On::Tmpfs => TMPFS.into(),
        On::Disk => profile_folder().with_file_name("tmp"),
    };
    let created = tempfile::Builder::new().prefix(PREFIX).tempdir_in(parent);
    created.inspect_err(|error| skipped(&format!("cannot create a folder on {on:?}: {error}"))).ok()
}

/// A temporary folder on tmpfs, where nothing waits for a disk. Falls back to the system's temporary folder.
pub fn memory_folder() -> TempDir {
    let mut builder = tempfile::Builder::new();
    builder.prefix(PREFIX);
    builder.tempdir_in(TMPFS).or_else(|_| builder.tempdir()).unwrap()
}

/// Copies a folder recursively.
pub fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_folder(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}
