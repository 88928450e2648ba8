//! Reads PEM files, tolerating the changes that text editors make.

use std::io;
use std::path::Path;

use crate::small_file;

/// Reads a PEM file, and removes what strict parsers refuse: byte order marks, whitespace around lines, and blank
/// lines.
///
/// # Errors
/// The file is unreadable, or larger than 16 MiB.
pub fn read_pem(path: &Path) -> io::Result<String> {
    // PEM is ASCII outside its comments, so this also decodes UTF-16.
    let text: String =
        small_file::read(path)?.into_iter().filter(|byte| matches!(byte, 1..=127)).map(char::from).collect();
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty());
    Ok(lines.flat_map(|line| [line, "\n"]).collect())
}
