//! The targets of the wire. An input is a frame without its header.

use std::any::Any;
use std::fmt::Debug;
use std::fs;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use flexlog_protocol::api::{Answer, AppendRequest, Hello, Request, Welcome};
use flexlog_protocol::fuzz::{appends, numbered_records};
use flexlog_protocol::limits::{MAX_AUX_BYTES, MAX_FRAME_BYTES};
use flexlog_protocol::peer::{NodeMessage, PeerMessage};
use flexlog_protocol::record::AppendHints;
use flexlog_protocol::wire::{self, Capabilities, HEADER_BYTES, LinkFrame, Message};
use flexlog_protocol::{Append, ClusterId, Color, Record, ReplicaId, SeqNum, ShardId, Token, UnixNanos};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../protocol/src/wire/tests/golden");

/// The golden messages that `check` accepts. Those with records have real checksums, so they are not among them.
fn golden(header_bytes: usize, check: fn(&[u8]) -> Option<()>) -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for file in fs::read_dir(GOLDEN).unwrap() {
        for line in fs::read_to_string(file.unwrap().path()).unwrap().lines() {
            let byte = |at: usize| u8::from_str_radix(&line[2 * at..2 * at + 2], 16).unwrap();
            seeds.push(Vec::from_iter((header_bytes..line.len() / 2).map(byte)));
        }
    }
    seeds.retain(|seed| check(seed).is_some());
    assert!(!seeds.is_empty(), "no message in {GOLDEN} is accepted");
    seeds.sort();
    seeds
}

/// The frames that `encode` writes, without their headers.
fn frames(encode: impl FnOnce(&mut BytesMut)) -> Vec<Vec<u8>> {
    let mut out = BytesMut::new();
    encode(&mut out);
    std::iter::from_fn(|| wire::split_frame(&mut out, MAX_FRAME_BYTES).unwrap()).map(Vec::from).collect()
}

pub fn hello(input: &[u8]) -> Option<()> {
    let _ = wire::split_frame(&mut input.into(), wire::MAX_HANDSHAKE_BYTES);
    let hello = wire::decode_hello(Bytes::copy_from_slice(input));
    if let Ok(theirs) = &hello {
        let _ = wire::mismatch(&Hello::node(ClusterId::default()), theirs);
        assert_eq!(wire::decode_hello(frames(|out| wire::encode_hello(theirs, out)).concat().into()), hello);
    }
    let welcome = wire::decode_welcome(Bytes::copy_from_slice(input));
    if let Ok(theirs) = &welcome {
        assert_eq!(wire::decode_welcome(frames(|out| wire::encode_welcome(theirs, out)).concat().into()), welcome);
    }
    (hello.is_ok() || welcome.is_ok()).then_some(())
}

pub fn hello_seeds() -> Vec<Vec<u8>> {
    let hello = Hello::node(ClusterId::default());
    frames(|out| {
        wire::encode_hello(&hello, out);
        wire::encode_welcome(&Welcome::Accepted(hello), out);
        wire::encode_welcome(&Welcome::Refused("reason".into()), out);
    })
}

pub fn frame<M: Message + PartialEq + Debug>(input: &[u8]) -> Option<()> {
    let mut messages = Vec::new();
    M::decode(Bytes::copy_from_slice(input), &mut messages).ok()?;
    let resend = |agreed| {
        let mut received = Vec::new();
        for frame in frames(|out| M::encode_for(&messages, agreed, out).unwrap()) {
            M::decode(frame.into(), &mut received).unwrap();
        }
        received
    };
    assert_eq!(resend(Capabilities::ALL), messages);
    // Without its capability, a large operation is replaced.
    let is_large = |message: &M| matches!((message as &dyn Any).downcast_ref(), Some(Request::Operation { json, .. }) if json.len() > MAX_AUX_BYTES);
    if !messages.iter().any(is_large) {
        assert_eq!(resend(Capabilities::REQUIRED), messages);
    }
    Some(())
}

/// The golden frames, and these messages with and without compression.
fn frame_seeds<M: Message + PartialEq + Debug>(messages: &[M]) -> Vec<Vec<u8>> {
    let mut seeds = golden(HEADER_BYTES, frame::<M>);
    for message in messages.chunks(1) {
        for agreed in [Capabilities::REQUIRED, Capabilities::ALL] {
            seeds.extend(frames(|out| M::encode_for(message, agreed, out).unwrap()));
        }
    }
    seeds
}

pub fn request_seeds() -> Vec<Vec<u8>> {
    let mut appends = appends();
    let token @ Token { shard, session, .. } = appends[0].token();
    // A large append is packed, or compressed.
    let records = vec![Record::untagged(vec![7; 20].into(), None, UnixNanos::from_raw(7)).unwrap(); 40];
    for compressed in [None, wire::compress(&records)] {
        let hints = AppendHints { batch: 5, compressed };
        appends.push(Append::new(token, Color(1), None, records.clone()).unwrap().with_hints(hints.shared()));
    }
    let request = |append| {
        let appends = vec![Arc::new(append)];
        Request::Append(Arc::new(AppendRequest { shard, session, low: 1, members: vec![ReplicaId(1)], appends }))
    };
    frame_seeds(&Vec::from_iter(appends.into_iter().map(request)))
}

pub fn answer_seeds() -> Vec<Vec<u8>> {
    let records = numbered_records().into_iter().collect();
    let mut answers = vec![Answer::Delivered { id: 1, records, upto: SeqNum::MAX, is_committed: true }];
    answers.extend(numbered_records().into_iter().map(|(number, record)| Answer::Record {
        id: 1,
        number,
        record,
        is_committed: true,
    }));
    frame_seeds(&answers)
}

pub fn link_seeds() -> Vec<Vec<u8>> {
    frame_seeds::<LinkFrame>(&[])
}

fn encode_runs(mut messages: &[NodeMessage]) -> Bytes {
    let mut out = BytesMut::new();
    while !messages.is_empty() {
        messages = &messages[wire::encode_run(messages, &mut out)..];
    }
    out.freeze()
}

pub fn node(input: &[u8]) -> Option<()> {
    let decode = |bytes| {
        let mut messages = Vec::new();
        wire::decode_runs(&bytes, &mut messages).map(|()| messages)
    };
    let messages = decode(Bytes::copy_from_slice(input)).ok()?;
    assert_eq!(decode(encode_runs(&messages)), Ok(messages));
    Some(())
}

pub fn node_seeds() -> Vec<Vec<u8>> {
    let records = numbered_records();
    let copied = PeerMessage::Copied { copy: 1, color: Color(1), records, covered: SeqNum::MAX, condition: None };
    let mut seeds = golden(0, node);
    for message in appends().into_iter().map(|append| PeerMessage::Pulled(append.into())).chain([copied]) {
        let message = NodeMessage::Peer { shard: ShardId(1), from: ReplicaId(1), to: ReplicaId(2), message };
        seeds.push(encode_runs(&[message]).into());
    }
    seeds
}
