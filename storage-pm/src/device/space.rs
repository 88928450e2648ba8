//! Allocation of space for areas: a range is allocated before a device writes to it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, IFlags, fallocate, fstatfs, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;

const BTRFS_MAGIC: u64 = 0x9123_683e;
/// Zeros are written so many at a time.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Makes `file`, which has `from` bytes, `to` bytes long, with space for all of them. File systems that cannot reserve any
/// (ext3, ramfs, NFS 3) are given zeros instead.
///
/// # Errors
/// Those of the file system, `StorageFull` among them: the file is as long as it was then.
pub(super) fn allocate(file: &File, from: u64, to: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), from, to - from) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
        done => return done.map_err(io::Error::from),
    }
    let mut at = from;
    while at < to {
        let n = (to - at).min(ZEROS.len() as u64) as usize;
        if let Err(error) = file.write_all_at(&ZEROS[..n], at) {
            // What is left of it would only take space. Where even that fails, the next attempt writes over it.
            let _ = file.set_len(from);
            return Err(error);
        }
        at += n as u64;
    }
    Ok(())
}

/// Gives a file of `len` bytes the space that it lacks: a copy of an area may have holes, and no room to fill them. Where the
/// file system cannot, it is as it is.
///
/// # Errors
/// Those of the file system, `StorageFull` among them.
pub(super) fn fill_holes(file: &File, len: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), 0, len) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        done => done.map_err(io::Error::from),
    }
}

/// Has a new, empty file written in place where the file system would write elsewhere each time, for which it may lack room.
pub(super) fn write_in_place(file: &File) {
    if fstatfs(file).is_ok_and(|found| found.f_type as u64 & 0xffff_ffff == BTRFS_MAGIC) {
        // Where it cannot, the area is as good, but for a disk that is full.
        let _ = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::NOCOW));
    }
}
