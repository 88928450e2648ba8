//! Escapes for users' text, so that it cannot control a terminal, forge a line or disguise the text around it.

use std::fmt::Write as _;

/// Whether a character moves the cursor, begins a control sequence, or changes the direction of the text around it.
pub(crate) fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Bytes of any origin, as text within one line. Tabs stay.
pub fn line(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match (is_control(c) && c != '\t', c.is_ascii()) {
                (false, _) => text.push(c),
                (true, true) => text.extend((c as u8).escape_ascii().map(char::from)),
                (true, false) => text.extend(c.escape_unicode()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// The same value, with escapes for the control characters that JSON allows in its strings. `compact` has no white
/// space between its tokens.
pub fn json(compact: &str) -> String {
    let mut text = String::with_capacity(compact.len());
    for c in compact.chars() {
        if is_control(c) {
            // Writing to a string cannot fail.
            let _ = write!(text, "\\u{:04x}", u32::from(c));
        } else {
            text.push(c);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_and_direction_marks_are_escaped() {
        assert_eq!(line("a\n\x1b\t\u{9b}\u{200f}\u{202e}é"), "a\\n\\x1b\t\\u{9b}\\u{200f}\\u{202e}é");
        assert_eq!(line(b"\xff"), "\\xff");
        assert_eq!(json("[\"\u{7f}\u{2066}é\"]"), "[\"\\u007f\\u2066é\"]");
    }
}
