//! Opening a store, in steps that protect its identity. Each step is a type, and only the last yields a store.
//!
//! ```text
//! Closed --intend(nonce)--> Intended --advance()--> Advanced --finish()--> ReplicaStore
//! ```
//!
//! Between `intend` and `advance`, the caller changes the metadata from `n` to `opening(nonce)`; between `advance` and
//! `finish`, from `opening(nonce)` to `n + 1`. After a crash, [`Closed::mark`] gives the last durable step. With
//! [`Mark::Intent`] the opening resumes under its own nonce. [`Mark::Opened`] has the nonce of the last opening, which
//! the metadata may still lack; a new opening begins after that. The log is neither read nor written before `finish`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::disk;
use flexlog_protocol::media::{Device, GIVE_UP, Recovered, StoreError, StoreIdentity};
use flexlog_protocol::{ClusterId, ReplicaId, StoreId, UnknownVersion, limits};
use rustix::fs::{FlockOperation, flock};
use uuid::Uuid;

use crate::device::bad_blocks::read_around;
use crate::device::dax::{Devdax, is_dax_folder};
use crate::device::{AREA, AnyDevice, DeviceKind, FileDevice, Mapping, MmapDevice, device_for, open_pmem2};
use crate::journal::Journal;
use crate::layout::{HEAD_BYTES, is_zero};
use crate::log::{FIRST_ENTRY, GENERATION_STEP, Log, Resume, is_full};
use crate::recover::{Reader, RecoveredLog, RecoveryError};
use crate::replay::Replayed;
use crate::ssd::{Archiving, Folder, MANIFEST, Manifest, Refusal, SsdError, Tier};
use crate::store::ReplicaStore;
use crate::superblock::{self, Superblock};

/// The minimum segment size, in bytes.
pub const MIN_SEGMENT_BYTES: u64 = 4096;
/// The maximum segment size, in bytes.
pub const MAX_SEGMENT_BYTES: u64 = 1 << 30;

/// The cluster and replica that a store belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner {
    /// The cluster.
    pub cluster: ClusterId,
    /// The replica.
    pub replica: ReplicaId,
}

/// The configuration of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The segment size in bytes, a multiple of 4096. Used only when the store is formatted.
    pub segment_bytes: u64,
    /// Bytes that the area may grow to.
    pub limit_bytes: u64,
    /// Allocate the whole limit at once, and fault in all memory on allocation. For benchmarks.
    pub prefault: bool,
    /// The usage of the area, 1 to 99 percent, above which the oldest records move to SSD files. Needs
    /// [`Closed::with_ssd`].
    pub high_mark: u8,
    /// Bytes of memory for records that were read from SSD files; 0 for none.
    pub cache_bytes: u64,
    /// Bytes of memory for the indexes of SSD files.
    pub index_cache_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: limits::SEGMENT_BYTES,
            limit_bytes: limits::AREA_LIMIT_BYTES,
            prefault: false,
            high_mark: 50,
            cache_bytes: limits::CACHE_BYTES,
            index_cache_bytes: limits::INDEX_CACHE_BYTES,
        }
    }
}

impl Options {
    /// Validates the options for segments of `segment` bytes, in an area that already has `len` bytes.
    fn check(&self, what: &str, segment: u64, len: u64) -> Result<(), OpenError> {
        let Self { limit_bytes: limit, high_mark: percent, .. } = *self;
        let count = limits::MIN_AREA_SEGMENTS;
        let bytes = limit.max(len);
        let min_bytes = || HEAD_BYTES + count * segment;
        let why = if !is_segment_size(segment) {
            format!(
                "a segment of {segment} bytes is not possible: it is a multiple of 4096 from {MIN_SEGMENT_BYTES} to {MAX_SEGMENT_BYTES}"
            )
        } else if limit > 1 << 43 {
            // The index stores an entry's offset in 40 bits, in units of 8 bytes.
            format!("an area of {limit} bytes is not possible: it has at most 8 TiB; use more shards, or SSD files")
        } else if !(1..=99).contains(&percent) {
            format!("a high mark of {percent} percent is not possible: it is from 1 to 99")
        } else if bytes < min_bytes() {
            // With fewer segments no append would ever be accepted.
            let mib = min_bytes().div_ceil(1 << 20);
            format!(
                "an area of {bytes} bytes has no room for {count} segments of {segment}: the smallest that works has {mib}MiB"
            )
        } else {
            return Ok(());
        };
        Err(OpenError::BadOptions { what: what.to_owned(), why })
    }
}

