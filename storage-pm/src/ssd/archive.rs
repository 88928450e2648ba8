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

mod cache;
mod gate;
pub(super) mod read_ahead;
mod remote;

use std::fmt::Debug;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use super::folder::Reading;
use super::format::{FOOTER, HEADER};
use super::manifest::FileMeta;
pub use gate::with_archive_gate;
pub(crate) use remote::Remote;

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
        gate::enter()?;
        while !into.is_empty() {
            let rest = remote.read(self.id, at..at + into.len() as u64, self.blocks_end)?;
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
