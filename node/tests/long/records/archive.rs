//! Old records in a real S3 server: through a kill, a time without the server, a replaced replica and a trim.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flexlog_client::{Client, Log, SeqNum, Status};
use flexlog_testkit::process::Guard;
use flexlog_testkit::s3::{MinimalS3, S3Server};
use flexlog_testkit::{On, Server, binary, folder, run, text};

use super::{connect, incompressible, read_all, replicas, wait_for};

fn flexlog(env: Vec<(&str, String)>, args: &[&str], data: &Path) -> Command {
    let mut command = Command::new(binary());
    command.args(args).arg(data).envs(env);
    command
}

fn up(env: Vec<(&str, String)>, data: &Path) -> Command {
    let mut command = flexlog(env, &["up", "--listen", "127.0.0.1:0", "--http", "none", "--dir"], data);
    command.args(["--segment", "8MiB", "--area-limit", "64MiB", "--high-mark", "10"]);
    command
}

async fn start(s3: &S3Server, data: &Path) -> (Server, Client, Log) {
    let mut command = up(s3.env(), data);
    command.args(["--archive", &s3.address("logs"), "--ssd-limit", "0"]);
    let server = Server::spawn(command).unwrap();
    let client = connect(&server.address).await;
    let log = client.color("c").await.unwrap();
    (server, client, log)
}

/// Appends more than a segment holds.
async fn fill(log: &Log, numbers: &mut Vec<SeqNum>) {
    for _ in 0..30 {
        numbers.push(log.append(incompressible(numbers.len(), 300_000)).await.unwrap());
    }
}

async fn assert_whole(log: &Log, numbers: &[SeqNum]) {
    let records = read_all(log).await;
    assert_eq!(Vec::from_iter(records.iter().map(|(number, _)| *number)), numbers);
    assert!(records.iter().enumerate().all(|(nth, (_, record))| record.payload()[..] == incompressible(nth, 300_000)));
}

/// Whether each replica has so many files, and only stubs of them on its disk.
fn are_archived(status: &Status, files: u64) -> bool {
    replicas(status).all(|replica| replica.ssd_files >= files && replica.ssd_bytes < 1 << 20)
}

fn warns(status: &Status) -> bool {
    status.warnings.iter().any(|warning| warning.contains("archive") && !warning.contains("prune-archive"))
}

#[tokio::test]
async fn old_records_live_in_a_bucket() {
    let (Some(mut s3), Some(folder)) = (S3Server::start(), folder(On::Tmpfs)) else { return };
    let (data, objects, mut numbers) = (folder.path(), s3.objects("logs"), Vec::new());
    let (server, client, log) = start(&s3, data).await;
    fill(&log, &mut numbers).await;
    wait_for(&client, "archived files", |status| are_archived(status, 1)).await;
    assert_eq!(objects.list("").unwrap().len(), 3);
    server.kill();

    let (status, said) = Server::spawn(up(s3.env(), data)).err().unwrap();
    assert!(!status.success() && said.contains("--archive"), "{said}");
    let address = s3.address("logs");
    let verify = |s3: &S3Server, more: &[&str]| {
        let Output { status, stdout, stderr } = run(flexlog(s3.env(), &[&["verify"], more].concat(), data), b"");
        (status.code().unwrap(), text(&stdout) + &text(&stderr))
    };
    assert!(matches!(verify(&s3, &[]), (2, said) if said.contains("--archive")));
    assert!(matches!(verify(&s3, &["--archive", &address]), (0, said) if said.contains("30 records")));
    let inspected = run(flexlog(s3.env(), &["inspect"], data), b"");
    assert!(text(&inspected.stdout).contains("bytes in the archive"), "{inspected:?}");

    s3.stop();
    assert!(matches!(verify(&s3, &["--archive", &address]), (2, said) if said.contains(&s3.endpoint())));
    let (server, client, log) = start(&s3, data).await;
    let hasty = Client::builder().request_timeout(Duration::from_secs(2)).connect(&server.address).await.unwrap();
    let error = hasty.existing_color("c").await.unwrap().read(numbers[0]).await.unwrap_err().to_string();
    assert!(error.contains("is archived") && error.contains(&s3.endpoint()), "{error}");
    let readers = [&["read", "c"][..], &["tail", "c", "--follow", "--from", "0.0"]].map(|words| {
        let mut command = Command::new(binary());
        command.args(words).args(["--cluster", &server.address]);
        Guard::spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()))
    });
    for mut reader in readers {
        let mut notes = BufReader::new(reader.stderr.take().unwrap()).lines();
        let first = tokio::task::spawn_blocking(move || notes.next().unwrap().unwrap());
        let note = tokio::time::timeout(Duration::from_secs(60), first).await.unwrap().unwrap();
        assert!(note.contains("waiting for the next record of 'c'"), "{note}");
    }
    fill(&log, &mut numbers).await;
    let stay = |status: &Status| replicas(status).all(|replica| replica.ssd_files > 1 && replica.ssd_bytes > 1 << 20);
    wait_for(&client, "files that stay, and a warning", |status| stay(status) && warns(status)).await;
    s3.resume();
    assert_whole(&log, &numbers).await;
    let status = client.status().await.unwrap();
    assert!(replicas(&status).all(|replica| replica.damaged + replica.lost == 0), "{status:?}");
    // Wherever the uploads are just now.
    server.kill();

    // A new replica copies from the others' archives, and has one of its own.
    std::fs::remove_dir_all(data.join("replica-3")).unwrap();
    let (server, client, log) = start(&s3, data).await;
    // A refill joins the files of both fills.
    let has_both = |status: &Status| replicas(status).filter(|replica| replica.ssd_records > 30).count() == 3;
    let is_calm = |status: &Status| has_both(status) && are_archived(status, 1) && !warns(status);
    wait_for(&client, "all files to be archived", is_calm).await;
    assert_whole(&log, &numbers).await;
    let count = |replica| objects.list("").unwrap().iter().filter(|it| it.name.contains(replica)).count();
    assert!(count("/replica-4/") > 0);

    log.trim(numbers[numbers.len() - 1]).await.unwrap();
    let are_deleted = |_: &Status| count("/replica-1/") + count("/replica-2/") + count("/replica-4/") == 0;
    wait_for(&client, "the objects to be deleted", are_deleted).await;
    assert!(count("/replica-3/") > 0, "what a replaced replica left is the operator's to delete");
    wait_for(&client, "them to be named", |status| status.warnings.iter().any(|it| it.contains("/replica-3/"))).await;
    let mut prune = Command::new(binary());
    prune.args(["cluster", "prune-archive", "--yes", "--cluster", &server.address]);
    flexlog_testkit::outcome(prune, "").unwrap();
    assert_eq!(count("/replica-3/"), 0);
}

