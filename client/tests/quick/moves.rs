//! Logs, appends and subscriptions keep working when their color is moved.

use flexlog_client::{Log, ReadError, SubscribeError, Tag};

use super::*;

async fn start() -> (Node, Client, Log) {
    let node = Node::new();
    let client = over_tcp(&node, Client::builder()).await;
    let log = client.color("c").await.unwrap();
    (node, client, log)
}

fn shift(node: &Node) {
    node.tell(|state| state.move_color("c", Some(1)));
}

fn record(nth: u32) -> Record {
    Record::new(nth.to_string()).unwrap()
}

#[tokio::test]
async fn pipelined_appends_happen_once_and_in_order_and_a_subscriber_misses_none() {
    let (node, _client, log) = start().await;
    let (mut events, mut open) = (log.subscribe(SeqNum::MIN), Vec::new());
    for round in 0..5 {
        for nth in round * 500..(round + 1) * 500 {
            open.push(log.submit(record(nth)).await.unwrap());
            if nth % 500 == 250 {
                // Those so far have numbers, and their answers get lost.
                node.tell(|state| state.close_after = Some(100));
                node.until(|state| state.close_after.is_none()).await;
                node.tell(|state| state.refuse = (round % 2 == 0).then_some(AppendRefusal::Busy));
            }
        }
        shift(&node);
        node.tell(|state| state.refuse = None);
    }
    for (nth, pending) in (0..).zip(open) {
        assert_eq!(pending.await, Ok(number(nth)));
        let event = loop {
            match events.next().await.unwrap().unwrap() {
                Event::Progress { .. } => {}
                event => break event,
            }
        };
        assert_eq!(event, Event::Record { number: number(nth), record: record(nth) });
        if nth % 1000 == 999 {
            shift(&node);
        }
    }
    assert_eq!(node.payloads().len(), 2500);
}

#[tokio::test]
async fn every_operation_finds_the_color() {
    let (node, client, log) = start().await;
    let (tagged, other) = (log.tag(Tag::new("t").unwrap()), client.color("other").await.unwrap());
    let (first, id) = (tagged.append("0").await.unwrap(), log.color());
    let mut cursor = log.cursor("reader").await.unwrap();
    shift(&node);
    assert_eq!(log.tail().await, Ok(number(1)));
    assert_ne!(log.color(), id);
    shift(&node);
    assert!(matches!(log.read(first).await, Ok(ReadOutcome::Record(_))));
    shift(&node);
    assert!(matches!(log.read_next(first).await, Ok(NextOutcome::Record { .. })));
    shift(&node);
    assert_eq!(tagged.last().await.unwrap().map(|(number, _)| number), Some(first));
    shift(&node);
    assert_eq!(tagged.append_after(Some(first), "1").await, Ok(number(1)));
    shift(&node);
    let numbers = client.append_atomic([(&other, vec![record(0)]), (&log, vec![record(2)])]).await.unwrap();
    assert_eq!(numbers[1].start, number(2));
    assert_eq!(other.read(number(0)).await, Ok(ReadOutcome::Hole), "the first attempt was aborted");
    shift(&node);
    assert_eq!(tagged.trim(first).await, Ok(()));
    shift(&node);
    assert_eq!(log.trim(first).await, Ok(first));
    shift(&node);
    assert_eq!(log.set_aux(number(1), "state").await, Ok(()));
    shift(&node);
    assert_eq!(log.since(std::time::SystemTime::now()).await, log.tail().await);
    shift(&node);
    let mut writer = tagged.writer(Some(number(1))).await.unwrap();
    shift(&node);
    writer.submit("3").await.unwrap();
    assert_eq!(writer.flush().await, Ok(Some(number(3))));
    node.tell(|state| state.move_color("c.cursors", Some(1)));
    cursor.save(first).await.unwrap();
    assert_eq!(log.cursor("reader").await.unwrap().position(), Some(first));
}

#[tokio::test]
async fn logs_from_before_and_after_a_move_share_one_order() {
    let (node, client, before) = start().await;
    shift(&node);
    let after = client.color("c").await.unwrap();
    let first = before.submit(record(0)).await.unwrap();
    let second = after.submit(record(1)).await.unwrap();
    assert_eq!((first.await, second.await), (Ok(number(0)), Ok(number(1))));
}

#[tokio::test]
async fn a_color_that_is_deleted_after_a_move_fails_and_its_successor_is_not_taken_for_it() {
    let (node, client, log) = start().await;
    shift(&node);
    log.append("0").await.unwrap();
    node.tell(|state| state.move_color("c", None));
    client.color("c").await.unwrap();
    assert!(matches!(log.append("1").await, Err(AppendError::Refused { why: AppendRefusal::NoSuchColor, .. })));
    assert!(matches!(log.tail().await, Err(ReadError::Failed { why: Failure::NoSuchColor(_), .. })));
    let ended = log.subscribe(SeqNum::MIN).next().await;
    assert!(matches!(ended, Some(Err(SubscribeError::Failed { why: Failure::NoSuchColor(_), .. }))), "{ended:?}");
    assert!(log.cursor("reader").await.is_err());
    assert!(log.tag(Tag::new("t").unwrap()).writer(None).await.is_err());
    assert_eq!(node.payloads(), [""; 0]);
}
