//! What the log says of its records beside their payloads, with the real program: times and trace contexts, the statistics of a
//! color, its moves and its deletion; and records in an archive.

mod archive;
mod backup;
mod compaction;
mod deletion;
mod forgetting;
mod headers;
mod moves;
mod positions;
mod recreation;
mod stats;
mod times;

use std::path::Path;
use std::time::{Duration, Instant};

use flexlog_client::status::ReplicaStatus;
use flexlog_client::{Client, ColorSpec, Event, FeedOptions, Log, Record, SeqNum, Status, Tag};
use flexlog_testkit::{Seeded, Server};

const PATIENCE: Duration = Duration::from_secs(120);

/// A server whose records move to SSD files from the first full segment on.
fn start(data: &Path, shards: &str) -> Server {
    let size = ["--segment", "8388608", "--area-limit", "67108864", "--high-mark", "10", "--scrub-mib-s", "0"];
    Server::start_at(data, "127.0.0.1:0", &[&size[..], &["--shards", shards]].concat())
}

async fn connect(address: &str) -> Client {
    let builder = Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE).connect_timeout(PATIENCE);
    builder.connect(address).await.unwrap()
}

/// A color as each of three replicas has it: connections take turns at them.
async fn at_each_replica(server: &Server, name: &str) -> Vec<Log> {
    let mut logs = Vec::new();
    for _ in 0..3 {
        logs.push(connect(&server.address).await.existing_color(name).await.unwrap());
    }
    logs
}

async fn create(client: &Client, spec: ColorSpec) -> Log {
    client.log(&client.ensure_color(spec).await.unwrap()).unwrap()
}

fn wide(name: &str) -> ColorSpec {
    ColorSpec::new(name).width(std::num::NonZeroU32::new(2))
}

fn tag(name: &str) -> Tag {
    Tag::new(name.to_owned()).unwrap()
}

/// Bytes that keep their size in an SSD file.
fn incompressible(seed: usize, len: usize) -> Vec<u8> {
    let mut random = Seeded::new(seed as u64);
    let mut bytes = Vec::new();
    while bytes.len() < len {
        bytes.extend_from_slice(&random.draw().to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

/// Appends more than a segment holds, and waits until every replica has an SSD file.
async fn fill(client: &Client, log: &Log) -> Vec<SeqNum> {
    let mut numbers = Vec::new();
    for nth in 0..40 {
        numbers.push(log.append(incompressible(nth, 300_000 + nth)).await.unwrap());
    }
    wait_for(client, "SSD files", |status| replicas(status).all(|replica| replica.ssd_files > 0)).await;
    numbers
}

async fn read_all(log: &Log) -> Vec<(SeqNum, Record)> {
    let (mut feed, mut records) = (log.feed(FeedOptions::from(SeqNum::MIN)).await.unwrap(), Vec::new());
    loop {
        match feed.next().await.unwrap() {
            Event::Record { number, record } => records.push((number, record)),
            Event::Progress { .. } => return records,
            Event::Trimmed { .. } => {}
        }
    }
}

/// The replicas of the first shard that a node has.
fn replicas(status: &Status) -> impl Iterator<Item = &ReplicaStatus> {
    status.shards[0].replicas.iter()
}

async fn wait_for(client: &Client, what: &str, holds: impl Fn(&Status) -> bool) {
    let (end, mut turns) = (Instant::now() + PATIENCE, tokio::time::interval(Duration::from_millis(20)));
    loop {
        let status = client.status().await.unwrap();
        if holds(&status) {
            return;
        }
        assert!(Instant::now() < end, "waited in vain for {what}: {status:?}");
        turns.tick().await;
    }
}
