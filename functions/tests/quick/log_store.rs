//! The state store in the log, and the binding of an application to its store.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use flexlog_client::{Client, ColorSpec, Log};
use flexlog_functions::conformance::{self, Fixture};
use flexlog_functions::{Cell, LogStore, Mode, Redb, Store, StoreError, Table, Worker};
use flexlog_protocol::SeqNum;
use flexlog_server::embedded::Embedded;
use flexlog_testkit::memory_folder;
use flexlog_testkit::wait::eventually;
use futures::future::join_all;
use tempfile::TempDir;

use crate::cells::{at, cell, copies, removes_obsolete_cells};
use crate::served::{ADD, add, assert_has};

struct Cluster {
    client: Client,
    names: AtomicUsize,
    _log: Embedded,
    folder: TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let folder = memory_folder();
        let builder = Embedded::builder(folder.path().join("log")).replicas(1);
        let log = tokio::task::spawn_blocking(|| builder.start()).await.unwrap().unwrap();
        let client = Client::builder().connect_with(log.ready().connector.clone()).await.unwrap();
        Self { client, names: AtomicUsize::new(0), _log: log, folder }
    }

    fn new_name(&self) -> String {
        format!("name-{}", self.names.fetch_add(1, Ordering::Relaxed))
    }

    fn new_path(&self) -> PathBuf {
        self.folder.path().join(self.new_name())
    }

    /// A store with an empty cache.
    async fn open(&self, application: &str) -> LogStore {
        LogStore::open(&self.client, application, &self.new_path()).await.unwrap()
    }

    async fn color(&self, application: &str) -> Log {
        self.client.color(&format!("{application}.functions-state")).await.unwrap()
    }
}

struct Application {
    client: Client,
    name: String,
    cache: PathBuf,
}

#[async_trait]
impl Fixture for Application {
    async fn open(&self) -> Arc<dyn Store> {
        Arc::new(LogStore::open(&self.client, &self.name, &self.cache).await.unwrap())
    }

    async fn restart(self) -> Self {
        std::fs::remove_dir_all(&self.cache).unwrap();
        self
    }
}

#[tokio::test]
async fn it_conforms() {
    let cluster = Cluster::start().await;
    let new =
        async || Application { client: cluster.client.clone(), name: cluster.new_name(), cache: cluster.new_path() };
    conformance::all(new).await;
    removes_obsolete_cells(&cluster.open("removals").await).await;
}

#[tokio::test]
async fn the_color_stays_within_three_times_the_cells_and_shrinks_with_them() {
    const VALUE_BYTES: usize = 8000;
    let cluster = Cluster::start().await;
    let large = |round: u64| Cell { value: Some("7".repeat(VALUE_BYTES)), ..cell(0, round) };
    for keys in [40, 400] {
        let name = cluster.new_name();
        let (store, color) = (cluster.open(&name).await, cluster.color(&name).await);
        assert_eq!(store.advance(at(0), at(1), copies("t", keys, &large(0))).await, Ok(true));
        for round in 1..30 {
            assert_eq!(store.advance(at(round), at(round + 1), copies("t", keys / 10, &large(round))).await, Ok(true));
            let bytes = color.stats().await.unwrap().bytes as usize;
            assert!(bytes <= 3 * keys * VALUE_BYTES, "{bytes} bytes for {keys} keys in round {round}");
        }
        let (cells, floor) = cluster.open(&name).await.list("t", "", 1000).await.unwrap();
        assert_eq!((cells.len(), floor), (keys, at(30)));
        for (key, found) in cells {
            assert!(found == large(if key.parse::<usize>().unwrap() < keys / 10 { 29 } else { 0 }), "{key}");
        }

        let deleted = Cell { value: None, ..cell(0, 30) };
        assert_eq!(store.advance(at(30), at(31), copies("t", keys, &deleted)).await, Ok(true));
        eventually("the color shrinks", async || color.stats().await.unwrap().bytes < 100_000).await;
    }
}

