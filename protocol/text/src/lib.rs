//! Parsing of user input, shared by FlexLog's programs. It depends on the standard library alone.
//!
//! - [`amount`] parses sizes, durations, counts and booleans, such as `64MiB` and `90s`.
//! - [`encoding`] reads text files as UTF-8, with or without a byte order mark, and converts UTF-16.
//! - [`spelling`] suggests the known word that is closest to a misspelled one.

pub mod amount;
pub mod encoding;
pub mod spelling;