/// Whether `bytes` is a valid segment size.
pub(crate) fn is_segment_size(bytes: u64) -> bool {
    (MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&bytes) && bytes.is_multiple_of(4096)
}

/// The reason why a store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has the store open.
    #[error("{} is in use by another process: stop that one, or give this replica a folder of its own", path.display())]
    InUse {
        /// The folder.
        path: PathBuf,
    },
    /// The folder or its files cannot be written.
    #[error("cannot write to {}: {source}. Make it writable for this user, or choose another folder", path.display())]
    NotWritable {
        /// The folder or file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The medium has too little space for a store.
    #[error("{what} has no room for a store ({bytes} bytes at least): free some, or choose another folder")]
    NoRoom {
        /// The area, by its path.
        what: String,
        /// Bytes that are needed.
        bytes: u64,
    },
    /// The device cannot give the required guarantees, or the medium failed.
    #[error("{what}: {source}{}", disk::advice(source))]
    Io {
        /// The area or folder, by its path.
        what: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file is not a FlexLog store.
    #[error("{what} is not a FlexLog store: it was left as it is. Choose another folder")]
    NotAStore {
        /// The area, by its path.
        what: String,
    },
    /// The format version is unknown, most likely because a newer program wrote it.
    #[error("{what} has {source}. It was left as it is")]
    Version {
        /// The area, by its path.
        what: String,
        /// Its version.
        source: UnknownVersion,
    },
    /// The store belongs to another cluster.
    #[error("{what} belongs to cluster {found}, not to {wanted}: choose the right folder")]
    OtherCluster {
        /// The area, by its path.
        what: String,
        /// Its cluster.
        found: ClusterId,
        /// The cluster that was asked for.
        wanted: ClusterId,
    },
    /// The store belongs to another replica.
    #[error("{what} belongs to replica {found}, not to replica {wanted}: choose the right folder")]
    OtherReplica {
        /// The area, by its path.
        what: String,
        /// Its replica.
        found: ReplicaId,
        /// The replica that was asked for.
        wanted: ReplicaId,
    },
    /// Durable bytes are damaged.
    #[error(
        "{what} is damaged at byte {offset}: what was durable there is not as it was written, and more than a record. To go on, {GIVE_UP}"
    )]
    Corrupt {
        /// The area, by its path.
        what: String,
        /// The area offset of the damage.
        offset: u64,
    },
    /// The area is shorter than its recorded length.
    #[error(
        "{what} has {found} bytes and had at least {wanted}: a part of it is missing. Bring the right file back, or {GIVE_UP}"
    )]
    Short {
        /// The area, by its path.
        what: String,
        /// The current length in bytes.
        found: u64,
        /// The minimum length that it had before.
        wanted: u64,
    },
    /// The SSD files cannot be used.
    #[error(transparent)]
    Ssd(#[from] SsdError),
    /// The options are invalid.
    #[error("{what}: {why}")]
    BadOptions {
        /// The area, by its path.
        what: String,
        /// The reason.
        why: String,
    },
    /// The store could not be written to.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The state of the last opening, according to the superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mark {
    /// The last opening was counted, although the metadata may not know of it yet.
    Opened {
        /// The number of openings.
        n: u64,
        /// The nonce of the last opening, or `None` before the first.
        nonce: Option<Uuid>,
    },
    /// An opening began and did not reach [`Intended::advance`].
    Intent {
        /// The number of earlier openings.
        n: u64,
        /// The nonce of the unfinished opening.
        nonce: Uuid,
    },
}

/// Keeps other processes out of a folder as long as it lives.
#[derive(Debug)]
pub(crate) struct FolderLock {
    file: File,
}

impl Drop for FolderLock {
    fn drop(&mut self) {
        // A child that was just forked shares the file until it calls `exec`, so closing is not enough.
        let _ = flock(&self.file, FlockOperation::Unlock);
    }
}

