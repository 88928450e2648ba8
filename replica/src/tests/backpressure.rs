//! Backpressure: reads for a client whose send queue is full.

use super::*;

const OTHER: ConnId = ConnId(8);

/// A member with ten records, and a client that has `subscriptions` subscriptions to the color and reads each record.
fn with_readers(subscriptions: u64) -> Harness {
    let (mut harness, session) = Harness::serving();
    for seq in 1..=10 {
        harness.settle(session, seq, &format!("r{}", seq - 1), n(1, seq as u32 - 1));
    }
    for id in 0..subscriptions {
        let from = n(1, 0);
        harness.ask(Request::Subscribe { id, color: COLOR, tag: None, from, credit: 1 << 20 });
    }
    for at in 0..10 {
        harness.ask(Request::Read { id: 1000 + at, color: COLOR, number: n(1, at as u32), wait_micros: SECOND });
    }
    harness
}

/// The number of records that each request received.
fn records_received(outputs: Vec<Output>) -> BTreeMap<u64, usize> {
    let mut received = BTreeMap::new();
    for output in outputs {
        match output {
            Output::Answer { answer: Answer::Delivered { id, records, .. }, .. } => {
                *received.entry(id).or_default() += records.len();
            }
            Output::Answer { answer: Answer::Record { id, .. }, .. } => *received.entry(id).or_default() += 1,
            other => panic!("{other:?}"),
        }
    }
    received
}

#[test]
fn a_client_has_few_reads_in_flight_and_all_are_answered() {
    let mut harness = with_readers(20);
    assert_eq!(harness.fetches.len(), 8);
    let received = records_received(harness.fetch());
    assert_eq!(received.values().sum::<usize>(), 20 * 10 + 10);
    assert!((0..20).all(|id| received[&id] == 10) && (1000..1010).all(|id| received[&id] == 1), "{received:?}");
}

#[test]
fn a_bounded_number_of_archive_reads_let_others_pass() {
    let mut harness = with_readers(100);
    let mut started = 0;
    while let Some(fetch) = harness.fetches.get(started) {
        let mut outputs = Vec::new();
        harness.replica.handle(harness.now, Input::ReadsArchive(fetch.id), &mut outputs);
        for output in outputs {
            let (Output::Fetch(fetch) | Output::Scan(fetch)) = output else { panic!("expected a read") };
            harness.fetches.push(fetch);
        }
        started += 1;
    }
    assert_eq!(started, 8 + 64);
    assert_eq!(records_received(harness.fetch()).values().sum::<usize>(), 100 * 10 + 10);
}

#[test]
fn reads_pause_for_a_full_send_queue_and_others_are_served() {
    let mut harness = with_readers(0);
    harness.fetch();
    assert_eq!(harness.step(Input::Full(CLIENT)), []);
    for id in 0..20 {
        harness.ask(Request::Subscribe { id, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
    }
    harness.ask(Request::Read { id: 1000, color: COLOR, number: n(1, 3), wait_micros: SECOND });
    harness.ask(Request::ReadPrev { id: 1001, color: COLOR, tag: None, upto: n(1, 2), wait_micros: SECOND });
    assert_eq!(harness.fetches.len(), 0);
    let request = Request::Read { id: 1, color: COLOR, number: n(1, 3), wait_micros: SECOND };
    harness.step(Input::Request { from: OTHER, request });
    assert_eq!(records_received(harness.fetch()), BTreeMap::from([(1, 1)]));

    // Two subscriptions end before the queue drains.
    harness.ask(Request::Unsubscribe { id: 0 });
    harness.ask(Request::Unsubscribe { id: 5 });
    assert_eq!(harness.step(Input::Taken(CLIENT)), []);
    let received = records_received(harness.fetch());
    assert!((0..20).all(|id| received.get(&id).copied().unwrap_or(0) == if id % 5 == 0 && id < 6 { 0 } else { 10 }));
    assert_eq!((received[&1000], received[&1001]), (1, 1));
}

#[test]
fn records_trimmed_while_the_send_queue_was_full_are_not_read() {
    let mut harness = with_readers(0);
    harness.fetch();
    harness.step(Input::Full(CLIENT));
    harness.ask(Request::Read { id: 1000, color: COLOR, number: n(1, 3), wait_micros: SECOND });
    harness.ask(Request::Subscribe { id: 1, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 4) });
    let mut outputs = harness.step(Input::Taken(CLIENT));
    outputs.extend(harness.fetch());
    let trimmed = |id| Output::Answer { to: CLIENT, answer: Answer::Trimmed { id, point: n(1, 4) } };
    assert!(outputs.contains(&trimmed(1000)) && outputs.contains(&trimmed(1)), "{outputs:?}");
}
