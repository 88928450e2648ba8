//! Options that name a small file refuse a huge one, in all four programs.

use std::fs::File;
use std::process::Command;

use flexlog_testkit::{On, Server, folder, program, run, text};

#[test]
fn an_oversized_file_is_refused_with_its_name_and_the_limit() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(&folder.path().join("data"));
    server.run_with(&["append", "events"], b"one\n");
    File::create(folder.path().join("huge")).unwrap().set_len(17 << 20).unwrap();
    for (line, limit) in [
        ("flexlog colors --cluster ADDRESS --token-file", "16 MiB"),
        #[cfg(feature = "quic")]
        ("flexlog colors --cluster ADDRESS --ca", "16 MiB"),
        ("flexlog up --listen 127.0.0.1:0 --http 127.0.0.1:0 --http-cert", "16 MiB"),
        ("flexlog config check", "16 MiB"),
        ("flexlog forget events --cluster ADDRESS --file", "64 bytes"),
        ("flexlog-functions ls --worker ADDRESS --token-file", "16 MiB"),
        ("flexlog-cache-site token --who ann --key", "16 MiB"),
        ("flexlog-edge edge --primary ADDRESS --listen 127.0.0.1:0 --routes", "16 MiB"),
    ] {
        let line = line.replace("ADDRESS", &server.address);
        let (name, words) = line.split_once(' ').unwrap();
        let mut command = Command::new(program(name));
        command.args(words.split(' ')).arg("huge").current_dir(folder.path());
        let output = run(command, b"");
        let says = text(&output.stderr);
        assert!(!output.status.success() && says.contains("huge") && says.contains(limit), "{line}: {says}");
    }
}

#[test]
fn a_list_of_tags_is_read_line_by_line() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    server.run_with(&["append", "events"], b"one\n");
    let forget = ["forget", "events", "--file", "-"];
    let output = server.run_with(&forget, "\u{feff}a\r\n \nb\rc".as_bytes());
    assert_eq!(text(&output.stdout), "forgot 3 tags of events\n");
    let says = server.fails(&forget, format!("a\r\nb\r{}", "x".repeat(65)).as_bytes(), 1);
    assert!(says.contains("standard input, line 3"), "{says}");
}
