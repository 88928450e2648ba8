//! The layout of `--help`: commands grouped by task, and examples on every page.

pub(super) mod examples;

use clap::Command;

use self::examples::Example;

const GROUPS: &[(&str, &[&str])] = &[
    ("RUN A CLUSTER", &["up", "serve", "cluster", "node"]),
    ("WRITE AND READ RECORDS", &["append", "read", "tail", "trim", "forget"]),
    ("MANAGE COLORS", &["colors", "info", "color"]),
    ("MONITOR AND DIAGNOSE", &["status", "transaction", "perf", "inspect", "verify"]),
    ("BACK UP AND RESTORE", &["backup", "restore"]),
    ("CONTROL ACCESS", &["rights", "token", "role", "limit", "audit", "cert"]),
    ("GET HELP", &["help", "man", "completions"]),
    ("RUN A CLUSTER FROM A TOPOLOGY FILE", &["config", "sequencer", "replica", "run", "drain", "metadata"]),
];
const NAME_WIDTH: usize = 13;

/// Adds the groups and examples to the top-level command, and wraps all help at `width` columns.
pub(super) fn decorate(command: Command, width: usize) -> Command {
    let header = *command.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}",
        grouped_commands(&command, width)
    );
    let all = examples::all();
    with_examples(command.help_template(template).term_width(width), examples::FIRST_STEPS.iter().copied(), width)
        .mut_subcommands(|subcommand| decorate_subcommand(subcommand, &all, width))
}

/// Scripts find the commands as in clap's own layout: the list ends at the first unindented line, and only a command's
/// name follows exactly two spaces. So headings stand in the second column, and separators are indented.
fn grouped_commands(command: &Command, width: usize) -> String {
    let (header, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let line_break = format!("\n  {:NAME_WIDTH$}", "");
    let mut groups = Vec::new();
    for (heading, names) in GROUPS {
        let mut group = format!("  {:NAME_WIDTH$}{header}{heading}{header:#}\n", "");
        for &name in *names {
            let about = match command.find_subcommand(name).and_then(Command::get_about) {
                Some(about) => about.to_string(),
                None if name == "help" => "Show a command's options and examples".to_owned(),
                // This build lacks the command's feature.
                None => continue,
            };
            let about = wrap(&about, width.saturating_sub(2 + NAME_WIDTH)).join(&line_break);
            group += &format!("  {literal}{name:NAME_WIDTH$}{literal:#}{about}\n");
        }
        groups.push(group);
    }
    groups.join("  \n")
}

fn decorate_subcommand(command: Command, of_parent: &[Example], width: usize) -> Command {
    let own = examples::narrow(of_parent, command.get_name());
    with_examples(command, own.iter().map(|example| example.line), width)
        .mut_subcommands(|subcommand| decorate_subcommand(subcommand, &own, width))
}

fn with_examples(command: Command, lines: impl Iterator<Item = &'static str>, width: usize) -> Command {
    let header = *command.get_styles().get_header();
    let mut text = format!("{header}Examples:{header:#}");
    for line in lines {
        text += "\n  ";
        // The backslash keeps a wrapped example one command. With the indentation it takes six columns.
        text += &wrap(line, width.saturating_sub(6)).join(" \\\n    ");
    }
    command.after_help(text)
}

/// Splits `text` at spaces into lines of at most `width` bytes, or of one word. clap does not wrap a template's text.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, FromArgMatches as _};

    use super::*;
    use crate::cli::{Cli, with_minus};

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut command = decorate(Cli::command(), usize::MAX);
        let help = command.render_help().to_string();
        let mut defined: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        defined.sort_unstable();

        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        if !cfg!(feature = "quic") {
            grouped.retain(|name| *name != "cert");
        }
        let list = help.split_once("\nCommands:\n").unwrap().1.lines().map_while(|line| line.strip_prefix("  "));
        let listed: Vec<_> = list.filter_map(|line| line.split(' ').next()).filter(|name| !name.is_empty()).collect();
        assert_eq!(listed, grouped, "{help}");
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn help_fits_a_narrow_terminal_and_keeps_its_words() {
        let [narrow, piped] = [60, usize::MAX].map(|width| decorate(Cli::command(), width).render_help().to_string());
        assert!(narrow.lines().all(|line| line.len() <= 60), "{narrow}");
        assert!(piped.lines().any(|line| line.len() > 60), "{piped}");
        assert!(narrow.split_whitespace().eq(piped.split_whitespace()), "{narrow}");
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        let root = decorate(with_minus(Cli::command()), usize::MAX);
        let mut parser = root.clone();
        let mut pending = vec![&root];
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands());
            let text = command.get_after_help().unwrap().to_string();
            assert!(text.lines().count() > 1, "`{}` has no example", command.get_name());
            for line in text.lines().skip(1) {
                let invocation = line.split('|').map(str::trim).find(|part| part.starts_with("flexlog ")).unwrap();
                let words = invocation.split(' ').take_while(|word| *word != ">");
                let parsed = parser.try_get_matches_from_mut(words).and_then(|matches| Cli::from_arg_matches(&matches));
                assert_eq!(parsed.err().map(|error| error.to_string()), None, "{line}");
            }
        }
    }
}
