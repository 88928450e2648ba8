//! Tests of [`crate::monotonic`] over stores that are rolled back or replaced.

use std::path::Path;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use flexlog_protocol::{ClusterId, Position, ShardId};
use proptest::prelude::*;
use tempfile::TempDir;
use uuid::Uuid;

use crate::conformance::{self, Fixture};
use crate::metadata::{CommitError, Page, ReadError, Revision, Versioned, Watch};
use crate::operations::{self, Layout, OperationError, Placement};
use crate::{ColorName, Embedded, Key, Kind, Metadata, Monotonic, Transaction};

/// A proxy whose underlying store can be swapped.
struct Behind(Mutex<Option<Arc<dyn Metadata>>>);

impl Behind {
    fn now(&self) -> Arc<dyn Metadata> {
        Arc::clone(self.0.lock().unwrap().as_ref().unwrap())
    }

    fn open(&self, folder: &Path) {
        // Release the lock first, in case the folder is the same.
        *self.0.lock().unwrap() = None;
        *self.0.lock().unwrap() = Some(Arc::new(Embedded::open(folder).unwrap()));
    }
}

#[async_trait]
impl Metadata for Behind {
    fn describe(&self) -> String {
        "the store".to_owned()
    }
    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        self.now().get(key).await
    }
    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        self.now().list(kind, after, limit).await
    }
    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        self.now().commit(transaction).await
    }
    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        self.now().watch(after).await
    }
}

struct Kept {
    _folder: TempDir,
    store: Monotonic,
    behind: Arc<Behind>,
}

#[async_trait]
impl Fixture for Kept {
    fn store(&self) -> &dyn Metadata {
        &self.store
    }

    async fn reopen(&mut self) {
        self.behind.open(self._folder.path());
    }
}

async fn kept() -> Kept {
    let (folder, behind) = (tempfile::tempdir().unwrap(), Arc::new(Behind(Mutex::default())));
    behind.open(folder.path());
    let store = Monotonic::new(Arc::clone(&behind) as Arc<dyn Metadata>, "put it back".to_owned());
    Kept { _folder: folder, store, behind }
}

#[tokio::test]
async fn the_common_suite() {
    conformance::all(kept).await;
}

async fn create(store: &dyn Metadata, name: &str) -> Result<(), OperationError> {
    let place = Placement { owner: Position(0), shards: vec![ShardId(1)] };
    operations::create_color(store, &ColorName::new(name).unwrap(), &place).await.map(|_| ())
}

fn copy(from: &Path, to: &Path) {
    std::fs::copy(from.join("journal"), to.join("journal")).unwrap();
}

#[tokio::test]
async fn a_rolled_back_store_is_refused_until_it_recovers() {
    let cluster = async |folder: &Path| {
        let store = Embedded::open(folder).unwrap();
        operations::create_cluster(&store, ClusterId(Uuid::new_v4()), &Layout::single(3, 2)).await.unwrap();
    };
    let [newest, older, other, empty] = [(); 4].map(|()| tempfile::tempdir().unwrap());
    cluster(newest.path()).await;
    cluster(other.path()).await;
    copy(newest.path(), older.path());

    let behind = Arc::new(Behind(Mutex::default()));
    behind.open(newest.path());
    let store = Monotonic::new(Arc::clone(&behind) as Arc<dyn Metadata>, "put the newest copy back".to_owned());
    create(&store, "orders").await.unwrap();
    let revision = store.list(Kind::Cluster, None, 1).await.unwrap().revision;
    for (folder, says) in [
        (&older, "it has 0 colors, but had 1 before"),
        (&other, "it is of cluster"),
        (&empty, "it has no record of the cluster record any more"),
    ] {
        behind.open(folder.path());
        // A claim advances the revision, so revisions alone cannot reveal the rollback.
        let claimed = conformance::claim(&*behind.now(), Position(0), Uuid::new_v4(), "").await;
        assert_eq!(claimed.is_ok(), folder.path() != empty.path());
        let error = create(&store, "invoices").await.unwrap_err().to_string();
        assert!(error.contains(says) && error.contains("put the newest copy back"), "{error}");
        // Reads of untracked keys fail too, instead of returning stale data.
        let name = ColorName::new("orders").unwrap();
        assert!(operations::find_color(&store, &name).await.is_err());
        assert!(store.watch(revision).await.is_err());
        behind.open(newest.path());
        assert!(operations::find_color(&store, &name).await.unwrap().is_some());
    }
    create(&store, "invoices").await.unwrap();
}

