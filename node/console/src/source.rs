//! The input of `flexlog append`: a file or standard input, read on a thread of its own and split into records.

mod keys;
mod parser;

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::Path;

use flexlog_protocol::limits::{MAX_RECORD_BYTES, MAX_TAG_BYTES};
use flexlog_protocol::{Record, Tag};
use flexlog_text::encoding::Text;
use tokio::sync::mpsc;

pub(crate) use self::keys::{KeyArgs, Keys};
pub(crate) use self::parser::LineFormat;
use self::parser::Parser;
use super::Stop;
use super::printed::Header;

/// Records that the reader may be ahead of the log, in batches of [`BATCH`].
const BATCHES_AHEAD: usize = 16;
/// Records in a batch.
const BATCH: usize = 256;
const BUFFER_BYTES: usize = 256 << 10;
/// The longest line in a list of tags. It is above the limit of a tag, because blank lines are skipped.
const MAX_TAG_LINE_BYTES: usize = 64 << 10;

/// A record, and where it is from.
pub(crate) struct Item {
    pub(crate) record: Record,
    /// The color that its line names.
    pub(crate) color: Option<String>,
    /// The number of its line, from 1 up.
    pub(crate) line: u64,
    /// Its size in the input.
    pub(crate) bytes: u64,
}

/// The tags and headers that the command line adds to every record.
pub(crate) struct Additions {
    pub(crate) tags: Vec<Tag>,
    pub(crate) headers: Vec<Header>,
    pub(crate) keys: Option<Keys>,
}

impl Additions {
    /// A record with its own tags and headers, and then these.
    fn record(&self, mut payload: Vec<u8>, own_tags: &[Tag], own_headers: Option<&[Header]>) -> Result<Record, String> {
        let key = self.keys.as_ref().map_or(Ok(Vec::new()), |keys| keys.take(&mut payload, own_headers))?;
        let own_headers = own_headers.unwrap_or_default();
        let more = self.tags.iter().filter(|tag| !own_tags.contains(tag));
        let record = Record::with_tags(payload, own_tags.iter().chain(more).cloned().collect());
        let record = record.map_err(|error| error.to_string())?;
        if own_headers.is_empty() && self.headers.is_empty() && key.is_empty() {
            return Ok(record);
        }
        let kept = own_headers.iter().filter(|(name, _)| key.iter().all(|(replaced, _)| replaced != name));
        let headers = kept.chain(&self.headers).chain(&key);
        record.with_headers(headers.map(|(name, value)| (name, value.as_ref()))).map_err(|error| error.to_string())
    }
}

/// Some records, or why there are no more.
type Batch = Result<Vec<Item>, String>;

/// The records as they are read.
pub(crate) struct Input {
    peeked: Option<Vec<Item>>,
    batches: mpsc::Receiver<Batch>,
}

impl Input {
    /// `None` at the end. Cancel-safe.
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

/// The format of the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Form {
    /// One record, byte for byte.
    Whole,
    /// One record a line, in a format that the user chose.
    Lines(LineFormat),
    /// One record a line, as text. Each conversion is reported.
    Default,
}

/// An input that was not read yet.
pub struct Source {
    name: String,
    input: Box<dyn Read + Send>,
    /// Its size, if it is a file.
    pub(crate) size: Option<u64>,
    /// Whether the input is a terminal.
    pub(crate) is_terminal: bool,
}

