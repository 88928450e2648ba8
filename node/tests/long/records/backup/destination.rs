//! What a destination must survive: several clusters, interruptions, a lost shard, and a weak object store.

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Barrier, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, thread};

use flexlog_testkit::cluster::{Plan, words};
use flexlog_testkit::process::Process;
use flexlog_testkit::s3::MinimalS3;
use flexlog_testkit::{On, binary, folder, json_lines, run, text};
use serde_json::json;

use super::{assert_same, connect, incompressible, packs, path, said, start};

#[test]
fn clusters_that_share_a_destination_are_told_apart() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let backups = &path(root.path(), "backups");
    let [prod, staging] = ["prod", "staging"].map(|name| start(&root.path().join(name), "1"));
    for (nth, server) in [&prod, &prod, &staging, &prod, &staging].into_iter().enumerate() {
        if nth == 2 {
            assert_eq!(said(&staging, &["backup", backups, "--keep", "1"])["dropped"], json!([]));
        }
        server.run_with(&["append", "c"], format!("{nth}\n").as_bytes());
        assert_eq!(said(server, &["backup", backups])["new_records"], 1, "each builds on its own backups");
    }
    let first = said(&prod, &["backup", backups, "--list"]);
    let prod_id = &first["cluster"].as_str().unwrap()[..8];
    assert_eq!(prod.run(&["backup", backups, "--list"]).matches(prod_id).count(), 3);
    assert_eq!(prod.run(&["backup", backups, "--list", "--of", prod_id]).lines().count(), 3);
    assert_eq!(said(&prod, &["backup", backups, "--verify"])["backup"], 4);

    let mut offline = Command::new(binary());
    offline.args(["backup", backups, "--keep", "1"]).env_remove("FLEXLOG_CLUSTER");
    assert!(text(&run(offline, b"").stderr).contains("nothing is dropped"));
    let mut unanswered = Command::new(binary());
    let nowhere = format!("127.0.0.1:{}", flexlog_testkit::free_port());
    unanswered.args(["backup", backups, "--keep", "1", "--cluster", &nowhere]);
    let message = text(&run(unanswered, b"").stderr);
    assert!(message.contains("identity is not checked") && message.contains("nothing is dropped"), "{message}");
    assert_eq!(said(&staging, &["backup", backups, "--keep", "1"])["dropped"], json!([3]));
    assert!(staging.fails(&["backup", backups, "--keep", "1", "--of", "typo"], b"", 1).contains("typo"));
    assert_eq!(said(&staging, &["backup", backups, "--keep", "1", "--of", prod_id])["kept"], json!([4, 5]));

    prod.run(&["restore", backups, "--color", "c", "--rename", "copy"]);
    staging.run(&["restore", backups, "--color", "c", "--rename", "copy", "--of", prod_id]);
    for server in [&prod, &staging] {
        assert_eq!(server.run(&["read", "copy"]), "0\n1\n3\n");
    }
    assert_eq!(said(&prod, &["restore", backups, "--color", "c", "--rename", "copy"])["skipped"], 1);
    assert!(staging.fails(&["restore", backups, "--color", "c", "--rename", "copy"], b"", 1).contains("'copy' exists"));
}

#[tokio::test]
async fn an_interrupted_backup_resumes_even_after_another_clusters_keep() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let backups = &path(root.path(), "backups");
    let [old, new] = ["old", "new"].map(|name| start(&root.path().join(name), "1"));
    let log = connect(&old.address).await.color("large").await.unwrap();
    for nth in 0..20 {
        log.append(incompressible(nth, 1_000_000)).await.unwrap();
    }
    // A file in place of the folder of manifests fails the last step.
    let obstacle = root.path().join("backups/backups");
    fs::create_dir(backups).unwrap();
    fs::write(&obstacle, "").unwrap();
    old.fails(&["backup", backups], b"", 1);
    fs::remove_file(obstacle).unwrap();
    let last = packs(backups).pop().unwrap();
    let mut bytes = fs::read(&last).unwrap();
    bytes[100] ^= 1;
    fs::write(last, &bytes).unwrap();

    new.run(&["backup", backups]);
    assert_eq!(said(&new, &["backup", backups, "--keep", "1"])["freed_bytes"], 0);
    assert_eq!(said(&old, &["backup", backups])["new_records"], bytes.len() / 1_000_000);
    assert_eq!(said(&old, &["backup", backups, "--keep", "1"])["freed_bytes"], bytes.len());
    assert_eq!(fs::read_dir(root.path().join("backups/unfinished")).unwrap().count(), 0);
    new.run(&["restore", backups, "--id", "2"]);
    assert_same(&old, &new).await;
}

