//! The file that persists retention samples: `retention.json` in the cluster's folder.
//!
//! | field | content |
//! |---|---|
//! | `version` | [`VERSIONS`] |
//! | `cluster` | the cluster's id |
//! | `time` | the highest time seen, in seconds since 1970 |
//! | `colors` | `[color, [[at, last, 0], …]]` for each color with samples, see [`super::Sample`] |
//! | `points` | `[at, [[color, next], …]]` for each [`Point`]; not in version 1 |
//!
//! It is replaced atomically: written under another name, synced and renamed. Losing it is safe: all ages restart from
//! zero, so records are only kept longer.
//!
//! The changes of a large file are appended to `retention.journal` instead. Each line is `[base, content]`: the `time`
//! of the file that it applies to, and the fields above with the changed colors and the new points. The journal ends at
//! the first line that is torn or belongs to another file. Ignoring it is safe too.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use flexlog_protocol::disk::{self, PendingFile, private};
use flexlog_protocol::{ClusterId, Color, SeqNum, UnknownVersion, Versions};
use serde::{Deserialize, Serialize};

use super::Sample;
use super::times::Point;

/// The versions of the file that this program reads; it writes the newest.
const VERSIONS: Versions = Versions::new(1, 2);

/// A file with fewer samples and numbers needs no journal.
const MIN_JOURNALED: usize = 1024;
/// The most lines in the journal.
const MAX_LINES: usize = 1024;

/// The contents of the file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Snapshot {
    /// The highest time seen.
    pub(crate) time: u64,
    /// The samples of each color that has a limit.
    pub(crate) colors: Vec<(Color, Vec<Sample>)>,
    /// The points of the time index.
    pub(crate) points: Vec<Point>,
}

impl Snapshot {
    /// The number of colors, samples and numbers.
    fn size(&self) -> usize {
        let samples = self.colors.iter().map(|(_, samples)| 1 + samples.len());
        samples.chain(self.points.iter().map(|point| point.next.len())).sum()
    }
}

/// The space in the journal, which grows no larger than its file. The default has none.
#[derive(Debug, Default)]
pub(super) struct Journal {
    base: u64,
    space: usize,
    lines: usize,
}

impl Journal {
    /// The empty journal of a file with these contents.
    pub(super) fn after(file: &Snapshot) -> Self {
        Self { base: file.time, space: file.size().saturating_sub(MIN_JOURNALED), lines: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines == 0
    }

    /// Reserves a line, and returns its base for [`append`]; `None` if the file is to be replaced instead.
    pub(super) fn reserve(&mut self, changes: &Snapshot) -> Option<u64> {
        self.space = self.space.checked_sub(1 + changes.size())?;
        self.lines += 1;
        (self.lines <= MAX_LINES).then_some(self.base)
    }
}

/// The path of the journal that belongs to the retention file at `path`.
pub(crate) fn journal_file(path: &Path) -> PathBuf {
    path.with_extension("journal")
}

/// Parsed first, because the other fields may differ between versions.
#[derive(Deserialize)]
struct Version {
    version: u32,
}

#[derive(Serialize, Deserialize)]
struct Content {
    version: u32,
    cluster: ClusterId,
    time: u64,
    colors: Vec<(Color, Vec<Sample>)>,
    #[serde(default)]
    points: Vec<(u64, Vec<(Color, u64)>)>,
}

impl Content {
    fn new(cluster: ClusterId, Snapshot { time, colors, points }: Snapshot) -> Self {
        let raw = |Point { at, next }| (at, next.into_iter().map(|(color, next)| (color, next.to_raw())).collect());
        Self { version: VERSIONS.newest, cluster, time, colors, points: points.into_iter().map(raw).collect() }
    }

    /// Applies the lines of a journal.
    fn replay(&mut self, journal: &[u8]) {
        let file = (self.time, self.version, self.cluster);
        let mut colors: BTreeMap<_, _> = self.colors.drain(..).collect();
        let lines = serde_json::Deserializer::from_slice(journal).into_iter::<(u64, Self)>().map_while(Result::ok);
        for (_, changes) in lines.take_while(|(base, line)| (*base, line.version, line.cluster) == file) {
            self.time = self.time.max(changes.time);
            self.points.extend(changes.points);
            colors.extend(changes.colors);
        }
        self.colors.extend(colors);
    }
}

/// The reason why the retention file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}{}", path.display(), disk::advice(source))]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file has a version that this program does not support.
    #[error("{} has {source}, or remove the file, and records age from now on", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// Its version.
        source: UnknownVersion,
    },
    /// The file is damaged.
    #[error("{} is damaged: {why}. Restore a backup, or remove the file, and records age from now on", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The parse error.
        why: String,
    },
    /// The file belongs to another cluster.
    #[error(
        "{} belongs to cluster {found}: put this cluster's own back, or remove the file, and records age from now on",
        path.display()
    )]
    Stranger {
        /// The file.
        path: PathBuf,
        /// The cluster that it belongs to.
        found: ClusterId,
    },
}

/// Reads the file; `None` if it does not exist.
///
/// # Errors
/// [`ReadError`] if it is unreadable, damaged, of an unknown version or of another cluster.
pub(crate) fn read(path: &Path, cluster: ClusterId) -> Result<Option<Snapshot>, ReadError> {
    let bytes = match disk::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(ReadError::Io { path: path.to_owned(), source }),
    };
    let damaged = |why: serde_json::Error| ReadError::Damaged { path: path.to_owned(), why: why.to_string() };
    let Version { version } = serde_json::from_slice(&bytes).map_err(damaged)?;
    VERSIONS.check(version).map_err(|source| ReadError::Version { path: path.to_owned(), source })?;
    let mut content: Content = serde_json::from_slice(&bytes).map_err(damaged)?;
    if content.cluster != cluster {
        return Err(ReadError::Stranger { path: path.to_owned(), found: content.cluster });
    }
    match disk::read(&journal_file(path)) {
        Ok(journal) => content.replay(&journal),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(source) => return Err(ReadError::Io { path: journal_file(path), source }),
    }
    let points = content.points.into_iter().map(|(at, next)| Point {
        at,
        next: next.into_iter().map(|(color, next)| (color, SeqNum::from_raw(next))).collect(),
    });
    Ok(Some(Snapshot { time: content.time, colors: content.colors, points: points.collect() }))
}

