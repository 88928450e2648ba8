//! Read-only inspection and verification of a replica's folder.
//!
//! [`inspect`] works on any folder, even one that is damaged or that another process writes. It only reads, and
//! continues past damage as far as it can. [`verify`] reads every significant byte, and so needs a folder that no
//! process writes. Both follow the rules of recovery (`recover`): they report as damage whatever it would refuse, and
//! also damage that it would not read. They change nothing, and report damage with its file and offset.

mod area;
mod duplicates;
mod lines;
mod overlay;
mod recover;
mod report;
mod run_set;
mod ssd;

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flexlog_protocol::StoreId;
use flexlog_protocol::media::{AreaReader, Device, FenceId};
use rustix::fs::{FlockOperation, flock};

use crate::device::dax::Devdax;
use crate::device::mmap::ReadMap;
use crate::device::{AREA, AreaFile};
use crate::open::{Owner, find_superblock};
use crate::ssd::{Archive, DirFolder, Folder, Manifest, Reading, Remote, Writing};
use crate::superblock;

pub use crate::superblock::Superblock;
pub use lines::list_entries;
pub use overlay::{Overlay, open_read_only};
pub use recover::recover;
pub use report::{
    Checkpoint, ColorReport, EntryLine, Finding, KINDS, LogEnd, Numbers, Report, SegmentReport, SegmentState,
    SsdFileReport, SsdReport, SuperblockCopy,
};

/// The number of attempts to get a consistent view of an area that is being written.
const ATTEMPTS: usize = 5;

/// The reason why a folder cannot be inspected.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// There is no area.
    #[error("{} is not the folder of a replica: it has no file `area`. Name a replica's folder, or the folder of its cluster", path.display())]
    NotAReplica {
        /// The folder.
        path: PathBuf,
    },
    /// The area is a device other than devdax.
    #[error("{} is a device, not a file: copy it into a file named `area` in a folder of its own, and look at that", path.display())]
    Device {
        /// The area.
        path: PathBuf,
    },
    /// Another process is using the folder.
    #[error("{} is in use by another process: stop that one first, or look at it with `inspect`", path.display())]
    InUse {
        /// The folder.
        path: PathBuf,
    },
    /// Archived files cannot be checked. This does not imply damage.
    #[error("{} has files in an archive, and was not checked: {why}", path.display())]
    Archive {
        /// The folder.
        path: PathBuf,
        /// The reason and the next step.
        why: String,
    },
    /// A file or folder cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// The thoroughness of an inspection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Depth {
    /// The whole area, and only the indexes of the SSD files.
    Contents,
    /// Every significant byte.
    Everything,
}

/// Reports the contents of a replica's folder. `ssd` is the folder of its SSD files, by default its subfolder `ssd`.
///
/// If another process uses the folder, its concurrent writes are left out, and nothing is reported as a fault.
///
/// # Errors
/// See [`InspectError`]; never `InUse`. Damage is in the report, not an error.
pub fn inspect(folder: &Path, ssd: Option<&Path>) -> Result<Report, InspectError> {
    let area = Area::open(folder)?;
    // Release the lock at once, so that a replica can start meanwhile.
    let in_use = ReadLock::of(folder)?.is_none();
    let ssd = SsdFolder::of(folder, ssd);
    if !in_use {
        return Ok(area.examine(ssd.as_ref(), None, Depth::Contents, false));
    }
    let mut attempt = 1;
    loop {
        let mut report = area.refreshed()?.examine(ssd.as_ref(), None, Depth::Contents, true);
        if report.is_sound() || attempt == ATTEMPTS {
            report.in_use = true;
            report.downgrade_faults();
            return Ok(report);
        }
        attempt += 1;
    }
}

/// The owner of the store in a folder, or `None` if there is no store with a valid superblock.
///
/// # Errors
/// `Io`
pub fn owner_of(folder: &Path) -> Result<Option<Owner>, InspectError> {
    Ok(identity_of(folder)?.map(|(owner, _)| owner))
}

