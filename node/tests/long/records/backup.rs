//! Backups and restores: what comes back, the cut under load, damage, kills, and where it all works.

mod archive;
mod destination;
mod https;
mod recovery;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use flexlog_client::{Client, ColorSpec, Condition, Log, Record, SeqNum};
use flexlog_protocol::TraceContext;
use flexlog_protocol::checksum::crc32c;
use flexlog_testkit::cluster::{Cluster, Plan};
use flexlog_testkit::s3::S3Server;
use flexlog_testkit::{On, Server, folder, json_lines, run, text};
use serde_json::{Value, json};

use super::{PATIENCE, connect, create, incompressible, read_all, start, tag, wide};

fn path(root: &Path, name: &str) -> String {
    root.join(name).display().to_string()
}

/// The object that a command prints with `--json`.
fn said(server: &Server, args: &[&str]) -> Value {
    json_lines(&server.run(&[args, &["--json"]].concat())).remove(0)
}

fn tagged(payload: &str, name: &str) -> Record {
    Record::with_tags(payload.to_owned(), vec![tag(name)]).unwrap()
}

fn packs(backups: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(backups).join("packs")).into_iter().flatten();
    let mut all: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    all.retain(|path| path.extension().is_none());
    all.sort();
    all
}

async fn records(client: &Client, name: &str) -> Vec<(SeqNum, Record)> {
    read_all(&client.existing_color(name).await.unwrap()).await
}

/// The same colors, with the same records under the same numbers, with their times and trace contexts.
async fn assert_same(one: &Server, other: &Server) {
    let mut both = Vec::new();
    for server in [one, other] {
        let (client, mut colors) = (connect(&server.address).await, Vec::new());
        for info in client.colors().await.unwrap() {
            let all = records(&client, &info.name).await;
            let all = all.iter().map(|(number, it)| (*number, it.crc(), it.time(), it.trace_context()));
            colors.push((info.name, info.owner, info.shards.len(), info.retention, Vec::from_iter(all)));
        }
        both.push(colors);
    }
    assert_eq!(both[0], both[1]);
}

#[tokio::test]
async fn all_comes_back_from_an_incremental_backup() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let (data, backups) = (root.path().join("old"), &path(root.path(), "backups"));
    let old = start(&data, "2");
    old.run_with(&["append", "orders"], b"trimmed\nof the first epoch\n");
    old.terminate();
    let old = start(&data, "2");
    let client = connect(&old.address).await;
    let orders = client.color("orders").await.unwrap();
    let traced = tagged("traced", "kept").with_trace_context(TraceContext::new([1; 16], [2; 8], 1).unwrap());
    let kept = orders.append_record(traced).await.unwrap();
    orders.tag(tag("kept")).append_after(None, "void").await.unwrap_err();
    let cut = orders.append_record(tagged("trimmed by its tag", "cut")).await.unwrap();
    let over = orders.append_record(tagged("forgotten", "over")).await.unwrap();
    let spread = create(&client, wide("../wide ü")).await;
    for _ in 0..6 {
        spread.append_batch((0..300).map(|nth| Record::new(nth.to_string()).unwrap())).await.unwrap();
    }
    old.run(&["color", "create", "empty", "--max-age", "7d"]);
    old.run_with(&["append", "again"], b"of the deleted one\n");
    old.run_with(&["append", "moved"], b"before\n");
    let mut cursor = orders.cursor("reader").await.unwrap();
    cursor.save(kept).await.unwrap();
    assert_eq!(said(&old, &["backup", backups])["colors"], 6);
    assert_eq!(packs(backups).len(), 1);

    // All of these change what the first backup has stored.
    orders.trim(records(&client, "orders").await[0].0).await.unwrap();
    orders.tag(tag("cut")).trim(cut).await.unwrap();
    orders.tag(tag("over")).forget(over).await.unwrap();
    old.run(&["color", "delete", "again", "--yes"]);
    old.run_with(&["append", "again"], b"of its successor\n");
    let shard = client.color_info("moved").await.unwrap().shards[0].shard.0;
    old.run(&["color", "move", "moved", "--shard", &(3 - shard).to_string()]);
    old.run_with(&["append", "moved"], b"after\n");
    cursor.save(cut).await.unwrap();
    assert_eq!(said(&old, &["backup", backups])["new_records"], 3);
    assert_eq!(said(&old, &["backup", backups, "--color", "orders"])["colors"], 2);
    assert_eq!(said(&old, &["backup", backups, "--keep", "1"])["kept"], json!([2, 3]));
    assert_eq!(said(&old, &["backup", backups])["new_records"], 0);
    assert_eq!(said(&old, &["backup", backups, "--keep", "1"])["dropped"], json!([2, 3]));
    assert_eq!(said(&old, &["backup", backups, "--list"])["backup"], 4);
    assert!(old.fails(&["backup", backups, "--color", "typo"], b"", 1).contains("typo"));
    assert!(old.fails(&["restore", backups], b"", 1).contains("exists"));

    let new = start(&root.path().join("new"), "2");
    assert!(new.fails(&["restore", backups, "--color", "typo"], b"", 1).contains("typo"));
    assert!(new.fails(&["restore", backups, "--id", "1"], b"", 1).contains("no backup 1"));
    assert_eq!(said(&new, &["restore", backups, "--color", "orders"])["colors"], 2);
    assert_eq!(said(&new, &["restore", backups])["skipped"], 2);
    assert_same(&old, &new).await;
    let log = connect(&new.address).await.existing_color("orders").await.unwrap();
    assert_eq!(read_all(&log).await.len(), 2);
    assert_eq!(log.cursor("reader").await.unwrap().position(), Some(cut));
    for (name, last) in [("kept", Some(kept)), ("cut", Some(cut)), ("over", None)] {
        let wrong = if last.is_some() { None } else { Some(over) };
        log.tag(tag(name)).append_after(wrong, "no").await.unwrap_err();
        assert!(log.tag(tag(name)).append_after(last, "yes").await.unwrap() > over, "{name}");
    }
    let tail = Condition::Tail(log.tail().await.unwrap());
    log.append_if(Record::new("at the tail").unwrap(), tail).await.unwrap();
    assert_eq!(said(&new, &["restore", backups])["skipped"], 6);
}

