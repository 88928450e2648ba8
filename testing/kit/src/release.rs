//! The files and programs of the first release.

use std::fs::{self, File};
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
    if !has(&["xz"]) {
        return None;
    }
    let path = folder.join(name);
    let mut unpack = Command::new("xz");
    unpack.arg("-dc").arg(released(&format!("{name}.xz"))).stdout(File::create(&path).unwrap());
    assert!(unpack.status().unwrap().success());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    Some(path)
}
