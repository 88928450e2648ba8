//! Turns the lines of an input into records.

use std::io::{BufRead, Read as _};
use std::time::{Duration, SystemTime};

use clap::ValueEnum;
use flexlog_protocol::Record;
use flexlog_protocol::limits::MAX_RECORD_BYTES;
use jiff::Timestamp;

use super::{Additions, Fault, Form, Item};
use crate::note;
use crate::printed::Printed;

/// The longest line of JSON: a record of the largest size with all its tags, where an escape takes six bytes.
const MAX_JSON_BYTES: usize = 7 * MAX_RECORD_BYTES;
const KEEP_BYTES: &str = "--input bytes keeps every byte, and --input text converts without this note";

/// The values of `--input`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum LineFormat {
    /// Split at LF, and change nothing else.
    Bytes,
    /// Split at LF or CRLF, drop a byte order mark, and convert UTF-16 to UTF-8.
    Text,
    /// The output of `read --json`: each line becomes its record again, with tags, headers and time.
    Json,
}

pub(super) struct Parser {
    form: Form,
    format: LineFormat,
    /// Whether the first lines all end with CRLF. Otherwise a CR is part of the record.
    ends_with_crlf: Option<bool>,
    additions: Additions,
    /// The number of the last line read, from 1.
    line: u64,
    /// The notes already printed.
    noted: Vec<&'static str>,
}

impl Parser {
    pub(super) fn new(form: Form, additions: Additions) -> Self {
        let format = match form {
            Form::Whole => LineFormat::Bytes,
            Form::Lines(format) => format,
            Form::Default => LineFormat::Text,
        };
        Self { form, format, ends_with_crlf: None, additions, line: 0, noted: Vec::new() }
    }

    pub(super) fn keeps_bytes(&self) -> bool {
        self.format == LineFormat::Bytes
    }

    /// Looks at the first bytes of a text. `conversion` is what decoding has changed.
    pub(super) fn detect(&mut self, start: &[u8], conversion: Option<&'static str>) {
        if let Some(conversion) = conversion {
            self.note_conversion(conversion);
        }
        let mut complete = start.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")).peekable();
        self.ends_with_crlf = complete.peek().is_some().then(|| complete.all(|line| line.ends_with(b"\r\n")));
    }

    /// Reads a line, and adds its record, if it has one, to `batch`. Returns `false` at the end of the input.
    pub(super) fn read(&mut self, input: &mut impl BufRead, batch: &mut Vec<Item>) -> Result<bool, Fault> {
        let limit = if self.format == LineFormat::Json { MAX_JSON_BYTES } else { MAX_RECORD_BYTES };
        let mut bytes = Vec::new();
        // Two more for CRLF, so that an oversized line is recognized.
        let read = input.take(limit as u64 + 2).read_until(b'\n', &mut bytes).map_err(Fault::Read)?;
        if read == 0 {
            return Ok(false);
        }
        self.line += 1;
        self.strip_line_ending(&mut bytes);
        let parsed = match self.format {
            LineFormat::Json => self.parse_json(&bytes),
            _ if self.additions.keys.as_ref().is_some_and(|keys| keys.is_blank(&bytes, self.keeps_bytes())) => {
                self.note_line("is blank, and so has no key: blank lines are skipped");
                Ok(None)
            }
            LineFormat::Bytes | LineFormat::Text => self.parse_text(bytes).map(|record| Some((record, None))),
        };
        if let Some((record, color)) = parsed.map_err(|why| Fault::Line(self.line, why))? {
            batch.push(Item { record, color, line: self.line, bytes: read as u64 });
        }
        Ok(true)
    }

    fn strip_line_ending(&mut self, bytes: &mut Vec<u8>) {
        let has_lf = bytes.pop_if(|last| *last == b'\n').is_some();
        if self.keeps_bytes() {
            return;
        }
        if !has_lf {
            if self.line == 1 && bytes.contains(&b'\r') {
                note("the input has CR and no LF, which ends a line, so all of it is one record");
            }
        } else if *self.ends_with_crlf.get_or_insert(bytes.ends_with(b"\r")) {
            bytes.pop_if(|last| *last == b'\r');
            self.note_conversion("the CR of each CRLF is dropped");
        } else if bytes.ends_with(b"\r") {
            self.note_line("ends with CRLF, and others with LF: its CR stays in the record");
        }
    }

    fn parse_text(&mut self, bytes: Vec<u8>) -> Result<Record, String> {
        if self.line == 1 && self.form == Form::Default && Printed::read(&bytes).is_ok() {
            self.note_line(
                "is what `read --json` prints: --input json appends its record instead, and --input text omits this note",
            );
        }
        self.additions.record(bytes, &[], None)
    }

    /// The line's record, and the color that it names.
    fn parse_json(&self, bytes: &[u8]) -> Result<Option<(Record, Option<String>)>, String> {
        if is_blank_or_comment(bytes) {
            return Ok(None);
        }
        let printed = Printed::read(bytes).map_err(|why| {
            format!("it is not what `read --json` prints ({why}): use --input text to append lines as they are")
        })?;
        let Printed::Record { color, time, trace, payload, tags, headers } = printed else {
            return Ok(None);
        };
        let record = self.additions.record(payload, &tags, Some(&headers))?;
        let record = trace.into_iter().fold(record, Record::with_trace_context);
        Ok(Some((time.into_iter().try_fold(record, with_time)?, color)))
    }

    /// Reports a kind of conversion once, unless the user asked for it.
    fn note_conversion(&mut self, conversion: &'static str) {
        if self.form == Form::Default && self.is_new(conversion) {
            note(&format!("{conversion}: {KEEP_BYTES}"));
        }
    }

    /// Reports the first line with this peculiarity.
    fn note_line(&mut self, peculiarity: &'static str) {
        if self.is_new(peculiarity) {
            note(&format!("line {} {peculiarity}", self.line));
        }
    }

    fn is_new(&mut self, text: &'static str) -> bool {
        let is_new = !self.noted.contains(&text);
        if is_new {
            self.noted.push(text);
        }
        is_new
    }
}

fn is_blank_or_comment(line: &[u8]) -> bool {
    matches!(line.trim_ascii(), [] | [b'#', ..] | [b'/', b'/', ..])
}

/// Refuses a time that the record would not keep.
fn with_time(record: Record, time: Timestamp) -> Result<Record, String> {
    let nanos = u64::try_from(time.as_nanosecond()).map_err(|_| {
        format!("the time {time} is outside the years 1970 to 2554: write null for the time of the append")
    })?;
    Ok(record.with_time(SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos)))
}
