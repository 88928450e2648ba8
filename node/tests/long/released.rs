//! What the first release (commit `ae97ad9`) stored opens whole, and its programs and this one's work with each other's
//! servers. What is in the folder `released` is as that release made it.

mod backups;
mod finalize;
mod headers;
mod learner;
mod retention;
#[cfg(feature = "quic")]
mod update;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use flexlog_client::{Client, Condition, Event, FeedOptions, PrevOutcome, Record, SeqNum, Tag};
use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::release::{has, program, released};
use flexlog_testkit::{On, Server, binary, example, folder, free_addresses, run, text, turn};

/// A folder as it was stored.
fn unpack(archive: &str, to: &Path) -> bool {
    if !has(&["tar", "zstd", "sha256sum"]) {
        return false;
    }
    let status = Command::new("tar").args(["--zstd", "-xf"]).arg(released(archive)).arg("-C").arg(to).status();
    assert!(status.unwrap().success());
    true
}

/// Runs `program` with these words at `address`; it must end well.
fn ask(program: &Path, address: &str, words: &[&str], input: &str) -> String {
    let mut command = Command::new(program);
    command.args(words).args(["--cluster", address]);
    let output = run(command, input.as_bytes());
    assert!(output.status.success(), "{} {words:?}: {}", program.display(), text(&output.stderr));
    text(&output.stdout)
}

/// Each color is as the release read it: its records, and the checksum of what `read --json` prints.
fn assert_whole(address: &str, expected: &str) {
    let expected = fs::read_to_string(released(expected)).unwrap();
    for line in expected.lines() {
        let [color, records, sum] = line.split('\t').collect::<Vec<_>>().try_into().unwrap();
        let read = ask(Path::new(binary()), address, &["read", color, "--json"], "");
        assert_eq!(read.lines().count().to_string(), records, "{color}");
        let summed = run(Command::new("sha256sum"), read.as_bytes());
        assert_eq!(text(&summed.stdout).split(' ').next(), Some(sum), "{color}");
    }
}

#[test]
fn a_folder_opens_whole() {
    let _turn = turn();
    for (archive, clean) in [("up.tar.zst", true), ("up-killed.tar.zst", false)] {
        let Some(folder) = folder(On::Disk) else { return };
        if !unpack(archive, folder.path()) {
            return;
        }
        let Some(flexlog) = program("flexlog", folder.path()) else { return };
        let data = folder.path().join("data");
        let server = Server::start(&data);
        assert_whole(&server.address, "up.expected.tsv");
        // A record with a time would bar the way back.
        ask(&flexlog, &server.address, &["append", "orders"], "one more");
        assert_eq!(server.run(&["tail", "orders", "--last", "1"]), "one more\n", "clean: {clean}");
        let (status, errors) = server.terminate();
        assert!(status.success(), "{errors}");
        let mut verify = Command::new(binary());
        verify.arg("verify").arg(&data);
        let verified = run(verify, b"");
        assert!(verified.status.success(), "{}{}", text(&verified.stdout), text(&verified.stderr));
        // Back to the release that made it.
        let server = up(&flexlog, &data);
        assert_eq!(server.run(&["tail", "orders", "--last", "1"]), "one more\n");
    }
}

#[test]
fn a_folder_grows_by_a_shard() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    if !unpack("up-killed.tar.zst", folder.path()) {
        return;
    }
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--shards", "2"]);
    assert_whole(&server.address, "up.expected.tsv");
    assert!(server.run(&["color", "create", "new", "--owner", "shard-2"]).contains("shard 2"));
    for color in ["orders", "new"] {
        server.run_with(&["append", color], b"one more");
        assert_eq!(server.run(&["tail", color, "--last", "1"]), "one more\n");
    }
    drop(server);

    // The released program would serve the first shard alone.
    let Some(flexlog) = program("flexlog", folder.path()) else { return };
    let journal = || fs::read(folder.path().join("data/metadata/journal")).unwrap();
    let (before, mut command) = (journal(), Command::new(flexlog));
    command.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(folder.path().join("data"));
    let Err((_, errors)) = Server::spawn(command) else { panic!("it has started") };
    assert!(errors.contains("format 4"), "{errors}");
    assert_eq!(journal(), before);
}

