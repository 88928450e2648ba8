//! Completions and the manual. `ci/package` tries them in more shells, and with `man`.

use std::process::Command;

use flexlog_testkit::{binary, run, skipped, text, tool};

use super::flexlog;

#[test]
fn bash_completes_commands_and_options() {
    let Some(bash) = tool("bash") else { return skipped("no `bash` on this machine") };
    let script = r#"source <("$0" completions bash)
        COMP_WORDS=(flexlog "$@") COMP_CWORD=$#
        _flexlog flexlog "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
        echo "${COMPREPLY[*]}""#;
    for (typed, completed) in [(&["ta"][..], "tail"), (&["color", "cr"], "create"), (&["tail", "--fo"], "--follow")] {
        let mut command = Command::new(&bash);
        command.args(["-c", script, binary()]).args(typed);
        let output = run(command, b"");
        assert_eq!(text(&output.stdout).trim(), completed, "{output:?}");
    }
}

#[test]
fn every_command_has_its_page() {
    let folder = tempfile::tempdir().unwrap();
    let pages = folder.path().join("man1");
    assert!(run(flexlog(&["man", "--dir", pages.to_str().unwrap()]), b"").status.success());
    let help = text(&run(flexlog(&["help"]), b"").stdout);
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let commands: Vec<_> = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
    assert!(commands.len() > 10, "{help}");
    for command in commands.into_iter().filter(|command| !["", "help"].contains(command)) {
        assert!(pages.join(format!("flexlog-{command}.1")).exists(), "{command}");
    }
    let page = text(&run(flexlog(&["man", "color", "create"]), b"").stdout);
    assert_eq!(page, std::fs::read_to_string(pages.join("flexlog-color-create.1")).unwrap());
    assert!(page.contains(r"\-\-max\-age") && page.contains("FLEXLOG_CLUSTER"), "{page}");
    assert_eq!(run(flexlog(&["man", "color", "paint"]), b"").status.code(), Some(2));
}
