//! Reads PEM files, tolerating the changes that text editors make.

use std::io;
use std::path::Path;

use flexlog_protocol::small_file;

/// Reads a PEM file, and removes what strict parsers refuse: byte order marks, whitespace around lines, and blank
/// lines.
///
/// # Errors
/// The file is unreadable, or larger than 16 MiB.
pub fn read_pem(path: &Path) -> io::Result<String> {
    let bytes = small_file::read(path)?;
    // Comments may be in any encoding. Inside a block, the parser refuses the character that replaces invalid bytes.
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    // Concatenated files have a byte order mark each.
    let lines = text.split(['\r', '\n', '\u{feff}']).map(str::trim).filter(|line| !line.is_empty());
    Ok(lines.flat_map(|line| [line, "\n"]).collect())
}
