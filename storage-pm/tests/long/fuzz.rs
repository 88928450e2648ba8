//! Fuzz targets for the SSD tier's files. They run briefly in `cargo test`, and indefinitely under `cargo bolero test`.

use std::sync::Arc;

use crate::ssd_common::*;
use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Lsn, SeqNum, Tag};
use flexlog_storage_pm::ssd::{FileMeta, Manifest, SimFolder, SsdFile};

const FILE: &str = "0000000001.ssd";

fn sample() -> Model {
    let mut model = run(1, 0, 40);
    model.extend(run(2, 7, 9));
    model.insert((Color(5), n(3)), record(vec![1; 20_000], &[b"t"]));
    model.insert((Color(5), n(4)), record("tagged", &[b"t", b"u"]));
    model
}

/// Exercises every read of a file. With a `model`, checks the records against it.
fn exercise(folder: &SimFolder, meta: FileMeta, model: Option<&Model>) {
    let Ok(file) = SsdFile::open(folder, STORE, meta) else { return };
    let file = Arc::new(file);
    let _ = file.verify(&no_trims);
    let Ok(index) = file.index() else { return };
    let tag = Tag::new("t").unwrap();
    let _ = file.read(&index, Query::new(Color(5), SeqNum::MIN..SeqNum::MAX).with_tag(Some(&tag)), &mut Vec::new());
    for color in [1, 2, 5] {
        let mut found = Vec::new();
        let read =
            file.read(&index, Query::new(Color(color), SeqNum::MIN..SeqNum::MAX).limit(100, 1 << 20), &mut found);
        if let Some(model) = model {
            let wanted = of_color(model, Color(color), SeqNum::MIN, SeqNum::MAX);
            assert!(wanted.starts_with(&found));
            assert!(read.is_err() || found.len() == wanted.len(), "a record is missing without an error");
        }
    }
    let _ = file.reclaim(&index, &|_| Some(SeqNum::MAX));
    assert!(file.all_trimmed(&index, &|_| Some(SeqNum::MAX)));
}

#[test]
fn an_ssd_file_of_arbitrary_bytes_causes_no_panic() {
    bolero::check!().with_type::<(Vec<u8>, u64)>().for_each(|(bytes, records)| {
        let folder = SimFolder::new();
        folder.put(FILE, bytes);
        let meta = FileMeta {
            id: 1,
            bytes: bytes.len() as u64,
            records: *records,
            upto: Lsn(1),
            sources: vec![],
            archived: false,
        };
        exercise(&folder, meta, None);
    });
}

/// Recomputes the checksums, which would otherwise reject almost every mutation.
fn fix_checksums(bytes: &mut [u8]) {
    use flexlog_protocol::checksum::{crc32c, crc32c_append};
    let len = bytes.len();
    let seed = crc32c_append(crc32c(STORE.0.as_bytes()), &1u64.to_le_bytes());
    let crc = crc32c(&bytes[..60]);
    bytes[60..64].copy_from_slice(&crc.to_le_bytes());
    let footer = len - 192;
    for nth in 0..5 {
        let row = footer + 56 + nth * 24;
        let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        let at = word(row) as usize;
        let of = word(row + 8) as usize;
        if let Some(region) = at.checked_add(of).and_then(|end| bytes.get(at..end)) {
            let crc = crc32c_append(seed, region);
            bytes[row + 16..row + 20].copy_from_slice(&crc.to_le_bytes());
        }
    }
    let crc = crc32c(&bytes[footer..len - 12]);
    bytes[len - 12..len - 8].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn a_mutated_ssd_file_returns_no_wrong_record() {
    let model = sample();
    let folder = SimFolder::new();
    let tier = open(&folder).unwrap();
    let meta = add(&tier, &model, 1).unwrap();
    let bytes = folder.contents(FILE).unwrap();
    bolero::check!().with_type::<(Vec<(u32, u8)>, bool)>().for_each(|(changes, fixes_checksums)| {
        let mut bad = bytes.clone();
        for (at, to) in changes {
            // Every other change goes to the indexes and the footer, which are a small part of the file.
            let at = *at as usize;
            let tail = 1400.min(bad.len());
            let at = if at.is_multiple_of(2) { at / 2 % bad.len() } else { bad.len() - 1 - at / 2 % tail };
            bad[at] = *to;
        }
        if *fixes_checksums {
            fix_checksums(&mut bad);
        }
        let folder = SimFolder::new();
        folder.put(FILE, &bad);
        exercise(&folder, meta.clone(), (!fixes_checksums).then_some(&model));
    });
}

#[test]
fn a_decoded_manifest_round_trips() {
    bolero::check!().with_type::<(Vec<u8>, bool)>().for_each(|(bytes, fixes_checksums)| {
        let mut bytes = bytes.clone();
        if *fixes_checksums {
            bytes.splice(0..0, *b"FLEXLOGM\x01\0\0\0\x01\0\0\0");
            bytes.splice(16..16, *STORE.0.as_bytes());
            let crc = flexlog_protocol::checksum::crc32c(&bytes);
            bytes.extend_from_slice(&crc.to_le_bytes());
        }
        if let Ok(manifest) = Manifest::decode(&bytes, STORE, "manifest") {
            let again = Manifest::decode(&manifest.encode(), STORE, "manifest").unwrap();
            assert_eq!(again, manifest);
        }
    });
}
