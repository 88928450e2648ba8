//! Writes SSD files of format 1, which the store only reads. `src/ssd/v1.rs` has the layout.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_protocol::checksum::{crc32c, crc32c_append};
use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Record, SeqNum, StoreId};
use flexlog_storage_pm::device::SplitMix;
use flexlog_storage_pm::ssd::{FileMeta, Folder, MANIFEST, Manifest, SsdFile};

const VERSION: u64 = 1;
const BLOCK_HEADER: usize = 16;
const RECORD_HEADER: usize = 28;
/// The maximum size of a block with more than one record.
const BLOCK_BYTES: usize = 16 << 10;

struct Stored {
    color: Color,
    number: SeqNum,
    record: Record,
    encoded: Vec<u8>,
}

impl Stored {
    fn stride(&self) -> usize {
        RECORD_HEADER + self.encoded.len().next_multiple_of(4)
    }
}

/// Rewrites all files of a tier in format 1. None may be archived, damaged or punched. The tier must be opened again.
pub fn downgrade(folder: &dyn Folder, store: StoreId) {
    let file = folder.open(MANIFEST).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    let mut manifest = Manifest::decode(&bytes, store, MANIFEST).unwrap();
    for meta in &mut manifest.files {
        let bytes = encode(store, meta, &records_of(folder, store, meta));
        meta.bytes = bytes.len() as u64;
        replace(folder, &format!("{:010}.ssd", meta.id), &bytes);
    }
    replace(folder, MANIFEST, &manifest.encode());
    // Only files of format 2 have tag files.
    for name in folder.list().unwrap().iter().filter(|name| name.ends_with(".tags")) {
        folder.remove(name).unwrap();
    }
    folder.sync().unwrap();
}

fn replace(folder: &dyn Folder, name: &str, bytes: &[u8]) {
    folder.remove(name).unwrap();
    let mut file = folder.create(name).unwrap();
    file.append(bytes).unwrap();
    file.sync().unwrap();
}

fn records_of(folder: &dyn Folder, store: StoreId, meta: &FileMeta) -> Vec<Stored> {
    let file = Arc::new(SsdFile::open(folder, store, meta.clone()).unwrap());
    let index = file.index().unwrap();
    let mut all = Vec::new();
    for row in index.colors() {
        let mut found = Vec::new();
        file.read(&index, Query::new(row.color, SeqNum::MIN..SeqNum::MAX), &mut found).unwrap();
        for (number, record) in found {
            let mut encoded = Vec::new();
            record.encode_head(&mut encoded);
            encoded.extend_from_slice(record.payload());
            all.push(Stored { color: row.color, number, record, encoded });
        }
    }
    assert_eq!(all.len() as u64, meta.records);
    all
}

fn put(into: &mut Vec<u8>, words: impl IntoIterator<Item = u64>) {
    into.extend(words.into_iter().flat_map(u64::to_le_bytes));
}

/// Two numbers of 32 bits as one word.
fn pair(first: usize, second: usize) -> u64 {
    first as u64 | (second as u64) << 32
}

fn checksum_at(seed: u32, offset: usize, bytes: &[u8]) -> u32 {
    crc32c_append(crc32c_append(seed, &(offset as u64).to_le_bytes()), bytes)
}

/// Pads a header or footer to `len` bytes, and appends their checksum.
fn seal(bytes: &mut Vec<u8>, len: usize) {
    bytes.resize(len, 0);
    bytes.extend(crc32c(bytes).to_le_bytes());
}

