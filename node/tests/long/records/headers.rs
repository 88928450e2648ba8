//! Headers, 64 tags and labels stay with their records and colors, wherever those go.

use std::fs;
use std::process::Command;

use flexlog_client::{Labels, PrevOutcome};
use flexlog_protocol::limits::{MAX_RECORD_BYTES, MAX_TAG_BYTES, MAX_TAGS};
use flexlog_testkit::{On, binary, folder, outcome};

use super::*;

fn long_tag(nth: usize) -> Tag {
    tag(&format!("{nth:0MAX_TAG_BYTES$}"))
}

fn labels() -> Labels {
    [("team".to_owned(), "größe".to_owned())].into()
}

/// Creates the color `kept`, and returns its records.
async fn write(client: &Client) -> Vec<(SeqNum, Record)> {
    let log = create(client, ColorSpec::new("kept").owner("root").label("team", "größe")).await;
    let tagged = |payload| Record::with_tags(payload, (0..MAX_TAGS).map(long_tag).collect()).unwrap();
    let headers = [("k", Some(&b"1"[..])), ("", Some(b"")), ("k", None), ("é", Some(b"\0\xff"))];
    let largest = tagged("x").with_headers([("k", Some(incompressible(7, MAX_RECORD_BYTES - 10)))]).unwrap();
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap();
    let mut written = Vec::new();
    for record in [
        Record::new("").unwrap().with_headers(headers).unwrap(),
        Record::new("plain").unwrap(),
        tagged("only tags"),
        largest.with_trace_context(trace),
    ] {
        written.push((log.append_record(record.clone()).await.unwrap(), record));
    }
    written
}

async fn assert_kept(server: &Server, written: &[(SeqNum, Record)], when: &str) {
    for log in at_each_replica(server, "kept").await {
        // The records are too large to print.
        assert!(read_all(&log).await == written, "{when}");
        let (number, record) = written[written.len() - 1].clone();
        let last = log.tag(long_tag(MAX_TAGS - 1)).read_prev(SeqNum::MAX).await.unwrap();
        assert!(last == PrevOutcome::Record { number, record }, "{when}");
        assert_eq!(log.labels().await, Ok(labels()), "{when}");
    }
}

fn assert_verifies(data: &Path, options: &[&str]) {
    let mut verify = Command::new(binary());
    verify.arg("verify").arg(data).args(options);
    outcome(verify, "").unwrap();
}

/// The size of the largest file below a folder whose files come and go.
fn largest_file(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| largest_file(&entry.path())).max().unwrap_or(0),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

#[tokio::test]
async fn they_outlast_restarts_ssd_files_and_the_catch_up_of_a_new_replica() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let data = folder.path();
    let server = start(data, "1");
    let written = write(&connect(&server.address).await).await;
    server.kill();
    let server = start(data, "1");
    assert_kept(&server, &written, "after a kill").await;
    let client = connect(&server.address).await;
    fill(&client, &client.color("filler").await.unwrap()).await;
    server.terminate();
    assert_verifies(data, &[]);

    fs::remove_dir_all(data.join("replica-3")).unwrap();
    let server = start(data, "1");
    let has_new_member = |status: &Status| status.tree.shards[0].view.members.iter().any(|member| member.0 == 4);
    wait_for(&connect(&server.address).await, "the new replica", has_new_member).await;
    assert_kept(&server, &written, "from SSD files").await;
    server.terminate();
    assert_verifies(data, &[]);
}

#[tokio::test]
async fn they_outlast_the_archive_and_its_compaction() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (data, archive) = (folder.path().join("data"), folder.path().join("archive"));
    fs::create_dir(&archive).unwrap();
    let location = ["--archive", archive.to_str().unwrap()];
    let sizes = ["--segment", "8MiB", "--area-limit", "64MiB", "--high-mark", "10", "--ssd-limit", "0"];
    let start = || Server::start_at(&data, "127.0.0.1:0", &[&location[..], &sizes].concat());
    let server = start();
    let client = connect(&server.address).await;
    let written = write(&client).await;
    let filler = client.color("filler").await.unwrap();
    let numbers = fill(&client, &filler).await;
    wait_for(&client, "archived files", |status| replicas(status).all(|replica| replica.ssd_bytes < 1 << 20)).await;
    assert!(largest_file(&archive) > 4 << 20);
    assert_kept(&server, &written, "from the archive").await;

    filler.trim(numbers[numbers.len() - 1]).await.unwrap();
    let is_compacted = |status: &Status| {
        ((1 << 20)..(2 << 20)).contains(&largest_file(&archive)) && replicas(status).all(|it| it.ssd_bytes < 1 << 20)
    };
    wait_for(&client, "compacted files", is_compacted).await;
    server.terminate();
    assert_verifies(&data, &location);
    assert_kept(&start(), &written, "from compacted files").await;
}

#[tokio::test]
async fn they_outlast_a_move_and_a_backup() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let backups = folder.path().join("backups");
    let destination = backups.to_str().unwrap();
    let old = start(&folder.path().join("old"), "2");
    let client = connect(&old.address).await;
    let written = write(&client).await;
    let held = client.existing_color("kept").await.unwrap();
    old.run(&["color", "move", "kept", "--shard", "2"]);
    assert_eq!(held.labels().await, Ok(labels()));
    assert_kept(&old, &written, "after a move").await;

    held.update_labels(Labels::clear).await.unwrap();
    old.run(&["backup", destination]);
    held.update_labels(|current| *current = labels()).await.unwrap();
    old.run(&["backup", destination]);
    let new = start(&folder.path().join("new"), "2");
    new.run(&["restore", destination]);
    assert_kept(&new, &written, "after a restore").await;
}