#[tokio::test]
async fn concurrent_puts_share_records() {
    let cluster = Cluster::start().await;
    let store = cluster.open("shop").await;
    let keys: Vec<String> = (0..500).map(|key| key.to_string()).collect();
    let outcomes = join_all(keys.iter().map(|key| store.put("t", key, cell(1, 1)))).await;
    assert_eq!(outcomes, vec![Ok(true); keys.len()]);
    assert!(cluster.color("shop").await.stats().await.unwrap().count <= 10);
}

#[tokio::test]
async fn a_cache_of_another_log_or_of_garbage_is_replaced() {
    let (one, other) = (Cluster::start().await, Cluster::start().await);
    assert_eq!(one.open("shop").await.put("t", "a", cell(1, 1)).await, Ok(true));
    assert_eq!(other.open("shop").await.put("t", "a", cell(2, 1)).await, Ok(true));
    let cache = one.new_path();
    for (cluster, value, is_overwritten) in [(&one, 1, false), (&one, 1, false), (&other, 2, true), (&one, 1, false)] {
        let store = LogStore::open(&cluster.client, "shop", &cache).await.unwrap();
        assert_eq!(store.get("t", "a").await, Ok((Some(cell(value, 1)), at(0))));
        drop(store);
        let file = std::fs::read_dir(&cache).unwrap().next().unwrap().unwrap().path();
        eventually("the cache is closed", async || redb::Database::open(&file).is_ok()).await;
        if is_overwritten {
            std::fs::write(file, "garbage".repeat(1000)).unwrap();
        }
    }
}

#[tokio::test]
async fn a_foreign_record_is_ignored_and_a_foreign_trim_is_reported() {
    let cluster = Cluster::start().await;
    let color = cluster.color("shop").await;
    assert_eq!(cluster.open("shop").await.put("t", "a", cell(1, 1)).await, Ok(true));
    let foreign = color.append("hello").await.unwrap();
    assert_eq!(cluster.open("shop").await.get("t", "a").await, Ok((Some(cell(1, 1)), at(0))));
    color.trim(foreign).await.unwrap();
    let error = LogStore::open(&cluster.client, "shop", &cluster.new_path()).await.err().unwrap();
    assert_has(&error.to_string(), &["shop.functions-state", "has lost state", "restore a backup"]);
}

#[tokio::test]
async fn a_worker_refuses_an_empty_store_if_the_application_has_another() {
    let cluster = Cluster::start().await;
    let worker = |name: &str, is_in_log: bool| {
        let (client, path) = (cluster.client.clone(), cluster.new_path());
        if is_in_log {
            Worker::cluster(client, name, path).on(ADD, add)
        } else {
            Worker::new(client, name, Redb::open(&path).unwrap()).on(ADD, add)
        }
    };
    for (name, is_in_log) in [("log", true), ("file", false)] {
        let first = worker(name, is_in_log).start().await.unwrap();
        let error = worker(name, !is_in_log).start().await.err().unwrap();
        assert_has(&error.to_string(), &["another state store", "--rebuild-store"]);
        assert_eq!(first.call(ADD.key("ann"), &5).await.unwrap(), 5);
        first.drain().await;
        drop(first);
        let second = worker(name, !is_in_log).rebuild_store().start().await.unwrap();
        assert_eq!(second.call(ADD.key("ann"), &1).await.unwrap(), 6);
    }
}

