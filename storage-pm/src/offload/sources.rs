//! Reads the records of a move from copies of their segments.

use std::borrow::Cow;

use flexlog_protocol::media::AreaReader;
use flexlog_protocol::record::stored_checksum;
use parking_lot::Mutex;
use tracing::error;

use super::{MAX_SEGMENTS_PER_MOVE, MovingRecord, Source};
use crate::codec::StagedMeta;
use crate::device::bad_blocks::read_around;
use crate::layout::{self, ENTRY_HEADER, Header};
use crate::ssd::Moved;

/// Operators' log filters name this target.
const LOG_TARGET: &str = "flexlog_storage_pm::tiers";

/// The segment buffers of the process's last move. New ones would cost a page fault for every 4 KiB that moves.
static SPARE_BUFFERS: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// The source segments of a move.
pub(super) struct SourceSegments {
    segment_bytes: u64,
    contents: Vec<(Source, Vec<u8>)>,
    /// Those with an unreadable record. They stay as a whole, because recovery tracks moves by segment.
    pub(super) skipped_slots: Vec<usize>,
}

impl SourceSegments {
    pub(super) fn read(area: &dyn AreaReader, segment_bytes: u64, sources: &[Source]) -> Self {
        let mut segments = Self { segment_bytes, contents: Vec::new(), skipped_slots: Vec::new() };
        for &source @ Source { slot, end, .. } in sources {
            let mut bytes = SPARE_BUFFERS.lock().pop().unwrap_or_default();
            bytes.reserve_exact((segment_bytes as usize).saturating_sub(bytes.len()));
            bytes.resize(end as usize, 0);
            // A bad block matters only if it has a record that is still to move, whose checksum then fails.
            match read_around(layout::start_of(slot, segment_bytes), &mut bytes, |at, into| area.read(at, into)) {
                Ok(_) => segments.contents.push((source, bytes)),
                Err(error) => {
                    error!(target: LOG_TARGET, %error, slot, "a segment cannot be read to move its records: they stay");
                    segments.skipped_slots.push(slot);
                }
            }
        }
        segments
    }

    /// The generations of the segments that are not skipped.
    pub(super) fn generations(&self) -> Vec<u32> {
        self.contents.iter().map(|(source, _)| source.generation).collect()
    }

    /// The records that belong in the file, unchecked. One that cannot be found has no bytes, which no writer accepts.
    pub(super) fn encoded<'a>(&'a self, records: &'a [MovingRecord]) -> impl Iterator<Item = Moved<'a>> {
        by_entry(records).filter_map(|records| self.of_entry(records)).flatten()
    }

    /// [`Self::encoded`] for records of one entry. `None` if its segment is skipped.
    fn of_entry<'a>(&'a self, records: &'a [MovingRecord]) -> Option<impl Iterator<Item = Moved<'a>>> {
        let at = records.first()?.loc.entry();
        let slot = layout::slot_of(at, self.segment_bytes);
        let (source, bytes) = self.contents.iter().find(|(source, _)| source.slot == slot)?;
        let offset = (at - layout::start_of(slot, self.segment_bytes)) as usize;
        let entry = bytes.get(offset..).and_then(|entry| parse_entry(entry, source.generation));
        // A record that was copied without a tag is kept even if it is void, because only its entry could tell `verify`
        // that it may be missing.
        let omits_removed = source.omits_removed || entry.is_none_or(|(meta, _)| meta.is_marked());
        let kept = records.iter().filter(move |record| !(omits_removed && record.loc.is_removed()));
        Some(kept.map(move |&MovingRecord { color, number, loc }| {
            let found = entry
                .as_ref()
                .filter(|(meta, _)| meta.staged.color == color)
                .and_then(|(meta, body)| meta.record(body, loc.index()).map(|(range, crc)| (&body[range], crc)));
            let (encoded, crc) = found.unwrap_or_default();
            Moved { color, number, crc, encoded: Cow::Borrowed(encoded) }
        }))
    }

    /// Skips the segments that have a damaged record, and returns whether there were any.
    pub(super) fn skip_damaged(&mut self, records: &[MovingRecord]) -> bool {
        let before = self.contents.len();
        let is_damaged = |moved: &Moved<'_>| moved.encoded.is_empty() || stored_checksum(&moved.encoded) != moved.crc;
        for records in by_entry(records) {
            let Some(Moved { color, number, .. }) = self.encoded(records).find(is_damaged) else { continue };
            let slot = layout::slot_of(records[0].loc.entry(), self.segment_bytes);
            error!(
                target: LOG_TARGET,
                slot,
                "the record {color}/{number} is damaged: the records of its segment stay in the area"
            );
            self.contents.retain(|(source, _)| source.slot != slot);
            self.skipped_slots.push(slot);
        }
        self.contents.len() < before
    }
}

impl Drop for SourceSegments {
    fn drop(&mut self) {
        let mut spare = SPARE_BUFFERS.lock();
        spare.extend(self.contents.drain(..).map(|(_, bytes)| bytes));
        spare.truncate(MAX_SEGMENTS_PER_MOVE);
    }
}

fn by_entry(records: &[MovingRecord]) -> impl Iterator<Item = &[MovingRecord]> {
    records.chunk_by(|a, b| a.loc.entry() == b.loc.entry())
}

/// The metadata and body of an entry with records.
fn parse_entry(entry: &[u8], generation: u32) -> Option<(StagedMeta, &[u8])> {
    let header = Header::peek(entry).filter(|header| header.kind.has_records() && header.generation == generation)?;
    let body = entry.get(ENTRY_HEADER..ENTRY_HEADER + header.body_len as usize)?;
    Some((StagedMeta::decode(body)?, body))
}
