//! The store in a real PostgreSQL server.

mod stalls;
mod tls;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use flexlog_functions::{Cell, Postgres};
use flexlog_testkit::database::Database;
use flexlog_testkit::process::Process;
use flexlog_testkit::{free_port, outcome, skipped, tool, until};

use crate::cells::{at, cell, copies};
use crate::server::{self, assert_data_is_missing, assert_refused, common_tests, open};

common_tests!(Database::postgres);

/// A `psql` that prints bare values, and ignores the user's own files and variables.
fn psql(database: &Database, address: &str, sql: &str) -> Command {
    let mut psql = Command::new(tool("psql").expect("psql comes with the server"));
    psql.env_clear().env("HOME", database.folder()).args(["-XAtw", "-v", "ON_ERROR_STOP=1", "-d", address, "-c", sql]);
    psql
}

fn query(database: &Database, address: &str, sql: &str) -> String {
    outcome(psql(database, address, sql), "").unwrap().trim().to_owned()
}

fn run(database: &Database, sql: &str) -> String {
    query(database, &database.address(), sql)
}

/// Restarts the server on a TCP port, which also changes the name of its socket.
fn listen(database: &mut Database, port: u16, settings: &[&str]) {
    database.stop();
    database.start_again(&[&["listen_addresses=127.0.0.1", &format!("port={port}")], settings].concat());
}

fn url(port: u16) -> String {
    format!("postgres://flexlog:secret@127.0.0.1:{port}/postgres")
}

#[tokio::test]
async fn an_unusable_database_is_refused_with_a_next_step() {
    let Some(mut database) = Database::postgres() else { return };
    let address = database.address();
    let store = open(&address).await;
    assert_eq!(store.put("t", "a", cell(1, 1)).await, Ok(true));

    run(&database, "UPDATE flexlog_applications SET format = 2");
    assert_refused(&address, "format 2").await;
    assert_data_is_missing(&*store).await;
    run(&database, "UPDATE flexlog_applications SET format = 1");
    assert_eq!(store.get("t", "a").await.unwrap().0, Some(cell(1, 1)));

    // Once the tables exist, a user needs no right to create anything.
    run(&database, "CREATE ROLE app LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO app");
    let as_app = address.replace("user=flexlog", "user=app");
    assert_eq!(open(&as_app).await.advance(at(0), at(2), copies("t", 1, &cell(1, 1))).await, Ok(true));
    run(&database, "DROP TABLE flexlog_applications, flexlog_cells; REVOKE CREATE ON SCHEMA public FROM PUBLIC");
    assert_refused(&as_app, "GRANT CREATE").await;
    assert_refused(&address.replace("dbname=postgres", "dbname=nowhere"), "create it with createdb").await;

    database.stop();
    assert_refused(&address, "check that the server is running").await;
    database.start_again(&["fsync=off"]);
    assert_refused(&address, "the server's setting fsync is off").await;
}

#[tokio::test]
async fn a_server_that_became_read_only_answers_no_reads() {
    let Some(database) = Database::postgres() else { return };
    let store = open(&database.address()).await;
    assert_eq!(store.put("t", "a", cell(1, 1)).await, Ok(true));
    run(&database, "ALTER SYSTEM SET default_transaction_read_only = on");
    run(&database, "SELECT pg_reload_conf()");
    until("the server has reloaded", || run(&database, "SHOW transaction_read_only") == "on");
    let error = store.get("t", "a").await.unwrap_err();
    assert!(error.why.contains("the server is read-only"), "{error}");
    assert!(store.list("t", "", 1).await.is_err());
}

#[tokio::test]
async fn unsafe_defaults_are_overridden_in_every_transaction() {
    let Some(mut database) = Database::postgres() else { return };
    database.stop();
    database.start_again(&["synchronous_commit=off", "default_transaction_isolation=serializable"]);
    server::survives_a_kill_under_load(database).await;
}

#[tokio::test]
async fn both_forms_of_connection_strings_keep_their_quoted_values() {
    let Some(database) = Database::postgres() else { return };
    let folder = database.folder().display();
    // As in libpq, sslmode has no effect on a Unix socket.
    for address in [
        format!("postgresql://flexlog:a?b&c@/postgres?sslmode=require&host={folder}&application_name=a%20'%26&"),
        format!(r"sslmode = verify-ca application_name='a \'&' host={folder} user=flexlog dbname=postgres"),
        format!(r"host={folder} application_name=a\ '& sslcert='' password='sslmode=x' user=flexlog dbname=postgres"),
    ] {
        let store = Postgres::open(&address, "bank").await.unwrap();
        let names = "SELECT DISTINCT application_name FROM pg_stat_activity WHERE application_name NOT IN ('', 'psql')";
        assert_eq!(run(&database, names), "a '&", "{address}");
        assert!(!format!("{store:?}").contains("sslmode=x"));
    }
}

