//! Collects chunks into packs, and uploads one pack while the next is filled.

use std::collections::BTreeMap;

use flexlog_protocol::SeqNum;
use flexlog_protocol::checksum::crc32c;
use futures::future::LocalBoxFuture;

use super::checkpoint::Checkpoint;
use super::manifest::{Chunk, Entry, Manifest, Pack, Summary};
use super::repository::{WriteMode, pack_name};
use super::{Error, Repository, format};
use crate::ranges::Ranges;

const PACK_BYTES: usize = 8 << 20;
/// Bytes of packs to upload for each byte of checkpoints, which grow with the backup.
const CHECKPOINT_RATIO: u64 = 32;

/// A chunk that is not in a pack yet.
#[derive(Default)]
pub(super) struct Piece {
    pub bytes: Vec<u8>,
    pub records: u64,
    pub last: SeqNum,
    pub last_crc: u32,
    /// The lost records that were skipped since the preceding piece.
    pub lost: Ranges,
}

pub(super) struct Packer<'a> {
    repository: &'a Repository,
    mode: WriteMode,
    /// Counts the added records and bytes.
    summary: Summary,
    pack: Pack,
    object: Vec<u8>,
    upload: Option<LocalBoxFuture<'a, Result<bool, Error>>>,
    checkpoint: Option<Checkpoint>,
    /// The count of added bytes at which the next checkpoint is due.
    checkpoint_due: u64,
}

impl<'a> Packer<'a> {
    pub fn new(repository: &'a Repository, mode: WriteMode, summary: Summary, pack: Pack) -> Self {
        Self {
            repository,
            mode,
            summary,
            pack,
            object: format::begin(),
            upload: None,
            checkpoint: None,
            checkpoint_due: 0,
        }
    }

    /// `entries` has all chunks that were returned before.
    pub async fn add(&mut self, piece: &Piece, entries: &BTreeMap<String, Entry>) -> Result<Chunk, Error> {
        let &Piece { ref bytes, records, last, last_crc, .. } = piece;
        if self.object.len() + bytes.len() + format::TAIL >= PACK_BYTES {
            self.send(entries).await?;
        }
        let offset = self.object.len() as u32;
        let len = bytes.len() as u32;
        self.object.extend_from_slice(bytes);
        self.summary.new_records += records;
        self.summary.new_bytes += u64::from(len);
        let crc = crc32c(bytes);
        Ok(Chunk { pack: self.pack, offset, len, crc, records, last, last_crc, is_compressed: true })
    }

    /// Uploads the rest, and returns the summary with its counts.
    pub async fn finish(mut self, entries: &BTreeMap<String, Entry>) -> Result<Summary, Error> {
        self.send(entries).await?;
        self.wait().await?;
        Ok(self.summary)
    }

    async fn send(&mut self, entries: &BTreeMap<String, Entry>) -> Result<(), Error> {
        if self.object.len() == format::HEAD {
            return Ok(());
        }
        self.wait().await?;
        if self.summary.new_bytes >= self.checkpoint_due {
            self.write_checkpoint(entries).await?;
        }
        let object = format::seal(std::mem::replace(&mut self.object, format::begin()));
        self.upload = Some(Box::pin(self.repository.create(pack_name(self.pack), object, self.mode)));
        self.pack.2 = self.pack.2.wrapping_add(1);
        Ok(())
    }

    async fn write_checkpoint(&mut self, entries: &BTreeMap<String, Entry>) -> Result<(), Error> {
        let object = Manifest::new(self.summary.clone(), entries.values().cloned().collect()).to_object()?;
        self.checkpoint_due = self.summary.new_bytes + CHECKPOINT_RATIO * object.len() as u64;
        let checkpoint = Checkpoint { cluster: self.summary.cluster, pack: self.pack };
        self.check_created(self.repository.create(checkpoint.name(), object, self.mode).await?)?;
        if let Some(previous) = self.checkpoint.replace(checkpoint) {
            self.repository.discard(previous.name()).await;
        }
        Ok(())
    }

    async fn wait(&mut self) -> Result<(), Error> {
        let Some(upload) = self.upload.take() else { return Ok(()) };
        self.check_created(upload.await?)
    }

    /// Names contain a random number, so no other writer should have used one.
    fn check_created(&self, is_created: bool) -> Result<(), Error> {
        if is_created {
            return Ok(());
        }
        let at = self.repository.location();
        Err(Error::Impossible(format!(
            "{at} has other content under the name of a new object: check its disk or service"
        )))
    }
}
