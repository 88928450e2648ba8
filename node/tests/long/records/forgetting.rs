//! Deleted colors leave the metadata and the replicas, and do not count against the limit of colors.

use std::process::Command;

use flexlog_protocol::Color;
use flexlog_protocol::limits::MAX_COLORS;
use flexlog_replica::Replica;
use flexlog_storage_pm::inspect;
use flexlog_testkit::cluster::{Plan, words};
use flexlog_testkit::process::Process;
use flexlog_testkit::{On, binary, folder};
use flexlog_tree_config::{ClusterRecord, Embedded, Key, Metadata, Transaction, operations};
use futures::{StreamExt, stream};

use super::positions::resume;
use super::*;

/// The number of tombstones at which a cluster forgets them: more than fit into one transaction.
const BATCH: usize = 130;

fn flexlog(words: &[&str], path: &Path) -> Command {
    let mut command = Command::new(binary());
    command.args(words).arg(path).env("FLEXLOG_TOMBSTONE_BATCH", BATCH.to_string());
    command
}

/// Creates and deletes colors until a batch is complete, and waits for the new epoch that ends their removal.
async fn complete_batch(client: &Client, deleted: usize) {
    let witness = create(client, ColorSpec::new("witness").owner("root")).await;
    let before = witness.append("stays").await.unwrap().epoch();
    let short_lived = async |nth: usize| {
        let log = client.color(&format!("short-{nth}")).await.unwrap();
        if nth.is_multiple_of(2) {
            log.tag(tag("t")).append("gone").await.unwrap();
        }
        assert_eq!(client.delete_color(log.name()).await, Ok(true));
    };
    stream::iter(deleted..BATCH).for_each_concurrent(8, short_lived).await;
    wait_for(client, "a new epoch", |status| status.position.as_ref().is_some_and(|it| it.epoch > before)).await;
    assert_eq!(read_all(&witness).await.len(), 1);
}

#[tokio::test]
async fn nothing_remains_but_their_positions_stay_safe() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let up = || flexlog(&["up", "--listen", "127.0.0.1:0", "--shards", "2", "--dir"], folder.path());
    let server = Server::spawn(up()).unwrap();
    let client = connect(&server.address).await;
    let old = create(&client, wide("c")).await;
    let saved = resume(&old, SeqNum::MIN).await;
    assert_eq!(client.delete_color("c").await, Ok(true));
    complete_batch(&client, 1).await;
    assert!(old.append("late").await.is_err());
    resume(&create(&client, wide("c")).await, saved).await;
    assert_eq!(client.status().await.unwrap().colors, 2);
    server.terminate();

    assert_eq!(operations::tombstones(&Embedded::open(folder.path().join("metadata")).unwrap()).await, Ok(Vec::new()));
    let (store, recovered) = inspect::recover(&folder.path().join("replica-1"), None).unwrap();
    let (replica, _) = Replica::restore(store.replica, flexlog_protocol::ShardId(1), recovered).unwrap();
    assert!(replica.colors_from(Color(0)).count() <= 2, "{:?}", replica.summary());
    let verified = flexlog_testkit::run(flexlog(&["verify"], folder.path()), b"");
    assert!(verified.status.success(), "{verified:?}");
    assert_eq!(Server::spawn(up()).unwrap().run(&["read", "c"]), "next\n");
}

#[tokio::test]
async fn a_replica_that_missed_it_all_rejoins_and_frees_their_records() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let sequencers = [("root", None), ("leaf-1", Some("root"))];
    let plan =
        Plan { sequencers: &sequencers, with_standby: &[], replicas: 3, is_quic: false, etcd: None, settings: "" };
    let file = plan.write(folder.path());
    let launch = |name: &str| Process::launch(flexlog(&words(name), &file.path));
    let mut processes = ["root", "leaf-1", "replica-1", "replica-2", "replica-3"].map(launch);
    processes.iter_mut().for_each(Process::wait_until_ready);
    let [_others @ .., absent] = processes;
    let client = connect(file.address("root")).await;
    let log = client.color("c").await.unwrap();
    for _ in 0..3 {
        log.append("old").await.unwrap();
    }
    let local = connect(file.address("replica-3")).await;
    wait_for(&local, "the records", |status| replicas(status).any(|it| it.records == 3)).await;
    drop(absent);
    assert_eq!(client.delete_color("c").await, Ok(true));
    complete_batch(&client, 1).await;

    let _returned = launch("replica-3");
    wait_for(&client, "the full view", |status| status.tree.shards[0].view.members.len() == 3).await;
    wait_for(&local, "only the witness", |status| replicas(status).any(|it| it.records == 1)).await;
}

#[tokio::test]
async fn a_deletion_makes_space_at_the_limit_of_colors() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    start(folder.path(), "1").terminate();
    let metadata = Embedded::open(folder.path().join("metadata")).unwrap();
    let cluster = operations::cluster(&metadata).await.unwrap().unwrap();
    let one_left = ClusterRecord { next_color: Color(MAX_COLORS as u64), ..cluster };
    metadata.commit(Transaction::new().put(Key::Cluster, one_left)).await.unwrap();
    drop(metadata);
    let server = start(folder.path(), "1");
    let client = connect(&server.address).await;
    for name in ["a", "b", "a"] {
        client.color(name).await.unwrap().append("fits").await.unwrap();
        assert!(client.color("extra").await.unwrap_err().to_string().contains("its limit"));
        assert_eq!(client.delete_color(name).await, Ok(true));
    }
}
