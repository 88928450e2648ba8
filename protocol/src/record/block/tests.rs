use bytes::BytesMut;

use super::*;
use crate::api::{Answer, delivered_cost};
use crate::record::stored_checksum;
use crate::wire::{HEADER_BYTES, Message, WireError};

/// Each 32 records have every combination of a record's parts.
fn records(count: u64) -> Vec<(SeqNum, Record)> {
    let record = |nth: u64| {
        let has = |bit: u64| (nth >> bit) & 1 == 1;
        let tags = (0..if has(0) { nth % 12 } else { 0 }).map(|len| Tag::new(vec![7; len as usize]).unwrap());
        let record = Record::with_tags(if has(1) { "payload" } else { "" }, tags.collect()).unwrap();
        let trace = has(2).then(|| Box::new(TraceContext::new([3; 16], [4; 8], 1).unwrap()));
        let attributes = Attributes { time: UnixNanos::from_raw(nth & 8), trace };
        record.with_attributes(attributes).with_headers(has(4).then_some(("k", Some("v")))).unwrap()
    };
    (0..count).map(|nth| (SeqNum::from_raw(3 * nth), record(nth))).collect()
}

fn stored(records: &[(SeqNum, Record)]) -> (Vec<u8>, Vec<StoredRecord>) {
    let mut bytes = Vec::new();
    let mut places = Vec::new();
    for (number, record) in records {
        let start = bytes.len();
        record.encode_head(&mut bytes);
        bytes.extend_from_slice(record.payload());
        places.push((*number, start..bytes.len(), record.full_crc()));
    }
    (bytes, places)
}

fn parse(bytes: &[u8], places: &[StoredRecord], max_bytes: usize) -> Block {
    let mut block = Block::default();
    block.push_stored(Bytes::copy_from_slice(bytes), places.iter().cloned(), max_bytes);
    block
}

fn assert_holds(block: &Block, expected: &[(SeqNum, Record)]) {
    // Unlike equality, this covers the attributes.
    assert_eq!(format!("{block:?}"), format!("{expected:?}"));
    assert_eq!(block.cost(), expected.iter().map(|(_, record)| delivered_cost(record)).sum::<u64>());
    assert_eq!(block.stored_len(), expected.iter().map(|(_, record)| record.stored_len()).sum::<usize>());
}

fn encode(records: &[(SeqNum, Record)], upto: u64) -> Vec<u8> {
    let answer = Answer::Delivered {
        id: 1,
        records: records.iter().cloned().collect(),
        upto: SeqNum::from_raw(upto),
        is_committed: false,
    };
    let mut out = BytesMut::new();
    Answer::encode(&[answer], &mut out).unwrap();
    out[HEADER_BYTES..].to_vec()
}

fn decode(frame: Vec<u8>) -> Result<Block, WireError> {
    let mut answers = Vec::new();
    Answer::decode(frame.into(), &mut answers)?;
    let [Answer::Delivered { records, .. }] = &answers[..] else { panic!("{answers:?}") };
    Ok(records.clone())
}

#[test]
fn a_block_keeps_every_part_of_its_records() {
    let all = records(40);
    let (bytes, places) = stored(&all);
    let sent = [decode(encode(&all, 999)).unwrap()];
    for mut block in [parse(&bytes, &places, usize::MAX), Block::from_iter(all.clone())].into_iter().chain(sent) {
        assert_holds(&block, &all);
        assert_holds(&block.split_to(7), &all[..7]);
        assert_eq!(block.pop_front().as_ref(), Some(&all[7]));
        assert_holds(&block, &all[8..]);
        block.retain(|number, _| number >= all[30].0);
        assert_holds(&block, &all[30..]);
    }
}

#[test]
fn a_block_ends_before_damage_and_at_its_limit() {
    let all = records(32);
    let (mut bytes, places) = stored(&all);
    for (nth, (_, range, _)) in places.iter().enumerate() {
        for at in range.clone() {
            bytes[at] ^= 1 << (at % 8);
            assert_eq!(parse(&bytes, &places, usize::MAX).len(), nth);
            bytes[at] ^= 1 << (at % 8);
        }
    }
    assert_holds(&parse(&bytes, &places[2..], 1), &all[2..3]);
    assert_holds(&parse(&bytes, &places, 14), &all[..6]);
}

#[test]
fn malformed_records_with_a_valid_checksum_are_refused() {
    let many_tags = [&[65][..], &[0; 65]].concat();
    let long_tag = [&[1, 65][..], &[0; 65]].concat();
    let huge = vec![0; MAX_RECORD_BYTES + 2];
    let forms: [&[u8]; 7] = [b"", b"\x01", b"\x7f\0\0\0\0\0", b"\x81\0\0\0\0\0\0\0\0\0", &many_tags, &long_tag, &huge];
    for form in forms {
        assert!(parse(form, &[(SeqNum::MIN, 0..form.len(), stored_checksum(form))], usize::MAX).is_empty());
    }
}

#[test]
fn a_block_has_one_buffer_and_frees_it_for_a_few_records() {
    for count in [100, 1000] {
        let all = records(count);
        let (bytes, places) = stored(&all);
        let mut filtered = decode(encode(&all, 9999)).unwrap();
        assert_eq!(filtered.buffers.len(), 1);
        filtered.retain(|number, _| number == all[31].0);
        for block in [filtered, parse(&bytes, &places[31..32], usize::MAX)] {
            assert_holds(&block, &all[31..32]);
            assert_eq!(block.buffers.iter().map(Bytes::len).sum::<usize>(), block.stored_len());
        }
    }
}

#[test]
fn a_block_on_the_wire_is_as_documented_and_is_checked() {
    let one = (SeqNum::from_raw(5), Record::new("ab").unwrap());
    let mut frame = encode(std::slice::from_ref(&one), 6);
    let start = b"\x0a\x25\x08\x01\xc2\x02\x20\x0a\x10\x05\0\0\0\0\0\0\0\x03\0\0\0";
    assert_eq!(frame, [&start[..], &one.1.crc().to_le_bytes(), b"\x12\x03\0ab\x19\x06\0\0\0\0\0\0\0"].concat());
    frame[start.len() + 7] ^= 1;
    assert_eq!(decode(frame), Err(WireError::Record(crate::RecordError::Damaged)));
    assert!(decode(encode(std::slice::from_ref(&one), 5)).is_err());
    assert!(decode(encode(&[one.clone(), one], 6)).is_err());
}
