//! The store in a real Valkey or Redis server.

use std::fs::{self, File};
use std::path::Path;

use flexlog_functions::{Cell, Store, Valkey};
use flexlog_testkit::database::Database;
use flexlog_testkit::process::Signal;
use flexlog_testkit::{free_port, until};
use futures::future::join_all;
use redis::{FromRedisValue, InfoDict};
use tracing::instrument::WithSubscriber;

use crate::cells::{at, cell, copies};
use crate::server::{assert_data_is_missing, assert_refused, certificates, common_tests, open, try_open, with_retries};

common_tests!(Database::redis);

/// A server for the tests of the programs, which keep their own files in its folder.
pub struct Server {
    pub folder: Folder,
}

pub struct Folder(Database);

impl Folder {
    pub fn path(&self) -> &Path {
        self.0.folder()
    }
}

pub fn server() -> Option<Server> {
    Some(Server { folder: Folder(Database::redis()?) })
}

pub fn address(folder: &Path) -> String {
    format!("redis+unix://{}/socket", folder.display())
}

fn query<T: FromRedisValue>(database: &Database, command: &str) -> T {
    let mut connection = redis::Client::open(database.address()).unwrap().get_connection().unwrap();
    let words: Vec<_> = command.split(' ').collect();
    redis::cmd(words[0]).arg(&words[1..]).query(&mut connection).unwrap()
}

fn run(database: &Database, command: &str) {
    query::<redis::Value>(database, command);
}

/// Restarts the server with these lines in its configuration.
fn restart(database: &mut Database, configuration: &str) {
    fs::write(database.folder().join("test.conf"), format!("bind 127.0.0.1\n{configuration}\n")).unwrap();
    database.stop();
    database.start_again(&["include=test.conf"]);
}

/// Opens the store, uses it, and returns what it has logged.
async fn warnings(database: &Database, address: &str) -> String {
    let path = database.folder().join("warnings");
    let logger = tracing_subscriber::fmt().with_writer(File::create(&path).unwrap()).finish();
    let store = open(address).with_subscriber(logger).await;
    assert_eq!(store.put("t", address, cell(1, 1)).await.map(drop), Ok(()));
    fs::read_to_string(path).unwrap()
}

#[tokio::test]
async fn an_unusable_server_is_refused_with_a_next_step() {
    let Some(mut database) = Database::redis() else { return };
    let address = database.address();
    let store = open(&address).await;
    assert_eq!(store.put("t", "a", cell(1, 1)).await, Ok(true));

    run(&database, "HSET {flexlog:bank}:about format 2");
    assert_refused(&address, "format 2").await;
    run(&database, "FLUSHALL");
    assert_data_is_missing(&*store).await;

    run(&database, "ACL SETUSER app on >secret ~other* +@all");
    assert_refused(&format!("{address}?user=app&pass=secret"), "all commands on the keys '{flexlog:*'").await;
    assert_refused(&format!("{address}?user=app&pass=wrong_secret"), "user").await;
    restart(&mut database, "rename-command AUTH \"\"\nrename-command HELLO \"\"");
    for protocol in ["resp2", "resp3"] {
        assert_refused(&format!("{address}?pass=secret&protocol={protocol}"), "check the").await;
    }
    restart(&mut database, &format!("replicaof 127.0.0.1 {}", free_port()));
    assert_refused(&address, "the server is a replica").await;
    database.stop();
    assert_refused(&address, "check that the server is running").await;
}

#[tokio::test]
async fn a_demoted_primary_answers_no_reads() {
    let Some(database) = Database::redis() else { return };
    run(&database, "ACL SETUSER app on >secret ~* +@all -info");
    let store = open(&database.address()).await;
    let without_info = open(&format!("{}?user=app&pass=secret", database.address())).await;
    let refuses_reads = async |store: &dyn Store, expected: &str| {
        let errors = [store.get("t", "a").await.unwrap_err(), store.list("t", "", 1).await.unwrap_err()];
        assert!(errors.iter().all(|error| error.why.contains(expected)), "{errors:?}");
    };
    run(&database, &format!("REPLICAOF 127.0.0.1 {}", free_port()));
    refuses_reads(&*without_info, "replica").await;
    run(&database, "CONFIG SET replica-read-only no");
    refuses_reads(&*store, "the server is a replica").await;

    run(&database, "REPLICAOF NO ONE");
    assert_eq!(store.get("t", "a").await, Ok((None, at(0))));
    run(&database, "CONFIG SET min-replicas-to-write 1");
    refuses_reads(&*store, "Not enough good replicas").await;
}