/// Like [`owner_of`], with the store's id.
pub fn identity_of(folder: &Path) -> Result<Option<(Owner, StoreId)>, InspectError> {
    let area = match Area::open(folder) {
        Ok(area) => area,
        Err(InspectError::NotAReplica { .. } | InspectError::Device { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    match find_superblock(&area) {
        Ok(superblock::Found::Superblock(found)) => {
            Ok(Some((Owner { cluster: found.cluster, replica: found.replica }, found.store)))
        }
        Ok(_) => Ok(None),
        Err(source) => Err(InspectError::Io { path: area.0.path, source }),
    }
}

/// Whether the store in `folder` has a folder of SSD files, and `ssd` is not that.
#[must_use]
pub fn lacks_ssd_folder(folder: &Path, ssd: Option<&Path>) -> bool {
    let Ok(area) = Area::open(folder) else { return false };
    let Ok(superblock::Found::Superblock(found)) = find_superblock(&area) else { return false };
    let manifest = ssd.map_or(Ok(None), |ssd| Manifest::load(&DirFolder::new(ssd), found.store));
    found.tiered && matches!(manifest, Ok(None) | Err(crate::ssd::Refusal::OtherStore { .. }))
}

/// Reads all of a replica's folder and reports its faults; see [`Report::faults`]. No process can start to use the
/// folder meanwhile.
///
/// # Errors
/// See [`InspectError`]. Damage is in the report, not an error.
pub fn verify(folder: &Path, ssd: Option<&Path>) -> Result<Report, InspectError> {
    verify_with(folder, ssd, &|_, _| None)
}

/// Like [`verify`], and also reads all archived files. `archive` returns the archive of a store.
///
/// # Errors
/// As [`verify`].
pub fn verify_with(
    folder: &Path,
    ssd: Option<&Path>,
    archive: &dyn Fn(Owner, StoreId) -> Option<Arc<dyn Archive>>,
) -> Result<Report, InspectError> {
    let area = Area::open(folder)?;
    let Some(_lock) = ReadLock::of(folder)? else { return Err(InspectError::InUse { path: folder.to_owned() }) };
    let ssd = SsdFolder::of(folder, ssd);
    let unchecked = |why| InspectError::Archive { path: folder.to_owned(), why };
    let mut remote = None;
    if let (Ok(superblock::Found::Superblock(found)), Some(ssd)) = (find_superblock(&area), &ssd)
        && let Ok(Some(manifest)) = Manifest::load(ssd, found.store)
        && manifest.has_archived()
    {
        let archive = archive(Owner { cluster: found.cluster, replica: found.replica }, found.store);
        remote = Some(Remote::strict(archive.ok_or_else(|| unchecked("name it with --archive".to_owned()))?));
    }
    let report = area.examine(ssd.as_ref(), remote.as_ref(), Depth::Everything, false);
    remote.and_then(|remote| remote.last_error()).map_or(Ok(report), |why| Err(unchecked(why)))
}

/// Calls `each` with every entry of the log of a replica's folder, in the order of the log, until it returns `false`.
///
/// # Errors
/// Those of [`inspect`], and of reading.
pub fn entries(folder: &Path, report: &Report, each: &mut dyn FnMut(&EntryLine) -> bool) -> Result<(), InspectError> {
    let area = Area::open(folder)?;
    list_entries(&area, report, each).map_err(|source| InspectError::Io { path: folder.join(AREA), source })
}

/// Inspects the area on `device`, which messages call `what`. No process may write to it.
#[must_use]
pub fn examine<D: Device>(device: &D, what: &str, ssd: Option<&dyn Folder>, depth: Depth) -> Report {
    examine_with(device, what, ssd, None, depth, false)
}

fn examine_with<D: Device>(
    device: &D,
    what: &str,
    ssd: Option<&dyn Folder>,
    remote: Option<&Arc<Remote>>,
    depth: Depth,
    live: bool,
) -> Report {
    let mut report = Report::new(what, device.len());
    let Some(superblock) = area::superblocks(device, &mut report) else { return report };
    // Records leave the area only after the manifest lists their file. So read the manifest first to know what has
    // moved, and again after the area to detect a change.
    let mut tier = ssd::Tier::load(ssd, &superblock, &mut report);
    tier.remote = remote.cloned();
    let log = area::log(device, &superblock, &tier, live, &mut report);
    if live && tier.changed(ssd, &superblock) {
        report.fault(tier.manifest(), None, "the files changed while they were looked at");
    }
    tier.open_files(ssd, &superblock, &log, depth, &mut report);
    log.report_damaged_records(&tier, depth == Depth::Everything, &mut report);
    if depth == Depth::Everything {
        tier.report_damaged_records(&log, &mut report);
        let duplicated = log.check_against(&tier, &mut report);
        if !duplicated.is_empty()
            && let Err(error) =
                duplicates::compare(device, &superblock, &duplicated, std::mem::take(&mut tier.checksums), &mut report)
        {
            report.fault(what, None, error.to_string());
        }
    }
    log.report_colors(&tier, depth == Depth::Everything, &mut report);
    report
}

/// A shared lock on an unused folder, which keeps replicas from starting in it.
struct ReadLock {
    _lock: Option<File>,
}

impl ReadLock {
    /// Takes the lock, or returns `None` if the folder is in use.
    fn of(folder: &Path) -> Result<Option<Self>, InspectError> {
        let path = folder.join("lock");
        let io = |source| InspectError::Io { path: path.clone(), source };
        let file = match OpenOptions::new().read(true).open(&path) {
            Ok(file) => file,
            // Any process that used the folder would have created the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some(Self { _lock: None })),
            Err(error) => return Err(io(error)),
        };
        // A shared lock changes nothing on disk, and does not disturb a holder of the exclusive lock.
        match flock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => Ok(Some(Self { _lock: Some(file) })),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(io(error.into())),
        }
    }
}

/// A read-only area, with its mapping if it is a devdax device.
#[derive(Debug)]
struct Area(AreaFile, Option<ReadMap>);

impl Area {
    fn open(folder: &Path) -> Result<Self, InspectError> {
        let path = folder.join(AREA);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound || error.kind() == io::ErrorKind::NotADirectory => {
                return Err(InspectError::NotAReplica { path: folder.to_owned() });
            }
            Err(source) => return Err(InspectError::Io { path, source }),
        };
        Self(AreaFile { path, file: Arc::new(file), len: 0 }, None).refreshed()
    }

    /// The same area with its current length.
    fn refreshed(&self) -> Result<Self, InspectError> {
        let path = self.0.path.clone();
        match self.0.file.metadata() {
            Ok(found) if found.is_file() => Ok(Self(AreaFile { len: found.len(), ..self.0.clone() }, None)),
            Ok(_) => {
                let Some(device) = Devdax::at(&path) else { return Err(InspectError::Device { path }) };
                let map = ReadMap::of_length(&self.0.file, device.bytes);
                let map = map.map_err(|source| InspectError::Io { path, source })?;
                Ok(Self(AreaFile { len: device.bytes, ..self.0.clone() }, Some(map)))
            }
            Err(source) => Err(InspectError::Io { path, source }),
        }
    }

    fn examine(&self, ssd: Option<&SsdFolder>, remote: Option<&Arc<Remote>>, depth: Depth, live: bool) -> Report {
        examine_with(self, &self.0.path.display().to_string(), ssd.map(|ssd| ssd as &dyn Folder), remote, depth, live)
    }
}

fn read_only() -> io::Error {
    io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "it was opened to be looked at, not to be changed")
}

