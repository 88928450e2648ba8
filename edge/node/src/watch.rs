//! Waits until a file has been written.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flexlog_net::watcher::{Check, Watcher};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct FileWatcher {
    path: PathBuf,
    watcher: Watcher,
}

impl FileWatcher {
    /// Create it before the first read of the file, so that no change is missed.
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), watcher: Watcher::new(&[path], Duration::ZERO) }
    }

    /// Waits until the file has changed and has then stayed the same for one interval, so that its writer is probably
    /// done.
    pub(crate) async fn changed(&mut self) -> &Path {
        while self.poll().await != Check::Changed {}
        while self.poll().await == Check::Changed {}
        &self.path
    }

    async fn poll(&mut self) -> Check {
        tokio::time::sleep(POLL_INTERVAL).await;
        self.watcher.check(Instant::now())
    }
}
