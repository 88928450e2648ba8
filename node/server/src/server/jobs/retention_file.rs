//! `retention.json`: the [provisional ages](Timeline) of a cluster that is not finalized, in the form that the previous
//! release reads and writes. The file is removed once the shard log has them.
//!
//! | field | content |
//! |---|---|
//! | `version` | [`VERSIONS`] |
//! | `cluster` | the cluster's id |
//! | `time` | when it was written, in seconds since 1970 |
//! | `colors` | `[color, [[at, last, 0], …]]`: the records up to the raw number `last` existed in the second `at` |
//!
//! A first `last` of 0 says that the color's bound on size is not [uncounted](Timeline::uncounted). Only the differences
//! between the file's times are used, so the time between its writing and its reading does not count.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use flexlog_engine::jobs::{ColorSettings, Host, Job, JobError, Scope, Timeline};
use flexlog_protocol::ages::{Age, CLOCK_LEVEL};
use flexlog_protocol::{ClusterId, Color, SeqNum, UnknownVersion, Versions, disk};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::SharedHost;
use crate::access::unix_now;
use crate::logging;

/// The versions of the file that this program reads; it writes the newest.
const VERSIONS: Versions = Versions::new(1, 2);
/// The least time between writes; each color adds to it, which bounds the bytes written per second.
const SAVE_EVERY: Duration = Duration::from_secs(10);
const SAVE_DELAY_PER_COLOR: Duration = Duration::from_millis(10);

/// Parsed first, because the other fields may differ between versions.
#[derive(Deserialize)]
struct Version {
    version: u32,
}

/// A second, the last number in it, and 0.
type Sample = (u64, u64, u64);

#[derive(Serialize, Deserialize)]
pub(crate) struct Content {
    version: u32,
    cluster: ClusterId,
    time: u64,
    colors: Vec<(Color, Vec<Sample>)>,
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
pub(crate) fn read(path: &Path, cluster: ClusterId) -> Result<Option<Content>, ReadError> {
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
    Ok(Some(content))
}

/// Removes the file, and those that earlier releases keep beside it.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    remove_extensions(path, &["journal", "clock", "json"])
}

