//! Appends that wait to be sent share a token, and each keeps its own number.

use flexlog_client::{Client, Record, Tag};

use super::fake::{Node, number};
use super::{over_channels, record};

/// Submits the records to the colors in turn, in a session that is not open yet. Returns how many appends the node has
/// received.
async fn appends_for(colors: &[&str], records: &[Record]) -> usize {
    let node = Node::new();
    let client = over_channels(&node, Client::builder()).await;
    let mut logs = Vec::new();
    for color in colors {
        logs.push(client.color(color).await.unwrap());
    }
    let mut open = Vec::new();
    for (record, log) in records.iter().zip(logs.iter().cycle()) {
        open.push(log.submit(record.clone()).await.unwrap());
    }
    for (nth, pending) in (0..).zip(open) {
        assert_eq!(pending.await, Ok(number(nth / colors.len() as u32)));
    }
    let state = node.state.lock();
    for (first, log) in logs.iter().enumerate() {
        let stored = state.logs[&log.color().0].records.iter().map(|(_, record)| record);
        assert!(stored.eq(records[first..].iter().step_by(colors.len())));
    }
    state.tokens.len()
}

/// The fewest appends in several tries: a thread that is descheduled for 10 ms starts a new one.
async fn fewest_appends(colors: &[&str], records: Vec<Record>) -> usize {
    let mut fewest = usize::MAX;
    for _ in 0..10 {
        fewest = fewest.min(appends_for(colors, &records).await);
    }
    fewest
}

#[tokio::test]
async fn up_to_64_records_or_64_kib_are_merged() {
    assert_eq!(fewest_appends(&["c"], (0..65).map(|nth| record(nth.to_string())).collect()).await, 2);
    assert_eq!(fewest_appends(&["c"], vec![record("x".repeat(30_000)); 5]).await, 3);
}

#[tokio::test]
async fn only_neighbors_with_equal_tags_are_merged() {
    let tagged = |tag| Record::with_tags("tagged", vec![Tag::new(tag).unwrap()]).unwrap();
    let records = vec![record("a"), record("b"), tagged("t"), tagged("t"), tagged("u"), tagged("t"), record("c")];
    assert_eq!(fewest_appends(&["c"], records).await, 5);
}

#[tokio::test]
async fn appends_to_other_colors_do_not_prevent_a_merge() {
    assert_eq!(fewest_appends(&["a", "b", "c"], (0..30).map(|nth| record(nth.to_string())).collect()).await, 3);
}
