//! Opens a store to read its records. What the opening writes stays in memory, so the folder does not change.

use std::io;
use std::path::Path;
use std::sync::Arc;

use flexlog_protocol::StoreId;
use flexlog_protocol::media::{AreaReader, Device, FenceId, Recovered};
use uuid::Uuid;

use super::{Area, InspectError, ReadLock, SsdFolder, owner_of};
use crate::ssd::{Archive, Archiving};
use crate::{Closed, OpenError, Options, Owner, ReplicaStore};

/// The largest area. Nothing is allocated for it.
const LIMIT_BYTES: u64 = 1 << 43;

/// A read-only area with the few writes of an opening on top.
#[derive(Clone)]
pub struct Overlay {
    area: Arc<Area>,
    len: u64,
    writes: Vec<(u64, Vec<u8>)>,
    fences: u64,
    _lock: Arc<ReadLock>,
}

/// Opens the store in a folder that no process uses. `ssd` and `archive` are as for [`super::verify_with`].
///
/// # Errors
/// See [`InspectError`]; damage that recovery refuses is `Io`.
pub fn open_read_only(
    folder: &Path,
    ssd: Option<&Path>,
    archive: &dyn Fn(Owner, StoreId) -> Option<Arc<dyn Archive>>,
) -> Result<(ReplicaStore<Overlay>, Recovered), InspectError> {
    let area = Area::open(folder)?;
    let Some(lock) = ReadLock::of(folder)? else { return Err(InspectError::InUse { path: folder.to_owned() }) };
    let unreadable = |why: String| InspectError::Io { path: folder.to_owned(), source: io::Error::other(why) };
    let refused = |error: OpenError| unreadable(error.to_string());
    let owner =
        owner_of(folder)?.ok_or_else(|| unreadable("it has no valid superblock: see `flexlog verify`".into()))?;
    let what = area.0.path.display().to_string();
    let overlay =
        Overlay { len: area.len(), area: Arc::new(area), writes: Vec::new(), fences: 0, _lock: Arc::new(lock) };
    let options = Options { limit_bytes: LIMIT_BYTES, ..Options::default() };
    let mut closed = Closed::open(overlay, what, owner, StoreId(Uuid::nil()), options).map_err(refused)?;
    if let Some(ssd) = SsdFolder::of(folder, ssd) {
        closed = closed.with_ssd(Arc::new(ssd));
    }
    if let Some(archive) = archive(owner, closed.identity().id) {
        closed = closed.with_archive(Archiving::new(archive, u64::MAX));
    }
    closed.open_alone(Uuid::max()).map_err(refused)
}

impl AreaReader for Overlay {
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let stored = self.area.len().saturating_sub(at).min(into.len() as u64) as usize;
        if stored > 0 {
            self.area.read(at, &mut into[..stored])?;
        }
        into[stored..].fill(0);
        for (start, bytes) in &self.writes {
            let from = at.max(*start);
            let to = (at + into.len() as u64).min(start + bytes.len() as u64);
            if from < to {
                let written = &bytes[(from - start) as usize..(to - start) as usize];
                into[(from - at) as usize..(to - at) as usize].copy_from_slice(written);
            }
        }
        Ok(())
    }
}

impl Device for Overlay {
    fn describe(&self) -> String {
        self.area.describe()
    }

    fn len(&self) -> u64 {
        self.len
    }

    fn grow(&mut self, len: u64) -> io::Result<()> {
        self.len = self.len.max(len);
        Ok(())
    }

    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.writes.push((at, parts.concat()));
        Ok(())
    }

    fn fence(&mut self) -> io::Result<FenceId> {
        self.fences += 1;
        self.fenced()
    }

    fn fenced(&mut self) -> io::Result<FenceId> {
        Ok(FenceId(self.fences))
    }

    fn wait(&mut self, _fence: FenceId) -> io::Result<()> {
        Ok(())
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        AreaReader::read(self, at, into)
    }

    fn reader(&self) -> io::Result<Arc<dyn AreaReader>> {
        Ok(Arc::new(self.clone()))
    }
}
