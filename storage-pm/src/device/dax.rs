//! Recognizes persistent memory, and manages devdax devices.
//!
//! A devdax device is a character device of a fixed size. It can only be mapped: it has no `read`, `write` or `fsync`.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use flexlog_protocol::media::{AreaReader, Device};
use rustix::fs::{major, minor};

use super::mmap::ReadMap;
use super::{AreaFile, FsKind, Mapping, MmapDevice, fs_kind, open_pmem2, unnamed_file};

pub(super) const OUTLIVES: &str = "outlives the machine";

/// The bytes that are compared or zeroed at a time.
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

    /// The kernel offers volatile memory as devdax too, but only persistent memory is on an NVDIMM bus.
    pub(super) fn guarantee(&self) -> &'static str {
        let is_nvdimm = self.sysfs.iter().any(|name| name.as_encoded_bytes().starts_with(b"ndbus"));
        if is_nvdimm { OUTLIVES } else { "volatile memory: does not outlive the machine" }
    }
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

/// Whether all bytes of the devdax device at `path` are zero.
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
    Ok(true)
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
    for at in (0..bytes).step_by(STEP) {
        let len = (bytes - at).min(STEP as u64) as usize;
        device.write(at, &[&ZEROS[..len]])?;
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
            Devdax::from_sysfs(&entry).map(|device| (device.bytes, device.guarantee() == OUTLIVES))
        };
        assert_eq!(describe("ndbus0/region0/dax0.0", "../bus/dax"), Some((2 << 20, true)));
        assert_eq!(describe("hmem.0/dax1.0", "../bus/dax"), Some((2 << 20, false)));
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