impl Source {
    /// Opens the file, or standard input if there is none or it is `-`.
    pub fn open(file: Option<&Path>) -> Result<Self, Stop> {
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

    /// Reads one tag from each line that is not blank. Stops at the first invalid line.
    pub async fn tags(self) -> Result<Vec<Tag>, Stop> {
        let Self { name, input, .. } = self;
        let tags = tokio::task::spawn_blocking(|| read_tags(input)).await.map_err(io::Error::other)?;
        tags.map_err(|fault| Stop::Failed(format!("{}. Give a text file in UTF-8, one tag a line", fault.about(&name))))
    }

    /// Reads all of it as text, whatever its size.
    pub async fn text(self) -> Result<String, Stop> {
        let Self { name, input, .. } = self;
        let text = tokio::task::spawn_blocking(|| io::read_to_string(Text::open(input)?.reader))
            .await
            .map_err(io::Error::other)?;
        text.map_err(|error| Stop::Failed(format!("{}. Give a text file in UTF-8", Fault::Read(error).about(&name))))
    }

    /// Reads on a thread of its own, since files and terminals block.
    pub(crate) fn read(self, form: Form, additions: Additions) -> Input {
        let (to, batches) = mpsc::channel(BATCHES_AHEAD);
        let Self { name, input, .. } = self;
        std::thread::spawn(move || {
            let last = match form {
                Form::Whole => Some(read_bytes(&name, input, &additions)),
                _ => read_lines(input, Parser::new(form, additions), &to).err().map(|fault| Err(fault.about(&name))),
            };
            // The command may have ended.
            let _ = last.map(|last| to.blocking_send(last));
        });
        Input { peeked: None, batches }
    }
}

/// Lines end with LF, CRLF or CR.
fn read_tags(input: impl Read) -> Result<Vec<Tag>, Fault> {
    let mut tags = Vec::new();
    let mut line = Vec::new();
    let mut number = 1;
    let mut previous = 0;
    for byte in BufReader::new(Text::open(input).map_err(Fault::Read)?.reader).bytes().chain([Ok(b'\n')]) {
        let byte = byte.map_err(Fault::Read)?;
        match byte {
            b'\n' if previous == b'\r' => {}
            b'\n' | b'\r' => {
                let text = str::from_utf8(&line).map_err(|_| Fault::Line(number, "it is not UTF-8".to_owned()))?;
                if !text.trim().is_empty() {
                    tags.push(crate::tags::known(text).map_err(|why| Fault::Line(number, why))?);
                }
                line.clear();
                number += 1;
            }
            _ if line.len() < MAX_TAG_LINE_BYTES => line.push(byte),
            _ => return Err(Fault::Line(number, format!("it exceeds the limit of {MAX_TAG_BYTES} bytes for a tag"))),
        }
        previous = byte;
    }
    Ok(tags)
}

fn read_bytes(name: &str, input: impl Read, additions: &Additions) -> Batch {
    let mut bytes = Vec::new();
    input.take(MAX_RECORD_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(|error| Fault::Read(error).about(name))?;
    if bytes.len() > MAX_RECORD_BYTES {
        return Err(format!(
            "{name} exceeds the record size limit of {MAX_RECORD_BYTES} bytes: split it, or append it line by line \
             without --raw"
        ));
    }
    let record = additions.record(bytes, &[], None).map_err(|error| format!("{name}: {error}"))?;
    Ok(vec![Item { bytes: record.payload().len() as u64, record, color: None, line: 1 }])
}

fn read_lines(input: impl Read, mut lines: Parser, to: &mpsc::Sender<Batch>) -> Result<(), Fault> {
    if lines.keeps_bytes() {
        return send_lines(BufReader::with_capacity(BUFFER_BYTES, input), lines, to);
    }
    let Text { reader, conversion } = Text::open(input).map_err(Fault::Read)?;
    let mut input = BufReader::with_capacity(BUFFER_BYTES, reader);
    input.fill_buf().map_err(Fault::Read)?;
    lines.detect(input.buffer(), conversion);
    send_lines(input, lines, to)
}

fn send_lines(mut input: BufReader<impl Read>, mut lines: Parser, to: &mpsc::Sender<Batch>) -> Result<(), Fault> {
    let mut batch = Vec::with_capacity(BATCH);
    loop {
        let more = lines.read(&mut input, &mut batch);
        let is_over = !matches!(more, Ok(true));
        // Send lines from a terminal or a pipe as soon as no more are buffered.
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