#[tokio::test]
async fn a_watch_fails_on_a_rolled_back_store() {
    let [newest, older] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let behind = Arc::new(Behind(Mutex::default()));
    behind.open(newest.path());
    operations::create_cluster(&*behind, ClusterId(Uuid::new_v4()), &Layout::single(3, 2)).await.unwrap();
    copy(newest.path(), older.path());
    let store = Monotonic::new(Arc::clone(&behind) as Arc<dyn Metadata>, String::new());
    create(&store, "orders").await.unwrap();
    let revision = store.list(Kind::Cluster, None, 1).await.unwrap().revision;
    behind.open(older.path());
    let mut watched = store.watch(revision).await.unwrap();
    for name in ["a", "b"] {
        conformance::claim(&*behind, Position(0), Uuid::new_v4(), name).await.unwrap();
    }
    let told = watched.next().await.unwrap_err().to_string();
    assert!(told.contains("it has 0 colors, but had 1 before"), "{told}");
}

#[tokio::test]
async fn a_watch_fails_if_the_cluster_record_is_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let behind = Arc::new(Behind(Mutex::default()));
    behind.open(folder.path());
    let store = Monotonic::new(Arc::clone(&behind) as Arc<dyn Metadata>, String::new());
    operations::create_cluster(&store, ClusterId(Uuid::new_v4()), &Layout::single(3, 2)).await.unwrap();
    let mut watch = store.watch(Revision(1)).await.unwrap();
    let everything = [Key::Replica(flexlog_protocol::ReplicaId(1)), Key::Cluster];
    let emptied = everything.into_iter().fold(Transaction::new(), Transaction::delete);
    behind.commit(emptied).await.unwrap();
    assert!(watch.next().await.unwrap_err().to_string().contains("no record of the cluster record"));
}

#[derive(Clone, Debug)]
enum Act {
    /// This process creates a color.
    Create(usize),
    /// This process restarts and loses its memory.
    Restart(usize),
    Copy,
    /// The root is started with one of the copies.
    GoBack(usize),
}

fn acts() -> impl Strategy<Value = Vec<Act>> {
    let act = prop_oneof![
        6 => (0..3usize).prop_map(Act::Create),
        1 => (0..3usize).prop_map(Act::Restart),
        2 => Just(Act::Copy),
        2 => (0..8usize).prop_map(Act::GoBack),
    ];
    proptest::collection::vec(act, 1..40)
}

/// Under any rollbacks and restarts, color ids stay unique, and a process that has seen newer metadata creates no
/// color.
fn create_and_go_back(acts: Vec<Act>) -> Result<(), TestCaseError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let folder = tempfile::tempdir().unwrap();
        let behind = Arc::new(Behind(Mutex::default()));
        let process = || Monotonic::new(Arc::clone(&behind) as Arc<dyn Metadata>, String::new());
        let mut processes = [process(), process(), process()];
        behind.open(folder.path());
        operations::create_cluster(&*behind, ClusterId(Uuid::new_v4()), &Layout::single(3, 2)).await.unwrap();
        conformance::claim(&*behind, Position(0), Uuid::new_v4(), "").await.unwrap();
        let journal = || std::fs::read(folder.path().join("journal")).unwrap();
        let mut copies = vec![(journal(), 0)];
        let mut given = std::collections::BTreeSet::new();
        // How many colors there are, and how many each process has seen.
        let (mut count, mut seen, mut names) = (0, [0; 3], 0);
        for act in acts {
            match act {
                Act::Create(by) => {
                    names += 1;
                    let name = ColorName::new(format!("color {names}")).unwrap();
                    let place = Placement { owner: Position(0), shards: vec![ShardId(1)] };
                    let created = operations::create_color(&processes[by], &name, &place).await;
                    prop_assert_eq!(created.is_ok(), count >= seen[by], "{:?}", created);
                    if let Ok(record) = created {
                        count += 1;
                        seen[by] = count;
                        prop_assert!(given.insert(record.color), "{} again", record.color);
                    }
                }
                Act::Restart(who) => (processes[who], seen[who]) = (process(), 0),
                Act::Copy => copies.push((journal(), count)),
                Act::GoBack(to) => {
                    let (copy, colors) = &copies[to % copies.len()];
                    *behind.0.lock().unwrap() = None;
                    std::fs::write(folder.path().join("journal"), copy).unwrap();
                    behind.open(folder.path());
                    count = *colors;
                    conformance::claim(&*behind, Position(0), Uuid::new_v4(), "").await.unwrap();
                }
            }
        }
        Ok(())
    })
}

#[test]
fn newer_data_at_a_lower_revision_is_remembered() {
    use Act::{Copy, Create, GoBack};
    // Process 0 creates one color, and after a rollback a second one at a lower revision.
    let first = [GoBack(0), Copy, GoBack(1), Copy, GoBack(2), Create(0)];
    let second = [GoBack(0), Create(1), Copy, Create(0)];
    create_and_go_back([&first[..], &second, &[GoBack(3), Create(0)]].concat()).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn color_ids_are_never_reused(acts in acts()) {
        create_and_go_back(acts)?;
    }
}
