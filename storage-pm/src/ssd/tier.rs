//! The SSD tier: its list of files, and how that changes.
//!
//! Readers use the catalog, which one job at a time may change. A change is durable in the manifest
//! before readers see it, and a file is durable before the manifest lists it. After a write failure that leaves
//! durability unknown, the tier accepts no more writes but still serves reads.

mod archiver;
mod maintenance;
mod merge;
mod output;
mod plan;
mod reclaim;
mod refill;
mod reserve;
mod rewrite;
mod scrub;
mod tag_files;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use flexlog_planted::planted_bug;
use flexlog_protocol::{Color, Lsn, SeqNum, StoreId, limits};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tracing::{info, warn};

use super::archive::stub_id;
use super::caches::Caches;
use super::catalog::{Catalog, Condition, DeadBytes, Entry, Run};
use super::dead::Dead;
use super::error::{Refusal, SsdError};
use super::file::{Fault, SsdFile, local_name};
use super::folder::Folder;
use super::format::file_id;
use super::handles::{Handle, Handles};
use super::manifest::{FileMeta, MANIFEST, Manifest, path};
use super::rows::{ALL_KEYS, Row, Sums};
use super::writer::WriteOptions;
pub use archiver::{Archiver, Archiving};
use maintenance::Maintenance;
pub(crate) use maintenance::{Changes, NextStep};
use output::Output;
use plan::{Settings, Sizes};
use refill::ChunkWriter;
pub use reserve::SPARE;
pub(crate) use scrub::Scrubber;
use tag_files::tag_file_id;
pub(super) use tag_files::{TagFile, TagLookup};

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

/// The state of the one job that may change the tier.
#[derive(Debug, Default)]
struct WriterState {
    next_id: u64,
    /// Whether there is a manifest on the disk.
    has_manifest: bool,
    /// Bytes of the spare file on the disk, or 0.
    spare: usize,
    /// The part of the spare file's size that is for a small move.
    spare_for_move: usize,
    /// The size of the spare file when it was last given up. That much may be taken back from the disk's reserve.
    spare_given_up: usize,
    /// The final error, if a write has failed.
    failed: Option<String>,
    /// The files that a trim has cut since they were last visited, and where the next visit starts.
    trimmed: BTreeSet<u64>,
    next_trimmed: u64,
    /// The files that rest after such a visit: for how many more steps, and whether a trim has cut them meanwhile.
    resting: BTreeMap<u64, (u64, bool)>,
    /// The same for removals.
    unsampled: BTreeSet<u64>,
    next_sampled: u64,
    /// How often the archiver has offered to sample a file.
    archive_turns: u64,
}

