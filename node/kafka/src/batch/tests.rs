//! Round trips, compression bombs, and fuzzing.

use std::io::Write as _;

use bytes::Bytes;
use flexlog_client::{Block, Epoch, Record, SeqNum};
use flexlog_protocol::checksum::crc32c;
use proptest::prelude::*;

use super::*;
use crate::error::Result;
use crate::record::{KafkaRecord, RecordBuilder};

/// A timestamp, a key, a value and headers.
type Fields = (i64, Option<Vec<u8>>, Option<Vec<u8>>, Vec<(String, Option<Vec<u8>>)>);

fn fields() -> impl Strategy<Value = Fields> {
    let bytes = || proptest::option::of(proptest::collection::vec(any::<u8>(), 0..200));
    let name = "(kafka\\.){0,2}(key|null|timestamp|producer|é|)";
    let timestamp = prop_oneof![any::<i64>(), -1..3_i64, 0..20_000_000_000_000_i64];
    (timestamp, bytes(), bytes(), proptest::collection::vec((name, bytes()), 0..4))
}

/// The batches of a block whose offsets are its counters.
fn batches_of(mut block: Block, run_bytes: usize, compression: Option<Compression>) -> Vec<Vec<u8>> {
    let (mut drafts, mut bound) = (Vec::new(), 0);
    while let Some(first) = block.first() {
        let run = Run::take(&mut block, first.counter().into(), run_bytes).unwrap();
        bound += run.size();
        Draft::add(&mut drafts, run, Codec::Fixed(compression), None);
    }
    let batches = Vec::from_iter(drafts.iter().map(|draft| draft.encode().to_vec()));
    assert!(batches.concat().len() <= bound);
    batches
}

fn block_of(records: &[Fields]) -> Block {
    let (mut builder, mut numbered) = (RecordBuilder::default(), Vec::new());
    for (counter, (timestamp, key, value, headers)) in (0..).zip(records) {
        key.iter().for_each(|key| builder.key(key));
        headers.iter().for_each(|(name, value)| builder.header(name, value.as_deref()));
        let record = builder.finish(value.clone().map(Bytes::from), *timestamp).unwrap();
        numbered.push((SeqNum::new(Epoch(1), counter), record));
    }
    Block::from_iter(numbered)
}

fn encode(records: &[Fields]) -> Vec<u8> {
    batches_of(block_of(records), usize::MAX, None).concat()
}

fn decode(batch: Vec<u8>) -> Result<Vec<Fields>> {
    let batch = Batch::parse(batch.into())?;
    let bound = batch.memory_bound();
    let (records, memory) = batch.decode()?;
    assert!(memory <= bound, "{memory} bytes were used, and {bound} reserved");
    let fields = |record: KafkaRecord<'_>| {
        let headers = record
            .headers()
            .map(|(name, value)| (String::from_utf8(name.to_vec()).unwrap(), value.map(Vec::from)))
            .collect();
        (record.timestamp, record.key.map(Vec::from), record.value.map(Vec::from), headers)
    };
    Ok(records.iter().map(KafkaRecord::of_owned).map(fields).collect())
}

/// Corrects a batch's length and checksum.
fn sealed(mut batch: Vec<u8>) -> Vec<u8> {
    let (length, crc) = ((batch.len() - LENGTH_END) as u32, crc32c(&batch[CRC_END..]));
    batch[8..LENGTH_END].copy_from_slice(&length.to_be_bytes());
    batch[FORMAT_AT + 1..CRC_END].copy_from_slice(&crc.to_be_bytes());
    batch
}

const CODECS: usize = 6;

/// Compresses in one of the ways that clients do, and returns the bits that name it.
fn compress(codec: usize, plain: &[u8]) -> (u8, Vec<u8>) {
    let snappy = |block| snap::raw::Encoder::new().compress_vec(block).unwrap();
    match codec {
        0 => (0, plain.to_vec()),
        1 => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(plain).unwrap();
            (1, encoder.finish().unwrap())
        }
        2 => (2, snappy(plain)),
        3 => {
            let block = |block: Vec<u8>| [&(block.len() as u32).to_be_bytes()[..], &block].concat();
            (
                2,
                b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01"
                    .iter()
                    .copied()
                    .chain(plain.chunks(999).map(snappy).flat_map(block))
                    .collect(),
            )
        }
        4 => {
            let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
            encoder.write_all(plain).unwrap();
            (3, encoder.finish().unwrap())
        }
        _ => (4, zstd::bulk::compress(plain, 1).unwrap()),
    }
}

fn with_body(batch: &[u8], (bits, body): (u8, Vec<u8>)) -> Vec<u8> {
    let mut batch = [&batch[..HEADER_BYTES], &body].concat();
    batch[CRC_END + 1] = bits;
    sealed(batch)
}

fn compressed(batch: &[u8], codec: usize) -> Vec<u8> {
    with_body(batch, compress(codec, &batch[HEADER_BYTES..]))
}

