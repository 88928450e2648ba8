//! The conformance suite that every metadata backend must pass.
//!
//! A backend provides a [`Fixture`], and [`all`] runs each check on a fresh store. A failed check panics.

mod labels;
mod topics;
mod trees;

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::num::NonZeroU64;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;

use async_trait::async_trait;
use flexlog_protocol::api::{BoundChange, Retention, RetentionChange};
use flexlog_protocol::limits::MAX_COLORS;
use flexlog_protocol::{ClusterId, Color, Epoch, Position, ReplicaId, ShardId, StoreId};
use uuid::Uuid;

use crate::metadata::{Change, Changes, CommitError, Event, Metadata, Revision, Watch};
use crate::operations::{self, Layout, OperationError, Placement};
use crate::record::{ClusterRecord, ColorRecord, PositionRecord, StoreState};
use crate::{ColorName, IdentityRefusal, Key, Kind, Transaction, Value};

/// A store under test.
#[async_trait]
pub trait Fixture: Send + Sync {
    /// The store.
    fn store(&self) -> &dyn Metadata;

    /// Closes the store, and reopens it on the same data.
    async fn reopen(&mut self);
}

/// Runs every check. `create` returns an empty store.
pub async fn all<F: Fixture>(create: impl AsyncFn() -> F) {
    versions(create().await.store()).await;
    conditions(create().await.store()).await;
    refusals(create().await.store()).await;
    listings(create().await.store()).await;
    durability(&mut create().await).await;
    races(create().await.store()).await;
    watch_order(create().await.store()).await;
    watch_waits(create().await.store()).await;
    watch_lag(create().await.store()).await;
    clusters(&mut create().await).await;
    claims(&mut create().await).await;
    colors(&mut create().await).await;
    color_limit(create().await.store()).await;
    color_retention(&mut create().await).await;
    color_deletion(&mut create().await).await;
    labels::labels(&mut create().await).await;
    topics::topics(&mut create().await).await;
    store_opening(&mut create().await).await;
    trees::large_trees(&mut create().await).await;
    trees::adoption(&mut create().await).await;
}

