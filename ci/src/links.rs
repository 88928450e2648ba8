//! Links in Markdown files, and paths cited in any file, must lead to something that exists.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::Finding;
use crate::tree::SourceFile;

/// Checks the `files` of the tree at `root`.
///
/// In Markdown files it checks relative links with their anchors, and source paths in code spans. In all files it
/// checks paths of the manual's pages.
#[must_use]
pub fn check(root: &Path, files: &[SourceFile]) -> Vec<Finding> {
    let pages = files.iter().filter(|file| is_markdown(&file.path));
    let anchors = pages.map(|page| (page.path.as_str(), anchors(&page.text))).collect();
    let tree = Tree { root, files, anchors };
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| !is_release_fixture(&file.path)) {
        for (line, text) in (1..).zip(file.text.lines()) {
            let errors = cited_pages(text).filter_map(|page| tree.check_target(page).err());
            findings.extend(errors.map(|error| Finding::new(&file.path, line, error)));
        }
        if is_markdown(&file.path) {
            for (line, text) in prose(&file.text) {
                let links = links(text).filter_map(|link| tree.check_link(&file.path, link).err());
                let sources = code_spans(text).filter_map(|span| tree.check_source(span).err());
                findings.extend(links.chain(sources).map(|error| Finding::new(&file.path, line, error)));
            }
        }
    }
    findings.sort();
    findings.dedup();
    findings
}

struct Tree<'a> {
    root: &'a Path,
    files: &'a [SourceFile],
    /// The anchors of each Markdown file, by its path.
    anchors: BTreeMap<&'a str, BTreeSet<String>>,
}

impl Tree<'_> {
    /// Checks a link that is relative to the folder of `page`.
    fn check_link(&self, page: &str, link: &str) -> Result<(), String> {
        if link.starts_with('#') {
            return self.check_target(&format!("{page}{link}"));
        }
        let mut parts: Vec<&str> = page.split('/').collect();
        parts.pop();
        for part in link.split('/') {
            match part {
                "." => {}
                ".." => _ = parts.pop().ok_or_else(|| format!("{link} leaves the repository: correct the link"))?,
                _ => parts.push(part),
            }
        }
        self.check_target(&parts.join("/"))
    }

    /// Checks a path from the root, with an optional `#anchor`.
    fn check_target(&self, target: &str) -> Result<(), String> {
        let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
        if !self.root.join(path).exists() {
            return Err(format!("{path} does not exist: correct the path"));
        }
        if !anchor.is_empty() && !self.anchors.get(path).is_some_and(|anchors| anchors.contains(anchor)) {
            return Err(format!("{path} has no heading for #{anchor}: correct the anchor"));
        }
        Ok(())
    }

    /// Checks a code span if it is a source path. Pages may abbreviate a path by omitting its leading folders.
    fn check_source(&self, span: &str) -> Result<(), String> {
        if !span.chars().all(is_path_character) || span.starts_with(['/', '.']) {
            return Ok(());
        }
        let is_rust = Path::new(span).extension().is_some_and(|extension| extension == "rs");
        let is_in_tree = span.split_once('/').is_some_and(|(top, rest)| {
            !rest.is_empty() && self.files.iter().any(|file| file.path.starts_with(&format!("{top}/")))
        });
        if !is_rust && !is_in_tree {
            return Ok(());
        }
        let suffix = format!("/{span}");
        if self.root.join(span).exists() || self.files.iter().any(|file| file.path.ends_with(&suffix)) {
            return Ok(());
        }
        Err(format!("{span} does not exist: correct the path"))
    }
}

fn is_markdown(path: &str) -> bool {
    Path::new(path).extension().is_some_and(|extension| extension == "md")
}

/// Whether a file was recorded from a release, and so cites that release's pages.
fn is_release_fixture(path: &str) -> bool {
    path.starts_with("testing/released/") && path.contains("/surface/")
}

fn is_path_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "/._-".contains(character)
}

/// The lines outside fenced code blocks, numbered from 1.
fn prose(markdown: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_fenced = false;
    (1..).zip(markdown.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_fenced ^= is_fence;
        !is_fence && !is_fenced
    })
}

fn code_spans(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

/// The targets of the relative links and images in a line.
fn links(line: &str) -> impl Iterator<Item = &str> {
    let outside_code = line.split('`').step_by(2);
    let targets = outside_code.flat_map(|text| text.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains(':'))
}

/// The pages of the manual that a line names, each from the root and with its anchor.
fn cited_pages(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|character| !is_path_character(character) && character != '#');
    let paths = words.map(|word| word.trim_start_matches(['.', '/']).trim_end_matches('.'));
    paths.filter(|path| path.starts_with("docs/") && path.split('#').next().is_some_and(is_markdown))
}

/// The anchors that GitHub gives to the headings of a page.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (_, heading) in prose(markdown).filter(|(_, line)| line.starts_with('#')) {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let slug: String = title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect();
        let mut anchor = slug.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}
