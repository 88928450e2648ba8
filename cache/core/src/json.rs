//! Recognizes canonical JSON (RFC 8785) in one pass, without building the value.

/// The nesting at which `serde_json` stops reading.
const MAX_DEPTH: usize = 127;

pub(crate) fn is_canonical(text: &str) -> bool {
    value(text, 0) == Some("")
}

/// Returns the text after one value.
fn value(text: &str, depth: usize) -> Option<&str> {
    let close = match text.as_bytes().first()? {
        b'"' => return string(text, &mut |_| {}),
        b't' => return text.strip_prefix("true"),
        b'f' => return text.strip_prefix("false"),
        b'n' => return text.strip_prefix("null"),
        b'[' if depth < MAX_DEPTH => "]",
        b'{' if depth < MAX_DEPTH => "}",
        _ => {
            let length =
                text.bytes().take_while(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e')).count();
            let (number, rest) = text.split_at_checked(length)?;
            return is_canonical_number(number).then_some(rest);
        }
    };
    let mut rest = text.get(1..)?;
    if let Some(rest) = rest.strip_prefix(close) {
        return Some(rest);
    }
    let mut previous_key: Option<Vec<u16>> = None;
    loop {
        if close == "}" {
            let mut key = Vec::new();
            rest = string(rest, &mut |character| key.extend_from_slice(character.encode_utf16(&mut [0; 2])))?;
            rest = rest.strip_prefix(":")?;
            if previous_key.is_some_and(|previous| previous >= key) {
                return None;
            }
            previous_key = Some(key);
        }
        rest = value(rest, depth + 1)?;
        match rest.strip_prefix(",") {
            Some(next) => rest = next,
            None => return rest.strip_prefix(close),
        }
    }
}

/// Passes the characters of a string to `each`, and returns the text after it.
fn string<'a>(text: &'a str, each: &mut dyn FnMut(char)) -> Option<&'a str> {
    let mut characters = text.strip_prefix("\"")?.chars();
    loop {
        each(match characters.next()? {
            '"' => return Some(characters.as_str()),
            '\0'..' ' => return None,
            '\\' => match characters.next()? {
                character @ ('"' | '\\') => character,
                'b' => '\x08',
                't' => '\t',
                'n' => '\n',
                'f' => '\x0c',
                'r' => '\r',
                'u' => {
                    let mut code = 0;
                    for _ in 0..4 {
                        code =
                            code * 16 + characters.next().filter(|digit| !digit.is_ascii_uppercase())?.to_digit(16)?;
                    }
                    char::from_u32(code).filter(|_| matches!(code, 0..=7 | 11 | 14..32))?
                }
                _ => return None,
            },
            character => character,
        });
    }
}

#[cfg(feature = "site")]
fn is_canonical_number(text: &str) -> bool {
    let print = |number: f64| serde_json_canonicalizer::to_string(&number).ok();
    text.parse().ok().filter(|number: &f64| number.is_finite()).and_then(print).is_some_and(|printed| printed == text)
}

/// Caches print numbers with the algorithm that defines the canonical form, and repeating it here would add a quarter
/// to the WebAssembly module.
#[cfg(not(feature = "site"))]
fn is_canonical_number(text: &str) -> bool {
    text.as_bytes().last().is_some_and(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_canonical_form_passes() {
        for text in
            ["0", "-1.5", "1e+21", "[]", r#"{"":null,"\n":[true,"\u001f\"é"],"a":{}}"#, "{\"😀\":1,\"\u{fb33}\":2}"]
        {
            assert!(is_canonical(text), "{text}");
        }
        for text in
            ["", "[1,]", "[1, 2]", r#"{"b":1,"a":2}"#, r#"{"a":1,"a":1}"#, r#""\u0041""#, r#""\/""#, "nul", "1 "]
        {
            assert!(!is_canonical(text), "{text}");
        }
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
        assert!(is_canonical(&nested(MAX_DEPTH)) && !is_canonical(&nested(MAX_DEPTH + 1)));
    }
}
