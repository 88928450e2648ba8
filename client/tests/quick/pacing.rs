//! A pipelining caller waits while much is in flight, and holds up nobody else.

use flexlog_client::{Client, Log, Record};

use super::fake::{Node, number};
use super::{is_pending, over_channels, record};

/// With these, a new session is at its limit.
const FILLING: u32 = 4;

fn large() -> Record {
    Record::new(vec![1; 1 << 20]).unwrap()
}

/// A color whose session is at its limit until the node answers.
async fn filled() -> (Node, Client, Log) {
    let node = Node::new();
    let client = over_channels(&node, Client::builder()).await;
    let log = client.color("bulk").await.unwrap();
    node.tell(|state| state.hold = true);
    for _ in 0..FILLING {
        drop(log.submit(large()).await.unwrap());
    }
    (node, client, log)
}

#[tokio::test]
async fn a_small_append_to_another_color_goes_first_and_the_others_keep_their_order() {
    let (node, client, log) = filled().await;
    let other = client.color("other").await.unwrap();
    let mut first = Box::pin(log.submit(large()));
    let mut second = Box::pin(log.submit(record("small")));
    assert!(is_pending(first.as_mut()).await && is_pending(second.as_mut()).await);
    assert!(!is_pending(Box::pin(other.submit(record("small"))).as_mut()).await);

    node.tell(|state| state.hold = false);
    let (second, first) = tokio::join!(second, first);
    assert_eq!([first.unwrap().await, second.unwrap().await], [Ok(number(FILLING)), Ok(number(FILLING + 1))]);
}

#[tokio::test]
async fn an_append_is_not_paced_and_outlives_its_future() {
    let (node, _client, log) = filled().await;
    assert!(is_pending(Box::pin(log.append_record(large())).as_mut()).await);
    node.until(|state| state.logs.values().any(|log| log.records.len() > FILLING as usize)).await;
}

#[tokio::test]
async fn a_waiting_future_that_nothing_polls_does_not_block_the_session() {
    let (node, _client, log) = filled().await;
    let mut forgotten = Box::pin(log.submit(large()));
    assert!(is_pending(forgotten.as_mut()).await);
    node.tell(|state| state.hold = false);
    assert_eq!(log.submit(large()).await.unwrap().await, Ok(number(FILLING)));
    assert_eq!(forgotten.await.unwrap().await, Ok(number(FILLING + 1)));
}
