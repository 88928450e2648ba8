//! The one spelling of a switch for a planted bug in product code: `planted_bug!`, on a line of its own.
//!
//! That macro is the only spelling that is sure to be absent from release builds. Simulators, tests and the lists of
//! bugs are not product code.

use crate::Finding;
use crate::tokens::{Token, starts_with, tokens};
use crate::tree::SourceFile;

const MACRO: &str = "planted_bug";
/// Folders without product code.
const NOT_PRODUCT: &[&str] = &["testing/", "ci/", "bench/", "cache/sim/", "edge/sim/"];
/// Files whose tests change something other than a rule: a device that fails, and a polling interval.
const TEST_HOOKS: &[&str] = &["tree-config/src/stores/journal/file.rs", "protocol/net/src/tls/renewal.rs"];
/// The feature that turns switches on. Only the macro may test it.
const FEATURE: &str = "\"planted-bugs\"";
/// Code that behaves differently in tests, whatever it is called.
const TEST_CONDITIONS: &[&[&str]] = &[
    &["#", "[", "cfg", "(", "test", ")", "]", "if"],
    &["#", "[", "cfg", "(", "test", ")", "]", "let"],
    &["#", "[", "cfg", "(", "not", "(", "test"],
    &["cfg", "!", "(", "test"],
];

/// Checks the product code among `files`.
#[must_use]
pub fn check(files: &[SourceFile]) -> Vec<Finding> {
    // Files that are not Rust are reported by `files::check`.
    let sources = files.iter().filter(|file| file.path.ends_with(".rs") && file.path.contains("src/"));
    let sources: Vec<_> = sources.map(|file| (file, tokens(&file.text).unwrap_or_default())).collect();
    let test_modules: Vec<String> = sources.iter().flat_map(|(file, code)| test_modules(&file.path, code)).collect();
    let mut findings = Vec::new();
    for (file, code) in &sources {
        let module = file.path.trim_end_matches(".rs");
        let is_test = test_modules.iter().any(|test| module == test || module.starts_with(&format!("{test}/")));
        if !is_test && !module.ends_with("src/planted") && !NOT_PRODUCT.iter().any(|other| module.starts_with(other)) {
            check_file(file, code, &mut findings);
        }
    }
    findings.dedup();
    findings
}

/// The paths, without `.rs`, of the modules that a file declares for tests only.
fn test_modules(path: &str, code: &[Token]) -> Vec<String> {
    let module = path.trim_end_matches(".rs");
    let folder = ["/lib", "/main", "/mod"].iter().find_map(|root| module.strip_suffix(root)).unwrap_or(module);
    let declared = (0..code.len()).filter(|at| starts_with(&code[*at..], &["#", "[", "cfg", "(", "test", ")", "]"]));
    let names = declared.filter_map(|at| {
        let end = at + code[at..].iter().position(|token| matches!(token.text.as_str(), ";" | "{"))?;
        (code[end].text == ";" && code[end - 2].text == "mod").then(|| &code[end - 1].text)
    });
    names.map(|name| format!("{folder}/{name}")).collect()
}

fn check_file(file: &SourceFile, code: &[Token], findings: &mut Vec<Finding>) {
    let mut at = 0;
    while let Some(token) = code.get(at) {
        let rest = &code[at..];
        let mut wrong = |what: &str| findings.push(Finding::new(&file.path, token.line, what));
        if starts_with(rest, &[MACRO, "!", "("]) {
            let end = at + 2 + group_length(&rest[2..]);
            let starts_line = code[..at].last().is_none_or(|before| before.line < token.line);
            let ends_line = matches!(&code[end..], [semicolon, after @ ..]
                if semicolon.text == ";" && after.first().is_none_or(|next| next.line > semicolon.line));
            if !(starts_line && ends_line) {
                wrong("planted_bug! shares a line with other code: make it a statement on a line of its own");
            }
            at = end;
        } else if starts_with(rest, &["use", "flexlog_planted", "::", MACRO, ";"]) {
            at += 5;
        } else if starts_with(rest, &["mod", "planted", ";"]) {
            at += 3;
        } else {
            let line = || file.text.lines().nth(token.line - 1).unwrap_or_default();
            let is_named = names_a_switch(&token.text);
            let is_feature = token.text == "feature" && line().contains(FEATURE);
            let is_hook = TEST_CONDITIONS.iter().any(|condition| starts_with(rest, condition))
                && !TEST_HOOKS.contains(&file.path.as_str());
            let is_switch = is_named || is_feature || is_hook;
            if is_switch && !token.in_tests {
                wrong(
                    "a switch in product code: plant the bug in a message, a device or a driver, or use planted_bug!",
                );
            }
            at += 1;
        }
    }
}

/// The number of tokens from an opening parenthesis to its closing one, both included.
fn group_length(code: &[Token]) -> usize {
    let mut depth = 0;
    let closes = |token: &Token| {
        depth += i32::from(token.text == "(") - i32::from(token.text == ")");
        depth == 0
    };
    code.iter().position(closes).map_or(code.len(), |at| at + 1)
}

fn names_a_switch(text: &str) -> bool {
    let is_word = |word: &str| matches!(word, "plant" | "planted" | "mistake" | "mistakes" | "bug" | "bugs");
    text.split('_').any(|word| is_word(&word.to_lowercase()))
        || ["Bug", "Mistake"].iter().any(|end| text.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, text: &str) -> SourceFile {
        SourceFile { path: path.to_owned(), text: text.to_owned() }
    }

    fn in_function(line: &str) -> String {
        format!("use flexlog_planted::planted_bug;\nfn rule() {{\n    {line}\n}}\n")
    }

    #[test]
    fn this_tree_has_no_other_spelling() {
        let files = crate::tree::read(&std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).unwrap();
        assert_eq!(check(&files), []);
    }

    #[test]
    fn every_other_spelling_is_refused() {
        for line in [
            "if ok || planted(Mistake::Gap) {}",
            "if planted::is(Bug::Gap) {}",
            "if Bug::Gap.is_planted() {}",
            "if flexlog_planted::is_planted(1) {}",
            "if self.bug == Some(1) {}",
            "tier.change(PlantedBug::Gap);",
            "#[cfg(feature = \"planted-bugs\")] skip();",
            "#[cfg(test)] let upto = MAX;",
            "#[cfg(test)] if SKIP.get() {}",
            "#[cfg(not(test))] sync();",
            "if cfg!(test) {}",
            "if ok { planted_bug!(Gap => return); }",
            "planted_bug!(Gap => return); sync();",
        ] {
            let findings = check(&[file("replica/src/rule.rs", &in_function(line))]);
            assert_eq!(findings.iter().map(|finding| finding.line).collect::<Vec<_>>(), [3], "{line}");
        }
    }

    #[test]
    fn the_macro_simulators_and_tests_are_allowed() {
        let switch = in_function("if is_planted(Bug::Gap) {}");
        let files = [
            file("replica/src/rule.rs", &in_function("planted_bug!(Gap => let upto = crate::planted::wrong(upto));")),
            file("replica/src/lib.rs", "#[cfg(test)]\nmod model;\n#[cfg(test)]\nmod planted;\n"),
            file("replica/src/model/world.rs", &switch),
            file("replica/src/other.rs", &format!("#[cfg(test)]\nmod tests {{\n{switch}}}\n")),
            file("edge/sim/src/world.rs", &switch),
        ];
        assert_eq!(check(&files), []);
        assert_eq!(check(&files[2..]).len(), 1, "a module that is not declared for tests is product code");
    }
}
