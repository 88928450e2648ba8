//! What is gone under its tags, or void: a member whose store has given it up answers as one whose store has it still.

use flexlog_protocol::Note;

use super::conditions::{numbers, run, send, tagged};
use super::learning::OTHER;
use super::*;

fn trim(upto: SeqNum) -> Body {
    Body::Note(Note::TrimTag { color: COLOR, tag: Tag::new("a").unwrap(), upto, forget: false })
}

/// Thirty records, of which all but the first and the last but one have a tag; up to the 27th they are gone under it.
fn mostly_gone(keeps: bool) -> Bench {
    let (mut bench, session) = Bench::serving();
    bench.keeps = keeps;
    for seq in 1..=30 {
        send(&mut bench, &tagged(session, seq, None, if seq == 1 || seq == 29 { &[] } else { &["a"] }));
    }
    bench.fence();
    bench.commit(Body::Assign(vec![run(session, 1, 30, n(1, 0))]));
    bench.commit(trim(n(1, 26)));
    bench
}

fn next(bench: &mut Bench, from: SeqNum) -> Vec<Output> {
    let mut told = bench.ask(Request::ReadNext { id: 9, color: COLOR, tag: None, from, wait_micros: 0 });
    told.extend(bench.fetch());
    told
}

#[test]
fn readers_pass_by_what_is_gone_whether_it_is_there_or_not() {
    for keeps in [true, false] {
        let mut bench = mostly_gone(keeps);
        assert_eq!(bench.records.len(), if keeps { 30 } else { 4 });
        assert_eq!(numbers(&next(&mut bench, n(1, 1))), [n(1, 27)]);
        let mut told = bench.ask(Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: n(1, 26), wait_micros: 0 });
        told.extend(bench.fetch());
        assert_eq!(numbers(&told), [n(1, 0)]);
        assert_eq!(bench.read(n(1, 5)), [answer(Answer::Hole { id: 9 })]);
        bench.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 1), credit: 1 << 20 });
        let told = bench.fetch();
        assert_eq!(numbers(&told), [n(1, 27), n(1, 28), n(1, 29)]);
    }
}

#[test]
fn where_nothing_but_gone_records_follows_readers_get_to_the_tail() {
    for keeps in [true, false] {
        let mut bench = mostly_gone(keeps);
        bench.commit(trim(n(1, 29)));
        let asked = next(&mut bench, n(1, 29));
        assert_eq!(bench.tail(&asked, n(1, 30)), [answer(Answer::NotYet { id: 9, tail: n(1, 30) })]);
        bench.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 29), credit: 1 << 20 });
        assert_eq!(bench.fetch(), [answer(Answer::Delivered { id: 8, records: vec![], upto: n(1, 30) })]);
    }
}

#[test]
fn what_no_tag_trim_explains_is_missed() {
    let mut bench = mostly_gone(false);
    bench.records.remove(&(COLOR, n(1, 28)));
    let told = bench.read(n(1, 28));
    assert!(matches!(&told[..], [Output::Answer { answer: Answer::Failed { .. }, .. }]), "{told:?}");
}

/// As with a trim: the store gave it up before a restart, and the replica is yet to hear that the entry is committed.
#[test]
fn what_a_tag_trim_took_before_a_restart_is_waited_for() {
    let (mut bench, session) = Bench::serving();
    for seq in 1..=2 {
        send(&mut bench, &tagged(session, seq, None, &["a"]));
    }
    bench.fence();
    bench.commit(Body::Assign(vec![run(session, 1, 2, n(1, 0))]));
    bench.step(Input::CheckpointWanted);
    bench.fence();
    bench.commit(trim(n(1, 0)));
    assert_eq!(bench.records.len(), 1);
    let mut bench = bench.restart();
    bench.seal(2);
    assert_eq!(bench.read(n(1, 0)), []);
    bench.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
    assert_eq!(numbers(&bench.fetch()), [n(1, 1)]);
    let mut told = bench.commit(Body::NewView(view(2)));
    told.extend(bench.fetch());
    assert!(told.contains(&answer(Answer::Hole { id: 9 })), "{told:?}");
}

#[test]
fn a_damaged_record_that_others_gave_up_is_gone() {
    let mut bench = mostly_gone(true);
    bench.commit(Body::NewView(View { number: ViewNumber(2), members: vec![OTHER, ME] }));
    bench.damaged.insert((COLOR, n(1, 5)));
    let asked = bench.read(n(1, 5));
    let copy = asked.iter().find_map(|output| match output {
        Output::ToPeer { message: PeerMessage::CopyRead { copy, .. }, .. } => Some(*copy),
        _ => None,
    });
    let (copy, covered) = (copy.expect("another member is asked"), n(1, 6));
    let message = PeerMessage::Copied { copy, color: COLOR, records: vec![], covered, condition: None };
    let mut told = bench.step(Input::Peer { from: OTHER, message });
    told.extend(bench.fetch());
    assert_eq!(told, [answer(Answer::Hole { id: 9 })]);
    assert_eq!(bench.written, []);
}

#[test]
fn what_is_trimmed_while_it_is_read_is_no_hole() {
    let mut bench = mostly_gone(true);
    assert_eq!(bench.ask(Request::Read { id: 9, color: COLOR, number: n(1, 0), wait_micros: 0 }), []);
    bench.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    bench.records.remove(&(COLOR, n(1, 0)));
    assert_eq!(bench.fetch(), [answer(Answer::Trimmed { id: 9, point: n(1, 0) })]);
}
