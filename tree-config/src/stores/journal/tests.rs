//! Tests of the embedded store: conformance, crashes at every byte, and disk faults.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::disk::space::Space;
use flexlog_protocol::{ClusterId, Color, Epoch, Position, ShardId};
use proptest::prelude::*;
use tempfile::TempDir;
use uuid::Uuid;

use super::file::Fault;
use super::*;
use crate::conformance::{self, Fixture, join, key, set};
use crate::key::Value;
use crate::operations::{self, Layout, Placement};
use crate::record::{ClusterRecord, ColorRecord, Holder, PositionRecord};
use crate::transaction::MAX_OPERATIONS;
use crate::{ColorName, TransactionError};

struct Kept {
    folder: TempDir,
    store: Option<Embedded>,
}

#[async_trait]
impl Fixture for Kept {
    fn store(&self) -> &dyn Metadata {
        self.store.as_ref().unwrap()
    }

    async fn reopen(&mut self) {
        self.store = None;
        self.store = Some(Embedded::open(self.folder.path()).unwrap());
    }
}

async fn kept() -> Kept {
    let folder = tempfile::tempdir().unwrap();
    let store = Some(Embedded::open(folder.path()).unwrap());
    Kept { folder, store }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

#[test]
fn the_common_suite() {
    block_on(conformance::all(kept));
}

/// What a store holds: numbers and their versions, by name.
type Contents = BTreeMap<String, (u64, u64)>;

fn contents(store: &Embedded) -> Contents {
    let inner = store.shared.read();
    inner
        .state
        .entries()
        .map(|(key, Versioned { version, value })| match (key, value) {
            (Key::ColorName(name), Value::ColorName(color)) => (name.to_string(), (color.0, version.0)),
            other => panic!("{other:?}"),
        })
        .collect()
}

fn journal_of(folder: &Path) -> Vec<u8> {
    fs::read(folder.join("journal")).unwrap()
}

/// Opens a store in a new folder that holds this journal.
fn open_with(journal: &[u8]) -> (TempDir, Result<Embedded, OpenError>) {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("journal"), journal).unwrap();
    let store = Embedded::open(folder.path());
    (folder, store)
}

/// Returns the journal after these transactions, and its length at the start and after each of them.
fn journal_after(transactions: &[Transaction]) -> (Vec<u8>, Vec<usize>) {
    let folder = tempfile::tempdir().unwrap();
    let store = Embedded::open(folder.path()).unwrap();
    let mut lengths = vec![journal_of(folder.path()).len()];
    for transaction in transactions {
        block_on(store.commit(transaction.clone())).unwrap();
        lengths.push(journal_of(folder.path()).len());
    }
    (journal_of(folder.path()), lengths)
}

#[test]
fn a_crash_at_any_byte_of_a_transaction_leaves_all_of_it_or_nothing() {
    let (journal, lengths) =
        journal_after(&[set("a", 1), set("b", 2), set("a", 3).put(key("c"), Color(3)).delete(key("b"))]);
    let all = BTreeMap::from([("a".to_owned(), (3, 3)), ("c".to_owned(), (3, 3))]);
    let two = BTreeMap::from([("a".to_owned(), (1, 1)), ("b".to_owned(), (2, 2))]);
    let one = BTreeMap::from([("a".to_owned(), (1, 1))]);
    for end in lengths[1]..=journal.len() {
        let (folder, store) = open_with(&journal[..end]);
        let store = store.unwrap();
        let (expected, good) = match end {
            _ if end == lengths[3] => (&all, lengths[3]),
            _ if end >= lengths[2] => (&two, lengths[2]),
            _ => (&one, lengths[1]),
        };
        assert_eq!(contents(&store), *expected, "cut at {end}");
        assert_eq!(journal_of(folder.path()), journal[..good], "cut at {end}");
        // The recovered store accepts new commits, and they survive a reopen.
        block_on(store.commit(set("z", 9).when_absent(key("z")))).unwrap();
        let expected = (contents(&store), journal_of(folder.path()));
        drop(store);
        let store = Embedded::open(folder.path()).unwrap();
        assert_eq!((contents(&store), journal_of(folder.path())), expected, "cut at {end}");
    }
}