#[test]
fn the_release_is_refused_clearly_where_there_are_rights_and_keeps_them_off_while_it_runs() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    let Some(released) = program("flexlog", folder.path()) else { return };
    let refusal = |program: &Path, address: &str, words: &[&str]| {
        let mut command = Command::new(program);
        command.args(words).args(["--cluster", address]);
        text(&run(command, b"line\n").stderr)
    };
    let data = folder.path().join("data");
    let server = up(&released, &data);
    let said = refusal(Path::new(binary()), &server.address, &["rights", "enable"]);
    assert!(said.contains("does not support rights: update it"), "{said}");
    ask(Path::new(binary()), &server.address, &["append", "a", "--token", "any"], "line\n");
    server.terminate();

    let server = Server::start(&data);
    let token = server.run(&["rights", "enable"]);
    let said = refusal(&released, &server.address, &["append", "a"]);
    assert!(said.contains("not authenticated: this cluster checks rights"), "{said}");
    server.run(&["role", "grant", "anyone", "read", "a", "--token", token.trim()]);
    assert_eq!(ask(&released, &server.address, &["tail", "a"], ""), "line\n");
    server.terminate();

    let mut command = Command::new(released);
    command.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(data);
    let Err((_, errors)) = Server::spawn(command) else { panic!("it has started") };
    assert!(errors.contains("format 5"), "{errors}");
}

/// A server of another release.
fn up(flexlog: &Path, data: &Path) -> Server {
    let mut command = Command::new(flexlog);
    command.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(data);
    Server::spawn(command).unwrap_or_else(|(status, errors)| panic!("{status}: {errors}"))
}

/// Gets SIGTERM when dropped, not SIGKILL: an update stops cleanly, and a killed `cluster up` leaves its children.
struct Graceful(Process);

impl Graceful {
    fn start(command: Command) -> Self {
        Self(Process::launch(command))
    }

    fn wait_until_ready(&mut self) {
        self.0.wait_until_ready();
        assert!(self.0.announcement.starts_with("ready"), "{}", self.0.announcement);
    }
}

impl Drop for Graceful {
    fn drop(&mut self) {
        self.0.stop(Signal::TERM);
    }
}

/// Writes the released cluster's file with addresses that are free here; gives it, and that of the root.
fn topology(folder: &Path) -> (PathBuf, String) {
    let mut topology = fs::read_to_string(released("cluster.toml")).unwrap();
    let before = ["20110", "20111", "20112", "20121", "20122", "20123", "20124"];
    let addresses = free_addresses(before.len());
    for (port, address) in before.iter().zip(&addresses) {
        topology = topology.replace(&format!("127.0.0.1:{port}"), address);
    }
    let file = folder.join("cluster.toml");
    fs::write(&file, topology).unwrap();
    (file, addresses[0].clone())
}

#[test]
fn a_cluster_of_processes_opens_whole() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    if !unpack("cluster.tar.zst", folder.path()) {
        return;
    }
    let (file, root) = topology(folder.path());
    let mut command = Command::new(binary());
    command.args(["cluster", "up"]).arg(&file);
    let mut cluster = Graceful::start(command);
    cluster.wait_until_ready();
    assert_whole(&root, "cluster.expected.tsv");
}

