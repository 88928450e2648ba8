//! The JSON encoding of records.

use std::fmt;
use std::io::{self, Write as _};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flexlog_client::{Record, SeqNum};
use serde::de::{self, IgnoredAny, MapAccess, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::idempotency;

/// A sequence number, serialized as a string because 1.10 differs from 1.1.
#[derive(Clone, Copy)]
pub(crate) struct Number(pub(crate) SeqNum);

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&self.0)
    }
}

/// Formats a time in RFC 3339 with microseconds, which most languages can represent.
pub(crate) fn time(time: SystemTime) -> Option<String> {
    jiff::Timestamp::try_from(time).ok().map(|time| format!("{time:.6}"))
}

/// Parses a JSON string in RFC 3339. Returns `None` for anything that a record cannot store as its time.
pub(crate) fn parse_time(json: &RawValue) -> Option<SystemTime> {
    let time: jiff::Timestamp = serde_json::from_str::<String>(json.get()).ok()?.parse().ok()?;
    Some(SystemTime::UNIX_EPOCH + Duration::from_nanos(time.as_nanosecond().try_into().ok()?))
}

/// Encodes like [`STANDARD`], with vector instructions if the processor has them.
#[cfg(any(target_arch = "x86_64", all(target_arch = "aarch64", target_feature = "neon")))]
fn encoder() -> &'static impl Engine {
    use std::sync::OnceLock;

    use base64::engine::{Simd, general_purpose};

    static ENCODER: OnceLock<Simd> = OnceLock::new();
    ENCODER.get_or_init(|| Simd::standard(general_purpose::PAD))
}

#[cfg(not(any(target_arch = "x86_64", all(target_arch = "aarch64", target_feature = "neon"))))]
fn encoder() -> &'static impl Engine {
    &STANDARD
}

/// Arbitrary bytes: a string if they are text, otherwise `{"base64": …}`.
pub(crate) struct Data(pub(crate) Bytes);

impl Data {
    fn as_text(&self) -> Option<&str> {
        let text = std::str::from_utf8(&self.0).ok()?;
        // Without an early exit, the compiler checks many bytes at once.
        let is_printable_ascii = self.0.iter().fold(true, |all, byte| all & matches!(*byte, b' '..=b'~'));
        let is_binary = |c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r');
        (is_printable_ascii || !text.contains(is_binary)).then_some(text)
    }

    fn write(&self, into: &mut Vec<u8>) -> io::Result<()> {
        if let Some(text) = self.as_text() {
            return Ok(serde_json::to_writer(into, text)?);
        }
        into.extend_from_slice(br#"{"base64":""#);
        let start = into.len();
        into.resize(start + self.0.len().div_ceil(3) * 4, 0);
        encoder().encode_slice(&self.0, &mut into[start..]).map_err(io::Error::other)?;
        into.extend_from_slice(br#""}"#);
        Ok(())
    }
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if let Some(text) = self.as_text() {
            return to.serialize_str(text);
        }
        let mut object = to.serialize_map(Some(1))?;
        object.serialize_entry("base64", &encoder().encode(&self.0))?;
        object.end()
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(DataVisitor)
    }
}

/// An untagged enum would buffer the whole value, and give no useful error.
struct DataVisitor;

impl<'de> Visitor<'de> for DataVisitor {
    type Value = Data;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"a string, or {"base64": …}"#)
    }

    fn visit_str<E>(self, text: &str) -> Result<Data, E> {
        Ok(Data(Bytes::copy_from_slice(text.as_bytes())))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Data, A::Error> {
        let other_object = || {
            de::Error::custom(
                r#"expected a string or {"base64": …} (send JSON as a string, or to …/lines), but found another object"#,
            )
        };
        if object.next_key::<String>()?.as_deref() != Some("base64") {
            return Err(other_object());
        }
        let base64: String = object.next_value()?;
        if object.next_key::<IgnoredAny>()?.is_some() {
            return Err(other_object());
        }
        let bytes = STANDARD.decode(base64).map_err(|error| de::Error::custom(format!("invalid base64: {error}")))?;
        Ok(Data(bytes.into()))
    }
}

/// A header of a record.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Header {
    pub(crate) name: String,
    /// Required, so that an undefined variable cannot become a null.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) value: Option<Data>,
}

/// A record in a response.
#[derive(Serialize)]
pub(crate) struct StoredRecord {
    number: Number,
    time: Option<String>,
    data: Data,
    tags: Vec<Data>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<Header>,
    #[serde(skip_serializing_if = "Option::is_none")]
    traceparent: Option<String>,
}

impl StoredRecord {
    pub(crate) fn new(number: SeqNum, record: &Record) -> Self {
        let tags = record.tags().iter().filter(|tag| !idempotency::is_key(tag));
        let header = |(name, value): (&str, Option<&[u8]>)| Header {
            name: name.to_owned(),
            value: value.map(|value| Data(Bytes::copy_from_slice(value))),
        };
        Self {
            number: Number(number),
            time: record.time().and_then(time),
            data: Data(record.payload().clone()),
            tags: tags.map(|tag| Data(tag.as_bytes().clone())).collect(),
            headers: record.headers().map(header).collect(),
            traceparent: record.trace_context().map(|context| context.to_string()),
        }
    }

    /// Appends the same JSON as [`Serialize`], but does not search names, times and base64 for characters to escape.
    pub(crate) fn write(&self, into: &mut Vec<u8>) -> io::Result<()> {
        let Self { number: Number(number), time, data, tags, headers, traceparent } = self;
        match time {
            Some(time) => write!(into, r#"{{"number":"{number}","time":"{time}","data":"#)?,
            None => write!(into, r#"{{"number":"{number}","time":null,"data":"#)?,
        }
        data.write(into)?;
        into.extend_from_slice(br#","tags":"#);
        serde_json::to_writer(&mut *into, tags)?;
        if !headers.is_empty() {
            into.extend_from_slice(br#","headers":"#);
            serde_json::to_writer(&mut *into, headers)?;
        }
        if let Some(traceparent) = traceparent {
            write!(into, r#","traceparent":"{traceparent}""#)?;
        }
        into.push(b'}');
        Ok(())
    }
}

/// A record to append. It accepts every field of [`StoredRecord`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewRecord {
    pub(crate) data: Data,
    #[serde(default)]
    pub(crate) tags: Vec<Data>,
    #[serde(default)]
    pub(crate) headers: Vec<Header>,
    pub(crate) traceparent: Option<String>,
    #[serde(default, rename = "number")]
    _number: IgnoredAny,
    /// Any JSON is accepted here unless the time is to be kept.
    pub(crate) time: Option<Box<RawValue>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_written_record_equals_a_serialized_one() {
        for payload in ["", "a\"b", "é\n", "\x7f", "\u{85}", "\0ab"] {
            let data = || Data(Bytes::from_static(payload.as_bytes()));
            for is_full in [false, true] {
                let record = StoredRecord {
                    number: Number(SeqNum::MIN),
                    time: is_full.then_some(SystemTime::UNIX_EPOCH).and_then(time),
                    data: data(),
                    tags: Vec::from_iter(is_full.then(data)),
                    headers: Vec::from_iter(is_full.then(|| Header { name: "a".to_owned(), value: Some(data()) })),
                    traceparent: is_full.then(|| "00-01".to_owned()),
                };
                let mut written = Vec::new();
                record.write(&mut written).unwrap();
                assert_eq!(written, serde_json::to_vec(&record).unwrap(), "{payload:?}");
            }
        }
    }
}