#[tokio::test]
async fn a_local_read_passes_blocked_reads_of_the_archive_on_its_connection() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let shared = Arc::new((tokio::sync::RwLock::new(()), AtomicUsize::new(0)));
    let (gate, blocked) = &*shared;
    let service = shared.clone();
    let s3 = MinimalS3::with_ranges(move |_, key| {
        if !key.is_empty() && service.0.try_read().is_err() {
            service.1.fetch_add(1, Ordering::Relaxed);
            drop(service.0.blocking_read());
        }
        false
    });
    let mut command = up(s3.env(), folder.path());
    command.args(["--replicas", "1", "--shards", "1", "--archive", "s3://bucket/logs", "--ssd-limit", "10MiB"]);
    let server = Server::spawn(command).unwrap();
    let client = connect(&server.address).await;
    let (log, mut numbers) = (client.color("c").await.unwrap(), Vec::new());
    fill(&log, &mut numbers).await;
    fill(&log, &mut numbers).await;
    let is_split = |status: &Status| replicas(status).all(|it| it.ssd_files == 2 && it.ssd_bytes < 10 << 20);
    wait_for(&client, "an archived file and a local one", is_split).await;

    let closed = gate.write().await;
    let archived = futures::future::try_join_all(numbers[..24].iter().step_by(2).map(|number| log.read(*number)));
    let local = async {
        wait_for(&client, "the reads to block", |_| blocked.load(Ordering::Relaxed) >= 12).await;
        log.read(numbers[40]).await.unwrap();
        assert!(!warns(&client.status().await.unwrap()), "it has waited until the others failed");
        drop(closed);
    };
    tokio::join!(archived, local).0.unwrap();
}

#[tokio::test]
async fn a_missing_object_fails_the_check() {
    let (Some(data), Some(archive)) = (folder(On::Tmpfs), folder(On::Tmpfs)) else { return };
    let mut command = up(Vec::new(), data.path());
    command
        .args(["--replicas", "1", "--shards", "1", "--ssd-limit", "0", "--archive"])
        .arg(archive.path().join("logs"));
    let server = Server::spawn(command).unwrap();
    let client = Client::builder().request_timeout(Duration::from_secs(5)).connect(&server.address).await.unwrap();
    let (log, mut numbers) = (client.color("c").await.unwrap(), Vec::new());
    fill(&log, &mut numbers).await;
    wait_for(&client, "an archived file", |status| are_archived(status, 1)).await;
    let check = || {
        let mut command = Command::new(binary());
        command.args(["status", "--check", "--cluster", &server.address]);
        flexlog_testkit::outcome(command, "")
    };
    std::fs::rename(archive.path().join("logs"), archive.path().join("moved")).unwrap();
    log.read(numbers[0]).await.unwrap_err();
    wait_for(&client, "the alarm", |_| check().is_err_and(|said| said.contains("lacks files"))).await;
    std::fs::rename(archive.path().join("moved"), archive.path().join("logs")).unwrap();
    wait_for(&client, "its end", |_| check().is_ok()).await;
}
