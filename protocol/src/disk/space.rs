//! The free space of a file system, and files that stay writable without any.
//!
//! Records stop short of a *reserve*. It depends only on the file system's size, so all replicas and processes that
//! share one agree on it. Other programs do not, so a file that must stay writable also [allocates](allocate) its space
//! in advance.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::{CWD, FallocateFlags, RenameFlags, StatVfs, fallocate, fstatvfs, renameat_with, statvfs};
use rustix::io::Errno;

const MAX_RESERVE_BYTES: u64 = 64 << 20;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The bytes of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Space {
    /// What is free for an unprivileged user.
    pub available: u64,
    /// Its size.
    pub total: u64,
}

impl Space {
    /// The space at a path; `None` if its file system does not report any.
    #[must_use]
    pub fn at(path: &Path) -> Option<Self> {
        Self::reported(&statvfs(path).ok()?)
    }

    /// Like [`Space::at`], for an open file.
    #[must_use]
    pub fn of(file: &File) -> Option<Self> {
        Self::reported(&fstatvfs(file).ok()?)
    }

    fn reported(found: &StatVfs) -> Option<Self> {
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        // Some file systems without a size limit report zero blocks.
        (found.f_blocks > 0).then(|| Self { available: bytes(found.f_bavail), total: bytes(found.f_blocks) })
    }

    /// The bytes that records leave free.
    #[must_use]
    pub fn reserve(self) -> u64 {
        (self.total / 32).min(MAX_RESERVE_BYTES)
    }

    /// The bytes that SSD files may still take.
    #[must_use]
    pub fn for_files(self) -> u64 {
        self.available.saturating_sub(self.reserve())
    }

    /// The bytes that areas may still grow by. They stop earlier than files: an area never shrinks, and its segments
    /// are freed by moving records to files.
    #[must_use]
    pub fn for_areas(self) -> u64 {
        self.available.saturating_sub(4 * self.reserve())
    }
}

/// Whether an error means that the medium is out of space, rather than broken.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// Whether a file could not be opened because too many are open.
#[must_use]
pub fn lacks_descriptor(error: &io::Error) -> bool {
    [Errno::MFILE, Errno::NFILE].iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Allocates the first `len` bytes of a file, also beyond its end, and keeps its length. Does nothing on file systems
/// without `fallocate`.
///
/// # Errors
/// Those of the file system, `StorageFull` among them. A part may have been allocated.
pub fn allocate(file: &File, len: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, len) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        // XFS asks for free space even if the whole range is allocated.
        Err(Errno::NOSPC | Errno::DQUOT) if file.metadata()?.blocks() * STAT_BLOCK_BYTES >= len => Ok(()),
        done => done.map_err(io::Error::from),
    }
}

/// Writes zeros from `from` to `to`.
///
/// # Errors
/// Those of the file system. A part may have been written.
pub fn write_zeros(file: &File, from: u64, to: u64) -> io::Result<()> {
    let zeros = |at: u64| &ZEROS[..(to - at).min(ZEROS.len() as u64) as usize];
    (from..to).step_by(ZEROS.len()).try_for_each(|at| file.write_all_at(zeros(at), at))
}

/// Renames `from` to `to` atomically. Where the file system can, the file that it replaces becomes `from`, and so keeps
/// its space.
///
/// # Errors
/// Those of the file system.
pub fn exchange(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::EXCHANGE) {
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM) => fs::rename(from, to),
        done => done.map_err(io::Error::from),
    }
}
