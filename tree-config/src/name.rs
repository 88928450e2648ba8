//! Names of colors.
//!
//! The rules exclude only names that would be indistinguishable in a terminal or would garble its output. A name has 1
//! to [`MAX_COLOR_NAME_BYTES`] bytes of UTF-8, no control characters, and no leading or trailing whitespace. Everything
//! else is allowed, including `/` and inner spaces. Names are case-sensitive. Systems encode `ü` as one code point or
//! two, so new colors use the composed form (NFC), and lookups try all [forms](ColorName::forms).

use std::fmt;

use flexlog_protocol::limits::MAX_COLOR_NAME_BYTES;
use serde::{Deserialize, Serialize};
use unicode_normalization::UnicodeNormalization as _;

/// A validated color name, ordered by its bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ColorName(String);

/// Why a string is not a valid color name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ColorNameError {
    /// The name is empty.
    #[error("a name has at least one character")]
    Empty,
    /// The name is longer than [`MAX_COLOR_NAME_BYTES`] bytes.
    #[error("it has {bytes} bytes, and a name has at most {MAX_COLOR_NAME_BYTES}")]
    TooLong {
        /// The length in bytes.
        bytes: usize,
    },
    /// The name contains a control character, such as a line break, tab or escape.
    #[error("it has a control character (U+{code:04X}) at byte {at}: leave it out")]
    Control {
        /// The character's code point.
        code: u32,
        /// The character's byte offset.
        at: usize,
    },
    /// The name starts or ends with whitespace.
    #[error("it starts or ends with whitespace: leave that out")]
    Whitespace,
}

impl ColorName {
    /// Validates a name, without normalizing it.
    ///
    /// # Errors
    /// The name is empty or too long, contains a control character, or starts or ends with whitespace.
    pub fn new(name: impl Into<String>) -> Result<Self, ColorNameError> {
        let name = name.into();
        if name.is_empty() {
            return Err(ColorNameError::Empty);
        }
        if name.len() > MAX_COLOR_NAME_BYTES {
            return Err(ColorNameError::TooLong { bytes: name.len() });
        }
        if let Some((at, c)) = name.char_indices().find(|(_, c)| c.is_control()) {
            return Err(ColorNameError::Control { code: c.into(), at });
        }
        if name.trim().len() != name.len() {
            return Err(ColorNameError::Whitespace);
        }
        Ok(Self(name))
    }

    /// The name in composed form (NFC), which new colors use.
    #[must_use]
    pub fn composed(&self) -> Self {
        // Normalization lengthens a few names, possibly beyond the limit.
        Self::new(self.0.nfc().collect::<String>()).unwrap_or_else(|_| self.clone())
    }

    /// The name as given, composed and decomposed, without duplicates. An existing color may use any of these forms.
    #[must_use]
    pub fn forms(&self) -> Vec<Self> {
        let mut forms = vec![self.clone()];
        if !self.0.is_ascii() {
            let decomposed = Self::new(self.0.nfd().collect::<String>()).ok();
            for form in [Some(self.composed()), decomposed].into_iter().flatten() {
                if !forms.contains(&form) {
                    forms.push(form);
                }
            }
        }
        forms
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ColorName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for ColorName {
    type Error = ColorNameError;

    fn try_from(name: String) -> Result<Self, ColorNameError> {
        Self::new(name)
    }
}

impl From<ColorName> for String {
    fn from(name: ColorName) -> Self {
        name.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_names_are_accepted_unchanged() {
        for name in ["a", "orders", "shop/orders 2", "Grüße", "日本", ".", &"x".repeat(MAX_COLOR_NAME_BYTES)] {
            assert_eq!(ColorName::new(name).unwrap().as_str(), name);
        }
    }

    #[test]
    fn forms_include_composed_and_decomposed_names() {
        let (composed, decomposed) = ("Z\u{fc}rich", "Zu\u{308}rich");
        let forms =
            |name: &str| ColorName::new(name).unwrap().forms().into_iter().map(String::from).collect::<Vec<_>>();
        assert_eq!(forms(composed), [composed, decomposed]);
        assert_eq!(forms(decomposed), [decomposed, composed]);
        assert_eq!(ColorName::new(decomposed).unwrap().composed().as_str(), composed);
        assert_eq!((forms("orders"), forms("日本")), (vec!["orders".to_owned()], vec!["日本".to_owned()]));
        // Decomposed it would be too long.
        assert_eq!(forms(&"ü".repeat(128)).len(), 1);
    }

    #[test]
    fn bad_names_are_refused_for_the_right_reason() {
        assert_eq!(ColorName::new(""), Err(ColorNameError::Empty));
        assert_eq!(ColorName::new("x".repeat(257)), Err(ColorNameError::TooLong { bytes: 257 }));
        // The limit is in bytes, not characters.
        assert_eq!(ColorName::new("ü".repeat(129)), Err(ColorNameError::TooLong { bytes: 258 }));
        assert_eq!(ColorName::new("a\nb"), Err(ColorNameError::Control { code: 10, at: 1 }));
        assert_eq!(ColorName::new("ü\u{1b}"), Err(ColorNameError::Control { code: 27, at: 2 }));
        assert_eq!(ColorName::new("a\u{85}"), Err(ColorNameError::Control { code: 0x85, at: 1 }));
        for name in [" ", " a", "a ", "a\u{a0}", "\u{3000}a"] {
            assert_eq!(ColorName::new(name), Err(ColorNameError::Whitespace), "{name:?}");
        }
    }

    #[test]
    fn a_stored_name_is_checked_again() {
        assert_eq!(serde_json::to_string(&ColorName::new("a b").unwrap()).unwrap(), "\"a b\"");
        assert!(serde_json::from_str::<ColorName>("\"a b\"").is_ok());
        assert!(serde_json::from_str::<ColorName>("\" a\"").is_err());
    }
}
