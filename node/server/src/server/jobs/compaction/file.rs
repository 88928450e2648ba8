//! `compaction.json`: the cleaner's progress. Without the file, passes are repeated and the timers of tombstones restart.
//!
//! Its times are those of the shard, so progress with provisional times is not saved.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_engine::cleaner::Progress;
use flexlog_protocol::{ClusterId, Color, disk};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::logging;

/// Version 1 has the times of a clock of its own, and is ignored.
const VERSION: u32 = 2;
/// The least time between writes; each color adds to it, which bounds the bytes written per second.
const SAVE_EVERY: Duration = Duration::from_secs(10);
const SAVE_DELAY_PER_COLOR: Duration = Duration::from_millis(10);

#[derive(Deserialize)]
struct Version {
    version: u32,
}

#[derive(Serialize, Deserialize)]
struct Content<P> {
    version: u32,
    cluster: ClusterId,
    colors: Vec<(Color, P)>,
}

/// The progress of all colors.
pub(crate) struct ProgressFile {
    path: PathBuf,
    cluster: ClusterId,
    /// Shared with the thread that writes them.
    colors: RefCell<BTreeMap<Color, Arc<Progress>>>,
    is_provisional: Cell<bool>,
    saved_at: Cell<Instant>,
    is_changed: Cell<bool>,
}

impl ProgressFile {
    pub(crate) fn new(path: PathBuf, cluster: ClusterId) -> Self {
        let (colors, is_provisional, is_changed) = Default::default();
        Self { path, cluster, colors, is_provisional, saved_at: Cell::new(Instant::now()), is_changed }
    }

    pub(crate) async fn load(&self) {
        let (path, cluster) = (self.path.clone(), self.cluster);
        match blocking(move || read(&path, cluster)).await {
            Ok(colors) => self.colors.borrow_mut().extend(colors.into_iter().map(|(color, it)| (color, Arc::new(it)))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                logging::warn!(%error, "{} is unusable, and will be replaced: tombstones stay longer", self.path.display());
            }
        }
    }

    pub(super) fn is_provisional(&self) -> bool {
        self.is_provisional.get()
    }

    /// Sets the kind of the times from now on, and drops all progress if that is a change.
    pub(super) fn set_provisional(&self, is_provisional: bool) {
        if self.is_provisional.replace(is_provisional) != is_provisional {
            self.colors.take();
            self.is_changed.set(false);
        }
    }

    pub(super) fn get(&self, color: Color) -> Progress {
        self.colors.borrow().get(&color).map(|progress| Progress::clone(progress)).unwrap_or_default()
    }

    pub(super) fn set(&self, color: Color, progress: Progress) {
        let progress = Arc::new(progress);
        if self.colors.borrow_mut().insert(color, Arc::clone(&progress)) != Some(progress) {
            self.is_changed.set(true);
        }
    }

    pub(super) fn retain(&self, is_kept: impl Fn(Color) -> bool) {
        let mut colors = self.colors.borrow_mut();
        let before = colors.len();
        colors.retain(|color, _| is_kept(*color));
        if colors.len() < before {
            self.is_changed.set(true);
        }
    }

    pub(super) async fn save_if_due(&self) {
        if self.saved_at.get().elapsed() >= SAVE_EVERY + SAVE_DELAY_PER_COLOR * self.colors.borrow().len() as u32 {
            self.save().await;
        }
    }

    /// Writes the file, if anything has changed.
    pub(crate) async fn save(&self) {
        if self.is_provisional.get() || !self.is_changed.replace(false) {
            return;
        }
        let colors = self.colors.borrow().clone();
        self.saved_at.set(Instant::now());
        let path = self.path.clone();
        let cluster = self.cluster;
        let written = blocking(move || {
            let colors = colors.iter().map(|(color, progress)| (*color, &**progress)).collect();
            write(&path, &Content { version: VERSION, cluster, colors })
        });
        if let Err(error) = written.await {
            self.is_changed.set(true);
            logging::warn!(%error, "cannot write {}: a restart would repeat compactions", self.path.display());
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

fn read(path: &Path, cluster: ClusterId) -> io::Result<Vec<(Color, Progress)>> {
    let bytes = disk::read(path)?;
    if let Version { version: 1 } = serde_json::from_slice(&bytes)? {
        return Ok(Vec::new());
    }
    let content: Content<Progress> = serde_json::from_slice(&bytes)?;
    if content.version != VERSION || content.cluster != cluster {
        return Err(io::Error::other("it is of another version or cluster"));
    }
    Ok(content.colors)
}

fn write(path: &Path, content: &Content<&Progress>) -> io::Result<()> {
    disk::replace(path, &serde_json::to_vec(content)?)
}
