//! Records as lines of JSON: the output of `read --json` and `tail --json`, and the input of `append --json`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flexlog_protocol::{Record, SeqNum, Tag, TraceContext};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// How the payload, the tags and the values of headers of a line are written.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
enum Encoding {
    #[default]
    #[serde(rename = "base64")]
    Base64,
    #[serde(rename = "utf-8")]
    Utf8,
}

impl Encoding {
    /// Text, where that loses nothing.
    fn of(record: &Record) -> Self {
        let parts = record.tags().iter().map(Tag::as_bytes).chain([record.payload()]).map(AsRef::as_ref);
        let mut parts = parts.chain(record.headers().filter_map(|(_, value)| value));
        if parts.all(|part| str::from_utf8(part).is_ok()) { Self::Utf8 } else { Self::Base64 }
    }

    fn encode(self, bytes: &[u8]) -> String {
        match self {
            Self::Base64 => STANDARD.encode(bytes),
            Self::Utf8 => String::from_utf8_lossy(bytes).into_owned(),
        }
    }

    fn decode(self, text: String) -> Option<Vec<u8>> {
        match self {
            Self::Base64 => STANDARD.decode(text).ok(),
            Self::Utf8 => Some(text.into_bytes()),
        }
    }
}

/// A record's line: in base64, or `as_text` where it is text.
pub(super) fn record(number: SeqNum, record: &Record, as_text: bool) -> Value {
    let encoding = if as_text { Encoding::of(record) } else { Encoding::Base64 };
    let mut object = json!({ "number": number.to_string(), "payload": encoding.encode(record.payload()) });
    if !record.tags().is_empty() {
        object["tags"] = record.tags().iter().map(|tag| encoding.encode(tag.as_bytes())).collect();
    }
    if record.headers().next().is_some() {
        let header = |(name, value)| json!({ "name": name, "value": value });
        let encoded = record.headers().map(|(name, value)| (name, value.map(|value| encoding.encode(value))));
        object["headers"] = encoded.map(header).collect();
    }
    if as_text {
        object["encoding"] = json!(encoding);
    }
    object
}

/// A header's name and value.
pub(crate) type Header = (String, Option<Vec<u8>>);

/// A line that was printed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Printed {
    /// A record, with its color, time and trace context if the line has them.
    Record {
        color: Option<String>,
        time: Option<Timestamp>,
        trace: Option<TraceContext>,
        payload: Vec<u8>,
        tags: Vec<Tag>,
        headers: Vec<Header>,
    },
    /// A trim point.
    Trimmed,
}

/// The JSON form of a line. An object with unknown fields is not this command's output.
#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum Object {
    Record {
        number: String,
        payload: String,
        #[serde(default)]
        tags: Vec<String>,
        #[serde(default)]
        headers: Vec<HeaderObject>,
        #[serde(default)]
        encoding: Encoding,
        color: Option<String>,
        time: Option<String>,
        traceparent: Option<String>,
    },
    Trimmed {
        trimmed: String,
        #[serde(rename = "color")]
        _color: Option<String>,
    },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderObject {
    name: String,
    value: Option<String>,
}

impl HeaderObject {
    fn decode(self, encoding: Encoding) -> Option<Header> {
        let Some(value) = self.value else { return Some((self.name, None)) };
        Some((self.name, Some(encoding.decode(value)?)))
    }
}

impl Printed {
    /// Parses a line; `None` if it is not this command's output.
    pub(crate) fn read(line: &[u8]) -> Option<Self> {
        let is_number = |text: &str| text.parse::<SeqNum>().is_ok();
        match serde_json::from_slice(line).ok()? {
            Object::Record { number, payload, tags, headers, encoding, color, time, traceparent }
                if is_number(&number) =>
            {
                let time = time.map(|time| time.parse()).transpose().ok()?;
                let trace = traceparent.map(|trace| trace.parse()).transpose().ok()?;
                let tags = tags.into_iter().map(|tag| Tag::new(encoding.decode(tag)?).ok()).collect::<Option<_>>()?;
                let headers = headers.into_iter().map(|header| header.decode(encoding)).collect::<Option<_>>()?;
                Some(Self::Record { color, time, trace, payload: encoding.decode(payload)?, tags, headers })
            }
            Object::Trimmed { trimmed, .. } if is_number(&trimmed) => Some(Self::Trimmed),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_printed_is_read_again_and_nothing_else_is() {
        let tags = [Tag::new("a b").unwrap(), Tag::new(vec![0, 255]).unwrap()];
        let headers = [("a", Some(&b"YQ=="[..])), ("a", None), ("", Some(b"\xff"))];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.map(<[u8]>::to_vec)));
        for (payload, as_text) in [(&b"\0\xff\n"[..], false), (b"\0\xff\n", true), (b"YQ==", true)] {
            for (tag_count, header_count) in [(0, 0), (1, 0), (2, 0), (1, 2), (0, 3)] {
                let tags = tags[..tag_count].to_vec();
                let headers = headers[..header_count].to_vec();
                let given = Record::with_tags(payload, tags.clone()).unwrap().with_headers(headers.clone()).unwrap();
                let line = record(SeqNum::MIN, &given, as_text).to_string();
                let expected =
                    Printed::Record { color: None, time: None, trace: None, payload: payload.to_vec(), tags, headers };
                assert_eq!(Printed::read(line.as_bytes()), Some(expected), "{line}");
            }
        }
        assert_eq!(Printed::read(br#"{"trimmed":"2.7"}"#), Some(Printed::Trimmed));
        for line in [
            "",
            "one",
            "{}",
            "1.0",
            r#"{"number":"1.0"}"#,
            r#"{"number":1.0,"payload":"YQ=="}"#,
            r#"{"number":"7","payload":"YQ=="}"#,
            r#"{"number":"1.0","payload":"hello!"}"#,
            r#"{"number":"1.0","payload":"YQ==","price":7}"#,
            r#"{"number":"1.0","payload":"YQ==","time":"noon"}"#,
            r#"{"number":"1.0","payload":"YQ==","encoding":"hex"}"#,
            r#"{"trimmed":"yes"}"#,
        ] {
            assert_eq!(Printed::read(line.as_bytes()), None, "{line}");
        }
    }
}
