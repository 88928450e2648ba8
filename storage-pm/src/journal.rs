//! The tag journal ([`JournalStore`]): a list of files beside the SSD files, and a *tail* in memory.
//!
//! A background job turns the tail into a file. A checkpoint lists the durable files and contains the tail, so it
//! relies on no job. A file is removed once a checkpoint that omits it is durable.
//!
//! A file `ID.journal` has only the journal's bytes. Its length and CRC32C are in the checkpoint. So are those of each
//! page file, `ID.pages`, which an opening does not read.

mod pages;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};

use bytes::Bytes;
use flexlog_planted::planted_bug;
use flexlog_protocol::Time;
use flexlog_protocol::checksum::{crc32c, crc32c_append};
use flexlog_protocol::journal::{JOURNAL_CHUNK_BYTES, JournalReady, JournalStore, JournalWrite, PageReader};
use flexlog_protocol::media::Background;
use rustc_hash::FxHashSet;
use tracing::warn;

use crate::codec::{JournalFile, SavedJournal};
use crate::layout::LogAddress;
use crate::offload::PAUSE_MICROS;
use crate::ssd::{Folder, Refusal, SsdError, lacks_descriptor, write_error};
use pages::PageFiles;

/// The chunks in memory at which a rewrite or a checkpoint should wait for a job.
const MAX_TAIL_CHUNKS: usize = 8;
/// The same for page files.
const MAX_UNWRITTEN_FILES: usize = 8;
/// The lowest id of a page file. The ids below it are those of the other files.
const FIRST_PAGE_FILE: u64 = 1 << 63;
/// The most files that one job removes.
const REMOVALS_PER_JOB: usize = 64;
/// The least time between two checks of a file for damage, in microseconds.
const CHECK_MICROS: u64 = 10_000_000;

fn has_pages(id: u64) -> bool {
    id >= FIRST_PAGE_FILE
}

fn name_of(id: u64) -> String {
    format!("{id:016x}.{}", if has_pages(id) { "pages" } else { "journal" })
}

fn id_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.split_once('.')?.0, 16).ok().filter(|id| name_of(*id) == name)
}

/// The bytes of a checkpoint's journal, and the reader of its pages.
pub(crate) fn read(folder: &Arc<dyn Folder>, saved: &SavedJournal) -> Result<(Vec<u8>, Arc<dyn PageReader>), Refusal> {
    let mut bytes = Vec::new();
    for file in saved.files.iter().filter(|file| !has_pages(file.id)) {
        read_file(&**folder, *file, &mut bytes)?;
    }
    bytes.extend_from_slice(&saved.tail);
    Ok((bytes, Arc::new(PageFiles(Arc::clone(folder)))))
}

/// Appends a file's bytes to `into`, and checks them.
pub(crate) fn read_file(folder: &dyn Folder, listed: JournalFile, into: &mut Vec<u8>) -> Result<(), Refusal> {
    let name = name_of(listed.id);
    let file = format!("{}/{name}", folder.describe());
    let damaged = |what| Refusal::Damaged { file: file.clone(), offset: 0, what };
    let unreadable = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => damaged("this part of the tag journal is missing"),
        _ => Refusal::Io { file: file.clone(), source },
    };
    let reader = folder.open(&name).map_err(unreadable)?;
    let found = reader.len().map_err(unreadable)?;
    if found != listed.len {
        return Err(Refusal::Length { file, found, wanted: listed.len });
    }
    let start = into.len();
    into.resize(start + found as usize, 0);
    reader.read_at(0, &mut into[start..]).map_err(unreadable)?;
    if crc32c(&into[start..]) != listed.crc {
        return Err(damaged("the checksum of this part of the tag journal does not match"));
    }
    Ok(())
}

