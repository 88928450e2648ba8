//! Fuzz targets for manifests, and for the chunks of packs.
#![allow(clippy::unwrap_used, reason = "a panic is how a target fails")]

use bytes::Bytes;
use flexlog_protocol::fuzz::{TOKEN, number, numbered_records, tag};
use flexlog_protocol::holes::counted;
use flexlog_protocol::transfer::TagState;
use flexlog_protocol::{ClusterId, Color};

use super::manifest::{Chunk, Entry, Manifest, Pack, Summary};
use super::{compressed, format};
use crate::snapshot::Records;

fn decode(object: Vec<u8>) -> Option<Manifest> {
    Manifest::from_body(format::open("manifest", &object.into()).ok()?)
}

pub fn manifest(input: &[u8]) -> Option<()> {
    Manifest::peek_cluster(input);
    let manifest = decode(input.to_vec())?;
    let written = manifest.to_object().unwrap();
    assert_eq!(Manifest::peek_cluster(&written[..Manifest::PREFIX_BYTES as usize]), Some(manifest.summary.cluster));
    assert_eq!(decode(written.clone()).unwrap().to_object().unwrap(), written);
    Some(())
}

pub fn manifest_seeds() -> Vec<Vec<u8>> {
    let cluster = ClusterId::default();
    let summary =
        Summary { id: 1, cluster, time_ms: 2, is_whole: true, colors: 1, bytes: 9, new_records: 3, new_bytes: 9 };
    let pack = Pack(1, 2, 0);
    let chunk =
        Chunk { pack, offset: 12, len: 9, crc: 0, records: 3, last: number(5), last_crc: 0, is_compressed: true };
    let mut entry = Entry { name: "orders".into(), chunks: vec![chunk], ..Entry::default() };
    entry.labels.insert("key".into(), "value".into());
    let run = number(2)..number(4);
    entry.lost_records.insert(run.clone());
    entry.image.color = Color(1);
    entry.image.holes.push(counted(run.clone()));
    entry.image.undecided.push((counted(run.clone()), TOKEN));
    entry.image.tags.push(TagState { tag: tag(), last: Some(number(1)), trim: Some(number(0)) });
    let mut compacted = entry.clone();
    compacted.compacted.holes.insert(run.clone());
    compacted.compacted.extents.insert(run);
    [entry, compacted].map(|entry| Manifest::new(summary.clone(), vec![entry]).to_object().unwrap()).into()
}

fn uncompressed(records: &Records) -> Vec<u8> {
    let mut chunk = Vec::new();
    for (number, record) in records {
        chunk.extend(number.to_raw().to_le_bytes());
        chunk.extend(record.full_crc().to_le_bytes());
        format::put_fields(&mut chunk, record);
    }
    chunk
}

pub fn chunk(input: &[u8]) -> Option<()> {
    let records = format::records(Bytes::copy_from_slice(input))?;
    assert_eq!(format::records(uncompressed(&records).into()), Some(records));
    Some(())
}

pub fn chunk_seeds() -> Vec<Vec<u8>> {
    vec![uncompressed(&numbered_records())]
}

/// Also takes the input for a chunk's content, since few mutations survive decompression.
pub fn compressed_chunk(input: &[u8]) -> Option<()> {
    let input = Bytes::copy_from_slice(input);
    let records = compressed::records(input.clone()).or_else(|| compressed::decode_content(input))?;
    assert_eq!(compressed::records(compressed::encode(&records).unwrap().into()), Some(records));
    Some(())
}

pub fn compressed_chunk_seeds() -> Vec<Vec<u8>> {
    vec![compressed::encode(&numbered_records()).unwrap(), compressed::encode_content(&numbered_records())]
}
