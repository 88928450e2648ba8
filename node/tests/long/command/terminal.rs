//! The command on a pseudo-terminal, which `script` gives it.

use std::io::{BufRead as _, Write as _};
use std::path::Path;
use std::process::Command;

use flexlog_testkit::{Server, binary, skipped, text, tool};
use rustix::process::{Pid, Signal, kill_process};

use super::{Running, cluster};

const ESCAPE: char = '\u{1b}';

/// Starts a line of the shell on a terminal. `None` where that cannot be done.
pub fn on_terminal(server: &Server, line: &str) -> Option<Running> {
    let Some(script) = tool("script") else {
        skipped("no `script` on this machine");
        return None;
    };
    let path = std::env::join_paths([Path::new(binary()).parent().unwrap(), Path::new("/usr/bin"), Path::new("/bin")]);
    let mut command = Command::new(script);
    command.args(["--quiet", "--return", "--command", line, "/dev/null"]).env_clear();
    command.env("PATH", path.unwrap()).env("TERM", "xterm").env("FLEXLOG_CLUSTER", &server.address);
    Some(Running::start(command))
}

/// All that is yet to be shown.
pub fn screen(mut running: Running) -> String {
    std::io::read_to_string(&mut running.output).unwrap().replace("\r\n", "\n")
}

/// Waits until these words are shown.
pub fn shows(running: &mut Running, words: &str) {
    let mut shown = Vec::new();
    while !shown.ends_with(words.as_bytes()) {
        let read = running.output.read_until(*words.as_bytes().last().unwrap(), &mut shown).unwrap();
        assert!(read > 0, "it has ended without '{words}': {}", text(&shown));
    }
}

#[test]
fn colours_are_for_terminals_that_want_them() {
    let Some((server, _folder)) = cluster() else { return };
    server.run_with(&["append", "a"], b"one\n");
    server.run_with(&["append", "b"], b"two\n");
    let shown = |line| on_terminal(&server, line).map(screen);
    let Some(coloured) = shown("flexlog tail a b") else { return };
    assert_eq!(coloured, "\x1b[36ma\x1b[0m\tone\n\x1b[35mb\x1b[0m\ttwo\n");
    assert_eq!(shown("NO_COLOR= flexlog tail a b").unwrap(), coloured);
    for line in ["NO_COLOR=1 flexlog tail a b", "TERM=dumb flexlog tail a b", "flexlog tail a b | cat"] {
        assert_eq!(shown(line).unwrap(), "a\tone\nb\ttwo\n", "{line}");
    }
    for line in ["flexlog colors", "flexlog tail none"] {
        assert!(shown(line).unwrap().starts_with("\x1b[1m"), "{line}");
    }
    for line in ["flexlog tail a b --json", "flexlog tail none 2>&1 | cat", "flexlog status"] {
        assert!(!shown(line).unwrap().contains(ESCAPE), "{line}");
    }
}

#[test]
fn records_and_names_do_not_control_the_terminal() {
    let Some((server, _folder)) = cluster() else { return };
    let payload = b"\x1b]0;title\x07\r\nb\tforged \xc2\x9b2J \xe2\x80\xae \xc3\xbc \x7f";
    server.run_with(&["append", "a", "--raw"], payload);
    server.run_with(&["append", "b\u{202e}", "--raw"], b"\x9b\xff");
    let shown = |line: &str| on_terminal(&server, &format!("export NO_COLOR=1; {line}")).map(screen);
    let Some(both) = shown("flexlog tail a b\u{202e}") else { return };
    let escaped = "\\x1b]0;title\\x07\\r\\nb\tforged \\u{9b}2J \\u{202e} \u{fc} \\x7f\n";
    assert_eq!(both, format!("a\t{escaped}b\\u{{202e}}\t\\x9b\\xff\n"));
    assert_eq!(shown("flexlog read a --numbers").unwrap(), format!("1.0\t{escaped}"));
    assert!(shown("flexlog colors").unwrap().contains("b\\u{202e}  ("));
    let json = shown("flexlog read a --json --text").unwrap();
    assert!(!json.trim_end().contains(|c: char| c.is_control() || c == '\u{202e}'), "{json:?}");
    assert_eq!(flexlog_testkit::json_lines(&json)[0]["payload"], text(payload));
    for line in ["flexlog tail \"$(printf '\\033[2J')\"", "flexlog trim a 1.0 --tag \"$(printf '\\033[2J')\""] {
        let said = shown(line).unwrap();
        assert!(said.contains("[2J") && !said.contains(ESCAPE), "{said:?}");
    }
    // A pipe gets the bytes.
    assert_eq!(server.run_with(&["read", "a", "--numbers"], b"").stdout, [&b"1.0\t"[..], payload, b"\n"].concat());
}

#[test]
fn a_long_append_shows_how_far_it_is_and_what_it_waits_for() {
    let Some((server, folder)) = cluster() else { return };
    let fifo = folder.path().join("input");
    rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
    let Some(mut append) = on_terminal(&server, &format!("flexlog append a --quiet --file {}", fifo.display())) else {
        return;
    };
    let mut input = std::fs::File::create(&fifo).unwrap();
    input.write_all("line\n".repeat(1234).as_bytes()).unwrap();
    shows(&mut append, "1,234 records");
    let pid = Pid::from_raw(server.pid().cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    input.write_all(b"one more\n").unwrap();
    shows(&mut append, "waiting for the cluster");
    kill_process(pid, Signal::CONT).unwrap();
    drop(input);
    let rest = screen(append);
    assert!(rest.ends_with("\x1b[2K"), "the bar is erased: {rest:?}");
    assert_eq!(server.run(&["tail", "a", "--last", "1", "--numbers"]), "1.1234\tone more\n");
}

#[test]
fn a_terminal_gets_typo_warnings_and_the_progress_of_perf() {
    let Some((server, _folder)) = cluster() else { return };
    server.run(&["color", "create", "orders"]);
    let shown = |line| on_terminal(&server, line).map(screen);
    let Some(typo) = shown("echo one | flexlog append odrers") else { return };
    assert!(typo.contains("did you mean 'orders'?"), "{typo}");
    assert_eq!(server.run(&["read", "odrers"]), "one\n");
    assert!(!shown("echo one | flexlog append orders2").unwrap().contains("did you mean"));
    assert!(shown("flexlog perf --records 10").unwrap().contains("append ["));
    assert!(!shown("flexlog perf --records 10 --no-progress").unwrap().contains("append ["));
}
