//! Metrics, and the commands that list, print, export and erase objects.

use std::fs;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flexlog_cache::site::{DEFAULT_NAME, admin};
use flexlog_cache::yrs::updates::decoder::Decode;
use flexlog_cache::yrs::{self, Array, GetString, Map, Transact, WriteTxn, XmlFragment};
use flexlog_cache::{Cache, Value, json};
use flexlog_cache_core::message::{Body, Resume, ToSite, VERSION};
use flexlog_cache_core::{Day, Secret, frame};
use flexlog_client::{Client, Event, SeqNum};
use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::proxy::Wire;
use flexlog_testkit::wait::{eventually, soon};
use futures::{SinkExt, StreamExt};
use tokio_tungstenite::tungstenite::Message;

use crate::editing::insert;
use crate::process::{SITE, Server, command, fails, succeeds};
use crate::rig::{Rig, SECRET, read, token, write};

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Whether any readable record of a site's history or snapshots contains the text.
async fn log_contains(log: &Client, text: &str) -> bool {
    for color in ["cache", "cache.snap"] {
        let mut feed = log.existing_color(color).await.unwrap().feed(SeqNum::MIN).await.unwrap();
        loop {
            match feed.next().await.unwrap() {
                Event::Record { record, .. } if String::from_utf8_lossy(record.payload()).contains(text) => {
                    return true;
                }
                Event::Progress { .. } => break,
                _ => {}
            }
        }
    }
    false
}

