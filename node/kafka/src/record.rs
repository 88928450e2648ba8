//! The mapping between Kafka's records and the log's.
//!
//! The value is the payload, and the timestamp is the record's time. What else Kafka has is kept in headers whose names
//! begin with `kafka.`. A client's own header with such a name gets that prefix once more.

mod fetched;

use bytes::{Bytes, BytesMut};
use flexlog_client::Record;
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