fn encode(store: StoreId, meta: &FileMeta, records: &[Stored]) -> Vec<u8> {
    let seed = crc32c_append(crc32c(store.0.as_bytes()), &meta.id.to_le_bytes());
    let mut file = b"FLEXLOGD".to_vec();
    put(&mut file, [VERSION]);
    file.extend(store.0.as_bytes());
    put(&mut file, [meta.id]);
    seal(&mut file, 60);
    let blocks = put_blocks(&mut file, seed, records);

    let mut footer = Vec::new();
    put(&mut footer, [VERSION, meta.id]);
    footer.extend(store.0.as_bytes());
    put(&mut footer, [meta.records, file.len() as u64, meta.upto.0]);
    let colors: Vec<&[Stored]> = records.chunk_by(|a, b| a.color == b.color).collect();
    let sources = meta.sources.iter().flat_map(|source| source.to_le_bytes()).collect();
    for region in [color_table(&colors), blocks, filter(&colors), tag_index(records), sources] {
        put(&mut footer, [file.len() as u64, region.len() as u64, crc32c_append(seed, &region).into()]);
        file.extend(region);
    }
    seal(&mut footer, 180);
    [&file[..], &footer, b"FLEXLOGE"].concat()
}

/// Appends the blocks, and returns their index.
fn put_blocks(file: &mut Vec<u8>, seed: u32, mut records: &[Stored]) -> Vec<u8> {
    let mut index = Vec::new();
    while !records.is_empty() {
        let mut len = BLOCK_HEADER;
        let fits = |stored: &&Stored| {
            len += stored.stride();
            len <= BLOCK_BYTES
        };
        let count = records.iter().take_while(fits).count().max(1);
        let block = records.split_off(..count).unwrap();

        let offset = file.len();
        put(file, [pair(block.iter().map(Stored::stride).sum(), count), 0]);
        for stored in block {
            let at = file.len();
            let len_and_crc = pair(stored.encoded.len(), stored.record.full_crc() as usize);
            put(file, [stored.color.0, stored.number.to_raw(), len_and_crc]);
            file.extend(checksum_at(seed, at, &file[at..]).to_le_bytes());
            file.extend(&stored.encoded);
            file.resize(at + stored.stride(), 0);
        }
        let (head, body) = file[offset..].split_at_mut(BLOCK_HEADER);
        let crc = crc32c_append(checksum_at(seed, offset, &head[..12]), body);
        head[12..].copy_from_slice(&crc.to_le_bytes());

        let (first, last) = (&block[0], &block[count - 1]);
        put(&mut index, [first.color.0, first.number.to_raw(), last.color.0, last.number.to_raw()]);
        put(&mut index, [offset as u64, pair(file.len() - offset, count)]);
    }
    index
}

fn color_table(colors: &[&[Stored]]) -> Vec<u8> {
    let mut table = Vec::new();
    for records in colors {
        let (first, last) = (&records[0], &records[records.len() - 1]);
        let bytes = records.iter().map(|stored| stored.encoded.len() as u64).sum();
        put(&mut table, [first.color.0, first.number.to_raw(), last.number.to_raw(), records.len() as u64, bytes]);
    }
    table
}

/// A Bloom filter with ten bits for each color.
fn filter(colors: &[&[Stored]]) -> Vec<u8> {
    let mut bytes = vec![0; (colors.len() * 10).div_ceil(64).max(1) * 8];
    for records in colors {
        let hash = SplitMix(records[0].color.0).draw();
        for half in [hash & 0xffff_ffff, hash >> 32] {
            let bit = ((half * bytes.len() as u64 * 8) >> 32) as usize;
            bytes[bit / 8] |= 1 << (bit % 8);
        }
    }
    bytes
}

fn tag_index(records: &[Stored]) -> Vec<u8> {
    let mut tags: BTreeMap<(Color, &[u8]), Vec<SeqNum>> = BTreeMap::new();
    for stored in records {
        for tag in stored.record.tags() {
            tags.entry((stored.color, tag.as_bytes())).or_default().push(stored.number);
        }
    }
    let mut index = Vec::new();
    for ((color, tag), mut numbers) in tags {
        // A record may carry a tag twice.
        numbers.dedup();
        put_tag(&mut index, color, tag, &numbers);
    }
    index
}

/// Appends one entry of a tag index.
pub fn put_tag(index: &mut Vec<u8>, color: Color, tag: &[u8], numbers: &[SeqNum]) {
    put(index, [color.0, numbers[numbers.len() - 1].to_raw(), pair(numbers.len(), tag.len())]);
    index.extend(tag);
    index.resize(index.len().next_multiple_of(8), 0);
    put(index, numbers.iter().map(|number| number.to_raw()));
}
