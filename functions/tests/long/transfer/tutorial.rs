//! The tutorial for Rust, as it is written. Its `text` blocks are the output of `curl`, and its `log` blocks the
//! shop's.

use std::collections::HashMap;
use std::path::PathBuf;
use std::process::Command;

use flexlog_testkit::process::Process;
use flexlog_testkit::{example, free_port, memory_folder, outcome, require, until};

const PAGE: &str = include_str!("../../../../docs/start/functions.md");
const PROGRAM: &str = include_str!("../../../../examples/order.rs");
const PLACEHOLDERS: [&str; 4] = ["PID", "PROMISE", "KEY", "ID"];

/// The code blocks of a page, each with its language.
fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap())
}

/// The current values of the placeholders.
#[derive(Default)]
struct Values(HashMap<&'static str, String>);

impl Values {
    /// Compares output with a line of the page, and keeps what stands in the place of its placeholder.
    fn matches(&mut self, expected: &str, actual: &str) -> bool {
        let Some(name) = PLACEHOLDERS.into_iter().find(|name| expected.contains(name)) else {
            return expected == actual;
        };
        let (before, after) = expected.split_once(name).unwrap();
        let value = actual.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
        self.0.extend(value.map(|value| (name, value.to_owned())));
        value.is_some()
    }

    fn fill_in(&self, command: &str) -> String {
        let names = PLACEHOLDERS.into_iter().filter(|name| command.contains(name));
        names.take(1).fold(command.to_owned(), |command, name| command.replace(name, &self.0[name]))
    }
}

#[test]
fn the_tutorials_program_is_the_example() {
    let (_, program) = blocks(PAGE).find(|(language, _)| language.starts_with("rust")).unwrap();
    assert_eq!(program, &PROGRAM[PROGRAM.find("use ").unwrap()..]);
}

#[test]
fn the_tutorial_prints_what_it_says() {
    let Some(_) = require("curl", "curl") else { return };
    let folder = memory_folder();
    let page = PAGE.replace("127.0.0.1:8080", &format!("127.0.0.1:{}", free_port()));
    let mut values = Values::default();
    let mut shops: Vec<Process> = Vec::new();
    let printed = |shops: &[Process]| shops.iter().map(Process::output).collect::<String>();
    let mut lines_seen = 0;
    let mut responses = Vec::new();
    for (language, line) in blocks(&page).flat_map(|(language, block)| block.lines().map(move |line| (language, line)))
    {
        match (language, line.strip_prefix("cargo run -- ")) {
            ("sh", Some(address)) => {
                if let Some(killed) = shops.last_mut() {
                    killed.wait();
                }
                // ci/crates builds the program as the page says.
                let program = std::env::var_os("FLEXLOG_SHOP").map_or_else(|| example("order"), PathBuf::from);
                let mut shop = Command::new(program);
                shop.current_dir(folder.path()).arg(address);
                shops.push(Process::start(shop));
            }
            // Cargo has built the same program as an example.
            ("sh", None) if line.starts_with("cargo ") => {}
            ("sh", None) => {
                let mut shell = Command::new("bash");
                shell.args(["-c", &values.fill_in(line)]).env("no_proxy", "*");
                responses.extend(outcome(shell, "").unwrap().lines().map(str::to_owned));
            }
            ("text", _) => {
                let response = responses.remove(0);
                assert!(values.matches(line, &response), "expected {line}, got {response}");
            }
            ("log", _) => {
                let is_next =
                    || printed(&shops).lines().skip(lines_seen).position(|actual| values.matches(line, actual));
                lines_seen += 1 + until(line, is_next);
            }
            _ => {}
        }
    }
    assert_eq!(responses, [""; 0], "responses that the page does not show");
    let printed = printed(&shops);
    let payments: Vec<_> = printed.lines().filter_map(|line| Some(line.split_once(" with key ")?.0)).collect();
    assert_eq!(payments, ["charge 40", "charge 50", "refund 50"]);
}
