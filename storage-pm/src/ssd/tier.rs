//! The SSD tier: its list of files, adding a file, and reclaiming space.
//!
//! Readers use a snapshot of the file list, which one job at a time may change. A change is durable in the manifest
//! before readers see it, and a file is durable before the manifest lists it. After a write failure that leaves
//! durability unknown, the tier accepts no more writes but still serves reads.
//!
//! A placeholder file ([`SPARE`]) is deleted when the disk is too full for the manifest that a trim must write. So
//! trims work on a full disk, even without holes.

mod archiver;
mod compaction;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use flexlog_protocol::{Color, Lsn, SeqNum, StoreId};
use parking_lot::{Mutex, RwLock};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter, sync::Cache, sync::DefaultLifecycle};
use rustc_hash::FxHashMap;
use tracing::{info, warn};

use super::archive::stub_id;
use super::error::{Refusal, SsdError, write_error};
use super::file::{Fault, FileIndex, SsdFile, Trims, local_name};
use super::folder::Folder;
use super::format::{file_id, file_name};
use super::manifest::{FileMeta, MANIFEST, Manifest, path};
use super::tags::TagParts;
use super::writer::{Writer, temporary};
pub use archiver::{Archiver, Archiving};
use compaction::TrimPoints;

/// The name of the file that reserves space for the manifest on a full disk.
pub const SPARE: &str = "spare";
/// The spare file's minimum size: a manifest of about 1,100 files.
const SPARE_BYTES: usize = 64 << 10;

/// A record to be added to the tier.
#[derive(Clone, Debug)]
pub struct Moved<'a> {
    /// The record's color.
    pub color: Color,
    /// Its number.
    pub number: SeqNum,
    /// Its full checksum.
    pub crc: u32,
    /// Its encoded form: number of tags, each tag's length and bytes, the payload.
    pub encoded: Cow<'a, [u8]>,
}

/// The tier's usage of disk and memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TierUsage {
    /// The number of files.
    pub files: u64,
    /// Bytes of the local files and stubs, less the space reclaimed since the tier was opened.
    pub bytes: u64,
    /// The number of records, including trimmed ones whose file still exists.
    pub records: u64,
    /// Bytes of memory.
    pub index_bytes: u64,
}

/// The space that a trim freed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Reclaimed {
    /// The number of bytes freed.
    pub bytes: u64,
    /// The number of files removed.
    pub files: u64,
}

/// The argument of [`Tier::plant`].
#[doc(hidden)]
#[deprecated(since = "0.1.1", note = "has no effect: plant bugs in the `Folder` or the `Archive`")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    /// The manifest lists a file whose data was never made durable.
    ManifestBeforeData,
    /// A file is marked as archived without having been read back.
    ArchivedUnread,
    /// The manifest needs a stub that was never made durable.
    ManifestBeforeStub,
    /// A file is removed before the manifest says that it is archived.
    RemovedBeforeManifest,
}

#[derive(Clone, Debug)]
struct ByBytes;

impl Weighter<u64, Arc<FileIndex>> for ByBytes {
    fn weight(&self, _id: &u64, index: &Arc<FileIndex>) -> u64 {
        index.bytes()
    }
}

impl Weighter<u64, Arc<TagParts>> for ByBytes {
    fn weight(&self, _id: &u64, parts: &Arc<TagParts>) -> u64 {
        parts.bytes()
    }
}

type IndexCache<T> = Cache<u64, Arc<T>, ByBytes>;

/// The cache of tag directories gets this fraction of the index cache's size, in addition to it.
const TAGS_SHARE: u64 = 4;

/// The state of the one job that may change the tier.
#[derive(Debug)]
struct WriterState {
    next_id: u64,
    /// Whether there is a manifest on the disk.
    has_manifest: bool,
    /// Bytes of the spare file on the disk, or 0.
    spare: usize,
    /// The final error, if a write has failed.
    failed: Option<String>,
}

#[derive(Debug)]
struct Inner {
    folder: Arc<dyn Folder>,
    store: StoreId,
    files: RwLock<Arc<Vec<Arc<SsdFile>>>>,
    highest: RwLock<FxHashMap<Color, SeqNum>>,
    indexes: IndexCache<FileIndex>,
    tags: IndexCache<TagParts>,
    state: Mutex<WriterState>,
    archiving: Option<Arc<Archiving>>,
}