#[derive(Debug)]
struct Inner {
    folder: Arc<dyn Folder>,
    store: StoreId,
    handles: Arc<Handles>,
    caches: Arc<Caches>,
    /// The store's thread takes these locks too, so they are never held during I/O.
    catalog: RwLock<Catalog>,
    dead: RwLock<Dead>,
    settings: Mutex<Settings>,
    usage: Mutex<TierUsage>,
    /// These are taken in this order, and before those above.
    chunk_writer: Mutex<ChunkWriter>,
    maintenance: Mutex<Maintenance>,
    state: Mutex<WriterState>,
    tag_files: Mutex<Vec<Arc<TagFile>>>,
    next_tag_file: AtomicU64,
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
        // A crash can leave it short. Like a missing one, it is then written again before the next file.
        let spare = folder.open(SPARE).and_then(|file| file.len()).map_or(0, |len| len as usize);
        let last_tag_file = names.iter().filter_map(|name| tag_file_id(name)).max().unwrap_or(0);
        let sizes = Sizes::of(limits::SEGMENT_BYTES);
        let tier = Self(Arc::new(Inner {
            handles: Handles::new(folder.clone()),
            folder,
            store,
            caches: Caches::new(index_cache_bytes),
            catalog: RwLock::default(),
            dead: RwLock::default(),
            settings: Mutex::new(Settings { sizes, live_segments: Vec::new() }),
            usage: Mutex::default(),
            chunk_writer: Mutex::default(),
            maintenance: Mutex::default(),
            state: Mutex::new(WriterState { next_id: manifest.next_id, has_manifest, spare, ..WriterState::default() }),
            tag_files: Mutex::default(),
            next_tag_file: last_tag_file.wrapping_add(1).into(),
            archiving: archiving.map(Arc::new),
        }));
        let (mut files, mut runs) = (BTreeMap::new(), Vec::new());
        for meta in manifest.files {
            let (entry, rows) = tier.open_file(meta)?;
            let id = entry.file.meta().id;
            tier.0.state.lock().trimmed.extend(rows.is_empty().then_some(id));
            runs.extend(rows.iter().map(|row| (row.first.0, Run::new(&entry.file, row))));
            files.insert(id, entry);
        }
        *tier.0.catalog.write() = Catalog::new(files, runs);
        // Clean up last, so that a refusal changes nothing.
        let folder = &*tier.0.folder;
        for name in names {
            let is_own_name = |name: &str| file_id(name).or_else(|| tag_file_id(name)).is_some() || name == MANIFEST;
            let stale = match (id_in(&name), tag_file_id(&name)) {
                (Some(id), _) => tier.file(id).is_none_or(|file| local_name(file.meta()) != name),
                (_, Some(id)) => tier.open_tag_file(id, manifest.next_id).is_err(),
                _ => name.strip_suffix(".tmp").is_some_and(is_own_name),
            };
            if stale {
                match folder.remove(&name) {
                    Ok(()) => info!(file = path(folder, &name), "removed what was left of an unfinished move"),
                    Err(error) => warn!(file = path(folder, &name), %error, "cannot remove a file that is not needed"),
                }
            }
        }
        tier.chunk_writer().resume(&tier);
        tier.count_usage();
        Ok(tier)
    }

    /// Reads a file's footer and runs.
    fn open_file(&self, meta: FileMeta) -> Result<(Entry, Vec<Row>), SsdError> {
        let Inner { folder, store, handles, caches, archiving, .. } = &*self.0;
        let handle = handles.handle(&local_name(&meta));
        let remote = archiving.as_ref().map(|archiving| &archiving.remote);
        let file = Arc::new(SsdFile::open_in(&**folder, Ok(handle.clone()), caches.clone(), *store, meta, remote)?);
        let rows = file.runs()?;
        let (runs, encoded) = (rows.len() as u64, Sums::total(&rows).encoded);
        let dead = DeadBytes::default();
        Ok((Entry { file, handle, runs, encoded, dead, condition: Condition::Normal, tag_file: None }, rows))
    }

    /// Scales files, runs and blocks to the area's segments.
    pub(crate) fn set_segment_bytes(&self, bytes: u64) {
        self.0.settings.lock().sizes = Sizes::of(bytes);
    }

    fn write_options(&self, is_paced: bool) -> WriteOptions {
        WriteOptions { block_bytes: self.0.settings.lock().sizes.block, is_paced }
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
            self.manifest(state, &[], &[]).save(&*self.0.folder)?;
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
        self.catalog().files.is_empty()
    }

    pub(super) fn catalog(&self) -> RwLockReadGuard<'_, Catalog> {
        self.0.catalog.read()
    }

    fn dead(&self) -> RwLockReadGuard<'_, Dead> {
        self.0.dead.read()
    }

    fn file(&self, id: u64) -> Option<Arc<SsdFile>> {
        self.catalog().files.get(&id).map(|entry| entry.file.clone())
    }

    fn set_condition(&self, id: u64, condition: Condition) {
        self.0.catalog.write().files.entry(id).and_modify(|entry| entry.condition = condition);
    }

    /// The highest number of a color in any file; it may be trimmed.
    #[must_use]
    pub fn highest(&self, color: Color) -> Option<SeqNum> {
        self.catalog().highest(color)
    }

    /// The files, by id.
    #[must_use]
    pub fn files(&self) -> Vec<FileMeta> {
        self.catalog().files.values().map(|entry| entry.file.meta().clone()).collect()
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
        self.restore_spare();
        self.add_with(records, upto, sources, false, true)
    }

    /// Like [`Tier::add`]. A paced file is synced in small parts, which takes longer but delays other syncs less.
    pub(crate) fn add_with<'a>(
        &self,
        records: &mut dyn Iterator<Item = io::Result<Moved<'a>>>,
        upto: Lsn,
        sources: Vec<u32>,
        is_paced: bool,
        may_use_reserve: bool,
    ) -> Result<FileMeta, SsdError> {
        self.change(|state| {
            // Write the manifest before the first file, so that files without one always indicate a loss.
            self.ensure_manifest(state)?;
            let mut allowance = if may_use_reserve { u64::MAX } else { self.allowance()? };
            let mut output = Output::new(self.write_options(is_paced), upto, sources, Vec::new());
            let written = output.begin(self, state).and_then(|()| {
                let (mut color, mut number) = ALL_KEYS.start;
                for record in records {
                    let record = record.map_err(|source| SsdError::Source {
                        what: self.0.folder.describe(),
                        color,
                        number,
                        source,
                    })?;
                    (color, number) = (record.color, record.number);
                    allowance = match allowance.checked_sub(record.encoded.len() as u64) {
                        Some(rest) => rest,
                        None => self.allowance()?,
                    };
                    output.add(self, state, (color, number), record.crc, &record.encoded)?;
                }
                Ok(())
            });
            if let Err(error) = written {
                output.abandon(self, state);
                return Err(error);
            }
            let repaired = std::mem::take(&mut output.probe.damaged);
            let meta = self.publish(state, vec![output], &[])?.remove(0);
            for id in repaired {
                self.set_condition(id, Condition::NeedsRewrite);
            }
            Ok(meta)
        })
    }

    /// Replaces the files `removed`, which is sorted, by those of `outputs`. After an error that is not final, the
    /// outputs are gone and nothing has changed.
    fn publish(
        &self,
        state: &mut WriterState,
        mut outputs: Vec<Output>,
        removed: &[u64],
    ) -> Result<Vec<FileMeta>, SsdError> {
        planted_bug!(InputsRemovedBeforeManifest => for id in removed.iter().filter(|_| !outputs.is_empty()) {
            self.catalog().files[id].handle.remove();
        });
        let saved = outputs.iter_mut().try_for_each(|output| output.cut(self)).and_then(|()| {
            let metas: Vec<FileMeta> = outputs.iter().flat_map(|output| output.finished.clone()).collect();
            let added = metas.iter().map(|meta| self.open_file(meta.clone())).collect::<Result<Vec<_>, _>>()?;
            self.save_manifest(state, &metas, removed)?;
            Ok((metas, added))
        });
        let (metas, added) = saved.inspect_err(|error| {
            // After a final failure, the manifest on disk may list the files.
            if !matches!(error, SsdError::Failed { .. }) {
                for output in outputs {
                    output.abandon(self, state);
                }
            }
        })?;
        self.update_catalog(state, added, removed);
        if !removed.is_empty() {
            self.ensure_spare(state);
        }
        self.count_usage();
        Ok(metas)
    }

    /// Saves the manifest with these changes. One that only removes files may use the space of the spare file.
    fn save_manifest(&self, state: &mut WriterState, added: &[FileMeta], removed: &[u64]) -> Result<(), SsdError> {
        let folder = &*self.0.folder;
        let manifest = self.manifest(state, added, removed);
        match manifest.save(folder) {
            Err(SsdError::Full { source, .. }) if added.is_empty() && self.remove_spare(state, &source) => {
                manifest.save(folder)
            }
            saved => saved,
        }
    }

    /// Shows readers a change that the manifest has, and deletes the removed files. Each color changes at once, but the
    /// catalog is not locked between two colors, since the store's thread waits for it.
    fn update_catalog(&self, state: &mut WriterState, added: Vec<(Entry, Vec<Row>)>, removed: &[u64]) {
        let mut colors: BTreeMap<Color, Vec<Run>> = BTreeMap::new();
        for file in removed.iter().filter_map(|id| self.file(*id)) {
            colors.extend(self.runs_of(&file).iter().map(|run| (run.first.0, Vec::new())));
            state.unsampled.remove(&file.meta().id);
        }
        for (entry, runs) in added {
            let id = entry.file.meta().id;
            // Trims and removals may have arrived while it was written.
            if runs.is_empty() || runs.iter().any(|run| self.dead().trim_point(run.first.0) >= Some(run.first.1)) {
                state.trimmed.insert(id);
            }
            // A learner copies records that it may know to be removed. A rewrite has left those out.
            if removed.is_empty() && runs.iter().any(|run| self.dead().may_be_removed(run.first)) {
                state.unsampled.insert(id);
            }
            for run in &runs {
                colors.entry(run.first.0).or_default().push(Run::new(&entry.file, run));
            }
            self.0.catalog.write().files.insert(id, entry);
        }
        for (color, runs) in colors {
            self.0.catalog.write().replace(color, removed, &runs);
        }
        for id in removed {
            let entry = self.0.catalog.write().files.remove(id);
            if let Some(entry) = entry {
                entry.handle.remove();
            }
        }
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

    fn manifest(&self, state: &WriterState, added: &[FileMeta], removed: &[u64]) -> Manifest {
        let mut files = self.files();
        files.retain(|meta| removed.binary_search(&meta.id).is_err());
        files.extend_from_slice(added);
        files.sort_by_key(|meta| meta.id);
        Manifest { store: self.0.store, next_id: state.next_id, files }
    }

    /// Reads every file and returns the faults, each with the file's full path.
    #[must_use]
    pub fn verify(&self, trim: &dyn Fn(Color) -> Option<SeqNum>) -> Vec<(String, Fault)> {
        let faults_of = |file: Arc<SsdFile>| {
            let name = file.name().to_owned();
            file.verify(trim).into_iter().map(move |fault| (name.clone(), fault))
        };
        self.files().iter().filter_map(|meta| self.file(meta.id)).flat_map(faults_of).collect()
    }

    /// The available and total bytes of its file system, if known.
    #[must_use]
    pub fn room(&self) -> Option<(u64, u64)> {
        self.0.folder.room()
    }

    /// The tier's usage of disk and memory.
    #[must_use]
    pub fn usage(&self) -> TierUsage {
        let usage = *self.0.usage.lock();
        TierUsage { index_bytes: usage.index_bytes + self.0.caches.bytes(), ..usage }
    }

    /// Adds up the usage after a change, so that asking for it costs nothing.
    fn count_usage(&self) {
        let bytes = self.0.tag_files.lock().iter().map(|tags| tags.bytes).sum();
        let catalog = self.catalog();
        let mut usage = TierUsage { bytes, index_bytes: catalog.run_bytes(), ..TierUsage::default() };
        for Entry { file, .. } in catalog.files.values() {
            usage.files += 1;
            usage.bytes += file.local_bytes();
            usage.records += file.meta().records;
            usage.index_bytes += file.resident_bytes() + size_of::<(Entry, Handle)>() as u64;
        }
        *self.0.usage.lock() = usage;
    }
}
