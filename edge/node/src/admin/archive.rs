//! The file format of an export: one JSON object on each line. `docs/operate/edge.md` lists their fields.
//!
//! ```text
//! {"format":"flexlog-edge-export","version":1,"domain":"hotel"}
//! {"type":"module","fuel":2000000000,"bytes":{"base64":"AGFzbQ…"}}     if the domain has one
//! {"type":"value","key":"room/7","value":"free"}                       any number of these, "alarm" and "reply"
//! {"type":"end","blake3":"…"}                                          the hash of all earlier lines
//! ```

use std::io::{self, BufRead, Read, Write};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flexlog_edge::Value;
use flexlog_edge::admin::Entry;
use flexlog_edge::callers::Callers;
use serde::{Deserialize, Serialize};

const FORMAT: &str = "flexlog-edge-export";
const VERSION: u64 = 1;
/// The longest line is that of a module, in Base64.
const LINE_BYTES: u64 = 8 << 20;

#[derive(Serialize, Deserialize)]
struct Header {
    format: String,
    version: u64,
    /// Informational; an import ignores it.
    #[serde(default)]
    domain: String,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", deny_unknown_fields)]
enum Line {
    Module {
        fuel: u64,
        /// Repeats the names in the module, so that a release that would ignore them refuses the file.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        callers: Vec<String>,
        bytes: Bytes,
    },
    Value {
        key: String,
        value: Bytes,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expires_ms: Option<u64>,
    },
    Alarm {
        name: String,
        function: String,
        time_ms: u64,
        payload: Bytes,
        failures: u32,
        error: Option<String>,
    },
    Reply {
        key: String,
        bytes: Bytes,
    },
    End {
        blake3: String,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Bytes {
    Text(String),
    Binary { base64: String },
}

impl Bytes {
    fn new(bytes: &[u8]) -> Self {
        // JSON takes six bytes for a control character.
        let is_readable = |text: &&str| !text.contains(|c: char| c.is_control() && !"\n\r\t".contains(c));
        match str::from_utf8(bytes).ok().filter(is_readable) {
            Some(text) => Self::Text(text.to_owned()),
            None => Self::Binary { base64: BASE64_STANDARD.encode(bytes) },
        }
    }

    fn decode(self) -> Result<Value, String> {
        match self {
            Self::Text(text) => Ok(text.into_bytes().into()),
            Self::Binary { base64 } => {
                BASE64_STANDARD.decode(base64).map(Into::into).map_err(|error| error.to_string())
            }
        }
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) struct Writer<W> {
    output: W,
    hasher: blake3::Hasher,
}

impl<W: Write> Writer<W> {
    pub(super) fn new(output: W, domain: &str) -> io::Result<Self> {
        let mut writer = Self { output, hasher: blake3::Hasher::new() };
        writer.write(&Header { format: FORMAT.to_owned(), version: VERSION, domain: domain.to_owned() })?;
        Ok(writer)
    }

    fn write(&mut self, line: &impl Serialize) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(line)?;
        bytes.push(b'\n');
        self.hasher.update(&bytes);
        self.output.write_all(&bytes)
    }

    pub(super) fn module(&mut self, fuel: u64, bytes: &[u8]) -> io::Result<()> {
        let callers = Callers::in_module(bytes).map_err(io::Error::other)?.lines();
        self.write(&Line::Module { fuel, callers, bytes: Bytes::new(bytes) })
    }

    pub(super) fn entry(&mut self, entry: Entry) -> io::Result<()> {
        self.write(&match entry {
            Entry::Value { key, value, expires } => {
                Line::Value { key: key.to_string(), value: Bytes::new(&value), expires_ms: expires.map(millis) }
            }
            Entry::Alarm { name, function, time, payload, failures, error } => {
                Line::Alarm { name, function, time_ms: millis(time), payload: Bytes::new(&payload), failures, error }
            }
            Entry::Reply { key, bytes } => Line::Reply { key: key.to_string(), bytes: Bytes::new(&bytes) },
            _ => return Err(io::Error::other("the format has no line for a kind of entry: report this bug")),
        })
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.write(&Line::End { blake3: self.hasher.finalize().to_string() })?;
        self.output.flush()
    }
}

pub(super) enum Item {
    Module {
        fuel: u64,
        bytes: Value,
    },
    Entry(Entry),
    /// The file is complete, and has this hash.
    End(blake3::Hash),
}

/// Its errors continue a sentence that begins with the file's name.
pub(super) struct Reader<R> {
    input: R,
    hasher: blake3::Hasher,
    lines: u64,
}

impl<R: BufRead> Reader<R> {
    pub(super) fn new(input: R) -> Result<Self, String> {
        let mut reader = Self { input, hasher: blake3::Hasher::new(), lines: 0 };
        let header = serde_json::from_slice::<Header>(&reader.line()?).ok().filter(|header| header.format == FORMAT);
        match header.map(|header| header.version) {
            Some(VERSION) => Ok(reader),
            Some(version) => {
                Err(format!("has format {version}, and this program knows only {VERSION}: update flexlog-edge"))
            }
            None => Err("is not an export of a domain: `flexlog-edge export` makes one".to_owned()),
        }
    }

    /// Empty at the end of the file.
    fn line(&mut self) -> Result<Vec<u8>, String> {
        let mut line = Vec::new();
        let read = self.input.by_ref().take(LINE_BYTES).read_until(b'\n', &mut line);
        read.map_err(|error| format!("cannot be read: {error}"))?;
        self.hasher.update(&line);
        self.lines += 1;
        Ok(line)
    }

    pub(super) fn next(&mut self) -> Result<Item, String> {
        let hash = self.hasher.finalize();
        let line = self.line()?;
        let number = self.lines;
        let item = self.parse(&line, hash);
        item.map_err(|why| {
            format!("is damaged at line {number} ({}): export it again", flexlog_service::escape::line(why))
        })
    }

    /// `hash` is that of all earlier lines.
    fn parse(&mut self, line: &[u8], hash: blake3::Hash) -> Result<Item, String> {
        if !line.ends_with(b"\n") {
            return Err("the file ends early, or the line is too long".to_owned());
        }
        let entry = match serde_json::from_slice(line).map_err(|error| error.to_string())? {
            Line::Module { fuel, bytes, .. } if self.lines == 2 && (1..=super::MAX_FUEL).contains(&fuel) => {
                return Ok(Item::Module { fuel, bytes: bytes.decode()? });
            }
            Line::Module { .. } => return Err("the module is misplaced, or its fuel is out of range".to_owned()),
            Line::End { blake3 } if blake3 != hash.to_string() => return Err("the checksum is wrong".to_owned()),
            Line::End { .. } if !self.line()?.is_empty() => return Err("data follows the end".to_owned()),
            Line::End { .. } => return Ok(Item::End(hash)),
            Line::Value { key, value, expires_ms } => {
                Entry::Value { key: key.into(), value: value.decode()?, expires: expires_ms.map(Duration::from_millis) }
            }
            Line::Alarm { name, function, time_ms, payload, failures, error } => {
                let time = Duration::from_millis(time_ms);
                Entry::Alarm { name, function, time, payload: payload.decode()?, failures, error }
            }
            Line::Reply { key, bytes } => Entry::Reply { key: key.into(), bytes: bytes.decode()? },
        };
        entry.check()?;
        Ok(Item::Entry(entry))
    }
}