impl FolderLock {
    fn take(folder: &Path) -> Result<Self, OpenError> {
        let path = folder.join("lock");
        let file = disk::private::open(&path);
        let file = file.map_err(|source| not_writable(&path, source))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { file }),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::InUse { path: folder.to_owned() }),
            Err(error) => Err(OpenError::Io { what: path.display().to_string(), source: error.into() }),
        }
    }
}

fn is_devdax_name(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().starts_with(b"/dev/dax")
}

fn not_writable(path: &Path, source: io::Error) -> OpenError {
    match source.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            OpenError::NotWritable { path: path.to_owned(), source }
        }
        _ => OpenError::Io { what: path.display().to_string(), source },
    }
}

/// The error for writes of an earlier process that cannot be made durable.
fn not_durable(what: &str, source: &io::Error) -> OpenError {
    let message = format!("what was written before may not be on its disk: {source}");
    OpenError::Io { what: what.to_owned(), source: io::Error::new(source.kind(), message) }
}

/// A store of which only the superblock has been read or written.
#[derive(Debug)]
pub struct Closed<D> {
    device: D,
    what: String,
    superblock: Superblock,
    options: Options,
    ssd: Option<Arc<dyn Folder>>,
    archiving: Option<Archiving>,
    lock: Option<FolderLock>,
}

/// A store that has durably recorded the intent to open.
#[derive(Debug)]
pub struct Intended<D>(Closed<D>);

/// A store that has counted this opening.
#[derive(Debug)]
pub struct Advanced<D> {
    closed: Closed<D>,
    /// The first generation that this opening may use.
    generation: u32,
}

impl Closed<AnyDevice> {
    /// Locks `folder`, creating it if necessary, and opens its store. If there is none, formats one with the id
    /// `fresh`.
    ///
    /// `kind` selects the device. `None` picks the one that suits the file system.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open_folder(
        folder: &Path,
        kind: Option<DeviceKind>,
        owner: Owner,
        fresh: StoreId,
        mut options: Options,
    ) -> Result<Self, OpenError> {
        let io_error = |source| OpenError::Io { what: folder.display().to_string(), source };
        disk::make_folder(folder).map_err(|source| not_writable(folder, source))?;
        let lock = FolderLock::take(folder)?;
        let kind = match kind {
            Some(kind) => kind,
            None => device_for(folder).map_err(io_error)?,
        };
        let path = folder.join(AREA);
        let bad_options = |why: String| OpenError::BadOptions { what: folder.display().to_string(), why };
        if path.is_symlink() && !path.exists() && path.read_link().is_ok_and(|target| is_devdax_name(&target)) {
            // Opening would create a file in /dev, which is volatile.
            return Err(bad_options("its area links to a missing devdax device: enable that device".to_owned()));
        }
        let devdax = Devdax::at(&path);
        if let Some(devdax) = &devdax {
            if kind == DeviceKind::File {
                return Err(bad_options("its area is a devdax device: use the mmap device, not file".to_owned()));
            }
            options.limit_bytes = devdax.bytes;
        }
        let is_dax = devdax.is_some() || (kind != DeviceKind::File && is_dax_folder(folder));
        let device = match kind {
            DeviceKind::Mmap => {
                let mapping = Mapping { limit: options.limit_bytes, prefault: options.prefault };
                MmapDevice::open(&path, mapping).map(AnyDevice::Mmap)
            }
            DeviceKind::File => FileDevice::open(&path, options.limit_bytes).map(AnyDevice::File),
            DeviceKind::Pmem2 => open_pmem2(&path),
        };
        let mut device = device.map_err(|source| match source.kind() {
            // The store is intact, and must not be replaced as a failed one is.
            io::ErrorKind::Unsupported if is_dax => bad_options(source.to_string()),
            _ => not_writable(&path, source),
        })?;
        if options.prefault {
            device.grow(options.limit_bytes).map_err(|source| not_writable(&path, source))?;
        }
        if kind == DeviceKind::File || is_dax {
            // The device syncs the file's contents, but its name needs a sync of the folder.
            disk::sync_folder(folder).map_err(io_error)?;
        }
        let mut closed = Self::open(device, path.display().to_string(), owner, fresh, options)?;
        closed.lock = Some(lock);
        Ok(closed)
    }
}

