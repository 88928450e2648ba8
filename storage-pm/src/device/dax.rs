//! Recognizes persistent memory, and manages devdax devices.
//!
//! A devdax device is a character device of a fixed size. It can only be mapped: it has no `read`, `write` or `fsync`.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use flexlog_protocol::media::{AreaReader, Device};
use rustix::fs::{major, minor};

use super::bad_blocks::BLOCK;
use super::mmap::ReadMap;
use super::{AreaFile, FsKind, Mapping, MmapDevice, fs_kind, open_pmem2, unnamed_file};
use crate::layout::{HEAD_BYTES, is_zero};

pub(super) const OUTLIVES: &str = "outlives the machine";
const UNCONFIRMED: &str = "may not outlive the machine: the firmware reports no persistence domain";

/// The bytes that are compared at a time.
const STEP: usize = 64 << 10;
static ZEROS: [u8; STEP] = [0; STEP];

/// Whether new files in the existing `folder` are on persistent memory.
#[must_use]
pub fn is_dax_folder(folder: &Path) -> bool {
    unnamed_file(folder).and_then(|file| fs_kind(&file)).is_ok_and(|kind| kind == FsKind::Dax)
}

/// A devdax device, as sysfs describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Devdax {
    /// Its size.
    pub bytes: u64,
    /// Its folder in sysfs, which is the same for all of its names.
    sysfs: PathBuf,
}

impl Devdax {
    /// The device that `path` names or links to; `None` for anything else.
    #[must_use]
    pub fn at(path: &Path) -> Option<Self> {
        let number = fs::metadata(path).ok().filter(|found| found.file_type().is_char_device())?.rdev();
        Self::from_sysfs(Path::new(&format!("/sys/dev/char/{}:{}", major(number), minor(number))))
    }

    fn from_sysfs(entry: &Path) -> Option<Self> {
        let sysfs = fs::canonicalize(entry).ok()?;
        if !fs::read_link(sysfs.join("subsystem")).ok()?.ends_with("dax") {
            return None;
        }
        let bytes = fs::read_to_string(sysfs.join("size")).ok()?.trim().parse().ok()?;
        Some(Self { bytes, sysfs })
    }

    /// The kernel offers volatile memory as devdax too.
    pub(super) fn guarantee(&self) -> &'static str {
        guarantee_of_region(&self.sysfs).unwrap_or("volatile memory: does not outlive the machine")
    }
}

/// The guarantee of the NVDIMM region that has the device at this path in sysfs; `None` if it is in no such region.
/// RAM that `memmap=` reserves is on an NVDIMM bus too, but has no persistence domain. Old firmware reports none
/// either.
fn guarantee_of_region(sysfs: &Path) -> Option<&'static str> {
    let is_bus = |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ndbus"));
    let region = sysfs.ancestors().find(|path| path.parent().is_some_and(is_bus))?;
    let domain = fs::read_to_string(region.join("persistence_domain")).unwrap_or_default();
    Some(if domain.trim().is_empty() { UNCONFIRMED } else { OUTLIVES })
}

/// The guarantee of a file that is mapped with `MAP_SYNC`. That flag is all that is known of a stacked block device.
pub(super) fn guarantee_of_file(file: &File) -> &'static str {
    let sysfs = file
        .metadata()
        .and_then(|found| fs::canonicalize(format!("/sys/dev/block/{}:{}", major(found.dev()), minor(found.dev()))));
    sysfs.ok().and_then(|sysfs| guarantee_of_region(&sysfs)).unwrap_or(OUTLIVES)
}

/// The error text for a write to a bad block that cannot be replaced.
pub(super) fn unwritable(area: &Path, at: u64) -> String {
    format!("{}: the memory at byte {at} is bad, and cannot be written", area.display())
}

