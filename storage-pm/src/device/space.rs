//! Allocation of space for areas: a range is allocated before a device writes to it.

use std::fs::File;
use std::io;

use flexlog_protocol::disk::space::{self, Space, write_zeros};
use rustix::fs::{FallocateFlags, IFlags, fallocate, fstatfs, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;

const BTRFS_MAGIC: u64 = 0x9123_683e;

/// Extends `file` from `from` to `to` bytes, and allocates them. On file systems without `fallocate` (ext3, ramfs, NFS
/// 3) it writes zeros instead.
///
/// # Errors
/// Those of the file system, including `StorageFull`. The file then keeps its length.
pub(super) fn allocate(file: &File, from: u64, to: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), from, to - from) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
        done => return done.map_err(io::Error::from),
    }
    // Release a partial extension. If that fails too, the next attempt overwrites it.
    write_zeros(file, from, to).inspect_err(|_| drop(file.set_len(from)))
}

/// Like [`allocate`], for a file that is mapped with `MAP_SYNC`. The first page fault in each block that is allocated
/// but unwritten commits the file system's journal. After the range is written, only one fault does.
pub(super) fn allocate_written(file: &File, from: u64, to: u64) -> io::Result<()> {
    // ext4 keeps a partial allocation, and with it a length that nothing has made durable.
    allocate(file, from, to).and_then(|()| write_zeros(file, from, to)).inspect_err(|_| drop(file.set_len(from)))
}

/// Whether an area can grow from `from` to `to` allocated bytes without taking from its file system's reserve.
pub(super) fn leaves_reserve(file: &File, from: u64, to: u64) -> bool {
    to <= from || Space::of(file).is_none_or(|space| to - from <= space.for_areas())
}

/// Allocates the holes in a file of `len` bytes, since a copied area may be sparse and the disk may later be full. Does
/// nothing on file systems without `fallocate`.
///
/// # Errors
/// Those of the file system, `StorageFull` among them.
pub(super) fn fill_holes(file: &File, len: u64) -> io::Result<()> {
    space::allocate(file, len)
}

/// Turns off copy-on-write for a new, empty file on btrfs, so that overwrites need no free space.
pub(super) fn write_in_place(file: &File) {
    if fstatfs(file).is_ok_and(|found| found.f_type as u64 & 0xffff_ffff == BTRFS_MAGIC) {
        // A failure matters only once the disk is full.
        let _ = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::NOCOW));
    }
}
