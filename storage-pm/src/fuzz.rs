//! Fuzz targets for the area's entries and checkpoints.
#![allow(clippy::unwrap_used, reason = "a panic is how a target fails")]

use bytes::Bytes;
use flexlog_protocol::block::Block;
use flexlog_protocol::fuzz::{TOKEN, appends, number, records, tag};
use flexlog_protocol::transfer::Command;
use flexlog_protocol::{Append, Assign, Body, Color, Entry, Epoch, Lsn, Note, ReplicaId, View, ViewNumber};

use crate::codec::{self, Checkpoint, Continue, JournalFile, PartMeta, SavedJournal, Truncate, Truncation};
use crate::layout::{ENTRY_HEADER, Kind, LogAddress, finish_head};
use crate::recover::intact_entry;

fn encoded(put: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    put(&mut bytes);
    bytes
}

fn put_append(into: &mut Vec<u8>, append: &Append) {
    codec::put_staged_head(into, append);
    for record in append.records() {
        codec::put_record_head(into, record);
        into.extend_from_slice(record.payload());
    }
}

/// Every decoder gets the body, whatever the header says.
pub fn entry(input: &[u8]) -> Option<()> {
    let body = input.get(ENTRY_HEADER..)?;
    let _ = (codec::decode_fence(body), codec::decode_committed(body), codec::decode_copied(body));
    let _ = (Continue::decode(body), PartMeta::decode(body));
    if let Some(truncate) = Truncate::decode(body) {
        assert_eq!(encoded(|into| truncate.put(into)), body);
    }
    if let Some(entry) = codec::decode_entry(body) {
        check_log_entry(&entry, body);
    }
    if let Some(append) = codec::decode_append(Bytes::copy_from_slice(body)) {
        assert!(codec::damaged_records(body).is_empty());
        assert_eq!(codec::decode_append(encoded(|into| put_append(into, &append)).into()), Some(append));
    }
    intact_entry(input, 0, None, 0).map(drop)
}

fn check_log_entry(entry: &Entry, body: &[u8]) {
    let mut again = encoded(|into| codec::put_entry(into, entry));
    assert_eq!(codec::entry_len(entry), again.len());
    assert_eq!(codec::decode_entry(&again).as_ref(), Some(entry));
    if let Body::Assign(assigns) = &entry.body {
        let marked = Vec::from_iter((0..assigns.len()).map(|nth| codec::is_marked(body, nth)));
        codec::mark_assigns(&mut again, &marked);
    }
    // A command is a protobuf message, which has several encodings.
    assert!(again == body || matches!(entry.body, Body::Command(_)));
}

/// The two parsers of a stored record agree if both accept it.
pub(crate) fn check_record(stored: Bytes) {
    let mut block = Block::default();
    block.push_stored(stored.clone(), [(number(0), 0..stored.len(), 0)].into_iter(), usize::MAX);
    if let (Some((_, in_block)), Some(alone)) = (block.pop_front(), codec::decode_record(stored, 0)) {
        assert_eq!((&in_block, in_block.attributes()), (&alone, alone.attributes()));
    }
}

/// The corpus of [`entry`].
pub fn entry_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    let mut add = |kind, put: &dyn Fn(&mut Vec<u8>)| {
        let body = encoded(put);
        let mut bytes = [&[0; ENTRY_HEADER][..], &body].concat();
        finish_head(
            &mut bytes,
            kind,
            body.len() as u32,
            LogAddress::new(3, 0),
            LogAddress::new(2, 64),
            0,
            ENTRY_HEADER,
        );
        seeds.push(bytes);
    };
    let color = Color(1);
    for append in appends() {
        add(Kind::Staged, &|into| put_append(into, &append));
    }
    let copied = Append::new(codec::copied_token(number(4)), color, None, records()).unwrap();
    add(Kind::Copied, &|into| put_append(into, &copied));
    for body in [
        Body::Assign(vec![Assign { token: TOKEN, tokens: 2, records: 3, color, first: number(1) }]),
        Body::Hole { color, first: number(1), count: 2 },
        Body::NewView(View { number: ViewNumber(2), members: vec![ReplicaId(1), ReplicaId(3)] }),
        Body::Note(Note::Resolve { color, decision: TOKEN, commit: true }),
        Body::Note(Note::TrimTag { color, tag: tag(), upto: number(1), forget: true }),
        Body::Command(Command::Hold(1)),
    ] {
        let entry = Entry { lsn: Lsn(7), epoch: Epoch(1), body };
        add(Kind::Entry, &|into| codec::put_entry(into, &entry));
    }
    seeds
}

/// Reads the input as a checkpoint.
pub fn checkpoint(input: &[u8]) -> Option<()> {
    let checkpoint = Checkpoint::decode(Bytes::copy_from_slice(input))?;
    let again = encoded(|into| checkpoint.put(into));
    // The bytes of an absent fence are ignored.
    assert!(again == input || checkpoint.fence.is_none());
    assert_eq!(Checkpoint::decode(again.into()), Some(checkpoint));
    Some(())
}

/// The corpus of [`checkpoint`].
pub fn checkpoint_seeds() -> Vec<Vec<u8>> {
    let address = LogAddress::new(2, 64);
    let checkpoint = Checkpoint {
        upto: Lsn(7),
        fence: codec::decode_fence(&[1; codec::FENCE]),
        live: vec![address],
        staged: vec![address],
        trims: vec![(Color(1), number(1))],
        truncates: vec![Truncation { address, upto: Lsn(3) }],
        journal: Some(SavedJournal { files: vec![JournalFile { id: 1, len: 2, crc: 0 }], tail: vec![3] }),
        state: "state".into(),
    };
    vec![encoded(|into| checkpoint.put(into))]
}
