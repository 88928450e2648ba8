//! The scrub of the local files: by id, each block once, and then the tag files.
//!
//! A pass covers the files that existed when it began, so it ends however many arrive. Newer ones were checked as they
//! were written. The scrubber only names the numbers of damaged blocks, since the area may have repaired copies. Damage
//! that costs no record is removed by a rewrite.
//!
//! The file `scrub` has the place of an unfinished pass. It is a hint: without a valid one, the pass starts over.
//!
//! ```text
//! files        0..16    the ids of the remaining SSD files: first and exclusive end
//! key         16..32    color and number of the next record in the first of them
//! tag files   32..48    the ids of the remaining tag files
//! offset      48..56    bytes already checked in the first of them
//! crc         56..60    CRC32C over the preceding bytes, from the store's seed
//! ```

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flexlog_protocol::checksum::crc32c_append;
use flexlog_protocol::media::{FileScrub, Query};
use flexlog_protocol::{Color, SeqNum};
use parking_lot::Mutex;
use tracing::warn;

use super::Tier;
use crate::layout::{seed, u32_at, u64_at};
use crate::ssd::block::MAX_RECORDS;
use crate::ssd::catalog::Condition;
use crate::ssd::error::is_temporary;
use crate::ssd::file::{BlockIndex, IndexError, SsdFile, is_trimmed};
use crate::ssd::format::{Format, MAX_ENCODED};
use crate::ssd::manifest::path;
use crate::ssd::rows::{ALL_KEYS, Key, Row, above, runs_in};
use crate::ssd::v1::{BLOCK_HEADER, RECORD_HEADER};

const PLACE: &str = "scrub";
/// Older programs would report a name with `.tmp` as a leftover.
const NEW_PLACE: &str = "scrub.new";
const CRC_AT: usize = 56;
/// The place is saved after this many segments' worth of bytes: 64 MiB by default.
const SAVE_SEGMENTS: u64 = 4;
/// The bytes charged for a row of the block index, so that a step over trimmed blocks is bounded too.
const ROW_COST: u64 = 32;

/// What is left of a pass.
#[derive(Debug)]
struct Place {
    files: Range<u64>,
    key: Key,
    tag_files: Range<u64>,
    offset: u64,
}

impl Place {
    fn start(tier: &Tier) -> Self {
        let files = 0..tier.catalog().files.last_key_value().map_or(0, |(id, _)| id + 1);
        Self { files, key: ALL_KEYS.start, tag_files: 0..tier.0.next_tag_file.load(Ordering::Relaxed), offset: 0 }
    }

    fn load(tier: &Tier) -> Option<Self> {
        let mut bytes = [0; CRC_AT + 4];
        tier.0.folder.open(PLACE).ok()?.read_at(0, &mut bytes).ok()?;
        let word = |nth: usize| u64_at(&bytes, 8 * nth);
        let key = (Color(word(2)), SeqNum::from_raw(word(3)));
        let place = Self { files: word(0)..word(1), key, tag_files: word(4)..word(5), offset: word(6) };
        (u32_at(&bytes, CRC_AT) == crc32c_append(seed(tier.0.store), &bytes[..CRC_AT])).then_some(place)
    }

    fn save(&self, tier: &Tier) -> io::Result<()> {
        let Self { files, key: (color, number), tag_files, offset } = self;
        let words = [files.start, files.end, color.0, number.to_raw(), tag_files.start, tag_files.end, *offset];
        let mut bytes = words.map(u64::to_le_bytes).concat();
        bytes.extend(crc32c_append(seed(tier.0.store), &bytes).to_le_bytes());
        let mut file = tier.0.folder.create(NEW_PLACE)?;
        file.append(&bytes)?;
        file.sync()?;
        // Do not sync the folder: that could consume an error which the tier must see.
        tier.0.folder.rename(NEW_PLACE, PLACE)
    }
}

/// A pass in progress. It keeps no file open, which would keep the space of a removed one.
#[derive(Debug)]
struct Pass {
    place: Place,
    unsaved_bytes: u64,
    /// The runs and the block index of the current file.
    tables: Option<(Vec<Row>, BlockIndex)>,
}

impl Pass {
    fn skip_to(&mut self, file: u64) {
        self.place.files.start = file;
        self.place.key = ALL_KEYS.start;
        self.tables = None;
    }

    /// The current file, or the next one if that is no longer local.
    fn file(&mut self, tier: &Tier) -> Option<Arc<SsdFile>> {
        let Range { start, end } = self.place.files;
        let catalog = tier.catalog();
        let mut files = catalog.files.range(start.min(end)..end).map(|(_, entry)| &entry.file);
        let file = files.find(|file| !file.meta().archived);
        let id = file.map_or(end, |file| file.meta().id);
        if id != start {
            self.skip_to(id);
        }
        file.cloned()
    }
}

/// Checks the files of a tier in steps.
#[derive(Debug)]
pub(crate) struct Scrubber {
    tier: Tier,
    pass: Mutex<Option<Pass>>,
    wants_maintenance: AtomicBool,
}

impl Scrubber {
    pub(crate) fn new(tier: Tier) -> Self {
        Self { tier, pass: Mutex::default(), wants_maintenance: AtomicBool::new(false) }
    }

    /// Whether it has found work for [`Tier::maintain`] since the last call.
    pub(crate) fn take_maintenance_request(&self) -> bool {
        self.wants_maintenance.load(Ordering::Relaxed) && self.wants_maintenance.swap(false, Ordering::Relaxed)
    }

