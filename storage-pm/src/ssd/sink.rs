//! Writes a new file under a temporary name, so that a file with its final name is always complete.

use std::io;
use std::sync::Arc;

use super::folder::{Folder, Writing};

/// The size of the write buffer.
const BUFFER_BYTES: usize = 256 << 10;
/// A paced file is synced after this many bytes. One large sync would delay those of the area, and so the appends.
const PACED_BYTES: u64 = 1 << 20;

/// The temporary name of an unfinished file.
pub(super) fn temporary(name: &str) -> String {
    format!("{name}.tmp")
}

pub(super) struct Sink {
    folder: Arc<dyn Folder>,
    name: String,
    file: Box<dyn Writing>,
    /// Bytes not yet written to the file.
    pub(super) buffer: Vec<u8>,
    written: u64,
    synced: u64,
    is_paced: bool,
}

impl std::fmt::Debug for Sink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Sink({}, {} bytes)", self.name, self.written)
    }
}

impl Sink {
    pub(super) fn create(folder: Arc<dyn Folder>, name: String, header: &[u8], is_paced: bool) -> io::Result<Self> {
        let file = folder.create(&temporary(&name))?;
        Ok(Self { folder, name, file, buffer: header.to_vec(), written: 0, synced: 0, is_paced })
    }

    /// The offset of the next byte.
    pub(super) fn offset(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Writes the buffer if it is full.
    pub(super) fn spill(&mut self) -> io::Result<()> {
        if self.buffer.len() < BUFFER_BYTES {
            return Ok(());
        }
        for piece in self.buffer.chunks(PACED_BYTES as usize) {
            self.file.append(piece)?;
            self.written += piece.len() as u64;
            if self.is_paced && self.written - self.synced >= PACED_BYTES {
                self.file.sync()?;
                self.synced = self.written;
            }
        }
        self.buffer.clear();
        Ok(())
    }

    /// Makes the file durable under its final name, and returns its length.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        self.file.append(&self.buffer)?;
        self.file.sync()?;
        self.folder.rename(&temporary(&self.name), &self.name)?;
        self.folder.sync()?;
        Ok(self.offset())
    }
}
