//! `compaction.json`: the cleaner's progress and its clock. Without the file, passes are repeated and timers restart.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use flexlog_engine::cleaner::Progress;
use flexlog_protocol::{ClusterId, Color, disk};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::logging;

const VERSION: u32 = 1;
/// The least milliseconds between writes; each color adds to them, which bounds the bytes written per second.
const SAVE_EVERY: u64 = 10_000;
const SAVE_DELAY_PER_COLOR: u64 = 10;
/// Milliseconds between writes while only the clock advances.
const SAVE_CLOCK_EVERY: u64 = 600_000;

#[derive(Serialize, Deserialize)]
struct Content<P> {
    version: u32,
    cluster: ClusterId,
    time: u64,
    colors: Vec<(Color, P)>,
}

/// The progress of all colors.
pub(super) struct ProgressFile {
    path: PathBuf,
    cluster: ClusterId,
    /// Shared with the thread that writes them.
    colors: RefCell<BTreeMap<Color, Arc<Progress>>>,
    opened: Instant,
    opened_at: u64,
    saved_at: Cell<u64>,
    is_changed: Cell<bool>,
}

impl ProgressFile {
    pub(super) async fn open(path: PathBuf, cluster: ClusterId) -> Self {
        let source = path.clone();
        let (time, colors) = match blocking(move || read(&source, cluster)).await {
            Ok(content) => (content.time, content.colors),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    logging::warn!(%error, "{} is unusable, and will be replaced: tombstones stay longer", path.display());
                }
                (0, Vec::new())
            }
        };
        Self {
            path,
            cluster,
            colors: RefCell::new(colors.into_iter().map(|(color, progress)| (color, Arc::new(progress))).collect()),
            opened: Instant::now(),
            opened_at: time,
            saved_at: Cell::new(time),
            is_changed: Cell::new(false),
        }
    }

    /// The milliseconds that servers have run with this file. Neither downtime nor a step of the wall clock counts.
    pub(super) fn now(&self) -> u64 {
        self.opened_at + self.opened.elapsed().as_millis() as u64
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

    pub(super) async fn save_if_due(&self, has_timers: bool) {
        let age = self.now() - self.saved_at.get();
        let interval = SAVE_EVERY + SAVE_DELAY_PER_COLOR * self.colors.borrow().len() as u64;
        if age >= interval && (self.is_changed.get() || (has_timers && age >= SAVE_CLOCK_EVERY)) {
            self.save().await;
        }
    }

    /// Writes the file, unless no color is or was compacted.
    pub(super) async fn save(&self) {
        let colors = self.colors.borrow().clone();
        if !self.is_changed.replace(false) && colors.is_empty() {
            return;
        }
        let time = self.now();
        self.saved_at.set(time);
        let path = self.path.clone();
        let cluster = self.cluster;
        let written = blocking(move || {
            let colors = colors.iter().map(|(color, progress)| (*color, &**progress)).collect();
            write(&path, &Content { version: VERSION, cluster, time, colors })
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

fn read(path: &Path, cluster: ClusterId) -> io::Result<Content<Progress>> {
    let content: Content<Progress> = serde_json::from_slice(&disk::read(path)?)?;
    if content.version != VERSION || content.cluster != cluster {
        return Err(io::Error::other("it is of another version or cluster"));
    }
    Ok(content)
}

fn write(path: &Path, content: &Content<&Progress>) -> io::Result<()> {
    disk::replace(path, &serde_json::to_vec(content)?)
}