#[tokio::test]
async fn an_invalid_connection_string_is_explained_without_the_password() {
    // Those that parse are refused for this file, before any connection.
    let no_file = "sslmode=require&sslrootcert=/nonexistent";
    for address in [
        &format!("postgres://u:a@secret@127.0.0.1/d?{no_file}"),
        &format!("postgres://u:a@secret/secret@127.0.0.1/d?{no_file}"),
        &format!("postgres://127.0.0.1/d?password=a@secret?{no_file}"),
        "postgres://u:a@127.0.0.1?secret=c@127.0.0.1/d",
        "postgres://u:secret/d",
        "postgres://127.0.0.1?password=a&secret=b",
        "postgress://u:secret@127.0.0.1/d?sslmode=require",
        "host=127.0.0.1 password=a secret",
        "host=127.0.0.1 password=a secret=b",
        "host=127.0.0.1 password=a secret user=u",
        "host=127.0.0.1 password='secret",
        "password=secret",
    ] {
        assert_refused(address, "percent-encode").await;
    }
    for name in ["sslmode", "pool_size", "request_timeout", "connect_timeout", "sslcrl"] {
        assert_refused(&format!("postgres://u:secret@127.0.0.1?{name}=NaN"), name).await;
    }
}

#[tokio::test]
async fn it_passes_the_conformance_suite_behind_pgbouncer_in_transaction_mode() {
    let installed = || Some(PathBuf::from("/usr/sbin/pgbouncer")).filter(|path| path.is_file());
    let Some(program) = tool("pgbouncer").or_else(installed) else {
        return skipped("PgBouncer is not installed: apt-get install pgbouncer");
    };
    let Some(database) = Database::postgres() else { return };
    let (folder, port) = (database.folder(), free_port());
    // Backends are fewer than the clients, take turns, and forget their session after each transaction.
    let configuration = format!(
        "[databases]\npostgres = host={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
         unix_socket_dir =\nauth_type = trust\nauth_file = users\npool_mode = transaction\ndefault_pool_size = 3\n\
         server_round_robin = 1\nserver_reset_query_always = 1\nserver_login_retry = 0\n",
        folder.display()
    );
    fs::write(folder.join("pgbouncer.ini"), configuration).unwrap();
    fs::write(folder.join("users"), "\"flexlog\" \"\"\n").unwrap();
    let mut command = Command::new(program);
    // It refuses to run as root, and so does the server that owns the folder.
    command.current_dir(folder).arg("pgbouncer.ini").uid(folder.metadata().unwrap().uid());
    let pgbouncer = Process::launch(command);
    assert!(pgbouncer.logs(|line| line.contains("process up")), "{}", pgbouncer.log());
    server::conforms(database, &url(port)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_cost_of_an_operation_does_not_grow_with_the_table() {
    let Some(database) = Database::postgres() else { return };
    // A backend publishes its counters when it exits.
    let rows_read = || -> u64 {
        let backends = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'flexlog-functions'";
        until("the store's backends exit", || run(&database, backends) == "0");
        let sql = "SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables WHERE relname = 'flexlog_cells')
            + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relname = 'flexlog_cells')";
        run(&database, sql).parse().unwrap()
    };
    let store = open(&database.address()).await;
    run(&database, "ALTER TABLE flexlog_cells SET (autovacuum_enabled = false)");
    let unexpired = Cell { expires: 1 << 50, ..cell(0, 0) };
    assert_eq!(store.advance(at(0), at(1), copies("t", 5000, &unexpired)).await, Ok(true));
    drop(store);
    // Without statistics, and then with them.
    for floor in 1..3 {
        let before = rows_read();
        let store = open(&database.address()).await;
        let expired = Cell { expires: 1, ..cell(0, floor) };
        assert_eq!(store.advance(at(floor), at(floor + 1), copies("old", 10, &expired)).await, Ok(true));
        assert_eq!(store.list("old", "", 10).await.unwrap().0, []);
        assert_eq!(store.list("t", "2", 10).await.unwrap().0.len(), 10);
        assert_eq!(store.get("t", "7").await.unwrap().0, Some(unexpired.clone()));
        assert_eq!(store.put("u", "a", cell(0, floor + 1)).await, Ok(true));
        drop(store);
        let read = rows_read() - before;
        assert!(read < 200, "{read} rows were read");
        run(&database, "ANALYZE flexlog_cells");
    }
}
