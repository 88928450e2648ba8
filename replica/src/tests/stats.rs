//! Statistics and searches by time, with a store that has sums and with one that has none.

use flexlog_protocol::api::{StatsReport, Tally};
use flexlog_protocol::summary::{Summary, SummaryQuery, Totals, Wanted};
use flexlog_protocol::{Note, UnixNanos};

use super::conditions::{numbers, run, send, tagged};
use super::*;

const TIMES: [u64; 8] = [0, 20, 90, 30, 50, 40, 50, 10];

/// Records with [`TIMES`], of which the third has a tag, and then a hole of two numbers.
fn timed() -> Harness {
    let (mut harness, session) = Harness::serving();
    for seq in 1..=8 {
        send(&mut harness, &tagged(session, seq, None, if seq == 3 { &["a"] } else { &[] }));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 8, n(1, 0))]));
    harness.commit(Body::Hole { color: COLOR, first: n(1, 8), count: 2 });
    harness.keeps_removed = true;
    for (record, time) in harness.records.values_mut().zip(TIMES) {
        record.change_attributes(|attributes| attributes.time = UnixNanos::from_raw(time));
    }
    harness
}

fn trim_tag() -> Body {
    Body::Note(Note::TrimTag { color: COLOR, tag: Tag::new("a").unwrap(), upto: n(1, 5), forget: false })
}

/// Sums up to three records, or one of a longer color, and leaves the next to be read.
fn summarize(harness: &Harness, SummaryQuery { numbers, wanted, .. }: &SummaryQuery) -> Summary {
    let mut totals = Totals::default();
    let most = if harness.records.len() > 10 { 1 } else { 3 };
    let records = harness.records.range((COLOR, numbers.start)..(COLOR, numbers.end));
    for (nth, (&(_, number), record)) in records.enumerate() {
        match wanted {
            Wanted::SkipBefore(time) if record.attributes().time < Some(*time) => {}
            Wanted::Totals(hidden) if nth < most => {
                let has_void = harness.records.contains_key(&(COLOR, n(1, 8)));
                assert!(hidden.holes.is_empty() || has_void || !hidden.tags.is_empty(), "each hole costs a block");
                let is_void = hidden.holes.iter().any(|hole| hole.contains(&number));
                if !is_void && !hidden.tags.iter().any(|(tag, point)| record.has_tag(tag) && number <= *point) {
                    totals.add(&Totals::of(number, record));
                }
            }
            _ => return Summary { totals, to_read: number..number.above() },
        }
    }
    Summary { totals, to_read: numbers.end..numbers.end }
}

/// Runs a request to its answer. `meanwhile` commits while the first summary is in flight.
fn ask(harness: &mut Harness, request: Request, has_sums: bool, meanwhile: Option<Body>) -> Answer {
    answer_to(harness, Input::Request { from: CLIENT, request }, has_sums, meanwhile)
}

fn answer_to(harness: &mut Harness, mut input: Input, has_sums: bool, mut meanwhile: Option<Body>) -> Answer {
    loop {
        let mut outputs = Vec::new();
        harness.replica.handle(harness.now, input, &mut outputs);
        assert_eq!(outputs.len(), 1, "{outputs:?}");
        input = match outputs.remove(0) {
            Output::Answer { answer, .. } => return answer,
            Output::Summarize { query, fallback } if has_sums => {
                let summary = Box::new(summarize(harness, &query));
                if let Some(body) = meanwhile.take() {
                    harness.commit(body);
                }
                Input::Summarized { fetch: fallback.id, query, summary }
            }
            Output::Summarize { fallback, .. } => harness.read_store(&fallback),
            Output::Fetch(fetch) => harness.read_store(&fetch),
            Output::ToLeader(LeaderEnvelope { leader, message: ToLeader::TailAsk { ask, .. } }) => {
                let message = ToMember::Tail { ask, tail: n(1, 10), after: Lsn(0) };
                Input::Leader(LeaderEnvelope { leader, message })
            }
            other => panic!("{other:?}"),
        };
    }
}

/// The counter of the first record at or after `time`; for 0, of the first with the highest time.
fn seek(harness: &mut Harness, time: u64, has_sums: bool) -> Option<u32> {
    let request = Request::SeekTime { id: 9, color: COLOR, time: UnixNanos::from_raw(time), upto: SeqNum::MAX };
    match ask(harness, request, has_sums, None) {
        Answer::NothingBefore { .. } => None,
        found => Some(numbers(&[answer(found)])[0].counter()),
    }
}