impl<D: Device> Closed<D> {
    /// Opens the store on `device`, which messages call `what`. If there is none, formats one with the id `fresh`.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(
        mut device: D,
        what: String,
        owner: Owner,
        fresh: StoreId,
        options: Options,
    ) -> Result<Self, OpenError> {
        // After a crash or a failed sync, caches may hold bytes that the medium lacks. Only durable bytes may be
        // recovered.
        device.drop_caches().map_err(|source| not_durable(&what, &source))?;
        let found = find_superblock(&device).map_err(|source| OpenError::Io { what: what.clone(), source })?;
        let superblock = match found {
            superblock::Found::Nothing => return Self::format(device, what, owner, fresh, options),
            superblock::Found::Foreign => return Err(OpenError::NotAStore { what }),
            superblock::Found::Version(source) => return Err(OpenError::Version { what, source }),
            superblock::Found::Damaged => return Err(OpenError::Corrupt { what, offset: 0 }),
            superblock::Found::Superblock(superblock) => superblock,
        };
        if superblock.cluster != owner.cluster {
            return Err(OpenError::OtherCluster { what, found: superblock.cluster, wanted: owner.cluster });
        }
        if superblock.replica != owner.replica {
            return Err(OpenError::OtherReplica { what, found: superblock.replica, wanted: owner.replica });
        }
        options.check(&what, superblock.segment_bytes, device.len())?;
        let wanted = HEAD_BYTES + u64::from(superblock.segments) * superblock.segment_bytes;
        if device.len() < wanted {
            return Err(OpenError::Short { what, found: device.len(), wanted });
        }
        Ok(Self { device, what, superblock, options, ssd: None, archiving: None, lock: None })
    }

    fn format(mut device: D, what: String, owner: Owner, fresh: StoreId, options: Options) -> Result<Self, OpenError> {
        options.check(&what, options.segment_bytes, 0)?;
        let bytes = HEAD_BYTES + options.segment_bytes;
        let superblock = Superblock {
            version: superblock::VERSIONS.newest,
            sequence: 0,
            cluster: owner.cluster,
            store: fresh,
            replica: owner.replica,
            intent: false,
            opened: 0,
            nonce: Uuid::nil(),
            segment_bytes: options.segment_bytes,
            // Generation 0 is before the first.
            generation_limit: 1,
            tiered: false,
            segments: 0,
        };
        match device.grow(bytes) {
            Ok(()) => {}
            Err(error) if is_full(&error) => return Err(OpenError::NoRoom { what, bytes }),
            Err(source) => return Err(OpenError::Io { what, source }),
        }
        let mut closed = Self { device, what, superblock, options, ssd: None, archiving: None, lock: None };
        closed.write()?;
        Ok(closed)
    }

    /// Makes the superblock durable.
    fn write(&mut self) -> Result<(), OpenError> {
        let bytes = self.superblock.encode();
        let written = self.device.write(self.superblock.offset(), &[&bytes]).and_then(|()| fence_now(&mut self.device));
        written.map_err(|source| OpenError::Io { what: self.what.clone(), source })
    }

    /// Sets the folder for the SSD files that older records move to. Once a store has one, it always needs it.
    #[must_use]
    pub fn with_ssd(self, folder: Arc<dyn Folder>) -> Self {
        Self { ssd: Some(folder), ..self }
    }

    /// Sets the archive for the oldest SSD files. The store needs it as long as any file is archived.
    #[must_use]
    pub fn with_archive(self, archiving: Archiving) -> Self {
        Self { archiving: Some(archiving), ..self }
    }

    /// Opens the SSD files, if the store has or gets any.
    fn open_tier(&mut self) -> Result<Option<Tier>, OpenError> {
        let Some(folder) = self.ssd.take() else {
            if self.superblock.tiered {
                let why = "some of its records are in SSD files: name the folder that they are in";
                return Err(OpenError::BadOptions { what: self.what.clone(), why: why.to_owned() });
            }
            return Ok(None);
        };
        let cache = self.options.index_cache_bytes;
        let manifest = format!("{}/{MANIFEST}", folder.describe());
        let tier = Tier::open_with(folder, self.superblock.store, cache, self.archiving.take())?;
        if self.superblock.tiered && !tier.is_listed() {
            return Err(SsdError::from(Refusal::Elsewhere { file: manifest }).into());
        }
        // Write the manifest first, so that it always exists if the superblock says so.
        tier.begin()?;
        self.superblock.tiered = true;
        Ok(Some(tier))
    }

    /// The store's id and its number of openings.
    #[must_use]
    pub fn identity(&self) -> StoreIdentity {
        StoreIdentity { id: self.superblock.store, opened: self.superblock.opened }
    }

    /// The state of the last opening.
    #[must_use]
    pub fn mark(&self) -> Mark {
        let Superblock { opened: n, nonce, intent, .. } = self.superblock;
        if intent {
            Mark::Intent { n, nonce }
        } else {
            Mark::Opened { n, nonce: Some(nonce).filter(|nonce| !nonce.is_nil()) }
        }
    }

    /// Durably records the intent to open under `nonce`, which must be new. If an opening has already begun, this
    /// resumes it under *its* nonce; see [`Intended::nonce`].
    ///
    /// # Errors
    /// `Io`, or `Ssd` if the manifest has an unknown version or needs an archive that was not given. Nothing is written
    /// in the latter case.
    pub fn intend(mut self, nonce: Uuid) -> Result<Intended<D>, OpenError> {
        if let Some(folder) = &self.ssd {
            match Manifest::load(&**folder, self.superblock.store) {
                Err(refusal @ Refusal::Version { .. }) => return Err(SsdError::from(refusal).into()),
                Ok(Some(manifest)) if manifest.has_archived() && self.archiving.is_none() => {
                    let file = format!("{}/{MANIFEST}", folder.describe());
                    return Err(SsdError::from(Refusal::NoArchive { file }).into());
                }
                _ => {}
            }
        }
        if !self.superblock.intent {
            self.superblock.sequence += 1;
            self.superblock.intent = true;
            self.superblock.nonce = nonce;
            self.write()?;
        }
        Ok(Intended(self))
    }

    /// Opens the store without involving the metadata. For tests and benchmarks.
    ///
    /// # Errors
    /// Those of the individual steps.
    pub fn open_alone(self, nonce: Uuid) -> Result<(ReplicaStore<D>, Recovered), OpenError> {
        self.intend(nonce)?.advance()?.finish()
    }
}

