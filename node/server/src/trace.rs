//! Timestamps of appends passing through this process, for measuring where their time goes.
//!
//! Off unless [`VARIABLE`] names a folder. A bounded number of timestamps is then kept in memory and written there when
//! the process stops. Each line has a [`Mark`]'s name and the system time in nanoseconds, so the files of several
//! processes on one machine can be merged. Lines do not identify their append, so this is meant for one append at a
//! time.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use flexlog_engine::{Mark, Tracer};
use flexlog_protocol::disk::private;

use crate::logging;

/// The environment variable that names the output folder.
pub(crate) const VARIABLE: &str = "FLEXLOG_TRACE_APPENDS";
/// The most timestamps that are kept.
const MAX_MARKS: usize = 1 << 20;

/// The recorded timestamps, written to a file on drop.
#[derive(Debug)]
pub(crate) struct Trace {
    file: PathBuf,
    marks: Vec<(Mark, u64)>,
}

impl Trace {
    /// A tracer for the process with this name, if [`VARIABLE`] is set.
    pub(crate) fn wanted(name: &str) -> Option<Tracer> {
        let folder = crate::options::variable(VARIABLE)?;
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
        if let Err(error) = private::write(&self.file, text.as_bytes()) {
            logging::error!(
                file = %self.file.display(), %error, "cannot write the append trace; check the folder in {VARIABLE}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_written_in_order_one_per_line() {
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
