//! Restores beside early clients, with a wrong clock, and after `flexlog up` has lost a shard.

use std::fs;
use std::process::Command;

use flexlog_client::{ColorSpec, SeqNum};
use flexlog_testkit::{On, Server, binary, folder, run, text};
use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::json;

use super::super::positions::resume;
use super::{connect, create, kill_when, packs, path, said, start, wide};

#[tokio::test]
async fn queued_names_are_reserved_until_the_restore_is_cancelled_or_complete() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let backups = &path(root.path(), "backups");
    let [old, new] = ["old", "new"].map(|name| start(&root.path().join(name), "1"));
    let client = connect(&old.address).await;
    for nth in 0..9 {
        client.color(format!("c{nth}").as_str()).await.unwrap().append("saved").await.unwrap();
    }
    old.run(&["backup", backups]);
    // Opening a FIFO blocks, so no color is ever finished.
    let pack = packs(backups).remove(0);
    let bytes = fs::read(&pack).unwrap();
    fs::remove_file(&pack).unwrap();
    mkfifoat(CWD, &pack, Mode::RWXU).unwrap();
    let client = connect(&new.address).await;
    let is_reserved = async || client.status().await.unwrap().warnings.concat().contains("has reserved");
    kill_when(new.command(&["restore", backups]), &is_reserved).await;

    let refused = new.fails(&["append", "c7", "--timeout", "2s"], b"early\n", 1);
    assert!(refused.contains("being restored"), "{refused}");
    let saved: SeqNum = "9.0".parse().unwrap();
    resume(&client.color("not in the backup").await.unwrap(), saved).await;
    new.run(&["color", "move", "c8", "--cancel"]);
    resume(&client.color("c7").await.unwrap(), saved).await;

    kill_when(new.command(&["restore", backups, "--missing"]), &is_reserved).await;
    fs::remove_file(&pack).unwrap();
    fs::write(&pack, bytes).unwrap();
    assert_eq!(said(&new, &["restore", backups, "--missing"])["colors"], 8);
    assert!(!is_reserved().await);
}

#[tokio::test]
async fn restores_continue_above_each_other_though_the_clock_is_behind() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let backups = &path(root.path(), "backups");
    let [old, second, third] = ["old", "second", "third"].map(|name| start(&root.path().join(name), "1"));
    old.run_with(&["append", "c"], b"saved\n");
    old.run(&["backup", backups]);
    // The marker of a restore whose clock showed 2055.
    let markers = root.path().join("backups/restores");
    fs::create_dir(&markers).unwrap();
    fs::write(markers.join("3700000000"), "").unwrap();
    let mut saved: SeqNum = "3700000500.0".parse().unwrap();
    for server in [&second, &third] {
        assert!(text(&server.run_with(&["restore", backups], b"").stderr).contains("clock is behind"));
        saved = resume(&connect(&server.address).await.color("c").await.unwrap(), saved).await;
    }
    assert_eq!(fs::read_dir(&markers).unwrap().count(), 1);

    // Now only the newest backup shows that the clock is behind, and no marker can be written.
    third.run(&["backup", backups]);
    fs::remove_dir_all(&markers).unwrap();
    fs::write(&markers, "").unwrap();
    let refused = old.fails(&["restore", backups, "--id", "1", "--color", "c", "--rename", "d"], b"", 1);
    assert!(refused.contains("set the clock"), "{refused}");
    old.run(&["color", "create", "d"]);
}

#[tokio::test]
async fn each_shard_of_a_single_process_can_be_given_up() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let data = root.path().join("data");
    let backups = &path(root.path(), "backups");
    let offline = |words: &[&str], code, expected: &str| {
        let mut command = Command::new(binary());
        command.args(words).arg("--dir").arg(&data);
        let output = run(command, b"");
        let message = text(&[output.stdout, output.stderr].concat());
        assert!(output.status.code() == Some(code) && message.contains(expected), "{words:?}: {message}");
    };
    offline(&["cluster", "give-up", "1", "--yes"], 1, "check --dir");
    let address = format!("127.0.0.1:{}", flexlog_testkit::free_port());
    let up = || Server::start_at(&data, &address, &["--shards", "2", "--replicas", "2", "--segment", "8MiB"]);
    let mut server = up();
    let client = connect(&address).await;
    let mut saved = Vec::new();
    for spec in [ColorSpec::new("1").owner("root"), ColorSpec::new("2").owner("shard-2"), wide("wide")] {
        saved.push(create(&client, spec).await.append("saved").await.unwrap().above());
    }
    offline(&["cluster", "give-up", "1", "--yes"], 1, "another process");
    for (shard, replicas) in [("1", [1, 2]), ("2", [3, 4]), ("2", [7, 8])] {
        let last = said(&server, &["backup", backups])["backup"].as_u64().unwrap();
        server.terminate();
        for replica in replicas {
            offline(&["cluster", "give-up", shard, "--yes"], 1, &format!("replica-{replica} exists"));
            fs::remove_dir_all(data.join(format!("replica-{replica}"))).unwrap();
        }
        offline(&["up", "--listen", "127.0.0.1:0", "--http", "none"], 1, &format!("cluster give-up {shard} --dir"));
        offline(&["cluster", "give-up", shard], 1, "Nothing was deleted");
        offline(&["cluster", "give-up", shard, "--yes"], 0, "deleted 2 colors");

        server = up();
        assert_eq!(said(&server, &["backup", backups])["colors"], 1);
        assert_eq!(said(&server, &["backup", backups, "--keep", "1"])["kept"], json!([last, last + 1]));
        assert_eq!(said(&server, &["restore", backups, "--missing"])["colors"], 2);
        for (name, saved) in ["1", "2", "wide"].into_iter().zip(&mut saved) {
            assert!(server.run(&["read", name]).starts_with("saved\n"));
            *saved = resume(&client.color(name).await.unwrap(), *saved).await;
        }
    }
    // A later deletion is not taken for a loss.
    server.run(&["backup", backups]);
    client.delete_color("2").await.unwrap();
    let last = said(&server, &["backup", backups])["backup"].clone();
    assert_eq!(said(&server, &["backup", backups, "--keep", "1"])["kept"], json!([last]));
}

#[tokio::test]
async fn cursors_and_state_are_only_restored_beside_their_own_color() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let backups = &path(root.path(), "backups");
    let [old, new] = ["old", "new"].map(|name| start(&root.path().join(name), "1"));
    let client = connect(&old.address).await;
    for name in ["other", "same"] {
        let log = client.color(name).await.unwrap();
        let number = log.append("old").await.unwrap();
        log.cursor("reader").await.unwrap().save(number).await.unwrap();
    }
    client.color("other.functions-state").await.unwrap();
    old.run(&["backup", backups]);

    new.run_with(&["append", "other"], b"new\n");
    let output = new.run_with(&["restore", backups, "--missing"], b"");
    let (result, notes) = (text(&output.stdout), text(&output.stderr));
    assert!(result.contains("skipped 1 color already in the cluster"), "{result}");
    assert!(notes.contains("'other.cursors' is skipped"), "{notes}");
    let colors = connect(&new.address).await.colors().await.unwrap();
    assert_eq!(Vec::from_iter(colors.iter().map(|info| &info.name)), ["other", "same", "same.cursors"]);
    for server in [&old, &new] {
        server.run_with(&["append", "same"], b"later\n");
        server.run(&["color", "delete", "same.cursors", "--yes"]);
        assert_eq!(said(server, &["restore", backups, "--missing"])["colors"], 1);
    }
}
