//! Subscriptions that reuse an id, as a client's do when they return to a member, and the cost of readers by tag.

use flexlog_protocol::Note;
use flexlog_protocol::limits::MAX_SUBSCRIPTIONS_PER_CONNECTION;

use super::conditions::{send, tagged};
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
        Output::Answer { answer: Answer::Delivered { records, .. }, .. } => records.to_records(),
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

fn tag(name: &str) -> Option<Tag> {
    Tag::new(name.to_owned()).ok()
}

/// Stages and numbers a record with a tag, without a commit.
pub fn number_tagged(harness: &mut Harness, session: SessionId, counter: u32, tag: &'static str) {
    let seq = u64::from(counter) + 1;
    send(harness, &tagged(session, seq, None, &[tag]));
    harness.sync();
    harness.write(assign(session, seq, n(1, counter)));
    harness.sync();
}

/// A member with one record, and subscribers of the tags "0", "1" and so on, each on its own connection.
fn with_idle_subscribers(count: u64) -> (Harness, SessionId) {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "first", n(1, 0));
    for user in 0..count {
        let tag = tag(&user.to_string());
        let request = Request::Subscribe { id: 1, color: COLOR, tag, from: n(1, 0), credit: 1 << 20 };
        assert_eq!(harness.step(Input::Request { from: ConnId(100 + user), request }), []);
    }
    (harness, session)
}

#[test]
fn an_append_wakes_only_the_subscribers_of_its_tag() {
    for count in [32, 320] {
        let (mut harness, session) = with_idle_subscribers(count);
        number_tagged(&mut harness, session, 1, "other");
        assert_eq!(harness.step(Input::CommitsDelayed), [], "nobody waits for this commit");
        assert_eq!((harness.commit_all(), harness.fetches.len()), (vec![], 0));

        number_tagged(&mut harness, session, 2, "7");
        assert_eq!(harness.step(Input::CommitsDelayed).len(), 1);
        harness.commit_all();
        let ranges: Vec<_> = harness.fetches.iter().map(|fetch| (fetch.query.from, fetch.query.upto)).collect();
        assert_eq!(ranges, [(n(1, 2), n(1, 3))]);
        assert_eq!(delivered(harness.fetch()), [n(1, 2)]);
    }
}

#[test]
fn many_idle_subscribers_get_progress_on_a_timer() {
    let (mut harness, _) = with_idle_subscribers(32);
    let mut skip = |first| harness.commit(Body::Hole { color: COLOR, first: n(1, first), count: 5000 }).len();
    assert_eq!([skip(1), skip(5001), skip(10_001)], [32, 0, 0]);
    harness.now = harness.replica.next_deadline().unwrap();
    let answer = Answer::Delivered { id: 1, records: Default::default(), upto: n(1, 15_001), is_committed: true };
    let expected: Vec<_> = (100..132).map(|conn| Output::Answer { to: ConnId(conn), answer: answer.clone() }).collect();
    assert_eq!(harness.step(Input::Tick), expected);
    assert_eq!((harness.replica.next_deadline(), harness.fetches.len()), (None, 0));
}

#[test]
fn an_idle_subscriber_of_a_wide_color_gets_each_stable_mark() {
    let (mut harness, _) = Harness::serving();
    let color = Color(1 << 63 | 1);
    harness.ask(Request::Subscribe { id: 1, color, tag: tag("a"), from: n(1, 0), credit: 1 << 20 });
    for upto in [n(1, 1), n(1, 2)] {
        let outputs = harness.leader(ToMember::Stable { upto: vec![(color, upto)], commit: Lsn(harness.lsn) });
        assert_eq!(
            outputs,
            [answer(Answer::Delivered { id: 1, records: Default::default(), upto, is_committed: true })]
        );
    }
}

#[test]
fn an_idle_subscriber_misses_nothing_by_a_trim_of_other_records() {
    let (mut harness, session) = with_idle_subscribers(1);
    harness.settle(session, 2, "other", n(1, 1));
    number_tagged(&mut harness, session, 2, "0");
    let mut outputs = harness.commit(Body::Trim { color: COLOR, upto: n(1, 1) });
    outputs.retain(|output| matches!(output, Output::Answer { .. }));
    outputs.extend(harness.fetch());
    assert_eq!(delivered(outputs), [n(1, 2)]);
}

#[test]
fn a_search_by_tag_ends_at_the_last_number_of_the_tag() {
    let (mut harness, session) = Harness::serving();
    for (counter, tag) in (0..).zip(["other", "rare", "other", "other"]) {
        number_tagged(&mut harness, session, counter, tag);
    }
    harness.commit_all();
    let next = |name, from| Request::ReadNext { id: 1, color: COLOR, tag: tag(name), from, wait_micros: 0 };
    let prev = |name| Request::ReadPrev { id: 2, color: COLOR, tag: tag(name), upto: n(1, 3), wait_micros: 0 };
    let searched_upto = |harness: &mut Harness, request| {
        harness.ask(request);
        harness.fetches.pop().map(|fetch| fetch.query.upto)
    };
    for request in [next("rare", n(1, 0)), prev("rare")] {
        assert_eq!(searched_upto(&mut harness, request), Some(n(1, 2)));
    }
    for request in [next("rare", n(1, 2)), next("unused", n(1, 0)), prev("unused")] {
        assert_eq!(searched_upto(&mut harness, request), None);
    }
    harness.write(Body::Note(Note::TrimTag { color: COLOR, tag: tag("rare").unwrap(), upto: n(1, 1), forget: true }));
    assert_eq!(searched_upto(&mut harness, prev("rare")), Some(n(1, 2)), "the trim may never commit");
}

