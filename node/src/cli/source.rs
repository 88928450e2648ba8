//! Where the records of `flexlog append` come from: lines of text, all of the input as one record, or what `read --json` gave.
//!
//! Lines end with LF, or with CRLF if all do that the input begins with, and neither is a part of the record. A byte order mark
//! before the first is none either, and text in UTF-16 is appended as UTF-8. [`Form::Bytes`] keeps the bytes as they are.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, SystemTime};

use flexlog_protocol::limits::MAX_RECORD_BYTES;
use flexlog_protocol::{Record, Tag};
use flexlog_tree_config::text::Text;
use jiff::Timestamp;
use tokio::sync::mpsc;

use super::printed::Printed;
use super::{Stop, note};

/// Records that the reader may be ahead of the log, in batches of [`BATCH`].
const BATCHES_AHEAD: usize = 16;
/// Records in a batch.
const BATCH: usize = 256;
/// The longest line: what a record of the largest size, with all its tags, is printed as in JSON. An escape has six bytes.
const MAX_PRINTED_BYTES: usize = 7 * MAX_RECORD_BYTES;

/// A record, and where it is from.
pub(crate) struct Item {
    pub(crate) record: Record,
    /// The color that its line names.
    pub(crate) color: Option<String>,
    /// The number of its line, from 1 up.
    pub(crate) line: u64,
    /// How much of the input it took.
    pub(crate) bytes: u64,
}

/// Some records, or why there are no more.
type Batch = Result<Vec<Item>, String>;

/// The records as they are read.
pub(crate) struct Input {
    peeked: Option<Vec<Item>>,
    batches: mpsc::Receiver<Batch>,
}

impl Input {
    /// `None` at the end. Loses nothing when dropped.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Item>>, Stop> {
        match self.peeked.take() {
            None => self.batches.recv().await.transpose().map_err(Stop::Failed),
            peeked => Ok(peeked),
        }
    }

    /// Waits for the first records, and fails if they cannot be appended.
    pub(crate) async fn peek(&mut self) -> Result<(), Stop> {
        self.next().await.map(|first| self.peeked = first)
    }
}

/// What the input is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Form {
    /// One record, byte for byte.
    Bytes,
    /// A record a line. With `take_back`, an input whose first line is what `read --json` prints is records in that form.
    Lines { take_back: bool },
}

/// An input that was not read yet.
pub(crate) struct Source {
    name: String,
    input: Box<dyn Read + Send>,
    /// Its bytes, if it is a file.
    pub(crate) size: Option<u64>,
    /// Whether somebody types it.
    pub(crate) is_terminal: bool,
}

impl Source {
    /// The file, or standard input, which is called `-` too.
    pub(crate) fn open(file: Option<&Path>) -> Result<Self, Stop> {
        let Some(path) = file.filter(|file| *file != Path::new("-")) else {
            return Ok(Self::of("standard input".into(), io::stdin()));
        };
        let name = path.display().to_string();
        let file = File::open(path).map_err(|error| Stop::Failed(Fault::Read(error).about(&name)))?;
        Ok(Self::of(name, file))
    }

    fn of(name: String, input: impl Read + AsFd + IsTerminal + Send + 'static) -> Self {
        // Pipes and terminals have the size 0.
        let size = rustix::fs::fstat(&input).ok().and_then(|stat| u64::try_from(stat.st_size).ok());
        Self { name, size: size.filter(|size| *size > 0), is_terminal: input.is_terminal(), input: Box::new(input) }
    }

    /// Reads on a thread of its own, since files and terminals block. Each record has these tags.
    pub(crate) fn read(self, form: Form, tags: Vec<Tag>) -> Input {
        let (to, batches) = mpsc::channel(BATCHES_AHEAD);
        let Self { name, input, .. } = self;
        std::thread::spawn(move || {
            let last = match form {
                Form::Bytes => Some(read_bytes(&name, input, tags)),
                Form::Lines { take_back } => {
                    read_lines(input, take_back, &tags, &to).err().map(|fault| Err(fault.about(&name)))
                }
            };
            // The command may have ended.
            let _ = last.map(|last| to.blocking_send(last));
        });
        Input { peeked: None, batches }
    }
}

