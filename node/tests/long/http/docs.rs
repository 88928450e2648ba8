//! The examples of docs/reference/http.md, run as they are written.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use super::{Node, place};

/// `…` stands for anything.
fn is_like(line: &str, pattern: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('…') else { return line == pattern };
    line.strip_prefix(start)
        .is_some_and(|line| (0..=line.len()).any(|at| line.get(at..).is_some_and(|end| is_like(end, rest))))
}

#[test]
fn the_examples_print_what_the_manual_says() {
    let Some(folder) = place() else { return };
    let node = Node::up(&folder.path().join("data"), &[]);
    let blocks = include_str!("../../../../docs/reference/http.md").split("```console").skip(1);
    let examples: Vec<_> = blocks.flat_map(|block| block.split("```").next().unwrap().split("\n$ ").skip(1)).collect();
    assert!(examples.len() >= 15);
    for example in examples {
        let mut expected = example.trim_end().lines();
        let command = expected.next().unwrap().replace("127.0.0.1:8480", node.authority());
        let mut shell = Command::new("bash");
        shell.args(["-o", "pipefail", "-c", &command]).current_dir(folder.path()).env("no_proxy", "*");
        let mut child = shell.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let mut printed = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        for pattern in expected {
            let line = printed.next().unwrap_or_else(|| panic!("{command}: no line for {pattern}"));
            assert!(is_like(&line, pattern), "{command}\nprinted  {line}\nexpected {pattern}");
        }
        // A follower does not end.
        if command.starts_with("curl -sN") {
            child.kill().unwrap();
            child.wait().unwrap();
        } else {
            assert_eq!((printed.next(), child.wait().unwrap().code()), (None, Some(0)), "{command}");
        }
    }
}