/// Appends changes to the journal of the file whose time is `base`.
///
/// # Errors
/// The journal cannot be written or synced.
pub(super) fn append(path: &Path, cluster: ClusterId, base: u64, changes: Snapshot) -> io::Result<()> {
    let mut line = serde_json::to_vec(&(base, Content::new(cluster, changes)))?;
    line.push(b'\n');
    let mut journal = private::options().append(true).open(journal_file(path))?;
    journal.write_all(&line)?;
    journal.sync_data()?;
    disk::sync_folder(path.parent().unwrap_or(path))
}

/// Replaces the file atomically, and removes its journal.
///
/// # Errors
/// The file cannot be written, synced or renamed.
pub(crate) fn write(path: &Path, cluster: ClusterId, snapshot: Snapshot) -> io::Result<()> {
    let content = Content::new(cluster, snapshot);
    let pending = PendingFile::new(path)?;
    let mut writer = BufWriter::new(pending.file());
    serde_json::to_writer(&mut writer, &content)?;
    writer.write_all(b"\n")?;
    writer.into_inner().map_err(io::IntoInnerError::into_error)?;
    pending.replace()?;
    match fs::remove_file(journal_file(path)) {
        Ok(()) => disk::sync_folder(path.parent().unwrap_or(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const OURS: ClusterId = ClusterId(Uuid::from_u128(7));

    fn snapshot() -> Snapshot {
        let samples = [(10, 3 << 32 | 4, 100), (11, 3 << 32 | 9, 150)].map(Sample::from);
        let points = vec![Point { at: 11, next: vec![(Color(2), SeqNum::from_raw(3 << 32 | 10))] }];
        Snapshot { time: 12, colors: vec![(Color(2), samples.to_vec())], points }
    }

    #[test]
    fn a_snapshot_round_trips_in_the_documented_format() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("retention.json");
        assert_eq!(read(&path, OURS).unwrap(), None);
        write(&path, OURS, Snapshot::default()).unwrap();
        write(&path, OURS, snapshot()).unwrap();
        assert_eq!(read(&path, OURS).unwrap(), Some(snapshot()));
        let uuid = "00000000-0000-0000-0000-000000000007";
        let rest = format!(r#""cluster":"{uuid}","time":12,"colors":[[2,[[10,12884901892,0],[11,12884901897,0]]]]"#);
        let text = format!(r#"{{"version":2,{rest},"points":[[11,[[2,12884901898]]]]}}"#);
        assert_eq!(fs::read_to_string(&path).unwrap(), text + "\n");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "nothing is left beside it");
        fs::write(&path, format!(r#"{{"version":1,{rest}}}"#)).unwrap();
        assert_eq!(read(&path, OURS).unwrap(), Some(Snapshot { points: vec![], ..snapshot() }), "as it was before");
    }

    #[test]
    fn a_change_costs_the_same_beside_any_number_of_idle_colors() {
        let written = [1000, 10_000].map(|count| {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("retention.json");
            let colors = (0..count).map(|color| (Color(color), vec![Sample::from((1, 1, 1))])).collect();
            let mut whole = Snapshot { time: 5, colors, points: Vec::new() };
            write(&path, OURS, whole.clone()).unwrap();
            let mut journal = Journal::after(&whole);
            append(&path, OURS, journal.reserve(&snapshot()).unwrap(), snapshot()).unwrap();
            assert_eq!(journal.reserve(&whole), None, "the journal stays smaller than the file");

            let line = fs::read(journal_file(&path)).unwrap();
            fs::write(journal_file(&path), [&line[..], &line[..40]].concat()).unwrap();
            whole.colors[2] = snapshot().colors.remove(0);
            assert_eq!(read(&path, OURS).unwrap(), Some(Snapshot { colors: whole.colors, ..snapshot() }));

            write(&path, OURS, Snapshot::default()).unwrap();
            assert!(!journal_file(&path).exists());
            fs::write(journal_file(&path), &line).unwrap();
            assert_eq!(read(&path, OURS).unwrap(), Some(Snapshot::default()), "the journal is of another file");
            line.len()
        });
        assert_eq!(written[0], written[1]);
    }

    #[test]
    fn unusable_files_are_refused_with_advice_and_left_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("retention.json");
        write(&path, ClusterId(Uuid::from_u128(8)), snapshot()).unwrap();
        let theirs = fs::read_to_string(&path).unwrap();
        let texts = [
            (theirs.as_str(), "belongs to cluster"),
            (r#"{"version":3,"anything":["else"]}"#, "has format 3, this program reads 1 to 2; use a newer flexlog"),
            (r#"{"version":1,"cluster":"00000000-0000-0000-0000-000000000007","time":1"#, "is damaged"),
            (r#"{"time":1}"#, "is damaged"),
            ("", "is damaged"),
        ];
        for (text, expected) in texts {
            fs::write(&path, text).unwrap();
            let error = read(&path, OURS).unwrap_err().to_string();
            assert!(
                error.contains(expected) && error.contains("retention.json") && error.contains("remove"),
                "{error}"
            );
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }
}