#[test]
fn a_search_by_time_finds_the_first_visible_record() {
    let times = [1, 21, 50, 90, 91, 0];
    let cases = [
        (None, [Some(1), Some(2), Some(2), Some(2), None, Some(2)]),
        (Some(trim_tag()), [Some(1), Some(3), Some(4), None, None, Some(4)]),
        (Some(Body::Trim { color: COLOR, upto: n(1, 4) }), [Some(5), Some(5), Some(6), None, None, Some(6)]),
    ];
    for (has_sums, is_cached) in [(true, true), (true, false), (false, true), (false, false)] {
        for (change, expected) in &cases {
            let found = times.map(|time| {
                let mut harness = timed();
                if is_cached {
                    seek(&mut harness, 0, has_sums);
                }
                if let Some(body) = change.clone() {
                    harness.commit(body);
                }
                seek(&mut harness, time, has_sums)
            });
            assert_eq!(found, *expected, "{change:?}, sums: {has_sums}, cached: {is_cached}");
        }
    }
}

#[test]
fn a_summary_that_a_trim_has_overtaken_is_not_counted() {
    let trim = Body::Trim { color: COLOR, upto: n(1, 1) };
    for (meanwhile, records, first) in [(None, 8, 0), (Some(trim_tag()), 7, 0), (Some(trim), 6, 2)] {
        let end = |at: u32| Some((n(1, at), UnixNanos::from_raw(TIMES[at as usize])));
        let report = StatsReport::Counted(Tally { records, bytes: records, first: end(first), last: end(7) });
        let request = Request::Stats { id: 9, color: COLOR, upto: SeqNum::MAX };
        assert_eq!(ask(&mut timed(), request, true, meanwhile), Answer::Stats { id: 9, report });
    }
}

#[test]
fn a_void_record_that_the_store_has_kept_is_not_counted() {
    let mut harness = timed();
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 5) });
    harness.records.insert((COLOR, n(1, 8)), Record::new("void").unwrap());
    let answer = ask(&mut harness, Request::Stats { id: 9, color: COLOR, upto: SeqNum::MAX }, true, None);
    let Answer::Stats { report: StatsReport::Counted(tally), .. } = answer else { panic!("{answer:?}") };
    assert_eq!((tally.records, tally.bytes), (2, 2));
}

#[test]
fn a_damaged_void_record_after_the_last_visible_one_is_skipped() {
    let damaged = || {
        let mut harness = timed();
        harness.commit(Body::Trim { color: COLOR, upto: n(1, 6) });
        harness.records.insert((COLOR, n(1, 8)), Record::new("void").unwrap());
        harness.damaged.insert((COLOR, n(1, 8)));
        harness
    };
    let answer = ask(&mut damaged(), Request::Stats { id: 9, color: COLOR, upto: SeqNum::MAX }, false, None);
    let Answer::Stats { report: StatsReport::Counted(tally), .. } = answer else { panic!("{answer:?}") };
    assert_eq!(tally.records, 1);
    assert_eq!(seek(&mut damaged(), 91, false), None);
}

#[test]
fn many_trimmed_tags_are_looked_up_unless_reading_the_color_is_cheaper() {
    for (size, listed) in [(20_000, 64), (200_000, 100)] {
        let (mut harness, session) = Harness::serving();
        for seq in 1..=100 {
            send(&mut harness, &tagged(session, seq, None, &[seq.to_string().leak()]));
        }
        harness.sync();
        harness.commit(Body::Assign(vec![run(session, 1, 100, n(1, 0))]));
        harness.commit(Body::Hole { color: COLOR, first: n(1, 100), count: size });
        for seq in 1..=100 {
            let tag = Tag::new(seq.to_string()).unwrap();
            harness.commit(Body::Note(Note::TrimTag { color: COLOR, tag, upto: n(1, 99), forget: false }));
        }
        let request = Request::Stats { id: 9, color: COLOR, upto: n(1, size) };
        let mut outputs = Vec::new();
        harness.replica.handle(harness.now, Input::Request { from: CLIENT, request }, &mut outputs);
        let Output::ToLeader(LeaderEnvelope { leader, message: ToLeader::TailAsk { ask, .. } }) = outputs.remove(0)
        else {
            panic!("no tail was asked for")
        };
        let message = ToMember::Tail { ask, tail: n(1, size), after: Lsn(0) };
        harness.replica.handle(harness.now, Input::Leader(LeaderEnvelope { leader, message }), &mut outputs);
        let [Output::Summarize { query, .. }] = &outputs[..] else { panic!("{outputs:?}") };
        let Wanted::Totals(hidden) = &query.wanted else { panic!("{query:?}") };
        assert_eq!((hidden.tags.len(), hidden.unlisted_upto.is_some()), (listed, listed < 100));
    }
}

