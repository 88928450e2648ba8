//! A mistyped color gets a suggestion.

use flexlog_testkit::{On, Server, folder, run, text};

#[test]
fn every_command_suggests_the_intended_color() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(&folder.path().join("data"));
    server.run_with(&["append", "orders"], b"one\n");
    server.run(&["backup", folder.path().join("backups").to_str().unwrap()]);
    for line in [
        "append odrers --no-create",
        "read odrers",
        "tail orders odrers",
        "trim odrers 1.0",
        "forget odrers",
        "info odrers --json",
        "color set odrers --max-age 1d",
        "color labels odrers",
        "color move odrers --shard 1",
        "color move odrers --cancel",
        "color delete odrers --yes",
        "backup backups --color odrers",
        "restore backups --color odrers",
    ] {
        let mut command = server.command(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(folder.path());
        let output = run(command, b"");
        assert!(output.status.code() == Some(1) && output.stdout.is_empty(), "{line}: {output:?}");
        assert!(text(&output.stderr).contains("did you mean 'orders'?"), "{line}: {output:?}");
    }
    assert!(!server.fails(&["read", "stock"], b"", 1).contains("did you mean"));
    assert_eq!(text(&server.run_with(&["append", "odrers"], b"one\n").stderr), "");
}

#[test]
fn a_hidden_color_is_not_suggested() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    server.run(&["color", "create", "b/orders"]);
    let admin = server.run(&["rights", "enable"]);
    server.run(&["role", "grant", "anyone", "read", "a/", "--token", admin.trim()]);
    assert!(server.fails(&["read", "a/orders", "--token", admin.trim()], b"", 1).contains("b/orders"));
    assert!(!server.fails(&["read", "a/orders"], b"", 1).contains("b/orders"));
}
