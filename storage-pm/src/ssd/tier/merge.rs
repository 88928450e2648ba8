//! The reading half of a rewrite: merges files in order, without dead records and duplicates.
//!
//! Damage is never hidden. A damaged record is dropped only if it is dead or another file has it intact.

use std::ops::Range;

use bytes::Bytes;
use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;

use super::Tier;
use super::output::{OtherCopy, Probe};
use crate::ssd::block::{Block, MAX_RECORDS, Slot};
use crate::ssd::error::SsdError;
use crate::ssd::format::Format;
use crate::ssd::rows::{ALL_KEYS, Key, Row, runs_in};
use crate::ssd::scan::Scan;

/// What a record costs beyond its bytes, so that a batch of tiny records is bounded too.
const RECORD_COST: u64 = 32;

/// Live records.
#[derive(Debug)]
pub(super) enum Piece {
    /// A record's key, checksum and encoded form.
    Record(Key, u32, Bytes),
    /// An intact block of format 2, as it is stored, and the hashes of its tags if they are known.
    Block(Row, Bytes, Vec<u64>),
}

/// A file that could not be read.
#[derive(Debug)]
pub(super) struct InputError {
    pub(super) file: u64,
    pub(super) error: SsdError,
}

/// The next records of a file.
#[derive(Debug)]
enum Head {
    Unread,
    Stored(Row, Bytes),
    /// A block with the index of its next slot.
    Parsed(Row, Block, usize),
    End,
}

impl Head {
    /// A lower bound on the remaining keys.
    fn key(&self) -> Option<Key> {
        match self {
            Self::Unread => Some(ALL_KEYS.start),
            Self::Stored(row, _) => Some(row.first),
            Self::Parsed(row, block, next) => Some(block.slots.get(*next).map_or(row.last, |slot| slot.keys.start)),
            Self::End => None,
        }
    }
}

#[derive(Debug)]
pub(super) struct Merge {
    scans: Vec<Scan>,
    heads: Vec<Head>,
    ids: Vec<u64>,
    /// Whether it drops void records and those that are trimmed by tag.
    drops_removed: bool,
    /// A block with fewer encoded bytes is joined with its neighbors, and not copied.
    min_block: u64,
    last: Option<Key>,
    probe: Probe,
    /// The stored bytes that were read, and a measure of the work so far, in bytes.
    pub(super) read: u64,
    pub(super) work: u64,
}

impl Merge {
    pub(super) fn new(scans: Vec<Scan>, drops_removed: bool, min_block: u64) -> Self {
        let heads = scans.iter().map(|_| Head::Unread).collect();
        let ids = scans.iter().map(|scan| scan.file.meta().id).collect();
        Self { scans, heads, ids, drops_removed, min_block, last: None, probe: Probe::default(), read: 0, work: 0 }
    }

    pub(super) fn is_done(&self) -> bool {
        self.heads.iter().all(|head| matches!(head, Head::End))
    }

    /// Does about `bytes` of work. It may wait for the archive, and holds no lock meanwhile.
    pub(super) fn next_batch(&mut self, tier: &Tier, bytes: u64) -> Result<Vec<Piece>, InputError> {
        let mut pieces = Vec::new();
        let until = self.work + bytes;
        while self.work < until {
            let keys = || self.heads.iter().enumerate().filter_map(|(nth, head)| Some((head.key()?, nth)));
            let Some((_, nth)) = keys().min() else { break };
            let limit = keys().filter(|(_, other)| *other != nth).min().map_or(ALL_KEYS.end, |(key, _)| key);
            let head = self.advance(tier, nth, limit, &mut pieces);
            self.heads[nth] = head.map_err(|error| InputError { file: self.ids[nth], error })?;
        }
        Ok(pieces)
    }