#[test]
fn a_count_ends_although_a_tag_is_trimmed_between_any_two_requests() {
    let (mut harness, session) = Harness::serving();
    for seq in 1..=20 {
        send(&mut harness, &tagged(session, seq, None, &[seq.to_string().leak()]));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 20, n(1, 0))]));
    // The tail is 10, so the trims below remove nothing that is counted.
    let mut upto = SeqNum::MAX;
    let mut request =
        |harness: &mut Harness| match ask(harness, Request::Stats { id: 9, color: COLOR, upto }, true, None) {
            Answer::Stats { report: StatsReport::Counting(next), .. } => {
                upto = next;
                None
            }
            Answer::Stats { report: StatsReport::Counted(tally), .. } => {
                upto = SeqNum::MAX;
                Some(tally.records)
            }
            other => panic!("{other:?}"),
        };
    let trim = |seq: u32| {
        Body::Note(Note::TrimTag {
            color: COLOR,
            tag: Tag::new(seq.to_string()).unwrap(),
            upto: n(1, 19),
            forget: false,
        })
    };
    let ended = (11..=20).find_map(|seq| {
        harness.commit(trim(seq));
        request(&mut harness).map(|records| (seq, records))
    });
    assert!(matches!(ended, Some((13.., 10))), "{ended:?}");
    harness.commit(trim(1));
    assert_eq!((0..9).find_map(|_| request(&mut harness)), Some(9));
}

fn find_excess(limit: u64) -> Input {
    Input::FindExcess { from: CLIENT, id: 9, color: COLOR, upto: n(1, 10), limit }
}

/// The counter above the records that are followed by `limit` bytes, or 0.
fn excess(harness: &mut Harness, limit: u64, has_sums: bool) -> u32 {
    let found = (0..20).find_map(|_| match answer_to(harness, find_excess(limit), has_sums, None) {
        Answer::Since { number, .. } => Some(number.counter()),
        Answer::Stats { report: StatsReport::Counted(_), .. } => Some(0),
        _ => None,
    });
    found.expect("the search ends")
}

#[test]
fn only_visible_records_count_against_a_limit() {
    let compaction = Body::Hole { color: COLOR, first: n(1, 5), count: 2 };
    let cases = [
        (None, [7, 6, 5, 4, 3, 2, 1, 0]),
        (Some(trim_tag()), [7, 6, 5, 4, 2, 1, 0, 0]),
        (Some(compaction), [5, 4, 3, 2, 1, 0, 0, 0]),
    ];
    for (has_sums, (change, expected)) in cases.iter().flat_map(|case| [(true, case), (false, case)]) {
        for (limit, expected) in (1..).zip(expected) {
            let mut harness = timed();
            harness.records.insert((COLOR, n(1, 8)), Record::new("void").unwrap());
            assert_eq!(excess(&mut harness, 1000, has_sums), 0);
            if let Some(body) = change.clone() {
                harness.commit(body);
            }
            assert_eq!(excess(&mut harness, limit, has_sums), *expected, "{change:?}, {limit}, sums: {has_sums}");
        }
    }
}

#[test]
fn records_above_its_bound_do_not_count_against_a_limit_although_they_were_counted_before() {
    let mut harness = timed();
    assert_eq!(excess(&mut harness, 1000, true), 0);
    let input = || Input::FindExcess { from: CLIENT, id: 9, color: COLOR, upto: n(1, 4), limit: 1 };
    let found = (0..20).find_map(|_| match answer_to(&mut harness, input(), true, None) {
        Answer::Since { number, .. } => Some(number),
        _ => None,
    });
    assert_eq!(found, Some(n(1, 3)));
}

#[test]
fn an_unreadable_record_does_not_stop_a_limit() {
    let mut harness = timed();
    let mut outputs = Vec::new();
    harness.replica.handle(harness.now, find_excess(1), &mut outputs);
    let [Output::Summarize { fallback, .. }] = &outputs[..] else { panic!("{outputs:?}") };
    let failure = Input::Unavailable { fetch: fallback.id, why: String::new() };
    let report = StatsReport::Counting(n(1, 10));
    assert_eq!(answer_to(&mut harness, failure, false, None), Answer::Stats { id: 9, report });
    harness.damaged.insert((COLOR, n(1, 0)));
    assert_eq!(excess(&mut harness, 1, false), 7);
}