#[tokio::test]
async fn a_database_takes_the_place_of_another_only_if_nothing_is_lost() {
    const UNLOGGED: Table<u64> = Table::new("unlogged");
    let cluster = Cluster::start().await;
    let [one, other] = [(); 2].map(|()| Redb::open(&cluster.new_path()).unwrap());
    let worker = |store: &Redb| Worker::new(cluster.client.clone(), "shop", store.clone()).on(ADD, add);

    let first = worker(&one).start().await.unwrap();
    assert_eq!(first.call(ADD.key("ann"), &5).await.unwrap(), 5);
    assert_has(&worker(&other).start().await.err().unwrap().to_string(), &["running workers"]);
    first.drain().await;
    drop(first);

    let second = worker(&other).start().await.unwrap();
    assert_eq!(second.call(ADD.key("ann"), &1).await.unwrap(), 6);
    second.switch(&UNLOGGED, Mode::LogReads).await.unwrap();
    second.drain().await;
    drop(second);

    assert_has(&worker(&one).start().await.err().unwrap().to_string(), &["log-reads", "--rebuild-store"]);
    let third = worker(&one).rebuild_store().start().await.unwrap();
    assert_eq!(third.call(ADD.key("ann"), &1).await.unwrap(), 7);
}

/// A store that gets no id, as under earlier releases.
struct WithoutId(Redb);

#[async_trait]
impl Store for WithoutId {
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError> {
        self.0.get(table, key).await
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        self.0.list(table, after, limit).await
    }

    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError> {
        if table == "flexlog.store" { Ok(true) } else { self.0.put(table, key, cell).await }
    }

    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError> {
        self.0.advance(from, to, cells).await
    }
}

#[tokio::test]
async fn an_application_of_an_earlier_release_keeps_its_store() {
    let cluster = Cluster::start().await;
    let store = Redb::open(&cluster.new_path()).unwrap();
    let earlier = Worker::new(cluster.client.clone(), "shop", WithoutId(store.clone())).start().await.unwrap();
    // By the second move the worker knows of the first, and its last heartbeat says so.
    let floor = async || store.get("t", "").await.unwrap().1;
    for _ in 0..2 {
        let before = floor().await;
        eventually("the floor moves", async || floor().await > before).await;
    }
    earlier.drain().await;
    let error = Worker::cluster(cluster.client.clone(), "shop", cluster.new_path()).start().await.err().unwrap();
    assert_has(&error.to_string(), &["another state store"]);
    assert!(Worker::new(cluster.client.clone(), "shop", store).start().await.is_ok());
}

#[tokio::test]
async fn a_worker_leaves_another_programs_color_untouched() {
    let cluster = Cluster::start().await;
    for payload in ["{\"order\": 1}", "", "\u{3}"] {
        let name = cluster.new_name();
        let log = cluster.client.color(&name).await.unwrap();
        log.append(payload).await.unwrap();
        let in_log = Worker::cluster(cluster.client.clone(), &name, cluster.new_path());
        let in_file = Worker::new(cluster.client.clone(), &name, Redb::open(&cluster.new_path()).unwrap());
        for worker in [in_log, in_file] {
            assert_has(&worker.start().await.err().unwrap().to_string(), &[&name, "another name"]);
        }
        assert_eq!(log.stats().await.unwrap().count, 1);
        assert!(cluster.client.existing_color(&format!("{name}.functions-state")).await.is_err());
    }
    let topic = ColorSpec::new("orders").label(flexlog_protocol::topic::ID_LABEL, "1");
    cluster.client.ensure_color(topic).await.unwrap();
    let error = Worker::cluster(cluster.client.clone(), "orders", cluster.new_path()).start().await.err().unwrap();
    assert_has(&error.to_string(), &["'orders' is a Kafka topic"]);
}

#[tokio::test]
async fn a_stray_record_does_not_stop_an_application() {
    let cluster = Cluster::start().await;
    let store = Redb::open(&cluster.new_path()).unwrap();
    let start = async || Worker::new(cluster.client.clone(), "shop", store.clone()).start().await.unwrap();
    start().await.drain().await;
    let stray = cluster.client.color("shop").await.unwrap().append("oops").await.unwrap();
    let _functions = start().await;
    eventually("the floor passes the record", async || store.get("t", "").await.unwrap().1 > stray).await;
}
