//! What the command prints on standard output, and how records that it printed in JSON are read again.

use std::io::{self, BufWriter, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flexlog_protocol::{Record, SeqNum, Tag};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Stop;

/// A JSON object: first the fields of `source` that are printed under their own names, then other entries. `source` is an
/// `Option` of a reference; without it those fields are `null`.
macro_rules! object {
    ($source:expr => $($field:ident),+; $($key:literal: $value:expr),* $(,)?) => {
        serde_json::Value::from_iter([
            $((stringify!($field), serde_json::json!($source.map(|source| &source.$field))),)+
            $(($key, serde_json::json!($value)),)*
        ])
    };
}
pub(super) use object;

/// Prints what a server has to announce. Whether it is read does not matter to the server.
pub(super) fn announce(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(format!("{text}\n").as_bytes()).and_then(|()| out.flush());
}

/// Commands for a newcomer to try; `flags` lead them to the cluster.
pub(super) fn things_to_try(flags: &str) -> String {
    let commands = ["echo hello | flexlog append orders", "flexlog tail orders --follow", "flexlog status"];
    format!("try:{}", commands.map(|command| format!("\n  {command}{flags}")).concat())
}

/// Standard output, in the form that was asked for.
pub(crate) struct Output {
    json: bool,
    numbers: bool,
    raw: bool,
    to: BufWriter<io::Stdout>,
}

fn closed(error: io::Error) -> Stop {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Stop::OutputClosed,
        _ => Stop::Failed(format!("cannot write to standard output: {error}")),
    }
}

impl Output {
    pub(crate) fn new(json: bool) -> Self {
        Self { json, numbers: false, raw: false, to: BufWriter::with_capacity(64 << 10, io::stdout()) }
    }

    /// Whether records come with their numbers; in JSON they always do.
    pub(crate) fn with_numbers(self, numbers: bool) -> Self {
        Self { numbers, ..self }
    }

    /// Whether records are their bytes alone, with nothing between them.
    pub(crate) fn with_raw(self, raw: bool) -> Self {
        Self { raw, ..self }
    }

    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// One object on a line of its own.
    pub(crate) fn object(&mut self, value: &Value) -> Result<(), Stop> {
        writeln!(self.to, "{value}").map_err(closed)
    }

    /// One line of text.
    pub(crate) fn line(&mut self, text: &str) -> Result<(), Stop> {
        writeln!(self.to, "{text}").map_err(closed)
    }

    /// Lines of text.
    pub(crate) fn lines(&mut self, lines: impl IntoIterator<Item = String>) -> Result<(), Stop> {
        lines.into_iter().try_for_each(|line| self.line(&line))
    }

    /// The whole result of a command, in the form that was asked for.
    pub(crate) fn result(mut self, object: &Value, text: impl IntoIterator<Item = String>) -> Result<(), Stop> {
        if self.json { self.object(object) } else { self.lines(text) }?;
        self.flush()
    }

    /// One record: its bytes and a newline, or an object with its number that [`Printed::read`] takes back.
    pub(crate) fn record(&mut self, number: SeqNum, record: &Record) -> Result<(), Stop> {
        if self.json {
            return self.object(&as_json(number, record));
        }
        if self.numbers {
            write!(self.to, "{number}\t").map_err(closed)?;
        }
        let end: &[u8] = if self.raw { b"" } else { b"\n" };
        self.to.write_all(record.payload()).and_then(|()| self.to.write_all(end)).map_err(closed)
    }

    /// Everything so far is to be seen now.
    pub(crate) fn flush(&mut self) -> Result<(), Stop> {
        self.to.flush().map_err(closed)
    }
}

fn as_json(number: SeqNum, record: &Record) -> Value {
    let mut object = json!({ "number": number.to_string(), "payload": STANDARD.encode(record.payload()) });
    if !record.tags().is_empty() {
        object["tags"] = record.tags().iter().map(|tag| STANDARD.encode(tag.as_bytes())).collect();
    }
    object
}

/// A line of what `read --json` prints.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Printed {
    /// A record.
    Record { payload: Vec<u8>, tags: Vec<Tag> },
    /// What was before it is gone.
    Trimmed,
}

/// The same, as JSON has it. An object with anything else in it is not ours.
#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum Object {
    Record {
        number: String,
        payload: String,
        #[serde(default)]
        tags: Vec<String>,
    },
    Trimmed {
        trimmed: String,
    },
}

impl Printed {
    /// Reads a line; `None` where it is not one that is printed for a record.
    pub(crate) fn read(line: &[u8]) -> Option<Self> {
        let is_number = |text: &str| text.parse::<SeqNum>().is_ok();
        match serde_json::from_slice(line).ok()? {
            Object::Record { number, payload, tags } if is_number(&number) => {
                let tag = |text: String| Tag::new(STANDARD.decode(text).ok()?).ok();
                let payload = STANDARD.decode(payload).ok()?;
                Some(Self::Record { payload, tags: tags.into_iter().map(tag).collect::<Option<_>>()? })
            }
            Object::Trimmed { trimmed } if is_number(&trimmed) => Some(Self::Trimmed),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_printed_is_read_again_and_nothing_else_is() {
        let tags = vec![Tag::new("a b").unwrap(), Tag::new(vec![0, 255]).unwrap()];
        for tags in [tags, Vec::new()] {
            let record = Record::with_tags(&b"\0\xff\n"[..], tags.clone()).unwrap();
            let line = as_json(SeqNum::MIN, &record).to_string();
            let payload = record.payload().to_vec();
            assert_eq!(Printed::read(line.as_bytes()), Some(Printed::Record { payload, tags }), "{line}");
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
            r#"{"trimmed":"yes"}"#,
        ] {
            assert_eq!(Printed::read(line.as_bytes()), None, "{line}");
        }
    }
}
