//! What the command prints on standard output.

use std::io::{self, BufWriter, Write};

use clap::Args;
use clap::builder::styling::Style;
use flexlog_protocol::{Record, SeqNum};
use serde_json::{Value, json};

use super::terminal::{DIM, PLAIN, Terminal};
use super::{Stop, moment, note, printed};

/// What is printed of a record.
#[derive(Args, Clone, Copy, Default)]
pub struct Shape {
    /// Prefix each record with its color's name and a tab.
    #[arg(long)]
    pub names: bool,
    /// Prefix each record with its number and a tab.
    #[arg(long)]
    pub numbers: bool,
    /// Prefix each record with its writer's timestamp in UTC, or `-` if it has none, and a tab.
    #[arg(long)]
    pub times: bool,
    /// Print only the payloads, without newlines. This reproduces a file that was appended with --raw.
    #[arg(long, conflicts_with_all = ["names", "numbers", "times", "json", "text"])]
    pub raw: bool,
    /// With --json: print payloads and tags as text if they are UTF-8. The field `encoding` names the form.
    #[arg(long, requires = "json")]
    pub text: bool,
}

/// A color's name, and how a terminal shows it.
pub(crate) struct Label {
    pub(crate) name: String,
    pub(crate) style: Style,
}

/// Standard output, as text or JSON.
pub struct Output {
    json: bool,
    shape: Shape,
    terminal: Option<Terminal>,
    to: BufWriter<io::Stdout>,
}

fn closed(error: io::Error) -> Stop {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Stop::OutputClosed,
        _ => Stop::Failed(format!("cannot write to standard output: {error}")),
    }
}

impl Output {
    /// Buffered output, as JSON or as text.
    pub fn new(json: bool) -> Self {
        let to = BufWriter::with_capacity(64 << 10, io::stdout());
        Self { json, shape: Shape::default(), terminal: Terminal::of(&io::stdout()), to }
    }

    pub(crate) fn with_shape(self, shape: Shape) -> Self {
        Self { shape, ..self }
    }

    /// Whether JSON was asked for.
    pub fn is_json(&self) -> bool {
        self.json
    }

    /// One object on a line of its own.
    pub fn object(&mut self, value: &Value) -> Result<(), Stop> {
        match self.terminal {
            Some(_) => writeln!(self.to, "{}", flexlog_service::escape::json(&value.to_string())),
            None => writeln!(self.to, "{value}"),
        }
        .map_err(closed)
    }

    /// One line of text.
    pub fn line(&mut self, text: &str) -> Result<(), Stop> {
        self.styled_line(PLAIN, text)
    }

    /// One line of text, which a terminal shows in this style.
    pub fn styled_line(&mut self, style: Style, text: &str) -> Result<(), Stop> {
        match self.terminal {
            Some(terminal) => writeln!(self.to, "{}", terminal.show_lines(style, text)),
            None => writeln!(self.to, "{text}"),
        }
        .map_err(closed)
    }

    /// A part of a line, and what separates it from the next. A terminal shows the part in this style.
    pub fn field(&mut self, style: Style, bytes: impl AsRef<[u8]>, end: &str) -> Result<(), Stop> {
        match self.terminal {
            Some(terminal) => self.bytes(terminal.show(style, bytes.as_ref()).as_bytes()),
            None => self.bytes(bytes.as_ref()),
        }?;
        self.bytes(end.as_bytes())
    }

    /// These bytes, as they are.
    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), Stop> {
        self.to.write_all(bytes).map_err(closed)
    }

    /// Lines of text.
    pub fn lines(&mut self, lines: impl IntoIterator<Item = String>) -> Result<(), Stop> {
        lines.into_iter().try_for_each(|line| self.line(&line))
    }

    /// The whole result of a command, in the form that was asked for.
    pub fn result(mut self, object: &Value, text: impl IntoIterator<Item = String>) -> Result<(), Stop> {
        if self.json { self.object(object) } else { self.lines(text) }?;
        self.flush()
    }

    /// Prints a record: the requested fields and then its bytes, or an object for `append --input json`.
    pub(crate) fn record(&mut self, color: &Label, number: SeqNum, record: &Record) -> Result<(), Stop> {
        let Shape { names, numbers, times, raw, text } = self.shape;
        if self.json {
            let mut object = printed::record(number, record, text);
            if times {
                object["time"] = record.time().map(moment::exact).into();
                if let Some(trace) = record.trace_context() {
                    object["traceparent"] = trace.to_string().into();
                }
            }
            return self.object_of(color, object);
        }
        if names {
            self.field(color.style, &color.name, "\t")?;
        }
        if numbers {
            self.field(DIM, number.to_string(), "\t")?;
        }
        if times {
            self.field(DIM, record.time().map_or_else(|| "-".to_owned(), moment::short), "\t")?;
        }
        // On a terminal a record must not be able to forge or erase the fields of another.
        if names || numbers || times {
            return self.field(PLAIN, record.payload(), "\n");
        }
        self.bytes(record.payload())?;
        self.bytes(if raw { b"" } else { b"\n" })
    }

    /// One record with its time and trace context, as text where possible, and with the name of a color if one is given.
    pub fn whole_record(&mut self, color: Option<&str>, number: SeqNum, record: &Record) -> Result<(), Stop> {
        self.shape = Shape { names: color.is_some(), times: true, text: true, ..Shape::default() };
        self.record(&Label { name: color.unwrap_or_default().to_owned(), style: PLAIN }, number, record)
    }

    /// Reports that a color is trimmed up to `point`.
    pub(crate) fn trimmed(&mut self, color: &Label, point: SeqNum) -> Result<(), Stop> {
        if self.json {
            return self.object_of(color, json!({ "trimmed": point.to_string() }));
        }
        self.flush()?;
        note(&format!("{}: records up to {point} are Trimmed; continuing after them", color.name));
        Ok(())
    }

    fn object_of(&mut self, color: &Label, mut object: Value) -> Result<(), Stop> {
        if self.shape.names {
            object["color"] = color.name.as_str().into();
        }
        self.object(&object)
    }

    /// Flushes the buffered output.
    pub fn flush(&mut self) -> Result<(), Stop> {
        self.to.flush().map_err(closed)
    }
}
