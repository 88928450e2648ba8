//! Notices that files have changed, so that their user loads them again.
//!
//! It compares their contents when it is asked. That also works for renames, symbolic links and network file systems,
//! and for two writes within one tick of the file system's clock.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flexlog_protocol::small_file;

/// Files that belong together, such as a certificate and its key.
#[derive(Debug)]
pub struct Watcher {
    /// Empty if the files cannot be loaded again.
    paths: Vec<PathBuf>,
    interval: Duration,
    checked: Instant,
    digest: u64,
}

/// The outcome of [`Watcher::check`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Check {
    /// The last check was too recent, or the files cannot be loaded again.
    Skipped,
    /// The files are as at the last check.
    Unchanged,
    /// A file has changed, appeared, or become unreadable.
    Changed,
}

impl Watcher {
    /// Checks the files at most once per `interval`, and never if one is a pipe, which can be read only once. Create it
    /// before they are first loaded, so that no change is missed.
    #[must_use]
    pub fn new(paths: &[&Path], interval: Duration) -> Self {
        let can_reload = paths.iter().all(|path| path.is_file() || !path.exists());
        let paths = if can_reload { paths.iter().map(PathBuf::from).collect() } else { Vec::new() };
        Self { digest: digest(&paths), paths, interval, checked: Instant::now() }
    }

    /// Compares the files with what they were at the last check.
    pub fn check(&mut self, now: Instant) -> Check {
        if self.paths.is_empty() || now.duration_since(self.checked) < self.interval {
            return Check::Skipped;
        }
        self.checked = now;
        let before = std::mem::replace(&mut self.digest, digest(&self.paths));
        if self.digest == before { Check::Unchanged } else { Check::Changed }
    }
}

fn digest(paths: &[PathBuf]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for path in paths {
        // Opening a pipe that has taken a file's place would block.
        let content = if path.is_file() { small_file::read(path).ok() } else { None };
        content.hash(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn each_change_is_reported_once_and_no_sooner_than_the_interval() {
        let folder = tempfile::tempdir().unwrap();
        let [first, second] = ["first", "second"].map(|name| folder.path().join(name));
        fs::write(&first, "a").unwrap();
        let mut watcher = Watcher::new(&[&first, &second], SECOND);
        let start = Instant::now();
        let mut check = |seconds: u32| watcher.check(start + seconds * SECOND);
        assert_eq!(check(1), Check::Unchanged);
        fs::write(&first, "b").unwrap();
        assert_eq!([check(1), check(2), check(3)], [Check::Skipped, Check::Changed, Check::Unchanged]);
        fs::write(&second, "").unwrap();
        assert_eq!(check(4), Check::Changed);
        fs::remove_file(&first).unwrap();
        assert_eq!(check(5), Check::Changed);
    }

    #[test]
    fn a_device_is_never_read() {
        assert_eq!(Watcher::new(&[Path::new("/dev/zero")], Duration::ZERO).check(Instant::now()), Check::Skipped);
    }
}
