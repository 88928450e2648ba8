//! Moves the oldest files to the archive, [rewrites](super::rewrite) them, and deletes the objects of removed files.
//!
//! The archiver runs on its own thread, and holds no lock while it waits for the archive, so moves and trims continue.
//! It uploads a file, reads it back, makes the stub durable, marks the file as archived in the manifest, and only then
//! removes it. After a crash the manifest tells whether the file or the stub is left over, and an unfinished upload is
//! repeated.
//!
//! An object is deleted only once the durable manifest lacks its id. Ids are never reused, so pending deletions need no
//! record.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flexlog_protocol::checksum::crc32c_append;
use parking_lot::Mutex;
use tracing::info;

use super::Tier;
use super::rewrite::Rewrite;
use crate::ssd::archive::{Archive, Remote, stub_name};
use crate::ssd::catalog::Entry;
use crate::ssd::error::{SsdError, write_error};
use crate::ssd::file::SsdFile;
use crate::ssd::folder::Reading;
use crate::ssd::format::{HEADER, file_id, file_name};
use crate::ssd::manifest::{FileMeta, path};

/// The number of rounds between listings of the archive, which check that it still has every file.
const ROUNDS_PER_LISTING: u32 = 600;
/// The most rewrites in one round, after which the replaced objects are deleted.
const REWRITES_PER_ROUND: usize = 4;
/// Bytes of a rewrite for which uploads wait.
const STEP_BYTES: u64 = 64 << 20;
/// The size of each read when an upload is verified.
const READ_BACK_BYTES: u64 = 8 << 20;

/// A tier's archive, with its limit and state.
#[derive(Debug)]
pub struct Archiving {
    pub(super) remote: Arc<Remote>,
    limit: u64,
    /// The error of the last round.
    failure: Mutex<Option<String>>,
    /// A warning about objects that the last listing lacked.
    missing: Mutex<Option<String>>,
    closed: AtomicBool,
}

impl Archiving {
    /// The oldest files move to `archive` while the local files, excluding stubs, take more than `limit` bytes.
    #[must_use]
    pub fn new(archive: Arc<dyn Archive>, limit: u64) -> Self {
        let (failure, missing, closed) = Default::default();
        Self { remote: Arc::new(Remote::new(archive)), limit, failure, missing, closed }
    }
}

/// Moves a tier's oldest files to the archive, and deletes obsolete objects. A tier has one at a time.
#[derive(Debug)]
pub struct Archiver {
    tier: Tier,
    archiving: Arc<Archiving>,
    /// The objects' sizes by id, from the last listing and later uploads. `None` if a new listing is needed.
    objects: Option<BTreeMap<u64, u64>>,
    rounds: u32,
}

/// The reason why a file was not archived.
enum MoveError {
    /// This file is unreadable, but others may be archived.
    Unreadable(String),
    /// The failure would affect every file.
    Fatal(String),
}

impl Tier {
    /// The worker that moves this tier's files to its archive, if it has one.
    #[must_use]
    pub fn archiver(&self) -> Option<Archiver> {
        Some(Archiver { tier: self.clone(), archiving: self.0.archiving.clone()?, objects: None, rounds: 0 })
    }

    pub(in crate::ssd) fn remote(&self) -> Option<&Arc<Remote>> {
        self.0.archiving.as_ref().map(|archiving| &archiving.remote)
    }

    /// A warning about the archive with the next step, if anything is wrong.
    #[must_use]
    pub fn archive_warning(&self) -> Option<String> {
        let archiving = self.0.archiving.as_ref()?;
        let failure = archiving.failure.lock().clone();
        failure.or_else(|| archiving.missing.lock().clone()).or_else(|| archiving.remote.last_error())
    }

    /// Stops the archiver. On return it no longer changes the folder, so another tier may be opened there.
    pub fn stop_archiving(&self) {
        if let Some(archiving) = &self.0.archiving {
            archiving.closed.store(true, Ordering::SeqCst);
            drop(self.0.state.lock());
        }
    }
}