#[tokio::test]
async fn an_operator_lists_prints_exports_and_erases_with_only_the_log() {
    let rig = Rig::new(1).await;
    let dir = rig.folder.path();
    let at_log = |words: &str| format!("{words} --cluster {}", rig.sites[0].log_proxy.address);
    let run = async |words: &str| succeeds(SITE, dir, &at_log(words)).await;
    let cache = rig.cache(&[0]).await;
    let hostile = "a/x\u{1b}[2J\n\u{9b}\u{202e}";
    write(&cache, |tx| {
        tx.counter("a/all").add(-2)?;
        tx.max("a/all").raise(i64::MAX)?;
        tx.register("a/all").put(Value::Null)?;
        tx.set("a/all").add("member")?;
        tx.map("a/all").put("k\"", json!({ "n": 0.1 }))?;
        tx.list("a/all").push("first")?;
        tx.register(hostile).put(hostile)?;
        tx.counter("ab").add(1)
    })
    .await;
    let mut text = eventually("a text", async || cache.text("a/text").await).await;
    let edit = text.edit(|txn| {
        txn.get_or_insert_map("m").insert(txn, "k", true);
        txn.get_or_insert_array("a").push_back(txn, "item");
        txn.get_or_insert_xml_fragment("x").push_back(txn, yrs::XmlElementPrelim::empty("p"));
    });
    edit.unwrap();
    soon("durable", insert(&mut text, 0, "héllo\n").durable()).await.unwrap();

    let listed = json_lines(&run("list a/ --json").await);
    assert_eq!(listed.iter().map(|line| &line["name"]).collect::<Vec<_>>(), ["a/all", "a/text", hostile]);
    assert_eq!(listed[0]["types"], json!(["counter", "max", "register", "set", "map", "list"]));
    assert!(listed[1]["bytes"].as_u64().unwrap() > 0);
    let printed = run("print a/").await;
    let expected = r#"a/all
  counter -2
  max 9223372036854775807
  register null
  set "member"
  map "k\"": {"n":0.1}
  list 0: "first"
a/text
  text "a": ["item"]
  text "m": {"k":true}
  text "t": "héllo\n"
  text "x": "<p></p>"
a/x\u001b[2J\u000a\u009b\u202e
  register "a/x\u001b[2J\n\u009b\u202e""#;
    assert_eq!(printed, expected);
    assert_eq!(json_lines(&run("print a/text --json").await)[0]["text"]["content"]["t"], "héllo\n");
    fails(dir, &at_log("print a"), "a prefix ends in '/'").await;

    let exported = run("export a/").await;
    for output in [&exported, &run("list").await] {
        assert!(!output.contains(['\u{1b}', '\u{9b}', '\u{202e}']), "{output}");
    }
    let lines = json_lines(&exported);
    assert_eq!((&lines[0]["version"], &lines[4]), (&json!(1), &json!({ "objects": 3 })));
    let id = read(&cache, |tx| tx.list("a/all").items()).await[0].id.clone();
    let all = json!({
        "name": "a/all", "counter": -2, "max": i64::MAX, "register": null, "set": ["member"],
        "map": { "k\"": { "n": 0.1 } }, "list": [{ "id": id, "value": "first" }],
    });
    assert_eq!((&lines[1], &lines[3]), (&all, &json!({ "name": hostile, "register": hostile })));
    let update = STANDARD.decode(lines[2]["text"]["updates"][0].as_str().unwrap()).unwrap();
    let doc = yrs::Doc::new();
    doc.transact_mut().apply_update(yrs::Update::decode_v1(&update).unwrap()).unwrap();
    assert_eq!(doc.get_or_insert_text("t").get_string(&doc.transact()), "héllo\n");

    fails(dir, &at_log("erase a/"), "would erase 3 objects").await;
    assert_eq!(run("erase a/ --yes").await, "erased 3 objects");
    assert_eq!(run("print /").await, "ab\n  counter 1");
}

#[tokio::test]
async fn erased_content_leaves_every_site_log_and_connected_cache() {
    let mut rig = Rig::new(2).await;
    let writer = rig.builder(&[0]).fixed_token(token("CALLER", &["/"], &["/"])).open().await.unwrap();
    write(&writer, |tx| {
        // More names than fit into one order.
        (0..1100).try_for_each(|index| tx.register(&format!("gone/{index}")).put("PRIVATE"))?;
        tx.map("gone/map").put("PRIVATE", "PRIVATE")?;
        tx.list("gone/list").push("PRIVATE")?;
        tx.register("kept").put("PUBLIC")
    })
    .await;
    let mut text = eventually("a text", async || writer.text("gone/text").await).await;
    soon("durable", insert(&mut text, 0, "PRIVATE").durable()).await.unwrap();
    eventually("a call", async || writer.call("ticket", Value::Null).await).await;
    let reader = rig.cache(&[1]).await;
    let _hold = eventually("a hold", async || reader.hold("/").await).await;
    assert!(log_contains(&rig.sites[1].client, "PRIVATE").await);

    let log = rig.sites[0].client.clone();
    assert_eq!(admin::erase(&log, DEFAULT_NAME, "gone/").await.unwrap().objects, 1103);
    assert_eq!(admin::erase(&log, DEFAULT_NAME, "strict/last").await.unwrap().objects, 1);
    let names = async |cache: &Cache| read(cache, |tx| tx.names("/")).await;
    eventually("the cache drops them", async || names(&reader).await == ["kept", "strict/tickets"]).await;
    for place in &rig.sites {
        for text in ["PRIVATE", "CALLER"] {
            eventually(text, async || !log_contains(&place.client, text).await).await;
        }
        eventually("the rest is kept", async || log_contains(&place.client, "PUBLIC").await).await;
    }

    rig.sites[0].site.take().unwrap().stop().await.unwrap();
    rig.start(0).await;
    assert_eq!(names(&rig.cache(&[0]).await).await, ["kept", "strict/tickets"]);
}

/// Submits a transaction of a run from 1970. A real cache would roll it back without asking the site.
async fn submit_expired(site: &Server) {
    let (mut socket, _) = tokio_tungstenite::connect_async(site.url()).await.unwrap();
    let hello = ToSite::Hello { version: VERSION, token: token("ann", &[], &[]) };
    let run = ToSite::Run { secret: Secret([1; 16]), day: Day(1) };
    let submit = ToSite::Submit { count: 1, time: 1, body: Body::Empty };
    for messages in [[hello, ToSite::Resume(Resume::default())], [run, submit]] {
        for frame in messages.iter().flat_map(frame::split) {
            // If the site closes the connection, the caller tries again.
            let _ = socket.send(Message::binary(frame)).await;
        }
        socket.next().await;
    }
}

#[tokio::test]
async fn a_site_waits_for_its_log_and_counts_what_it_does() {
    let mut rig = Rig::new(2).await;
    rig.sites[0].site.take().unwrap().stop().await.unwrap();
    let dir = rig.folder.path();
    fs::write(dir.join("key"), SECRET).unwrap();
    let log = &rig.sites[0].log_proxy;
    log.set(Wire::Closed);
    let up = format!("up --cluster {} --listen 127.0.0.1:0 --key key --metrics 127.0.0.1:0", log.address);
    let process = Process::launch(command(SITE, dir, &up));
    eventually("it waits", async || process.log().contains("waiting for")).await;
    log.set(Wire::Open);
    let site = Server::when_ready(process).await;

    rig.sites[0].site_proxy.point_at(site.address);
    write(&rig.cache(&[0]).await, |tx| tx.counter("n").add(1)).await;
    let lag = format!("replication_lag_seconds{{site=\"{}\"}}", rig.sites[1].id);
    for series in [
        "transactions_accepted_total",
        "received_bytes_total",
        "sent_bytes_total",
        "appended_bytes_total",
        "append_seconds_count",
        &lag,
    ] {
        eventually(series, async || site.metric(series).await > 0.0).await;
    }
    assert_eq!(site.metric("transactions_accepted_total").await, 1.0);
    eventually("a refusal is counted", async || {
        submit_expired(&site).await;
        site.metric("transactions_refused_total{reason=\"expired\"}").await > 0.0
    })
    .await;
    assert_eq!(site.metric("transactions_refused_total{reason=\"invalid\"}").await, 0.0);
    assert_eq!(site.end(Signal::TERM).await.0.code(), Some(0));
}
