//! The programs create files and folders only through `flexlog_protocol::disk::private`, which keeps other users out.

use crate::Finding;
use crate::files::is_test_file;
use crate::tokens::{starts_with, tokens};
use crate::tree::SourceFile;

/// The paths that begin with these may create files themselves.
const EXEMPT: &[&str] = &[
    // Not part of a program.
    "bench/",
    "cache/sim/",
    "ci/",
    "edge/sim/",
    "examples/",
    "testing/",
    // The rule's own code.
    "protocol/src/disk.rs",
    "protocol/src/disk/private.rs",
    // The cache's client is portable, and has none of the log's crates. It sets the same modes.
    "cache/src/client/disk.rs",
    // Manual pages are for all users.
    "node/src/cli/manual.rs",
];

/// Calls that leave the mode to the umask. Options that begin with `private::options()` need no `create`.
const CREATIONS: &[&[&str]] = &[
    &["create_dir"],
    &["create_dir_all"],
    &["DirBuilder"],
    &["File", "::", "create"],
    &["File", "::", "create_new"],
    &["fs", "::", "copy"],
    &["fs", "::", "write"],
    &["OFlags", "::", "CREATE"],
    &[".", "create", "(", "true"],
    &[".", "create_new", "(", "true"],
];

/// Checks the sources of the programs and libraries, without their tests.
#[must_use]
pub fn check(files: &[SourceFile]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in files {
        let path = file.path.as_str();
        let is_source = path.ends_with(".rs") && path.contains("/src/") && !is_test_file(path);
        if !is_source || EXEMPT.iter().any(|prefix| path.starts_with(prefix)) {
            continue;
        }
        // What is no Rust is found by `files::check`.
        let mut code = tokens(&file.text).unwrap_or_default();
        code.retain(|token| !token.in_tests);
        let has = |word: &str| code.iter().any(|token| token.text == word);
        // redb creates a missing file itself, so its caller must do that first.
        let has_open_database = has("redb") && !has("private") && !has("PendingFile");
        for (at, token) in code.iter().enumerate() {
            if CREATIONS.iter().any(|call| starts_with(&code[at..], call))
                || has_open_database && starts_with(&code[at..], &["create", "("])
            {
                let what = "other users could read what this creates: use `flexlog_protocol::disk::private`";
                findings.push(Finding::new(path, token.line, what));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creations_that_follow_the_umask_are_found() {
        for (text, count) in [
            ("fn f() { std::fs::write(path, bytes); }", 1),
            ("fn f() { File::options().create(true).open(path); }", 1),
            ("use redb::Database; fn f() { Database::builder().create(path); }", 1),
            ("fn f() { private::options().append(true).open(path); }", 0),
            ("#[cfg(test)] mod tests { fn f() { fs::create_dir(path); } }", 0),
        ] {
            let file = SourceFile { path: "node/src/a.rs".to_owned(), text: text.to_owned() };
            assert_eq!(check(&[file]).len(), count, "{text}");
        }
    }
}
