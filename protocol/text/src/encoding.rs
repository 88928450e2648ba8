//! Reads text files as UTF-8. A byte order mark is removed, and UTF-16 with such a mark is converted. Any other bytes
//! pass through unchanged.

use std::io::{self, Read};
use std::mem;
use std::path::Path;

use flexlog_protocol::small_file;

/// The UTF-8 byte order mark.
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
/// Bytes that are decoded at once.
const CHUNK: usize = 64 << 10;

/// Reads a whole text file through [`Text`].
///
/// # Errors
/// The file is unreadable, is larger than 16 MiB, or is not text.
pub fn read_file(path: &Path) -> io::Result<String> {
    io::read_to_string(Text::new(small_file::read(path)?.as_slice()))
}

/// Reads a file that holds one token or key, ignoring whitespace, blank lines and `#` comments. The result is empty if
/// the file has nothing else.
///
/// # Errors
/// The errors of [`read_file`], or the file has several values.
pub fn read_secret(path: &Path) -> io::Result<String> {
    let text = read_file(path)?;
    let mut values = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let secret = values.next().unwrap_or_default();
    if values.next().is_some() {
        return Err(invalid("it has several lines: keep only the one with the secret"));
    }
    Ok(secret.to_owned())
}

/// Reads text from `inner` as UTF-8.
///
/// Reading fails with `InvalidData` for invalid UTF-16, and for apparent UTF-16 without a byte order mark.
pub struct Text<R> {
    inner: R,
    kind: Kind,
    /// Bytes of UTF-16 that are not decoded yet.
    raw: Vec<u8>,
    /// Decoded bytes, of which those from `at` on are not yet returned.
    ready: Vec<u8>,
    at: usize,
}

enum Kind {
    /// Nothing was read yet.
    Unknown,
    Plain,
    /// UTF-8 with a byte order mark.
    Marked,
    Utf16(fn([u8; 2]) -> u16),
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl<R: Read> Text<R> {
    /// Reads from `inner`, from which nothing was read yet.
    pub fn new(inner: R) -> Self {
        Self { inner, kind: Kind::Unknown, raw: Vec::new(), ready: Vec::new(), at: 0 }
    }

    /// Describes how the bytes are changed, if they are. It is known after the first read.
    #[must_use]
    pub fn conversion(&self) -> Option<&'static str> {
        match self.kind {
            Kind::Unknown | Kind::Plain => None,
            Kind::Marked => Some("the byte order mark is dropped"),
            Kind::Utf16(_) => Some("UTF-16 is converted to UTF-8"),
        }
    }

    /// Reads the first bytes, and detects the encoding.
    fn begin(&mut self) -> io::Result<()> {
        let mut first = vec![0; CHUNK];
        let mut len = 0;
        loop {
            let read = self.inner.read(&mut first[len..])?;
            len += read;
            // Wait for more only if a byte order mark may have begun, so that interactive input is not delayed.
            let marks = [UTF8_BOM, b"\xff\xfe\0\0", b"\xfe\xff", b"\0\0\xfe\xff"];
            if read == 0 || !marks.iter().any(|mark| len < mark.len() && mark.starts_with(&first[..len])) {
                break;
            }
        }
        first.truncate(len);
        self.kind = match first.as_slice() {
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
                return Err(invalid("it is text in UTF-32: save it as UTF-8"));
            }
            [0xff, 0xfe, ..] => Kind::Utf16(u16::from_le_bytes),
            [0xfe, 0xff, ..] => Kind::Utf16(u16::from_be_bytes),
            first if looks_like_utf16(first) => {
                return Err(invalid("it looks like text in UTF-16 without a byte order mark: save it as UTF-8"));
            }
            first if first.starts_with(UTF8_BOM) => Kind::Marked,
            _ => Kind::Plain,
        };
        match self.kind {
            Kind::Utf16(_) => self.raw = first.split_off(2),
            Kind::Marked => self.ready = first.split_off(UTF8_BOM.len()),
            _ => self.ready = first,
        }
        Ok(())
    }

    /// Decodes more UTF-16 into the output buffer. Adds nothing at the end of the input.
    fn decode(&mut self, order: fn([u8; 2]) -> u16) -> io::Result<()> {
        let broken = || invalid("it is text in UTF-16, with an invalid character: save it as UTF-8");
        self.at = 0;
        self.ready.clear();
        let mut is_over = false;
        while self.ready.is_empty() && !is_over {
            let mut raw = mem::take(&mut self.raw);
            let before = raw.len();
            // Decode what `begin` has read before waiting for more.
            if before < 4 {
                raw.resize(before + CHUNK, 0);
                let read = self.inner.read(&mut raw[before..])?;
                raw.truncate(before + read);
                is_over = read == 0;
            }
            let mut units: Vec<u16> = raw.as_chunks().0.iter().map(|pair| order(*pair)).collect();
            // The second half of a surrogate pair may not have arrived yet.
            if !is_over && units.last().is_some_and(|unit| (0xd800..0xdc00).contains(unit)) {
                units.pop();
            }
            self.raw = raw.split_off(2 * units.len());
            if is_over && !self.raw.is_empty() {
                return Err(broken());
            }
            let text = char::decode_utf16(units).collect::<Result<String, _>>().map_err(|_| broken())?;
            self.ready = text.into_bytes();
        }
        Ok(())
    }
}

/// Whether bytes look like Latin letters in UTF-16.
fn looks_like_utf16(bytes: &[u8]) -> bool {
    let is_text = |byte: u8| byte >= b' ' || byte.is_ascii_whitespace();
    let all =
        |text: usize| bytes.as_chunks::<2>().0.iter().take(32).all(|pair| is_text(pair[text]) && pair[1 - text] == 0);
    bytes.len() >= 4 && (all(0) || all(1))
}

impl<R: Read> Read for Text<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if let Kind::Unknown = self.kind {
            self.begin()?;
        }
        if self.at == self.ready.len() {
            match self.kind {
                Kind::Utf16(order) => self.decode(order)?,
                _ => return self.inner.read(to),
            }
        }
        let read = (&self.ready[self.at..]).read(to)?;
        self.at += read;
        Ok(read)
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
        let mut text = Vec::new();
        Text::new(ChunkedReader(bytes, at_once)).read_to_end(&mut text).map_err(|error| error.to_string())?;
        Ok(String::from_utf8(text).unwrap())
    }

    fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn text_is_the_same_however_it_was_saved() {
        let long = "Größe 3 µ, 日本 🦀\r\n".repeat(10_000);
        for text in ["", "a", "one\ntwo\n", "🦀", &long] {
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
            }
        }
    }

    #[test]
    fn binary_data_passes_through() {
        let bytes = [0, 255, 254, 7, 0xef, 0xbb];
        let mut found = Vec::new();
        Text::new(&bytes[..]).read_to_end(&mut found).unwrap();
        assert_eq!(found, bytes);
        assert_eq!(read(b"a\0", 9).as_deref(), Ok("a\0"));
    }

    #[test]
    fn ambiguous_or_invalid_utf16_is_refused() {
        for (bytes, word) in [
            (&utf16("one\n", u16::to_le_bytes)[..], "UTF-16 without"),
            (&utf16("one\n", u16::to_be_bytes), "UTF-16 without"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"\xff\xfea\0b", "invalid character"),
            (b"\xff\xfe\x3e\xd8", "invalid character"),
            (b"\xff\xfe\x3e\xd8a\0", "invalid character"),
        ] {
            let says = read(bytes, usize::MAX).unwrap_err();
            assert!(says.contains(word) && says.contains("save it as UTF-8"), "{says}");
        }
    }
}
