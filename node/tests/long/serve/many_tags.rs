//! A shard with so many tags that their last numbers are in page files.

use std::path::PathBuf;
use std::time::Duration;

use flexlog_client::{AppendError, Compaction, Log, Record, SeqNum, Tag};
use flexlog_protocol::ShardId;
use flexlog_replica::Replica;
use flexlog_storage_pm::inspect;
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::turn;
use flexlog_testkit::wait::{PATIENCE, eventually};
use tokio::runtime::Runtime;

const TAGS: usize = 120_000;
const PER_BATCH: usize = 1000;

/// An idempotency key of 63 bytes. Neighbors share no prefix beyond that of all keys.
fn tag(nth: usize) -> Tag {
    let bits = (nth as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    Tag::new(format!("idempotency-key:{bits:032x}{nth:015}")).unwrap()
}

/// Appends a record for each tag, and returns their numbers.
async fn fill(log: &Log, record: impl Fn(usize) -> Record) -> Vec<SeqNum> {
    let mut numbers = Vec::new();
    for first in (0..TAGS).step_by(PER_BATCH) {
        let start = log.append_batch(Vec::from_iter((first..first + PER_BATCH).map(&record))).await.unwrap().start;
        numbers.extend((0..PER_BATCH as u32).map(|at| start.plus(at).unwrap()));
    }
    numbers
}

fn tagged(nth: usize) -> Record {
    Record::with_tags("x", vec![tag(nth)]).unwrap()
}

fn page_files(nodes: &Nodes, node: usize) -> Vec<PathBuf> {
    let files = nodes.stores(node).into_iter().flat_map(|store| std::fs::read_dir(store.join("ssd")).unwrap());
    files.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|it| it == "pages")).collect()
}

fn damage_pages(nodes: &Nodes, node: usize) -> Vec<PathBuf> {
    let files = page_files(nodes, node);
    for path in &files {
        std::fs::write(path, vec![7; std::fs::metadata(path).unwrap().len() as usize]).unwrap();
    }
    files
}

/// Starts three nodes, and waits until `log` has filled their page files.
fn with_pages(runtime: &Runtime, record: impl Fn(usize) -> Record) -> (Nodes, Log, Vec<SeqNum>) {
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let log = runtime.block_on(async { nodes.client(PATIENCE).await.color("keys").await.unwrap() });
    let numbers = runtime.block_on(fill(&log, record));
    nodes.wait_until("all have pages", || nodes.all().all(|node| !page_files(&nodes, node).is_empty()));
    nodes.wait_until_settled();
    (nodes, log, numbers)
}

/// Has the replicas agree on the conditions of some tags. Each `round` takes others.
async fn check_conditions(log: &Log, numbers: &[SeqNum], round: usize) {
    for nth in (round..TAGS).step_by(TAGS / 40) {
        let (view, last) = (log.tag(tag(nth)), numbers[nth]);
        let refused = view.append_after(None, "twice").await.unwrap_err();
        assert!(
            matches!(refused, AppendError::ConditionFailed { last: found, .. } if found == Some(last)),
            "{refused}"
        );
        assert_eq!(view.last().await.unwrap().unwrap().0, last);
        view.append_after(Some(last), "next").await.unwrap();
    }
}

#[test]
fn tags_in_pages_survive_kills_a_wipe_damage_and_a_restore() {
    let (_turn, runtime) = (turn(), Runtime::new().unwrap());
    let (nodes, log, numbers) = with_pages(&runtime, tagged);
    runtime.block_on(check_conditions(&log, &numbers, 0));

    nodes.all().for_each(|node| nodes.kill(node));
    // `flexlog metadata forward` reads a stopped replica in this way.
    let (store, recovered) = inspect::recover(&nodes.stores(0)[0], None).unwrap();
    assert_eq!(Replica::restore(store.replica, ShardId(1), recovered).unwrap().0.tag_slots(), TAGS);
    nodes.all().for_each(|node| nodes.restart(node));
    nodes.wait_until_settled();
    runtime.block_on(check_conditions(&log, &numbers, 1));

    nodes.kill(2);
    nodes.wipe(2);
    nodes.restart(2);
    nodes.wait_until("the new replica has pages", || !nodes.stores(2).is_empty() && !page_files(&nodes, 2).is_empty());
    nodes.wait_until_settled();

    let damaged = damage_pages(&nodes, 2);
    runtime.block_on(check_conditions(&log, &numbers, 2));
    nodes.wait_for_log(2, "a page of tags is damaged");
    nodes.wait_until("its pages are replaced", || damaged.iter().all(|path| !path.exists()));
    nodes.wait_until_settled();
    runtime.block_on(check_conditions(&log, &numbers, 3));
    nodes.run(&["cluster", "compare"]);

    let backup = nodes.scratch().join("backup");
    nodes.run(&["backup", backup.to_str().unwrap()]);
    nodes.all().for_each(|node| nodes.kill(node));
    let new = Plan::new(3).start(&["--shards", "1"]);
    new.run(&["restore", backup.to_str().unwrap()]);
    runtime.block_on(async {
        check_conditions(&new.client(PATIENCE).await.color("keys").await.unwrap(), &numbers, 4).await
    });
}

#[test]
fn a_replica_with_damaged_pages_that_cannot_be_dropped_is_replaced() {
    let (_turn, runtime) = (turn(), Runtime::new().unwrap());
    let (nodes, log, numbers) = with_pages(&runtime, tagged);
    damage_pages(&nodes, 1);
    damage_pages(&nodes, 2);
    for nth in (0..TAGS).step_by(TAGS / 10) {
        let is_refused = async || {
            let outcome = log.tag(tag(nth)).append_after(None, "twice").await;
            assert!(outcome.is_err());
            matches!(outcome, Err(AppendError::ConditionFailed { last, .. }) if last == Some(numbers[nth]))
        };
        runtime.block_on(eventually("the shard evaluates the condition", is_refused));
    }
    nodes.wait_until_settled();
    runtime.block_on(check_conditions(&log, &numbers, 1));
}

#[test]
fn keys_in_pages_pin_their_records_until_they_expire() {
    let (_turn, runtime) = (turn(), Runtime::new().unwrap());
    let policy = Compaction::default();
    // Each record replaces the previous one.
    let (nodes, log, numbers) = with_pages(&runtime, |nth| {
        let keyed = policy.record("key", Some("x".into())).unwrap();
        if nth % 8 == 7 { keyed } else { keyed.with_tag(tag(nth)).unwrap() }
    });
    runtime.block_on(async {
        let has_records = async |count: usize| log.stats().await.unwrap().count == count as u64;
        log.set_compaction(Some(&policy)).await.unwrap();
        eventually("only the untagged records go", async || has_records(TAGS / 8 * 7 + 1).await).await;
        log.trim(numbers[TAGS / 4]).await.unwrap();
        eventually("the trimmed keys are freed", async || log.spent_tags().await.unwrap().tags.is_empty()).await;
        log.tag(tag(0)).append_after(None, "again").await.unwrap();
        log.tag(tag(TAGS - 2)).append_after(None, "twice").await.unwrap_err();
        log.set_key_lifetime(Some(Duration::from_secs(1))).await.unwrap();
    });
    nodes.wait_until("all keys expire, and their pages go", || {
        nodes.all().all(|node| page_files(&nodes, node).is_empty())
    });
}
