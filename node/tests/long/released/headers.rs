//! Headers, more than eight tags and labels, beside the latest release that has none of them.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use flexlog_testkit::process::Guard;
use flexlog_testkit::{json_lines, outcome, release};

use super::*;

const WITH_HEADER: [&str; 4] = ["append", "a", "--header", "k=v"];
const WITH_LABEL: [&str; 5] = ["color", "create", "labeled", "--label", "k=v"];

fn command(program: &Path, address: &str, words: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(words).args(["--cluster", address]);
    command
}

#[track_caller]
pub(super) fn assert_refused(program: &Path, address: &str, words: &[&str], why: &str) {
    let said = outcome(command(program, address, words), "refused\n").unwrap_err();
    assert!(said.contains(why), "{words:?}: {said}");
}

/// Each object of a backup, with its bytes.
fn objects(backups: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = ["backups", "packs"].into_iter().flat_map(|kind| fs::read_dir(backups.join(kind))).flatten();
    entries.map(|entry| entry.unwrap().path()).map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

#[test]
fn an_older_client_reads_and_follows_records_without_their_headers() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(old) = release::flexlog("776c075", folder.path()) else { return };
    let data = folder.path().join("data");
    // The stores of a new cluster would have a later format from the start.
    up(&old, &data).terminate();
    let server = Server::start(&data);
    let header = format!("--header=k={}", "v".repeat(100_000));
    let tags: Vec<String> = (0..64).map(|nth| format!("--tag={nth}")).collect();
    let append: Vec<&str> = ["append", "a", &header].into_iter().chain(tags.iter().map(String::as_str)).collect();
    // Three times the credit of a subscription, which the client returns only for what it has received.
    let lines: String = (0..128).map(|nth| format!("{nth}\n")).collect();
    server.run_with(&append, lines.as_bytes());
    assert_eq!(ask(&old, &server.address, &["read", "a"], ""), lines);
    assert_eq!(ask(&old, &server.address, &["read", "a", "--tag", "63"], ""), lines);
    assert_eq!(ask(&old, &server.address, &["tail", "a", "--tag", "63", "--last", "1"], ""), "127\n");
    let first = json_lines(&ask(&old, &server.address, &["read", "a", "2.0", "--json"], "")).remove(0);
    assert_eq!((first["tags"].as_array().unwrap().len(), first.get("headers")), (8, None));

    let mut follow = command(&old, &server.address, &["tail", "a", "--from", "0.0", "--follow"]);
    let mut follower = Guard::spawn(follow.stdout(Stdio::piped()));
    let mut followed = BufReader::new(follower.stdout.take().unwrap()).lines().map(|line| line.unwrap() + "\n");
    assert_eq!(followed.by_ref().take(128).collect::<String>(), lines);
    server.run_with(&append, lines.as_bytes());
    assert_eq!(followed.take(128).collect::<String>(), lines);
    server.terminate();

    let mut back = Command::new(&old);
    back.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(&data);
    let (_, said) = Server::spawn(back).err().unwrap();
    assert!(said.contains("version 9") || said.contains("format 9"), "{said}");
}

#[test]
fn an_older_program_neither_takes_nor_restores_a_backup_with_headers() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(old) = release::flexlog("776c075", folder.path()) else { return };
    let backups = folder.path().join("backups");
    let destination = backups.to_str().unwrap();
    let server = Server::start(&folder.path().join("data"));
    server.run_with(&WITH_HEADER, b"line\n");
    assert_refused(&old, &server.address, &["backup", destination], "use the new one");
    assert_eq!(objects(&backups), [].into());

    server.run(&["backup", destination]);
    let before = objects(&backups);
    let empty = Server::start(&folder.path().join("empty"));
    for words in [&["restore", destination][..], &["backup", destination, "--keep", "1"]] {
        assert_refused(&old, &empty.address, words, "format 2");
    }
    assert_eq!((objects(&backups), empty.run(&["colors"])), (before, String::new()));
}

#[test]
fn an_older_server_refuses_headers_and_labels_and_serves_all_else() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(old) = release::flexlog("776c075", folder.path()) else { return };
    let server = up(&old, &folder.path().join("data"));
    let new = Path::new(binary());
    let backups = folder.path().join("backups");
    server.run_with(&["append", "a"], b"line\n");
    let check = |options: &[&str]| {
        let run = |words: &[&str]| server.run(&[words, options].concat());
        for words in [&WITH_HEADER[..], &WITH_LABEL, &["color", "labels", "a", "--set", "k=v"]] {
            assert_refused(new, &server.address, &[words, options].concat(), "upgrade the cluster");
        }
        assert_eq!(run(&["read", "a"]), "line\n");
        assert_eq!(run(&["color", "labels", "a"]), "");
        let mut listed = run(&["colors", "--json"]) + &run(&["color", "create", "a", "--json"]);
        listed += &run(&["info", "a", "--json"]);
        assert!(listed.contains(r#""name":"a""#) && !listed.contains("label"), "{listed}");
    };
    check(&[]);
    let admin = server.run(&["rights", "enable"]);
    let as_admin = |words: &[&str]| server.run(&[words, &["--token", admin.trim()]].concat());
    as_admin(&["backup", backups.to_str().unwrap()]);
    as_admin(&["role", "grant", "user", "read,append", "*"]);
    // The server denies requests that it does not know to anyone but an admin.
    check(&["--token", as_admin(&["token", "create", "user"]).trim()]);
}

#[test]
fn a_cluster_refuses_headers_and_labels_until_its_last_process_is_upgraded() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(old) = release::flexlog("776c075", folder.path()) else { return };
    let (file, root) = topology(folder.path());
    let new = Path::new(binary());
    let start = |program: &Path, words: &str| {
        let mut command = Command::new(program);
        command.args(words.split(' ')).arg("--config").arg(&file);
        Graceful::start(command)
    };
    let upgraded = ["sequencer root", "sequencer left", "sequencer right", "replica 1", "replica 2", "replica 3"];
    let mut upgraded = upgraded.map(|words| start(new, words));
    let mut last = start(&old, "replica 4");
    upgraded.iter_mut().chain([&mut last]).for_each(Graceful::wait_until_ready);
    let address = last.0.announcement.split_whitespace().last().unwrap().to_owned();
    for words in [&WITH_HEADER[..], &WITH_LABEL] {
        assert_refused(new, &root, words, &format!("upgrade the processes at {address}"));
    }
    ask(new, &root, &["append", "a"], "plain\n");
    drop(last);
    let mut last = start(new, "replica 4");
    last.wait_until_ready();
    ask(new, &root, &WITH_HEADER, "with a header\n");
    ask(new, &root, &WITH_LABEL, "");
    assert_eq!(ask(&old, &root, &["read", "a"], ""), "plain\nwith a header\n");
    assert_eq!(ask(new, &address, &["color", "labels", "labeled"], ""), "k=v\n");
}
