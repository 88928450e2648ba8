//! The store in a real PostgreSQL.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use flexlog_functions::Postgres;
use tokio_postgres::NoTls;

use crate::cells::cell;
use crate::server::{Kind, Server, common_tests, folder, is_gone, killed_under_load};

/// The user `nobody`: as root the server does not run.
const NOBODY: u32 = 65534;

/// Debian keeps the server's programs out of the path.
fn program(name: &str) -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(versions.map(|version| version.path().join("bin")));
    folders.map(|folder| folder.join(name)).find(|program| program.is_file())
}

fn command(name: &str, folder: &Path) -> Command {
    let mut command = Command::new(program(name).unwrap());
    if fs::metadata("/proc/self").unwrap().uid() == 0 {
        command.uid(NOBODY).gid(NOBODY);
    }
    command.current_dir(folder).env("LC_ALL", "C");
    command
}

fn serve(folder: &Path, settings: &[&str]) -> Command {
    let mut command = command("postgres", folder);
    command.arg("-D").arg(folder.join("data")).arg("-k").arg(folder).args(["-c", "listen_addresses="]);
    for setting in settings {
        command.args(["-c", setting]);
    }
    command
}

pub fn server() -> Option<Server> {
    if program("initdb").is_none() || program("postgres").is_none() {
        flexlog_testkit::skipped("no PostgreSQL server: apt-get install postgresql");
        return None;
    }
    let folder = folder();
    if folder.path().metadata().unwrap().uid() == 0 {
        chown(folder.path(), Some(NOBODY), Some(NOBODY)).unwrap();
    }
    // An encoding without most letters: what users write does not depend on it.
    let made = command("initdb", folder.path())
        .arg("-D")
        .arg(folder.path().join("data"))
        .args(["-U", "flexlog", "-A", "trust", "-E", "LATIN1", "--no-locale", "--no-sync"])
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    Some(Server::start(folder, KIND))
}

pub fn database(folder: &Path) -> String {
    format!("host={} user=flexlog password=secret dbname=postgres", folder.display())
}

const KIND: Kind = Kind {
    command: serve,
    open: |folder, application| {
        let (database, application) = (database(folder), application.to_owned());
        Box::pin(async move { Ok(Arc::new(Postgres::open(&database, &application).await?) as _) })
    },
};

async fn run(server: &Server, sql: &str) {
    let (client, connection) = tokio_postgres::connect(&database(server.folder.path()), NoTls).await.unwrap();
    let connection = tokio::spawn(connection);
    client.batch_execute(sql).await.unwrap();
    drop(client);
    connection.await.unwrap().unwrap();
}

common_tests!();

#[tokio::test]
async fn what_it_cannot_use_is_refused_by_name() {
    let Some(mut server) = server() else { return };
    let store = server.open("bank").await;
    assert_eq!(store.put("t", "a", cell(1, 1)).await, Ok(true));

    run(&server, "UPDATE flexlog_applications SET format = 2").await;
    let why = server.refused("bank").await;
    assert!(why.contains("it has format 2, and this program knows 1: use a release"), "{why}");
    is_gone(&*store).await;
    run(&server, "UPDATE flexlog_applications SET format = 1").await;
    assert_eq!(store.get("t", "a").await.unwrap().0, Some(cell(1, 1)));

    run(&server, "CREATE ROLE reader LOGIN; DROP TABLE flexlog_applications, flexlog_cells").await;
    let reader = database(server.folder.path()).replace("user=flexlog", "user=reader");
    let why = Postgres::open(&reader, "bank").await.unwrap_err().to_string();
    assert!(why.contains("permission denied") && why.contains("GRANT CREATE"), "{why}");
    let nowhere = database(server.folder.path()).replace("dbname=postgres", "dbname=nowhere");
    let why = Postgres::open(&nowhere, "bank").await.unwrap_err().to_string();
    assert!(why.contains("nowhere") && why.contains("make it with createdb"), "{why}");
    let why = Postgres::open("postgres://host:port/", "bank").await.unwrap_err().to_string();
    assert!(why.contains("write postgres://user:password@host/database"), "{why}");

    server.stop();
    let why = server.refused("bank").await;
    assert!(why.contains("is the server running"), "{why}");
    server.start_again(&["fsync=off"]);
    let why = server.refused("bank").await;
    assert!(why.contains("the server's setting fsync is off"), "{why}");
}

#[tokio::test]
async fn settings_that_lose_writes_are_changed_for_its_own_connections() {
    let Some(mut server) = server() else { return };
    server.stop();
    server.start_again(&["synchronous_commit=off", "default_transaction_isolation=serializable"]);
    killed_under_load(server).await;
}
