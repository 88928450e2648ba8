//! The SSD tier's file system interface: a folder of files that are written once and then only read.
//!
//! [`Folder`] is small enough to simulate completely ([`crate::ssd::sim`]), so tests can try every crash that a real
//! file system allows. [`DirFolder`] is the real implementation. Both give the POSIX guarantees: data is durable after
//! [`Writing::sync`], a name after [`Folder::sync`], and a rename replaces its target atomically.

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use flexlog_protocol::disk;
use flexlog_protocol::disk::space::{Space, lacks_descriptor};
use rustix::fs::{FallocateFlags, fallocate};

/// A folder of files. Names contain no separators.
pub trait Folder: Send + Sync + Debug {
    /// The full path, for messages.
    fn describe(&self) -> String;

    /// The names of its files, in arbitrary order.
    ///
    /// # Errors
    /// Those of the file system.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates an empty file, replacing any file of this name.
    ///
    /// # Errors
    /// Those of the file system, `StorageFull` and `QuotaExceeded` among them.
    fn create(&self, name: &str) -> io::Result<Box<dyn Writing>>;

    /// Opens a file for reading.
    ///
    /// # Errors
    /// `NotFound`, and those of the file system.
    fn open(&self, name: &str) -> io::Result<Arc<dyn Reading>>;

    /// Renames a file, replacing any target. After a crash the target is either the old file or the new one.
    ///
    /// # Errors
    /// Those of the file system. Both names are then unchanged.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles can still read it.
    ///
    /// # Errors
    /// `NotFound`, and those of the file system.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all creations, renames and removals durable.
    ///
    /// # Errors
    /// Those of the file system. They are final, because it is unknown what was lost.
    fn sync(&self) -> io::Result<()>;

    /// The available and total bytes of its file system, if known.
    fn room(&self) -> Option<(u64, u64)> {
        None
    }

    /// Ensures that the names and bytes that an earlier process left are read only if they are durable. Call it before
    /// any read.
    ///
    /// # Errors
    /// Those of the file system. Readable data may then not be durable.
    fn drop_caches(&self) -> io::Result<()> {
        self.sync()
    }
}

/// A file that is being written.
pub trait Writing: Send {
    /// Appends bytes to the file.
    ///
    /// # Errors
    /// Those of the file system; a part may have been written.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes all written bytes durable.
    ///
    /// # Errors
    /// Those of the file system. They are final: nothing of this file may be relied on.
    fn sync(&mut self) -> io::Result<()>;
}

/// A finished file that is open for reading.
pub trait Reading: Send + Sync + Debug {
    /// Its length in bytes.
    ///
    /// # Errors
    /// Those of the file system.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    ///
    /// # Errors
    /// As [`Reading::len`].
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `into` with the bytes at `at`.
    ///
    /// # Errors
    /// Those of the file system, and `UnexpectedEof` beyond the end.
    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()>;

    /// Deallocates whole pages (4096 bytes) of the file, which then read as zeros. Its length is unchanged.
    ///
    /// # Errors
    /// `Unsupported` if the file system has no holes or the file is read-only. Callers should then keep the space.
    fn punch(&self, at: u64, len: u64) -> io::Result<()>;
}

/// A folder of a real file system.
#[derive(Debug)]
pub struct DirFolder {
    path: PathBuf,
    /// Stays open, since a sync that fails for lack of a descriptor would be final.
    opened: OnceLock<File>,
}

impl DirFolder {
    /// The existing folder at `path`.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), opened: OnceLock::new() }
    }

    /// The folder's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Folder for DirFolder {
    fn describe(&self) -> String {
        self.path.display().to_string()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            // The store creates only regular files with UTF-8 names.
            if let (true, Ok(name)) = (entry.file_type()?.is_file(), entry.file_name().into_string()) {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn Writing>> {
        Ok(Box::new(disk::private::create(&self.path.join(name))?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Reading>> {
        let path = self.path.join(name);
        // Punching needs write access, but reading does not.
        let file = OpenOptions::new().read(true).write(true).open(&path).or_else(|error| match error.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => File::open(&path),
            _ => Err(error),
        })?;
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        if let Some(folder) = self.opened.get() {
            return folder.sync_all();
        }
        let folder = File::open(self.path.join("."))?;
        self.opened.get_or_init(|| folder).sync_all()
    }

    fn drop_caches(&self) -> io::Result<()> {
        // The other files count only if the manifest lists them, which it does only after their sync has succeeded.
        let is_listed_later = |name: &str| [".ssd", ".stub", ".tags"].iter().any(|suffix| name.ends_with(suffix));
        for name in self.list()?.into_iter().filter(|name| !is_listed_later(name)) {
            let named = |error: io::Error| io::Error::new(error.kind(), format!("{name}: {error}"));
            disk::open(&self.path.join(&name))
                .map_err(|error| if lacks_descriptor(&error) { error } else { named(error) })?;
        }
        self.sync()
    }

    fn room(&self) -> Option<(u64, u64)> {
        Space::at(&self.path).map(|space| (space.available, space.total))
    }
}

impl Writing for File {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        // The length is part of what fdatasync makes durable.
        self.sync_data()
    }
}

impl Reading for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(into, at)
    }

    fn punch(&self, at: u64, len: u64) -> io::Result<()> {
        fallocate(self, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, len).map_err(|error| match error {
            // Opened for reading only, or a file system that has no holes.
            rustix::io::Errno::BADF | rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS => {
                io::ErrorKind::Unsupported.into()
            }
            error => error.into(),
        })
    }
}
