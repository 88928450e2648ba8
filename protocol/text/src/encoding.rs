//! Reads secrets and streams of text. A byte order mark is dropped, and UTF-16 with such a mark becomes UTF-8.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use flexlog_protocol::small_file::{not_text, read_text};

const BUFFER_BYTES: usize = 64 << 10;
const MAX_MARK_BYTES: u64 = 3;

/// Reads a file that holds one token or key, ignoring whitespace, blank lines and `#` comments. The result is empty if
/// the file has nothing else.
///
/// # Errors
/// The errors of [`read_text`], or the file has several values.
pub fn read_secret(path: &Path) -> io::Result<String> {
    let text = read_text(path)?;
    let mut values = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let secret = values.next().unwrap_or_default();
    if values.next().is_some() {
        let why = "it has several lines: keep only the one with the secret";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(secret.to_owned())
}

/// A stream of text.
pub struct Text<'a> {
    /// The text without its byte order mark. Invalid UTF-16 fails with `InvalidData`; other bytes pass unchanged.
    pub reader: Box<dyn Read + 'a>,
    /// Describes how the bytes are changed, if they are.
    pub conversion: Option<&'static str>,
}

impl<'a> Text<'a> {
    /// Waits for the first bytes of `input`, but not beyond its first line.
    ///
    /// # Errors
    /// The input is unreadable.
    pub fn open(input: impl Read + 'a) -> io::Result<Self> {
        let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
        let mut start = Vec::new();
        input.by_ref().take(MAX_MARK_BYTES).read_until(b'\n', &mut start)?;
        start.extend_from_slice(input.buffer());
        let mark = Encoding::for_bom(&start);
        start.drain(..mark.map_or(0, |(_, length)| length));
        let input = Cursor::new(start).chain(input.into_inner());
        Ok(match mark {
            None => Self { reader: Box::new(input), conversion: None },
            Some((encoding, _)) if encoding == UTF_8 => {
                Self { reader: Box::new(input), conversion: Some("the byte order mark is dropped") }
            }
            Some((encoding, _)) => {
                let decoder = Some(encoding.new_decoder_without_bom_handling());
                let decoded = Decoded { input: BufReader::with_capacity(BUFFER_BYTES, input), decoder };
                // The decoder needs space for a whole character, whatever buffer the caller has.
                Self { reader: Box::new(BufReader::new(decoded)), conversion: Some("UTF-16 is converted to UTF-8") }
            }
        })
    }
}

/// A decoder as a reader. That of `encoding_rs_io` would replace invalid characters without a word.
struct Decoded<R> {
    input: R,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
}

impl<R: BufRead> Read for Decoded<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let from = self.input.fill_buf()?;
            let is_last = from.is_empty();
            let (result, read, written) = decoder.decode_to_utf8_without_replacement(from, to, is_last);
            self.input.consume(read);
            if matches!(result, DecoderResult::Malformed(..)) || to[..written].contains(&0) {
                return Err(not_text(decoder.encoding()));
            }
            if is_last {
                self.decoder = None;
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns a limited number of bytes for each call.
    struct ChunkedReader<'a>(&'a [u8], usize);

    impl Read for ChunkedReader<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            let most = self.1.min(to.len());
            self.0.read(&mut to[..most])
        }
    }

    fn read(bytes: &[u8], at_once: usize) -> Result<String, String> {
        io::read_to_string(Text::open(ChunkedReader(bytes, at_once)).unwrap().reader).map_err(|error| error.to_string())
    }

    fn read_as_file(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read_text(file.path()).map_err(|error| error.to_string())
    }

    fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn text_is_the_same_however_it_was_saved() {
        let long = "Größe 3 µ, 日本 🦀\r\n".repeat(10_000);
        for text in ["", "a", "one\ntwo\n", "🦀\u{fffd}", &long] {
            let marked = format!("\u{feff}{text}");
            let forms = [
                text.as_bytes().to_vec(),
                marked.as_bytes().to_vec(),
                utf16(&marked, u16::to_le_bytes),
                utf16(&marked, u16::to_be_bytes),
            ];
            for bytes in forms {
                let pieces: &[usize] = if text.len() < 100 { &[1, 3, usize::MAX] } else { &[1001, usize::MAX] };
                for &at_once in pieces {
                    assert_eq!(read(&bytes, at_once).as_deref(), Ok(text), "{at_once}");
                }
                assert_eq!(read_as_file(&bytes).as_deref(), Ok(text));
            }
        }
    }

    #[test]
    fn binary_data_passes_through() {
        let bytes = [0, 255, 254, 7, 0xef, 0xbb];
        let mut found = Vec::new();
        Text::open(&bytes[..]).unwrap().reader.read_to_end(&mut found).unwrap();
        assert_eq!(found, bytes);
        assert_eq!(read(b"a\0", 9).as_deref(), Ok("a\0"));
    }

    #[test]
    fn a_short_first_line_is_returned_without_waiting_for_more() {
        let (pipe, mut writer) = io::pipe().unwrap();
        io::Write::write_all(&mut writer, b"a\n").unwrap();
        let mut input = BufReader::new(Text::open(pipe).unwrap().reader);
        assert_eq!(input.fill_buf().unwrap(), b"a\n");
    }

    #[test]
    fn invalid_text_is_refused() {
        let utf32 = &b"\xff\xfe\0\0a\0\0\0"[..];
        for bytes in [utf32, b"\xff\xfea\0b", b"\xff\xfe\x3e\xd8", b"\xff\xfe\x3e\xd8a\0"] {
            for says in [read(bytes, usize::MAX).unwrap_err(), read_as_file(bytes).unwrap_err()] {
                assert!(says.contains("not text in UTF-16LE") && says.contains("save it as UTF-8"), "{says}");
            }
        }
        for bytes in [&b"M\xfcller"[..], &utf16("one\n", u16::to_le_bytes), &utf16("one\n", u16::to_be_bytes)] {
            assert!(read_as_file(bytes).unwrap_err().contains("not text in UTF-8"));
        }
    }
}