/// Locks a device until it is closed. The lock of a folder is not enough, since two folders may link to one device.
pub(super) fn lock(area: &AreaFile) -> io::Result<()> {
    match area.file.try_lock() {
        Ok(()) => Ok(()),
        Err(TryLockError::Error(error)) => Err(error),
        Err(TryLockError::WouldBlock) => {
            let why = "another replica is using this devdax device: give each replica its own";
            Err(io::Error::new(io::ErrorKind::ResourceBusy, why))
        }
    }
}

fn require(path: &Path) -> io::Result<Devdax> {
    Devdax::at(path).ok_or_else(|| io::Error::other(format!("{} is not a devdax device", path.display())))
}

/// Whether all readable bytes of the devdax device at `path` are zero, and its superblocks can be written.
///
/// # Errors
/// It is not such a device, or cannot be mapped.
pub fn is_zeroed(path: &Path) -> io::Result<bool> {
    let bytes = require(path)?.bytes;
    let map = ReadMap::of_length(&File::open(path)?, bytes)?;
    let mut buffer = vec![0; STEP];
    for at in (0..bytes).step_by(STEP) {
        let len = (bytes - at).min(STEP as u64) as usize;
        AreaReader::read(&map, at, &mut buffer[..len])?;
        if buffer[..len] != ZEROS[..len] {
            return Ok(false);
        }
    }
    Ok(!map.has_lost(0..HEAD_BYTES))
}

/// Durably overwrites the devdax device at `path` with zeros.
///
/// # Errors
/// It is not such a device, is in use, or cannot be written.
pub fn zero(path: &Path) -> io::Result<()> {
    let bytes = require(path)?.bytes;
    let mut device: Box<dyn Device> = if cfg!(feature = "pmem2") {
        Box::new(open_pmem2(path)?)
    } else {
        Box::new(MmapDevice::open(path, Mapping { limit: bytes, prefault: false })?)
    };
    for at in (0..bytes).step_by(BLOCK as usize) {
        let len = (bytes - at).min(BLOCK) as usize;
        // A bad block reads as zeros, and cannot be written.
        if !device.slice(at, len).is_some_and(is_zero) {
            device.write(at, &[&ZEROS[..len]])?;
        }
    }
    let fence = device.fence()?;
    device.wait(fence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysfs_gives_the_size_and_the_guarantee_of_a_device() {
        let root = tempfile::tempdir().unwrap();
        let describe = |name: &str, subsystem: &str| {
            let entry = root.path().join(name);
            fs::create_dir_all(&entry).unwrap();
            fs::write(entry.join("size"), "2097152\n").unwrap();
            std::os::unix::fs::symlink(subsystem, entry.join("subsystem")).unwrap();
            Devdax::from_sysfs(&entry).map(|device| (device.bytes, device.guarantee()))
        };
        for (region, domain) in [("ndbus0/region0", "memory_controller\n"), ("ndbus0/region1", "\n")] {
            fs::create_dir_all(root.path().join(region)).unwrap();
            fs::write(root.path().join(region).join("persistence_domain"), domain).unwrap();
        }
        assert_eq!(describe("ndbus0/region0/dax0.1/dax0.0", "../bus/dax"), Some((2 << 20, OUTLIVES)));
        for reserved in ["ndbus0/region1/dax1.0", "e820_pmem/ndbus1/region2/dax2.0"] {
            assert_eq!(describe(reserved, "../bus/dax"), Some((2 << 20, UNCONFIRMED)));
        }
        assert!(describe("hmem.0/dax3.0", "../bus/dax").is_some_and(|(_, text)| text.starts_with("volatile")));
        assert_eq!(describe("mtd0", "../class/mtd"), None);
    }

    #[test]
    fn a_file_is_never_zeroed_as_a_device() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = folder.path().join("area");
        fs::write(&path, b"kept").unwrap();
        assert!(zero(&path).is_err() && is_zeroed(&path).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"kept");
        assert!(!is_dax_folder(folder.path()));
    }
}