/// The SSD tier of one store: its files and their manifest. Clones are the same tier.
#[derive(Clone, Debug)]
pub struct Tier(Arc<Inner>);

impl Tier {
    /// Opens the tier of `store` in `folder`, which must exist and be used only by this process. Up to
    /// `index_cache_bytes` of the files' indexes are cached.
    ///
    /// Files that the manifest does not list are removed: they were never acknowledged, or are already deleted.
    ///
    /// # Errors
    /// `Refused`: the manifest or a file that it lists is missing, damaged, of another store or a newer version.
    /// Nothing was changed.
    pub fn open(folder: Arc<dyn Folder>, store: StoreId, index_cache_bytes: u64) -> Result<Self, SsdError> {
        Self::open_with(folder, store, index_cache_bytes, None)
    }

    /// Like [`Tier::open`], with an archive, which is required if any file is archived. Does not contact the archive.
    ///
    /// # Errors
    /// As [`Tier::open`].
    pub fn open_with(
        folder: Arc<dyn Folder>,
        store: StoreId,
        index_cache_bytes: u64,
        archiving: Option<Archiving>,
    ) -> Result<Self, SsdError> {
        let io = |source| Refusal::Io { file: folder.describe(), source };
        folder.drop_caches().map_err(io)?;
        let mut names = folder.list().map_err(io)?;
        names.sort_unstable();
        let manifest = Manifest::load(&*folder, store)?;
        let has_manifest = manifest.is_some();
        let id_in = |name: &str| file_id(name).or_else(|| stub_id(name));
        let first = names.iter().find(|name| id_in(name).is_some());
        if let (false, Some(first)) = (has_manifest, first) {
            return Err(Refusal::NoManifest { folder: folder.describe(), file: path(&*folder, first) }.into());
        }
        let manifest = manifest.unwrap_or(Manifest { store, next_id: 1, files: Vec::new() });
        if manifest.has_archived() && archiving.is_none() {
            return Err(Refusal::NoArchive { file: path(&*folder, MANIFEST) }.into());
        }
        let mut files = Vec::with_capacity(manifest.files.len());
        let mut highest = FxHashMap::default();
        let indexes = index_cache(index_cache_bytes);
        for meta in manifest.files {
            let file = SsdFile::open_with(&*folder, store, meta, archiving.as_ref().map(|it| &it.remote))?;
            let index = file.index()?;
            raise_highest(&mut highest, &index);
            indexes.insert(file.meta().id, index);
            files.push(Arc::new(file));
        }
        // A crash can leave it short. Like a missing one, it is then written again before the next file.
        let spare = folder.open(SPARE).and_then(|file| file.len()).map_or(0, |len| len as usize);
        // Clean up last, so that a refusal changes nothing.
        for name in names {
            let is_own_name = |name: &str| file_id(name).is_some() || name == MANIFEST;
            let stale = match id_in(&name) {
                Some(id) => {
                    let at = files.binary_search_by_key(&id, |file: &Arc<SsdFile>| file.meta().id);
                    at.ok().is_none_or(|at| local_name(files[at].meta()) != name)
                }
                None => name.strip_suffix(".tmp").is_some_and(is_own_name),
            };
            if stale {
                match folder.remove(&name) {
                    Ok(()) => info!(file = path(&*folder, &name), "removed what was left of an unfinished move"),
                    Err(error) => {
                        warn!(file = path(&*folder, &name), %error, "cannot remove a file that is not needed")
                    }
                }
            }
        }
        let state = WriterState { next_id: manifest.next_id, has_manifest, spare, failed: None };
        Ok(Self(Arc::new(Inner {
            folder,
            store,
            files: RwLock::new(Arc::new(files)),
            highest: RwLock::new(highest),
            indexes,
            tags: index_cache(index_cache_bytes / TAGS_SHARE),
            state: Mutex::new(state),
            archiving: archiving.map(Arc::new),
        })))
    }

    /// Whether there is a manifest.
    #[must_use]
    pub fn is_listed(&self) -> bool {
        self.0.state.lock().has_manifest
    }

    /// Creates the manifest if there is none. From then on a tier without one is refused.
    ///
    /// # Errors
    /// `Full`, and `Failed`.
    pub fn begin(&self) -> Result<(), SsdError> {
        self.ensure_manifest(&mut self.0.state.lock())
    }

