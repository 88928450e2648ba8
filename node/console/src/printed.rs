//! Records as lines of JSON: the output of `read --json` and `tail --json`, and the input of `append --input json`.

use std::fmt::Display;
use std::str::FromStr;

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

    fn decode(self, field: &str, text: String) -> Result<Vec<u8>, String> {
        match self {
            Self::Base64 => STANDARD.decode(text).map_err(|_| format!("field `{field}` is not base64")),
            Self::Utf8 => Ok(text.into_bytes()),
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
#[serde(deny_unknown_fields, expecting = "an object")]
struct Object {
    number: Option<String>,
    payload: Option<String>,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default)]
    headers: Vec<HeaderObject>,
    #[serde(default)]
    encoding: Encoding,
    color: Option<String>,
    time: Option<String>,
    traceparent: Option<String>,
    /// Only in a line that has no record.
    trimmed: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderObject {
    name: String,
    value: Option<String>,
}

fn parse<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, String> {
    text.parse().map_err(|error| format!("field `{field}` is invalid: {error}"))
}

impl Printed {
    /// Parses a line. The error says why it is not this command's output.
    pub(crate) fn read(line: &[u8]) -> Result<Self, String> {
        let Object { number, payload, tags, headers, encoding, color, time, traceparent, trimmed } =
            serde_json::from_slice(line).map_err(|error| {
                // The parser counts lines from the start of this one.
                error.to_string().replace(" at line 1 column", " at column")
            })?;
        if let Some(point) = trimmed {
            if number.is_some() || payload.is_some() {
                return Err("a record has no field `trimmed`".to_owned());
            }
            return parse::<SeqNum>("trimmed", &point).map(|_| Self::Trimmed);
        }
        parse::<SeqNum>("number", &number.ok_or("missing field `number`")?)?;
        let payload = encoding.decode("payload", payload.ok_or("missing field `payload`")?)?;
        let time = time.map(|time| parse("time", &time)).transpose()?;
        let trace = traceparent.map(|trace| parse("traceparent", &trace)).transpose()?;
        let tag =
            |tag| Tag::new(encoding.decode("tags", tag)?).map_err(|error| format!("field `tags` is invalid: {error}"));
        let header = |HeaderObject { name, value }| {
            value.map(|value| encoding.decode("headers", value)).transpose().map(|value| (name, value))
        };
        let tags = tags.into_iter().map(tag).collect::<Result<_, _>>()?;
        let headers = headers.into_iter().map(header).collect::<Result<_, _>>()?;
        Ok(Self::Record { color, time, trace, payload, tags, headers })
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
                assert_eq!(Printed::read(line.as_bytes()), Ok(expected), "{line}");
            }
        }
        assert_eq!(Printed::read(br#"{"trimmed":"2.7"}"#), Ok(Printed::Trimmed));
        for (line, why) in [
            ("", "EOF"),
            ("one", "expected"),
            ("{}", "missing field `number`"),
            ("1.0", "expected an object"),
            (r#"{"number":"1.0"}"#, "missing field `payload`"),
            (r#"{"number":1.0,"payload":"YQ=="}"#, "expected a string"),
            (r#"{"number":"7","payload":"YQ=="}"#, "field `number`"),
            (r#"{"number":"1.0","payload":"hello!"}"#, "field `payload`"),
            (r#"{"number":"1.0","payload":"YQ==","price":7}"#, "unknown field `price`"),
            (r#"{"number":"1.0","payload":"YQ==","time":"noon"}"#, "field `time`"),
            (r#"{"number":"1.0","payload":"YQ==","encoding":"hex"}"#, "`hex`"),
            (r#"{"number":"1.0","payload":"YQ==","trimmed":"1.0"}"#, "field `trimmed`"),
            (r#"{"trimmed":"yes"}"#, "field `trimmed`"),
        ] {
            let refusal = Printed::read(line.as_bytes()).unwrap_err();
            assert!(refusal.contains(why), "{line}: {refusal}");
        }
    }
}