impl<D: Device> Intended<D> {
    /// The store's id and its number of earlier openings.
    #[must_use]
    pub fn identity(&self) -> StoreIdentity {
        self.0.identity()
    }

    /// The nonce of this opening.
    #[must_use]
    pub fn nonce(&self) -> Uuid {
        self.0.superblock.nonce
    }

    /// Counts this opening, and raises the store's version to this program's. The metadata must already say
    /// `opening(nonce)` with this nonce.
    ///
    /// # Errors
    /// `Io`.
    pub fn advance(mut self) -> Result<Advanced<D>, OpenError> {
        let superblock = &mut self.0.superblock;
        let generation = superblock.generation_limit;
        let Some(limit) = generation.checked_add(GENERATION_STEP) else {
            let why = "its segments were used 2^32 times: move the replica to a new folder".to_owned();
            return Err(OpenError::BadOptions { what: self.0.what, why });
        };
        superblock.version = superblock::VERSIONS.newest;
        superblock.generation_limit = limit;
        superblock.sequence += 1;
        superblock.intent = false;
        superblock.opened += 1;
        self.0.write()?;
        Ok(Advanced { closed: self.0, generation })
    }
}

impl<D: Device> Advanced<D> {
    /// The store's id and its number of openings, including this one.
    #[must_use]
    pub fn identity(&self) -> StoreIdentity {
        self.closed.identity()
    }

    /// The nonce of this opening.
    #[must_use]
    pub fn nonce(&self) -> Uuid {
        self.closed.superblock.nonce
    }