#[tokio::test]
async fn several_servers_outside_a_cluster_are_refused() {
    let Some(mut database) = Database::redis() else { return };
    let port = free_port();
    restart(&mut database, &format!("port {port}"));
    assert_refused(&format!("redis://127.0.0.1:{},127.0.0.1:{port}", free_port()), "they are no cluster").await;
}

#[tokio::test]
async fn an_invalid_url_is_explained_without_the_password() {
    for (address, expected) in [
        ("redis:/:secret@127.0.0.1", "write redis://user:password@host:port"),
        ("redis://:a/secret@127.0.0.1", "percent-encode"),
        ("rediss://secret:1?sslrootcert=/nonexistent&a@127.0.0.1", "percent-encode"),
        ("rediss://:secret@127.0.0.1#insecure", "sslrootcert"),
        ("rediss://:secret@127.0.0.1?sslcert=a", "both sslcert and sslkey"),
        ("redis://:secret@127.0.0.1?sslrootcert=a", "begin it with rediss://"),
        ("redis+sentinel://:secret@127.0.0.1", "Sentinel is not supported"),
        ("redis://:secret@127.0.0.1:1,", "write redis://user:password@host:port"),
        ("redis://:secret@127.0.0.1?persistence=no", "persistence=external"),
        ("redis://:secret@127.0.0.1?request_timeout=-1", "invalid request_timeout"),
    ] {
        assert_refused(address, expected).await;
    }
}

#[tokio::test]
async fn unsafe_settings_are_refused_also_after_a_restart() {
    let Some(mut database) = Database::redis() else { return };
    let store = open(&database.address()).await;
    for setting in
        ["appendonly no", "appendfsync everysec", "no-appendfsync-on-rewrite yes", "maxmemory-policy allkeys-lru"]
    {
        restart(&mut database, setting);
        let expected = format!("setting {}, so it could lose acknowledged writes", setting.replace(' ', " is "));
        assert_refused(&database.address(), &expected).await;
        // The first operation may still use the old connection.
        _ = store.get("t", "a").await;
        let error = store.put("t", "a", cell(1, 1)).await.unwrap_err();
        assert!(error.why.contains(&expected), "{error}");
    }
    restart(&mut database, "maxmemory-policy volatile-lru");
    let resp3 = database.address().replace("redis+", "valkey+") + "?protocol=resp3";
    assert_eq!(warnings(&database, &resp3).await, "");
}

#[tokio::test]
async fn a_server_that_hides_its_settings_is_checked_by_info() {
    let Some(mut database) = Database::redis() else { return };
    let address = database.address();
    let unchecked = "make sure that it has 'appendfsync always', 'no-appendfsync-on-rewrite no', or";
    run(&database, "ACL SETUSER app on >secret ~* +@all -config");
    assert!(warnings(&database, &format!("{address}?user=app&pass=secret")).await.contains(unchecked));
    run(&database, "ACL SETUSER app -info");
    let logged = warnings(&database, &format!("{address}?user=app&pass=secret")).await;
    assert!(logged.contains("'appendonly yes'") && logged.contains("'maxmemory-policy noeviction'"), "{logged}");

    let hidden = "rename-command CONFIG \"\"";
    restart(&mut database, hidden);
    assert!(warnings(&database, &address).await.contains(unchecked));
    restart(&mut database, &format!("{hidden}\nappendonly no"));
    assert_refused(&address, "setting appendonly is no").await;
    let external = format!("{address}?persistence=external");
    assert_eq!(warnings(&database, &external).await, "");
    restart(&mut database, &format!("{hidden}\nmaxmemory-policy allkeys-lfu"));
    assert_refused(&external, "setting maxmemory-policy is allkeys-lfu").await;
}

#[tokio::test]
async fn tls_works_with_a_private_ca_and_a_client_certificate() {
    let Some(mut database) = Database::redis() else { return };
    certificates::create(database.folder());
    let (folder, port) = (database.folder().display().to_string(), free_port());
    let files = "tls-cert-file server.pem\ntls-key-file server.key\ntls-ca-cert-file ca.pem";
    let tls = format!("tls-port {port}\n{files}\nrequirepass secret");
    let url = format!("rediss://:secret@127.0.0.1:{port}");
    let trusting = format!("{url}?sslrootcert={folder}/ca.pem");

    restart(&mut database, &format!("{tls}\ntls-auth-clients no\ntls-protocols TLSv1.2"));
    let store = Valkey::open(&trusting, "bank").await.unwrap();
    assert!(!format!("{store:?}").contains("secret"));
    assert_eq!(open(&trusting.replace("rediss", "valkeys")).await.put("t", "a", cell(1, 1)).await, Ok(true));
    assert_refused(&url, "name the PEM file of the server's CA").await;
    assert_refused(&format!("{url}?sslrootcert={folder}/stranger.pem"), "name the PEM file of the server's CA").await;
    assert_refused(&format!("{url}?sslrootcert={folder}/missing.pem"), "cannot read sslrootcert").await;
    assert_refused(&trusting.replace("127.0.0.1", "localhost"), "connect by a host name").await;
    assert_refused(&url.replace("rediss", "redis"), "rediss://").await;

    restart(&mut database, &tls);
    assert_refused(&trusting, "client certificate").await;
    let store = open(&format!("{trusting}&sslcert={folder}/client.pem&sslkey={folder}/client.key")).await;
    assert_eq!(store.get("t", "a").await, Ok((Some(cell(1, 1)), at(0))));
}

