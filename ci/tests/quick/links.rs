//! The links and cited paths of the project, and of small trees with one broken link each.

use std::fs;
use std::path::Path;

use flexlog_ci::{Finding, links, tree};

/// Spelled in parts, so that this file cites no page itself.
const MANUAL: &str = concat!("do", "cs");

fn check(root: &Path) -> Vec<Finding> {
    links::check(root, &tree::read(root).unwrap())
}

/// Checks a tree with one page, one source file, and `text` in `file`.
fn check_with(file: &str, text: &str) -> Vec<Finding> {
    let root = tempfile::tempdir().unwrap();
    let page = "# Title\n\n## The `up` command, again\n\n## Title\n\n```sh\n# comment\n```\n";
    for (path, text) in [(format!("{MANUAL}/page.md").as_str(), page), ("node/src/lib.rs", ""), (file, text)] {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    check(root.path())
}

#[test]
fn every_link_and_cited_path_of_the_project_exists() {
    let findings = check(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap());
    let lines: Vec<String> = findings.iter().map(Finding::to_string).collect();
    assert!(lines.is_empty(), "\n{}", lines.join("\n"));
}

#[test]
fn planted_broken_links_are_caught() {
    for (file, text) in [
        ("README.md", "[a](missing.md)".to_owned()),
        ("README.md", "![a](missing.svg)".to_owned()),
        ("README.md", "[`a`](#missing)".to_owned()),
        ("README.md", "[a](../README.md)".to_owned()),
        ("README.md", format!("[a]({MANUAL}/page.md#comment)")),
        ("node/README.md", format!("[a]({MANUAL}/page.md)")),
        ("README.md", "see `node/src/missing.rs`".to_owned()),
        ("README.md", "see `node/missing`".to_owned()),
        ("README.md", "see `ib.rs`".to_owned()),
        ("node/src/a.rs", format!("// See {MANUAL}/missing.md.")),
        ("ci/script", format!("cat ../{MANUAL}/page.md#missing")),
    ] {
        let findings = check_with(file, &text);
        assert_eq!(findings.len(), 1, "{file}: {text}\n{findings:?}");
        assert_eq!((findings[0].file.as_str(), findings[0].line), (file, 1));
    }
}

#[test]
fn intact_links_pass() {
    for (file, text) in [
        ("README.md", format!("[a]({MANUAL}/page.md#the-up-command-again) [b]({MANUAL}/page.md#title-1) [c](node)")),
        ("node/README.md", format!("# Here\n[a](../{MANUAL}/page.md) [b](#here) [c](https://example.com/x.md)")),
        ("README.md", "`node/src/lib.rs`, `src/lib.rs`, `node/src/`, `shop/orders`, `[a](missing.md)`".to_owned()),
        ("README.md", "```\n[a](missing.md)\n```".to_owned()),
        ("node/src/a.rs", format!("// See {MANUAL}/page.md.")),
    ] {
        assert_eq!(check_with(file, &text), [], "{file}: {text}");
    }
}
