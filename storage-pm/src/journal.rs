//! The tag journal ([`JournalStore`]): a list of files beside the SSD files, and a *tail* in memory.
//!
//! A background job turns the tail into a file. A checkpoint lists the durable files and contains the tail, so it
//! relies on no job. A file is removed once a checkpoint that omits it is durable.
//!
//! A file `ID.journal` has only the journal's bytes. Its length and CRC32C are in the checkpoint.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};

use bytes::Bytes;
use flexlog_planted::planted_bug;
use flexlog_protocol::Time;
use flexlog_protocol::checksum::{crc32c, crc32c_append};
use flexlog_protocol::journal::{JOURNAL_CHUNK_BYTES, JournalStore, JournalWrite};
use flexlog_protocol::media::Background;
use rustc_hash::FxHashSet;
use tracing::warn;

use crate::codec::{JournalFile, SavedJournal};
use crate::layout::LogAddress;
use crate::offload::PAUSE_MICROS;
use crate::ssd::{Folder, Refusal, SsdError, lacks_descriptor, write_error};

/// The chunks in memory at which a rewrite or a checkpoint should wait for a job.
const MAX_TAIL_CHUNKS: usize = 8;
/// The most files that one job removes.
const REMOVALS_PER_JOB: usize = 64;
/// The least time between two checks of a file for damage, in microseconds.
const CHECK_MICROS: u64 = 10_000_000;

fn name_of(id: u64) -> String {
    format!("{id:016x}.journal")
}

fn id_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_suffix(".journal")?, 16).ok().filter(|id| name_of(*id) == name)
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
        let mut bytes = Vec::new();
        for file in &saved.files {
            read_file(&*folder, *file, &mut bytes)?;
        }
        bytes.extend_from_slice(&saved.tail);
        let mut current = Contents { files: saved.files, ..Contents::default() };
        current.push(saved.tail.into());
        let names = folder.list().map_err(|source| Refusal::Io { file: folder.describe(), source })?;
        let mut ids: Vec<u64> = names.iter().filter_map(|name| id_of(name)).collect();
        ids.sort_unstable();
        let listed: FxHashSet<u64> = current.ids().collect();
        let journal = Self {
            folder,
            chunk_bytes: JOURNAL_CHUNK_BYTES,
            current,
            rewrite: Contents::default(),
            is_attached: false,
            next_id: ids.last().map_or(1, |id| id.wrapping_add(1)),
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

    /// The length of the journal's files.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.current.files.iter().map(|file| file.len).sum()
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
            self.replaced.extend(std::mem::take(&mut self.current).ids());
        }
        planted_bug!(JournalRemovedBeforeCheckpoint => let end = LogAddress::default());
        self.removable.extend(self.replaced.drain(..).map(|id| (end, id)));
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
            warn!(
                folder,
                name, "a file of the tag journal is damaged, and is written again from memory; check the disk"
            );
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
            JournalWrite::FinishRewrite => {
                self.replaced.extend(self.current.ids());
                self.current = std::mem::take(&mut self.rewrite);
                self.is_damaged = false;
            }
            JournalWrite::Attach => self.is_attached = true,
        }
    }

    fn is_ready_for_rewrite(&self) -> bool {
        // A rewrite keeps pace with the changes, which it gets too. On a full disk it ends in memory.
        self.pause_until.is_some()
            || self.rewrite.tail_bytes < (MAX_TAIL_CHUNKS * self.chunk_bytes).max(2 * self.current.tail_bytes)
    }

    fn is_damaged(&self) -> bool {
        self.is_damaged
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
        assert!(!journal.is_ready_for_rewrite());
        journal.pause_until = Some(Time::default());
        assert!(journal.is_ready_for_rewrite());
    }
}
