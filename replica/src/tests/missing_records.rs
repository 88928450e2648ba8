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
fn a_read_of_a_snapshot_repairs_a_missing_record() {
    let mut harness = without_the_second_of_three();
    assert!(transfers::snapshot(&mut harness, 1, false));
    transfers::ask(&mut harness, Ask::Records { id: 1, color: COLOR, from: n(1, 0), upto: n(1, 3) });
    assert!(
        matches!(harness.fetch()[..], [Output::Answer { answer: Answer::Delivered { upto, .. }, .. }] if upto == n(1, 1))
    );
    transfers::ask(&mut harness, Ask::Records { id: 1, color: COLOR, from: n(1, 1), upto: n(1, 3) });
    assert!(
        matches!(&harness.fetch()[..], [Output::Damaged(damage), Output::ToPeer { .. }] if damage.number == n(1, 1))
    );
}

#[test]
fn a_restarted_member_fails_searches_until_a_leader_has_checked_its_log() {
    let (mut harness, session) = Harness::serving();
    subscriptions::number_tagged(&mut harness, session, 0, "t");
    harness.commit_all();
    harness.step(Input::CheckpointWanted);
    harness.commit(Body::CloseSession(session));
    let mut harness = harness.restart();
    let search = Request::ReadNext { id: 9, color: COLOR, tag: Tag::new("t").ok(), from: n(1, 0), wait_micros: 0 };
    let subscribe =
        Request::Subscribe { id: 10, color: COLOR, tag: Tag::new("t").ok(), from: n(1, 0), credit: 1 << 20 };
    for seconds in [0, 5, 86_400] {
        harness.now = Time(seconds * SECOND);
        for request in [&search, &subscribe] {
            harness.ask(request.clone());
            let outputs = harness.fetch();
            let [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(why), .. }, .. }] = &outputs[..]
            else {
                panic!("{outputs:?}")
            };
            assert!(why.contains("no leader"), "{why}");
        }
    }
    // A record that exists raises no doubt.
    harness.ask(Request::Read { id: 11, color: COLOR, number: n(1, 0), wait_micros: 0 });
    assert_eq!(conditions::numbers(&harness.fetch()), [n(1, 0)]);
}
