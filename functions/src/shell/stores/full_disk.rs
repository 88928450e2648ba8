//! A redb file on a disk that a test can fill.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::backends::FileBackend;
use redb::{BackendError, Database, StorageBackend};

#[derive(Debug)]
struct Disk {
    file: FileBackend,
    is_full: Arc<AtomicBool>,
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        self.file.write(offset, data)
    }
}

/// Opens an existing file. Its writes fail while the returned flag is set.
pub fn open(path: &Path) -> (Database, Arc<AtomicBool>) {
    let file = FileBackend::new(OpenOptions::new().read(true).write(true).open(path).unwrap());
    let is_full = Arc::new(AtomicBool::new(false));
    let disk = Disk { file, is_full: Arc::clone(&is_full) };
    (Database::builder().create_with_backend(disk).unwrap(), is_full)
}
