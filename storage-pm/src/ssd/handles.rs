//! Opens files on demand, so that a tier needs a fixed number of descriptors however many files it has.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustix::io::Errno;
use tracing::warn;

use super::error::lacks_descriptor;
use super::folder::{Folder, Reading};
use super::manifest::path;

/// The number of files that a tier keeps open between reads.
const MAX_OPEN: usize = 16;

type Opened = (Arc<str>, Arc<dyn Reading>);

/// The open files of a folder, the most recently used first.
#[derive(Debug)]
pub(super) struct Handles {
    folder: Arc<dyn Folder>,
    open: Mutex<VecDeque<Opened>>,
}

impl Handles {
    pub(super) fn new(folder: Arc<dyn Folder>) -> Arc<Self> {
        Arc::new(Self { folder, open: Mutex::default() })
    }

    pub(super) fn handle(self: &Arc<Self>, name: &str) -> Arc<Handle> {
        Arc::new(Handle { handles: self.clone(), name: name.into(), pinned: OnceLock::new() })
    }

    fn get(&self, name: &Arc<str>) -> io::Result<Arc<dyn Reading>> {
        let known = self.open.lock().iter().find(|(open, _)| Arc::ptr_eq(open, name)).map(|(_, file)| file.clone());
        let file = match known.map_or_else(|| self.folder.open(name), Ok) {
            Err(error) if lacks_descriptor(&error) => {
                self.open.lock().clear();
                self.folder.open(name)?
            }
            file => file?,
        };
        let mut open = self.open.lock();
        open.retain(|(open, _)| !Arc::ptr_eq(open, name));
        open.push_front((name.clone(), file.clone()));
        open.truncate(MAX_OPEN);
        Ok(file)
    }
}

/// A file that is opened when it is read.
#[derive(Debug)]
pub(super) struct Handle {
    handles: Arc<Handles>,
    name: Arc<str>,
    /// Keeps a removed file open for the reads in flight. If it could not be opened, they are told to try again.
    pinned: OnceLock<Option<Arc<dyn Reading>>>,
}

impl Handle {
    fn file(&self) -> io::Result<Arc<dyn Reading>> {
        let pinned = || self.pinned.get().map(|file| file.clone().ok_or_else(|| Errno::MFILE.into()));
        // It may be removed between the first two steps.
        pinned().unwrap_or_else(|| self.handles.get(&self.name).or_else(|error| pinned().unwrap_or(Err(error))))
    }

    /// Removes a file that is no longer listed. If that fails, the next opening does it.
    pub(super) fn remove(&self) {
        let folder = &*self.handles.folder;
        let file = self.file().ok();
        self.pinned.get_or_init(|| file);
        if let Err(error) = folder.remove(&self.name) {
            warn!(file = path(folder, &self.name), %error, "cannot remove a file that is not needed");
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.handles.open.lock().retain(|(open, _)| !Arc::ptr_eq(open, &self.name));
    }
}

impl Reading for Handle {
    fn len(&self) -> io::Result<u64> {
        self.file()?.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.file()?.read_at(at, into)
    }

    fn punch(&self, at: u64, len: u64) -> io::Result<()> {
        self.file()?.punch(at, len)
    }
}