/// Runs all futures concurrently in one task, and returns their outputs.
pub async fn join<T>(futures: impl IntoIterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut running: Vec<(Pin<Box<_>>, Option<T>)> = futures.into_iter().map(|f| (Box::pin(f), None)).collect();
    poll_fn(|context| {
        for (future, done) in running.iter_mut().filter(|(_, done)| done.is_none()) {
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                *done = Some(output);
            }
        }
        if running.iter().all(|(_, done)| done.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    running.into_iter().filter_map(|(_, done)| done).collect()
}

fn name(text: &str) -> ColorName {
    ColorName::new(text).unwrap()
}

/// The key of a color's name.
pub fn key(text: &str) -> Key {
    Key::ColorName(name(text))
}

/// Puts a number under a name; the checks use these as variables.
pub fn set(text: &str, n: u64) -> Transaction {
    Transaction::new().put(key(text), Color(n))
}

async fn value(store: &dyn Metadata, text: &str) -> Option<u64> {
    let found = store.get(&key(text)).await.unwrap()?;
    Some(Color::try_from(found.value).unwrap().0)
}

async fn version(store: &dyn Metadata, key: &Key) -> Option<Revision> {
    store.get(key).await.unwrap().map(|found| found.version)
}

/// A put sets the key's version to the transaction's revision, and versions are never reused.
async fn versions(store: &dyn Metadata) {
    let versions = async || (version(store, &key("a")).await, version(store, &key("b")).await);
    assert_eq!(store.get(&key("a")).await, Ok(None));
    let first = store.commit(set("a", 1).put(key("b"), Color(1))).await.unwrap();
    assert_eq!(versions().await, (Some(first), Some(first)));
    let second = store.commit(set("a", 1)).await.unwrap();
    assert!(second > first);
    assert_eq!(versions().await, (Some(second), Some(first)));
    let third = store.commit(Transaction::new().delete(key("a")).delete(key("never there"))).await.unwrap();
    assert_eq!((third > second, store.get(&key("a")).await), (true, Ok(None)));
    let fourth = store.commit(set("a", 1)).await.unwrap();
    assert_eq!((fourth > third, version(store, &key("a")).await), (true, Some(fourth)));
}

/// Changes are applied atomically, and only if all conditions hold.
async fn conditions(store: &dyn Metadata) {
    let conflict = |text: &str| Err(CommitError::Conflict { key: key(text) });
    let v1 = store.commit(set("a", 1).when_absent(key("a"))).await.unwrap();
    assert_eq!(store.commit(set("a", 2).when_absent(key("a"))).await, conflict("a"));
    assert_eq!(store.commit(set("a", 2).when(key("b"), v1)).await, conflict("b"));
    let v2 = store.commit(set("a", 2).when(key("a"), v1)).await.unwrap();
    assert_eq!(store.commit(set("a", 3).when(key("a"), v1)).await, conflict("a"));

    // If any condition fails, nothing is applied, and the error names the first that failed.
    let mixed = set("a", 9)
        .put(key("new"), Color(9))
        .when(key("a"), v2)
        .when_absent(key("b"))
        .when(key("c"), v1)
        .when(key("d"), v1);
    assert_eq!(store.commit(mixed).await, conflict("c"));
    assert_eq!((value(store, "a").await, value(store, "new").await), (Some(2), None));

    // A condition may refer to a key that the transaction does not change.
    store.commit(set("c", 1).when(key("a"), v2).when_absent(key("b"))).await.unwrap();
    assert_eq!(value(store, "c").await, Some(1));
    // A deleted key is absent, and its old version never matches again.
    store.commit(Transaction::new().delete(key("a")).when(key("a"), v2)).await.unwrap();
    assert_eq!(store.commit(set("a", 5).when(key("a"), v2)).await, conflict("a"));
    store.commit(set("a", 5).when_absent(key("a"))).await.unwrap();
}

/// An invalid transaction changes nothing.
async fn refusals(store: &dyn Metadata) {
    let orphan = position(3, None);
    for transaction in [
        Transaction::new().when_absent(key("a")),
        set("a", 1).put(key("a"), Color(2)),
        set("a", 1).put(Key::Position(Position(3)), orphan),
        set("a", 1).put(Key::Cluster, Color(2)),
        set("a", 0),
    ] {
        assert!(matches!(store.commit(transaction).await, Err(CommitError::Invalid(_))));
    }
    assert_eq!(value(store, "a").await, None);
}

/// Listings are in order, within one kind, and can be paged.
async fn listings(store: &dyn Metadata) {
    let empty = store.list(Kind::ColorName, None, 10).await.unwrap();
    assert!(empty.entries.is_empty());
    let names = ["b", "a", "ab", "z", "é", "a/b"];
    store
        .commit((1..).zip(names).fold(Transaction::new(), |all, (i, text)| all.put(key(text), Color(i))))
        .await
        .unwrap();
    for id in [0u32, 1, 9, 10, 300] {
        let record = position(id, (id > 0).then_some(0));
        store.commit(Transaction::new().put(Key::Position(Position(id)), record)).await.unwrap();
    }
    let mut sorted: Vec<Key> = names.iter().map(|text| key(text)).collect();
    sorted.sort();
    for limit in 1..=names.len() + 1 {
        let (mut seen, mut after): (Vec<Key>, Option<Key>) = (Vec::new(), None);
        loop {
            let page = store.list(Kind::ColorName, after.as_ref(), limit).await.unwrap();
            assert!(page.entries.len() <= limit && page.revision > empty.revision);
            let Some((last, _)) = page.entries.last() else { break };
            after = Some(last.clone());
            seen.extend(page.entries.into_iter().map(|(key, _)| key));
        }
        assert_eq!(seen, sorted);
    }
    let from_between = store.list(Kind::ColorName, Some(&key("aa")), 1).await.unwrap();
    assert_eq!(from_between.entries[0].0, key("ab"));
    let positions = store.list(Kind::Position, None, 100).await.unwrap();
    let ids: Vec<Key> = positions.entries.into_iter().map(|(key, _)| key).collect();
    assert_eq!(ids, [0, 1, 9, 10, 300].map(|p| Key::Position(Position(p))));
    assert!(store.list(Kind::Shard, None, 100).await.unwrap().entries.is_empty());
    assert!(store.list(Kind::ColorName, None, 0).await.unwrap().entries.is_empty());
}

/// Acknowledged commits and their versions survive a reopen.
async fn durability(fixture: &mut dyn Fixture) {
    let store = fixture.store();
    let first = store.commit(set("a", 1).put(key("b"), Color(1))).await.unwrap();
    let second = store.commit(set("b", 2)).await.unwrap();
    store.commit(Transaction::new().delete(key("a"))).await.unwrap();
    fixture.reopen().await;
    let store = fixture.store();
    assert_eq!((value(store, "a").await, value(store, "b").await), (None, Some(2)));
    assert_eq!(version(store, &key("b")).await, Some(second));
    assert!(store.commit(set("b", 3).when(key("b"), first)).await.is_err());
    let third = store.commit(set("b", 3).when(key("b"), second)).await.unwrap();
    assert!(third > second.next(), "the delete's revision was reused");
}

/// Exactly one concurrent compare-and-set on a version succeeds, so a counter built on it loses no increment.
async fn races(store: &dyn Metadata) {
    const TASKS: u64 = 16;
    const EACH: u64 = 10;
    let start = store.commit(set("n", 1)).await.unwrap();
    let once = join((0..TASKS).map(|_| store.commit(set("n", 1).when(key("n"), start)))).await;
    assert_eq!(once.iter().filter(|result| result.is_ok()).count(), 1);
    join((0..TASKS).map(|_| async move {
        for _ in 0..EACH {
            loop {
                let found = store.get(&key("n")).await.unwrap().unwrap();
                let Value::ColorName(Color(n)) = found.value else { panic!("a number was put") };
                match store.commit(set("n", n + 1).when(key("n"), found.version)).await {
                    Ok(_) => break,
                    Err(CommitError::Conflict { .. }) => {}
                    Err(error) => panic!("{error}"),
                }
            }
        }
    }))
    .await;
    assert_eq!(value(store, "n").await, Some(1 + TASKS * EACH));
}

/// The changes of the next event. Panics if the watch has lagged.
async fn changes(watch: &mut Box<dyn Watch>) -> Changes {
    match watch.next().await.unwrap() {
        Event::Changes(changes) => Arc::unwrap_or_clone(changes),
        Event::Lagged { revision } => panic!("lagged at {revision}"),
    }
}

/// The change that a watch reports for [`set`].
fn put(text: &str, n: u64) -> Change {
    Change { key: key(text), value: Some(Color(n).into()) }
}

/// A watch delivers the changes of all transactions after its start, in order.
async fn watch_order(store: &dyn Metadata) {
    let start = store.commit(set("a", 1)).await.unwrap();
    let early = store.watch(start).await.unwrap();
    let commit = async |transaction, changes| Changes { revision: store.commit(transaction).await.unwrap(), changes };
    let mut expected = vec![commit(set("a", 2).put(key("b"), Color(2)), vec![put("a", 2), put("b", 2)]).await];
    assert!(store.commit(set("a", 3).when(key("a"), start)).await.is_err());
    let removal = set("c", 3).delete(key("a")).delete(key("never there"));
    expected.push(commit(removal, vec![put("c", 3), Change { key: key("a"), value: None }]).await);
    expected.extend(join((10..40).map(|n| commit(set("d", n), vec![put("d", n)]))).await);
    expected.sort_by_key(|changes| changes.revision);
    let late = store.watch(start).await.unwrap();
    let middle = store.watch(expected[0].revision).await.unwrap();
    for (mut watch, from) in [(early, 0), (late, 0), (middle, 1)] {
        for expected in &expected[from..] {
            assert_eq!(changes(&mut watch).await, *expected);
        }
    }
}

/// An idle watch waits, is cancel safe, and wakes on a commit.
async fn watch_waits(store: &dyn Metadata) {
    let start = store.commit(set("a", 1)).await.unwrap();
    let mut watch = store.watch(start).await.unwrap();
    let now = poll_fn(|context| Poll::Ready(watch.next().as_mut().poll(context))).await;
    assert!(now.is_pending(), "an event arrived without a commit");
    let reads = async {
        for n in 2..=20 {
            assert_eq!(changes(&mut watch).await.changes, [put("a", n)]);
        }
    };
    let writes = async {
        for n in 2..=20 {
            store.commit(set("a", n)).await.unwrap();
        }
    };
    join([pin!(reads) as Pin<&mut dyn Future<Output = ()>>, pin!(writes)]).await;
}

/// A watch that cannot deliver every change reports a lag, and then continues.
async fn watch_lag(store: &dyn Metadata) {
    let now = store.commit(set("a", 1)).await.unwrap();
    // Watch a revision that the store has not reached, as happens after a rollback.
    let mut ahead = store.watch(Revision(now.0 + 1000)).await.unwrap();
    assert_eq!(ahead.next().await, Ok(Event::Lagged { revision: now }));
    let next = store.commit(set("a", 2)).await.unwrap();
    assert_eq!(changes(&mut ahead).await.revision, next);
}

fn id(n: u128) -> ClusterId {
    ClusterId(Uuid::from_u128(n))
}

async fn cluster(store: &dyn Metadata) -> ClusterRecord {
    operations::create_cluster(store, id(77), &Layout::single(3, 2)).await.unwrap()
}

/// Claims a position from whichever process holds it.
pub async fn claim(store: &dyn Metadata, at: Position, uuid: Uuid, address: &str) -> Result<Epoch, OperationError> {
    loop {
        let from = operations::position(store, at).await?.holder.map(|holder| holder.epoch);
        if let Some(epoch) = operations::take_over(store, at, from, uuid, address).await? {
            return Ok(epoch);
        }
    }
}

fn on(shards: &[u32]) -> Placement {
    Placement { owner: Position(0), shards: shards.iter().copied().map(ShardId).collect() }
}

fn position(position: u32, parent: Option<u32>) -> PositionRecord {
    PositionRecord::new(Position(position), parent.map(Position), &format!("p{position}"), "")
}

/// A cluster is created exactly once, with its whole layout.
async fn clusters(fixture: &mut dyn Fixture) {
    let store = fixture.store();
    assert_eq!(operations::cluster(store).await, Ok(None));
    let missing = |key| Err(OperationError::Missing(key));
    assert_eq!(claim(store, Position(0), Uuid::nil(), "").await, missing(Key::Position(Position(0))));
    let no_cluster = operations::create_color(store, &name("a"), &on(&[1])).await;
    assert_eq!(no_cluster, Err(OperationError::Missing(Key::Cluster)));
    let layout = Layout::single(3, 2);
    let created = join((1..=4).map(|i| operations::create_cluster(store, id(i), &layout))).await;
    let mut winners = created.iter().filter_map(|result| result.as_ref().ok());
    let winner = winners.next().unwrap();
    assert_eq!(winners.next(), None);
    let lost = OperationError::Commit(CommitError::Conflict { key: Key::Cluster });
    assert_eq!(created.iter().filter(|result| **result == Err(lost.clone())).count(), 3);
    fixture.reopen().await;
    let store = fixture.store();
    assert_eq!(operations::cluster(store).await, Ok(Some(winner.clone())));
    assert_eq!(winner.next_replica, ReplicaId(4));
    assert_eq!(operations::shard(store, ShardId(1)).await.as_ref(), Ok(&layout.shards[0]));
    assert_eq!(operations::replica(store, ReplicaId(2)).await.as_ref(), Ok(&layout.replicas[1]));
}

/// Claims receive unique, increasing epochs under any interleaving.
async fn claims(fixture: &mut dyn Fixture) {
    let store = fixture.store();
    cluster(store).await;
    let child = position(1, Some(0));
    store.commit(Transaction::new().put(Key::Position(Position(1)), child)).await.unwrap();
    let mut all = BTreeSet::new();
    let mut last = Epoch(0);
    for round in 0..3u32 {
        let claimed = join((0..8u32).map(|i| async move {
            let mut epochs = Vec::new();
            for _ in 0..3 {
                let uuid = Uuid::from_u128((round * 8 + i).into());
                epochs.push(claim(store, Position(i % 2), uuid, "host:1").await.unwrap());
            }
            epochs
        }))
        .await;
        let before = last;
        for epochs in claimed {
            assert!(epochs.is_sorted() && epochs[0] > before, "{epochs:?} after {before}");
            last = last.max(epochs[2]);
            all.extend(epochs);
        }
    }
    assert_eq!(all.len(), 3 * 8 * 3, "an epoch was given twice");
    fixture.reopen().await;
    let store = fixture.store();
    let uuid = Uuid::from_u128(4711);
    let epoch = claim(store, Position(1), uuid, "here:2").await.unwrap();
    assert!(epoch > last);
    let holder = operations::position(store, Position(1)).await.unwrap().holder.unwrap();
    assert_eq!((holder.epoch, holder.uuid, holder.address.as_str()), (epoch, uuid, "here:2"));

    // Exactly one concurrent takeover succeeds. Its retry, as after a commit in doubt, returns the same epoch.
    let rivals = (1..=5).map(Uuid::from_u128);
    let take = |uuid: Uuid| operations::take_over(store, Position(1), Some(epoch), uuid, "rival:1");
    let taken = join(rivals.clone().map(take)).await;
    let won: Vec<(Uuid, Epoch)> = rivals.zip(taken).filter_map(|(uuid, taken)| Some((uuid, taken.unwrap()?))).collect();
    let [(winner, later)] = won[..] else { panic!("{won:?}") };
    assert!(later > epoch);
    assert_eq!(take(winner).await.unwrap(), Some(later));
    assert_eq!(operations::take_over(store, Position(1), None, uuid, "").await.unwrap(), None);
    let held = operations::position(store, Position(1)).await.unwrap().holder.unwrap();
    assert_eq!((held.epoch, held.uuid, held.address.as_str()), (later, winner, "rival:1"));
    let again = operations::take_over(store, Position(1), Some(later), winner, "rival:1").await.unwrap();
    assert!(again > Some(later), "{again:?}");

    let cluster = operations::cluster(store).await.unwrap().unwrap();
    let exhausted = ClusterRecord { next_epoch: Epoch(u32::MAX), ..cluster };
    store.commit(Transaction::new().put(Key::Cluster, exhausted)).await.unwrap();
    let refused = claim(store, Position(1), uuid, "").await;
    assert_eq!(refused, Err(OperationError::EpochsExhausted(Position(1))));
}

/// Concurrent creations of one name all return the same color.
async fn colors(fixture: &mut dyn Fixture) {
    let store = fixture.store();
    cluster(store).await;
    assert_eq!(operations::find_color(store, &name("x")).await, Ok(None));
    let texts = ["x", "y", "z"].map(name);
    let place = on(&[1]);
    let created = join((0..24).map(|i| operations::create_color(store, &texts[i % 3], &place))).await;
    let mut ids = BTreeMap::new();
    for record in created.into_iter().map(Result::unwrap) {
        assert_eq!(*ids.entry(record.name.clone()).or_insert(record.color), record.color);
        assert_eq!((record.owner, record.width, record.shards), (Position(0), 1, vec![ShardId(1)]));
    }
    assert_eq!(ids.values().copied().collect::<BTreeSet<_>>(), (1..=3).map(Color).collect());

    // Enough names for several pages, including existing and repeated ones.
    let mut many: Vec<ColorName> = (0..150).map(|i| name(&format!("many/{i:03}"))).collect();
    many.extend([name("many/000"), name("x"), name("many/149"), name("many/149")]);
    let mut records = Vec::new();
    for name in &many {
        records.push(operations::create_color(store, name, &place).await.unwrap());
    }
    assert!(records.iter().map(|r| &r.name).eq(&many));
    assert_eq!((records[150].color, records[152].color), (records[0].color, records[149].color));
    assert_eq!(operations::cluster(store).await.unwrap().unwrap().colors(), 153);
    let elsewhere = on(&[9]);
    let missing = Err(OperationError::Missing(Key::Shard(ShardId(9))));
    assert_eq!(operations::create_color(store, &name("new"), &elsewhere).await, missing);
    // The placement is ignored for an existing color.
    assert_eq!(operations::create_color(store, &name("x"), &elsewhere).await.unwrap().shards, [ShardId(1)]);

    fixture.reopen().await;
    let store = fixture.store();
    assert_eq!(operations::find_color(store, &name("x")).await.unwrap().unwrap().color, ids[&name("x")]);
    let (mut seen, mut after) = (Vec::new(), None);
    loop {
        let page = operations::colors_by_name(store, after.as_ref(), 40).await.unwrap();
        let Some(last) = page.last() else { break };
        after = Some(last.name.clone());
        seen.extend(page.into_iter().map(|record| record.name));
    }
    assert_eq!(seen.len(), 153);
    assert!(seen.is_sorted());

    // Both the composed and the decomposed name find a color, whichever form is stored.
    let forms = ["Z\u{fc}rich", "Zu\u{308}rich"].map(name);
    let created = join(forms.iter().map(|form| operations::create_color(store, form, &place))).await;
    let created: Vec<ColorRecord> = created.into_iter().map(Result::unwrap).collect();
    assert_eq!((created[0].color, &created[0].name), (created[1].color, &forms[0]));
    let (old, composed) = (name("u\u{308}"), name("\u{fc}"));
    let record = ColorRecord { name: old.clone(), ..created[0].clone() };
    let stored =
        Transaction::new().put(Key::ColorName(old), record.color).put(Key::Color(record.color), record.clone());
    store.commit(stored).await.unwrap();
    assert_eq!(operations::find_color(store, &composed).await, Ok(Some(record.clone())));
    assert_eq!(operations::create_color(store, &composed, &on(&[1])).await, Ok(record));
}

/// Deleting a color is idempotent, also deletes its cursors, and frees its name for a new id.
async fn color_deletion(fixture: &mut dyn Fixture) {
    let store = fixture.store();
    cluster(store).await;
    let mut ids = Vec::new();
    for text in ["x", "x.cursors", "x.cursors.cursors", "y"] {
        ids.push(operations::create_color(store, &name(text), &on(&[1])).await.unwrap().color);
    }
    let bounded = RetentionChange { max_bytes: BoundChange::Set(NonZeroU64::MIN), ..RetentionChange::default() };
    operations::set_retention(store, ids[0], bounded).await.unwrap();
    let deleted = join([ids[0]; 2].map(|color| operations::delete_color(store, color))).await;
    assert_eq!(deleted.into_iter().map(|tombstones| tombstones.unwrap().len()).sum::<usize>(), 3 + 1);
    assert_eq!(operations::delete_color(store, Color(99)).await, Ok(Vec::new()));

    fixture.reopen().await;
    let store = fixture.store();
    assert_eq!(operations::find_color(store, &name("x")).await, Ok(None));
    assert!(operations::set_retention(store, ids[0], bounded).await.unwrap().is_tombstone());
    assert_eq!(operations::with_retention_or_label(store, &[]).await.unwrap(), []);
    assert_eq!(operations::deleted_colors(store).await.unwrap(), ids[..3]);
    let successor = operations::create_color(store, &name("x"), &on(&[1])).await.unwrap();
    assert!(!ids.contains(&successor.color));
    // A late retry.
    operations::delete_color(store, ids[0]).await.unwrap();
    let left = operations::colors_by_name(store, None, 10).await.unwrap();
    assert_eq!(left.iter().map(|record| record.color).collect::<Vec<_>>(), [successor.color, ids[3]]);
}

/// Concurrent updates of different retention bounds all take effect, and leave the other fields unchanged.
async fn color_retention(fixture: &mut dyn Fixture) {
    let store = fixture.store();
    cluster(store).await;
    let [x, y] = ["x", "y"].map(name);
    let before = operations::create_color(store, &x, &on(&[1])).await.unwrap();
    let other = operations::create_color(store, &y, &on(&[1])).await.unwrap();
    assert_eq!(before.retention, Retention::default());
    assert_eq!(operations::with_retention_or_label(store, &[]).await.unwrap(), []);
    let (age, bytes) = (NonZeroU64::new(7), NonZeroU64::new(9));
    let set = |n| BoundChange::Set(NonZeroU64::new(n).unwrap());
    let by_age = RetentionChange { max_age_secs: set(7), ..RetentionChange::default() };
    let by_bytes = RetentionChange { max_bytes: set(9), ..RetentionChange::default() };
    join([by_age, by_bytes].map(|change| operations::set_retention(store, before.color, change))).await;
    let both = Retention { max_age_secs: age, max_bytes: bytes };
    let now = operations::find_color(store, &x).await.unwrap().unwrap();
    assert_eq!(now, ColorRecord { retention: both, ..before.clone() });
    assert_eq!(operations::find_color(store, &y).await.unwrap().unwrap(), other);

    fixture.reopen().await;
    let store = fixture.store();
    assert_eq!(
        operations::with_retention_or_label(store, &[]).await.unwrap(),
        [ColorRecord { retention: both, ..before.clone() }]
    );
    let key = Key::Color(before.color);
    let unchanged = version(store, &key).await;
    operations::set_retention(store, before.color, by_age).await.unwrap();
    assert_eq!(version(store, &key).await, unchanged, "nothing changed, nothing is written");
    let none = RetentionChange { max_age_secs: BoundChange::Remove, max_bytes: BoundChange::Remove };
    assert_eq!(operations::set_retention(store, before.color, none).await.unwrap(), before);
    assert_eq!(operations::with_retention_or_label(store, &[]).await.unwrap(), []);
    let missing = Err(OperationError::Missing(Key::Color(Color(9))));
    assert_eq!(operations::set_retention(store, Color(9), none).await, missing);
}

/// A cluster at the color limit refuses new colors, but still finds existing ones.
async fn color_limit(store: &dyn Metadata) {
    let record = cluster(store).await;
    let almost = ClusterRecord { next_color: Color(MAX_COLORS as u64), ..record };
    store.commit(Transaction::new().put(Key::Cluster, almost)).await.unwrap();
    let last = operations::create_color(store, &name("a"), &on(&[1])).await.unwrap();
    assert_eq!(last.color, Color(MAX_COLORS as u64));
    let full = Err(OperationError::TooManyColors(MAX_COLORS as u64));
    assert_eq!(operations::create_color(store, &name("b"), &on(&[1])).await, full);
    assert_eq!(operations::create_color(store, &name("a"), &on(&[1])).await, Ok(last));
}

/// Each step of opening a replica's store is idempotent. A different store is refused and changes nothing.
async fn store_opening(fixture: &mut dyn Fixture) {
    cluster(fixture.store()).await;
    let (replica, id) = (ReplicaId(2), StoreId(Uuid::from_u128(5)));
    let nonce = |n: u64| Uuid::from_u128(100 + u128::from(n));
    for n in 0..3 {
        for _ in 0..2 {
            operations::begin_open(fixture.store(), replica, id, n, nonce(n)).await.unwrap();
            fixture.reopen().await;
            let found = operations::replica(fixture.store(), replica).await.unwrap().store;
            assert_eq!(found, StoreState::Opening { store: id, n, nonce: nonce(n) });
        }
        for _ in 0..2 {
            operations::finish_open(fixture.store(), replica, id, n, nonce(n)).await.unwrap();
            fixture.reopen().await;
            let found = operations::replica(fixture.store(), replica).await.unwrap().store;
            assert_eq!(found, StoreState::Opened { store: id, n: n + 1 });
        }
    }
    let store = fixture.store();
    let refused = |result: Result<(), OperationError>| match result {
        Err(OperationError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    };
    let other = StoreId(Uuid::from_u128(6));
    let before = store.get(&Key::Replica(replica)).await;
    let wiped = refused(operations::begin_open(store, replica, other, 0, nonce(9)).await);
    assert_eq!(wiped, IdentityRefusal::Wiped { replica, found: other, known: id, opened: 3 });
    let older = refused(operations::begin_open(store, replica, id, 2, nonce(9)).await);
    assert_eq!(older, IdentityRefusal::OlderImage { replica, store: id, found_opened: 2, opened: 3 });
    let behind = refused(operations::begin_open(store, replica, id, 4, nonce(9)).await);
    assert_eq!(behind, IdentityRefusal::MetadataBehind { replica, store: id, found_opened: 4, opened: 3 });
    assert_eq!(store.get(&Key::Replica(replica)).await, before);

    // If two copies of the folder open concurrently, only one succeeds.
    let copies = join([21, 22].map(|n| operations::begin_open(store, replica, id, 3, nonce(n)))).await;
    assert_eq!(copies.iter().filter(|result| result.is_ok()).count(), 1);
    let loser = copies.into_iter().find(Result::is_err).unwrap();
    assert!(matches!(refused(loser), IdentityRefusal::CopiedFolder { .. }));
    // Other replicas are unaffected.
    assert_eq!(operations::replica(store, ReplicaId(1)).await.unwrap().store, StoreState::Fresh);
    let missing = operations::begin_open(store, ReplicaId(9), id, 0, nonce(9)).await;
    assert_eq!(missing, Err(OperationError::Missing(Key::Replica(ReplicaId(9)))));
}