impl Archiver {
    /// Whether the archiver was stopped, because its store is closed.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.archiving.closed.load(Ordering::SeqCst)
    }

    /// The tier's current warning about its archive ([`Tier::archive_warning`]).
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        self.tier.archive_warning()
    }

    /// Whether the last listing lacked any archived file.
    #[must_use]
    pub fn lacks_objects(&self) -> bool {
        self.archiving.missing.lock().is_some()
    }

    /// Does all pending work, blocking on the archive as needed. When idle, only every 600th round contacts the
    /// archive. Returns whether everything succeeded; if not, [`Archiver::warning`] gives the reason and the next round
    /// retries.
    pub fn round(&mut self) -> bool {
        self.rounds = (self.rounds + 1) % ROUNDS_PER_LISTING;
        let known = self.objects.take().filter(|_| self.rounds > 0 && self.archiving.remote.last_error().is_none());
        let result = known.map_or_else(|| self.list(), Ok).and_then(|mut objects| {
            self.check_for_missing(&objects);
            // Run every step even if one fails: without permission to delete, uploads can still free the disk.
            let deleted = self.delete_dead(&mut objects);
            // Replaced objects are deleted in the next round, so that reads in flight can finish.
            let compacted = self.compact(&mut objects);
            self.move_oldest(&mut objects).and(deleted).and(compacted).map(|()| objects)
        });
        *self.archiving.failure.lock() = result.as_ref().err().cloned();
        // While objects are missing, list again each round, so that the warning ends when they are restored.
        self.objects = result.ok().filter(|_| self.archiving.missing.lock().is_none());
        self.objects.is_some()
    }

    fn archive(&self) -> &dyn Archive {
        &*self.archiving.remote.archive
    }

    fn list(&self) -> Result<BTreeMap<u64, u64>, String> {
        let listed = self.archive().list().map_err(|error| {
            format!("SSD files stay on the disk, and archived records may not be readable: {error}")
        })?;
        self.archiving.remote.clear_error();
        Ok(listed.into_iter().filter_map(|(name, len)| Some((file_id(&name)?, len))).collect())
    }

    fn check_for_missing(&self, objects: &BTreeMap<u64, u64>) {
        let metas = self.tier.files().into_iter();
        let mut missing = metas.filter(|meta| meta.archived && objects.get(&meta.id) != Some(&meta.bytes));
        *self.archiving.missing.lock() = missing.next().map(|first| {
            format!(
                "{} archived files are missing or cut, the first is {}. Check the archive's address, bring them back, or \
                 replace the replica",
                1 + missing.count(),
                self.archive().describe(&file_name(first.id))
            )
        });
    }

    fn delete_dead(&self, objects: &mut BTreeMap<u64, u64>) -> Result<(), String> {
        // Under the lock, the file list is the durable one. Ids that this store has not assigned yet are left alone.
        let listed = self.tier.change(|state| Ok((state.next_id, self.tier.files())));
        let (next_id, files) = listed.map_err(|error| error.to_string())?;
        let is_dead = |id: &u64| files.binary_search_by_key(id, |meta| meta.id).is_err();
        let dead: Vec<u64> = objects.range(..next_id).map(|(id, _)| *id).filter(is_dead).collect();
        for id in dead.into_iter().take_while(|_| !self.is_stopped()) {
            let deleted = self.archive().delete(&file_name(id));
            deleted.map_err(|error| format!("trimmed records stay in the archive: {error}"))?;
            objects.remove(&id);
        }
        Ok(())
    }

    /// Rewrites archived files that are mostly dead, or small. The new files are local, and move like any others.
    fn compact(&self, objects: &mut BTreeMap<u64, u64>) -> Result<(), String> {
        for _ in 0..REWRITES_PER_ROUND {
            // A missing object must not hold up the others.
            let is_readable = |meta: &FileMeta| meta.archived && objects.get(&meta.id) == Some(&meta.bytes);
            self.tier.sample_archived(is_readable);
            let Some(plan) = self.tier.plan(is_readable).filter(|_| !self.is_stopped()) else { break };
            let object = plan.inputs[0].file.blocks_location().to_owned();
            let failed = |error| format!("trimmed records stay in {object}: {error}");
            let mut next = Rewrite::begin(&self.tier, plan);
            while let Some(rewrite) = next {
                next = rewrite.step(&self.tier, STEP_BYTES, &|| self.is_stopped()).map_err(failed)?;
                // Moves keep filling the disk. The round's last step reports uploads that fail.
                let _ = self.move_oldest(objects);
            }
        }
        Ok(())
    }

    fn move_oldest(&self, objects: &mut BTreeMap<u64, u64>) -> Result<(), String> {
        // Collect ids instead of files, because an open file keeps its space after it is removed.
        let mut sizes: Vec<_> = (self.tier.catalog().files.values().map(|entry| &entry.file))
            .filter(|file| !file.meta().archived)
            .map(|file| (file.meta().upto, file.meta().id, file.local_bytes()))
            .collect();
        // A compacted file has a new id and old records.
        sizes.sort_unstable();
        let mut local: u64 = sizes.iter().map(|(.., bytes)| bytes).sum();
        let mut result = Ok(());
        for (_, id, bytes) in sizes {
            if local <= self.archiving.limit || self.is_stopped() {
                break;
            }
            local -= bytes;
            let Some(file) = self.tier.file(id) else { continue };
            // A trim may remove the file at any moment. The next round then deletes the object.
            objects.insert(id, file.meta().bytes);
            match self.move_one(&file) {
                Ok(()) => {}
                Err(MoveError::Unreadable(why)) => result = result.and(Err(why)),
                Err(MoveError::Fatal(why)) => return Err(format!("SSD files stay on the disk: {why}")),
            }
        }
        result
    }

    fn move_one(&self, file: &SsdFile) -> Result<(), MoveError> {
        let name = file_name(file.meta().id);
        let bytes = file.meta().bytes;
        let unreadable = |why: String| MoveError::Unreadable(format!("{} stays on the disk: {why}", file.name()));
        // A stub with damaged indexes would be refused, so do not waste an upload.
        file.tables().map_err(|error| unreadable(error.to_string()))?;
        let mut source = Upload { file: &*file.reading, remaining: 0..bytes, crc: 0, failed: false };
        self.archive().put(&name, &mut source).map_err(|error| match source.failed {
            true => unreadable(error.to_string()),
            false => MoveError::Fatal(error.to_string()),
        })?;
        self.read_back(&name, bytes, source.crc).map_err(MoveError::Fatal)?;
        self.commit(file).map_err(|error| match error {
            SsdError::Refused(_) => unreadable(error.to_string()),
            _ => MoveError::Fatal(error.to_string()),
        })
    }

    /// Verifies an upload by its checksum. The local file cannot be compared, since a trim may have punched it.
    fn read_back(&self, name: &str, bytes: u64, wanted: u32) -> Result<(), String> {
        let mut crc = 0;
        for at in (0..bytes).step_by(READ_BACK_BYTES as usize) {
            let piece =
                self.archive().read(name, at..bytes.min(at + READ_BACK_BYTES)).map_err(|error| error.to_string())?;
            crc = crc32c_append(crc, &piece);
        }
        if crc == wanted {
            return Ok(());
        }
        Err(format!("{} does not read as it was written. Check the object store", self.archive().describe(name)))
    }

    /// Replaces an uploaded file by its stub.
    fn commit(&self, file: &SsdFile) -> Result<(), SsdError> {
        let tier = &self.tier;
        let id = file.meta().id;
        let folder = &*tier.0.folder;
        tier.change(|state| {
            let old = tier.catalog().files.get(&id).map(|entry| entry.handle.clone());
            let Some(old) = old.filter(|_| !self.is_stopped()) else { return Ok(()) };
            let listed = self.write_stub(file).and_then(|()| {
                let meta = FileMeta { archived: true, ..file.meta().clone() };
                let (archived, _) = tier.open_file(meta.clone())?;
                archived.file.tables()?;
                tier.save_manifest(state, &[meta], &[id]).map(|()| archived)
            });
            // After a final failure, the manifest on disk may need the stub.
            if listed.as_ref().is_err_and(|error| !matches!(error, SsdError::Failed { .. })) {
                let _ = folder.remove(&stub_name(id));
            }
            let Entry { file: archived, handle, .. } = listed?;
            tier.0.catalog.write().files.entry(id).and_modify(|entry| (entry.file, entry.handle) = (archived, handle));
            info!(file = file.name(), to = self.archive().describe(&file_name(id)), "archived");
            old.remove();
            tier.count_usage();
            Ok(())
        })
    }

    fn write_stub(&self, file: &SsdFile) -> Result<(), SsdError> {
        let folder = &*self.tier.0.folder;
        let name = stub_name(file.meta().id);
        let header = file.load(0, HEADER as u64)?;
        let rest = file.load(file.blocks_end(), file.meta().bytes - file.blocks_end())?;
        let write = || {
            let mut stub = folder.create(&name)?;
            stub.append(&header)?;
            stub.append(&rest)?;
            stub.sync()
        };
        write().map_err(|error| write_error(path(folder, &name), error))?;
        folder.sync().map_err(|source| SsdError::Failed { what: folder.describe(), source })
    }
}

/// Reads a file for its upload, and computes its checksum.
struct Upload<'a> {
    file: &'a dyn Reading,
    remaining: Range<u64>,
    /// The checksum of the bytes read so far.
    crc: u32,
    failed: bool,
}

impl Read for Upload<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = (self.remaining.end - self.remaining.start).min(into.len() as u64) as usize;
        self.file.read_at(self.remaining.start, &mut into[..len]).inspect_err(|_| self.failed = true)?;
        self.crc = crc32c_append(self.crc, &into[..len]);
        self.remaining.start += len as u64;
        Ok(len)
    }
}
