//! Moves the oldest files to the archive, [compacts](super::compaction) them, and deletes the objects of removed files.
//!
//! This is for a thread of its own, which holds no lock while it waits for the archive: moves and trims go on meanwhile. A file
//! is uploaded and read back, its stub is made durable, then the manifest says that it is archived, and only then is it removed.
//! After a crash the manifest tells which of file and stub is left over, and an upload is done again. An object is deleted only
//! when the durable manifest has lost its id, which is never used again; so no note of what is to be deleted is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flexlog_protocol::checksum::crc32c_append;
use parking_lot::Mutex;
use tracing::{info, warn};

use super::Tier;
use super::compaction::{TrimPoints, live_records};
use crate::ssd::archive::{Archive, CHUNK, Remote, stub_name};
use crate::ssd::error::{SsdError, write_error};
use crate::ssd::file::SsdFile;
use crate::ssd::folder::Reading;
use crate::ssd::format::{HEADER, file_id, file_name};
use crate::ssd::manifest::{FileMeta, path};

/// After so many rounds the archive is listed again, to see that it still has every file.
const ROUNDS_A_LIST: u32 = 600;
/// The most files that one round compacts. Their successors stay on the disk until the round uploads them.
const COMPACTIONS_PER_ROUND: usize = 16;
/// Bytes that are read back at once.
const READ_BACK: u64 = 8 * CHUNK;

/// A tier's archive.
#[derive(Debug)]
pub struct Archiving {
    pub(super) remote: Arc<Remote>,
    limit: u64,
    /// Why the last round failed.
    failure: Mutex<Option<String>>,
    /// What the last list lacked.
    lacking: Mutex<Option<String>>,
    closed: AtomicBool,
    /// The files that the last trim found to be mostly trimmed, by id.
    pub(super) sparse: Mutex<BTreeMap<u64, TrimPoints>>,
}

impl Archiving {
    /// While the files in the folder take more than `limit` bytes, stubs not counted, the oldest is to move to `archive`.
    #[must_use]
    pub fn new(archive: Arc<dyn Archive>, limit: u64) -> Self {
        let (failure, lacking, closed, sparse) = Default::default();
        Self { remote: Arc::new(Remote::new(archive)), limit, failure, lacking, closed, sparse }
    }
}

/// Moves a tier's oldest files to the archive, and deletes obsolete objects. A tier has one at a time.
#[derive(Debug)]
pub struct Archiver {
    tier: Tier,
    archiving: Arc<Archiving>,
    /// The objects by id, and their bytes, as listed and written since. `None`: they are to be listed.
    objects: Option<BTreeMap<u64, u64>>,
    rounds: u32,
    /// Files that cannot be compacted because of damage, so that they are not downloaded again.
    damaged: BTreeSet<u64>,
}

/// Why a file stays.
enum Stays {
    /// It cannot be read; others may be.
    Unreadable(String),
    /// So would any other.
    All(String),
}

impl Tier {
    /// What moves this tier's files to its archive, if it has one.
    #[must_use]
    pub fn archiver(&self) -> Option<Archiver> {
        Some(Archiver {
            tier: self.clone(),
            archiving: self.0.archiving.clone()?,
            objects: None,
            rounds: 0,
            damaged: BTreeSet::new(),
        })
    }

    /// What is wrong with the archive, and what to do.
    #[must_use]
    pub fn archive_warning(&self) -> Option<String> {
        let archiving = self.0.archiving.as_ref()?;
        let failure = archiving.failure.lock().clone();
        failure.or_else(|| archiving.lacking.lock().clone()).or_else(|| archiving.remote.away())
    }

    /// When this returns the archiver changes the folder no more, so another tier may be opened in it.
    pub fn stop_archiving(&self) {
        if let Some(archiving) = &self.0.archiving {
            archiving.closed.store(true, Ordering::SeqCst);
            drop(self.0.changes.lock());
        }
    }
}