impl Device for Area {
    fn describe(&self) -> String {
        "file that is only read".to_owned()
    }

    fn len(&self) -> u64 {
        self.0.len
    }

    fn grow(&mut self, _len: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn write(&mut self, _at: u64, _parts: &[&[u8]]) -> io::Result<()> {
        Err(read_only())
    }

    fn fence(&mut self) -> io::Result<FenceId> {
        Err(read_only())
    }

    fn fenced(&mut self) -> io::Result<FenceId> {
        Err(read_only())
    }

    fn wait(&mut self, _fence: FenceId) -> io::Result<()> {
        Err(read_only())
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        match &self.1 {
            Some(map) => map.read(at, into),
            None => self.0.read(at, into),
        }
    }

    fn reader(&self) -> io::Result<Arc<dyn AreaReader>> {
        Err(read_only())
    }
}

/// A read-only folder of SSD files.
#[derive(Debug)]
struct SsdFolder(DirFolder);

impl SsdFolder {
    /// Returns `None` if the folder does not exist.
    fn of(folder: &Path, ssd: Option<&Path>) -> Option<Self> {
        let path = ssd.map_or_else(|| folder.join("ssd"), Path::to_owned);
        path.is_dir().then(|| Self(DirFolder::new(path)))
    }
}

impl Folder for SsdFolder {
    fn describe(&self) -> String {
        self.0.describe()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn create(&self, _name: &str) -> io::Result<Box<dyn Writing>> {
        Err(read_only())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Reading>> {
        Ok(Arc::new(File::open(self.0.path().join(name))?))
    }

    fn rename(&self, _from: &str, _to: &str) -> io::Result<()> {
        Err(read_only())
    }

    fn remove(&self, _name: &str) -> io::Result<()> {
        Err(read_only())
    }

    fn drop_caches(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Err(read_only())
    }
}
