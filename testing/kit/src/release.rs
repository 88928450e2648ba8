//! The files and programs of the releases. Only long tests may use the programs, which `ci/released-programs` provides.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{skipped, tool};

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// The exit code of `ci/released-programs --place` for a program that is missing.
const NOT_BUILT: i32 = 3;

/// The commit of version 0.1.1, the last release that cannot be finalized.
pub const V0_1_1: &str = "fdda944";
/// The commit of version 0.1.2.
pub const V0_1_2: &str = "ef68cc7";

/// The path of a file that the first release produced.
pub fn released(file: &str) -> PathBuf {
    Path::new(PROJECT).join("testing/released/ae97ad9").join(file)
}

/// Whether these programs are installed. Reports the test as skipped if one is not.
pub fn has(tools: &[&str]) -> bool {
    let missing = tools.iter().find(|name| tool(name).is_none());
    if let Some(name) = missing {
        skipped(&format!("no {name}"));
    }
    missing.is_none()
}

/// Puts `flexlog` or `client` of the first release into `folder`. Reports the test as skipped if it is missing.
pub fn program(name: &str, folder: &Path) -> Option<PathBuf> {
    place("ae97ad9", name, folder)
}

/// Puts the `flexlog` of a released commit into `folder`. Reports the test as skipped if it is missing.
pub fn flexlog(commit: &str, folder: &Path) -> Option<PathBuf> {
    place(commit, "flexlog", folder)
}

fn place(commit: &str, name: &str, folder: &Path) -> Option<PathBuf> {
    let path = folder.join(format!("{name}-{commit}"));
    let mut script = Command::new(Path::new(PROJECT).join("ci/released-programs"));
    script.args(["--place", commit, name]).arg(&path).current_dir(PROJECT);
    let status = script.status().unwrap();
    if status.code() == Some(NOT_BUILT) {
        skipped(&format!("`{name}` of the release {commit} is missing: run `ci/released-programs {commit}`"));
        return None;
    }
    assert!(status.success(), "{script:?}: {status}");
    Some(path)
}