impl Archiver {
    /// Whether there will be nothing to do any more: its store is gone.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.archiving.closed.load(Ordering::SeqCst)
    }

    /// See [`Tier::archive_warning`].
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        self.tier.archive_warning()
    }

    /// Does all that is due, and waits for the archive as long as that takes. Where nothing is due, only every 600th round
    /// asks the archive anything. Returns whether all was done; if not, [`Archiver::warning`] says why, and the next round
    /// tries again.
    pub fn round(&mut self) -> bool {
        self.rounds = (self.rounds + 1) % ROUNDS_A_LIST;
        let known = self.objects.take().filter(|_| self.rounds > 0 && self.archiving.remote.away().is_none());
        let done = known.map_or_else(|| self.list(), Ok).and_then(|mut objects| {
            self.note_lacking(&objects);
            // One that may not delete can still make room on the disk, and the other way round.
            let deleted = self.delete_dead(&mut objects);
            // Replaced objects are deleted in the next round, so that reads in flight can finish.
            let compacted = self.compact(&objects);
            self.move_oldest(&mut objects).and(deleted).and(compacted).map(|()| objects)
        });
        *self.archiving.failure.lock() = done.as_ref().err().cloned();
        // What lacks is looked for again, so that the warning ends when it is back.
        self.objects = done.ok().filter(|_| self.archiving.lacking.lock().is_none());
        self.objects.is_some()
    }

    fn archive(&self) -> &dyn Archive {
        &*self.archiving.remote.archive
    }

    fn list(&self) -> Result<BTreeMap<u64, u64>, String> {
        let listed = self.archive().list().map_err(|error| {
            format!("SSD files stay on the disk, and archived records may not be readable: {error}")
        })?;
        self.archiving.remote.has_answered();
        Ok(listed.into_iter().filter_map(|(name, len)| Some((file_id(&name)?, len))).collect())
    }

    fn note_lacking(&self, objects: &BTreeMap<u64, u64>) {
        let files = self.tier.snapshot();
        let metas = files.iter().map(|file| file.meta());
        let mut lacking = metas.filter(|meta| meta.archived && objects.get(&meta.id) != Some(&meta.bytes));
        *self.archiving.lacking.lock() = lacking.next().map(|first| {
            format!(
                "{} archived files are missing or cut, the first is {}. Check the archive's address, bring them back, or \
                 replace the replica",
                1 + lacking.count(),
                self.archive().describe(&file_name(first.id))
            )
        });
    }

    fn delete_dead(&self, objects: &mut BTreeMap<u64, u64>) -> Result<(), String> {
        // Under the lock the list of files is the durable one. An id that this store has not given yet is none of its business.
        let listed = self.tier.change(|changes| Ok((changes.next_id, self.tier.snapshot())));
        let (next_id, files) = listed.map_err(|error| error.to_string())?;
        let is_dead = |id: &u64| files.binary_search_by_key(id, |file| file.meta().id).is_err();
        let dead: Vec<u64> = objects.range(..next_id).map(|(id, _)| *id).filter(is_dead).collect();
        for id in dead.into_iter().take_while(|_| !self.is_stopped()) {
            let deleted = self.archive().delete(&file_name(id));
            deleted.map_err(|error| format!("trimmed records stay in the archive: {error}"))?;
            objects.remove(&id);
        }
        Ok(())
    }

    /// Rewrites archived files that are mostly trimmed.
    fn compact(&mut self, objects: &BTreeMap<u64, u64>) -> Result<(), String> {
        let archiving = Arc::clone(&self.archiving);
        let points_of = |id| archiving.sparse.lock().get(&id).cloned();
        // A missing or damaged object must not hold up the others.
        let is_readable = |meta: &FileMeta| {
            meta.archived && objects.get(&meta.id) == Some(&meta.bytes) && !self.damaged.contains(&meta.id)
        };
        let due: Vec<_> = (self.tier.snapshot().iter().filter(|file| is_readable(file.meta())))
            .filter_map(|file| Some((Arc::clone(file), points_of(file.meta().id)?)))
            .take(COMPACTIONS_PER_ROUND)
            .collect();
        for (file, points) in due {
            let id = file.meta().id;
            let object = file.place_of_blocks();
            let failed = |why: String| format!("trimmed records stay in {object}: {why}");
            let Some(records) = live_records(&file, &points).map_err(|error| failed(error.to_string()))? else {
                warn!(object, "a damaged object is not compacted: replace the replica to free its space");
                self.damaged.insert(id);
                continue;
            };
            let rewritten = self.tier.rewrite(&file, records, || points_of(id).filter(|_| !self.is_stopped()));
            rewritten.map_err(|error| failed(error.to_string()))?;
        }
        Ok(())
    }

    fn move_oldest(&self, objects: &mut BTreeMap<u64, u64>) -> Result<(), String> {
        // Not the files themselves: one that is open keeps its space after it is removed.
        let mut sizes: Vec<_> = (self.tier.snapshot().iter().filter(|file| !file.meta().archived))
            .map(|file| (file.meta().upto, file.meta().id, file.local_bytes()))
            .collect();
        // A compacted file has a new id and old records.
        sizes.sort_unstable();
        let mut local: u64 = sizes.iter().map(|(.., bytes)| bytes).sum();
        let mut done = Ok(());
        for (_, id, bytes) in sizes {
            if local <= self.archiving.limit || self.is_stopped() {
                break;
            }
            local -= bytes;
            let Some(file) = self.tier.snapshot().iter().find(|file| file.meta().id == id).cloned() else { continue };
            // A trim removes the file at any moment; then the next round deletes the object.
            objects.insert(id, file.meta().bytes);
            match self.move_one(&file) {
                Ok(()) => {}
                Err(Stays::Unreadable(why)) => done = done.and(Err(why)),
                Err(Stays::All(why)) => return Err(format!("SSD files stay on the disk: {why}")),
            }
        }
        done
    }

    fn move_one(&self, file: &SsdFile) -> Result<(), Stays> {
        let (name, bytes) = (file_name(file.meta().id), file.meta().bytes);
        let unreadable = |why: String| Stays::Unreadable(format!("{} stays on the disk: {why}", file.name()));
        // A stub of damaged indexes would be refused, after an upload in vain.
        file.index().map_err(|error| unreadable(error.to_string()))?;
        let mut source = Source { file: &*file.reading, left: 0..bytes, crc: 0, failed: false };
        self.archive().put(&name, &mut source).map_err(|error| match source.failed {
            true => unreadable(error.to_string()),
            false => Stays::All(error.to_string()),
        })?;
        self.read_back(&name, bytes, source.crc).map_err(Stays::All)?;
        self.commit(file).map_err(|error| match error {
            SsdError::Refused(_) => unreadable(error.to_string()),
            _ => Stays::All(error.to_string()),
        })
    }

    /// By checksum, not against the file: a trim may have punched that since.
    fn read_back(&self, name: &str, bytes: u64, wanted: u32) -> Result<(), String> {
        let mut crc = 0;
        for at in (0..bytes).step_by(READ_BACK as usize) {
            let piece = self.archive().read(name, at..bytes.min(at + READ_BACK)).map_err(|error| error.to_string())?;
            crc = crc32c_append(crc, &piece);
        }
        if crc == wanted {
            return Ok(());
        }
        Err(format!("{} does not read as it was written. Check the object store", self.archive().describe(name)))
    }

    /// Puts a stub in the place of a file that the archive has.
    fn commit(&self, file: &SsdFile) -> Result<(), SsdError> {
        let (tier, id) = (&self.tier, file.meta().id);
        let folder = &*tier.0.folder;
        tier.change(|changes| {
            let mut files = tier.snapshot().to_vec();
            let at = files.iter().position(|listed| listed.meta().id == id);
            let Some(at) = at.filter(|_| !self.is_stopped()) else { return Ok(()) };
            let listed = self.write_stub(file).and_then(|()| {
                let meta = FileMeta { archived: true, ..file.meta().clone() };
                let archived = SsdFile::open_with(folder, tier.0.store, meta, Some(&self.archiving.remote))?;
                archived.index()?;
                files[at] = Arc::new(archived);
                tier.manifest(changes.next_id, &files).save(folder)
            });
            // After a failure for good the manifest on the disk may need the stub.
            if listed.as_ref().is_err_and(|error| !matches!(error, SsdError::Failed { .. })) {
                let _ = folder.remove(&stub_name(id));
            }
            listed?;
            *tier.0.files.write() = Arc::new(files);
            info!(file = file.name(), to = self.archive().describe(&file_name(id)), "archived");
            // Where this fails, the next open does it.
            if let Err(error) = folder.remove(&file_name(id)) {
                warn!(file = file.name(), %error, "cannot remove a file that is not needed");
            }
            Ok(())
        })
    }

    fn write_stub(&self, file: &SsdFile) -> Result<(), SsdError> {
        let (folder, name) = (&*self.tier.0.folder, stub_name(file.meta().id));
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

/// A file on its way to the archive.
struct Source<'a> {
    file: &'a dyn Reading,
    left: Range<u64>,
    /// Of all that was read.
    crc: u32,
    failed: bool,
}

impl Read for Source<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = (self.left.end - self.left.start).min(into.len() as u64) as usize;
        self.file.read_at(self.left.start, &mut into[..len]).inspect_err(|_| self.failed = true)?;
        self.crc = crc32c_append(self.crc, &into[..len]);
        self.left.start += len as u64;
        Ok(len)
    }
}
