//! The store in a file.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_functions::conformance::{self, Place};
use flexlog_functions::{Redb, Store};
use flexlog_protocol::SeqNum;
use redb::{Database, TableDefinition};

use crate::cells::cell;

struct File(PathBuf, Redb);

#[async_trait]
impl Place for File {
    async fn open(&self) -> Arc<dyn Store> {
        Arc::new(self.1.clone())
    }

    async fn restart(self) -> Self {
        drop(self.1);
        let store = Redb::open(&self.0).unwrap();
        Self(self.0, store)
    }
}

#[tokio::test]
async fn the_common_suite() {
    let folder = tempfile::tempdir().unwrap();
    let mut files = (0..).map(|n| folder.path().join(format!("{n}.redb")));
    conformance::all(async || {
        let path = files.next().unwrap();
        let store = Redb::open(&path).unwrap();
        File(path, store)
    })
    .await;
}

/// As the other process: puts, and says so, until it is killed.
async fn put_on(path: &Path) {
    let store = Redb::open(path).unwrap();
    for n in 1.. {
        assert_eq!(store.put("t", "n", cell(n, n)).await, Ok(true));
        println!("put {n}");
    }
}

#[tokio::test]
async fn another_process_has_it_and_what_that_put_outlives_it() {
    const CHILD: &str = "FLEXLOG_TEST_STORE";
    if let Some(path) = std::env::var_os(CHILD) {
        return put_on(Path::new(&path)).await;
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("functions.redb");
    let name = "redb::another_process_has_it_and_what_that_put_outlives_it";
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture"])
        .env(CHILD, &path)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let number = |line: String| line.rsplit_once("put ").and_then(|(_, n)| n.parse::<u64>().ok());
    lines.by_ref().filter_map(number).find(|n| *n == 20).unwrap();

    let refused = Redb::open(&path).unwrap_err().to_string();
    assert!(refused.starts_with(&format!("{}: another process has it open: stop", path.display())), "{refused}");

    child.kill().unwrap();
    child.wait().unwrap();
    let put = lines.filter_map(number).last().unwrap_or(20);
    let (found, _) = Redb::open(&path).unwrap().get("t", "n").await.unwrap();
    // The last one may be done without having been said.
    let found = found.unwrap();
    assert!([cell(put, put), cell(put + 1, put + 1)].contains(&found), "{found:?} after {put}");
}

#[tokio::test]
async fn a_file_of_others_is_refused_and_left_as_it_is() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("file");
    let refused = |expected: &str| {
        let before = fs::read(&path).unwrap();
        let why = Redb::open(&path).unwrap_err().to_string();
        assert!(why.contains(&path.display().to_string()) && why.contains(expected), "{why}");
        assert!(fs::read(&path).unwrap() == before, "it was changed: {why}");
    };
    fs::write(&path, "a letter").unwrap();
    refused("another program: name another file");
    fs::write(&path, [0; 1 << 16]).unwrap();
    refused("another program: name another file");

    // redb itself writes into a file that it opens; what is in there stays.
    let about = TableDefinition::<&str, u64>::new("flexlog-functions");
    let other = TableDefinition::<&str, &str>::new("letters");
    fs::remove_file(&path).unwrap();
    let database = Database::create(&path).unwrap();
    let write = database.begin_write().unwrap();
    write.open_table(other).unwrap().insert("a", "letter").unwrap();
    write.commit().unwrap();
    drop(database);
    let why = Redb::open(&path).unwrap_err().to_string();
    assert!(why.contains("another program: name another file"), "{why}");
    let database = Database::open(&path).unwrap();
    let write = database.begin_write().unwrap();
    assert_eq!(write.list_tables().unwrap().count(), 1);
    write.open_table(about).unwrap().insert("format", 2).unwrap();
    write.commit().unwrap();
    drop(database);
    let why = Redb::open(&path).unwrap_err().to_string();
    assert!(why.contains("it has format 2, and this program knows 1: use a release"), "{why}");
}

#[tokio::test]
async fn a_crash_while_it_is_made_does_no_harm() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("functions.redb");
    fs::write(folder.path().join("functions.redb.new"), [0; 1 << 16]).unwrap();
    for _ in 0..2 {
        assert_eq!(Redb::open(&path).unwrap().get("t", "a").await, Ok((None, SeqNum::MIN)));
    }
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn what_is_deleted_or_expired_takes_no_room() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("functions.redb");
    let store = Redb::open(&path).unwrap();
    crate::cells::leaves_nothing(&store).await;
}