#[test]
fn a_lost_shard_is_named_and_the_last_backup_of_its_colors_stays() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let backups = &path(root.path(), "backups");
    let sequencers = &[("root", None), ("leaf-a", Some("root")), ("leaf-b", Some("root"))];
    let file = Plan { sequencers, with_standby: &[], replicas: 1, is_quic: false, etcd: None, settings: "" }
        .write(root.path());
    let launch = |name: &String| {
        let mut command = Command::new(binary());
        command.args(words(name)).arg(&file.path).args(["--http", "none"]);
        Process::launch(command)
    };
    let mut processes: Vec<Process> = file.names.iter().map(launch).collect();
    processes.iter_mut().for_each(Process::wait_until_ready);
    let backup =
        |more: &[&str]| json_lines(&file.run("root", &[&["backup", backups, "--json"], more].concat(), "")).remove(0);
    for (name, owner) in [("safe", "leaf-a"), ("doomed", "leaf-b")] {
        file.run("root", &["color", "create", name, "--owner", owner], "");
        file.run("root", &["append", name], "one\n");
    }
    backup(&[]);
    let unaware = &path(root.path(), "unaware");
    file.run("root", &["backup", unaware], "");
    drop(processes.pop());

    file.run("root", &["append", "safe"], "two\n");
    let partial = run(file.at("root", &["backup", backups, "--wait", "2s"]), b"");
    let message = text(&partial.stderr);
    assert!(
        partial.status.code() == Some(1) && message.contains("shard 2") && message.contains("'doomed'"),
        "{message}"
    );
    assert_eq!(backup(&["--color", "safe"])["new_records"], 0);
    assert_eq!(backup(&["--wait", "2s", "--allow-partial"])["omitted"], json!(["doomed"]));
    assert_eq!(backup(&["--keep", "1"])["kept"], json!([1, 4]));
    let new = start(&root.path().join("new"), "1");
    new.run(&["restore", backups]);
    assert_eq!([new.run(&["read", "safe"]), new.run(&["read", "doomed"])], ["one\ntwo\n", "one\n"]);

    // This destination has no backup from the time in which the shard was unavailable.
    file.run("root", &["cluster", "give-up", "2", "--yes"], "");
    file.run("root", &["backup", unaware], "");
    assert!(file.run("root", &["backup", unaware, "--keep", "1"], "").contains("dropped 0"));

    // Reusing the color's name does not release its backup. Restoring it does.
    file.run("root", &["append", "doomed"], "other\n");
    assert_eq!(backup(&[])["whole"], true);
    assert_eq!(backup(&["--keep", "1"])["kept"], json!([1, 5]));
    file.run("root", &["color", "delete", "doomed", "--yes"], "");
    backup(&[]);
    file.run("root", &["restore", backups, "--missing"], "");
    assert_eq!(file.run("root", &["read", "doomed"], ""), "one\n");
    backup(&[]);
    assert_eq!(backup(&["--keep", "1"])["kept"], json!([7]));
}

#[test]
fn concurrent_backups_survive_a_service_that_throttles_and_ignores_conditions() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let throttled_since = OnceLock::new();
    let commits = AtomicUsize::new(0);
    let together = Barrier::new(2);
    let s3 = MinimalS3::start(move |method, key| {
        let is_commit = method == "PUT" && (key.starts_with("claims/") || key.starts_with("backups/"));
        if is_commit && commits.fetch_add(1, Ordering::Relaxed) < 2 {
            together.wait();
        }
        key.starts_with("packs/") && throttled_since.get_or_init(Instant::now).elapsed() < Duration::from_secs(2)
    });
    let servers = ["a", "b"].map(|name| start(&root.path().join(name), "1"));
    let both = |more: &[&str]| {
        let threads = servers.each_ref().map(|server| {
            server.run_with(&["append", "c"], b"one\n");
            let mut command = server.command(&["backup", "s3://flexlog", "--json"]);
            command.args(more).envs(s3.env());
            thread::spawn(|| run(command, b""))
        });
        threads.map(|thread| {
            let output = thread.join().unwrap();
            assert!(output.status.success(), "{}", text(&output.stderr));
            json_lines(&text(&output.stdout))[0]["backup"].clone()
        })
    };
    let ids = both(&[]);
    assert_ne!(ids[0], ids[1]);
    assert_eq!(both(&["--verify"]), ids);
}
