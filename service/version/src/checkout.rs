//! Asks git which commit a workspace is at.

use std::path::Path;
use std::process::Command;

/// The number of hexadecimal digits of a commit that are printed.
const DIGITS: usize = 7;

/// The state of a git checkout.
pub(crate) struct Checkout {
    /// The abbreviated commit of `HEAD`.
    pub(crate) commit: String,
    /// Absolute paths of existing files. At least one of them changes when `HEAD` moves.
    pub(crate) files: Vec<String>,
}

impl Checkout {
    /// The checkout whose root is the workspace of `package`. `None` without git or without `.git` in that root: a
    /// repository further up is another project, in which these sources were unpacked.
    pub(crate) fn of(package: &Path) -> Option<Self> {
        let root = package.ancestors().find(|folder| folder.join("Cargo.lock").is_file())?;
        let commit = rev_parse(root, &["--verify", "HEAD"])?.get(..DIGITS)?.to_owned();
        let branch = rev_parse(root, &["--symbolic-full-name", "HEAD"])?;
        // A branch that is packed has no file of its own until the next commit, which the reflog records.
        let names = ["HEAD", &branch, "logs/HEAD", "packed-refs", "reftable/tables.list"];
        let paths = names.iter().filter_map(|name| rev_parse(root, &["--git-path", name]));
        let paths = paths.map(|path| root.join(path)).filter(|path| path.is_file());
        let files = paths.filter_map(|path| path.into_os_string().into_string().ok()).collect();
        Some(Self { commit, files })
    }
}

fn rev_parse(root: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.current_dir(root).args(["--git-dir", ".git", "rev-parse"]).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}
