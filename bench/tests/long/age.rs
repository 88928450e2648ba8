//! The refusals of `bench age`. `ci/full` runs the benchmark itself.

use std::process::Command;

#[test]
fn a_run_without_lines_or_space_is_refused() {
    for (options, reason) in [(["--lines", "/dev/null"], "no lines"), (["--megabytes", "4000000000"], "MB free")] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_bench"));
        let output = command.args(["age", "--disk", env!("CARGO_TARGET_TMPDIR")]).args(options).output().unwrap();
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
    }
}
