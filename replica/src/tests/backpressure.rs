//! Backpressure: reads for a client whose send queue is full.

use super::*;

const OTHER: ConnId = ConnId(8);

/// A member with ten records, and a client that follows the color `subscriptions` times and asks for each of them.
fn asked(subscriptions: u64) -> Bench {
    let (mut bench, session) = Bench::serving();
    for seq in 1..=10 {
        bench.settle(session, seq, &format!("r{}", seq - 1), n(1, seq as u32 - 1));
    }
    for id in 0..subscriptions {
        let from = n(1, 0);
        bench.ask(Request::Subscribe { id, color: COLOR, tag: None, from, credit: 1 << 20 });
    }
    for at in 0..10 {
        bench.ask(Request::Read { id: 1000 + at, color: COLOR, number: n(1, at as u32), wait_micros: SECOND });
    }
    bench
}

/// How many records each request got.
fn got(outputs: Vec<Output>) -> BTreeMap<u64, usize> {
    let mut got = BTreeMap::new();
    for output in outputs {
        match output {
            Output::Answer { answer: Answer::Delivered { id, records, .. }, .. } => {
                *got.entry(id).or_default() += records.len();
            }
            Output::Answer { answer: Answer::Record { id, .. }, .. } => *got.entry(id).or_default() += 1,
            other => panic!("{other:?}"),
        }
    }
    got
}

#[test]
fn a_client_has_few_reads_in_flight_and_all_are_answered() {
    let mut bench = asked(20);
    assert_eq!(bench.fetches.len(), 8);
    let got = got(bench.fetch());
    assert_eq!(got.values().sum::<usize>(), 20 * 10 + 10);
    assert!((0..20).all(|id| got[&id] == 10) && (1000..1010).all(|id| got[&id] == 1), "{got:?}");
}

#[test]
fn nothing_is_read_for_a_full_client_and_others_are_served() {
    let mut bench = asked(0);
    bench.fetch();
    assert_eq!(bench.step(Input::Full(CLIENT)), []);
    for id in 0..20 {
        bench.ask(Request::Subscribe { id, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
    }
    bench.ask(Request::Read { id: 1000, color: COLOR, number: n(1, 3), wait_micros: SECOND });
    bench.ask(Request::ReadPrev { id: 1001, color: COLOR, tag: None, upto: n(1, 2), wait_micros: SECOND });
    assert_eq!(bench.fetches.len(), 0);
    let request = Request::Read { id: 1, color: COLOR, number: n(1, 3), wait_micros: SECOND };
    bench.step(Input::Request { from: OTHER, request });
    assert_eq!(got(bench.fetch()), BTreeMap::from([(1, 1)]));

    // Two subscriptions end before the queue drains.
    bench.ask(Request::Unsubscribe { id: 0 });
    bench.ask(Request::Unsubscribe { id: 5 });
    assert_eq!(bench.step(Input::Taken(CLIENT)), []);
    let got = got(bench.fetch());
    assert!((0..20).all(|id| got.get(&id).copied().unwrap_or(0) == if id % 5 == 0 && id < 6 { 0 } else { 10 }));
    assert_eq!((got[&1000], got[&1001]), (1, 1));
}

#[test]
fn records_trimmed_while_a_client_was_full_are_not_read() {
    let mut bench = asked(0);
    bench.fetch();
    bench.step(Input::Full(CLIENT));
    bench.ask(Request::Read { id: 1000, color: COLOR, number: n(1, 3), wait_micros: SECOND });
    bench.ask(Request::Subscribe { id: 1, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
    bench.commit(Body::Trim { color: COLOR, upto: n(1, 4) });
    let mut outputs = bench.step(Input::Taken(CLIENT));
    outputs.extend(bench.fetch());
    let trimmed = |id| Output::Answer { to: CLIENT, answer: Answer::Trimmed { id, point: n(1, 4) } };
    assert!(outputs.contains(&trimmed(1000)) && outputs.contains(&trimmed(1)), "{outputs:?}");
}
