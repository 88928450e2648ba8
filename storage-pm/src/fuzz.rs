//! Fuzz targets for the area's entries, their bodies, and checkpoints. They run briefly in `cargo test`, and
//! indefinitely under `cargo bolero test`.

use bytes::Bytes;
use flexlog_protocol::{
    Append, Attributes, Body, Color, Condition, Epoch, Lsn, Record, SeqNum, SessionId, ShardId, Tag, Token,
    TraceContext, UnixNanos,
};

use crate::codec::{self, Checkpoint, Continue, PartMeta, StagedMeta, Truncate};
use crate::layout::{ENTRY_HEADER, Kind, LogAddress, finish_head};
use crate::recover::intact_entry;

const SEED: u32 = 99;

/// An entry of this kind and body, with a valid checksum.
fn entry(kind: Kind, body: &[u8], covered: usize) -> Vec<u8> {
    let mut bytes = vec![0; ENTRY_HEADER];
    bytes.extend_from_slice(body);
    let address = LogAddress::new(3, 0);
    let fenced = LogAddress::new(2, 64);
    finish_head(&mut bytes, kind, body.len() as u32, address, fenced, SEED, ENTRY_HEADER + covered);
    bytes
}

fn extended_record() -> Record {
    let tags = (0..64).map(|nth| Tag::new(vec![nth]).expect("short")).collect();
    let headers = [("k", Some("v")), ("k", None), ("", Some(""))];
    Record::with_tags("payload", tags).and_then(|record| record.with_headers(headers)).expect("small")
}

/// The body of a staged append, or of copied records.
fn records(kind: Kind) -> Vec<u8> {
    let session = SessionId { epoch: Epoch(1), lsn: Lsn(1) };
    let tag = Tag::new("tag").expect("short");
    let trace = TraceContext::new([1; 16], [2; 8], 1).map(Box::new);
    let attributes = Attributes { time: UnixNanos::from_raw(3 << 50), trace };
    let records = vec![
        Record::with_tags("payload", vec![tag.clone()]).expect("small").with_attributes(attributes),
        Record::new(vec![7; 100]).expect("small"),
        extended_record(),
    ];
    let (token, condition) = match kind {
        Kind::Copied => (codec::copied_token(SeqNum::new(Epoch(3), 4)), None),
        _ => (Token { shard: ShardId(0), session, seq: 1 }, Some(Condition::Tag { tag, last: None })),
    };
    let append = Append::new(token, Color(1), condition, records).expect("valid");
    let mut body = Vec::new();
    codec::put_staged_head(&mut body, &append);
    for record in append.records() {
        codec::put_record_head(&mut body, record);
        body.extend_from_slice(record.payload());
    }
    body
}

#[test]
fn arbitrary_bytes_are_not_an_entry() {
    bolero::check!().for_each(|bytes: &[u8]| {
        for at in 0..bytes.len().min(16) {
            assert!(intact_entry(bytes, at, None, SEED).is_none(), "random bytes passed the checksum");
        }
        // Recovery decodes only bodies with a valid checksum, but the decoders must not rely on that.
        let _ = codec::decode_entry(bytes);
        let _ = codec::decode_fence(bytes);
        let _ = codec::decode_committed(bytes);
        let _ = codec::decode_append(Bytes::copy_from_slice(bytes));
        let _ = codec::decode_record(Bytes::copy_from_slice(bytes), 0);
        let _ = StagedMeta::decode(bytes).map(|meta| (meta.marks(bytes), meta.is_marked()));
        let _ = Continue::decode(bytes);
        let _ = PartMeta::decode(bytes);
        let _ = Truncate::decode(bytes);
        let _ = codec::decode_copied(bytes);
    });
}

