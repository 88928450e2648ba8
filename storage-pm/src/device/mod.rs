//! The byte devices: [`mmap`] on persistent memory and tmpfs, [`mod@file`] on any disk, `pmem2` on persistent memory
//! (in builds with that feature), and [`sim`], which can lose unfenced writes.
//!
//! Each implements [`flexlog_protocol::media::Device`] and passes the shared suite in `tests/quick/devices.rs`.
//! [`device_for`] chooses the device for a folder.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;

use flexlog_protocol::disk;
use flexlog_protocol::media::{AreaReader, Device, FenceId};
use rustix::fs::{AtFlags, Mode, OFlags, StatxAttributes, StatxFlags, open, openat, statx};

mod area;
pub(crate) mod bad_blocks;
pub mod dax;
pub mod file;
pub mod mmap;
mod persist;
#[cfg(feature = "pmem2")]
pub mod pmem2;
#[cfg(feature = "pmem2")]
mod pmem2_sys;
mod sigbus;
pub mod sim;
mod space;
mod spacing;

pub(crate) use area::{AreaFile, Failure};
pub use file::FileDevice;
pub use mmap::{Mapping, MmapDevice};
pub use persist::Flush;
pub(crate) use persist::prefetch;
#[cfg(feature = "pmem2")]
pub use pmem2::Pmem2Device;
pub use sim::{Fences, SimDevice, SimMedia, SplitMix};

/// The kinds of file system that matter for the choice of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FsKind {
    /// tmpfs or ramfs: the file is in memory and does not survive the machine.
    Memory,
    /// The file is on persistent memory, mapped without a page cache.
    Dax,
    /// A disk of any kind.
    Disk,
}

pub(crate) fn fs_kind(file: &File) -> io::Result<FsKind> {
    if disk::is_in_memory(file)? {
        return Ok(FsKind::Memory);
    }
    let dax = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::empty())
        .is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::DAX));
    Ok(if dax { FsKind::Dax } else { FsKind::Disk })
}

/// The kind of device that holds a folder's area.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeviceKind {
    /// [`MmapDevice`]: persistent memory, or tmpfs, which does not outlive the machine.
    Mmap,
    /// [`FileDevice`]: a disk.
    File,
    /// `Pmem2Device`: persistent memory, through libpmem2. Only builds with the feature `pmem2` have it.
    Pmem2,
}

/// The name of an area in its folder.
pub(crate) const AREA: &str = "area";

/// The preferred device for persistent memory.
const DAX_DEVICE: DeviceKind = if cfg!(feature = "pmem2") { DeviceKind::Pmem2 } else { DeviceKind::Mmap };

/// The device that suits the existing `folder`: `Mmap` on tmpfs and ramfs, and `File` on a disk. Persistent memory (a
/// DAX file system, or an area that links to a character device) gets `Pmem2` if this build has it, and otherwise
/// `Mmap`. A DAX file system gets `File` if it lacks `MAP_SYNC`, or this build cannot flush the processor's cache.
///
/// # Errors
/// Those of the file system.
pub fn device_for(folder: &Path) -> io::Result<DeviceKind> {
    let area = folder.join(AREA);
    // Check the type before opening, because other special files may block.
    let file = match fs::metadata(&area) {
        Ok(found) if found.file_type().is_char_device() => return Ok(DAX_DEVICE),
        // `O_PATH` needs no read permission. Opening the device reports that later, with the file's name.
        Ok(found) if found.is_file() => open(&area, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map(File::from)?,
        Ok(_) => File::open(folder)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => unnamed_file(folder)?,
        Err(error) => return Err(error),
    };
    Ok(match fs_kind(&file)? {
        FsKind::Memory => DeviceKind::Mmap,
        FsKind::Dax => {
            let can_flush = cfg!(any(feature = "pmem2", target_arch = "x86_64"));
            // An `O_PATH` descriptor cannot be mapped.
            let file = File::open(&area).unwrap_or(file);
            if can_flush && mmap::supports_map_sync(&file) { DAX_DEVICE } else { DeviceKind::File }
        }
        FsKind::Disk => DeviceKind::File,
    })
}

/// The reason why the chosen device cannot hold an area in the existing `folder`, if that shows without opening one.
#[must_use]
pub fn unsuitable(folder: &Path, chosen: Option<DeviceKind>) -> Option<String> {
    let suited = device_for(folder).ok()?;
    let why = match chosen.unwrap_or(suited) {
        DeviceKind::Mmap if suited == DeviceKind::File && !dax::is_dax_folder(folder) => {
            "mmap needs tmpfs or persistent memory, and this folder is on a disk"
        }
        DeviceKind::Mmap => return Flush::from_env().err().map(|error| error.to_string()),
        DeviceKind::File if dax::Devdax::at(&folder.join(AREA)).is_some() => "file cannot use a devdax device",
        DeviceKind::Pmem2 if !cfg!(feature = "pmem2") => "pmem2 needs a build with `--features pmem2`",
        DeviceKind::File | DeviceKind::Pmem2 => return None,
    };
    Some(format!("wrong option: --device {why}. Remove --device, FLEXLOG_DEVICE, or `device` in a topology file"))
}

/// Whether `folder` is on tmpfs or ramfs.
#[must_use]
pub fn is_in_memory(folder: &Path) -> bool {
    folder.is_dir() && File::open(folder).and_then(|file| fs_kind(&file)).is_ok_and(|kind| kind == FsKind::Memory)
}

/// Whether the existing area in `folder` is on a disk, rather than in memory or persistent memory.
#[must_use]
pub fn is_on_disk(folder: &Path) -> bool {
    let area = folder.join(AREA);
    area.is_file() && File::open(area).and_then(|file| fs_kind(&file)).is_ok_and(|kind| kind == FsKind::Disk)
}

/// An anonymous temporary file in `folder`, because only regular files report DAX. Falls back to the folder itself.
fn unnamed_file(folder: &Path) -> io::Result<File> {
    let folder = File::open(folder)?;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    Ok(openat(&folder, ".", flags, Mode::RUSR | Mode::WUSR).map_or(folder, File::from))
}

/// # Errors
/// Those of [`Pmem2Device::open`].
#[cfg(feature = "pmem2")]
pub(crate) fn open_pmem2(path: &Path) -> io::Result<AnyDevice> {
    Pmem2Device::open(path).map(AnyDevice::Pmem2)
}

/// # Errors
/// `Unsupported`.
#[cfg(not(feature = "pmem2"))]
pub(crate) fn open_pmem2(path: &Path) -> io::Result<AnyDevice> {
    let what = format!(
        "{} needs the pmem2 device, which this build lacks: install libpmem2-dev and pkg-config, and build with \
         `--features pmem2`",
        path.display()
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, what))
}