#[tokio::test]
async fn a_backup_under_load_is_of_one_moment() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let (old, backups) = (start(&root.path().join("old"), "2"), path(root.path(), "backups"));
    let client = connect(&old.address).await;
    let on = async |name, owner| create(&client, ColorSpec::new(name).owner(owner)).await;
    let (a, b, w) = (on("a", "root").await, on("b", "shard-2").await, create(&client, wide("w")).await);
    let (x, y) = (on("x", "root").await, on("y", "shard-2").await);
    let chain = async {
        let mut cursor = a.cursor("reader").await.unwrap();
        for nth in 0..=u64::MAX {
            let number = a.append(nth.to_string()).await.unwrap();
            b.append(nth.to_string()).await.unwrap();
            w.append(nth.to_string()).await.unwrap();
            cursor.save(number).await.unwrap();
        }
    };
    let atomics = async {
        for nth in 0..=u64::MAX {
            let part = || vec![Record::new(nth.to_string()).unwrap()];
            client.append_atomic([(&x, part()), (&y, part())]).await.unwrap();
        }
    };
    let backing_up = async {
        for log in [&w, &y] {
            log.subscribe(SeqNum::MIN).next().await.unwrap().unwrap();
        }
        for _ in 0..4 {
            let command = old.command(&["backup", &backups]);
            let output = tokio::task::spawn_blocking(|| run(command, b"")).await.unwrap();
            assert!(output.status.success(), "{}", text(&output.stderr));
        }
    };
    tokio::select! { () = backing_up => {}, _ = async { tokio::join!(chain, atomics) } => unreachable!() }

    let new = start(&root.path().join("new"), "2");
    for id in ["1", "2", "3", "4"] {
        new.run(&["restore", &backups, "--id", id]);
        let (restored, mut counts) = (connect(&new.address).await, Vec::new());
        let log = restored.existing_color("a").await.unwrap();
        let (saved, all) = (log.cursor("reader").await.unwrap().position(), read_all(&log).await);
        let passed = all.iter().filter(|(number, _)| Some(*number) <= saved).count();
        assert!(saved <= all.last().map(|(number, _)| *number) && passed + 1 >= all.len(), "{id}: {saved:?}");
        for name in ["a", "b", "w", "x", "y"] {
            let (found, all) = (records(&restored, name).await, records(&client, name).await);
            assert_eq!(found, all[..found.len()], "{name} of {id}");
            counts.push(found.len());
            restored.delete_color(name).await.unwrap();
        }
        let [a, b, w, x, y] = counts[..] else { unreachable!() };
        assert!(a >= b && b >= w && w + 1 >= a && w >= passed.max(1) && x == y && y > 0, "{id}: {counts:?}");
    }
}