#[test]
fn a_batch_torn_at_any_cache_line_is_recovered() {
    let (journal, lengths) = journal_after(&[set("a", 1)]);
    let mut batch = Vec::new();
    let mut ends = Vec::new();
    for (revision, transaction) in (2..).zip([set("b", 2), set("c", 3), set("d", 4)]) {
        let durable = journal.len() as u64;
        file::push_transaction(&mut batch, Revision(revision), durable, &transaction).unwrap();
        ends.push(batch.len());
    }
    assert_eq!(lengths[1], journal.len());
    // Any cache line may be lost, even if later ones were persisted.
    let start = journal.len();
    let mut from = 0;
    while from < batch.len() {
        let to = ((start + from) / 64 * 64 + 64 - start).min(batch.len());
        let mut torn = batch.clone();
        torn[from..to].fill(0);
        let (_folder, store) = open_with(&[journal.clone(), torn].concat());
        let whole = ends.iter().filter(|end| **end <= from).count();
        assert_eq!(contents(&store.unwrap()).len(), 1 + whole, "bytes {from} to {to}");
        from = to;
    }
}

#[test]
fn a_bit_flip_in_the_last_line_is_reported_as_damage() {
    let (journal, lengths) = journal_after(&[set("a", 1), set("a b@", 2)]);
    for at in lengths[1]..journal.len() {
        for bit in 0..8 {
            let mut damaged = journal.clone();
            damaged[at] ^= 1 << bit;
            let (folder, store) = open_with(&damaged);
            // The checksum's hex digits are case-insensitive.
            let is_same = damaged[at].eq_ignore_ascii_case(&journal[at]) && at < lengths[1] + 8;
            let is_refused = matches!(store, Err(OpenError::Damaged { line: 3, .. }));
            assert!(is_refused != is_same, "byte {at}, bit {bit}: {store:?}");
            assert!(is_same || journal_of(folder.path()) == damaged);
        }
    }
}

#[test]
fn a_tail_of_zeros_does_not_hide_a_damaged_newline() {
    let (mut journal, lengths) = journal_after(&[set("a", 1), set("b", 2)]);
    journal.resize(lengths[2] + 200, 0);
    let (_intact, store) = open_with(&journal);
    assert_eq!(contents(&store.unwrap()).len(), 2);
    journal[lengths[2] - 1] ^= 1;
    let (_damaged, store) = open_with(&journal);
    assert!(matches!(store, Err(OpenError::Damaged { line: 3, .. })), "{store:?}");
}

#[test]
fn allocations_leave_space_for_trims() {
    let free = |available| Some(Space { available, total: 1 << 30 });
    assert!(!file::may_allocate(free(2 << 20), 2 << 20));
    assert!(file::may_allocate(free(3 << 20), 2 << 20));
    assert!(file::may_allocate(free(0), 0));
    assert!(file::may_allocate(None, 2 << 20));
}

#[test]
fn damage_that_no_crash_explains_is_reported_and_left_alone() {
    let (journal, lengths) = journal_after(&[set("a", 1), set("b", 2), set("c", 3)]);
    // Corrupt each byte that a later line declares durable.
    for at in 0..lengths[2] {
        let mut damaged = journal.clone();
        damaged[at] ^= 1;
        let (folder, store) = open_with(&damaged);
        let line = lengths.iter().position(|end| at < *end).unwrap() + 1;
        match store {
            Err(OpenError::Damaged { file, line: found, .. }) => {
                assert_eq!((file, found), (folder.path().join("journal"), line), "byte {at}");
            }
            other => panic!("byte {at}: {other:?}"),
        }
        assert_eq!(journal_of(folder.path()), damaged);
    }
    // A missing line is detected although all checksums are valid.
    let (_folder, gap) = open_with(&[&journal[..lengths[1]], &journal[lengths[2]..]].concat());
    let text = gap.unwrap_err().to_string();
    assert!(text.contains("line 3") && text.contains("transaction 3, but 2 was expected"), "{text}");
    let (_folder, empty) = open_with(b"");
    assert!(matches!(empty, Err(OpenError::Damaged { line: 1, .. })));
}

