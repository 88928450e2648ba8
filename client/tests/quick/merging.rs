//! Appends that wait to be sent share a token, and each keeps its own number.

use flexlog_client::{Client, Record, Tag};

use super::fake::{Node, number};
use super::{over_channels, record};

/// Submits the records to a session that is not open yet. Returns how many appends the node has received.
async fn appends_for(records: &[Record]) -> usize {
    let node = Node::new();
    let log = over_channels(&node, Client::builder()).await.color("c").await.unwrap();
    let mut open = Vec::new();
    for record in records {
        open.push(log.submit(record.clone()).await.unwrap());
    }
    for (nth, pending) in (0..).zip(open) {
        assert_eq!(pending.await, Ok(number(nth)));
    }
    let state = node.state.lock();
    let stored = state.logs.values().flat_map(|log| &log.records).map(|(_, record)| record);
    assert!(stored.eq(records));
    state.tokens.len()
}

/// The fewest appends in several tries: a thread that is descheduled for 10 ms starts a new one.
async fn fewest_appends(records: Vec<Record>) -> usize {
    let mut fewest = usize::MAX;
    for _ in 0..10 {
        fewest = fewest.min(appends_for(&records).await);
    }
    fewest
}

#[tokio::test]
async fn up_to_64_records_or_64_kib_are_merged() {
    assert_eq!(fewest_appends((0..65).map(|nth| record(nth.to_string())).collect()).await, 2);
    assert_eq!(fewest_appends(vec![record("x".repeat(30_000)); 5]).await, 3);
}

#[tokio::test]
async fn a_record_with_tags_is_sent_alone_and_nothing_overtakes_it() {
    let tagged = Record::with_tags("tagged", vec![Tag::new("t").unwrap()]).unwrap();
    assert_eq!(fewest_appends(vec![record("a"), record("b"), tagged, record("c"), record("d")]).await, 3);
}