#[test]
fn damage_is_named_and_no_color_is_made_of_it() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let (server, backups) = (start(&root.path().join("data"), "1"), &path(root.path(), "backups"));
    assert!(server.fails(&["restore", backups], b"", 1).contains("has no backup"));
    server.run_with(&["append", "c"], b"one\ntwo\n");
    server.run(&["backup", backups]);
    server.run(&["color", "delete", "c", "--yes"]);
    let manifest = Path::new(backups).join("backups/00000001");
    for object in [&packs(backups)[0], &manifest] {
        let whole = fs::read(object).unwrap();
        let mut flipped = whole.clone();
        flipped[whole.len() / 2] ^= 1;
        for bytes in [&flipped[..], &whole[..whole.len() / 2], &[]] {
            fs::write(object, bytes).unwrap();
            for args in [&["backup", backups, "--verify"][..], &["restore", backups]] {
                let output = run(server.command(args), b"");
                let said = text(&[output.stdout, output.stderr].concat());
                assert!(output.status.code() == Some(1) && said.contains(object.to_str().unwrap()), "{said}");
            }
        }
        fs::write(object, whole).unwrap();
    }
    assert_eq!(server.run(&["colors", "--json"]), "");

    let whole = fs::read(&manifest).unwrap();
    let mut newer = whole[..whole.len() - 4].to_vec();
    newer[8] = 6;
    newer.extend(crc32c(&newer).to_le_bytes());
    fs::write(&manifest, &newer).unwrap();
    for args in [&["restore", backups][..], &["backup", backups], &["backup", backups, "--keep", "1"]] {
        assert!(server.fails(args, b"", 1).contains("use a newer flexlog"), "{args:?}");
    }
    assert_eq!((fs::read(&manifest).unwrap(), packs(backups).len()), (newer, 1));
    fs::write(&manifest, whole).unwrap();

    server.run_with(&["append", "c"], b"one\nother\n");
    assert!(server.fails(&["restore", backups], b"", 1).contains("'c' exists"));
    server.run(&["backup", backups]);
    let lost = packs(backups).remove(1);
    fs::remove_file(&lost).unwrap();
    assert!(text(&run(server.command(&["backup", backups, "--verify"]), b"").stdout).contains(lost.to_str().unwrap()));
    assert_eq!(said(&server, &["backup", backups])["new_records"], 2);
    assert_eq!(said(&server, &["backup", backups, "--verify"])["records"], 2);
}

#[tokio::test]
async fn a_cluster_that_has_gone_back_shares_no_records_with_its_earlier_backups() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let (data, copy, backups) = (root.path().join("data"), root.path().join("copy"), &path(root.path(), "backups"));
    let server = start(&data, "1");
    server.run(&["color", "create", "c"]);
    server.terminate();
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    let server = start(&data, "1");
    server.run_with(&["append", "c"], b"given up\n");
    server.run(&["backup", backups]);
    server.terminate();

    let server = start(&copy, "1");
    server.run_with(&["append", "c"], b"one\ntwo\n");
    server.run(&["backup", backups]);
    let new = start(&root.path().join("new"), "1");
    new.run(&["restore", backups]);
    assert_same(&server, &new).await;
}

#[test]
fn a_moved_color_is_not_taken_for_a_restored_one_nor_lost_with_metadata_from_amid_its_move() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let (data, backups) = (root.path().join("data"), &path(root.path(), "backups"));
    let server = start(&data, "2");
    server.run(&["color", "create", "c", "--owner", "root"]);
    server.run_with(&["append", "c"], b"before\n");
    server.run(&["backup", backups]);
    server.run(&["color", "move", "c", "--shard", "2"]);
    assert!(server.fails(&["restore", backups], b"", 1).contains("'c' exists"));
    server.run_with(&["append", "c"], b"after\n");
    server.terminate();

    let file = data.join("metadata/journal");
    let journal = fs::read_to_string(&file).unwrap();
    fs::write(&file, String::from_iter(journal.split_inclusive('\n').take_while(|line| !line.contains("moved_to"))))
        .unwrap();
    let mut forward = Command::new(flexlog_testkit::binary());
    forward.args(["metadata", "forward", "--yes"]).arg(&data);
    let output = run(forward, b"");
    let said = text(&[output.stdout, output.stderr].concat());
    let id = said.split_once("will be called lost-").unwrap_or_else(|| panic!("{said}")).1;
    let lost = format!("lost-{}", id.split_whitespace().next().unwrap());
    let server = start(&data, "2");
    server.run(&["color", "delete", "c", "--yes"]);
    assert_eq!(server.run(&["read", &lost]), "before\nafter\n");
}

