//! The files and programs of the releases.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{skipped, tool};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../released/ae97ad9");

/// The path of a file that the release produced.
pub fn released(file: &str) -> PathBuf {
    Path::new(RELEASED).join(file)
}

/// Whether these programs are installed. Reports the test as skipped if one is not.
pub fn has(tools: &[&str]) -> bool {
    let missing = tools.iter().find(|name| tool(name).is_none());
    if let Some(name) = missing {
        skipped(&format!("no {name}"));
    }
    missing.is_none()
}

/// Unpacks a released program into `folder`. Reports the test as skipped if it cannot run here.
pub fn program(name: &str, folder: &Path) -> Option<PathBuf> {
    if !cfg!(all(target_arch = "x86_64", target_os = "linux")) {
        skipped("the released programs are for Linux on x86-64");
        return None;
    }
    unpack(&released(&format!("{name}.xz")), folder.join(name))
}

/// The `flexlog` program in `FLEXLOG_RELEASED_BINARIES`, or else that of the first release, unpacked into `folder` if
/// necessary. Reports the test as skipped if neither can run here.
pub fn latest_program(folder: &Path) -> Option<PathBuf> {
    let latest = std::env::var_os("FLEXLOG_RELEASED_BINARIES").map(|binaries| Path::new(&binaries).join("flexlog"));
    match latest {
        Some(path) if path.is_file() => Some(path),
        Some(path) if path.with_extension("xz").is_file() => unpack(&path.with_extension("xz"), folder.join("flexlog")),
        _ => program("flexlog", folder),
    }
}

fn unpack(archive: &Path, path: PathBuf) -> Option<PathBuf> {
    if !has(&["xz"]) {
        return None;
    }
    // Only the child opens the file. If this process did, another thread's fork could inherit the descriptor, and the
    // program could not start while that is open ("Text file busy").
    let mut unpack = Command::new("sh");
    unpack.args(["-c", r#"xz -dc "$0" >"$1""#]).arg(archive).arg(&path);
    assert!(unpack.status().unwrap().success());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    Some(path)
}
