//! Objects as files below a folder. A put writes a hidden file, syncs it, renames it and syncs the folder.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use flexlog_protocol::disk;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use uuid::Uuid;

use crate::error::{ErrorKind, Failure};
use crate::{Backend, Listed};

#[derive(Debug)]
pub(crate) struct Folder {
    root: PathBuf,
}

impl Folder {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root }
    }

    /// Writes a temporary file, which `publish` moves to its final path.
    fn write(
        &self,
        name: &str,
        from: &mut dyn Read,
        publish: impl FnOnce(&Path, &Path) -> Result<(), Failure>,
    ) -> Result<u64, Failure> {
        let path = self.root.join(name);
        let folder = path.parent().unwrap_or(&self.root);
        disk::make_folder(folder).map_err(refused)?;
        let temporary = folder.join(format!(".{}.tmp", Uuid::new_v4()));
        let written = fill(&temporary, from).and_then(|len| publish(&temporary, &path).map(|()| len));
        // A rename has already removed it. A leftover is hidden from listings.
        let _ = fs::remove_file(&temporary);
        let len = written?;
        disk::sync_folder(folder).map_err(refused)?;
        Ok(len)
    }

    /// An object's file and its length.
    fn open(&self, name: &str) -> Result<(File, u64), Failure> {
        let file = File::open(self.root.join(name)).map_err(read_failure)?;
        let found = file.metadata().map_err(read_failure)?;
        if found.is_file() { Ok((file, found.len())) } else { Err(Failure::missing()) }
    }

    /// Collects the files below `folder` whose names start with `prefix`. `folder` is empty or ends with `/`.
    fn walk(&self, folder: &str, prefix: &str, into: &mut Vec<Listed>) -> io::Result<()> {
        let entries = match fs::read_dir(self.root.join(folder)) {
            Err(error) if is_absent(&error) && (!folder.is_empty() || !self.root.exists()) => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = format!("{folder}{}", entry.file_name().to_string_lossy());
            if !name.starts_with(prefix) {
                continue;
            }
            match entry.metadata() {
                Ok(found) if found.is_dir() => self.walk(&format!("{name}/"), prefix, into)?,
                Ok(found) if found.is_file() => into.push(Listed { name, len: found.len() }),
                Err(error) if !is_absent(&error) => return Err(error),
                // Not a regular file, or deleted concurrently.
                _ => {}
            }
        }
        Ok(())
    }
}

impl Backend for Folder {
    fn put(&self, name: &str, from: &mut dyn Read) -> Result<u64, Failure> {
        self.write(name, from, |from, to| fs::rename(from, to).map_err(refused))
    }

    fn put_new(&self, name: &str, mut bytes: &[u8]) -> Result<(), Failure> {
        let publish = |from: &Path, to: &Path| {
            let named = match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
                // NFS has no such rename, but has links.
                Err(Errno::INVAL | Errno::NOSYS) => fs::hard_link(from, to),
                renamed => renamed.map_err(io::Error::from),
            };
            named.map_err(|error| match error.kind() {
                io::ErrorKind::AlreadyExists => Failure::exists(),
                _ => refused(error),
            })
        };
        self.write(name, &mut bytes, publish).map(drop)
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, Failure> {
        let mut bytes = Vec::new();
        self.open(name)?.0.read_to_end(&mut bytes).map_err(refused)?;
        Ok(bytes)
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, Failure> {
        let (file, len) = self.open(name)?;
        if range.end > len {
            return Err(Failure::short(range.end));
        }
        let mut bytes = vec![0; (range.end - range.start) as usize];
        file.read_exact_at(&mut bytes, range.start).map_err(refused)?;
        Ok(bytes)
    }

    fn len(&self, name: &str) -> Result<u64, Failure> {
        Ok(self.open(name)?.1)
    }

    fn list(&self, prefix: &str) -> Result<Vec<Listed>, Failure> {
        let mut listed = Vec::new();
        let folder = prefix.rfind('/').map_or("", |at| &prefix[..=at]);
        self.walk(folder, prefix, &mut listed).map_err(refused)?;
        Ok(listed)
    }

    fn delete(&self, name: &str) -> Result<(), Failure> {
        let path = self.root.join(name);
        match fs::remove_file(&path) {
            Err(error) if is_absent(&error) => Ok(()),
            removed => removed.and_then(|()| disk::sync_folder(path.parent().unwrap_or(&self.root))).map_err(refused),
        }
    }
}

/// Copies `from` to a new file, and syncs it. `io::copy` would not say which side failed.
fn fill(path: &Path, from: &mut dyn Read) -> Result<u64, Failure> {
    let mut file = File::create_new(path).map_err(refused)?;
    let (mut buffer, mut len) = (vec![0; 256 << 10], 0);
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return file.sync_all().map(|()| len).map_err(refused),
            Ok(read) => {
                file.write_all(&buffer[..read]).map_err(refused)?;
                len += read as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(Failure::source(&error)),
        }
    }
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::IsADirectory)
}

fn read_failure(error: io::Error) -> Failure {
    if is_absent(&error) { Failure::missing() } else { refused(error) }
}

fn refused(error: io::Error) -> Failure {
    let next = match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            "Make the folder readable and writable for this user, or choose another"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "Free space on its disk",
        _ => "Check the folder and its disk",
    };
    Failure::new(ErrorKind::Refused, error, next)
}
