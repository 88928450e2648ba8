//! The learner's side: writes chunks to new files, and remembers which ranges they complete.
//!
//! Those ranges are saved in the file `refill` after each manifest, so that a refill continues after a restart. Without
//! that file, records are sent again, but not stored again.
//!
//! ```text
//! snapshot   varint   the lsn from which the log covers the ranges
//! file       varint   the highest id in the manifest at that time
//! ranges              see `Ranges::put`
//! crc        4        CRC32C of all before it, seeded like a file of this store with id 0
//! ```

use std::io;

use bytes::Bytes;
use flexlog_protocol::Lsn;
use flexlog_protocol::refill::CopyRange;
use tracing::warn;

use super::Ranges;
use super::chunk::{Chunk, append_checksum, strip_checksum};
use crate::ssd::block::Block;
use crate::ssd::error::{SsdError, write_error};
use crate::ssd::folder::{Folder, Reading};
use crate::ssd::format::file_seed;
use crate::ssd::manifest::path;
use crate::ssd::rows::{Key, put_varint, take_varint};
use crate::ssd::sink::{Sink, temporary};
use crate::ssd::tier::merge::Piece;
use crate::ssd::tier::output::{OtherCopy, Output};
use crate::ssd::tier::{Tier, WriterState};

const PROGRESS: &str = "refill";
/// A larger progress file is taken for damaged.
const MAX_PROGRESS_BYTES: u64 = 256 << 20;

/// A file that the manifest does not list yet.
#[derive(Debug)]
struct OpenFile {
    output: Output,
    ranges: Ranges,
    /// Bytes of its chunks.
    bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct ChunkWriter {
    open: Option<OpenFile>,
    /// The listed files have every live record of these ranges. Trims and rewrites keep that true.
    complete: Ranges,
    /// The lsn of the newest snapshot that a refill was begun for.
    pub(crate) snapshot: Option<Lsn>,
}

fn remove_if_present(folder: &dyn Folder, name: &str) {
    if let Ok(Err(error)) = folder.open(name).map(|_| folder.remove(name)) {
        warn!(file = path(folder, name), %error, "cannot remove a file that is not needed");
    }
}

impl ChunkWriter {
    /// Continues from the progress file of a tier that is being opened, if there is one.
    pub(crate) fn resume(&mut self, tier: &Tier) {
        let folder = &*tier.0.folder;
        remove_if_present(folder, &temporary(PROGRESS));
        if let Ok(file) = folder.open(PROGRESS)
            && self.load(tier, &*file).is_none()
        {
            warn!(file = path(folder, PROGRESS), "the progress of a refill is damaged or outdated: it starts over");
            self.forget(tier);
        }
    }

    /// The parts of `ranges` that are not complete.
    pub(crate) fn missing(&self, ranges: &[CopyRange]) -> Vec<CopyRange> {
        let mut missing = Ranges::from(ranges);
        for range in self.complete.iter() {
            missing.remove(range);
        }
        missing.iter().collect()
    }

    fn load(&mut self, tier: &Tier, file: &dyn Reading) -> Option<()> {
        let mut bytes = vec![0; file.len().ok().filter(|len| *len <= MAX_PROGRESS_BYTES)? as usize];
        file.read_at(0, &mut bytes).ok()?;
        let mut rest = strip_checksum(file_seed(tier.0.store, 0), &bytes)?;
        self.snapshot = Some(Lsn(take_varint(&mut rest)?));
        // An older manifest may have been put back.
        take_varint(&mut rest).filter(|id| *id < tier.0.state.lock().next_id)?;
        self.complete = Ranges::take(&mut rest)?;
        Some(())
    }

    fn save(&self, tier: &Tier) -> io::Result<u64> {
        let mut bytes = Vec::new();
        put_varint(&mut bytes, self.snapshot.unwrap_or_default().0);
        put_varint(&mut bytes, tier.catalog().files.last_key_value().map_or(0, |(id, _)| *id));
        self.complete.put(&mut bytes);
        append_checksum(file_seed(tier.0.store, 0), &mut bytes);
        Sink::create(tier.0.folder.clone(), PROGRESS.to_owned(), &bytes, false)?.finish()
    }

