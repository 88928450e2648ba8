//! Parsing of user input, shared by FlexLog's programs. This crate is internal: its API may change in any release.
//!
//! - [`amount`] parses sizes, durations, counts and booleans, such as `64MiB` and `90s`.
//! - [`encoding`] reads secrets and streams of text, in UTF-8 or in UTF-16 with a byte order mark.
//! - [`spelling`] suggests the known word that is closest to a misspelled one.

pub mod amount;
pub mod encoding;
pub mod spelling;