fn write_file(folder: &dyn Folder, id: u64, chunks: &[Bytes]) -> io::Result<JournalFile> {
    let mut writer = folder.create(&name_of(id))?;
    let mut file = JournalFile { id, len: 0, crc: 0 };
    for chunk in chunks {
        writer.append(chunk)?;
        file.len += chunk.len() as u64;
        file.crc = crc32c_append(file.crc, chunk);
    }
    writer.sync()?;
    planted_bug!(JournalNameNotSynced => return Ok(file));
    folder.sync()?;
    Ok(file)
}

/// The journal, or its replacement.
#[derive(Debug, Default)]
struct Contents {
    files: Vec<JournalFile>,
    tail: Vec<Bytes>,
    tail_bytes: usize,
    /// The id of the file that is being written, and how many chunks of the tail it gets.
    writing: Option<(u64, usize)>,
    /// The page files that are not durable yet.
    unwritten: Vec<(u64, Bytes)>,
}

impl Contents {
    fn push(&mut self, chunk: Bytes) {
        self.tail_bytes += chunk.len();
        self.tail.push(chunk);
    }

    fn ids(&self) -> impl Iterator<Item = u64> {
        self.files.iter().map(|file| file.id)
    }
}

/// The result of a job.
#[derive(Debug)]
struct Outcome {
    written: Vec<(u64, io::Result<JournalFile>)>,
    is_damaged: bool,
}

/// The journal of one store.
#[derive(Debug)]
pub(crate) struct Journal {
    folder: Arc<dyn Folder>,
    chunk_bytes: usize,
    current: Contents,
    rewrite: Contents,
    is_attached: bool,
    next_id: u64,
    next_page_file: u64,
    /// Replaced page files that the replica may still read.
    retained: Vec<u64>,
    /// Replaced files, which the last checkpoint may still list.
    replaced: Vec<u64>,
    /// Files to remove once the log is durable up to an address.
    removable: VecDeque<(LogAddress, u64)>,
    running: Option<Receiver<Outcome>>,
    /// After a write found the disk full, the earliest time of the next.
    pause_until: Option<Time>,
    /// The number of checks for damage so far, and the earliest time of the next.
    checks: usize,
    check_at: Time,
    is_damaged: bool,
}

impl Journal {
    /// Opens the journal of a durable checkpoint. Also returns its bytes.
    pub(crate) fn open(folder: Arc<dyn Folder>, saved: SavedJournal) -> Result<(Self, Vec<u8>), Refusal> {
        let (bytes, _) = read(&folder, &saved)?;
        let mut current = Contents { files: saved.files, ..Contents::default() };
        current.push(saved.tail.into());
        let names = folder.list().map_err(|source| Refusal::Io { file: folder.describe(), source })?;
        let mut ids: Vec<u64> = names.iter().filter_map(|name| id_of(name)).collect();
        ids.sort_unstable();
        let listed: FxHashSet<u64> = current.ids().collect();
        // A listed page file may be missing, and its id is used all the same.
        let all = || ids.iter().chain(&listed);
        let journal = Self {
            folder,
            chunk_bytes: JOURNAL_CHUNK_BYTES,
            current,
            rewrite: Contents::default(),
            is_attached: false,
            next_id: all().filter(|id| !has_pages(**id)).max().map_or(1, |id| id + 1),
            next_page_file: all().max().map_or(0, |id| id.wrapping_add(1)).max(FIRST_PAGE_FILE),
            retained: Vec::new(),
            replaced: Vec::new(),
            removable: ids
                .into_iter()
                .filter(|id| !listed.contains(id))
                .map(|id| (LogAddress::default(), id))
                .collect(),
            running: None,
            pause_until: None,
            checks: 0,
            check_at: Time::default(),
            is_damaged: false,
        };
        Ok((journal, bytes))
    }