/// Runs a command, and kills it once it has got so far.
async fn kill_when(mut command: Command, is_far_enough: impl AsyncFn() -> bool) {
    let mut child: Child = command.stdout(Stdio::null()).spawn().unwrap();
    let (end, mut turns) = (Instant::now() + PATIENCE, tokio::time::interval(Duration::from_millis(1)));
    while !is_far_enough().await && child.try_wait().unwrap().is_none() && Instant::now() < end {
        turns.tick().await;
    }
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(is_far_enough().await, "{command:?} has not got far");
}

#[tokio::test]
async fn a_backup_and_a_restore_that_are_killed_are_run_again() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let (old, backups) = (start(&root.path().join("old"), "1"), &path(root.path(), "backups"));
    old.run_with(&["append", "small"], b"one\n");
    old.run(&["backup", backups]);
    let large: Log = connect(&old.address).await.color("large").await.unwrap();
    for nth in 0..20 {
        large.append(incompressible(nth, 1_000_000)).await.unwrap();
    }
    kill_when(old.command(&["backup", backups]), async || packs(backups).len() > 1).await;
    assert_eq!(said(&old, &["backup", backups, "--verify", "--id", "1"])["records"], 1);
    // They may be those of a backup that still runs.
    assert_eq!(said(&old, &["backup", backups, "--keep", "1"])["freed_bytes"], 0);
    old.run(&["backup", backups]);
    old.run(&["backup", backups, "--keep", "1"]);
    assert_eq!(said(&old, &["backup", backups, "--verify"])["packs"], packs(backups).len());

    let new = start(&root.path().join("new"), "1");
    let client = connect(&new.address).await;
    kill_when(new.command(&["restore", backups]), async || client.color_info("small").await.is_ok()).await;
    assert!(said(&new, &["restore", backups])["skipped"].as_u64() >= Some(1));
    assert_same(&old, &new).await;
}

#[test]
fn a_cluster_of_processes_goes_through_a_bucket_to_a_smaller_one_with_rights() {
    let (Some(root), Some(s3)) = (folder(On::Tmpfs), S3Server::start()) else { return };
    let sequencers = &[("root", None), ("leaf-a", Some("root")), ("leaf-b", Some("root"))];
    let plan = Plan { sequencers, with_standby: &[], replicas: 2, is_quic: false, etcd: None, settings: "" };
    let (file, backups) = (plan.write(root.path()), &s3.address("backups"));
    let _cluster = Cluster::start(file.up());
    let outcome = |mut command: Command, token: &str| {
        command.envs(s3.env()).envs((!token.is_empty()).then_some(("FLEXLOG_TOKEN", token)));
        let output = run(command, b"");
        (output.status.success(), text(&[output.stdout, output.stderr].concat()))
    };
    let good = |command, token| {
        let (is_good, said) = outcome(command, token);
        assert!(is_good, "{said}");
        said
    };
    file.run("root", &["color", "create", "wide", "--width", "2"], "");
    for _ in 0..2 {
        file.run("root", &["append", "wide"], "one\ntwo\n");
        file.run("root", &["append", "narrow"], "three\n");
        assert!(good(file.at("replica-1", &["backup", backups]), "").contains("new: 3 records"));
    }
    good(file.at("root", &["backup", backups, "--keep", "1"]), "");
    assert!(good(file.at("root", &["backup", backups, "--verify"]), "").contains("6 records in 2 packs"));

    let new = start(&root.path().join("new"), "1");
    let admin = new.run(&["rights", "enable"]);
    let admin = admin.trim();
    good(new.command(&["role", "grant", "app", "read,append", "*"]), admin);
    let app = text(&new.command(&["token", "create", "app"]).env("FLEXLOG_TOKEN", admin).output().unwrap().stdout);
    for job in ["backup", "restore"] {
        let (is_good, said) = outcome(new.command(&[job, backups]), app.trim());
        assert!(!is_good && said.contains("admin"), "{said}");
    }
    let said = good(new.command(&["restore", backups]), admin);
    assert!(said.contains("'wide' has the owner 'root' and the width 1") && said.contains("for 'leaf-"), "{said}");
    for name in ["wide", "narrow"] {
        let read = ["read", name, "--numbers", "--times"];
        assert_eq!(good(new.command(&read), admin), file.run("root", &read, ""));
    }
    assert!(good(new.command(&["backup", backups]), admin).contains("new: 6 records"));

    let before = file.run("root", &["read", "wide", "--numbers"], "");
    file.run("root", &["color", "delete", "wide", "--yes"], "");
    good(file.at("root", &["restore", backups, "--color", "wide"]), "");
    assert_eq!(file.run("root", &["read", "wide", "--numbers"], ""), before);
}
