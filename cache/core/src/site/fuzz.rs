//! Fuzz targets for the cache's messages and records, and for the updates of texts.
#![allow(clippy::unwrap_used, reason = "a panic is how a target fails")]

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record::{Record, Transaction};
use crate::frame::{decode, encode};
use crate::message::{Body, Resume, ToCache, ToSite, Update};
use crate::validate::validate;
use crate::{Blob, Day, Dot, Name, Object, Op, RunId, SiteId, Stamp, Table, Write, presence, yjs};

/// Separates the updates of an input. No UTF-8 text has this byte.
const SEPARATOR: u8 = 0xfe;
/// Client 5 writes "hi" to the text "t".
const HI: &[u8] = b"\x01\x01\x05\0\x04\x01\x01t\x02hi\0";

fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let value = decode(bytes)?;
    let written = encode(&value);
    assert_eq!(encode(&decode::<T>(&written).unwrap()), written);
    Some(value)
}

fn apply(body: &Body) -> Object {
    let mut object = Object::default();
    for op in body.writes().iter().flat_map(|write| &write.ops) {
        object.apply(Stamp::MIN, op);
    }
    object
}

/// The input's first byte chooses the type.
pub fn message(input: &[u8]) -> Option<()> {
    let (kind, bytes) = input.split_first()?;
    match kind {
        0 => {
            let _ = ToSite::limit(input);
            if let ToSite::Submit { body, .. } = round_trip(bytes)? {
                validate(&body).ok()?;
                // Readers must be able to parse every value that a site accepts.
                for (_, value) in apply(&body).puts_in(Table::Map) {
                    serde_json::from_str::<serde_json::Value>(value).unwrap();
                }
            }
        }
        1 => _ = round_trip::<ToCache>(bytes)?,
        2 => _ = round_trip::<presence::Request>(bytes)?,
        3 => _ = round_trip::<presence::Notice>(bytes)?,
        _ => {
            let record = Record::decode(bytes).ok()?;
            assert_eq!(Record::decode(&record.encode()), Ok(record));
        }
    }
    Some(())
}

/// The corpus of [`message`].
pub fn message_seeds() -> Vec<Vec<u8>> {
    let name = Name::try_from("a/b").unwrap();
    let put = |table, key: &str, value: &str| Op::Put {
        table,
        key: key.into(),
        seen: vec![Stamp::MIN],
        value: Some(value.into()),
    };
    let ops = vec![
        Op::Count(1),
        Op::Raise(2),
        Op::Assign("null".into()),
        put(Table::Map, "k", r#"{"a":[-1.5,1e+21,true],"b":"é\n\u0001"}"#),
        put(Table::Set, "1", ""),
        put(Table::Set, "~c", "1"),
        put(Table::Set, "~la.v", "1"),
        Op::Edit(Blob(HI.into())),
    ];
    let write = Arc::new(Write { name: name.clone(), ops });
    let body = Body::Writes([Arc::clone(&write)].into());
    let objects = vec![(name.clone(), Arc::new(apply(&body)))];
    let update = Update { writes: vec![(Stamp::MIN, write)], objects, ..Update::default() };
    let txn = Transaction { run: RunId([1; 12]), day: Day(1), count: 1, time: 1, body: body.clone() };
    vec![
        encode(&(0_u8, ToSite::Submit { count: 1, time: 1, body })),
        encode(&(0_u8, ToSite::Resume(Resume::default()))),
        encode(&(1_u8, ToCache::Update(update.into()))),
        encode(&(2_u8, presence::Request::Set(1, name.clone(), Some("1".into())))),
        encode(&(3_u8, presence::Notice::Gone(name, 1))),
        [vec![4], Record::Txn(Dot { site: SiteId(1), n: 1 }, txn).encode()].concat(),
    ]
}

/// Valid updates merge into a valid one, whether or not they make sense together.
pub fn text(input: &[u8]) -> Option<()> {
    let updates = Vec::from_iter(input.split(|byte| *byte == SEPARATOR).map(|bytes| Blob(bytes.into())));
    let mut clocks = BTreeMap::new();
    for Blob(update) in &updates {
        let copy = yjs::replace_contents(update, |kind, bytes| Some(yjs::Content::new(kind, bytes.to_vec())))?;
        assert_eq!(copy, **update);
        yjs::clock_ends(update, &mut |client, end| _ = clocks.insert(client, end));
    }
    let merged = yjs::merge(updates.iter().map(|update| &*update.0)).unwrap();
    assert!(yjs::is_update(&merged));
    assert!(yjs::is_update(&yjs::deletion(&updates, &clocks).0));
    yjs::orphans_content(&updates[..1], &updates[1..], false, &Vec::from_iter(clocks.into_keys()));
    Some(())
}

/// The corpus of [`text`].
pub fn text_seeds() -> Vec<Vec<u8>> {
    let typed: &[u8] = b"\x01\x01\x05\x02\x84\x05\x01\x01!\0";
    let deleted: &[u8] = b"\0\x01\x05\x01\x01\x01";
    // Two clients put a nested text and `true` under one key.
    let nested: &[u8] = b"\x01\x02\x05\0\x27\x01\x01m\x01k\x02\x04\0\x05\0\x02hi\0";
    let rival: &[u8] = b"\x01\x01\x06\0\x28\x01\x01m\x01k\x01\x78\0";
    let mut seeds = vec![[HI, typed, deleted].join(&SEPARATOR), [nested, rival].join(&SEPARATOR)];
    // An item with each other kind of content.
    for (kind, content) in [
        (2, &b"\x02\x09undefined\x031.5"[..]),
        (3, b"\x02\0\xff"),
        (4, "\x04\u{1f600}".as_bytes()),
        (5, b"\x0b{\"a\":[1e2]}"),
        (6, b"\x01b\x04true"),
        (8, b"\x02\x75\x01\x7e\x76\x01\x01a\x7d\x01"),
        (9, b"\x01g\x76\0"),
    ] {
        seeds.push([&[1, 1, 5, 0, kind, 1, 1, b't'], content, &[0, SEPARATOR], deleted].concat());
    }
    seeds
}
