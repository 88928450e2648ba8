//! The JSON encoding of records.

use std::fmt;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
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

/// Arbitrary bytes: a string if they are text, otherwise `{"base64": …}`.
pub(crate) struct Data(pub(crate) Bytes);

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let is_plain = |text: &&str| !text.contains(|c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r'));
        if let Some(text) = std::str::from_utf8(&self.0).ok().filter(is_plain) {
            return to.serialize_str(text);
        }
        let mut object = to.serialize_map(Some(1))?;
        object.serialize_entry("base64", &STANDARD.encode(&self.0))?;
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
