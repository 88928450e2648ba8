//! The data that releases have stored, and the program of the previous release.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{skipped, text, tool};

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// The exit code of `ci/previous-release --find` for a program that is missing.
const NOT_BUILT: i32 = 3;

/// The path of a file below `testing/released`.
pub fn fixture(file: &str) -> PathBuf {
    Path::new(PROJECT).join("testing/released").join(file)
}

/// Unpacks an archive of `testing/released`. Reports the test as skipped, and returns false, if a tool is missing.
#[must_use]
pub fn unpack(archive: &str, to: &Path) -> bool {
    if let Some(name) = ["tar", "zstd"].into_iter().find(|name| tool(name).is_none()) {
        skipped(&format!("no {name}"));
        return false;
    }
    let status = Command::new("tar").args(["--zstd", "-xf"]).arg(fixture(archive)).arg("-C").arg(to).status();
    assert!(status.unwrap().success(), "{archive} cannot be unpacked");
    true
}

/// The `flexlog` of the previous release, for long tests. Reports the test as skipped if it is missing.
pub fn previous() -> Option<PathBuf> {
    let script = Path::new(PROJECT).join("ci/previous-release");
    let output = Command::new(script).arg("--find").current_dir(PROJECT).output().unwrap();
    if output.status.code() == Some(NOT_BUILT) {
        skipped("the `flexlog` of the previous release is missing: run `ci/previous-release`");
        return None;
    }
    assert!(output.status.success(), "{}", text(&output.stderr));
    Some(text(&output.stdout).trim_end().into())
}
