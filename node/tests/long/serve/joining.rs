//! Replicas join a shard with a million tags while its load goes on.

use std::cell::Cell;
use std::time::Duration;

use flexlog_client::{AppendError, Client, Compaction, Condition, Record, SeqNum, Tag};
use flexlog_testkit::nodes::{Nodes, Plan, name};
use flexlog_testkit::turn;
use flexlog_testkit::wait::{PATIENCE, eventually};

const TAGS: usize = 1_000_000;

async fn add_tags(client: &Client) {
    let users = client.color("users").await.unwrap();
    for batch in 0..TAGS / 8000 {
        let tags = |record| (0..8).map(|nth| Tag::new(format!("user-{batch}-{record}-{nth}")).unwrap()).collect();
        users.append_batch((0..1000).map(|record| Record::with_tags("x", tags(record)).unwrap())).await.unwrap();
    }
}

/// Appends, and deletes what it has appended in every way.
async fn work(client: &Client, rounds: &Cell<u64>) {
    let jobs = client.color("jobs").await.unwrap();
    let table = client.color("table").await.unwrap();
    let mut policy = Compaction::default();
    policy.max_lag = Some(Duration::from_secs(1));
    table.set_compaction(Some(&policy)).await.unwrap();
    let mut cursor = jobs.cursor("worker").await.unwrap();
    loop {
        let job = jobs.append("job").await.unwrap();
        let refused = jobs.append_if(Record::new("late").unwrap(), Condition::Tail(SeqNum::MIN)).await;
        assert!(matches!(refused, Err(AppendError::ConditionFailed { .. })), "{refused:?}");
        table.append_record(policy.record("key", Some("value".into())).unwrap()).await.unwrap();
        cursor.save(job.above()).await.unwrap();
        eventually("the job is trimmed", async || jobs.trim(job).await).await;
        rounds.set(rounds.get() + 1);
    }
}

fn join(nodes: &Nodes) {
    let wait = |what: &str, node| {
        nodes.wait_until_ready(node);
        nodes.wait_until(&format!("the {what} node has a replica"), || {
            nodes.listed(node).is_ok_and(|it| it["replicas"] == 1)
        });
        nodes.wait_until_settled();
    };
    nodes.stop(&[2]);
    nodes.run_with(&["append", "other"], "commits without it\n");
    nodes.restart(2);
    wait("restarted", 2);

    nodes.kill(1);
    nodes.wipe(1);
    nodes.restart(1);
    wait("wiped", 1);

    let new = nodes.add(0);
    nodes.wait_until_ready(new);
    nodes.run(&["node", "remove", &name(2), "--yes"]);
    nodes.stop(&[2]);
    wait("new", new);
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_wiped_and_new_replicas_join_under_load() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let client = nodes.client(PATIENCE).await;
    add_tags(&client).await;
    let rounds = Cell::new(0);
    let joining = tokio::task::spawn_blocking(move || {
        join(&nodes);
        nodes
    });
    let nodes = tokio::select! {
        joined = joining => joined.unwrap(),
        () = work(&client, &rounds) => unreachable!(),
    };
    assert!(rounds.get() > 64, "the cursor never trimmed");
    nodes.run(&["cluster", "compare"]);
}
