//! The mapping between Kafka's records and the log's.
//!
//! The value is the payload, and the timestamp is the record's time. What else Kafka has is kept in headers whose names
//! begin with `kafka.`. A client's own header with such a name gets that prefix once more.
//!
//! A color's compaction policy may name other headers for keys and tombstones. A produced record then gets those too,
//! and a fetched one has their key and null value. The gateway's copies stand where a client's own headers never do,
//! before `kafka.key` and after `kafka.null`, so that consumers get exactly the headers that were produced.

mod fetched;

use bytes::{Bytes, BytesMut};
use flexlog_client::{Compaction, Record, RecordError};
use flexlog_protocol::UnixNanos;
use flexlog_protocol::record::headers::put_header;

pub(crate) use self::fetched::KafkaRecord;
use crate::error::Result;

const PREFIX: &str = "kafka.";
/// The key, unless it is null.
pub(crate) const KEY: &str = "kafka.key";
/// Present if the value is null.
pub(crate) const NULL_VALUE: &str = "kafka.null";
/// A timestamp that a record's time cannot represent, in decimal.
const TIMESTAMP: &str = "kafka.timestamp";
/// How a batch was sent: its codec, and the state of an idempotent producer on the last record of each append.
pub(crate) const PRODUCER: &str = "kafka.producer";
/// Kafka's timestamp of a record that has none.
pub(crate) const NO_TIMESTAMP: i64 = -1;
/// Small headers share allocations of this size.
const SHARED_BYTES: usize = 4096;

/// Gives a produced record's key and null value the headers of a policy too, unless the client has sent those.
pub(crate) fn with_policy_headers(record: &Record, policy: &Compaction) -> Result<Record, RecordError> {
    let has = |name: &str| record.headers().any(|(own, _)| own == name);
    let mut headers = Vec::new();
    if has(KEY) && !has(&policy.key_header) {
        headers.push((policy.key_header.as_str(), record.header(KEY)));
    }
    headers.extend(record.headers());
    if has(NULL_VALUE) && !has(&policy.tombstone_header) {
        headers.push((policy.tombstone_header.as_str(), None));
    }
    record.clone().with_headers(headers)
}

/// Collects the headers of one record.
#[derive(Default)]
pub(crate) struct RecordBuilder {
    headers: Vec<u8>,
    shared: BytesMut,
}

impl RecordBuilder {
    pub fn key(&mut self, key: &[u8]) {
        put_header(&mut self.headers, KEY, Some(key));
    }

    pub fn header(&mut self, name: &str, value: Option<&[u8]>) {
        if name.starts_with(PREFIX) {
            put_header(&mut self.headers, &format!("{PREFIX}{name}"), value);
        } else {
            put_header(&mut self.headers, name, value);
        }
    }

    pub fn header_bytes(&self) -> usize {
        self.headers.len()
    }

    /// Builds the record, and starts the next.
    #[inline]
    pub fn finish(&mut self, value: Option<Bytes>, timestamp: i64) -> Result<Record> {
        if value.is_none() {
            put_header(&mut self.headers, NULL_VALUE, None);
        }
        let nanos = u64::try_from(timestamp).ok().and_then(|millis| millis.checked_mul(1_000_000));
        if nanos.is_none() {
            put_header(&mut self.headers, TIMESTAMP, Some(timestamp.to_string().as_bytes()));
        }
        let headers = (!self.headers.is_empty()).then(|| self.take_headers());
        let time = match nanos {
            Some(nanos) => nanos.max(1),
            // The highest time, so that every search by time meets the record.
            None if timestamp > 0 => u64::MAX,
            None => 0,
        };
        Ok(Record::untagged(value.unwrap_or_default(), headers, UnixNanos::from_raw(time))?)
    }

    fn take_headers(&mut self) -> Bytes {
        let headers = if self.headers.len() > SHARED_BYTES / 16 {
            Bytes::copy_from_slice(&self.headers)
        } else {
            if self.shared.capacity() < self.headers.len() {
                self.shared = BytesMut::with_capacity(SHARED_BYTES);
            }
            self.shared.extend_from_slice(&self.headers);
            self.shared.split().freeze()
        };
        self.headers.clear();
        headers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Fields<'a> = (Option<&'a str>, Option<&'a str>, Vec<&'a str>);

    fn fetched<'a>(record: &'a Record, policy: &Compaction) -> Fields<'a> {
        let record = KafkaRecord::of_owned(record).mapped_by(policy);
        let text = |bytes: &'a [u8]| str::from_utf8(bytes).unwrap();
        (record.key.map(text), record.value.map(text), record.headers().map(|(name, _)| text(name)).collect())
    }

    #[test]
    fn a_record_has_one_key_and_value_under_any_policy() {
        for (key_header, tombstone_header) in [("id", "gone"), (KEY, "gone"), ("id", NULL_VALUE)] {
            let policy = Compaction::with_headers(key_header, tombstone_header);
            for value in [Some("a"), Some(""), None] {
                let native = policy.record("k", value.map(Bytes::from)).unwrap();
                let (key, fetched_value, _) = fetched(&native, &policy);
                assert_eq!((key, fetched_value), (Some("k"), value));

                for own in [vec![], vec!["other"], vec!["id"]] {
                    let mut builder = RecordBuilder::default();
                    builder.key(b"k");
                    for name in &own {
                        builder.header(name, Some(b"k".as_slice()));
                    }
                    let produced = builder.finish(value.map(Bytes::from), 5).unwrap();
                    let stored = with_policy_headers(&produced, &policy).unwrap();
                    assert_eq!((policy.key(&stored), policy.is_tombstone(&stored)), (Some(&b"k"[..]), value.is_none()));
                    assert_eq!((fetched(&stored, &policy), stored.time()), ((Some("k"), value, own), produced.time()));
                }
            }
        }
    }
}
