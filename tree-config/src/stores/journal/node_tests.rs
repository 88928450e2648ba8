//! The operations on nodes and the planner's actions, on a real store.

use flexlog_protocol::{ClusterId, Epoch, Incarnation, Position, ReplicaId, ShardId, View, ViewNumber};
use tempfile::TempDir;
use uuid::Uuid;

use crate::fields::Stage;
use crate::nodes::*;
use crate::operations::{self as ops, Layout, Tree};
use crate::placement::{Action, apply};
use crate::record::{NODES_FORMAT, Voter};
use crate::{CommitError, Embedded, Key, Kind, Metadata, Revision, Transaction};

const ID: ClusterId = ClusterId(Uuid::from_u128(1));

fn node(name: &str) -> Node {
    Node::new(name, format!("{name}:7481"))
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

fn empty_store() -> (TempDir, Embedded) {
    let folder = TempDir::new().unwrap();
    let store = Embedded::open(folder.path()).unwrap();
    (folder, store)
}

/// A cluster of the nodes `a`, `b` and `c`.
async fn cluster(shards: u32) -> (TempDir, Embedded) {
    let (folder, store) = empty_store();
    let settings = Settings { shards: Some(shards), ..Settings::default() };
    create_cluster(&store, ID, "a", &["a", "b", "c"].map(node), settings).await.unwrap();
    (folder, store)
}

async fn tree(store: &Embedded) -> Tree {
    ops::tree(store).await.unwrap()
}

async fn revision(store: &Embedded) -> Revision {
    store.list(Kind::Cluster, None, 1).await.unwrap().revision
}

/// Applies an action that must take effect exactly once.
async fn apply_once(store: &Embedded, action: Action) {
    assert_eq!(apply(store, &action).await, Ok(true), "{action}");
    assert_outdated(store, action).await;
}

async fn assert_outdated(store: &Embedded, action: Action) {
    let before = revision(store).await;
    assert_eq!(apply(store, &action).await, Ok(false), "{action}");
    assert_eq!(revision(store).await, before, "{action}");
}

async fn set_view(store: &Embedded, members: &[u32]) {
    let mut record = ops::shard(store, ShardId(1)).await.unwrap();
    record.view.number.0 += 1;
    record.view.members = members.iter().copied().map(ReplicaId).collect();
    store.commit(Transaction::new().put(Key::Shard(ShardId(1)), record)).await.unwrap();
}

#[tokio::test]
async fn a_cluster_is_created_once_with_its_servers_and_voters() {
    let (_folder, store) = cluster(1).await;
    let record = ops::cluster(&store).await.unwrap().unwrap();
    assert_eq!((record.format, record.next_replica), (NODES_FORMAT, ReplicaId(4)));
    assert_eq!(record.voters(), ["a", "b", "c"].map(|it| Voter { name: it.into(), address: format!("{it}:7481") }));
    let tree = tree(&store).await;
    let servers: Vec<_> = assignments(&tree, "b").into_iter().map(|it| (it.address, it.replica, it.position)).collect();
    let replica = ("b:7481/replica-2".to_owned(), Some((ReplicaId(2), ShardId(1))), Position(1));
    assert_eq!(servers, [("b:7481/root".to_owned(), None, ROOT), replica]);
    assert_eq!(candidates(&tree, Position(1)), ["a:7481/replica-1", "b:7481/replica-2", "c:7481/replica-3"]);
    assert_eq!(assignments(&tree, "d"), []);

    let again = create_cluster(&store, ID, "a", &[node("a")], Settings::default()).await;
    assert_eq!(again, Err(CommitError::Conflict { key: Key::Cluster }.into()));
}

#[tokio::test]
async fn a_new_address_reaches_every_record_of_the_largest_cluster() {
    let (_folder, store) = empty_store();
    let settings = Settings { shards: Some(MAX_SHARDS), ..Settings::default() };
    create_cluster(&store, ID, "a", &[node("a")], settings).await.unwrap();
    let moved = Node::new("a", "new:1");
    register(&store, &moved).await.unwrap();
    let tree = tree(&store).await;
    assert_eq!(tree.replicas.len(), MAX_SHARDS as usize);
    assert!(tree.replicas.iter().all(|it| it.addresses == [format!("new:1/replica-{}", it.replica)]));
    assert!(tree.positions.iter().all(|it| it.address.starts_with("new:1/")));
    assert_eq!(ops::cluster(&store).await.unwrap().unwrap().voters()[0].address, "new:1");

    let before = revision(&store).await;
    register(&store, &moved).await.unwrap();
    assert_eq!(revision(&store).await, before);
}

#[tokio::test]
async fn concurrent_registrations_are_all_kept_up_to_the_limit() {
    let (_folder, store) = cluster(1).await;
    let new: Vec<Node> = (3..MAX_NODES).map(|index| node(&format!("n{index}"))).collect();
    for batch in new.chunks(4) {
        futures::future::try_join_all(batch.iter().map(|node| register(&store, node))).await.unwrap();
    }
    assert_eq!(nodes(&tree(&store).await).len(), MAX_NODES);
    let refusal = register(&store, &node("z")).await.unwrap_err().to_string();
    assert!(refusal.contains("at most 64 nodes"), "{refusal}");
}

#[tokio::test]
async fn invalid_nodes_and_settings_are_refused() {
    let (_folder, store) = cluster(1).await;
    let long = "x".repeat(MAX_NODE_BYTES + 1);
    let in_zone = |zone: &str| Node { zone: Some(zone.to_owned()), ..node("d") };
    let invalid = [Node::new("", "d:1"), Node::new("d e", "d:1"), Node::new("d", "d:1/x"), Node::new("d", long)];
    for node in invalid.into_iter().chain([in_zone(""), in_zone("a\n"), in_zone(&"z".repeat(64))]) {
        assert!(register(&store, &node).await.unwrap_err().to_string().starts_with("invalid "), "{node:?}");
    }
    let with = |replicas, shards, replace_after_secs| Settings { replicas, shards, replace_after_secs };
    for settings in [with(0, None, 1), with(8, None, 1), with(3, Some(0), 1), with(3, Some(65), 1), with(3, None, 0)] {
        assert!(set_settings(&store, settings).await.unwrap_err().to_string().starts_with("invalid "), "{settings:?}");
    }
    set_settings(&store, with(7, Some(64), 1)).await.unwrap();
    assert_eq!(settings(&tree(&store).await), with(7, Some(64), 1));
    assert!(first_records(ID, "a", &["a", "a"].map(node), Settings::default()).is_err());
    assert!(first_records(ID, "b", &[node("a")], Settings::default()).is_err());

    let (_folder, store) = empty_store();
    ops::create_cluster(&store, ID, &Layout::single(3, 2)).await.unwrap();
    assert!(register(&store, &node("a")).await.unwrap_err().to_string().contains("has no nodes"));
}

#[test]
fn every_zone_gets_a_valid_position_of_its_own() {
    let long = "z".repeat(flexlog_protocol::zone::MAX_LEVEL_BYTES - 1);
    let zones = ["eu.1", "eu_1", "é", &format!("{long}a"), &format!("{long}b")];
    let all = zones.map(|zone| Node { zone: Some(zone.to_owned()), ..node(zone) });
    let (_, tree) = first_records(ID, "eu.1", &all, Settings::default()).unwrap();
    assert_eq!(tree.positions.iter().filter(|record| record.zone().is_some()).count(), zones.len());
    for record in &tree.positions {
        assert_eq!((record.check(), tree.position_named(&record.name)), (Ok(()), Some(record)));
    }
}

#[tokio::test]
async fn a_node_is_forgotten_only_when_it_is_leaving_and_has_nothing_left() {
    let (_folder, store) = cluster(1).await;
    let forget = |name: &str| Action::ForgetNode(name.to_owned());
    register(&store, &node("d")).await.unwrap();
    assert_outdated(&store, forget("d")).await;
    for name in ["a", "b", "d"] {
        set_leaving(&store, name, true).await.unwrap();
    }
    assert!(set_leaving(&store, "c", true).await.unwrap_err().to_string().contains("the last one"));
    assert!(set_leaving(&store, "e", true).await.unwrap_err().to_string().contains("no node 'e'"));
    assert_outdated(&store, forget("a")).await;

    // A restart does not cancel the removal, and a leaving node gets nothing new.
    register(&store, &node("d")).await.unwrap();
    let add = Action::AddReplica { shard: ShardId(1), node: "d".into(), replaces: None, newest: ReplicaId(3) };
    assert_outdated(&store, add).await;
    assert_outdated(&store, Action::SetVoters { from: names(&["a", "b", "c"]), to: names(&["b", "c", "d"]) }).await;
    apply_once(&store, forget("d")).await;
}

#[tokio::test]
async fn a_replica_is_removed_only_outside_the_view_that_was_seen() {
    let (_folder, store) = cluster(1).await;
    register(&store, &node("d")).await.unwrap();
    let (shard, old) = (ShardId(1), ReplicaId(1));
    let add = Action::AddReplica { shard, node: "d".into(), replaces: Some(old), newest: ReplicaId(3) };
    let (first, second) = tokio::join!(apply(&store, &add), apply(&store, &add));
    assert_ne!(first.unwrap(), second.unwrap(), "one of two controllers adds it");

    let remove = |view| Action::RemoveReplica { replica: old, view: ViewNumber(view) };
    assert_outdated(&store, remove(1)).await;
    set_view(&store, &[2, 3, 4]).await;
    assert_outdated(&store, remove(1)).await;
    assert_outdated(&store, Action::SetMinView { shard, min_view: 4, view: ViewNumber(2) }).await;
    apply_once(&store, Action::SetMinView { shard, min_view: 3, view: ViewNumber(2) }).await;
    apply_once(&store, remove(2)).await;

    let tree = tree(&store).await;
    assert_eq!([1, 4, 5].map(|id| is_retired(&tree, ReplicaId(id))), [true, false, false]);
    let leaf = tree.position(Position(1)).unwrap();
    assert_eq!(leaf.address, "b:7481/replica-2");
    assert_eq!(leaf.standbys(), Some(names(&["c:7481/replica-3", "d:7481/replica-4"])));
}

#[tokio::test]
async fn a_new_leaf_is_activated_only_after_it_has_served_with_its_shard() {
    let (_folder, store) = cluster(1).await;
    let (shard, leaf) = (ShardId(2), Position(2));
    apply_once(&store, Action::AddShard { shards: 1, parent: ROOT, nodes: names(&["b", "c", "a"]) }).await;
    let uuid = Uuid::from_u128(2);
    let serve = async |from: Option<Epoch>| {
        let epoch = ops::take_over(&store, leaf, from, uuid, "b:7481/replica-4").await.unwrap().unwrap();
        ops::note_served(&store, Incarnation { position: leaf, epoch, uuid }).await.unwrap();
        epoch
    };
    let without_shard = serve(None).await;
    assert_outdated(&store, Action::ActivatePosition(leaf)).await;
    apply_once(&store, Action::ActivateShard(shard)).await;
    assert_outdated(&store, Action::ActivatePosition(leaf)).await;
    assert_eq!(tree(&store).await.shards_below(ROOT).count(), 1);
    serve(Some(without_shard)).await;
    apply_once(&store, Action::ActivatePosition(leaf)).await;
    assert_eq!(tree(&store).await.shards_below(ROOT).count(), 2);
    assert_outdated(&store, Action::DiscardShard(shard)).await;
}

#[tokio::test]
async fn the_ids_of_a_discarded_shard_are_not_used_again() {
    let (_folder, store) = cluster(1).await;
    let add = Action::AddShard { shards: 1, parent: ROOT, nodes: names(&["a"]) };
    apply_once(&store, add.clone()).await;
    apply_once(&store, Action::DiscardShard(ShardId(2))).await;
    apply_once(&store, add).await;
    let tree = tree(&store).await;
    let new = tree.shards.last().unwrap();
    assert_eq!((new.shard, new.leaf, new.stage()), (ShardId(3), Position(3), Stage::Joining));
    assert_eq!((tree.replicas.len(), &new.view.members[..]), (4, &[ReplicaId(5)][..]));
}

#[tokio::test]
async fn more_replicas_than_a_transaction_holds_are_converted_and_a_repeat_may_rename_the_node() {
    let folder = tempfile::tempdir().unwrap();
    let store = Embedded::open(folder.path()).unwrap();
    ops::create_cluster(&store, ID, &Layout::single(5, 2)).await.unwrap();
    for shard in 2..=40 {
        let members: Vec<ReplicaId> = (5 * shard - 4..=5 * shard).map(ReplicaId).collect();
        ops::add_shard(&store, ShardId(shard), &members, 2).await.unwrap();
    }
    let before = ops::tree(&store).await.unwrap();
    for (name, address) in [("first", "a:1"), ("second", "b:2")] {
        convert(&store, &Node::new(name, address)).await.unwrap();
        let tree = ops::tree(&store).await.unwrap();
        assert_eq!(assignments(&tree, name).len(), 200);
        assert_eq!(tree.replicas[199].addresses, [format!("{address}/replica-200")]);
        assert_eq!(tree.positions[0].address, format!("{address}/replica-1"));
        assert_eq!(tree.shards, before.shards);
        assert_eq!(settings(&tree).replicas, 5);
        let cluster = ops::cluster(&store).await.unwrap().unwrap();
        assert_eq!((cluster.format, cluster.voters().len()), (NODES_FORMAT, 1));
    }
}

#[tokio::test]
async fn a_removed_replica_does_not_join_the_view() {
    let (_folder, store) = cluster(1).await;
    set_view(&store, &[1, 2]).await;
    let shard = ops::shard(&store, ShardId(1)).await.unwrap();
    let uuid = Uuid::from_u128(2);
    let epoch = ops::take_over(&store, shard.leaf, None, uuid, "a:7481").await.unwrap().unwrap();
    let by = Incarnation { position: shard.leaf, epoch, uuid };
    let next = View { number: ViewNumber(shard.view.number.0 + 1), members: vec![ReplicaId(2), ReplicaId(3)] };
    apply_once(&store, Action::RemoveReplica { replica: ReplicaId(3), view: shard.view.number }).await;
    let refused = ops::change_view(&store, by, ShardId(1), &shard.view, &next).await;
    assert_eq!(refused, Ok(ops::ViewChange::Refused));
    assert_eq!(ops::shard(&store, ShardId(1)).await.unwrap().view, shard.view);
}

#[tokio::test]
async fn a_recovery_continues_each_shard_from_its_survivors_and_reuses_no_number() {
    for shards in [6, 60] {
        let (_folder, store) = cluster(shards).await;
        let mut before = tree(&store).await;
        let on_b = |shard: ShardId| before.replicas_of(shard).find(|it| it.node().unwrap() == "b").unwrap().replica;
        // The survivor has lost its store of the first shard.
        let stores = Vec::from_iter(before.shards[1..].iter().map(|record| on_b(record.shard)));
        let survivors = recover::Survivors::from([("b".to_owned(), stores.clone())]);
        recover::apply(&store, "b", &survivors, 7).await.unwrap();

        let after = tree(&store).await;
        assert_eq!(after.shards[0], before.shards[0]);
        for (record, survivor) in after.shards[1..].iter().zip(&stores) {
            assert_eq!(record.view, View { number: ViewNumber(10_001), members: vec![*survivor] });
        }
        assert_eq!(after.replicas.len(), stores.len() + 3);
        assert_eq!(candidates(&after, Position(0)), ["b:7481/root"]);
        assert_eq!(ops::cluster(&store).await.unwrap().unwrap().next_epoch, Epoch(10_001));
        let recovery = recover::Recovery::of(&after);
        let unknown = ReplicaId(3 * shards + 1);
        assert_eq!(
            [stores[0], unknown, recovery.next_replica].map(|id| recovery.has_abandoned(id)),
            [false, true, false]
        );

        let returned = after.shards[0].view.members[0];
        recover::mark_rebuilt(&store, returned).await.unwrap();
        assert!(
            recovery.has_abandoned(returned) && !recover::Recovery::of(&tree(&store).await).has_abandoned(returned)
        );

        recover::apply(&store, "b", &survivors, 0).await.unwrap();
        assert_eq!(recover::Recovery::of(&tree(&store).await).history(), [7, 8], "the clock went back");

        before.shards[1].view.members.retain(|member| *member != stores[0]);
        let plan = recover::plan(&before, &survivors);
        let remains = Vec::from_iter(plan[..3].iter().map(|shard| (shard.replicas.len(), shard.in_view)));
        assert_eq!(remains, [(0, false), (1, false), (1, true)]);
    }
}