    fn ensure_manifest(&self, state: &mut WriterState) -> Result<(), SsdError> {
        if !state.has_manifest {
            self.manifest(state.next_id, &[]).save(&*self.0.folder)?;
            state.has_manifest = true;
        }
        Ok(())
    }

    /// Checks that the folder still exists.
    ///
    /// # Errors
    /// The folder or its manifest was removed.
    pub fn check_medium(&self) -> io::Result<()> {
        let folder = &self.0.folder;
        match folder.open(MANIFEST) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.is_listed() => {
                let what = format!("{} was removed while it was in use", path(&**folder, MANIFEST));
                Err(io::Error::new(error.kind(), what))
            }
            // Other errors do not show that it was removed.
            _ => Ok(()),
        }
    }

    /// Whether there is no file.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.files.read().is_empty()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "has no effect: plant bugs in the `Folder` or the `Archive`")]
    #[expect(deprecated, reason = "kept with its argument for programs that name them")]
    pub fn plant(&self, _: Option<PlantedBug>) {}

    pub(super) fn snapshot(&self) -> Arc<Vec<Arc<SsdFile>>> {
        self.0.files.read().clone()
    }

    /// A file's indexes, from the cache or the disk.
    pub(super) fn index(&self, file: &SsdFile) -> Result<Arc<FileIndex>, SsdError> {
        self.0.indexes.get_or_insert_with(&file.meta().id, || file.index())
    }

    /// The directory of a file's tag index, from the cache or the disk.
    pub(super) fn tag_parts(&self, file: &SsdFile) -> Result<Arc<TagParts>, SsdError> {
        self.0.tags.get_or_insert_with(&file.meta().id, || file.tag_parts())
    }

    /// Like `index`, but does not fill the cache. For callers that visit every file.
    fn index_uncached(&self, file: &SsdFile) -> Result<Arc<FileIndex>, SsdError> {
        self.0.indexes.peek(&file.meta().id).map_or_else(|| file.index(), Ok)
    }

    /// Drops the colors that no file has any more. If an index is unreadable, all colors are kept.
    fn recompute_highest(&self) {
        let mut highest = FxHashMap::default();
        for file in self.snapshot().iter() {
            let Ok(index) = self.index_uncached(file) else { return };
            raise_highest(&mut highest, &index);
        }
        *self.0.highest.write() = highest;
    }

    /// The highest number of a color in any file; it may be trimmed.
    #[must_use]
    pub fn highest(&self, color: Color) -> Option<SeqNum> {
        self.0.highest.read().get(&color).copied()
    }

    /// The files, by id.
    #[must_use]
    pub fn files(&self) -> Vec<FileMeta> {
        self.snapshot().iter().map(|file| file.meta().clone()).collect()
    }

    /// Writes a file of `records`, which must be in ascending order of (color, number) and committed at `upto`. On
    /// return they are durable and readable, and their source segments, whose generations are `sources`, may be freed.
    /// A number may be added again with the same record.
    ///
    /// # Errors
    /// `Full`: retry when there is space. `Source`: a record is unreadable, damaged or out of order. `Refused`: the
    /// file cannot be read back. Nothing changed in these cases. `Failed` is final, and the records stay at their
    /// source.
    pub fn add<'a>(
        &self,
        records: &mut dyn Iterator<Item = io::Result<Moved<'a>>>,
        upto: Lsn,
        sources: Vec<u32>,
    ) -> Result<FileMeta, SsdError> {
        self.change(|state| {
            // Write the manifest before the first file, so that files without one always indicate a loss.
            self.ensure_manifest(state)?;
            self.ensure_spare(state);
            let written = self.write(state.next_id, records, upto, sources);
            self.publish(state, written, self.snapshot().to_vec())
        })
    }

    /// Saves a manifest of `files` and the file that was just `written`, or cleans up if either step failed.
    fn publish(
        &self,
        state: &mut WriterState,
        written: Result<FileMeta, SsdError>,
        mut files: Vec<Arc<SsdFile>>,
    ) -> Result<FileMeta, SsdError> {
        let folder = &self.0.folder;
        let id = state.next_id;
        let file = written.and_then(|meta| {
            let file = Arc::new(SsdFile::open(&**folder, self.0.store, meta)?);
            let index = file.index()?;
            files.push(file.clone());
            self.manifest(id + 1, &files).save(&**folder)?;
            Ok((file, index, files))
        });
        let (file, index, files) = file.inspect_err(|error| {
            // After a final failure, the manifest on disk may list the file.
            if !matches!(error, SsdError::Failed { .. }) {
                let _ = folder.remove(&temporary(id));
                let _ = folder.remove(&file_name(id));
            }
        })?;
        state.next_id = id + 1;
        raise_highest(&mut self.0.highest.write(), &index);
        self.0.indexes.insert(id, index);
        *self.0.files.write() = Arc::new(files);
        Ok(file.meta().clone())
    }

    /// Runs a job that changes the tier, under its lock, unless an earlier job ended with a final error.
    fn change<T>(&self, job: impl FnOnce(&mut WriterState) -> Result<T, SsdError>) -> Result<T, SsdError> {
        let mut state = self.0.state.lock();
        if let Some(why) = state.failed.clone() {
            return Err(SsdError::Failed { what: self.0.folder.describe(), source: io::Error::other(why) });
        }
        let done = job(&mut state);
        if let Err(error @ SsdError::Failed { .. }) = &done {
            state.failed = Some(error.to_string());
        }
        done
    }

    fn manifest(&self, next_id: u64, files: &[Arc<SsdFile>]) -> Manifest {
        Manifest { store: self.0.store, next_id, files: files.iter().map(|file| file.meta().clone()).collect() }
    }

    /// Creates the spare file unless a large enough one exists. Errors are only logged, since nothing depends on its
    /// contents.
    fn ensure_spare(&self, state: &mut WriterState) {
        let wanted = SPARE_BYTES.max(2 * self.manifest(state.next_id, &self.snapshot()).encode().len());
        if state.spare > 0 && state.spare >= wanted / 2 {
            return;
        }
        let folder = &self.0.folder;
        let write = || {
            let mut file = folder.create(SPARE)?;
            // Zeros might be stored without taking space.
            let noise: Vec<u8> = (0..wanted as u32).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
            file.append(&noise)?;
            file.sync()
        };
        match write() {
            Ok(()) => state.spare = wanted,
            Err(error) => {
                warn!(file = path(&**folder, SPARE), %error, "no space is kept back for trims on a full disk");
                state.spare = 0;
                let _ = folder.remove(SPARE);
            }
        }
    }

    /// Writes a file without adding it to the manifest.
    fn write<'a>(
        &self,
        id: u64,
        records: &mut dyn Iterator<Item = io::Result<Moved<'a>>>,
        upto: Lsn,
        sources: Vec<u32>,
    ) -> Result<FileMeta, SsdError> {
        let folder = &self.0.folder;
        let failed = |error| write_error(path(&**folder, &temporary(id)), error);
        let mut writer = Writer::new(folder.clone(), id, self.0.store).map_err(failed)?;
        let mut color = Color(0);
        let mut number = SeqNum::MIN;
        for record in records {
            let source_error =
                |color, number, source| SsdError::Source { what: folder.describe(), color, number, source };
            let record = record.map_err(|source| source_error(color, number, source))?;
            color = record.color;
            number = record.number;
            writer.add(color, number, record.crc, &record.encoded).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput => source_error(color, number, error),
                _ => failed(error),
            })?;
        }
        writer.finish(upto, sources).map_err(failed)
    }

    /// Reclaims the space of trimmed records: whole files if nothing else is in them, otherwise blocks. Works on a full
    /// disk, using the space from punching and from the spare file.
    ///
    /// # Errors
    /// `Full`: the disk is full and there was no spare file; blocks may already be freed. `Failed` is final.
    pub fn trim(&self, trim: &dyn Fn(Color) -> Option<SeqNum>) -> Result<Reclaimed, SsdError> {
        self.change(|state| self.try_trim(state, trim))
    }

    fn try_trim(&self, state: &mut WriterState, trim: Trims<'_>) -> Result<Reclaimed, SsdError> {
        let mut live = Vec::new();
        let mut dead = Vec::new();
        let mut reclaimed = Reclaimed::default();
        let mut sparse = BTreeMap::new();
        for file in self.snapshot().iter() {
            let index = match self.index_uncached(file) {
                Ok(index) => index,
                Err(error) => {
                    warn!(%error, "cannot tell what of a file is trimmed");
                    live.push(file.clone());
                    continue;
                }
            };
            // Punch even a file that will be removed, since on a full disk the manifest needs the space.
            match file.reclaim(&index, trim) {
                Ok(bytes) => reclaimed.bytes += bytes,
                Err(error) => warn!(file = file.name(), %error, "cannot give space back"),
            }
            let is_dead = file.all_trimmed(&index, trim);
            if is_dead {
                dead.push(file.clone());
            } else {
                live.push(file.clone());
            }
            if !is_dead && self.0.archiving.is_some() {
                sparse.extend(TrimPoints::if_sparse(&index, trim).map(|points| (file.meta().id, points)));
            }
        }
        if let Some(archiving) = &self.0.archiving {
            *archiving.sparse.lock() = sparse;
        }
        if dead.is_empty() {
            return Ok(reclaimed);
        }
        let folder = &self.0.folder;
        let manifest = self.manifest(state.next_id, &live);
        match manifest.save(&**folder) {
            Err(SsdError::Full { .. }) if state.spare > 0 => {
                state.spare = 0;
                if let Err(error) = folder.remove(SPARE) {
                    warn!(file = path(&**folder, SPARE), %error, "cannot give up the spare file");
                }
                manifest.save(&**folder)?;
            }
            saved => saved?,
        }
        *self.0.files.write() = Arc::new(live);
        for file in dead {
            reclaimed.bytes += file.local_bytes();
            reclaimed.files += 1;
            self.discard(&file);
        }
        self.ensure_spare(state);
        self.recompute_highest();
        Ok(reclaimed)
    }

    /// Removes a file that the manifest no longer lists. If that fails, the next opening does it.
    fn discard(&self, file: &SsdFile) {
        self.0.indexes.remove(&file.meta().id);
        self.0.tags.remove(&file.meta().id);
        if let Err(error) = self.0.folder.remove(&local_name(file.meta())) {
            warn!(file = file.name(), %error, "cannot remove a file that is not needed");
        }
    }

    /// Reads every file and returns the faults, each with the file's full path.
    #[must_use]
    pub fn verify(&self, trim: &dyn Fn(Color) -> Option<SeqNum>) -> Vec<(String, Fault)> {
        let faults_of = |file: &Arc<SsdFile>| {
            let name = file.name().to_owned();
            file.verify(trim).into_iter().map(move |fault| (name.clone(), fault))
        };
        self.snapshot().iter().flat_map(faults_of).collect()
    }

    /// The available and total bytes of its file system, if known.
    #[must_use]
    pub fn room(&self) -> Option<(u64, u64)> {
        self.0.folder.room()
    }

    /// The tier's usage of disk and memory.
    #[must_use]
    pub fn usage(&self) -> TierUsage {
        let highest = self.0.highest.read().capacity() * size_of::<(Color, SeqNum)>();
        let indexes = self.0.indexes.weight() + self.0.tags.weight();
        let mut usage = TierUsage { index_bytes: highest as u64 + indexes, ..TierUsage::default() };
        for file in self.snapshot().iter() {
            usage.files += 1;
            usage.bytes += file.local_bytes();
            usage.records += file.meta().records;
            usage.index_bytes += file.resident_bytes();
        }
        usage
    }
}

fn raise_highest(highest: &mut FxHashMap<Color, SeqNum>, index: &FileIndex) {
    for row in index.colors() {
        let known = highest.entry(row.color).or_insert(row.last);
        *known = (*known).max(row.last);
    }
}

/// Uses one shard, because the indexes are few and large, and one would often exceed a shard's share of the capacity.
fn index_cache<T>(bytes: u64) -> IndexCache<T>
where
    ByBytes: Weighter<u64, Arc<T>>,
{
    let mut options = OptionsBuilder::new();
    options.shards(1).estimated_items_capacity(64).weight_capacity(bytes);
    match options.build() {
        Ok(options) => {
            Cache::with_options(options, ByBytes, DefaultHashBuilder::default(), DefaultLifecycle::default())
        }
        Err(_) => Cache::with_weighter(64, bytes, ByBytes),
    }
}