fn read_bytes(name: &str, input: impl Read, tags: Vec<Tag>) -> Batch {
    let mut bytes = Vec::new();
    input.take(MAX_RECORD_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(|error| Fault::Read(error).about(name))?;
    if bytes.len() > MAX_RECORD_BYTES {
        return Err(format!(
            "{name} is larger than a record may be, {MAX_RECORD_BYTES} bytes: split it, or append it line by line without --raw"
        ));
    }
    let record = Record::with_tags(bytes, tags).map_err(|error| format!("{name}: {error}"))?;
    Ok(vec![Item { bytes: record.payload().len() as u64, record, color: None, line: 1 }])
}

fn read_lines(input: impl Read, take_back: bool, tags: &[Tag], to: &mpsc::Sender<Batch>) -> Result<(), Fault> {
    let mut input = BufReader::with_capacity(256 << 10, Text::new(input));
    let ends_with_crlf = are_crlf(input.fill_buf().map_err(Fault::Read)?);
    let is_printed = (!take_back).then_some(false);
    let mut lines = Lines { ends_with_crlf, is_printed, looks_printed: take_back, is_mixed: false, tags, number: 0 };
    let mut batch = Vec::with_capacity(BATCH);
    loop {
        let more = lines.read(&mut input, &mut batch);
        let is_over = !matches!(more, Ok(true));
        // Lines from a terminal or a pipe go on their way when no more are at hand.
        if is_over || batch.len() == BATCH || !input.buffer().contains(&b'\n') {
            let full = std::mem::replace(&mut batch, Vec::with_capacity(BATCH));
            if !full.is_empty() && to.blocking_send(Ok(full)).is_err() {
                return Ok(());
            }
        }
        if is_over {
            return more.map(drop);
        }
    }
}

/// Whether all of these lines end with CRLF; `None` where none ends.
fn are_crlf(bytes: &[u8]) -> Option<bool> {
    let mut ended = bytes.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")).peekable();
    ended.peek().is_some().then(|| ended.all(|line| line.ends_with(b"\r\n")))
}

/// The lines of an input, one after the other.
struct Lines<'a> {
    /// Whether they are what `read --json` prints; the first line tells.
    is_printed: Option<bool>,
    /// Whether it is worth a remark that a line looks like a part of that and is none.
    looks_printed: bool,
    /// Whether lines with both ends were seen.
    is_mixed: bool,
    /// Whether lines end with CRLF: those tell that the input begins with. Else a CR is a part of the record.
    ends_with_crlf: Option<bool>,
    tags: &'a [Tag],
    /// Of the line that was read last, from 1 up.
    number: u64,
}

enum Fault {
    Read(io::Error),
    /// The number of a line, and what is wrong with it.
    Line(u64, String),
}

impl Fault {
    fn about(self, input: &str) -> String {
        match self {
            Self::Read(error) => format!("cannot read {input}: {error}"),
            Self::Line(number, why) => format!("{input}, line {number}: {why}"),
        }
    }
}

impl Lines<'_> {
    /// Reads a line, and adds its record, if it has one, to `batch`. Returns `false` at the end.
    fn read(&mut self, input: &mut impl BufRead, batch: &mut Vec<Item>) -> Result<bool, Fault> {
        let most = if self.is_printed == Some(false) { MAX_RECORD_BYTES } else { MAX_PRINTED_BYTES };
        let mut bytes = Vec::new();
        // Room for both characters of its end, so that a longer line shows.
        let read = input.take(most as u64 + 2).read_until(b'\n', &mut bytes).map_err(Fault::Read)?;
        if read == 0 {
            return Ok(false);
        }
        self.number += 1;
        if bytes.pop_if(|last| *last == b'\n').is_some() {
            if *self.ends_with_crlf.get_or_insert(bytes.ends_with(b"\r")) {
                bytes.pop_if(|last| *last == b'\r');
            } else if bytes.ends_with(b"\r") && !self.is_mixed {
                self.is_mixed = true;
                note(&format!("line {} ends with CRLF, and others with LF: its CR stays in the record", self.number));
            }
        } else if self.number == 1 && bytes.contains(&b'\r') {
            note("the input has CR and no LF, which ends a line, so all of it is one record");
        }
        batch.extend(self.parse(bytes, read as u64).map_err(|why| Fault::Line(self.number, why))?);
        Ok(true)
    }

    /// The record of a line that took so many bytes with its end.
    fn parse(&mut self, bytes: Vec<u8>, took: u64) -> Result<Option<Item>, String> {
        let line = self.number;
        let item = |payload, tags, color, time, trace: Option<_>| {
            let record = Record::with_tags(payload, tags).map_err(|error| error.to_string())?;
            let record = trace.into_iter().fold(record, Record::with_trace_context);
            let record = match time {
                Some(time) => with_time(record, time)?,
                None => record,
            };
            Ok(Some(Item { record, color, line, bytes: took }))
        };
        if self.is_printed == Some(true) && bytes.trim_ascii().is_empty() {
            return Ok(None);
        }
        if self.is_printed != Some(false) {
            let printed = Printed::read(&bytes);
            if self.is_printed.is_none() && printed.is_some() {
                note("the input is what `read --json` prints: its records are appended, with their tags");
            }
            let is_printed = *self.is_printed.get_or_insert(printed.is_some());
            match (printed, is_printed) {
                (Some(Printed::Record { color, time, trace, payload, tags }), _) => {
                    let more = self.tags.iter().filter(|tag| !tags.contains(tag)).cloned();
                    return item(payload, tags.iter().cloned().chain(more).collect(), color, time, trace);
                }
                (Some(Printed::Trimmed), _) => return Ok(None),
                (None, true) => {
                    let why = "it is not what `read --json` prints, and the first line was: leave --json out to append the \
                               lines as they are";
                    return Err(why.to_owned());
                }
                (None, false) => {}
            }
        }
        if self.looks_printed && bytes.windows(9).any(|part| part == b"\"payload\"") {
            self.looks_printed = false;
            note(&format!(
                "line {} looks like what `read --json` prints, but there each record is one line (`jq -c` keeps it so): the \
                 lines are appended as they are",
                self.number
            ));
        }
        item(bytes, self.tags.to_vec(), None, None, None)
    }
}

/// Refuses a time that the record would not keep.
fn with_time(record: Record, time: Timestamp) -> Result<Record, String> {
    let nanos = u64::try_from(time.as_nanosecond()).map_err(|_| {
        format!(
            "a record's time is within the years 1970 to 2554, and {time} is not: write null for the time of the append"
        )
    })?;
    Ok(record.with_time(SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos)))
}