    /// Takes records of one file up to `limit`, where the next file starts. Returns its new head.
    fn advance(&mut self, tier: &Tier, nth: usize, limit: Key, pieces: &mut Vec<Piece>) -> Result<Head, SsdError> {
        Ok(match std::mem::replace(&mut self.heads[nth], Head::End) {
            Head::Unread | Head::End => {
                let next = self.scans[nth].next_block(&|color| tier.dead().trim_point(color))?;
                self.read += next.as_ref().map_or(0, |(row, _)| row.len);
                next.map_or(Head::End, |(row, stored)| Head::Stored(row, stored))
            }
            Head::Stored(row, stored) if row.last < limit && self.may_copy(tier, nth, &row, &stored) => {
                let tags = self.scans[nth].tags(&row);
                self.work += if row.sums.tagged > 0 && tags.is_empty() { row.sums.encoded } else { row.len };
                self.last = Some(row.last);
                pieces.push(Piece::Block(row, stored, tags));
                Head::Unread
            }
            Head::Stored(row, stored) => {
                let block = self.scans[nth].file.parse(&row, stored);
                self.work += block.bytes.len() as u64 + RECORD_COST * block.slots.len() as u64;
                Head::Parsed(row, block, 0)
            }
            Head::Parsed(row, block, mut next) => {
                let slots = &block.slots[next..];
                let keys = slots.iter().map(|slot| slot.keys.start).take_while(|key| *key <= limit);
                let voids = tier.dead().are_void(keys);
                for (slot, is_void) in slots.iter().zip(voids) {
                    let key = slot.keys.start;
                    match block.intact(slot) {
                        Some((_, encoded)) if Some(key) <= self.last || self.is_dead(tier, key, encoded, is_void) => {}
                        Some((crc, encoded)) => {
                            self.last = Some(key);
                            pieces.push(Piece::Record(key, crc, block.bytes.slice_ref(encoded)));
                        }
                        None => self.check_repaired(tier, nth, &row, slot)?,
                    }
                    next += 1;
                }
                if next < block.slots.len() { Head::Parsed(row, block, next) } else { Head::Unread }
            }
        })
    }

    fn may_copy(&self, tier: &Tier, nth: usize, row: &Row, stored: &[u8]) -> bool {
        let file = &self.scans[nth].file;
        let dead = tier.dead();
        file.format() == Format::Compressed
            && row.has_one_color()
            && (row.sums.encoded >= self.min_block || row.sums.records == MAX_RECORDS as u64)
            && self.last < Some(row.first)
            && dead.trim_point(row.first.0) < Some(row.first.1)
            && !dead.may_be_removed(row.first)
            && file.is_intact(row, stored)
    }

    fn is_dead(&mut self, tier: &Tier, key @ (color, number): Key, encoded: &[u8], is_void: bool) -> bool {
        let dead = tier.dead();
        let point = dead.trim_point(color);
        let is_removed = self.drops_removed && (is_void || dead.is_trimmed_by_tags(key, encoded));
        drop(dead);
        planted_bug!(RewriteDropsFirstLiveRecord => let point = point.map(SeqNum::above));
        // A damaged copy has no readable tags. Without this one, readers would take it for a live record.
        point >= Some(number) || is_removed && self.probe.find(tier, key, &self.ids) != OtherCopy::Unreadable
    }

    /// Fails unless every record that a damaged slot may hold is dead, or intact in another file.
    fn check_repaired(&mut self, tier: &Tier, nth: usize, row: &Row, slot: &Slot) -> Result<(), SsdError> {
        planted_bug!(RewriteHidesDamage => return Ok(()));
        let scan = &self.scans[nth];
        for (color, Range { start, end }) in runs_in(&scan.runs, slot.keys.clone()) {
            let mut number = tier.dead().trim_point(color).map_or(start, |point| start.max(point.above()));
            while number < end {
                let is_void = self.drops_removed && tier.dead().is_void((color, number));
                if !is_void && self.probe.find(tier, (color, number), &[self.ids[nth]]) != OtherCopy::Intact {
                    let file = scan.file.blocks_location().to_owned();
                    return Err(SsdError::Damaged {
                        file,
                        offset: row.offset + u64::from(slot.at),
                        color,
                        number,
                        end,
                    });
                }
                number = SeqNum::above(number);
            }
        }
        Ok(())
    }
}