#[tokio::test]
async fn requests_to_a_frozen_server_time_out_together() {
    let Some(database) = Database::redis() else { return };
    let address = format!("{}?request_timeout=0.5", database.address());
    let store = with_retries(|| try_open(&address, "bank")).await;
    let connections = || query::<InfoDict>(&database, "INFO").get::<u64>("total_connections_received").unwrap();
    let before = connections();
    database.process.pause();
    // The first round finds the open connection, and the second has to connect.
    for _ in 0..2 {
        for result in join_all((0..1000).map(|_| store.get("t", "a"))).await {
            let error = result.unwrap_err();
            assert!(error.why.contains("no response within 500ms"), "{error}");
        }
    }
    database.process.signal(Signal::CONT);
    assert_eq!(with_retries(|| store.get("t", "a")).await, (None, at(0)));
    let opened = connections() - before;
    assert!(opened < 50, "2,000 requests opened {opened} connections");
}

#[tokio::test]
async fn a_full_server_recovers_when_its_cells_expire() {
    let Some(database) = Database::redis() else { return };
    let store = open(&database.address()).await;
    let large = Cell { value: Some("0".repeat(100_000)), expires: 1, ..cell(0, 1) };
    assert_eq!(store.advance(at(0), at(1), copies("t", 100, &large)).await, Ok(true));
    // Stands for the passing of time: an advance to this floor would remove the cells before the server is full.
    run(&database, "HSET {flexlog:bank}:about floor 0000000000.0000000002");
    run(&database, "CONFIG SET maxmemory 8mb");
    let error = store.advance(at(2), at(3), Vec::new()).await.unwrap_err();
    assert!(error.why.contains("raise the server's maxmemory"), "{error}");
    assert!(with_retries(|| store.advance(at(2), at(3), Vec::new())).await);
    assert_eq!(store.list("t", "", 10).await, Ok((Vec::new(), at(3))));
}

#[tokio::test]
async fn any_node_of_a_cluster_leads_to_the_slot_also_after_a_failover() {
    let (Some(owner), Some(other)) = (Database::redis(), Database::redis()) else { return };
    let [(mut owner, port, bus), (other, other_port, _)] = [owner, other].map(|mut node| {
        let (port, bus) = (free_port(), free_port());
        restart(
            &mut node,
            &format!("port {port}\ncluster-enabled yes\ncluster-port {bus}\nrepl-diskless-sync-delay 0"),
        );
        (node, port, bus)
    });
    run(&owner, "CLUSTER ADDSLOTSRANGE 0 16383");
    run(&other, &format!("CLUSTER MEET 127.0.0.1 {port} {bus}"));
    for node in [&owner, &other] {
        until("the cluster forms", || query::<String>(node, "CLUSTER INFO").contains("cluster_state:ok"));
    }
    let store = open(&format!("redis://127.0.0.1:{other_port}")).await;
    assert_eq!(store.put("t", "a", cell(1, 1)).await, Ok(true));
    assert_eq!(query::<u64>(&owner, "HLEN {flexlog:bank}:cells"), 1);

    // A replica is listed once it has received a write.
    run(&other, &format!("CLUSTER REPLICATE {}", query::<String>(&owner, "CLUSTER MYID")));
    until("the replica is listed", || {
        run(&owner, "INCR written");
        query::<Vec<Vec<redis::Value>>>(&owner, "CLUSTER SLOTS")[0].len() == 4
    });
    let store = open(&format!("redis://127.0.0.1:{port}")).await;
    until("the replica has the data", || query::<u64>(&other, "DBSIZE") == query::<u64>(&owner, "DBSIZE"));
    owner.stop();
    run(&other, "CLUSTER FAILOVER TAKEOVER");
    until("the replica serves", || query::<String>(&other, "CLUSTER INFO").contains("cluster_state:ok"));
    assert_eq!(with_retries(|| store.get("t", "a")).await, (Some(cell(1, 1)), at(0)));
    let store = open(&format!("redis://127.0.0.1:{port},127.0.0.1:{other_port}")).await;
    assert_eq!(store.get("t", "a").await, Ok((Some(cell(1, 1)), at(0))));
}
