//! The paths of our own programs and of installed ones.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use parking_lot::Mutex;

/// The path of the `flexlog` command of this build, or the one that `FLEXLOG_PROGRAM` names.
pub fn binary() -> &'static str {
    static PATH: LazyLock<PathBuf> =
        LazyLock::new(|| std::env::var_os("FLEXLOG_PROGRAM").map_or_else(|| program("flexlog"), PathBuf::from));
    PATH.to_str().unwrap()
}

/// The path of one of our programs, of any package. It is built first if it is missing.
pub fn program(name: &str) -> PathBuf {
    match std::env::var_os(format!("CARGO_BIN_EXE_{name}")) {
        Some(path) => path.into(),
        None => built(profile_folder().join(name), &["--bin", name]),
    }
}

/// The path of an example of this build. It is built first if it is missing: cargo builds no examples for `--test NAME`.
pub fn example(name: &str) -> PathBuf {
    built(profile_folder().join("examples").join(name), &["--example", name])
}

/// Finds a program on `PATH`.
pub fn tool(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?).map(|folder| folder.join(name)).find(|path| path.is_file())
}

/// Cargo's output folder for the running test, such as `target/debug`.
pub(crate) fn profile_folder() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    test.ancestors().find(|folder| folder.join(".cargo-lock").exists()).unwrap().to_owned()
}

fn built(path: PathBuf, target: &[&str]) -> PathBuf {
    static BUILDING: Mutex<()> = Mutex::new(());
    let _building = BUILDING.lock();
    if !path.exists() {
        let mut build = Command::new(env!("CARGO"));
        build.arg("build").args(target).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
        build.args(profile_folder().ends_with("release").then_some("--release"));
        let succeeded = build.status().unwrap().success();
        assert!(succeeded && path.exists(), "{} is missing, and {build:?} did not build it", path.display());
    }
    path
}
