//! What a call keeps for the operator who looks for its fault. The function sees none of it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::record::preview;

/// The name of a warning's record, which is a barrier with a text.
pub(super) const WARNING: &str = "warning";
/// The most warnings of one call, and the bytes of each.
pub(super) const MAX_WARNINGS: usize = 8;
pub(super) const TEXT_BYTES: usize = 1000;
/// The most effects of one call whose failures its journal keeps.
pub(super) const MAX_FAILURES: usize = 64;
/// The same once it has ended.
const MAX_ENDED_FAILURES: usize = 4;
/// What is kept of each end of a stack. Python has the innermost frame last, and JavaScript first.
const STACK_END_BYTES: usize = 4096;
/// A record with a larger answer has no space for stacks.
pub(super) const MAX_ANSWER_BYTES: usize = 512 << 10;

/// A failed try of an effect.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub error: String,
    pub stack: Option<String>,
}

impl Failure {
    pub(super) fn new(error: &str, stack: Option<&str>) -> Self {
        Self { error: preview(error, TEXT_BYTES), stack: stack.map(shorten_stack) }
    }

    pub(super) fn bytes(&self) -> usize {
        self.error.len() + self.stack.as_ref().map_or(0, String::len)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Diagnosis {
    pub warnings: Vec<String>,
    /// By position: the last recorded failure of each effect that has not succeeded.
    pub failures: BTreeMap<u32, Failure>,
    /// Where the function was when it got stuck, or crashed.
    pub stack: Option<String>,
}

impl Diagnosis {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The part that an ended call keeps.
    pub(super) fn abridged(mut self) -> Self {
        self.warnings.truncate(MAX_WARNINGS);
        while self.failures.len() > MAX_ENDED_FAILURES {
            self.failures.pop_first();
        }
        self
    }
}

pub(super) fn shorten_stack(stack: &str) -> String {
    if stack.len() <= 2 * STACK_END_BYTES {
        return stack.to_owned();
    }
    let head = &stack[..stack.floor_char_boundary(STACK_END_BYTES)];
    let tail = &stack[stack.ceil_char_boundary(stack.len() - STACK_END_BYTES)..];
    format!("{head}\n…\n{tail}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_stack_keeps_both_ends() {
        let short = shorten_stack(&format!("first{}last!", "é".repeat(10_000)));
        assert!(short.starts_with("firsté") && short.ends_with("élast!"));
        assert_eq!(short.len(), 2 * 4095 + "\n…\n".len());
    }
}