fn remove_extensions(path: &Path, extensions: &[&str]) -> io::Result<()> {
    for extension in extensions {
        match fs::remove_file(path.with_extension(extension)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// The ages in a file, as of the start of this process.
fn timeline_of(content: Option<Content>, settings: &[(Color, ColorSettings)]) -> Timeline {
    let sized = settings.iter().filter(|(_, it)| it.bounds.max_bytes.is_some());
    let mut timeline = Timeline { uncounted: sized.map(|(color, _)| *color).collect(), ..Timeline::default() };
    let Some(Content { time, colors, .. }) = content else { return timeline };
    for (color, samples) in colors {
        if samples.first().is_some_and(|(_, last, _)| *last == 0) {
            timeline.uncounted.remove(&color);
        }
        // A sample may be from the end of its second.
        let age = |&(at, last, _): &Sample| {
            let millis = time.saturating_sub(at).saturating_sub(1).saturating_mul(1000);
            (last > 0).then(|| Age { end: SeqNum::from_raw(last).above(), millis })
        };
        timeline.provisional.entry(color).or_default().merge(0, &Vec::from_iter(samples.iter().filter_map(age)));
    }
    timeline
}

/// The file of one shard.
pub(crate) struct RetentionFile {
    path: PathBuf,
    cluster: ClusterId,
    exists: Cell<bool>,
}

impl RetentionFile {
    /// # Errors
    /// The file cannot be read, or is of a newer program or another cluster.
    pub(crate) fn open(
        path: PathBuf,
        cluster: ClusterId,
        settings: &[(Color, ColorSettings)],
    ) -> Result<(Self, Timeline), ReadError> {
        let content = match read(&path, cluster) {
            Err(ReadError::Damaged { why, .. }) => {
                logging::warn!(why, "{} is damaged, and will be replaced: records may be kept longer", path.display());
                None
            }
            read => read?,
        };
        Ok((Self { exists: Cell::new(path.exists()), path, cluster }, timeline_of(content, settings)))
    }

    fn content(&self, host: &SharedHost) -> Content {
        let (timeline, settings) = (host.state().timeline.borrow(), host.state().settings.borrow());
        let time = unix_now();
        let mut colors = BTreeMap::<Color, Vec<Sample>>::new();
        for (&color, ages) in &timeline.provisional {
            let sample = |age: Age| Some((time.saturating_sub(age.millis / 1000), age.end.below()?.to_raw(), 0));
            let ages = ages.export(Timeline::provisional_time(host.now()));
            colors.insert(color, ages.into_iter().filter_map(sample).filter(|(_, last, _)| *last > 0).collect());
        }
        for (color, it) in settings.iter_from(Color(0)) {
            if it.bounds.max_bytes.is_some() && !timeline.uncounted.contains(&color) {
                let samples = colors.entry(color).or_default();
                samples.insert(0, (samples.first().map_or(time, |(at, ..)| *at), 0, 0));
            }
        }
        colors.retain(|_, samples| !samples.is_empty());
        Content { version: VERSIONS.newest, cluster: self.cluster, time, colors: colors.into_iter().collect() }
    }

    /// Writes the file if it is needed, and removes it once it is not.
    pub(super) async fn update(&self, host: &SharedHost) -> Result<(), JobError> {
        let path = self.path.clone();
        let has_clock = host.driver.engine().replicas().any(|replica| !Timeline::is_provisional(replica));
        let done = if has_clock {
            if !self.exists.get() || !host.state().timeline.borrow().provisional.is_empty() {
                return Ok(());
            }
            spawn_blocking(move || remove(&path)).await?.map(|()| false)
        } else {
            let content = self.content(host);
            if host.level() >= CLOCK_LEVEL || content.colors.is_empty() && !self.exists.get() {
                return Ok(());
            }
            let write = move || {
                // After a rollback, these would be applied to the new file.
                remove_extensions(&path, &["journal", "clock"])?;
                disk::replace(&path, &serde_json::to_vec(&content)?)
            };
            spawn_blocking(write).await?.map(|()| true)
        };
        self.exists.set(done.map_err(|error| format!("cannot update {}: {error}", self.path.display()))?);
        Ok(())
    }
}

/// The job that keeps the file current.
#[derive(Default)]
pub(super) struct SaveAges;

impl Job<SharedHost> for SaveAges {
    const NAME: &'static str = "retention-file";
    const SCOPE: Scope = Scope::EachMember;

    async fn turn(&mut self, host: &SharedHost) -> Result<Duration, JobError> {
        host.retention_file.update(host).await?;
        Ok(SAVE_EVERY + SAVE_DELAY_PER_COLOR * host.state().timeline.borrow().provisional.len() as u32)
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use flexlog_protocol::api::Retention;

    use super::*;

    #[test]
    fn a_file_gives_ages_as_of_its_writing_and_the_bounds_that_wait() {
        let folder = tempfile::tempdir().unwrap();
        let (path, cluster) = (folder.path().join("retention.json"), ClusterId::default());
        let colors = serde_json::json!([[1, [[40, 0, 0], [40, 7, 0], [90, 9, 0]]], [2, [[100, 5, 123]]]]);
        let content = serde_json::json!({"version": 1, "cluster": cluster, "time": 100, "colors": colors});
        fs::write(&path, content.to_string()).unwrap();
        let bounds = Retention { max_age_secs: None, max_bytes: Some(NonZeroU64::MIN) };
        let settings = [1, 2, 3].map(|color| (Color(color), ColorSettings { bounds, ..ColorSettings::default() }));
        let (_, timeline) = RetentionFile::open(path, cluster, &settings).unwrap();
        let age = |end, millis| Age { end: SeqNum::from_raw(end), millis };
        assert_eq!(timeline.provisional[&Color(1)].export(0), [age(8, 59_000), age(10, 9000)]);
        assert_eq!(timeline.provisional[&Color(2)].export(0), [age(6, 0)]);
        assert_eq!(timeline.uncounted, [Color(2), Color(3)].into());
    }

    #[test]
    fn an_unusable_file_is_named_with_a_next_step() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("retention.json");
        let stranger = serde_json::json!({"version": 2, "cluster": uuid::Uuid::max(), "time": 0, "colors": []});
        for (text, expected) in
            [("{", "damaged"), (r#"{"version": 9}"#, "format 9"), (&stranger.to_string(), "belongs")]
        {
            fs::write(&path, text).unwrap();
            let error = read(&path, ClusterId::default()).err().unwrap().to_string();
            assert!([expected, "retention.json", "remove"].iter().all(|part| error.contains(part)), "{error}");
        }
    }
}
