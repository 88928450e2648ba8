//! The tier's interface to the archive: remote objects of one store, which may be unreachable for any length of time.
//!
//! An archived file consists of an object with all of its bytes, and a local *stub*: the file without its blocks.
//!
//! ```text
//! header        0..64    as in the file
//! the rest     64..      the file after its last block: regions and footer
//! ```
//!
//! Opening, trimming and index lookups therefore never contact the archive; only blocks are read from it. Any failure
//! to read a block is [`Unavailable`], never damage, since even a missing object may mean a wrong address. Bytes that
//! do arrive are checked like those of any file.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::folder::Reading;
use super::format::{FOOTER, HEADER, file_name};
use super::manifest::FileMeta;

/// The size of a read from the archive that continues the previous one. It takes about as long as reading one block.
pub(super) const CHUNK: u64 = 1 << 20;
/// The number of chunks cached in memory.
const CACHED_CHUNKS: usize = 32;

/// The objects of one store. Names contain no separators. Every call MUST end within a bounded time, and its error MUST
/// name the object and the next step.
pub trait Archive: Send + Sync + Debug {
    /// Uploads the contents of `from`, replacing any object of this name. The object MUST be durable on return.
    ///
    /// # Errors
    /// After an error, the archive has either the old object or the complete new one.
    fn put(&self, name: &str, from: &mut dyn Read) -> io::Result<()>;

    /// Reads exactly the bytes in `range`.
    ///
    /// # Errors
    /// The bytes are currently unavailable.
    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>>;

    /// The names and sizes of all objects. The list MUST include every object whose `put` has returned.
    ///
    /// # Errors
    /// The list is currently unavailable.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;

    /// Removes an object, if it exists.
    ///
    /// # Errors
    /// The object may still exist.
    fn delete(&self, name: &str) -> io::Result<()>;

    /// The full address of an object, for messages.
    fn describe(&self, name: &str) -> String;
}

/// Wrapped in an I/O error if the archive did not return the bytes. It does not imply damage.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unavailable(String);

impl Unavailable {
    pub(super) fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

/// An archive with a cache of recently read chunks.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(super) archive: Arc<dyn Archive>,
    /// Each with its file's id and its offset, the newest first.
    chunks: Mutex<VecDeque<(u64, u64, Bytes)>>,
    /// The error of the last read, until the archive answers again.
    last_error: Mutex<Option<String>>,
    /// Held by the one reader that retries during an outage. The others fail at once, because their threads also serve
    /// local files.
    retry_lock: Mutex<()>,
    /// Whether the first failure is final, with no retry.
    strict: bool,
}

impl Remote {
    pub(super) fn new(archive: Arc<dyn Archive>) -> Self {
        Self {
            archive,
            chunks: Mutex::default(),
            last_error: Mutex::default(),
            retry_lock: Mutex::default(),
            strict: false,
        }
    }

    /// A remote that gives up after the first failure, for a full verification, which one failure invalidates.
    pub(crate) fn strict(archive: Arc<dyn Archive>) -> Arc<Self> {
        Arc::new(Self { strict: true, ..Self::new(archive) })
    }

    /// The error of the last read, unless the archive has answered since.
    pub(crate) fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    pub(super) fn clear_error(&self) {
        *self.last_error.lock() = None;
    }

    /// Bytes from the start of `range` on. A sequential reader gets a whole chunk, up to `limit`.
    fn chunk(&self, id: u64, mut range: Range<u64>, limit: u64) -> Result<Bytes, Unavailable> {
        let at = range.start;
        for (_, start, chunk) in self.chunks.lock().iter().filter(|(of, start, _)| *of == id && *start <= at) {
            let end = start + chunk.len() as u64;
            if at < end {
                return Ok(chunk.slice((at - start) as usize..));
            }
            // A reader of a tag skips blocks.
            if at < end + CHUNK / 8 {
                range.end = range.end.max(limit.min(at + CHUNK));
            }
        }
        let acquire = |why| self.retry_lock.try_lock().filter(|_| !self.strict).ok_or(Unavailable(why));
        let _guard = self.last_error().map(acquire).transpose()?;
        let read = self.archive.read(&file_name(id), range).map_err(|error| error.to_string());
        *self.last_error.lock() = read.as_ref().err().cloned();
        let chunk = Bytes::from(read.map_err(Unavailable)?);
        let mut chunks = self.chunks.lock();
        chunks.push_front((id, at, chunk.clone()));
        chunks.truncate(CACHED_CHUNKS);
        Ok(chunk)
    }
}

/// The name of a file's stub.
pub(super) fn stub_name(id: u64) -> String {
    format!("{id:010}.stub")
}

/// The id in a stub's name, or `None` if [`stub_name`] would not produce the name.
pub(crate) fn stub_id(name: &str) -> Option<u64> {
    let id = name.strip_suffix(".stub")?.parse().ok()?;
    (stub_name(id) == name).then_some(id)
}

/// Reads an archived file: its blocks from the archive, and the rest from its stub.
#[derive(Debug)]
pub(super) struct Archived {
    stub: Arc<dyn Reading>,
    /// `None` if only the stub is inspected.
    remote: Option<Arc<Remote>>,
    id: u64,
    bytes: u64,
    /// The end offset of the blocks, derived from the stub's length.
    pub(super) blocks_end: u64,
}

impl Archived {
    /// Returns `None` if the stub's length is impossible for this file.
    pub(super) fn new(stub: Arc<dyn Reading>, len: u64, meta: &FileMeta, remote: Option<Arc<Remote>>) -> Option<Self> {
        let fits = ((HEADER + FOOTER) as u64..=meta.bytes).contains(&len);
        fits.then(|| Self {
            stub,
            remote,
            id: meta.id,
            bytes: meta.bytes,
            blocks_end: meta.bytes - len + HEADER as u64,
        })
    }

    fn read_blocks(&self, mut at: u64, mut into: &mut [u8]) -> Result<(), Unavailable> {
        let remote = self.remote.as_ref().ok_or_else(|| Unavailable("no archive was named".to_owned()))?;
        while !into.is_empty() {
            let rest = remote.chunk(self.id, at..at + into.len() as u64, self.blocks_end)?;
            if rest.is_empty() {
                return Err(Unavailable("the archive gave too few bytes".to_owned()));
            }
            let len = rest.len().min(into.len());
            into[..len].copy_from_slice(&rest[..len]);
            at += len as u64;
            into = &mut into[len..];
        }
        Ok(())
    }
}

impl Reading for Archived {
    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes)
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        match at.checked_sub(self.blocks_end) {
            Some(after_blocks) => self.stub.read_at(HEADER as u64 + after_blocks, into),
            None if at + into.len() as u64 <= HEADER as u64 => self.stub.read_at(at, into),
            None => self.read_blocks(at, into).map_err(io::Error::other),
        }
    }

    fn punch(&self, _at: u64, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
