//! A record of the log as Kafka's clients see it.

use flexlog_client::{Compaction, Record, RecordRef};
use flexlog_protocol::{UnixNanos, transaction};

use super::{KEY, NO_TIMESTAMP, NULL_VALUE, PREFIX, PRODUCER, TIMESTAMP};

type Header<'a> = (&'a [u8], Option<&'a [u8]>);

/// Walks over encoded headers. Unlike [`Record::headers`], it does not validate their names again.
#[inline]
fn headers_in(mut rest: &[u8]) -> impl Iterator<Item = Header<'_>> {
    let mut field = move || {
        let (length, after) = rest.split_first_chunk()?;
        rest = after;
        // The length of a null value exceeds any record.
        rest.split_off(..u32::from_le_bytes(*length) as usize)
    };
    std::iter::from_fn(move || Some((field()?, field())))
}

pub(crate) struct KafkaRecord<'a> {
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub timestamp: i64,
    /// The first header `kafka.producer`.
    pub producer: Option<&'a [u8]>,
    /// The encoded headers, if any is the client's own.
    headers: &'a [u8],
    /// The indexes of the headers that the gateway has added for a policy.
    copies: [Option<usize>; 2],
}

impl<'a> KafkaRecord<'a> {
    #[inline]
    pub fn of(record: RecordRef<'a>) -> Self {
        Self::new(record.payload(), record.encoded_headers(), record.time())
    }

    pub fn of_owned(record: &'a Record) -> Self {
        Self::new(record.payload(), record.encoded_headers(), record.attributes().time)
    }

    #[inline]
    fn new(payload: &'a [u8], headers: &'a [u8], time: Option<UnixNanos>) -> Self {
        let timestamp = if time.is_some() { (UnixNanos::to_raw(time) / 1_000_000) as i64 } else { NO_TIMESTAMP };
        let mut view =
            Self { key: None, value: Some(payload), timestamp, producer: None, headers: &[], copies: [None; 2] };
        for (name, value) in headers_in(headers) {
            if name == KEY.as_bytes() {
                view.key = value;
            } else if name == NULL_VALUE.as_bytes() {
                // Another writer may have set the header beside a payload.
                view.value = (!payload.is_empty()).then_some(payload);
            } else if name == TIMESTAMP.as_bytes() {
                let parsed = value.and_then(|text| str::from_utf8(text).ok()?.parse().ok());
                view.timestamp = parsed.unwrap_or(view.timestamp);
            } else if name == PRODUCER.as_bytes() {
                view.producer = view.producer.or(value);
            } else if name != transaction::HEADER.as_bytes() {
                view.headers = headers;
            }
        }
        view
    }

    /// Takes the key and the null value also from the headers that a policy names. A writer's own headers stay.
    pub fn mapped_by(mut self, policy: &Compaction) -> Self {
        let headers = self.headers;
        let last = |wanted: &str| {
            let named = headers_in(headers).enumerate().filter(|(_, (name, _))| *name == wanted.as_bytes());
            named.last().map(|(index, (_, value))| (index, value))
        };
        if let Some((index, key)) = last(&policy.key_header) {
            let is_copy = last(KEY).is_some_and(|(own, own_key)| index < own && own_key == key);
            self.copies[0] = is_copy.then_some(index);
            self.key = self.key.or(key);
        }
        if let Some((index, _)) = last(&policy.tombstone_header) {
            self.copies[1] = last(NULL_VALUE).is_some_and(|(own, _)| own < index).then_some(index);
            self.value = self.value.filter(|value| !value.is_empty());
        }
        self
    }

    #[inline]
    pub fn headers(&self) -> impl Iterator<Item = Header<'a>> + use<'a> {
        let copies = self.copies;
        let own = headers_in(self.headers).enumerate().filter(move |(index, _)| !copies.contains(&Some(*index)));
        own.filter_map(|(_, (name, value))| match name.strip_prefix(PREFIX.as_bytes()) {
            Some(rest) if rest.starts_with(PREFIX.as_bytes()) => Some((rest, value)),
            Some(_)
                if [KEY, NULL_VALUE, TIMESTAMP, PRODUCER, transaction::HEADER].map(str::as_bytes).contains(&name) =>
            {
                None
            }
            _ => Some((name, value)),
        })
    }
}
