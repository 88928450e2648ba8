//! Checksums detect random changes to the area's entries. The fuzzer cannot check that, since it runs without them.

use flexlog_protocol::{
    Append, Attributes, Color, Condition, Epoch, Lsn, Record, SeqNum, SessionId, ShardId, Tag, Token, TraceContext,
    UnixNanos,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use crate::codec::{self, StagedMeta};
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

proptest! {
    #[test]
    fn arbitrary_bytes_are_not_an_entry(bytes in vec(any::<u8>(), 0..200), at in 0..16_usize) {
        prop_assert!(intact_entry(&bytes, at, None, SEED).is_none());
    }

    #[test]
    fn a_record_with_headers_round_trips_and_any_change_is_detected(change: Option<(Index, u8)>, len: Option<Index>) {
        let record = extended_record();
        let mut good = Vec::new();
        codec::put_record_head(&mut good, &record);
        good.extend_from_slice(record.payload());
        prop_assert_eq!(good.len(), record.stored_len());
        let mut bytes = good.clone();
        if let Some((at, to)) = change {
            *at.get_mut(&mut bytes) = to;
        }
        bytes.truncate(len.map_or(good.len(), |len| len.index(good.len())));
        let expected = (bytes == good).then(|| record.clone());
        prop_assert_eq!(codec::decode_record(bytes.into(), record.full_crc()), expected);
    }

    #[test]
    fn a_changed_entry_of_records_is_detected(changes in vec(any::<(Index, u8)>(), 0..4)) {
        for kind in [Kind::Staged, Kind::Copied] {
            let body = records(kind);
            let good = entry(kind, &body, StagedMeta::decode(&body).unwrap().records_at());
            let mut bytes = good.clone();
            for (at, to) in &changes {
                *at.get_mut(&mut bytes[ENTRY_HEADER..]) = *to;
            }
            prop_assert_eq!(intact_entry(&bytes, 0, Some(3), SEED).is_some(), bytes == good);
        }
    }
}