    /// Checks about `bytes` more, up to the next damage. After the end of a pass it begins another.
    pub(crate) fn step(&self, bytes: u64) -> FileScrub {
        let tier = &self.tier;
        let mut current = self.pass.lock();
        let pass = current.get_or_insert_with(|| Pass {
            place: Place::load(tier).unwrap_or_else(|| Place::start(tier)),
            unsaved_bytes: 0,
            tables: None,
        });
        // Save first: the caller has reported the damage before this place.
        if pass.unsaved_bytes >= SAVE_SEGMENTS * tier.0.settings.lock().sizes.step {
            pass.unsaved_bytes = 0;
            self.warn_if_unsaved(pass.place.save(tier));
        }
        let mut found = FileScrub::default();
        while found.bytes < bytes && found.suspects.is_empty() && !found.is_done {
            match pass.file(tier) {
                // The next step tries again.
                Some(file) if file.reading.len().is_err_and(|error| is_temporary(&error)) => found.bytes = bytes,
                Some(file) => self.check_file(pass, &file, &mut found),
                None => self.check_tag_file(&mut pass.place, &mut found),
            }
        }
        pass.unsaved_bytes += found.bytes;
        if found.is_done {
            *current = None;
            self.warn_if_unsaved(tier.0.folder.remove(PLACE));
        }
        found
    }

    fn warn_if_unsaved(&self, result: io::Result<()>) {
        if let Some(error) = result.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            let file = path(&*self.tier.0.folder, PLACE);
            warn!(file, %error, "cannot save the scrub's place; check the disk and its free space");
        }
    }

    /// Checks the next block, or the tables after the last one.
    fn check_file(&self, pass: &mut Pass, file: &SsdFile, found: &mut FileScrub) {
        let (runs, index) = pass.tables.get_or_insert_with(|| (self.tier.runs_of(file), BlockIndex::direct()));
        let key = &mut pass.place.key;
        found.bytes += ROW_COST;
        match if *key < ALL_KEYS.end { index.first_from(file, *key) } else { Ok(None) } {
            Ok(Some((_, row))) => {
                *key = above(row.last);
                if !is_trimmed(runs, row.keys(), &|color| self.tier.dead().trim_point(color)) {
                    self.check_block(file, runs, &row, found);
                }
            }
            Err(IndexError { keys, .. }) => {
                *key = keys.end;
                found.suspects.extend(runs_in(runs, keys));
            }
            Ok(None) => {
                if let Err(error) = file.check_tables(&mut found.bytes) {
                    warn!(%error, "a file is damaged outside its records, and will be written again; check the disk");
                    self.request_rewrite(file);
                }
                pass.skip_to(file.meta().id + 1);
            }
        }
    }

    fn check_block(&self, file: &SsdFile, runs: &[Row], row: &Row, found: &mut FileScrub) {
        found.bytes += row.len;
        found.payload += match file.format() {
            Format::Plain => row.len.saturating_sub(BLOCK_HEADER as u64 + RECORD_HEADER as u64 * row.sums.records),
            Format::Compressed => row.sums.payload,
        };
        match file.stored(row) {
            Ok(Some(stored)) if !file.is_intact(row, &stored) => {
                let block = file.parse(row, stored);
                for slot in block.slots.iter().filter(|slot| block.intact(slot).is_none()) {
                    found.suspects.extend(runs_in(runs, slot.keys.clone()));
                }
            }
            Ok(_) => return,
            Err(_) => found.suspects.extend(runs_in(runs, row.keys())),
        }
        // The move of the repaired copies asked for a rewrite too, but a restart forgets that.
        let is_repaired = |(color, numbers): &(Color, Range<SeqNum>)| {
            let from = self.tier.dead().trim_point(*color).map_or(numbers.start, |it| numbers.start.max(it.above()));
            let query = Query::new(*color, from..numbers.end).limit(MAX_RECORDS, MAX_ENCODED);
            self.tier.read_local(query, &mut Vec::new()).is_ok()
        };
        if found.suspects.iter().all(is_repaired) {
            self.request_rewrite(file);
        }
    }

    fn request_rewrite(&self, file: &SsdFile) {
        let mut catalog = self.tier.0.catalog.write();
        if let Some(entry) = catalog.files.get_mut(&file.meta().id).filter(|it| it.condition != Condition::Damaged) {
            entry.condition = Condition::NeedsRewrite;
            self.wants_maintenance.store(true, Ordering::Relaxed);
        }
    }

    /// Checks the next pages of the tag files.
    fn check_tag_file(&self, place: &mut Place, found: &mut FileScrub) {
        let all = self.tier.0.tag_files.lock().clone();
        let Some(tags) = all.iter().filter(|tags| place.tag_files.contains(&tags.id)).min_by_key(|tags| tags.id) else {
            found.is_done = true;
            return;
        };
        let offset = if tags.id == place.tag_files.start { place.offset } else { 0 };
        let bytes = tags.postings().check(offset).unwrap_or_else(|error| {
            tags.on_error(&error);
            self.wants_maintenance.store(true, Ordering::Relaxed);
            0
        });
        found.bytes += bytes;
        (place.tag_files.start, place.offset) = if bytes == 0 { (tags.id + 1, 0) } else { (tags.id, offset + bytes) };
    }
}
