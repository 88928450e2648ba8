//! Formatting for terminals only: styles, and escapes for control characters in users' text.

use std::io::{self, IsTerminal};

use clap::builder::styling::{AnsiColor, Style};
use flexlog_service::escape;

/// Ordinary text.
pub const PLAIN: Style = Style::new();
/// Headings.
pub const BOLD: Style = Style::new().bold();
/// Numbers and times beside a record.
pub const DIM: Style = Style::new().dimmed();
/// A state that needs attention.
pub const WARNING: Style = AnsiColor::Yellow.on_default();
/// A failure.
pub const TROUBLE: Style = AnsiColor::Red.on_default();

/// A style that distinguishes the `nth` of several names from its neighbours.
pub fn hue(nth: usize) -> Style {
    const HUES: [AnsiColor; 5] =
        [AnsiColor::Cyan, AnsiColor::Magenta, AnsiColor::Green, AnsiColor::Blue, AnsiColor::Yellow];
    HUES[nth % HUES.len()].on_default()
}

/// A stream that is a terminal.
#[derive(Clone, Copy, Debug)]
pub struct Terminal {
    has_colours: bool,
}

impl Terminal {
    /// `None` for a pipe or a file.
    pub fn of(stream: &impl IsTerminal) -> Option<Self> {
        let variable = |name| std::env::var_os(name).unwrap_or_default();
        stream
            .is_terminal()
            .then(|| Self { has_colours: variable("NO_COLOR").is_empty() && variable("TERM") != "dumb" })
    }

    /// Bytes of any origin, as text within one line.
    pub fn show(self, style: Style, bytes: &[u8]) -> String {
        let style = if self.has_colours { style } else { PLAIN };
        format!("{style}{}{style:#}", escape::line(bytes))
    }

    /// Text of any origin, whose line breaks stay.
    pub fn show_lines(self, style: Style, text: &str) -> String {
        text.split('\n').map(|line| self.show(style, line.as_bytes())).collect::<Vec<_>>().join("\n")
    }
}

/// Formats a remark for standard error.
pub fn remark(message: &str) -> String {
    match Terminal::of(&io::stderr()) {
        Some(terminal) => format!("{} {}", terminal.show(BOLD, b"flexlog:"), terminal.show_lines(PLAIN, message)),
        None => format!("flexlog: {message}"),
    }
}
