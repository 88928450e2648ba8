//! Damage to the log of a replica that is not running.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use flexlog_storage_pm::inspect;

/// The part of a log's end that is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lost {
    /// This many entries, including staged records.
    Entries(usize),
    /// The newest segment.
    Segment,
}

/// The byte offsets of a log entry.
struct Entry {
    in_area: u64,
    in_segment: u64,
}

/// The segment size in bytes, and all entries of the log.
fn log_of(folder: &Path) -> (u64, Vec<Entry>) {
    let report = inspect::inspect(folder, None).unwrap();
    let segment_bytes = report.identity.as_ref().unwrap().segment_bytes;
    let mut entries = Vec::new();
    let mut collect = |line: &inspect::EntryLine| {
        entries.push(Entry { in_area: line.offset, in_segment: u64::from(line.at) });
        true
    };
    inspect::entries(folder, &report, &mut collect).unwrap();
    (segment_bytes, entries)
}

/// Overwrites the header of an entry in the middle of the log, so that the store refuses to open.
pub fn damage_log(folder: &Path) {
    let (_, entries) = log_of(folder);
    let area = File::options().write(true).open(folder.join("area")).unwrap();
    area.write_all_at(&[0xa5; 16], entries[entries.len() / 2].in_area).unwrap();
}

/// Replaces the end of the log with zeros.
pub fn lose_end(folder: &Path, lost: Lost) {
    let (segment_bytes, entries) = log_of(folder);
    let first = match lost {
        Lost::Entries(count) => entries.len().checked_sub(count).unwrap(),
        Lost::Segment => entries.iter().rposition(|entry| entry.in_segment == 0).unwrap(),
    };
    let area = File::options().write(true).open(folder.join("area")).unwrap();
    // From the first lost entry to the end of its segment, and then each later segment.
    for (index, entry) in entries.iter().enumerate().skip(first) {
        if index == first || entry.in_segment == 0 {
            area.write_all_at(&vec![0; (segment_bytes - entry.in_segment) as usize], entry.in_area).unwrap();
        }
    }
}