fn trim_tag(name: &str, upto: SeqNum) -> Body {
    Body::Note(Note::TrimTag { color: COLOR, tag: tag(name).unwrap(), upto, forget: false })
}

/// All answers to a request, including those after its reads of the store.
fn answers_to(harness: &mut Harness, request: Request) -> Vec<Output> {
    let mut outputs = harness.ask(request);
    outputs.extend(harness.fetch());
    outputs.retain(|output| matches!(output, Output::Answer { .. }));
    outputs
}

#[test]
fn every_reader_of_a_tag_is_told_of_its_trim_point() {
    let (mut harness, session) = Harness::serving();
    for (counter, name) in (0..).zip(["a", "a", "b", "a"]) {
        number_tagged(&mut harness, session, counter, name);
    }
    harness.commit_all();
    harness.commit(trim_tag("a", n(1, 1)));
    let trimmed = [answer(Answer::Trimmed { id: 9, point: n(1, 1) })];
    let next = |name, from| Request::ReadNext { id: 9, color: COLOR, tag: tag(name), from, wait_micros: 0 };
    for from in [SeqNum::MIN, n(1, 1)] {
        assert_eq!(answers_to(&mut harness, next("a", from)), trimmed);
    }
    for upto in [n(1, 0), n(1, 2)] {
        let previous = Request::ReadPrev { id: 9, color: COLOR, tag: tag("a"), upto, wait_micros: 0 };
        assert_eq!(answers_to(&mut harness, previous), trimmed);
    }
    assert_eq!(conditions::numbers(&answers_to(&mut harness, next("a", n(1, 2)))), [n(1, 3)]);
    assert_eq!(conditions::numbers(&answers_to(&mut harness, next("b", SeqNum::MIN))), [n(1, 2)]);

    let subscribe = Request::Subscribe { id: 9, color: COLOR, tag: tag("a"), from: n(1, 1), credit: 1 << 20 };
    let outputs = answers_to(&mut harness, subscribe);
    assert_eq!((&outputs[..1], conditions::numbers(&outputs)), (&trimmed[..], vec![n(1, 3)]));
}

#[test]
fn a_subscriber_that_has_all_records_of_its_tag_only_passes_the_trim_point() {
    let (mut harness, session) = with_idle_subscribers(1);
    number_tagged(&mut harness, session, 1, "0");
    harness.commit_all();
    assert_eq!(delivered(harness.fetch()), [n(1, 1)]);
    harness.settle(session, 3, "other", n(1, 2));
    let mut outputs = harness.commit(trim_tag("0", n(1, 2)));
    outputs.retain(|output| matches!(output, Output::Answer { .. }));
    let answer = Answer::Delivered { id: 1, records: Default::default(), upto: n(1, 3), is_committed: true };
    assert_eq!(outputs, [Output::Answer { to: ConnId(100), answer }]);
}

#[test]
fn only_records_before_an_open_transaction_are_marked_as_committed() {
    let (mut harness, session) = Harness::serving();
    for (counter, name) in (0..).zip(["plain", "kafka.open:7", "plain"]) {
        number_tagged(&mut harness, session, counter, name);
    }
    harness.commit_all();
    for (counter, expected) in [(0, true), (1, false), (2, false)] {
        let read = Request::Read { id: 9, color: COLOR, number: n(1, counter), wait_micros: 0 };
        let outputs = answers_to(&mut harness, read);
        let [Output::Answer { answer: Answer::Record { is_committed, .. }, .. }] = outputs[..] else { panic!() };
        assert_eq!(is_committed, expected, "{counter}");
    }
    let outputs = answers_to(&mut harness, subscribe(1, n(1, 0)));
    assert!(matches!(outputs[..], [Output::Answer { answer: Answer::Delivered { is_committed: false, .. }, .. }]));
    assert!(!harness.replica.is_committed_tail(COLOR, n(1, 3)));
}

#[test]
fn a_tail_is_committed_only_if_the_log_has_all_of_it_and_no_hold() {
    let (mut harness, session) = Harness::serving();
    number_tagged(&mut harness, session, 0, "plain");
    assert_eq!([1, 2].map(|tail| harness.replica.is_committed_tail(COLOR, n(1, tail))), [true, false]);
    number_tagged(&mut harness, session, 1, "kafka.open:7");
    assert!(!harness.replica.is_committed_tail(COLOR, n(1, 2)), "the hold's entry is not committed yet");
}
