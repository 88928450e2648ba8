//! When appends pass this process, to measure where their time goes.
//!
//! Off unless [`VARIABLE`] names a folder: then the moments are kept in memory, up to a bound, and written there when the
//! process stops. A line is a [`Mark`]'s name and the machine's time in nanoseconds, so that those of several processes of
//! one machine can be put in order. Which append a moment belongs to is for the reader to know: it is meant for one at a
//! time.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use flexlog_engine::{Mark, Tracer};

use crate::logging;

/// Names the folder.
pub(crate) const VARIABLE: &str = "FLEXLOG_TRACE_APPENDS";
/// The most moments that are kept.
const MAX_MARKS: usize = 1 << 20;

/// The moments so far. They are written when it is dropped.
#[derive(Debug)]
pub(crate) struct Trace {
    file: PathBuf,
    marks: Vec<(Mark, u64)>,
}

impl Trace {
    /// For the process of this name, if [`VARIABLE`] is set.
    pub(crate) fn wanted(name: &str) -> Option<Tracer> {
        let folder = std::env::var_os(VARIABLE)?;
        let mut trace = Self { file: PathBuf::from(folder).join(name), marks: Vec::new() };
        Some(Box::new(move |mark| trace.mark(mark)))
    }

    fn mark(&mut self, mark: Mark) {
        if self.marks.len() < MAX_MARKS {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            self.marks.push((mark, now.as_nanos() as u64));
        }
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        let text: String = self.marks.iter().map(|(mark, at)| format!("{} {at}\n", mark.name())).collect();
        if let Err(error) = std::fs::write(&self.file, text) {
            logging::error!(file = %self.file.display(), %error, "the times of appends were not written");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_written_in_order_one_a_line() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("replica-1");
        let mut trace = Trace { file: file.clone(), marks: Vec::new() };
        trace.mark(Mark::Received);
        trace.mark(Mark::Answered);
        drop(trace);
        let text = std::fs::read_to_string(file).unwrap();
        let lines: Vec<(&str, u64)> = text
            .lines()
            .map(|line| line.split_once(' ').map(|(name, at)| (name, at.parse().unwrap())).unwrap())
            .collect();
        assert_eq!(lines.iter().map(|(name, _)| *name).collect::<Vec<_>>(), ["received", "answered"]);
        assert!(lines[0].1 <= lines[1].1);
    }
}