/// Encodes a journal line with its checksum.
fn line(json: &str) -> String {
    format!("{:08x} {json}\n", crc32c(json.as_bytes()))
}

#[test]
fn another_format_is_refused_by_name_and_left_alone() {
    for (format, advice) in [(4, "a newer flexlog"), (1, "the flexlog that wrote it")] {
        let journal = line(&format!(r#"{{"flexlog-metadata":{format},"anything":["else"]}}"#)) + "not even a line";
        let (folder, store) = open_with(journal.as_bytes());
        fs::write(folder.path().join("journal.new"), "theirs").unwrap();
        let said = store.unwrap_err().to_string();
        let words = format!("journal has format {format}, this program reads 3; use {advice}. Nothing was changed");
        assert!(said.ends_with(&words), "{said}");
        assert!(Embedded::open(folder.path()).is_err());
        assert_eq!(journal_of(folder.path()), journal.as_bytes());
        assert_eq!(fs::read(folder.path().join("journal.new")).unwrap(), b"theirs");
    }
}

/// Fields that a newer release added within the same format survive when this release rewrites the record.
#[test]
fn unknown_fields_are_preserved() {
    let record = |holder: &str| {
        format!(
            r#"{{"position":{{"position":0,"parent":null,"name":"root","address":"","holder":{holder},"zone":{{"rack":7}}}}}}"#
        )
    };
    let journal = line(r#"{"flexlog-metadata":3,"revision":1,"entries":1,"writer":"newer"}"#)
        + &line(&format!(r#"[{{"position":0}},1,{}]"#, record("null")));
    let (folder, store) = open_with(journal.as_bytes());
    let store = store.unwrap();
    let root = Key::Position(Position(0));
    let Value::Position(found) = block_on(store.get(&root)).unwrap().unwrap().value else { panic!("it is a position") };
    let holder = Holder { epoch: Epoch(1), uuid: Uuid::nil(), address: String::new() };
    let claimed = PositionRecord { holder: Some(holder), ..found };
    block_on(store.commit(Transaction::new().put(root, claimed))).unwrap();
    let written = String::from_utf8(journal_of(folder.path())).unwrap();
    let holder = r#"{"epoch":1,"uuid":"00000000-0000-0000-0000-000000000000","address":""}"#;
    assert!(written.contains(&record(holder)), "{written}");
}

#[test]
fn the_encoding_of_format_3_is_stable() {
    let uuid = "00000000-0000-0000-0000-000000000007";
    let cluster = format!(r#"{{"id":"{uuid}","format":3,"next_epoch":3,"next_color":2,"next_replica":4}}"#);
    let holder = format!(r#"{{"epoch":2,"uuid":"{uuid}","address":""}}"#);
    let opening = format!(r#"{{"opening":{{"store":"{uuid}","n":0,"nonce":"{uuid}"}}}}"#);
    let snapshot = [
        r#"{"flexlog-metadata":3,"revision":7,"entries":7}"#.to_owned(),
        format!(r#"["cluster",7,{{"cluster":{cluster}}}]"#),
        format!(r#"[{{"position":0}},5,{{"position":{{"position":0,"parent":null,"name":"root","address":"","holder":{holder}}}}}]"#),
        r#"[{"shard":1},1,{"shard":{"shard":1,"leaf":0,"view":{"number":1,"members":[1,2,3]},"min_view":2}}]"#.to_owned(),
        r#"[{"replica":1},1,{"replica":{"replica":1,"shard":1,"addresses":["a:1"],"store":"fresh"}}]"#.to_owned(),
        format!(r#"[{{"replica":2}},6,{{"replica":{{"replica":2,"shard":1,"addresses":[],"store":{opening}}}}}]"#),
        r#"[{"color":1},7,{"color":{"color":1,"name":"orders","owner":0,"width":1,"shards":[1],"retention":{"max_age_secs":null,"max_bytes":5}}}]"#
            .to_owned(),
        r#"[{"color-name":"orders"},7,{"color-name":1}]"#.to_owned(),
    ];
    let snapshot: String = snapshot.iter().map(|json| line(json)).collect();
    let transaction = r#""put":[[{"color-name":"b"},{"color-name":9}]],"delete":[{"color-name":"orders"}]}"#;
    let transaction = line(&format!(r#"{{"revision":8,"durable":{},{transaction}"#, snapshot.len()));
    let (_other, read) = open_with((snapshot.clone() + &transaction).as_bytes());
    let store = read.unwrap();
    assert_eq!(block_on(store.get(&key("orders"))), Ok(None));
    assert_eq!(block_on(store.get(&key("b"))).unwrap().unwrap().version, Revision(8));

    let (folder, read) = open_with(snapshot.as_bytes());
    let store = read.unwrap();
    let mut written = Vec::new();
    file::write_snapshot(&store.shared.read().state, &mut written).unwrap();
    assert_eq!(String::from_utf8(written).unwrap(), snapshot);
    block_on(store.commit(set("b", 9).delete(key("orders")))).unwrap();
    assert_eq!(String::from_utf8(journal_of(folder.path())).unwrap(), snapshot + &transaction);
}

#[test]
fn a_folder_is_locked_while_it_is_open() {
    let folder = tempfile::tempdir().unwrap();
    let store = Embedded::open(folder.path()).unwrap();
    let text = match Embedded::open(folder.path()) {
        Err(error @ OpenError::Locked { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    };
    assert!(text.contains(&folder.path().display().to_string()), "{text}");
    drop(store);
    Embedded::open(folder.path()).unwrap();
}

#[test]
fn a_folder_is_created_with_its_parents() {
    let above = tempfile::tempdir().unwrap();
    let folder = above.path().join("a/b");
    drop(Embedded::open(&folder).unwrap());
    assert!(folder.join("journal").is_file());
}

#[test]
fn a_folder_that_cannot_be_written_is_named() {
    // Root bypasses permissions, but even root cannot create files in /sys.
    let folder = Path::new("/sys");
    match Embedded::open(folder) {
        Err(error @ OpenError::ReadOnly { .. }) => {
            let text = error.to_string();
            assert!(text.contains("the metadata folder /sys cannot be written"), "{text}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_journal_is_compacted_when_most_of_it_is_obsolete() {
    let folder = tempfile::tempdir().unwrap();
    let store = Embedded::open(folder.path()).unwrap();
    let (mut longest, mut last) = (0, 0);
    for n in 1..=4000 {
        block_on(store.commit(set(&format!("k{}", n % 7), n))).unwrap();
        let now = journal_of(folder.path()).len();
        longest = longest.max(now);
        last = now;
    }
    // Compaction runs after the response, so the journal may exceed the bound by one transaction.
    assert!(longest < (64 << 10) + 1000, "it grew to {longest} bytes");
    assert!(last < longest, "it was never replaced");
    let expected = contents(&store);
    assert_eq!(expected.len(), 7);
    drop(store);
    let store = Embedded::open(folder.path()).unwrap();
    assert_eq!((contents(&store), store.shared.read().state.revision()), (expected, Revision(4000)));
}

/// A store whose worker is driven directly by the test.
fn by_hand(folder: &Path) -> (Worker, Arc<Shared>) {
    let worker = Worker::open(folder).unwrap();
    let shared = Arc::clone(&worker.shared);
    (worker, shared)
}

/// Commits the batch with a single sync.
fn commit(worker: &mut Worker, batch: Vec<Transaction>) -> Vec<Result<Revision, CommitError>> {
    let (jobs, answers): (Vec<_>, Vec<_>) = batch
        .into_iter()
        .map(|transaction| {
            let (answer, answered) = oneshot::channel();
            (Job { transaction, answer }, answered)
        })
        .unzip();
    worker.commit(jobs);
    answers.into_iter().map(|mut answered| answered.try_recv().unwrap()).collect()
}

#[test]
fn an_uninstalled_replacement_journal_is_ignored() {
    let folder = tempfile::tempdir().unwrap();
    let (mut worker, shared) = by_hand(folder.path());
    commit(&mut worker, vec![set("a", 1)]).remove(0).unwrap();
    worker.folder.write_next(|file| file::write_snapshot(&shared.read().state, file)).unwrap();
    // The crash comes here, or after any byte of the new journal.
    let next = fs::read(folder.path().join("journal.spare")).unwrap();
    drop(worker);
    for end in 0..=next.len() {
        fs::write(folder.path().join("journal.spare"), &next[..end]).unwrap();
        let store = Embedded::open(folder.path()).unwrap();
        assert_eq!(contents(&store), BTreeMap::from([("a".to_owned(), (1, 1))]));
    }
    // Once installed, the new journal is sufficient by itself, and any truncation is damage.
    for end in 0..next.len() {
        let (_folder, store) = open_with(&next[..end]);
        assert!(matches!(store, Err(OpenError::Damaged { .. })), "cut at {end}");
    }
    let (_folder, store) = open_with(&next);
    assert_eq!(contents(&store.unwrap()), BTreeMap::from([("a".to_owned(), (1, 1))]));
}

#[test]
fn a_batch_is_validated_in_order_and_synced_once() {
    let folder = tempfile::tempdir().unwrap();
    let (mut worker, _shared) = by_hand(folder.path());
    let header = journal_of(folder.path()).len();
    let absent = |n| set("a", n).when_absent(key("a"));
    let answers = commit(
        &mut worker,
        vec![
            absent(1),
            absent(2),
            set("a", 3).when(key("a"), Revision(1)),
            Transaction::new().delete(key("a")),
            absent(4),
        ],
    );
    let conflict = Err(CommitError::Conflict { key: key("a") });
    assert_eq!(answers, [Ok(Revision(1)), conflict, Ok(Revision(2)), Ok(Revision(3)), Ok(Revision(4))]);
    let text = String::from_utf8(journal_of(folder.path())).unwrap();
    assert_eq!(text.lines().count(), 5);
    // There was one sync, so every line records only the header as durable.
    assert_eq!(text.matches(&format!("\"durable\":{header},")).count(), 4);
    drop(worker);
    assert_eq!(contents(&Embedded::open(folder.path()).unwrap()), BTreeMap::from([("a".to_owned(), (4, 4))]));
}

#[test]
fn a_full_disk_refuses_a_commit_without_stopping_the_store() {
    let one = set("a", 1);
    let (journal, lengths) = journal_after(std::slice::from_ref(&one));
    for bytes in 0..=journal.len() - lengths[0] {
        let folder = tempfile::tempdir().unwrap();
        let (mut worker, shared) = by_hand(folder.path());
        worker.journal.fault = Some(Fault::Full(bytes));
        let refused = commit(&mut worker, vec![one.clone()]).remove(0);
        assert!(matches!(refused, Err(CommitError::Refused { .. })), "{refused:?}");
        assert_eq!(shared.readable().unwrap().state.len(), 0);
        assert_eq!(commit(&mut worker, vec![set("b", 2)]), [Ok(Revision(1))]);
        drop(worker);
        let store = Embedded::open(folder.path()).unwrap();
        assert_eq!(contents(&store), BTreeMap::from([("b".to_owned(), (2, 1))]));
    }
}

#[test]
fn a_failed_fdatasync_stops_the_store_until_it_is_reopened() {
    let folder = tempfile::tempdir().unwrap();
    let (mut worker, shared) = by_hand(folder.path());
    commit(&mut worker, vec![set("a", 1)]).remove(0).unwrap();
    let mut watcher = Watcher { shared: Arc::clone(&shared), wake: shared.wake.subscribe(), seen: Revision(1) };
    worker.journal.fault = Some(Fault::Sync);
    let answers = commit(&mut worker, vec![set("a", 2), set("b", 2).when(key("b"), Revision(1))]);
    assert!(matches!(answers[0], Err(CommitError::Unknown { .. })), "{answers:?}");
    // The second transaction failed regardless of the first one's outcome.
    assert_eq!(answers[1], Err(CommitError::Conflict { key: key("b") }));
    // The old value may be stale, so reads fail too.
    assert!(matches!(shared.readable(), Err(ReadError::Unavailable { .. })));
    assert!(matches!(block_on(watcher.next()), Err(ReadError::Unavailable { .. })));
    let later = commit(&mut worker, vec![set("a", 3)]).remove(0);
    assert!(matches!(later, Err(CommitError::Unavailable { .. })), "{later:?}");
    drop(worker);
    let found = contents(&Embedded::open(folder.path()).unwrap());
    assert!([(1, 1), (2, 2)].contains(&found["a"]) && found.len() == 1, "{found:?}");
}

#[test]
fn a_watcher_that_falls_behind_reports_a_lag() {
    block_on(async {
        let folder = tempfile::tempdir().unwrap();
        let store = Embedded::open(folder.path()).unwrap();
        let mut slow = store.watch(Revision(0)).await.unwrap();
        let total = HISTORY as u64 + 1;
        for chunk in (1..=total).collect::<Vec<_>>().chunks(200) {
            join(chunk.iter().map(|n| store.commit(set("a", *n)))).await;
        }
        assert_eq!(slow.next().await, Ok(Event::Lagged { revision: Revision(total) }));
        // The whole retained history can still be watched.
        let mut whole = store.watch(Revision(1)).await.unwrap();
        for n in 2..=total {
            match whole.next().await.unwrap() {
                Event::Changes(changes) => assert_eq!(changes.revision, Revision(n)),
                Event::Lagged { .. } => panic!("{n} was kept"),
            }
        }
        store.commit(set("a", 1)).await.unwrap();
        assert!(matches!(slow.next().await, Ok(Event::Changes(_))));
    });
}

#[test]
fn watchers_are_bounded_and_fail_when_the_store_closes() {
    block_on(async {
        let folder = tempfile::tempdir().unwrap();
        let store = Embedded::open(folder.path()).unwrap();
        let mut watchers = Vec::new();
        for _ in 0..MAX_WATCHERS {
            watchers.push(store.watch(Revision(0)).await.unwrap());
        }
        assert!(matches!(store.watch(Revision(0)).await, Err(ReadError::TooManyWatchers { .. })));
        // Dropping a watcher frees its slot.
        watchers.pop();
        let mut last = store.watch(Revision(0)).await.unwrap();
        drop(store);
        assert!(matches!(last.next().await, Err(ReadError::Unavailable { .. })));
    });
}

#[test]
fn rolled_back_metadata_reuses_no_color_id() {
    block_on(async {
        let folder = tempfile::tempdir().unwrap();
        let open = || Embedded::open(folder.path()).unwrap();
        let claim = async |store: &Embedded| {
            conformance::claim(store, Position(0), Uuid::new_v4(), "").await.unwrap();
        };
        let place = Placement { owner: Position(0), shards: vec![ShardId(1)] };
        let create = async |store: &Embedded, name: &str| {
            operations::create_color(store, &ColorName::new(name).unwrap(), &place).await.unwrap().color
        };
        let store = open();
        operations::create_cluster(&store, ClusterId(Uuid::from_u128(1)), &Layout::single(3, 2)).await.unwrap();
        claim(&store).await;
        let mut given = vec![create(&store, "a").await];
        assert_eq!(given, [Color(1)]);
        drop(store);
        let copy = journal_of(folder.path());
        for _ in 0..20 {
            let store = open();
            claim(&store).await;
            for name in ["b", "c"] {
                let color = create(&store, name).await;
                assert!(!given.contains(&color), "{color} was given before");
                given.push(color);
            }
            drop(store);
            fs::write(folder.path().join("journal"), &copy).unwrap();
        }
    });
}

#[test]
#[ignore = "long: a large volume"]
fn a_hundred_thousand_colors() {
    block_on(async {
        let folder = tempfile::tempdir().unwrap();
        let store = Embedded::open(folder.path()).unwrap();
        let id = ClusterId(Uuid::from_u128(1));
        let cluster = operations::create_cluster(&store, id, &Layout::single(3, 2)).await.unwrap();
        let record = |i| ColorRecord::new(Color(i), ColorName::new(format!("color/{i}")).unwrap(), vec![ShardId(1)]);
        let records: Vec<ColorRecord> = (1..100_000).map(record).collect();
        // Batch the colors, because one sync for each would be too slow.
        for part in records.chunks(MAX_OPERATIONS / 2) {
            let both = |all: Transaction, record: &ColorRecord| {
                all.put(Key::ColorName(record.name.clone()), record.color).put(Key::Color(record.color), record.clone())
            };
            store.commit(part.iter().fold(Transaction::new(), both)).await.unwrap();
        }
        let counted = ClusterRecord { next_color: Color(100_000), ..cluster };
        store.commit(Transaction::new().put(Key::Cluster, counted)).await.unwrap();
        let (last, place) = (record(100_000), Placement { owner: Position(0), shards: vec![ShardId(1)] });
        assert_eq!(operations::create_color(&store, &last.name, &place).await.as_ref(), Ok(&last));
        drop(store);
        let store = Embedded::open(folder.path()).unwrap();
        for record in [&records[0], &last] {
            assert_eq!(operations::find_color(&store, &record.name).await.unwrap().as_ref(), Some(record));
        }
    });
}

#[derive(Clone, Debug)]
enum Act {
    Commit(Vec<(u8, u8)>, Vec<(u8, u64)>, Vec<u8>),
    Reopen,
    Cut(u8),
}

fn acts() -> impl Strategy<Value = Vec<Act>> {
    let conditions = proptest::collection::vec((0..6u8, 0..3u8), 0..3);
    let puts = proptest::collection::vec((0..6u8, 1..100u64), 0..4);
    let deletes = proptest::collection::vec(0..6u8, 0..3);
    let act = prop_oneof![
        8 => (conditions, puts, deletes).prop_map(|(c, p, d)| Act::Commit(c, p, d)),
        1 => Just(Act::Reopen),
        1 => any::<u8>().prop_map(Act::Cut),
    ];
    proptest::collection::vec(act, 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The store behaves like a map under arbitrary transactions, reopens and truncations of the last transaction.
    #[test]
    fn the_store_matches_a_persistent_map(acts in acts()) {
        let folder = tempfile::tempdir().unwrap();
        let mut store = Embedded::open(folder.path()).unwrap();
        let name = |k: u8| format!("k{k}");
        // The expected contents, and the contents and journal length before the last transaction.
        let mut model: Contents = BTreeMap::new();
        let mut revision = 0;
        let mut before: Option<(Contents, usize)> = None;
        for act in acts {
            match act {
                Act::Commit(conditions, puts, deletes) => {
                    let mut transaction = Transaction::new();
                    let mut wrong = None;
                    for (k, how) in conditions {
                        let version = model.get(&name(k)).map(|(_, version)| *version);
                        // Require the key to be absent, at its current version, or at a stale one.
                        let wanted = match how { 0 => None, 1 => version, _ => version.map(|v| v.saturating_sub(1)) };
                        if wanted != version && wrong.is_none() {
                            wrong = Some(key(&name(k)));
                        }
                        transaction.conditions.push((key(&name(k)), wanted.map(Revision)));
                    }
                    for (k, n) in &puts { transaction = transaction.put(key(&name(*k)), Color(*n)); }
                    for k in &deletes { transaction = transaction.delete(key(&name(*k))); }
                    let checked = transaction.check();
                    let length = journal_of(folder.path()).len();
                    let answer = block_on(store.commit(transaction));
                    match (checked, wrong) {
                        (Err(why), _) => {
                            prop_assert!(matches!(why, TransactionError::Empty | TransactionError::Twice(_)));
                            prop_assert_eq!(answer, Err(CommitError::Invalid(why)));
                        }
                        (Ok(()), Some(key)) => prop_assert_eq!(answer, Err(CommitError::Conflict { key })),
                        (Ok(()), None) => {
                            before = Some((model.clone(), length));
                            revision += 1;
                            prop_assert_eq!(answer, Ok(Revision(revision)));
                            for (k, n) in puts { model.insert(name(k), (n, revision)); }
                            for k in deletes { model.remove(&name(k)); }
                        }
                    }
                }
                Act::Reopen => {
                    drop(store);
                    store = Embedded::open(folder.path()).unwrap();
                }
                Act::Cut(where_to) => {
                    drop(store);
                    if let Some((old, length)) = before.take() {
                        let journal = journal_of(folder.path());
                        let end = length + usize::from(where_to) * (journal.len() - length) / 256;
                        fs::write(folder.path().join("journal"), &journal[..end]).unwrap();
                        model = old;
                        revision -= 1;
                    }
                    store = Embedded::open(folder.path()).unwrap();
                }
            }
            prop_assert_eq!(&contents(&store), &model);
        }
    }
}
