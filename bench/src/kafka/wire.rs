//! Single requests of Kafka's protocol, for the first partition of a topic.

use bytes::{Buf as _, BufMut as _};
use flexlog_protocol::checksum::crc32c;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::Outcome;

/// The timestamp by which Kafka's clients ask for the first offset.
pub(crate) const EARLIEST: i64 = -2;
const TIMEOUT_MS: i32 = 30_000;

struct Api {
    name: &'static str,
    key: i16,
    version: i16,
}

const PRODUCE: Api = Api { name: "Produce", key: 0, version: 3 };
const LIST_OFFSETS: Api = Api { name: "ListOffsets", key: 2, version: 1 };
const INIT_PRODUCER_ID: Api = Api { name: "InitProducerId", key: 22, version: 0 };

/// Sends a request whose response ends with an error code and `N` more bytes, and returns those.
async fn call<const N: usize>(stream: &mut TcpStream, api: Api, body: &[u8]) -> Outcome<[u8; N]> {
    let mut request = Vec::new();
    request.put_u32(10 + body.len() as u32);
    request.put_i16(api.key);
    request.put_i16(api.version);
    request.put_i32(0); // correlation id
    request.put_i16(0); // empty client id
    request.put_slice(body);
    stream.write_all(&request).await?;

    let mut response = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut response).await?;
    let Some(([.., high, low], end)) = response.split_last_chunk() else {
        return Err(format!("the response to {} is too short", api.name).into());
    };
    match i16::from_be_bytes([*high, *low]) {
        0 => Ok(*end),
        code => Err(format!("{} has failed with Kafka's error {code}", api.name).into()),
    }
}

fn put_partition(body: &mut Vec<u8>, topic: &str) {
    body.put_i32(1); // topics
    body.put_i16(topic.len() as i16);
    body.put_slice(topic.as_bytes());
    body.put_i32(1); // partitions
    body.put_i32(0);
}

/// The offset of the first record at or after `timestamp`.
pub(crate) async fn list_offset(address: &str, topic: &str, timestamp: i64) -> Outcome<i64> {
    let mut body = Vec::new();
    body.put_i32(-1); // no replica
    put_partition(&mut body, topic);
    body.put_i64(timestamp);
    // The timestamp and the offset.
    let end: [u8; 16] = call(&mut TcpStream::connect(address).await?, LIST_OFFSETS, &body).await?;
    Ok((&end[8..]).get_i64())
}

/// Starts an idempotent producer, produces one record, and returns its offset.
pub(crate) async fn produce_once(address: &str, topic: &str, value: &[u8]) -> Outcome<i64> {
    let mut stream = TcpStream::connect(address).await?;
    let mut body = Vec::new();
    body.put_i16(-1); // no transactional id
    body.put_i32(TIMEOUT_MS);
    let batch = first_batch(call(&mut stream, INIT_PRODUCER_ID, &body).await?, value);

    body.clear();
    body.put_i16(-1); // no transactional id
    body.put_i16(-1); // acks=all
    body.put_i32(TIMEOUT_MS);
    put_partition(&mut body, topic);
    body.put_u32(batch.len() as u32);
    body.put_slice(&batch);
    // The offset, the time of the append and the throttle time.
    let end: [u8; 20] = call(&mut stream, PRODUCE, &body).await?;
    Ok((&end[..]).get_i64())
}

/// A batch of one record, from the producer with this id and epoch.
fn first_batch(producer: [u8; 10], value: &[u8]) -> Vec<u8> {
    let mut record = vec![0, 0, 0, 1]; // attributes, two deltas, null key
    put_sized(&mut record, value);
    record.put_u8(0); // headers

    let mut checked = vec![0; 22]; // attributes, last offset delta, two timestamps
    checked.put_slice(&producer);
    checked.put_i32(0); // sequence number
    checked.put_i32(1); // records
    put_sized(&mut checked, &record);

    let mut batch = vec![0; 8]; // base offset
    batch.put_u32(9 + checked.len() as u32);
    batch.put_i32(-1); // no leader epoch
    batch.put_u8(2); // format
    batch.put_u32(crc32c(&checked));
    batch.put_slice(&checked);
    batch
}

/// Writes bytes after their length, which is a zigzag varint.
fn put_sized(into: &mut Vec<u8>, bytes: &[u8]) {
    let mut rest = 2 * bytes.len();
    while rest >= 0x80 {
        into.put_u8(rest as u8 | 0x80);
        rest >>= 7;
    }
    into.put_u8(rest as u8);
    into.put_slice(bytes);
}
