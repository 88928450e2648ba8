//! A map from keys to values that any number of processes share, made from a log: each change is a record with its key as tag.
//!
//! `cargo run --example map -- ages put ann 41`, `get ann`, `delete ann`, `list`.
//!
//! One key is looked up in the log, by its tag. A reader that needs all keys follows the log and keeps the values:
//! `list` does so up to the tail, and a server would go on from there.

#![allow(clippy::print_stdout, reason = "this is where the program speaks to people")]

use std::collections::BTreeMap;
use std::error::Error;

use flexlog_client::{Client, Event, Log, SeqNum, Tag};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((name, words)) = words.split_first() else {
        return Err("usage: map NAME put KEY VALUE | get KEY | delete KEY | list".into());
    };
    let address = std::env::var("FLEXLOG_CLUSTER").unwrap_or_else(|_| "127.0.0.1:7480".to_owned());
    let client = Client::connect(&address).await?;
    let log = client.color(name).await?;
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["put", key, value] => _ = log.tag(Tag::new(key.to_owned())?).append(format!("={value}")).await?,
        ["delete", key] => _ = log.tag(Tag::new(key.to_owned())?).append("").await?,
        ["get", key] => {
            let last = log.tag(Tag::new(key.to_owned())?).last().await?;
            // What was deleted has an empty record.
            let value = last.as_ref().and_then(|(_, record)| record.payload().strip_prefix(b"="));
            println!("{}", String::from_utf8_lossy(value.ok_or(format!("{name} has no {key}"))?));
        }
        ["list"] => {
            for (key, value) in all(&log).await? {
                println!("{key} = {value}");
            }
        }
        _ => return Err("usage: map NAME put KEY VALUE | get KEY | delete KEY | list".into()),
    }
    client.close().await;
    Ok(())
}

/// The map as of now.
async fn all(log: &Log) -> Result<BTreeMap<String, String>, Box<dyn Error>> {
    let mut map = BTreeMap::new();
    let tail = log.tail().await?;
    let mut events = log.subscribe(SeqNum::MIN);
    while let Some(event) = events.next().await.transpose()? {
        match event {
            Event::Record { number, record } if number < tail => {
                let Some(key) = record.tags().first() else { continue };
                let key = String::from_utf8_lossy(key.as_bytes()).into_owned();
                match record.payload().strip_prefix(b"=") {
                    Some(value) => _ = map.insert(key, String::from_utf8_lossy(value).into_owned()),
                    None => _ = map.remove(&key),
                }
            }
            Event::Progress { upto } if upto < tail => {}
            Event::Trimmed { .. } => {}
            Event::Record { .. } | Event::Progress { .. } => break,
        }
    }
    Ok(map)
}
