//! The headers and cookies by which a deployment identifies the caller of a request with an idempotency key.
//!
//! The names are part of the module, so the history, rollbacks and exports carry them. They are in custom sections
//! called `edge1-callers`, with a line `header NAME` or `cookie NAME` for each. A deployment copies them into `~code`,
//! and a kept reply has those of its call. In both values they are a trailer in postcard, which is omitted if empty.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::data::Data;
use crate::record::to_bytes;
use crate::run::Stop;
use crate::system::{self, CODE, Code};

const SECTION_NAME: &str = "edge1-callers";
const CUSTOM_SECTION: u8 = 0;
/// A module's magic number and version.
const PREAMBLE_BYTES: usize = 8;
const MAX_NAMES: usize = 32;
const NAME_BYTES: usize = 128;

/// The names of headers and cookies. Without any, the caller is guessed from all headers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Callers {
    /// In lower case.
    pub(crate) headers: BTreeSet<String>,
    pub(crate) cookies: BTreeSet<String>,
}

impl Callers {
    /// Checks the names.
    ///
    /// # Errors
    /// There are too many, or no request can have one of them.
    pub fn new<T: AsRef<str>>(headers: &[T], cookies: &[T]) -> Result<Self, String> {
        let callers = Self {
            headers: headers.iter().map(|name| name.as_ref().to_ascii_lowercase()).collect(),
            cookies: cookies.iter().map(|name| name.as_ref().to_owned()).collect(),
        };
        if callers.headers.len() + callers.cookies.len() > MAX_NAMES {
            return Err(format!("at most {MAX_NAMES} headers and cookies identify a caller: name fewer"));
        }
        for name in callers.headers.iter().chain(&callers.cookies) {
            let is_token = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'+-.^_`|~".contains(&byte));
            if !is_token || !(1..=NAME_BYTES).contains(&name.len()) {
                return Err(format!(
                    "'{:.NAME_BYTES$}' is not the name of a header or cookie: give 1 to {NAME_BYTES} ASCII \
                     characters, without a value or wildcard",
                    name.escape_debug().to_string()
                ));
            }
        }
        Ok(callers)
    }

    /// Whether nothing is named.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.headers.is_empty() && self.cookies.is_empty()
    }

    /// `header NAME` or `cookie NAME` for each name.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let headers = self.headers.iter().map(|name| format!("header {name}"));
        headers.chain(self.cookies.iter().map(|name| format!("cookie {name}"))).collect()
    }

    /// Adds the names to a module. WebAssembly's lengths are in LEB128, as postcard's are.
    pub fn append_to(&self, module: &mut Vec<u8>) {
        if !self.is_empty() {
            let mut content = to_bytes(&SECTION_NAME);
            content.extend(self.lines().join("\n").into_bytes());
            module.extend(to_bytes(&(CUSTOM_SECTION, content)));
        }
    }

    /// The names in a module.
    ///
    /// # Errors
    /// A line is invalid, or as [`Callers::new`].
    pub fn in_module(module: &[u8]) -> Result<Self, String> {
        let mut headers = Vec::new();
        let mut cookies = Vec::new();
        let mut rest = module.get(PREAMBLE_BYTES..).unwrap_or_default();
        while let Ok(((id, content), next)) = postcard::take_from_bytes::<(u8, &[u8])>(rest) {
            rest = next;
            let (CUSTOM_SECTION, Ok((SECTION_NAME, text))) = (id, postcard::take_from_bytes::<&str>(content)) else {
                continue;
            };
            for line in String::from_utf8_lossy(text).lines() {
                match line.split_once(' ') {
                    Some(("header", name)) => headers.push(name.to_owned()),
                    Some(("cookie", name)) => cookies.push(name.to_owned()),
                    _ => return Err(format!("invalid line in {SECTION_NAME}: write `header NAME` or `cookie NAME`")),
                }
            }
        }
        Self::new(&headers, &cookies)
    }

    /// The names of the current deployment.
    #[must_use]
    pub fn in_data(data: &Data) -> Self {
        let decoded = data.get(CODE).value.and_then(|value| decode_after::<Code>(&value).ok());
        decoded.map(|(_, callers)| callers).unwrap_or_default()
    }

    /// Encodes a value with these names as its trailer.
    pub(crate) fn encode_after(&self, value: &impl Serialize) -> Vec<u8> {
        if self.is_empty() { to_bytes(value) } else { to_bytes(&(value, self)) }
    }
}

/// The reverse of [`Callers::encode_after`].
pub(crate) fn decode_after<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<(T, Callers), Stop> {
    let (value, trailer) = system::decode_front(bytes)?;
    Ok((value, if trailer.is_empty() { Callers::default() } else { system::decode(trailer)? }))
}

/// Whether the bytes are a `T` that is followed by names.
pub(crate) fn follow<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> bool {
    postcard::take_from_bytes::<T>(bytes).is_ok_and(|(_, trailer)| !trailer.is_empty())
}

impl fmt::Display for Callers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.lines().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_a_fixed_layout_in_modules_and_values() {
        let callers = Callers::new(&["X-Uid"], &["Sid"]).unwrap();
        let mut module = b"\0asm\x01\0\0\0".to_vec();
        Callers::default().append_to(&mut module);
        callers.append_to(&mut module);
        assert_eq!(module[8..], *b"\0\x25\x0dedge1-callersheader x-uid\ncookie Sid");
        assert_eq!(callers.encode_after(&7_u8), b"\x07\x01\x05x-uid\x01\x03Sid");
        assert_eq!(Callers::default().encode_after(&7_u8), [7]);
        assert_eq!(Callers::in_module(&module), Ok(callers));
    }

    #[test]
    fn a_name_that_would_match_nothing_is_refused() {
        for name in ["", "x-uid: 1", "sid=", "x-*", "a\nb", "é", &"x".repeat(NAME_BYTES + 1)] {
            assert!(Callers::new(&[name], &[]).is_err() && Callers::new(&[], &[name]).is_err(), "{name}");
        }
    }
}
