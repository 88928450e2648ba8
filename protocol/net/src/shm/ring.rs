//! A ring buffer of bytes in shared memory, with one process that writes and one that reads.
//!
//! Each side keeps its own position and only publishes it, and checks the other's before use. So a peer that overwrites
//! the memory can garble its own connection, and nothing else.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use memmap2::{MmapOptions, MmapRaw};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstat, ftruncate, memfd_create};

/// The capacity of a ring in bytes.
pub(super) const CAPACITY: usize = 256 << 10;
/// The size of the header page. It holds both positions and both sleep flags, each in its own pair of cache lines.
const HEADER_BYTES: usize = 4096;
const WORD_STRIDE: usize = 128;
const FILE_BYTES: usize = HEADER_BYTES + CAPACITY;

/// A side of a ring.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Writer,
    Reader,
}

impl Side {
    pub(super) fn other(self) -> Self {
        match self {
            Self::Writer => Self::Reader,
            Self::Reader => Self::Writer,
        }
    }
}

/// The memory of a new ring. Its size is sealed: a file that shrinks would kill each process that has it mapped.
pub(super) fn create() -> io::Result<OwnedFd> {
    let file = memfd_create("flexlog", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    ftruncate(&file, FILE_BYTES as u64)?;
    fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    Ok(file)
}

/// A byte ring buffer in shared memory, with one writing and one reading process.
pub(super) struct Ring(MmapRaw);

#[allow(unsafe_code, reason = "memory that another process writes has no safe view")]
impl Ring {
    /// Maps a file from [`create`], in any process.
    pub(super) fn map(file: &OwnedFd) -> io::Result<Self> {
        if !fcntl_get_seals(file)?.contains(SealFlags::SHRINK) || fstat(file)?.st_size != FILE_BYTES as i64 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the shared memory is not a ring buffer"));
        }
        Ok(Self(MmapOptions::new().len(FILE_BYTES).map_raw(file)?))
    }

    fn word(&self, index: usize) -> &AtomicU64 {
        // SAFETY: callers name one of four words, which are aligned and in the header. The mapping lives as long as
        // `self`, and this process uses the words as atomics only.
        unsafe { AtomicU64::from_ptr(self.0.as_mut_ptr().add(index * WORD_STRIDE).cast()) }
    }

    /// How many bytes a side has written or read so far.
    pub(super) fn position(&self, of: Side) -> &AtomicU64 {
        self.word(of as usize)
    }

    /// The sleep flag: nonzero while `side` waits for the peer to advance.
    pub(super) fn is_asleep(&self, side: Side) -> &AtomicU64 {
        self.word(2 + side as usize)
    }

    /// How many bytes `side`, which is at `position`, can write or read now.
    pub(super) fn available(&self, side: Side, position: u64) -> io::Result<usize> {
        let other = self.position(side.other()).load(SeqCst);
        let used = match side {
            Side::Writer => position.wrapping_sub(other),
            Side::Reader => other.wrapping_sub(position),
        };
        match (usize::try_from(used), side) {
            (Ok(used @ ..=CAPACITY), Side::Writer) => Ok(CAPACITY - used),
            (Ok(used @ ..=CAPACITY), Side::Reader) => Ok(used),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the shared memory was overwritten")),
        }
    }

    /// Returns a pointer to the byte at `position`, and how many of the `wanted` bytes precede the wrap-around.
    fn span(&self, position: u64, wanted: usize) -> (*mut u8, usize) {
        let offset = (position % CAPACITY as u64) as usize;
        (self.0.as_mut_ptr().wrapping_add(HEADER_BYTES + offset), wanted.min(CAPACITY - offset))
    }

    /// Copies `bytes` in at `position`, up to where the ring wraps. Returns how many.
    pub(super) fn write(&self, position: u64, bytes: &[u8]) -> usize {
        let (to, count) = self.span(position, bytes.len());
        // SAFETY: the span is in the mapping, to whose bytes no reference exists, so `bytes` is elsewhere.
        unsafe { to.copy_from_nonoverlapping(bytes.as_ptr(), count) };
        count
    }

    /// Copies at most `wanted` bytes out from `position`, up to where the ring wraps or `into` is full. Returns how
    /// many.
    pub(super) fn read(&self, position: u64, wanted: usize, into: &mut tokio::io::ReadBuf<'_>) -> usize {
        let (from, count) = self.span(position, wanted.min(into.remaining()));
        // SAFETY: the span is in the mapping, and `into` has space for it. Only initialised bytes are written there.
        // They are inspected only after the copy, so a peer that modifies them concurrently affects only their values.
        unsafe {
            from.copy_to_nonoverlapping(into.unfilled_mut().as_mut_ptr().cast(), count);
            into.assume_init(count);
        }
        into.advance(count);
        count
    }
}
