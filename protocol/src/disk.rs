//! Helpers for durable files and folders.
#![allow(unsafe_code)]

pub mod private;
pub mod space;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use memmap2::MmapOptions;
use rustix::fs::{Advice, CWD, OFlags, RenameFlags, fadvise, fstatfs, renameat_with};
use rustix::io::Errno;
use uuid::Uuid;

/// The magic numbers of tmpfs and ramfs, whose page cache is the file itself.
const MEMORY_FILE_SYSTEMS: [u64; 2] = [0x0102_1994, 0x8584_58f6];

/// Whether a file is on a file system in memory.
///
/// # Errors
/// File system errors.
pub fn is_in_memory(file: &File) -> io::Result<bool> {
    Ok(MEMORY_FILE_SYSTEMS.contains(&(fstatfs(file)?.f_type as u64 & 0xffff_ffff)))
}

/// Makes reads of `file` return only what is on disk. Call it before first reading an earlier process's data, and
/// before retrying a failed write. The file must not be written concurrently.
///
/// A sync alone is not enough. After a failed sync, the kernel keeps the new bytes in the page cache and marks them
/// clean: readers see them and later syncs succeed, but the disk has the old bytes. Rewriting such a page does not help
/// either, because ext4 leaves its block marked as unwritten.
///
/// # Errors
/// Disk errors, and `ResourceBusy` if a cached page differs from the disk and cannot be evicted because a process has
/// mapped it.
pub fn drop_caches(file: &File) -> io::Result<()> {
    if is_in_memory(file)? {
        return Ok(());
    }
    // Sync first, since only clean pages can be evicted.
    file.sync_all()?;
    fadvise(file, 0, None, Advice::DontNeed)?;
    let cached = cached_pages(file)?;
    if cached.iter().any(|page| page & 1 == 1) { compare_with_disk(file, &cached) } else { Ok(()) }
}

/// Compares the pages that stayed cached with the disk. Another process may be reading them, or have them mapped.
fn compare_with_disk(file: &File, cached: &[u8]) -> io::Result<()> {
    let direct_flag = i32::try_from(OFlags::DIRECT.bits()).unwrap_or_default();
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    // Without direct I/O, the disk's contents cannot be checked.
    let Ok(disk) = File::options().read(true).custom_flags(direct_flag).open(path) else { return Ok(()) };
    let page = rustix::param::page_size();
    // Direct I/O needs page-aligned buffers.
    let mut buffer = vec![0; 3 * page];
    let start = buffer.as_ptr().align_offset(page);
    let (cache_page, disk_page) = buffer[start..start + 2 * page].split_at_mut(page);
    for at in cached.iter().enumerate().filter(|(_, cached)| **cached & 1 == 1).map(|(nth, _)| (nth * page) as u64) {
        let (cache_len, disk_len) = (file.read_at(cache_page, at)?, disk.read_at(disk_page, at)?);
        if cache_page[..cache_len] != disk_page[..disk_len] {
            let why =
                "a process has mapped pages of it that differ from the disk: stop that process (`fuser` finds it)";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }
    }
    Ok(())
}

/// Returns a byte for each page of the file, whose lowest bit is set if the page is cached.
fn cached_pages(file: &File) -> io::Result<Vec<u8>> {
    let len = file.metadata()?.len();
    if len == 0 {
        return Ok(Vec::new());
    }
    // If this process cannot map the file, no other can.
    let Ok(map) = MmapOptions::new().map_raw_read_only(file) else { return Ok(Vec::new()) };
    let mut pages = vec![0; map.len().div_ceil(rustix::param::page_size())];
    // SAFETY: the range is that of the mapping, and there is a byte for each of its pages. No page is touched.
    let result = unsafe { libc::mincore(map.as_mut_ptr().cast(), map.len(), pages.as_mut_ptr()) };
    if result == 0 { Ok(pages) } else { Err(io::Error::last_os_error()) }
}

/// Returns a next step to append to a file system error's message, or nothing if the error needs none.
#[must_use]
pub fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            ". Make it readable and writable for this user, or choose another folder"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ". Free space on its disk, then start again",
        io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput | io::ErrorKind::ResourceBusy => "",
        _ => ". Check the disk, remount its file system if it has refused writes, then start again",
    }
}

/// Opens an earlier process's file so that reads return what is on disk; see [`drop_caches`].
///
/// # Errors
/// `NotFound` and other file system errors.
pub fn open(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    drop_caches(&file)?;
    Ok(file)
}

/// The bytes of a file that an earlier process wrote, see [`open`].
///
/// # Errors
/// `NotFound` and other file system errors, as for [`open`].
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Makes a folder's entries durable.
///
/// # Errors
/// File system errors.
pub fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(if path.as_os_str().is_empty() { Path::new(".") } else { path })?.sync_all()
}

