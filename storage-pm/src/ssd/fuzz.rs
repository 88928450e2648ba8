//! Fuzz targets for the SSD tier's blocks, files and manifest.
#![allow(clippy::unwrap_used, reason = "a panic is how a target fails")]

use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::fuzz::{number, numbered_records, tag};
use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Lsn, Record, SeqNum, StoreId};
use uuid::Uuid;

use super::block::Block;
use super::file::BlockIndex;
use super::format::{FOOTER, Footer, MAX_ENCODED, file_name};
use super::rows::{decode_table, encode_table};
use super::{FileMeta, MANIFEST, Manifest, Moved, SimFolder, SsdFile, Tier, v1};

const STORE: StoreId = StoreId(Uuid::from_u128(3));
const COLORS: [Color; 2] = [Color(1), Color(2)];
const CACHE_BYTES: u64 = 1 << 20;
const V1_FILE: &[u8] = include_bytes!("../../tests/golden/v1.ssd");

fn meta(bytes: usize, records: u64) -> FileMeta {
    FileMeta { id: 1, bytes: bytes as u64, records, upto: Lsn(1), sources: vec![1], archived: false }
}

/// The input is the length of a table of rows, that table, and the block of its first row.
pub fn block(input: &[u8]) -> Option<()> {
    let (len, rest) = input.split_first()?;
    let (table, stored) = rest.split_at_checked(usize::from(*len))?;
    let rows = decode_table(table)?;
    assert_eq!(decode_table(&encode_table(&rows)).as_ref(), Some(&rows));
    // A file refuses an index whose rows lie beyond its end.
    let row = rows.first().filter(|row| row.end() < 1 << 48)?;
    let stored = Bytes::copy_from_slice(stored);
    let mut has_record = false;
    for block in [Block::parse_compressed(row, &stored), v1::parse_block(row, 0, stored)] {
        assert!(block.bytes.len() <= MAX_ENCODED);
        for (_, record) in block.slots_in(row.keys()).iter().filter_map(|slot| block.intact(slot)) {
            crate::fuzz::check_record(block.bytes.slice_ref(record));
            has_record = true;
        }
    }
    has_record.then_some(())
}

/// The corpus of [`block`].
pub fn block_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for bytes in file_seeds() {
        let (_, file) = open(&bytes).unwrap();
        for &row in BlockIndex::direct().page(&file, 0).ok().unwrap() {
            let table = encode_table(&[row]);
            seeds.push([&[table.len() as u8], &table[..], &bytes[row.offset as usize..row.end() as usize]].concat());
        }
    }
    seeds
}

/// Puts a file into a folder whose manifest lists it.
fn open(bytes: &[u8]) -> Option<(SimFolder, Arc<SsdFile>)> {
    let footer = Footer::decode(bytes.last_chunk::<FOOTER>()?, bytes.len() as u64).ok()?;
    let meta = FileMeta { upto: footer.upto, ..meta(bytes.len(), footer.records) };
    let folder = SimFolder::new();
    folder.put(&file_name(meta.id), bytes);
    folder.put(MANIFEST, &Manifest { store: STORE, next_id: 2, files: vec![meta.clone()] }.encode());
    let file = SsdFile::open(&folder, STORE, meta).ok()?;
    Some((folder, Arc::new(file)))
}

/// Reads the input as a file.
pub fn file(input: &[u8]) -> Option<()> {
    let (folder, file) = open(input)?;
    let faults = file.verify(&|_| None);
    let tier = Tier::open(Arc::new(folder), STORE, CACHE_BYTES).ok()?;
    for color in COLORS {
        for tag in [None, Some(&tag())] {
            let mut found = Vec::new();
            let _ = tier.read(Query::new(color, SeqNum::MIN..SeqNum::MAX).with_tag(tag), &mut found);
            assert!(found.is_sorted_by(|a, b| a.0 < b.0));
        }
    }
    let index = file.index().ok()?;
    for point in [number(1), SeqNum::MAX] {
        let _ = file.reclaim(&index, &|_| Some(point));
    }
    assert!(file.all_trimmed(&index, &|_| Some(SeqNum::MAX)));
    faults.is_empty().then_some(())
}

fn write_file(records: &[(SeqNum, Record)]) -> Vec<u8> {
    let folder = SimFolder::new();
    let tier = Tier::open(Arc::new(folder.clone()), STORE, CACHE_BYTES).unwrap();
    let mut moved = Vec::new();
    for color in COLORS {
        for (number, record) in records {
            let mut encoded = Vec::new();
            record.encode_head(&mut encoded);
            encoded.extend_from_slice(record.payload());
            moved.push(Ok(Moved { color, number: *number, crc: record.full_crc(), encoded: encoded.into() }));
        }
    }
    let meta = tier.add(&mut moved.into_iter(), Lsn(1), vec![1]).unwrap();
    folder.contents(&file_name(meta.id)).unwrap()
}

/// The corpus of [`file`].
pub fn file_seeds() -> Vec<Vec<u8>> {
    let records = numbered_records();
    // These fill several blocks.
    let large = [0, 1, 2].map(|at| (number(at), Record::new(vec![7; 20_000]).unwrap()));
    vec![V1_FILE.to_vec(), write_file(&records), write_file(&records[..1]), write_file(&large)]
}

/// Reads the input as a manifest.
pub fn manifest(input: &[u8]) -> Option<()> {
    let manifest = Manifest::decode(input, STORE, MANIFEST).ok()?;
    assert_eq!(Manifest::decode(&manifest.encode(), STORE, MANIFEST).unwrap(), manifest);
    Some(())
}

/// The corpus of [`manifest`].
pub fn manifest_seeds() -> Vec<Vec<u8>> {
    let files = vec![meta(900, 6), FileMeta { id: 2, archived: true, ..meta(900, 6) }];
    vec![Manifest { store: STORE, next_id: 3, files }.encode()]
}
