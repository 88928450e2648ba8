//! The HTTP API of a FlexLog node, and its web page.

pub mod page;