/// As docs/operate/upgrade.md says it: while the cluster is in use, its replicas first, the root last; and back the other way. Its
/// writers are not updated, since records with times would bar the way back.
#[test]
fn a_cluster_is_updated_process_by_process_and_goes_back() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    let Some(released) = program("flexlog", folder.path()) else { return };
    let (file, root) = topology(folder.path());
    let places = [["replica", "1"], ["replica", "2"], ["replica", "3"], ["replica", "4"]].into_iter();
    let places: Vec<_> = places.chain([["sequencer", "left"], ["sequencer", "right"], ["sequencer", "root"]]).collect();
    let start = |program: &Path, place: [&str; 2]| {
        let mut command = Command::new(program);
        command.args(place).arg("--config").arg(&file);
        Graceful::start(command)
    };
    let mut processes: Vec<_> = places.iter().map(|place| Some(start(&released, *place))).collect();
    processes.iter_mut().flatten().for_each(Graceful::wait_until_ready);
    ask(&released, &root, &["color", "create", "wide", "--width", "2"], "");
    ask(&released, &root, &["color", "create", "narrow", "--owner", "left"], "");
    let mut lines = String::new();
    let there = places.iter().enumerate().map(|place| (Path::new(binary()), place));
    let back = places.iter().enumerate().rev().map(|place| (released.as_path(), place));
    for (program, (nth, place)) in there.chain(back) {
        processes[nth] = None;
        let mut process = start(program, *place);
        process.wait_until_ready();
        processes[nth] = Some(process);
        let line = format!("{place:?} by {}\n", program.display());
        for color in ["wide", "narrow"] {
            ask(&released, &root, &["append", color], &line);
        }
        lines += &line;
        for color in ["wide", "narrow"] {
            assert_eq!(ask(Path::new(binary()), &root, &["read", color], ""), lines, "{color}");
        }
    }
}

/// What users do with the command, by one program; another one reads what came of it.
fn work(writer: &Path, reader: &Path, address: &str) {
    let numbers = ask(writer, address, &["append", "lines", "--tag", "new"], "one\ntwo\nthree\n");
    let [one, two, _] = numbers.lines().collect::<Vec<_>>().try_into().unwrap();
    ask(writer, address, &["color", "create", "kept", "--max-age", "30d"], "");
    ask(writer, address, &["trim", "lines", one], "");
    for (words, said) in [
        (&["read", "lines", two][..], "two\n"),
        (&["read", "lines", "--tag", "new"], "two\nthree\n"),
        (&["tail", "lines", "--last", "1"], "three\n"),
    ] {
        assert_eq!(ask(reader, address, words, ""), said, "{words:?}");
    }
    let colors = ask(reader, address, &["colors"], "");
    assert!(colors.contains("lines") && colors.contains("kept"), "{colors}");
    assert!(ask(reader, address, &["status"], "").contains("serving"));
}

#[test]
fn released_programs_work_with_this_server() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (Some(client), Some(flexlog)) = (program("client", folder.path()), program("flexlog", folder.path())) else {
        return;
    };
    let server = Server::start(&folder.path().join("data"));
    for program in [client, example("released")] {
        let mut command = Command::new(&program);
        command.arg(&server.address);
        let output = run(command, b"");
        assert_eq!(text(&output.stdout).lines().last(), Some("ok"), "{}", text(&output.stderr));
    }
    work(&flexlog, Path::new(binary()), &server.address);
    assert_eq!(ask(&flexlog, &server.address, &["tail", "lines", "--last", "1"], ""), "three\n");
}

#[test]
fn released_programs_work_with_two_shards_in_one_process() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (Some(client), Some(flexlog)) = (program("client", folder.path()), program("flexlog", folder.path())) else {
        return;
    };
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--shards", "2"]);
    // The program names its colors by the time, and a name draws a shard.
    let is_on_second = |line: &str| line.contains(r#""shards":[2]"#) && !line.contains("-other");
    let has_met_second = (0..50).any(|_| {
        let output = Command::new(&client).arg(&server.address).output().unwrap();
        assert_eq!(text(&output.stdout).lines().last(), Some("ok"), "{}", text(&output.stderr));
        server.run(&["colors", "--json"]).lines().any(is_on_second)
    });
    assert!(has_met_second);
    server.run(&["color", "create", "lines", "--owner", "shard-2"]);
    server.run(&["color", "create", "wide", "--width", "2"]);
    work(&flexlog, &flexlog, &server.address);
    assert!(ask(&flexlog, &server.address, &["status", "--check"], "").contains("shard 2"));

    // Its reads of a wide color do not say which shard is meant.
    ask(&flexlog, &server.address, &["append", "wide"], "one\n");
    assert_eq!(server.run(&["read", "wide"]), "one\n");
    let read = Command::new(&flexlog).args(["read", "wide", "--cluster", &server.address]).output().unwrap();
    assert!(!read.status.success() && text(&read.stderr).contains("update the client"), "{read:?}");
}

