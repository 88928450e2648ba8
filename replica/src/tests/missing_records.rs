//! A record that the store lacks without a reason is an error for every kind of reader, never a silent gap.

use flexlog_protocol::transfer::Ask;

use super::*;

fn without_the_second_of_three() -> Harness {
    let (mut harness, session) = Harness::serving();
    for counter in 0..3 {
        harness.settle(session, u64::from(counter) + 1, "a", n(1, counter));
    }
    harness.records.remove(&(COLOR, n(1, 1)));
    harness
}

fn is_unreadable(output: &Output) -> bool {
    matches!(output, Output::Answer { answer: Answer::Failed { why: Failure::Unreadable(why), .. }, .. } if why.contains("/1.1"))
}

#[test]
fn a_subscription_ends_before_a_missing_record() {
    let mut harness = without_the_second_of_three();
    harness.ask(Request::Subscribe { id: 10, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
    let outputs = harness.fetch();
    let [Output::Answer { answer: Answer::Delivered { records, upto, .. }, .. }, last] = &outputs[..] else {
        panic!("{outputs:?}")
    };
    assert_eq!((records.len(), *upto), (1, n(1, 1)));
    assert!(is_unreadable(last), "{last:?}");
}

#[test]
fn a_read_of_a_snapshot_fails_at_a_missing_record() {
    let mut harness = without_the_second_of_three();
    assert!(transfers::snapshot(&mut harness, 1, false));
    transfers::ask(&mut harness, Ask::Records { id: 1, color: COLOR, from: n(1, 0), upto: n(1, 3) });
    assert!(is_unreadable(&harness.fetch()[0]));
}
