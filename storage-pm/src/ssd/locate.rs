//! Finds the blocks that hold a record, for tests that damage them. A compressed record cannot be found by its bytes.

use std::ops::Range;

use flexlog_protocol::{Color, SeqNum, StoreId};

use super::file::{BlockIndex, SsdFile, local_name};
use super::folder::Folder;
use super::format::Format;
use super::manifest::{MANIFEST, Manifest};
use super::rows::{Key, above, runs_in};
use super::v1::BLOCK_HEADER;
use crate::layout::{u32_at, uuid_at};

/// The place and contents of a block.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BlockPlace {
    /// The file's name in its folder.
    pub file: String,
    /// The byte range of the head, which only format 2 has. Damage there makes all of `numbers` unreadable.
    pub head: Option<Range<usize>>,
    /// The byte range of the records.
    pub body: Range<usize>,
    /// Whether damage to the body costs all of `records`.
    pub is_compressed: bool,
    /// The records in the block.
    pub records: Vec<(Color, SeqNum)>,
    /// The numbers that the file's tables allow in the block, with the gaps between its records.
    pub numbers: Vec<(Color, Range<SeqNum>)>,
}

/// The blocks of the listed local files in which a record is intact.
#[must_use]
pub fn locate(folder: &dyn Folder, color: Color, number: SeqNum) -> Vec<BlockPlace> {
    let Some(Manifest { store, files, .. }) = manifest(folder) else { return Vec::new() };
    let files = files.into_iter().filter_map(|meta| SsdFile::open(folder, store, meta).ok());
    files.filter_map(|file| locate_in(&file, (color, number))).collect()
}

/// The folder's manifest, whichever store it belongs to.
fn manifest(folder: &dyn Folder) -> Option<Manifest> {
    let mut head = [0; 32];
    folder.open(MANIFEST).ok()?.read_at(0, &mut head).ok()?;
    Manifest::load(folder, StoreId(uuid_at(&head, 16))).ok()?
}

fn locate_in(file: &SsdFile, key: Key) -> Option<BlockPlace> {
    let (_, row) = BlockIndex::direct().first_from(file, key).ok()??;
    let stored = file.stored(&row).ok()??;
    let block = file.parse(&row, stored.clone());
    block.intact(block.slots_in(key..above(key)).first()?)?;
    let has_head = file.format() == Format::Compressed;
    let start = row.offset as usize;
    let head_len = if has_head { u32_at(&stored, 0) as usize } else { BLOCK_HEADER };
    let body = start + head_len..start + stored.len();
    Some(BlockPlace {
        file: local_name(file.meta()),
        head: has_head.then_some(start..body.start),
        is_compressed: has_head && body.len() < block.bytes.len(),
        body,
        records: block.slots.iter().map(|slot| slot.keys.start).collect(),
        numbers: runs_in(&file.runs().ok()?, row.keys()).collect(),
    })
}