/// Any of the devices that a folder can use.
#[derive(Debug)]
pub enum AnyDevice {
    /// An area in memory or persistent memory.
    Mmap(MmapDevice),
    /// An area on a disk.
    File(FileDevice),
    /// An area in persistent memory.
    #[cfg(feature = "pmem2")]
    Pmem2(Pmem2Device),
}

macro_rules! each {
    ($any:expr, $device:ident => $do:expr) => {
        match $any {
            AnyDevice::Mmap($device) => $do,
            AnyDevice::File($device) => $do,
            #[cfg(feature = "pmem2")]
            AnyDevice::Pmem2($device) => $do,
        }
    };
}

impl Device for AnyDevice {
    fn describe(&self) -> String {
        each!(self, device => device.describe())
    }

    #[inline]
    fn len(&self) -> u64 {
        each!(self, device => device.len())
    }

    fn leaves_reserve(&self, len: u64) -> bool {
        each!(self, device => device.leaves_reserve(len))
    }

    fn grow(&mut self, len: u64) -> io::Result<()> {
        each!(self, device => device.grow(len))
    }

    #[inline]
    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        each!(self, device => device.write(at, parts))
    }

    #[inline]
    fn fence(&mut self) -> io::Result<FenceId> {
        each!(self, device => device.fence())
    }

    #[inline]
    fn fenced(&mut self) -> io::Result<FenceId> {
        each!(self, device => device.fenced())
    }

    fn wait(&mut self, fence: FenceId) -> io::Result<()> {
        each!(self, device => device.wait(fence))
    }

    fn drop_caches(&mut self) -> io::Result<()> {
        each!(self, device => device.drop_caches())
    }

    fn check_medium(&self) -> io::Result<()> {
        each!(self, device => device.check_medium())
    }

    #[inline]
    fn take_bad_blocks(&mut self) -> Vec<Range<u64>> {
        each!(self, device => device.take_bad_blocks())
    }

    fn clear_bad_blocks(&mut self, range: Range<u64>) -> bool {
        each!(self, device => device.clear_bad_blocks(range))
    }

    fn on_fenced(&mut self, wake: Box<dyn Fn() + Send + Sync>) {
        each!(self, device => device.on_fenced(wake))
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        each!(self, device => device.read(at, into))
    }

    #[inline]
    fn slice(&self, at: u64, len: usize) -> Option<&[u8]> {
        each!(self, device => device.slice(at, len))
    }

    fn is_blank(&self, at: u64, len: u64) -> bool {
        each!(self, device => device.is_blank(at, len))
    }

    fn will_read(&self, at: u64, len: u64) {
        each!(self, device => device.will_read(at, len))
    }

    fn reader(&self) -> io::Result<Arc<dyn AreaReader>> {
        each!(self, device => device.reader())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_of_a_folder_is_found_without_leaving_anything_in_it() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        assert_eq!(device_for(folder.path()).unwrap(), DeviceKind::Mmap);
        assert!(unnamed_file(folder.path()).unwrap().metadata().unwrap().is_file());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        // No file can be created here, so the folder itself is returned.
        assert!(unnamed_file(Path::new("/proc/self")).unwrap().metadata().unwrap().is_dir());
        assert_eq!(device_for(&folder.path().join("none")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn an_area_that_is_a_character_device_is_mapped() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        std::os::unix::fs::symlink("/dev/null", folder.path().join(AREA)).unwrap();
        assert_eq!(device_for(folder.path()).unwrap(), DAX_DEVICE);
    }

    #[cfg(not(feature = "pmem2"))]
    #[test]
    fn a_build_without_pmem2_names_the_missing_feature() {
        let error = open_pmem2(Path::new("/x/area")).unwrap_err().to_string();
        assert!(error.starts_with("/x/area ") && error.contains("--features pmem2"), "{error}");
    }
}