    /// Drops the progress, which is always safe.
    pub(crate) fn forget(&mut self, tier: &Tier) {
        self.complete = Ranges::default();
        self.snapshot = None;
        remove_if_present(&*tier.0.folder, PROGRESS);
    }

    /// Writes a chunk. A new file has no source segments, and `committed` as its `upto`, since the store's log must
    /// reach that. After an error, the chunks since the last [`Self::publish`] are lost.
    pub(crate) fn write(&mut self, tier: &Tier, bytes: &Bytes, committed: Lsn) -> Result<(), SsdError> {
        let Some(chunk) = Chunk::decode(bytes) else {
            warn!(folder = tier.0.folder.describe(), "a refill drops a damaged chunk, and asks for its records again");
            return Ok(());
        };
        let Some((color, from, _)) = chunk.ranges.iter().next() else { return Ok(()) };
        let sizes = tier.0.settings.lock().sizes;
        let must_end = |open: &OpenFile| {
            let end = open.ranges.iter().next_back().map(|(color, _, upto)| (color, upto));
            end > Some((color, from))
                || open.bytes as u64 >= 4 * sizes.small_file
                || open.output.is_full(sizes.max_file)
        };
        if self.open.as_ref().is_some_and(must_end) {
            self.publish(tier)?;
        }
        tier.change(|state| {
            let mut open = self.open.take().unwrap_or_else(|| {
                tier.ensure_spare(state);
                let output = Output::new(tier.write_options(true), committed, Vec::new(), Vec::new());
                OpenFile { output, ranges: Ranges::default(), bytes: 0 }
            });
            open.bytes += bytes.len();
            let added = tier.require_space(bytes.len() as u64).and_then(|()| open.add(tier, state, &chunk));
            match added {
                Ok(()) => self.open = Some(open),
                Err(_) => open.output.abandon(tier, state),
            }
            added
        })
    }

    /// Lists the open file in the manifest. Only then are its ranges complete.
    pub(crate) fn publish(&mut self, tier: &Tier) -> Result<(), SsdError> {
        let Some(OpenFile { output, ranges, .. }) = self.open.take() else { return Ok(()) };
        tier.change(|state| tier.publish(state, vec![output], &[]))?;
        self.complete.extend(ranges.iter());
        self.save(tier).map(drop).map_err(|error| write_error(path(&*tier.0.folder, PROGRESS), error))
    }
}

impl OpenFile {
    /// Adds the records of a chunk, except those that an earlier attempt has left in other files.
    fn add(&mut self, tier: &Tier, state: &mut WriterState, chunk: &Chunk) -> Result<(), SsdError> {
        let output = &mut self.output;
        let overlaps = |(color, from, upto)| tier.catalog().overlapping(color, from..upto).next().is_some();
        let may_repeat = chunk.ranges.iter().any(overlaps);
        let is_stored =
            |output: &mut Output, key: Key| may_repeat && output.probe.find(tier, key, &[]) == OtherCopy::Intact;
        let is_block_stored = |output: &mut Output, block: Block| {
            block.slots.iter().all(|slot| slot.record.is_some() && is_stored(output, slot.keys.start))
        };
        for piece in &chunk.pieces {
            match piece {
                Piece::Record(key, ..) if is_stored(output, *key) => {}
                Piece::Record(key, crc, encoded) => output.add(tier, state, *key, *crc, encoded)?,
                Piece::Block(row, stored, _)
                    if may_repeat && is_block_stored(output, Block::parse_compressed(row, stored)) => {}
                Piece::Block(row, stored, tags) => output.add_block(tier, state, row, stored, tags)?,
            }
        }
        self.ranges.extend(chunk.ranges.iter());
        Ok(())
    }
}
