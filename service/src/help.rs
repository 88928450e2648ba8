//! The width of `--help`.

use std::io::{IsTerminal as _, stderr, stdout};

use terminal_size::{Width, terminal_size_of};

/// Longer lines are hard to read.
const MAX_WIDTH: usize = 120;

/// The column at which to wrap help. Unlimited if either output is redirected, because scripts parse help by line.
#[must_use]
pub fn width() -> usize {
    match terminal_size_of(stdout()) {
        Some((Width(columns), _)) if stderr().is_terminal() => usize::from(columns).min(MAX_WIDTH),
        _ => usize::MAX,
    }
}
