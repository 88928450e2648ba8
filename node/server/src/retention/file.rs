//! The file that persists retention samples: `retention.json` in the cluster's folder.
//!
//! | field | content |
//! |---|---|
//! | `version` | [`VERSIONS`] |
//! | `cluster` | the cluster's id |
//! | `time` | the highest time seen, in seconds since 1970 |
//! | `colors` | `[color, [[at, last, bytes], …]]` for each color with samples, see [`super::Sample`] |
//! | `points` | `[at, [[color, next], …]]` for each [`Point`]; not in version 1 |
//!
//! It is replaced atomically: written under another name, synced and renamed. Losing it is safe: all ages restart from
//! zero, so records are only kept longer.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use flexlog_protocol::disk;
use flexlog_protocol::{ClusterId, Color, SeqNum, UnknownVersion, Versions};
use serde::{Deserialize, Serialize};

use super::Sample;
use super::times::Point;

/// The versions of the file that this program reads; it writes the newest.
const VERSIONS: Versions = Versions::new(1, 2);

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
    let content: Content = serde_json::from_slice(&bytes).map_err(damaged)?;
    if content.cluster != cluster {
        return Err(ReadError::Stranger { path: path.to_owned(), found: content.cluster });
    }
    let points = content.points.into_iter().map(|(at, next)| Point {
        at,
        next: next.into_iter().map(|(color, next)| (color, SeqNum::from_raw(next))).collect(),
    });
    Ok(Some(Snapshot { time: content.time, colors: content.colors, points: points.collect() }))
}

/// Replaces the file atomically.
///
/// # Errors
/// The file cannot be written, synced or renamed.
pub(crate) fn write(path: &Path, cluster: ClusterId, snapshot: Snapshot) -> io::Result<()> {
    let Snapshot { time, colors, points } = snapshot;
    let raw = |Point { at, next }| (at, next.into_iter().map(|(color, next)| (color, next.to_raw())).collect());
    let points = points.into_iter().map(raw).collect();
    let content = Content { version: VERSIONS.newest, cluster, time, colors, points };
    let next = path.with_extension("json.new");
    let mut file = BufWriter::new(File::create(&next)?);
    serde_json::to_writer(&mut file, &content)?;
    file.write_all(b"\n")?;
    file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
    fs::rename(&next, path)?;
    disk::sync_folder(path.parent().unwrap_or(path))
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
        let rest =
            format!(r#""cluster":"{uuid}","time":12,"colors":[[2,[[10,12884901892,100],[11,12884901897,150]]]]"#);
        let text = format!(r#"{{"version":2,{rest},"points":[[11,[[2,12884901898]]]]}}"#);
        assert_eq!(fs::read_to_string(&path).unwrap(), text + "\n");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "nothing is left beside it");
        fs::write(&path, format!(r#"{{"version":1,{rest}}}"#)).unwrap();
        assert_eq!(read(&path, OURS).unwrap(), Some(Snapshot { points: vec![], ..snapshot() }), "as it was before");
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
