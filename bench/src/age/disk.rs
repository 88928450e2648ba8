//! The disk under the cluster: its free space, a node's files, and the baselines `dd`, `cat` and `cp`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{Advice, fadvise, statvfs};

use super::MB;
use crate::Outcome;
use crate::measure::folder_in;

/// The most bytes from which the rate of a sequential read or write is taken.
pub(super) const SAMPLE_BYTES: u64 = 1 << 30;
/// The space that stays free, for `dd` and for rewrites.
const SPARE_BYTES: u64 = 2 * SAMPLE_BYTES;
const FILES_PER_COMMAND: usize = 1000;

pub(super) fn require_space(folder: impl AsRef<Path>, bytes: u64) -> Outcome<()> {
    let stats = statvfs(folder.as_ref())?;
    let (free, needed) = ((stats.f_bavail * stats.f_frsize) as f64 / MB, (bytes + SPARE_BYTES) as f64 / MB);
    if free < needed {
        let (folder, advice) = (folder.as_ref().display(), "give another --disk or fewer --megabytes");
        return Err(format!("{folder} has {free:.0} MB free, and needs {needed:.0} MB: {advice}").into());
    }
    Ok(())
}

/// Calls `visit` for each file in or below `path`. A running node may delete any of them meanwhile.
fn walk(path: &Path, visit: &mut impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let result = if path.is_dir() {
        fs::read_dir(path).and_then(|mut entries| entries.try_for_each(|entry| walk(&entry?.path(), visit)))
    } else if path.is_file() {
        visit(path)
    } else {
        Ok(())
    };
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Removes a folder's files from the page cache, except for pages that are dirty or mapped.
pub(super) fn evict(folder: &Path) -> io::Result<()> {
    walk(folder, &mut |path| Ok(fadvise(File::open(path)?, 0, None, Advice::DontNeed)?))
}

fn timed(command: &mut Command) -> Outcome<Duration> {
    let (name, begin) = (command.get_program().display().to_string(), Instant::now());
    let output = command.stdout(Stdio::null()).output().map_err(|error| format!("cannot run {name}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{name} has failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(begin.elapsed())
}

/// Bytes a second that `dd` writes, with one sync at its end.
pub(super) fn dd_rate(parent: &Path, bytes: u64) -> Outcome<f64> {
    let (folder, mebibytes) = (folder_in(parent)?, bytes.min(SAMPLE_BYTES).div_ceil(1 << 20));
    let options = ["if=/dev/zero", "of=zeros", "bs=1M", "conv=fdatasync", &format!("count={mebibytes}")];
    let took = timed(Command::new("dd").args(options).current_dir(&folder))?;
    Ok((mebibytes << 20) as f64 / took.as_secs_f64())
}

/// The SSD files of a node.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Files {
    pub(super) paths: Vec<PathBuf>,
    /// As allocated, so without holes.
    pub(super) bytes: u64,
}

fn allocated(path: &Path) -> io::Result<u64> {
    Ok(path.metadata()?.blocks() * 512)
}

impl Files {
    pub(super) fn list(folder: &Path) -> io::Result<Self> {
        let mut files = Self::default();
        walk(folder, &mut |path| {
            if path.extension().is_some_and(|extension| extension == "ssd") {
                files.bytes += allocated(path)?;
                files.paths.push(path.to_owned());
            }
            Ok(())
        })?;
        files.paths.sort();
        Ok(files)
    }

    /// Bytes a second that `cat` reads of the newest files.
    pub(super) fn cat_rate(&self) -> Outcome<f64> {
        let (mut bytes, mut sample) = (0, Vec::new());
        for path in self.paths.iter().rev().take(FILES_PER_COMMAND) {
            if bytes < SAMPLE_BYTES {
                bytes += allocated(path)?;
                sample.push(path);
            }
        }
        Ok(bytes as f64 / timed(Command::new("cat").args(sample))?.as_secs_f64())
    }

    /// The time that `cp` and `sync` take for all of them.
    pub(super) fn copy_time(&self, parent: &Path) -> Outcome<Duration> {
        let (folder, mut took) = (folder_in(parent)?, Duration::ZERO);
        let sync = || timed(Command::new("sync").arg("--file-system").arg(folder.path()));
        sync()?;
        for paths in self.paths.chunks(FILES_PER_COMMAND) {
            took += timed(Command::new("cp").arg("--reflink=never").args(paths).arg(folder.path()))?;
        }
        Ok(took + sync()?)
    }
}
