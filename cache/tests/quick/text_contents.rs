//! Texts with contents that only Yjs writes, read and edited in Rust.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use flexlog_cache::yrs::types::ToJson;
use flexlog_cache::yrs::{Any, Array, GetString, Map, ReadTxn, Text as _, WriteTxn, any};
use flexlog_cache::{Stop, Text};
use flexlog_cache_core::frame::{self, Assembler};
use flexlog_cache_core::message::{Body, Resume, ToCache, ToSite};
use flexlog_cache_core::{Blob, Day, Op, Secret, Write};
use futures::{SinkExt, StreamExt};
use tokio_tungstenite::tungstenite::Message;

use crate::editing::wait_for_text;
use crate::rig::{Rig, eventually, token, with_timeout};

const NAME: &str = "note";

/// Sends one request in the first version of the protocol, and returns the first reply that `pick` accepts.
async fn ask<T>(rig: &Rig, request: ToSite, pick: impl Fn(ToCache) -> Option<T>) -> T {
    let (mut socket, _) = tokio_tungstenite::connect_async(rig.site(0).url()).await.unwrap();
    let day = Day((UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400) as u32);
    let hello = ToSite::Hello { version: 1, token: token("bob", &["/"], &["/"]) };
    let mut to_send = vec![hello, ToSite::Resume(Resume::default())];
    let mut after_welcome = vec![ToSite::Run { secret: Secret(rand::random()), day }, request];
    let mut assembler = Assembler::default();
    loop {
        for frame in std::mem::take(&mut to_send).iter().flat_map(frame::split) {
            socket.send(Message::binary(frame)).await.unwrap();
        }
        let frame = with_timeout("a reply", socket.next()).await.unwrap().unwrap().into_data();
        match assembler.push(&frame, usize::MAX).unwrap() {
            Some((ToCache::Welcome(_), _)) => to_send.append(&mut after_welcome),
            Some((reply @ (ToCache::Refused(..) | ToCache::Bye { .. }), _)) => panic!("{reply:?}"),
            Some((reply, _)) => {
                if let Some(picked) = pick(reply) {
                    return picked;
                }
            }
            None => {}
        }
    }
}

async fn submit(rig: &Rig, update: &[u8]) {
    let write = Write { name: NAME.try_into().unwrap(), ops: vec![Op::Edit(Blob(update.into()))] };
    let request = ToSite::Submit { count: 1, time: 1, body: Body::Writes([Arc::new(write)].into()) };
    ask(rig, request, |reply| matches!(reply, ToCache::Taken(..)).then_some(())).await;
}

async fn stored_updates(rig: &Rig) -> Vec<Blob> {
    let updates_in = |reply| match reply {
        ToCache::Update(update) => update.objects.first().map(|(_, text)| text.updates().cloned().collect()),
        _ => None,
    };
    ask(rig, ToSite::Follow(NAME.try_into().unwrap()), updates_in).await
}

fn string(text: &str) -> Vec<u8> {
    frame::encode(&text)
}

/// A client puts one item with this content into the root type "a".
fn item(client: u8, kind: u8, content: &[u8]) -> Vec<u8> {
    [&[1, 1, client, 0, kind, 1, 1, b'a'], content, &[0]].concat()
}

fn array(text: &mut Text) -> Result<Option<Any>, Stop> {
    text.read(|txn| txn.get_array("a").map(|array| array.to_json(txn)))
}

#[tokio::test]
async fn rust_reads_what_yrs_alone_cannot_decode() {
    let rig = Rig::new(1).await;
    let legacy_json = item(1, 2, &[vec![2], string("undefined"), string(r#"{"k":"\\\udc00\ud83d\ude00"}"#)].concat());
    let xml_hook = item(2, 7, &[5, 1, b'h']);
    let bigint = item(3, 8, &[1, 122, 0, 0, 0, 0, 0, 0, 4, 226]);
    let empty_string = item(4, 4, &[0]);
    let large_number = item(5, 5, &string(r#"["\"10000000000000000000",10000000000000000000]"#));
    for update in [legacy_json, xml_hook, bigint, empty_string, large_number] {
        submit(&rig, &update).await;
    }
    let cache = rig.cache(&[0]).await;
    let mut text = cache.text(NAME).await.unwrap();
    let expected = Any::from(vec![
        Any::Undefined,
        any!({ "k": "\\\u{fffd}\u{1f600}" }),
        any!({}),
        Any::from(1250),
        any!(["\"10000000000000000000", 1e19]),
    ]);
    eventually("all values", async || (array(&mut text).unwrap().as_ref() == Some(&expected)).then_some(())).await;
}

#[tokio::test]
async fn a_value_that_yrs_cannot_hold_is_an_error_until_it_is_deleted() {
    let rig = Rig::new(1).await;
    let cache = rig.cache(&[0]).await;
    let mut text = cache.text(NAME).await.unwrap();
    text.edit(|txn| txn.get_or_insert_array("a").push_back(txn, "kept")).unwrap();
    submit(&rig, &item(5, 8, &[&[1][..], &[117, 1].repeat(4000), &[126]].concat())).await;
    let error = eventually("an error", async || array(&mut text).err()).await;
    assert!(matches!(&error, Stop::Invalid(why) if why.contains("'note' has a value that is nested")), "{error}");
    assert_eq!(text.edit(|txn| _ = txn.get_or_insert_map("m").insert(txn, "k", 1)).unwrap_err(), error);

    submit(&rig, &[0, 1, 5, 1, 0, 1]).await;
    assert_eq!(eventually("no error", async || array(&mut text).ok()).await, Some(any!(["kept"])));
}

#[tokio::test]
async fn an_edit_within_a_formatted_range_repeats_its_attribute_byte_for_byte() {
    let rig = Rig::new(1).await;
    let value = r#"{"z":1,"preview":"Good \ud83d","a":0.1,"m":[]}"#;
    let format = [&[6, 1, 1, b't'][..], &string("comment"), &string(value)].concat();
    submit(&rig, &[&[1, 2, 5, 0][..], &format, &[0x84, 5, 0], &string("ac"), &[0]].concat()).await;
    let cache = rig.cache(&[0]).await;
    let mut text = cache.text(NAME).await.unwrap();
    wait_for_text(&mut text, "ac").await;

    let (_, commit) =
        text.edit(|txn| txn.get_or_insert_text("t").insert_with_attributes(txn, 1, "b", HashMap::new())).unwrap();
    with_timeout("durable", commit.durable()).await.unwrap();
    assert_eq!(text.read(|txn| txn.get_text("t").unwrap().get_string(txn)).unwrap(), "abc");
    let updates = stored_updates(&rig).await;
    assert_eq!(updates.len(), 2);
    assert!(updates[1].0.windows(value.len()).any(|bytes| bytes == value.as_bytes()), "{:?}", updates[1]);
}