    /// The length of the journal's files, without its page files.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.current.files.iter().filter(|file| !has_pages(file.id)).map(|file| file.len).sum()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.file_bytes() + self.current.tail_bytes as u64
    }

    /// The journal for the checkpoint that is being written, if it was attached.
    pub(crate) fn take_attached(&mut self) -> Option<SavedJournal> {
        let Contents { files, tail, .. } = &self.current;
        std::mem::take(&mut self.is_attached).then(|| SavedJournal { files: files.clone(), tail: tail.concat() })
    }

    /// Notes a checkpoint that ends at `end`.
    pub(crate) fn on_checkpoint(&mut self, has_journal: bool, end: LogAddress) {
        if !has_journal {
            self.replace_with(Contents::default());
        }
        planted_bug!(JournalRemovedBeforeCheckpoint => let end = LogAddress::default());
        self.removable.extend(self.replaced.drain(..).map(|id| (end, id)));
    }

    fn replace_with(&mut self, contents: Contents) {
        for id in std::mem::replace(&mut self.current, contents).ids() {
            if has_pages(id) { &mut self.retained } else { &mut self.replaced }.push(id);
        }
    }

    /// Whether a checkpoint would free files.
    pub(crate) fn has_replaced_files(&self) -> bool {
        !self.replaced.is_empty()
    }

    /// Whether a checkpoint would have to contain a long tail, which a job is about to write.
    pub(crate) fn is_behind(&self) -> bool {
        self.current.tail_bytes > MAX_TAIL_CHUNKS * self.chunk_bytes && self.pause_until.is_none()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.pause_until
    }

    /// Starts the next job, if there is work. The log is durable below `durable`.
    pub(crate) fn start_job(&mut self, now: Time, durable: LogAddress) -> Option<Background> {
        let mut writes = Vec::new();
        for contents in [&mut self.current, &mut self.rewrite] {
            if contents.tail_bytes >= self.chunk_bytes && self.pause_until.is_none() {
                contents.writing = Some((self.next_id, contents.tail.len()));
                writes.push((self.next_id, contents.tail.clone()));
                self.next_id += 1;
            }
        }
        if self.pause_until.is_none() {
            writes.extend(self.rewrite.unwritten.iter().map(|(id, bytes)| (*id, vec![bytes.clone()])));
        }
        let removals = std::iter::from_fn(|| self.removable.pop_front_if(|(address, _)| *address <= durable));
        let removals: Vec<_> = removals.take(REMOVALS_PER_JOB).map(|(_, id)| name_of(id)).collect();
        let mut check = None;
        if !self.current.files.is_empty() && self.check_at <= now {
            check = Some(self.current.files[self.checks % self.current.files.len()]);
            self.checks += 1;
            self.check_at = now.after(CHECK_MICROS);
        }
        if writes.is_empty() && removals.is_empty() && check.is_none() {
            return None;
        }
        let folder = Arc::clone(&self.folder);
        let (sender, receiver) = sync_channel(1);
        self.running = Some(receiver);
        Some(Box::new(move || {
            for name in removals {
                if let Some(error) = folder.remove(&name).err().filter(|it| it.kind() != io::ErrorKind::NotFound) {
                    warn!(folder = folder.describe(), name, %error, "cannot remove a file; the next start tries again");
                }
            }
            let written = writes.iter().map(|(id, chunks)| (*id, write_file(&*folder, *id, chunks))).collect();
            let is_damaged = check.is_some_and(|file| is_damaged(&*folder, file));
            // The send fails only if the store was dropped.
            let _ = sender.send(Outcome { written, is_damaged });
        }))
    }

    /// Applies the outcome of the running job, if it has finished. Returns whether it has.
    ///
    /// # Errors
    /// A write failed, and not for lack of space. This is final.
    pub(crate) fn finish_job(&mut self, now: Time) -> io::Result<bool> {
        self.pause_until.take_if(|until| *until <= now);
        let outcome = match self.running.as_ref().map(Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => return Ok(false),
            Some(Err(_)) => return Err(io::Error::other("a job on the tag journal ended without a result")),
            Some(Ok(outcome)) => outcome,
        };
        self.running = None;
        self.is_damaged |= outcome.is_damaged;
        for (id, result) in outcome.written {
            if let Ok(file) = result
                && self.rewrite.unwritten.extract_if(.., |(own, _)| *own == id).count() > 0
            {
                self.rewrite.files.push(file);
                continue;
            }
            let mut both = [&mut self.current, &mut self.rewrite].into_iter();
            let owner = both.find_map(|it| Some((it.writing.take_if(|(own, _)| *own == id)?.1, it)));
            match (result.map_err(|error| write_error(self.folder.describe(), error)), owner) {
                (Ok(file), Some((chunks, contents))) => {
                    contents.tail.drain(..chunks);
                    contents.tail_bytes -= file.len as usize;
                    contents.files.push(file);
                    continue;
                }
                // Its journal was replaced meanwhile.
                (Ok(_), None) => {}
                (Err(error @ SsdError::Full { .. }), _) => {
                    warn!(%error, "changes to tags stay in the area");
                    self.pause_until = Some(now.after(PAUSE_MICROS));
                }
                (Err(error), _) => return Err(io::Error::other(error)),
            }
            self.removable.push_front((LogAddress::default(), id));
        }
        Ok(true)
    }
}