fn config(cases: u32) -> ProptestConfig {
    let factor = if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { 20 } else { 1 };
    ProptestConfig { cases: cases * factor, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config(100))]

    #[test]
    fn records_come_back_unchanged(records in proptest::collection::vec(fields(), 1..6), codec in 0..CODECS) {
        prop_assert_eq!(decode(compressed(&encode(&records), codec)), Ok(records));
    }

    /// The checksum is corrected, so that the mutations reach the parser and the decompressors.
    #[test]
    fn mutated_batches_are_refused_or_consistent(
        records in proptest::collection::vec(fields(), 1..3),
        codec in 0..CODECS,
        mutants in proptest::collection::vec(proptest::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4), 40),
    ) {
        let batch = compressed(&encode(&records), codec);
        for mutations in mutants {
            let mut mutant = batch.clone();
            for (at, byte) in mutations {
                let at = at.index(mutant.len());
                if byte % 16 == 0 { mutant.truncate(at.max(CRC_END)) } else { mutant[at] = byte }
            }
            if let Ok(decoded) = decode(sealed(mutant)) {
                prop_assert_eq!(decode(encode(&decoded)), Ok(decoded));
            }
        }
    }
}

#[test]
fn compression_bombs_are_refused() {
    let batch = encode(&[(0, None, None, Vec::new())]);
    let mib = vec![0; 1 << 20];
    // Each claims a gigabyte or more in about a megabyte or less.
    let gzip = (1, compress(1, &mib).1.repeat(1024));
    let snappy = (2, b"\xff\xff\xff\xff\x07".to_vec());
    // A header without sizes or checksums, and blocks of 4 MiB: one literal, and a long match.
    let lz4_block = [&b"\x1f\0\x01\0"[..], &[0xff; 16_400], b"\0\x50\0\0\0\0\0"].concat();
    let lz4_block = [&(lz4_block.len() as u32).to_le_bytes()[..], &lz4_block].concat();
    let lz4 = (3, [&b"\x04\x22\x4d\x18\x60\x70\x73"[..], &lz4_block.repeat(256)].concat());
    // A header with a window of 128 KiB, and blocks that repeat one byte as often.
    let zstd = (4, [&b"\x28\xb5\x2f\xfd\0\x38"[..], &b"\x02\0\x10\0".repeat(1 << 16)].concat());
    for bomb in [gzip, snappy, lz4, zstd] {
        let bits = bomb.0;
        assert_eq!(decode(with_body(&batch, bomb)), Err(batch_too_large()), "compression {bits}");
    }
}

#[test]
fn headers_that_grow_in_the_log_stay_within_the_reserved_memory() {
    let records = vec![(0, None, None, vec![(String::new(), None); 50_000]); 4];
    assert_eq!(decode(encode(&records)), Ok(records));
}

#[test]
fn other_formats_and_damage_are_refused_by_name() {
    let batch = encode(&[(0, None, Some(vec![1]), Vec::new())]);
    let changed = |at: usize, byte| {
        let mut batch = batch.clone();
        batch[at] = byte;
        batch
    };
    let code = |batch| decode(batch).unwrap_err().code;
    assert_eq!(code(changed(FORMAT_AT, 1)), Code::UNSUPPORTED_FOR_MESSAGE_FORMAT);
    assert_eq!(code(changed(HEADER_BYTES, 0)), Code::CORRUPT_MESSAGE);
    assert_eq!(Code::of(&decode(sealed(changed(CRC_END + 1, 0x20)))), Code::INVALID_RECORD);
    assert_eq!(code(batch.repeat(2)), Code::INVALID_RECORD);
    assert_eq!(code(batch[..5].to_vec()), Code::INVALID_RECORD);
}

#[test]
fn a_wide_gap_begins_another_batch() {
    let numbered = [0, 1 << 31].map(|counter| (SeqNum::new(Epoch(1), counter), Record::new("x").unwrap()));
    let batches = batches_of(Block::from_iter(numbered), usize::MAX, None);
    assert_eq!(batches[1][..8], (1_i64 << 31).to_be_bytes());
    assert_eq!(decode(batches[0].clone()), Ok(vec![(-1, None, Some(b"x".to_vec()), Vec::new())]));
}

#[test]
fn short_runs_are_compressed_together_with_every_codec() {
    let records: Vec<Fields> = (0..300).map(|n| (n, None, Some(format!("{n:0300}").into()), Vec::new())).collect();
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        let batch = batches_of(block_of(&records), 1000, Some(codec)).concat();
        assert_eq!(batch[CRC_END + 1], codec as u8);
        assert!(batch.len() < 15_000, "{codec:?}: {} bytes", batch.len());
        assert_eq!(decode(batch).as_ref(), Ok(&records));
        assert_eq!(batches_of(block_of(&records[..1]), 1000, Some(codec)), [encode(&records[..1])]);
    }
}

#[test]
fn a_marker_is_a_control_batch_with_one_commit() {
    let mut marker = Draft::marker(7).encode().to_vec();
    assert_eq!((marker[7], marker.len()), (7, Draft::MARKER_BYTES));
    assert_eq!(std::mem::take(&mut marker[CRC_END + 1]), 0x30);
    assert_eq!(decode(sealed(marker)), Ok(vec![(-1, Some(vec![0, 0, 0, 1]), Some(vec![0; 6]), Vec::new())]));
}
