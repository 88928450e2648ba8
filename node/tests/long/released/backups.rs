//! Backups beside the commands of 0.1.1 and 0.1.2.

use flexlog_testkit::{json_lines, release, until};

use super::finalize::contents;
use super::headers::assert_refused;
use super::*;

#[test]
fn backups_are_compressed_only_after_finalizing() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(old) = release::flexlog(release::V0_1_2, folder.path()) else { return };
    let [data, other, backups] = ["data", "other", "backups"].map(|name| folder.path().join(name));
    let destination = backups.to_str().unwrap();
    let lines: String = (0..2000).map(|nth| format!("INFO request {nth} finished in {} ms\n", nth % 97)).collect();
    up(&old, &data).terminate();
    let server = Server::start(&data);
    let added_bytes = || {
        server.run_with(&["append", "a"], lines.as_bytes());
        json_lines(&server.run(&["backup", destination, "--json"]))[0]["new_bytes"].as_u64().unwrap()
    };
    assert!(added_bytes() > lines.len() as u64);
    let previous = up(&old, &other);
    ask(&old, &previous.address, &["restore", destination], "");
    assert_eq!(previous.run(&["read", "a"]), lines);
    previous.run(&["color", "delete", "a", "--yes"]);

    server.run(&["cluster", "finalize", "--yes"]);
    assert!(added_bytes() < lines.len() as u64 / 4);
    let before = contents(&backups);
    for words in [&["restore", destination][..], &["backup", destination], &["backup", destination, "--keep", "1"]] {
        assert_refused(&old, &previous.address, words, "use a newer flexlog");
    }
    assert!(contents(&backups) == before);
    // Only the command reads a backup, which now has both kinds of chunks.
    previous.run(&["restore", destination]);
    assert_eq!(previous.run(&["read", "a"]), lines.repeat(2));
}

#[test]
fn a_command_without_compaction_is_told_that_it_is_too_old() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(old) = release::flexlog(release::V0_1_1, folder.path()) else { return };
    let backups = folder.path().join("backups").display().to_string();
    let server = Server::start(&folder.path().join("data"));
    server.run(&["color", "create", "table", "--compact"]);
    ask(&old, &server.address, &["backup", &backups], "");
    server.run_with(&["append", "table", "--key-separator", "="], "key=value\n".repeat(100).as_bytes());
    until("the color is compacted", || server.run(&["read", "table"]).lines().count() < 100);
    assert_refused(&old, &server.address, &["backup", &backups], "this command is too old");
}
