//! Fuzz targets for requests and record batches.
//!
//! Each handler decodes its own request, so requests go through a whole connection. Its gateway is new for each input,
//! and has a closed client: every call to the log fails at once.
#![allow(clippy::unwrap_used, reason = "a panic is how a target fails")]

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_client::{Block, Client, Record};
use flexlog_net::in_process;
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::Hello;
use flexlog_protocol::fuzz::{number, records};

use crate::api::{APIS, Key, Request};
use crate::batch::{Batch, Codec, Compression, Draft, Run};
use crate::gateway::Gateway;
use crate::session::Session;
use crate::socket::SocketWatch;
use crate::wire::Writer;
use crate::{Config, Node, Principal, connection};

/// Separates the requests of an input. Most mutations would invalidate lengths.
const SEPARATOR: u8 = 0xa5;

struct StoppedNode(Client);

#[async_trait]
impl Node for StoppedNode {
    async fn connect(&self, _: Option<&str>) -> Result<Client, String> {
        Ok(self.0.clone())
    }

    async fn connect_as_node(&self) -> Result<Client, String> {
        self.connect(None).await
    }

    fn principal(&self, _: Option<&str>) -> Option<Box<dyn Principal>> {
        None
    }
}

/// Needs a `LocalSet` and a paused clock. It is boxed, so that the gateway is not compiled again in the caller.
pub fn requests(input: &[u8]) -> Pin<Box<dyn Future<Output = Option<()>>>> {
    let mut sent = Writer::new(0, false);
    for request in input.split(|byte| *byte == SEPARATOR) {
        sent.bytes(request);
    }
    Box::pin(serve(sent.finish().unwrap()))
}

async fn serve(sent: Vec<u8>) -> Option<()> {
    let (connector, _listener) = in_process::listen("node", Hello::node(ClusterId::default()));
    let client = Client::builder().connect_with(connector).await.unwrap();
    client.clone().close().await;
    let gateway = Gateway::new(Config::new(Arc::new(StoppedNode(client.clone()))), client);
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut received = Vec::new();
    let stream = tokio::io::join(&sent[..], &mut received);
    connection::serve(stream, Session::new(gateway, address, address, SocketWatch::default())).await;

    // The responses are whole frames.
    let mut rest = &received[..];
    while !rest.is_empty() {
        let (len, after) = rest.split_first_chunk().unwrap();
        rest = &after[u32::from_be_bytes(*len) as usize..];
    }
    // Some valid requests get no response without a log, so only the header counts.
    Request::parse(sent[4..].to_vec().into()).ok().map(drop)
}

fn header(key: Key, version: i16) -> Writer {
    let mut writer = Writer::new(version, false);
    writer.i16(key as i16).i16(version).i32(1).string("client");
    writer
}

/// The corpus of [`requests`].
pub fn request_seeds() -> Vec<Vec<u8>> {
    let mut produce = header(Key::Produce, 3);
    produce.nullable_string(None).i16(1).i32(0);
    produce.topics(vec![("t".into(), fetched(records(), None))], |w, batch| w.i32(0).bytes(&batch));
    let mut handshake = header(Key::SaslHandshake, 1);
    handshake.string("PLAIN");
    let mut login = header(Key::SaslAuthenticate, 1);
    login.bytes(b"\0user\0token");
    let [produce, handshake, login] = [produce, handshake, login].map(|writer| writer.finish().unwrap());
    let mut seeds = vec![produce, [handshake, login].join(&SEPARATOR)];

    // These bytes fit every layout. Classic strings and arrays are then empty, and flexible ones have one element.
    for api in APIS {
        for version in api.oldest..=api.newest {
            let body = if version < api.flexible { &[0; 64][..] } else { &[2; 160] };
            seeds.push([&header(api.key, version).finish().unwrap(), body].concat());
        }
    }
    seeds
}

/// The batches in which a fetch returns these records.
fn fetched(records: Vec<Record>, compression: Option<Compression>) -> Vec<Vec<u8>> {
    let mut block = Block::from_iter((0..).map(number).zip(records));
    let mut drafts = Vec::new();
    while let Some(first) = block.first() {
        Draft::add(
            &mut drafts,
            Run::take(&mut block, first.counter().into(), usize::MAX).unwrap(),
            Codec::Fixed(compression),
            None,
        );
    }
    drafts.iter().map(|draft| draft.encode().to_vec()).collect()
}

fn decode(mut bytes: Vec<u8>) -> Option<Vec<Record>> {
    // Most mutations would invalidate the length.
    let len = bytes.len().checked_sub(12)? as u32;
    bytes[8..12].copy_from_slice(&len.to_be_bytes());
    let batch = Batch::parse(bytes.into()).ok()?;
    let reserved = batch.memory_bound();
    let (records, used) = batch.decode().ok()?;
    assert!(used <= reserved, "{used} bytes were used, and {reserved} reserved");
    Some(records)
}

/// Reads the input as a record batch.
pub fn batch(input: &[u8]) -> Option<()> {
    let records = decode(input.to_vec())?;
    let again = Vec::from_iter(fetched(records.clone(), None).into_iter().flat_map(|batch| decode(batch).unwrap()));
    assert_eq!(again, records);
    assert!(again.iter().map(Record::attributes).eq(records.iter().map(Record::attributes)));
    Some(())
}

/// The corpus of [`batch`].
pub fn batch_seeds() -> Vec<Vec<u8>> {
    let mut seeds = fetched(records(), None);
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        seeds.extend(fetched(vec![Record::new(vec![7; 4096]).unwrap()], Some(codec)));
    }
    seeds
}
