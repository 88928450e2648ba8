//! The archive as the tier uses it: objects of one store, far away, that may not answer for any time.
//!
//! An archived file is an object with all of the file's bytes, and a *stub* in the folder: the file without its blocks.
//!
//! ```text
//! header        0..64    as in the file
//! the rest     64..      the file from where its last block ends: regions and footer
//! ```
//!
//! So opening, trimming and searching ask the archive nothing, and only blocks are read from it. Whatever keeps a block from
//! being read is [`Unavailable`], never damage: even a missing object may be a wrong address. Bytes that do arrive are checked
//! like those of any file.

use std::fmt::Debug;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::sync::Cache;

use super::folder::Reading;
use super::format::{FOOTER, HEADER, file_name};
use super::manifest::FileMeta;

/// Bytes that are fetched at once. A request takes about as long for them as for one block, and most readers go on to the next.
pub(super) const CHUNK: u64 = 1 << 20;
/// Chunks that are kept in memory.
const CHUNKS: usize = 16;

/// Objects that belong to one store alone. Names are plain: no separators in them. Every call MUST end within a bounded time,
/// and its error MUST name the object and the next step.
pub trait Archive: Send + Sync + Debug {
    /// Writes all that `from` gives, in place of an object of this name. It MUST be durable when this returns.
    ///
    /// # Errors
    /// The old object is there then, or the whole new one.
    fn put(&self, name: &str, from: &mut dyn Read) -> io::Result<()>;

    /// Exactly the bytes in `range`.
    ///
    /// # Errors
    /// They cannot be had now.
    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>>;

    /// The names of all objects, and their bytes. It MUST have every one whose put has returned.
    ///
    /// # Errors
    /// It cannot be had now.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;

    /// Removes an object, if it is there.
    ///
    /// # Errors
    /// It may still be there.
    fn delete(&self, name: &str) -> io::Result<()>;

    /// The full address of an object, for messages.
    fn describe(&self, name: &str) -> String;
}

/// Within an I/O error: the archive did not give the bytes, which says nothing about them.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unavailable(String);

impl Unavailable {
    pub(super) fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

/// An archive, with what was read from it lately.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(super) archive: Arc<dyn Archive>,
    /// By the file's id and the chunk's first byte.
    chunks: Cache<(u64, u64), Bytes>,
    /// Why the last read failed, until the archive answers again.
    away: Mutex<Option<String>>,
    /// Held by the one reader that tries meanwhile. The others fail at once: their threads also read the local files.
    trying: Mutex<()>,
    /// Whether none tries: the first failure is the last.
    strict: bool,
}

impl Remote {
    pub(super) fn new(archive: Arc<dyn Archive>) -> Self {
        Self { archive, chunks: Cache::new(CHUNKS), away: Mutex::default(), trying: Mutex::default(), strict: false }
    }

    /// For a check of everything, which one failure spoils: no read is tried after that.
    pub(crate) fn strict(archive: Arc<dyn Archive>) -> Arc<Self> {
        Arc::new(Self { strict: true, ..Self::new(archive) })
    }

    /// Why the last read failed, unless the archive has answered since.
    pub(crate) fn away(&self) -> Option<String> {
        self.away.lock().clone()
    }

    pub(super) fn has_answered(&self) {
        *self.away.lock() = None;
    }

    fn chunk(&self, id: u64, range: Range<u64>) -> Result<Bytes, Unavailable> {
        let key = (id, range.start);
        if let Some(chunk) = self.chunks.get(&key) {
            return Ok(chunk);
        }
        let turn = |why| self.trying.try_lock().filter(|_| !self.strict).ok_or(Unavailable(why));
        let _turn = self.away().map(turn).transpose()?;
        let read = self.archive.read(&file_name(id), range).map_err(|error| error.to_string());
        *self.away.lock() = read.as_ref().err().cloned();
        let chunk = Bytes::from(read.map_err(Unavailable)?);
        self.chunks.insert(key, chunk.clone());
        Ok(chunk)
    }
}

/// The name of a file's stub.
pub(super) fn stub_name(id: u64) -> String {
    format!("{id:010}.stub")
}

/// The id in a stub's name; `None`: it is not a name that [`stub_name`] gives.
pub(crate) fn stub_id(name: &str) -> Option<u64> {
    let id = name.strip_suffix(".stub")?.parse().ok()?;
    (stub_name(id) == name).then_some(id)
}

/// The bytes of an archived file: its blocks from the archive, all else from its stub.
#[derive(Debug)]
pub(super) struct Archived {
    stub: Arc<dyn Reading>,
    /// `None` where only the stub is looked at.
    remote: Option<Arc<Remote>>,
    id: u64,
    bytes: u64,
    /// Where the blocks end, going by the stub's length.
    pub(super) blocks_end: u64,
}

impl Archived {
    /// `None`: the stub is too short or too long for this file.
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
            let start = at / CHUNK * CHUNK;
            let chunk = remote.chunk(self.id, start..self.bytes.min(start + CHUNK))?;
            let rest = chunk.get((at - start) as usize..).filter(|rest| !rest.is_empty());
            let rest = rest.ok_or_else(|| Unavailable("the archive gave too few bytes".to_owned()))?;
            let len = rest.len().min(into.len());
            into[..len].copy_from_slice(&rest[..len]);
            (at, into) = (at + len as u64, &mut into[len..]);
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
            Some(behind) => self.stub.read_at(HEADER as u64 + behind, into),
            None if at + into.len() as u64 <= HEADER as u64 => self.stub.read_at(at, into),
            None => self.read_blocks(at, into).map_err(io::Error::other),
        }
    }

    fn punch(&self, _at: u64, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