#[test]
fn programs_of_now_work_with_the_released_server() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(flexlog) = program("flexlog", folder.path()) else { return };
    let server = up(&flexlog, &folder.path().join("data"));
    work(Path::new(binary()), &flexlog, &server.address);
    let mut client = Command::new(example("released"));
    client.arg(&server.address);
    let output = run(client, b"");
    assert_eq!(text(&output.stdout).lines().last(), Some("ok"), "{}", text(&output.stderr));
}

#[test]
fn with_the_released_server_an_append_is_durable_when_it_has_its_number() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(flexlog) = program("flexlog", folder.path()) else { return };
    let server = up(&flexlog, &folder.path().join("data"));
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let log = Client::connect(&server.address).await.unwrap().color("c").await.unwrap();
        let mut pending = log.submit(Record::new("paid").unwrap()).await.unwrap();
        pending.durable().await.unwrap();
        assert!(log.tail().await.unwrap() > pending.await.unwrap());
    });
    assert_eq!(server.run(&["read", "c"]), "paid\n");
}

#[test]
fn what_the_release_does_not_know_is_refused_by_name() {
    let _turn = turn();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(extended_guards());
}

async fn extended_guards() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let Some(flexlog) = program("flexlog", folder.path()) else { return };
    let (data, tag) = (folder.path().join("data"), Tag::new("a").unwrap());
    let log = async |server: &Server| Client::connect(&server.address).await.unwrap().color("c").await.unwrap();
    let server = up(&flexlog, &data);
    let tagged = log(&server).await.tag(tag.clone());
    let error = tagged.writer(None).await.unwrap_err().to_string();
    assert!(error.contains(&format!("ordered writers: update the node at {}", server.address)), "{error}");
    let number = tagged.append("payload").await.unwrap();
    let mut feed = tagged.log().feed(FeedOptions::from(number).without_payloads([tag.clone()])).await.unwrap();
    assert_eq!(feed.next().await.unwrap(), Event::Record { number, record: tagged.record("").unwrap() });
    server.terminate();

    let server = Server::start(&data);
    let twice = vec![Condition::Tag { tag, last: Some(number) }; 2];
    log(&server).await.append_batch_if(vec![tagged.record("new").unwrap()], &twice).await.unwrap();
    server.terminate();
    let mut back = Command::new(flexlog);
    back.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(&data);
    let (_, said) = Server::spawn(back).err().unwrap();
    assert!(said.contains("version 7") || said.contains("format 7"), "{said}");
    assert_eq!(Server::start(&data).run(&["read", "c"]), "payload\nnew\n");
}

async fn last_record(address: &str, color: &str) -> Record {
    let log = Client::connect(address).await.unwrap().existing_color(color).await.unwrap();
    match log.read_prev(SeqNum::MAX).await.unwrap() {
        PrevOutcome::Record { record, .. } => record,
        other => panic!("{other:?}"),
    }
}

