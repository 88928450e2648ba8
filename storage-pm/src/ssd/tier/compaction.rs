//! Rewrites files that are mostly trimmed, since holes cannot be punched into an object of the archive.
//!
//! The live records go to a new local file, and one manifest replaces the old file by the new one. The archiver then
//! treats both as usual: it deletes the old object, and uploads the new file. After a crash the manifest lists exactly
//! one of the two. The new file keeps the old one's `upto` and `sources`, on which the area's recovery relies.
//!
//! A file is rewritten when more than half of it is trimmed, so all its rewrites together write less than its size.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;

use flexlog_protocol::record::stored_checksum;
use flexlog_protocol::{Color, SeqNum};

use super::{Moved, Tier};
use crate::ssd::error::SsdError;
use crate::ssd::file::{FileIndex, SsdFile, Trims};
use crate::ssd::format::RECORD_HEADER;
use crate::ssd::read::{BlockItem, walk};

/// The durable trim points of the colors in one file.
#[derive(Clone, Debug)]
pub(super) struct TrimPoints(BTreeMap<Color, SeqNum>);

impl TrimPoints {
    /// Returns `None` unless more than half of the file is trimmed.
    pub(super) fn if_sparse(index: &FileIndex, trim: Trims<'_>) -> Option<Self> {
        let total: u64 = index.blocks.iter().map(|row| u64::from(row.len)).sum();
        // Two lower bounds: small colors share blocks, and large ones may be trimmed in part.
        let blocks = index.blocks.iter().filter(|row| index.block_is_trimmed(row, trim));
        let in_blocks: u64 = blocks.map(|row| u64::from(row.len)).sum();
        let colors = index.colors.iter().filter(|row| trim(row.color) >= Some(row.last));
        let in_colors: u64 = colors.map(|row| row.bytes + row.records * RECORD_HEADER as u64).sum();
        let points = index.colors.iter().filter_map(|row| Some((row.color, trim(row.color)?)));
        (in_blocks.max(in_colors) > total / 2).then(|| Self(points.collect()))
    }

    fn get(&self, color: Color) -> Option<SeqNum> {
        self.0.get(&color).copied()
    }

    fn keeps(&self, color: Color, number: SeqNum) -> bool {
        self.get(color) < Some(number)
    }
}

/// Reads the records that are not trimmed, which may wait for the archive. Returns `None` if one may be damaged: the
/// file must then stay, so that readers find the damage and repair it.
pub(super) fn live_records(file: &SsdFile, points: &TrimPoints) -> io::Result<Option<Vec<Moved<'static>>>> {
    let index = file.index().map_err(io::Error::other)?;
    let mut records = Vec::new();
    for (nth, row) in index.blocks.iter().enumerate() {
        if index.block_is_trimmed(row, &|color| points.get(color)) {
            continue;
        }
        // A later trim may have punched it.
        let Some(block) = file.block(nth, row)? else { continue };
        let mut intact = 0;
        walk(&block, row, file.seed, |item| {
            let BlockItem::Record { header, encoded, .. } = item else { return false };
            if points.keeps(header.color, header.number) {
                let encoded = Cow::from(block[encoded].to_vec());
                if stored_checksum(&encoded) != header.crc {
                    return false;
                }
                records.push(Moved { color: header.color, number: header.number, crc: header.crc, encoded });
            }
            intact += 1;
            true
        });
        if intact != row.records {
            return Ok(None);
        }
    }
    Ok(Some(records))
}

impl Tier {
    /// Replaces `old` by a file of its [`live_records`]. `points` is called under the tier's lock, since trims may have
    /// advanced meanwhile; if it returns `None`, nothing changes.
    pub(super) fn rewrite(
        &self,
        old: &SsdFile,
        records: Vec<Moved<'_>>,
        points: impl FnOnce() -> Option<TrimPoints>,
    ) -> Result<(), SsdError> {
        self.change(|state| {
            let mut others = self.snapshot().to_vec();
            let at = others.iter().position(|file| file.meta().id == old.meta().id);
            let Some((at, points)) = at.zip(points()) else { return Ok(()) };
            others.remove(at);
            let mut live = records.into_iter().filter(|it| points.keeps(it.color, it.number)).map(Ok);
            let written = self.write(state.next_id, &mut live, old.meta().upto, old.meta().sources.clone());
            self.publish(state, written, others)?;
            self.discard(old);
            self.recompute_highest();
            Ok(())
        })
    }
}
