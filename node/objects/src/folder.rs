//! Objects as files below a folder. A put writes a hidden file, syncs it, renames it and syncs the folder.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use flexlog_protocol::disk::{self, PendingFile, private};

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

    /// Creates an object's folder, and a file in it that listings do not show.
    fn begin(&self, name: &str) -> Result<PendingFile, Failure> {
        let path = self.root.join(name);
        if let Some((top, _)) = name.split_once('/') {
            // Older objects may be open to other users. If another user owns them, the new one is private all the same.
            let _ = private::tighten(&self.root.join(top));
        }
        disk::make_folder(path.parent().unwrap_or(&self.root)).map_err(refused)?;
        PendingFile::unique(&path).map_err(refused)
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
        let pending = self.begin(name)?;
        let len = fill(pending.file(), from)?;
        pending.replace().map_err(refused)?;
        Ok(len)
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
        let pending = self.begin(name)?;
        pending.file().write_all(bytes).map_err(refused)?;
        pending.create().map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Failure::exists(),
            _ => refused(error),
        })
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

/// Copies `from` to a file. `io::copy` would not say which side failed.
fn fill(mut file: &File, from: &mut dyn Read) -> Result<u64, Failure> {
    let (mut buffer, mut len) = (vec![0; 256 << 10], 0);
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return Ok(len),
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