#[test]
fn times_statistics_and_deletion_meet_the_release() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    let Some(flexlog) = program("flexlog", folder.path()).filter(|_| unpack("up.tar.zst", folder.path())) else {
        return;
    };
    let data = folder.path().join("data");
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        // The released server drops times, and says what it does not know.
        let server = up(&flexlog, &data);
        let client = Client::connect(&server.address).await.unwrap();
        let log = client.color("new").await.unwrap();
        log.append("untimed").await.unwrap();
        assert_eq!(last_record(&server.address, "new").await.time(), None);
        let errors =
            [log.stats().await.unwrap_err().to_string(), client.delete_color("new").await.unwrap_err().to_string()];
        assert!(errors.iter().all(|error| error.contains("update the replicas")), "{errors:?}");
        server.terminate();

        // What it stored is counted, and can be deleted.
        let server = Server::start(&data);
        let client = Client::connect(&server.address).await.unwrap();
        for (color, records) in [("orders", 511), ("trimmed", 60), ("bulk", 70)] {
            let stats = client.existing_color(color).await.unwrap().stats().await.unwrap();
            assert_eq!((stats.count, stats.last_time), (records, None), "{color}");
        }
        assert_eq!(client.delete_color("orders").await, Ok(true));
        server.kill();

        // To the release a tombstone is a color without a name, and it keeps it as it is.
        let server = up(&flexlog, &data);
        assert!(!ask(&flexlog, &server.address, &["colors"], "").contains("orders"));
        ask(&flexlog, &server.address, &["append", "orders"], "anew\n");
        assert_eq!(ask(&flexlog, &server.address, &["read", "orders"], ""), "anew\n");
        server.terminate();

        let server = Server::start(&data);
        let client = Client::connect(&server.address).await.unwrap();
        assert_eq!(client.status().await.unwrap().colors, client.colors().await.unwrap().len() as u64);
        let traced = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap();
        let record = Record::with_tags("timed", vec![Tag::new("t").unwrap()]).unwrap().with_trace_context(traced);
        client.color("orders").await.unwrap().append_record(record).await.unwrap();
        assert_eq!(ask(&flexlog, &server.address, &["read", "orders"], ""), "anew\ntimed\n");
        assert_eq!(ask(&flexlog, &server.address, &["tail", "orders", "--tag", "t"], ""), "timed\n");
        server.terminate();
        let mut back = Command::new(&flexlog);
        back.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(&data);
        let (_, said) = Server::spawn(back).err().unwrap();
        assert!(said.contains("version 7") || said.contains("format 7"), "{said}");
        assert_eq!(last_record(&Server::start(&data).address, "orders").await.trace_context(), Some(traced));
    });
}

/// Each shard has a replica of either release; then the released ones are updated.
#[test]
fn released_replicas_beside_new_ones_lose_times_and_no_records() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    let Some(released) = program("flexlog", folder.path()) else { return };
    let ((file, root), new) = (topology(folder.path()), Path::new(binary()));
    let start = |program: &Path, kind: &str, name: &str| {
        let mut command = Command::new(program);
        command.args([kind, name, "--config"]).arg(&file);
        Graceful::start(command)
    };
    let mut sequencers = ["root", "left", "right"].map(|name| start(&released, "sequencer", name));
    let mut updated = ["1", "3"].map(|name| start(new, "replica", name));
    let mut old = ["2", "4"].map(|name| start(&released, "replica", name));
    sequencers.iter_mut().chain(&mut updated).chain(&mut old).for_each(Graceful::wait_until_ready);
    ask(new, &root, &["color", "create", "wide", "--width", "2"], "");
    let mut lines = String::new();
    let mut append_and_read = |line: &str| {
        ask(new, &root, &["append", "wide"], line);
        lines += line;
        for reader in [new, &released, new, &released] {
            assert_eq!(ask(reader, &root, &["read", "wide"], ""), lines);
        }
    };
    append_and_read("one\n");
    append_and_read("two\n");
    drop(old);
    let mut others = ["2", "4"].map(|name| start(new, "replica", name));
    others.iter_mut().for_each(Graceful::wait_until_ready);
    append_and_read("three\n");
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        assert!(last_record(&root, "wide").await.time().is_some());
        // The released root keeps the tombstone.
        let client = Client::connect(&root).await.unwrap();
        assert_eq!(client.delete_color("wide").await, Ok(true));
        assert_eq!(client.colors().await.unwrap(), []);
    });
}
