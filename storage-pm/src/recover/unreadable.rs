//! Recovery around blocks that the device cannot read.
//!
//! Such a block is taken for zeros, so it is harmless outside the log, and is damage within it. But the error may pass,
//! so it must never shorten the log.

use std::io;

use flexlog_protocol::media::Device;
use rustix::io::Errno;

use super::{Reader, RecoveredLog};
use crate::device::bad_blocks::{BLOCK, read_around};
use crate::layout::{ENTRY_HEADER, Header};

/// With more unreadable bytes than this in one read, the medium as a whole is failing.
const MAX_UNREADABLE_BYTES: u64 = 1024 * BLOCK;

impl<D: Device> Reader<'_, D> {
    /// Reads from the area, with zeros in place of bad blocks.
    pub(super) fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let unreadable = read_around(at, into, |at, into| self.device.read(at, into))?;
        if unreadable.len() as u64 * BLOCK > MAX_UNREADABLE_BYTES.min(self.segment_bytes / 2) {
            return Err(Errno::IO.into());
        }
        self.unreadable.lock().extend(unreadable);
        Ok(())
    }

    /// Refuses a log that may end where it does only because the next entry is unreadable.
    pub(super) fn check_end(&self, found: &RecoveredLog) -> io::Result<()> {
        if self.unreadable.lock().is_empty() {
            return Ok(());
        }
        let (slot, end) = found.end();
        let at = self.area_offset(slot.unwrap_or(0), end.offset);
        let mut bytes = [0; ENTRY_HEADER];
        if u64::from(end.offset) + ENTRY_HEADER as u64 <= self.segment_bytes {
            self.read(at, &mut bytes)?;
        }
        let next = Header::peek(&bytes).filter(|header| header.generation == end.generation);
        let next_end = at + next.map_or(ENTRY_HEADER, |header| header.stride()) as u64;
        if self.unreadable.lock().iter().any(|range| range.start < next_end && at < range.end) {
            return Err(io::Error::other(format!("the end of its log, at byte {at}, is in a bad block")));
        }
        Ok(())
    }
}