#[test]
fn a_decoded_shard_log_entry_round_trips() {
    bolero::check!().with_type::<(u8, Vec<u8>)>().for_each(|(variant, rest)| {
        // Not the variant 13: a command is a protobuf message, which has several encodings.
        let mut body = vec![1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, variant % 13, 0, 0, 0];
        body.extend_from_slice(rest);
        let bytes = entry(Kind::Entry, &body, body.len());
        let (header, found) = intact_entry(&bytes, 0, Some(3), SEED).expect("its checksum is valid");
        assert_eq!((header.kind, found), (Kind::Entry, &body[..]));
        if let Some(decoded) = codec::decode_entry(found) {
            let mut again = Vec::new();
            codec::put_entry(&mut again, &decoded);
            if let Body::Assign(assigns) = &decoded.body {
                let marked: Vec<bool> = (0..assigns.len()).map(|nth| codec::is_marked(&body, nth)).collect();
                codec::mark_assigns(&mut again, &marked);
            }
            assert_eq!(again, body);
            assert_eq!(codec::entry_len(&decoded), body.len());
        }
    });
}

#[test]
fn a_record_with_headers_round_trips_and_any_change_is_detected() {
    let record = extended_record();
    let mut good = Vec::new();
    codec::put_record_head(&mut good, &record);
    good.extend_from_slice(record.payload());
    assert_eq!(good.len(), record.stored_len());
    bolero::check!().with_type::<(Option<(u16, u8)>, Option<u16>)>().for_each(|(change, len)| {
        let mut bytes = good.clone();
        change.iter().for_each(|(at, to)| bytes[usize::from(*at) % good.len()] = *to);
        len.iter().for_each(|len| bytes.truncate(usize::from(*len) % good.len()));
        let expected = (bytes == good).then_some(&record);
        assert_eq!(codec::decode_record(bytes.into(), record.full_crc()).as_ref(), expected);
    });
}

#[test]
fn a_mutated_staged_entry_is_detected() {
    check_mutations(Kind::Staged);
}

#[test]
fn a_mutated_copied_entry_is_detected() {
    check_mutations(Kind::Copied);
}

fn check_mutations(kind: Kind) {
    let body = records(kind);
    let covered = StagedMeta::decode(&body).expect("valid").records_at();
    let good = entry(kind, &body, covered);
    assert!(intact_entry(&good, 0, Some(3), SEED).is_some());
    bolero::check!().with_type::<(Vec<(u16, u8)>, bool)>().for_each(|(changes, fixes_checksum)| {
        let mut body = body.clone();
        changes.iter().for_each(|(at, to)| body[usize::from(*at) % (2 * covered).min(good.len() - ENTRY_HEADER)] = *to);
        let changed = body != good[ENTRY_HEADER..];
        // A changed head may say that the checksum covers more, or less.
        let covers = StagedMeta::decode(&body).map_or(covered, |meta| meta.records_at()).min(body.len());
        let bytes = if *fixes_checksum { entry(kind, &body, covers) } else { [&good[..ENTRY_HEADER], &body].concat() };
        let found = intact_entry(&bytes, 0, Some(3), SEED);
        assert!(*fixes_checksum || !changed || found.is_none(), "a change was not detected");
        let _ = codec::decode_copied(&body);
        let _ = codec::decode_append(Bytes::from(body));
    });
}

#[test]
fn a_decoded_truncate_round_trips() {
    bolero::check!().for_each(|bytes: &[u8]| {
        if let Some(truncate) = Truncate::decode(bytes) {
            let mut again = Vec::new();
            truncate.put(&mut again);
            assert_eq!(again, bytes);
        }
    });
}

#[test]
fn a_decoded_checkpoint_round_trips() {
    bolero::check!().with_type::<(u8, u8, u8, bool, Vec<u8>)>().for_each(|(live, staged, truncates, fence, rest)| {
        let mut bytes = vec![0; 8];
        for word in [u32::from(*live), u32::from(*staged), u32::from(*fence), 0] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(&[0; codec::FENCE]);
        bytes.extend_from_slice(&u64::from(*truncates).to_le_bytes());
        bytes.extend_from_slice(rest);
        if let Some(checkpoint) = Checkpoint::decode(Bytes::copy_from_slice(&bytes)) {
            let mut again = Vec::new();
            checkpoint.put(&mut again);
            assert_eq!(again, bytes);
        }
    });
    bolero::check!().for_each(|bytes: &[u8]| {
        let _ = Checkpoint::decode(Bytes::copy_from_slice(bytes));
    });
}
