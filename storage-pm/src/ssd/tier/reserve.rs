//! The space that lets a store free more of it on a full disk.
//!
//! Moves stop short of the file system's [reserve](Space::reserve). Other programs do not, so the tier also keeps a
//! placeholder file. It is deleted for the manifest that a trim must write, and for a small move or rewrite: that
//! of the few records which keep an otherwise dead segment or file in use.

use std::io;

use flexlog_protocol::disk::space::{Space, is_full};
use parking_lot::{ReentrantMutex, ReentrantMutexGuard};
use tracing::warn;

use super::{Tier, WriterState};
use crate::ssd::error::SsdError;
use crate::ssd::manifest::path;

/// The name of the file that reserves space for the manifest on a full disk.
pub const SPARE: &str = "spare";
/// The spare file's minimum size at first: a manifest of about 1,100 files.
const SPARE_BYTES: usize = 64 << 10;
/// The most bytes of records that a move writes between two checks of the free space.
const MAX_ALLOWANCE: u64 = 4 << 20;

/// Held by the process's one job that may write to a full disk. A crash test runs jobs within jobs.
static FULL_DISK: ReentrantMutex<()> = ReentrantMutex::new(());

impl Tier {
    /// On a full disk, waits for the jobs of other stores. They would take the space of a spare file that is given up.
    pub(crate) fn take_turn(&self) -> Option<ReentrantMutexGuard<'static, ()>> {
        self.space().filter(|space| space.for_files() == 0).map(|_| FULL_DISK.lock())
    }

    pub(crate) fn space(&self) -> Option<Space> {
        self.room().map(|(available, total)| Space { available, total })
    }

    /// The bytes that a move may write before it asks again. It leaves most of the space, which other stores share.
    pub(super) fn allowance(&self) -> Result<u64, SsdError> {
        match self.space() {
            None => Ok(u64::MAX),
            Some(space) if space.for_files() > 0 => Ok((space.for_files() / 8).min(MAX_ALLOWANCE)),
            Some(space) => {
                let why = format!("records leave the last {} MiB free", space.reserve().div_ceil(1 << 20));
                let source = io::Error::new(io::ErrorKind::StorageFull, why);
                Err(SsdError::Full { what: self.0.folder.describe(), source })
            }
        }
    }

    /// Creates the spare file now, with additional space for a move of `bytes`.
    pub(crate) fn keep_spare_for_move(&self, bytes: u64) {
        self.0.state.lock().spare_for_move = bytes as usize;
        self.restore_spare();
    }

    /// [`Tier::ensure_spare`] between two jobs.
    pub(crate) fn restore_spare(&self) {
        // The next job reports an earlier failure.
        let _ = self.change(|state| {
            self.ensure_spare(state);
            Ok(())
        });
    }

    /// The most bytes for which [`Tier::give_up_spare`] succeeds.
    pub(super) fn spare_for_records(&self) -> u64 {
        let state = self.0.state.lock();
        state.spare.saturating_sub(self.spare_for_manifest(&state)) as u64
    }

    /// [`Tier::remove_spare`] between two jobs, unless a move of `bytes` would take the manifest's part.
    pub(crate) fn give_up_spare(&self, bytes: u64, cause: &io::Error) -> bool {
        let mut state = self.0.state.lock();
        state.spare >= self.spare_for_manifest(&state) + bytes as usize && self.remove_spare(&mut state, cause)
    }

    fn spare_for_manifest(&self, state: &WriterState) -> usize {
        SPARE_BYTES.max(2 * self.manifest(state, &[], &[]).encode().len())
    }

    /// Frees the spare file's space if that can help against `cause`, and returns whether to try again.
    pub(super) fn remove_spare(&self, state: &mut WriterState, cause: &io::Error) -> bool {
        if state.spare == 0 || !is_full(cause) {
            return false;
        }
        state.spare_given_up = std::mem::take(&mut state.spare);
        if let Err(error) = self.0.folder.remove(SPARE) {
            warn!(file = path(&*self.0.folder, SPARE), %error, "cannot give up the spare file");
        }
        true
    }

    /// Creates the spare file, as large as the disk allows, unless one of half that size exists. Errors are only
    /// logged, since nothing depends on its contents.
    pub(super) fn ensure_spare(&self, state: &mut WriterState) {
        let for_manifest = self.spare_for_manifest(state);
        let available = self.space().map_or(u64::MAX, |space| {
            // A restart forgets what was given up, so the file may always take a share of the reserve.
            space.for_files().max(space.available / 4).max(space.available.min(state.spare_given_up as u64))
        });
        // A move takes whole blocks, and so may leave less than the manifest's part. Later moves must not get that.
        let least = if state.spare_given_up > 0 { SPARE_BYTES / 4 } else { SPARE_BYTES };
        let wanted = available.min((for_manifest + state.spare_for_move) as u64) as usize;
        if state.spare >= wanted / 2 || wanted < least {
            return;
        }
        let folder = &self.0.folder;
        let write = || {
            let mut file = folder.create(SPARE)?;
            // Zeros might be stored without taking space.
            let noise: Vec<u8> = (0..wanted as u32).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
            file.append(&noise)?;
            file.sync()
        };
        match write() {
            Ok(()) => state.spare = wanted,
            Err(error) => {
                warn!(file = path(&**folder, SPARE), %error, "no space is kept back for trims on a full disk");
                state.spare = 0;
                let _ = folder.remove(SPARE);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::common::STORE;
    use crate::ssd::SimFolder;

    #[test]
    fn small_moves_leave_space_for_a_manifest() {
        let folder = SimFolder::new();
        let tier = Tier::open(Arc::new(folder.clone()), STORE, 0).unwrap();
        let full = io::Error::from(io::ErrorKind::StorageFull);
        tier.keep_spare_for_move(4096);
        assert!(!tier.give_up_spare(4097, &full));
        assert!(tier.give_up_spare(4096, &full));
        folder.set_limit(folder.used() + (56 << 10));
        tier.restore_spare();
        assert!(!tier.give_up_spare(1, &full));
        assert_eq!(folder.contents(SPARE).unwrap().len(), 56 << 10);
    }
}