/// Creates a [private] folder and its missing ancestors, and makes its entry durable. An existing folder's entry is
/// synced too, since its creator may have crashed before doing so.
///
/// # Errors
/// File system errors.
pub fn make_folder(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    if !path.is_dir() {
        make_folder(parent)?;
        match private::create_folder(path) {
            Err(_) if path.is_dir() => {}
            made => made?,
        }
    }
    match sync_folder(parent) {
        // A process that cannot read the parent has not created anything in it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Replaces or creates a file that has one writer, atomically and durably.
///
/// # Errors
/// As for [`PendingFile::replace`].
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let pending = PendingFile::new(path)?;
    pending.file().write_all(bytes)?;
    pending.replace()
}

/// A [private] file that has a temporary name until it is complete. Dropping it earlier deletes it.
///
/// It needs free space. A file that must stay writable on a full disk uses [`space::exchange`] instead.
#[derive(Debug)]
pub struct PendingFile {
    file: File,
    temporary: PathBuf,
    destination: PathBuf,
    is_renamed: bool,
}

impl PendingFile {
    /// For a destination with one writer. The temporary name is always `DESTINATION.new`, so crashes leave at most one.
    ///
    /// # Errors
    /// The folder is missing or not writable.
    pub fn new(destination: &Path) -> io::Result<Self> {
        let temporary = destination.with_added_extension("new");
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Self::open(temporary, destination),
        }
    }

    /// For a folder that others write to. The temporary name is hidden and unique.
    ///
    /// # Errors
    /// The folder is missing or not writable.
    pub fn unique(destination: &Path) -> io::Result<Self> {
        Self::open(destination.with_file_name(format!(".{}.tmp", Uuid::new_v4())), destination)
    }

    fn open(temporary: PathBuf, destination: &Path) -> io::Result<Self> {
        let file = private::options().create_new(true).open(&temporary)?;
        Ok(Self { file, temporary, destination: destination.to_owned(), is_renamed: false })
    }

    /// The file to write to.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The temporary path, for a library that opens the file itself.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.temporary
    }

    /// Moves the file to its destination, atomically and durably.
    ///
    /// # Errors
    /// The disk is full or fails. The destination then has either its old content or all of the new.
    pub fn replace(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.destination)?;
        self.finish()
    }

    /// Like [`PendingFile::replace`], but keeps an existing destination.
    ///
    /// # Errors
    /// `AlreadyExists` if there is one, or the disk is full or fails.
    pub fn create(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        match renameat_with(CWD, &self.temporary, CWD, &self.destination, RenameFlags::NOREPLACE) {
            // NFS and some sandboxes have no such rename, but have links.
            Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM) => {
                fs::hard_link(&self.temporary, &self.destination)?;
                fs::remove_file(&self.temporary)?;
            }
            renamed => renamed?,
        }
        self.finish()
    }

    fn finish(&mut self) -> io::Result<()> {
        self.is_renamed = true;
        sync_folder(self.destination.parent().unwrap_or(&self.destination))
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        if !self.is_renamed {
            // A leftover only takes space.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_is_replaced_whole_or_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state.json");
        fs::write(folder.path().join("state.json.new"), "left by a crash").unwrap();
        replace(&path, b"first").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");
        replace(&path, b"next").unwrap();
        let abandoned = PendingFile::new(&path).unwrap();
        abandoned.file().write_all(b"partial").unwrap();
        drop(abandoned);
        assert_eq!(fs::read(&path).unwrap(), b"next");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn only_the_first_writer_creates_a_private_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        let [first, second] = ["first", "second"].map(|text| {
            let pending = PendingFile::unique(&path).unwrap();
            pending.file().write_all(text.as_bytes()).unwrap();
            pending
        });
        first.create().unwrap();
        assert_eq!(second.create().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn nothing_but_mapped_pages_stays_in_the_cache() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = folder.path().join("file");
        let bytes: Vec<u8> = (0..100_000_u32).map(|at| at as u8).collect();
        fs::write(&path, &bytes).unwrap();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        let cached = || cached_pages(&file).unwrap().iter().filter(|page| **page & 1 == 1).count();
        assert!(cached() > 1);
        drop_caches(&file).unwrap();
        assert_eq!(cached(), 0);
        assert_eq!(fs::read(&path).unwrap(), bytes);
        let map = MmapOptions::new().len(1).populate().map_raw_read_only(&file).unwrap();
        drop_caches(&file).unwrap();
        assert_eq!(cached(), 1, "a page that is mapped stays, and is as the disk has it");
        drop(map);
        assert_eq!(read(&path).unwrap(), bytes);
        drop_caches(&File::create(folder.path().join("empty")).unwrap()).unwrap();
    }

    #[test]
    fn missing_ancestors_are_created() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a/b/c");
        make_folder(&path).unwrap();
        make_folder(&path).unwrap();
        assert!(path.is_dir());
        fs::write(folder.path().join("file"), "").unwrap();
        assert!(make_folder(&folder.path().join("file")).is_err());
        assert!(make_folder(&folder.path().join("file/below")).is_err());
    }
}
