//! Files and folders that are to outlive the process and the machine: what the crates that keep some have in common.
#![allow(unsafe_code)]

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use memmap2::MmapOptions;
use rustix::fs::{Advice, OFlags, fadvise, fstatfs};

/// tmpfs and ramfs: what they call a cache is the file itself.
const MEMORY: [u64; 2] = [0x0102_1994, 0x8584_58f6];

/// Whether a file is on a file system in memory.
///
/// # Errors
/// Those of the file system.
pub fn is_in_memory(file: &File) -> io::Result<bool> {
    Ok(MEMORY.contains(&(fstatfs(file)?.f_type as u64 & 0xffff_ffff)))
}

/// Has reads of `file` give what its disk has, and nothing else. To be called before the first read of what an earlier
/// process wrote, and before what could not be written is written again; the file is not written meanwhile.
///
/// A sync alone does not do that. After one that failed, the kernel keeps the new bytes in its page cache and takes them
/// for written: readers see them, later syncs say that all went well, and the disk has the old ones. To write the same
/// again into such a page does not help either: ext4 then leaves its block marked as one that was never written.
///
/// # Errors
/// Those of the disk, and `ResourceBusy` where the cache has other bytes than the disk and keeps them, since a process has
/// them mapped.
pub fn drop_caches(file: &File) -> io::Result<()> {
    if is_in_memory(file)? {
        return Ok(());
    }
    // First, since only what is written can be dropped.
    file.sync_all()?;
    fadvise(file, 0, None, Advice::DontNeed)?;
    let cached = cached_pages(file)?;
    if cached.iter().any(|page| page & 1 == 1) { compare(file, &cached) } else { Ok(()) }
}

/// Compares pages that stayed in the cache with the disk: another process may read them just now, or have them mapped.
fn compare(file: &File, cached: &[u8]) -> io::Result<()> {
    let past_the_cache = i32::try_from(OFlags::DIRECT.bits()).unwrap_or_default();
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    // Where the file system has no such reads it cannot be told.
    let Ok(disk) = File::options().read(true).custom_flags(past_the_cache).open(path) else { return Ok(()) };
    let page = rustix::param::page_size();
    // Such reads go to whole pages of memory.
    let mut room = vec![0; 3 * page];
    let start = room.as_ptr().align_offset(page);
    let (ours, theirs) = room[start..start + 2 * page].split_at_mut(page);
    for at in cached.iter().enumerate().filter(|(_, cached)| **cached & 1 == 1).map(|(nth, _)| (nth * page) as u64) {
        let (found, there) = (file.read_at(ours, at)?, disk.read_at(theirs, at)?);
        if ours[..found] != theirs[..there] {
            let why =
                "a process has a part of it mapped that is not as the disk has it: end that one (`fuser` names it)";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }
    }
    Ok(())
}

/// Of each page of a file, whether the page cache has it: in the lowest bit.
fn cached_pages(file: &File) -> io::Result<Vec<u8>> {
    let len = file.metadata()?.len();
    if len == 0 {
        return Ok(Vec::new());
    }
    // What cannot be mapped by us cannot be by others.
    let Ok(map) = MmapOptions::new().map_raw_read_only(file) else { return Ok(Vec::new()) };
    let mut pages = vec![0; map.len().div_ceil(rustix::param::page_size())];
    // SAFETY: the range is that of the mapping, and there is a byte for each of its pages. No page is touched.
    let result = unsafe { libc::mincore(map.as_mut_ptr().cast(), map.len(), pages.as_mut_ptr()) };
    if result == 0 { Ok(pages) } else { Err(io::Error::last_os_error()) }
}

/// What a user can do about an error of the file system, to be put behind it; nothing where the error says so itself.
#[must_use]
pub fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            ". Make it readable and writable for this user, or choose another folder"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ". Make room on its disk, then start again",
        io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput | io::ErrorKind::ResourceBusy => "",
        _ => ". Check the disk, mount its file system anew if it has refused writes, then start again",
    }
}

/// Opens a file that an earlier process wrote for reading: reads give what its disk has, see [`drop_caches`].
///
/// # Errors
/// `NotFound`, and those of the file system.
pub fn open(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    drop_caches(&file)?;
    Ok(file)
}

/// The bytes of a file that an earlier process wrote, see [`open`].
///
/// # Errors
/// As [`open`].
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Makes durable which names there are in a folder.
///
/// # Errors
/// Those of the file system.
pub fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(if path.as_os_str().is_empty() { Path::new(".") } else { path })?.sync_all()
}

/// Makes a folder, with those above it that are missing. When this returns its name is durable, also where it was there: the
/// process that made it may have ended before it was.
///
/// # Errors
/// Those of the file system.
pub fn make_folder(path: &Path) -> io::Result<()> {
    let Some(above) = path.parent() else { return Ok(()) };
    if !path.is_dir() {
        make_folder(above)?;
        match fs::create_dir(path) {
            Err(_) if path.is_dir() => {}
            made => made?,
        }
    }
    match sync_folder(above) {
        // A process that cannot even look into it did not make anything there.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn folders_are_made_with_those_above_them() {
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
