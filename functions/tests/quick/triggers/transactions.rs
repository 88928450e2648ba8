//! Consumers of a color with Kafka's transactions, whose steps are taken as the gateway takes them.

use flexlog_client::{Condition, Log, Record, SeqNum};
use flexlog_functions::Consumer;
use flexlog_protocol::Guard;
use flexlog_protocol::record::AppendHints;
use flexlog_protocol::transaction::{Kind, Note, hold_of};
use flexlog_testkit::wait::PATIENCE;

use super::{Cluster, RECEIVE, consumer_when, next, receiving};

const PRODUCER: i64 = 7;

fn noted(payload: &'static str, kind: Kind) -> Record {
    Note { transaction: 0, kind }.put_on(&Record::new(payload).unwrap()).unwrap()
}

/// Opens a transaction of one record.
async fn begin(log: &Log, payload: &'static str) -> SeqNum {
    let hold = hold_of(PRODUCER).unwrap();
    let record = noted(payload, Kind::Append { before: 0, after: 0 }).with_tag(hold.clone()).unwrap();
    let guard = Guard::One(Condition::Tag { tag: hold, last: None });
    log.submit_within(vec![record], Some(guard), AppendHints::default(), PATIENCE).await.unwrap().await.unwrap()
}

async fn commit(log: &Log, first: SeqNum) {
    log.release_tags([hold_of(PRODUCER).unwrap()], first).await.unwrap();
}

async fn abort(log: &Log, first: SeqNum) {
    log.append_record(noted("", Kind::Marker)).await.unwrap();
    log.remove_records(std::slice::from_ref(&(first..first.above()))).await.unwrap();
    commit(log, first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_gets_only_committed_records() {
    let cluster = Cluster::start().await;
    let log = cluster.client.color("orders").await.unwrap();
    cluster.append("before", &[]).await;
    let aborted = begin(&log, "aborted").await;
    cluster.append("between", &[]).await;
    let (worker, mut received) = receiving(cluster.worker());
    let functions = worker.consumer("orders", Consumer::new("orders", RECEIVE).max_in_flight(1)).start().await.unwrap();
    assert_eq!(next(&mut received).await.text.unwrap(), "before");
    let info = consumer_when(&functions, |info| info.records == 1).await;
    assert_eq!((info.next, info.lag_records), (aborted.to_string(), Some(0)));

    abort(&log, aborted).await;
    assert_eq!(next(&mut received).await.text.unwrap(), "between");
    commit(&log, begin(&log, "committed").await).await;
    let record = next(&mut received).await;
    assert_eq!((record.text.unwrap(), record.tags), ("committed".to_owned(), Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_starts_at_or_beyond_an_open_transaction() {
    let cluster = Cluster::start().await;
    let log = cluster.client.color("orders").await.unwrap();
    cluster.append("before", &[]).await;
    let open = begin(&log, "open").await;
    let beyond = cluster.append("beyond", &[]).await;
    let (worker, mut received) = receiving(cluster.worker());
    let worker = worker.consumer("a", Consumer::new("orders", RECEIVE).start_at(beyond));
    let functions = worker.consumer("b", Consumer::new("orders", RECEIVE).start_at_end()).start().await.unwrap();
    let starts = Vec::from_iter(functions.consumers().await.unwrap().into_iter().map(|info| info.next));
    assert_eq!(starts, [beyond.to_string(), open.to_string()]);

    commit(&log, open).await;
    let mut texts = Vec::new();
    for _ in 0..3 {
        texts.push(next(&mut received).await.text.unwrap());
    }
    texts.sort();
    assert_eq!(texts, ["beyond", "beyond", "open"]);
    assert_eq!(consumer_when(&functions, |info| info.records == 1).await.gaps, 0);
}
