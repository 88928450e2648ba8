//! Subscriptions that reuse an id, as a client's do when they return to a member.

use flexlog_protocol::limits::MAX_SUBSCRIPTIONS_PER_CONNECTION;

use super::*;

fn subscribe(id: u64, from: SeqNum) -> Request {
    Request::Subscribe { id, color: COLOR, tag: None, from, credit: 1 << 20 }
}

/// A member with four records, and the read in flight of a subscription from the third, which was then replaced by one
/// from the first.
fn with_replaced_subscription() -> (Harness, Fetch) {
    let (mut harness, session) = Harness::serving();
    for counter in 0..4 {
        harness.settle(session, u64::from(counter) + 1, "record", n(1, counter));
    }
    harness.ask(subscribe(1, n(1, 2)));
    let stale = harness.fetches.pop().unwrap();
    harness.ask(Request::Unsubscribe { id: 1 });
    harness.ask(subscribe(1, n(1, 0)));
    (harness, stale)
}

fn delivered(outputs: Vec<Output>) -> Vec<SeqNum> {
    let records = outputs.into_iter().flat_map(|output| match output {
        Output::Answer { answer: Answer::Delivered { records, .. }, .. } => records,
        other => panic!("{other:?}"),
    });
    records.map(|(number, _)| number).collect()
}

#[test]
fn the_read_of_a_replaced_subscription_delivers_nothing() {
    let (mut harness, stale) = with_replaced_subscription();
    assert_eq!(harness.step(harness.read_store(&stale)), []);
    assert_eq!(delivered(harness.fetch()), [n(1, 0), n(1, 1), n(1, 2), n(1, 3)]);
}

#[test]
fn the_failed_read_of_a_replaced_subscription_does_not_end_the_new_one() {
    let (mut harness, stale) = with_replaced_subscription();
    assert_eq!(harness.step(Input::Unavailable { fetch: stale.id, why: "the archive is unreachable".into() }), []);
    assert_eq!(delivered(harness.fetch()), [n(1, 0), n(1, 1), n(1, 2), n(1, 3)]);
}

#[test]
fn a_subscription_can_be_replaced_at_the_limit() {
    let (mut harness, _) = Harness::serving();
    let limit = MAX_SUBSCRIPTIONS_PER_CONNECTION as u64;
    let mut is_refused = |id| {
        let outputs = harness.ask(subscribe(id, n(1, 0)));
        outputs.iter().any(|output| matches!(output, Output::Answer { answer: Answer::Failed { .. }, .. }))
    };
    assert!(!(0..limit).any(&mut is_refused));
    assert!(is_refused(limit));
    assert!(!is_refused(0));
}