fn is_damaged(folder: &dyn Folder, file: JournalFile) -> bool {
    match read_file(folder, file, &mut Vec::new()) {
        Ok(()) => false,
        Err(Refusal::Io { source, .. }) if lacks_descriptor(&source) => false,
        Err(_) => {
            let (folder, name) = (folder.describe(), name_of(file.id));
            warn!(folder, name, "a file of the tag journal is damaged, which starts a rewrite; check the disk");
            true
        }
    }
}

impl JournalStore for Journal {
    fn set_chunk_bytes(&mut self, bytes: usize) {
        self.chunk_bytes = bytes;
    }

    fn write_journal(&mut self, write: JournalWrite) {
        match write {
            JournalWrite::Append(chunk) => self.current.push(chunk),
            JournalWrite::BeginRewrite => {
                self.removable.extend(std::mem::take(&mut self.rewrite).ids().map(|id| (LogAddress::default(), id)));
            }
            JournalWrite::AppendToRewrite(chunk) => self.rewrite.push(chunk),
            JournalWrite::AddPageFile(id, bytes) => {
                debug_assert!(id >= self.next_page_file);
                self.next_page_file = id.wrapping_add(1);
                self.rewrite.unwritten.push((id, bytes));
            }
            JournalWrite::ReleasePageFiles(ids) => {
                self.replaced.extend(self.retained.extract_if(.., |id| ids.contains(id)));
            }
            JournalWrite::FinishRewrite => {
                let rewrite = std::mem::take(&mut self.rewrite);
                self.replace_with(rewrite);
                self.is_damaged = false;
            }
            JournalWrite::Attach => self.is_attached = true,
        }
    }

    fn ready(&self) -> Option<JournalReady> {
        let Contents { tail_bytes, unwritten, .. } = &self.rewrite;
        let is_full = self.pause_until.is_some();
        // A rewrite keeps pace with the changes, which it gets too. On a full disk it ends in memory.
        let has_room = *tail_bytes < (MAX_TAIL_CHUNKS * self.chunk_bytes).max(2 * self.current.tail_bytes)
            && unwritten.len() < MAX_UNWRITTEN_FILES;
        (is_full || has_room).then_some(JournalReady {
            is_damaged: self.is_damaged,
            is_writing_pages: !unwritten.is_empty(),
            is_full,
            unused_file: self.next_page_file,
        })
    }

    fn pages(&self) -> Arc<dyn PageReader> {
        Arc::new(PageFiles(Arc::clone(&self.folder)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ssd::SimFolder;

    #[test]
    fn a_rewrite_waits_for_a_slow_disk_but_not_for_a_full_one() {
        let (mut journal, _) = Journal::open(Arc::new(SimFolder::new()), SavedJournal::default()).unwrap();
        journal.set_chunk_bytes(1);
        journal.write_journal(JournalWrite::AppendToRewrite(vec![0; MAX_TAIL_CHUNKS].into()));
        assert!(journal.ready().is_none());
        journal.pause_until = Some(Time::default());
        assert!(journal.ready().is_some_and(|ready| ready.is_full));
    }
}