    /// Recovers the store's contents. The metadata must already count this opening.
    ///
    /// # Errors
    /// `Corrupt`, `Io`, and those of the store's first writes.
    pub fn finish(mut self) -> Result<(ReplicaStore<D>, Recovered), OpenError> {
        let folder = self.closed.ssd.clone();
        let tier = self.closed.open_tier()?;
        // Write the second copy too, so that damage to one is harmless.
        self.closed.superblock.sequence += 1;
        self.closed.write()?;
        let Closed { device, what, superblock, options, lock, .. } = self.closed;
        let to_error = |problem: RecoveryError| match problem {
            RecoveryError::Corrupt(offset) => OpenError::Corrupt { what: what.clone(), offset },
            RecoveryError::Io(source) => OpenError::Io { what: what.clone(), source },
        };
        let reader = Reader::new(&device, &superblock);
        let mut found = reader.find().map_err(to_error)?;
        if found.generation >= self.generation {
            // The valid superblock is older than the log, so a newer copy was lost.
            return Err(to_error(RecoveryError::Corrupt(0)));
        }
        planted_bug!(GenerationReuse => self.generation = found.chain.last().map_or(1, |(_, end)| end.generation + 1));
        let cached = std::mem::take(&mut found.cached);
        let mut replayed = Replayed::of(&reader, &found, cached, tier.as_ref()).map_err(to_error)?;
        found.damaged_entries.append(&mut replayed.damaged_entries);
        found.damaged_entries.sort_unstable();
        replayed.find_lost_repairs(tier.as_ref(), &found.damaged_entries);
        found.damaged_entries.extend(replayed.find_absent(tier.as_ref()));
        for at in &found.damaged_entries {
            // A staged record cannot be repaired: it has no number by which to ask another member for it.
            if replayed.staged.values().any(|(_, staged, _)| staged.entry == *at) {
                return Err(to_error(RecoveryError::Corrupt(*at)));
            }
            tracing::warn!(
                area = what,
                byte = at,
                "records here are damaged: they are to be repaired from another replica"
            );
        }
        let journal = folder.map(|folder| open_journal(folder, &mut found)).transpose()?;
        let (head, end) = found.end();
        // A segment may have moved before the next one was durable. Records added to it would be treated as moved too.
        let head = head.filter(|_| found.clean && !replayed.has_moved(end.generation));
        let resume = Resume { end, head, fenced: found.fenced, next_generation: self.generation };
        let segments = std::mem::take(&mut replayed.segments);
        let log = Log::resume(device, segments, what, superblock, options.limit_bytes, resume)?;
        Ok(ReplicaStore::resume(log, found, replayed, tier, journal, &options, lock)?)
    }
}

/// Opens the tag journal, and puts its bytes in front of the checkpoint's state.
fn open_journal(folder: Arc<dyn Folder>, found: &mut RecoveredLog) -> Result<Journal, SsdError> {
    let saved = found.checkpoint.as_ref().and_then(|(_, checkpoint)| checkpoint.journal.clone());
    let (journal, mut bytes) = Journal::open(folder, saved.unwrap_or_default())?;
    if let Some((_, checkpoint)) = &mut found.checkpoint
        && !bytes.is_empty()
    {
        bytes.extend_from_slice(&checkpoint.state);
        checkpoint.state = bytes.into();
    }
    Ok(journal)
}

fn fence_now<D: Device>(device: &mut D) -> io::Result<()> {
    let fence = device.fence()?;
    device.wait(fence)
}

pub(crate) fn find_superblock<D: Device>(device: &D) -> io::Result<superblock::Found> {
    let mut copies = [[0; superblock::BYTES]; 2];
    let mut unreadable = 0;
    for (index, copy) in copies.iter_mut().enumerate() {
        let at = index as u64 * superblock::STRIDE;
        let len = copy.len().min(device.len().saturating_sub(at) as usize);
        // The opening writes both copies, which replaces a bad block.
        unreadable += read_around(at.min(device.len()), &mut copy[..len], |at, into| device.read(at, into))?.len();
    }
    let mut rest = Ok(true);
    let found = Superblock::find([&copies[0], &copies[1]], || {
        rest = is_zero_from(device, HEAD_BYTES);
        matches!(rest, Ok(true))
    });
    if unreadable > 0 && !matches!(found, superblock::Found::Superblock(_)) {
        return Err(rustix::io::Errno::IO.into());
    }
    rest.map(|_| found)
}

fn is_zero_from<D: Device>(device: &D, mut at: u64) -> io::Result<bool> {
    let mut bytes = vec![0; 1 << 16];
    while at < device.len() {
        let n = (bytes.len() as u64).min(device.len() - at) as usize;
        device.read(at, &mut bytes[..n])?;
        if !is_zero(&bytes[..n]) {
            return Ok(false);
        }
        at += n as u64;
    }
    Ok(true)
}

const _: () = assert!(FIRST_ENTRY * 4 < MIN_SEGMENT_BYTES as usize);
