//! Removed records: a member gives the same answers whether or not its store has discarded them.

use flexlog_protocol::Note;
use flexlog_protocol::transaction::Stable;
use flexlog_protocol::transfer::{Command, TagState};

use super::conditions::{numbers, run, send, tagged};
use super::learning::OTHER;
use super::*;

fn trim(upto: SeqNum) -> Body {
    Body::Note(Note::TrimTag { color: COLOR, tag: Tag::new("a").unwrap(), upto, forget: false })
}

/// Thirty records, all tagged except the 1st and the 29th. The tag is trimmed up to the 27th.
fn mostly_removed(keeps_removed: bool) -> Harness {
    let (mut harness, session) = Harness::serving();
    harness.keeps_removed = keeps_removed;
    for seq in 1..=30 {
        send(&mut harness, &tagged(session, seq, None, if seq == 1 || seq == 29 { &[] } else { &["a"] }));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 30, n(1, 0))]));
    harness.commit(trim(n(1, 26)));
    harness
}

fn next(harness: &mut Harness, from: SeqNum) -> Vec<Output> {
    let mut outputs = harness.ask(Request::ReadNext { id: 9, color: COLOR, tag: None, from, wait_micros: 0 });
    outputs.extend(harness.fetch());
    outputs
}

#[test]
fn readers_skip_removed_records_whether_or_not_they_are_stored() {
    for keeps_removed in [true, false] {
        let mut harness = mostly_removed(keeps_removed);
        assert_eq!(harness.records.len(), if keeps_removed { 30 } else { 4 });
        assert_eq!(numbers(&next(&mut harness, n(1, 1))), [n(1, 27)]);
        let mut outputs =
            harness.ask(Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: n(1, 26), wait_micros: 0 });
        outputs.extend(harness.fetch());
        assert_eq!(numbers(&outputs), [n(1, 0)]);
        assert_eq!(harness.read(n(1, 5)), [answer(Answer::Hole { id: 9 })]);
        harness.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 1), credit: 1 << 20 });
        let outputs = harness.fetch();
        assert_eq!(numbers(&outputs), [n(1, 27), n(1, 28), n(1, 29)]);
    }
}

#[test]
fn readers_reach_the_tail_if_only_removed_records_follow() {
    for keeps_removed in [true, false] {
        let mut harness = mostly_removed(keeps_removed);
        harness.commit(trim(n(1, 29)));
        let asked = next(&mut harness, n(1, 29));
        assert_eq!(harness.tail(&asked, n(1, 30)), [answer(Answer::NotYet { id: 9, tail: n(1, 30) })]);
        harness.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 29), credit: 1 << 20 });
        assert_eq!(
            harness.fetch(),
            [answer(Answer::Delivered { id: 8, records: Default::default(), upto: n(1, 30), is_committed: true })]
        );
    }
}

#[test]
fn a_reader_asks_for_the_tail_again_after_skipping_the_record_that_woke_it() {
    let (mut harness, session) = Harness::serving();
    send(&mut harness, &tagged(session, 1, None, &["a"]));
    harness.sync();
    assert_eq!(next(&mut harness, n(1, 0)).len(), 1, "it asks for the tail");
    harness.write(Body::Assign(vec![run(session, 1, 1, n(1, 0))]));
    let mut outputs = harness.commit(trim(n(1, 0)));
    outputs.extend(harness.fetch());
    assert_eq!(harness.tail(&outputs, n(1, 1)), [answer(Answer::NotYet { id: 9, tail: n(1, 1) })]);
}

#[test]
fn a_missing_record_above_all_tag_trims_is_an_error() {
    let mut harness = mostly_removed(false);
    harness.records.remove(&(COLOR, n(1, 28)));
    let outputs = harness.read(n(1, 28));
    assert!(matches!(&outputs[..], [Output::Answer { answer: Answer::Failed { .. }, .. }]), "{outputs:?}");
}

/// As with a color's trim: the store discarded the record before a restart, after which the replica does not know yet
/// that the entry is committed.
#[test]
fn a_read_waits_for_the_commit_of_a_tag_trim_after_a_restart() {
    let (mut harness, session) = Harness::serving();
    for seq in 1..=2 {
        send(&mut harness, &tagged(session, seq, None, &["a"]));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 2, n(1, 0))]));
    harness.step(Input::CheckpointWanted);
    harness.sync();
    harness.commit(trim(n(1, 0)));
    assert_eq!(harness.records.len(), 1);
    let mut harness = harness.restart();
    harness.seal(2);
    assert_eq!(harness.read(n(1, 0)), []);
    harness.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
    assert_eq!(harness.fetch(), []);
    let mut outputs = harness.commit(Body::NewView(view(2)));
    outputs.extend(harness.fetch());
    assert_eq!(numbers(&outputs), [n(1, 1)]);
    assert!(outputs.contains(&answer(Answer::Hole { id: 9 })), "{outputs:?}");
}

#[test]
fn a_damaged_record_that_others_discarded_is_a_hole() {
    let mut harness = mostly_removed(true);
    harness.commit(Body::NewView(View { number: ViewNumber(2), members: vec![OTHER, ME] }));
    harness.damaged.insert((COLOR, n(1, 5)));
    let asked = harness.read(n(1, 5));
    let copy = asked.iter().find_map(|output| match output {
        Output::ToPeer { message: PeerMessage::CopyRead { copy, .. }, .. } => Some(*copy),
        _ => None,
    });
    let copy = copy.expect("another member is asked");
    let covered = n(1, 6);
    let message = PeerMessage::Copied { copy, color: COLOR, records: vec![], covered, condition: None };
    let mut outputs = harness.step(Input::Peer { from: OTHER, message });
    outputs.extend(harness.fetch());
    assert_eq!(outputs, [answer(Answer::Hole { id: 9 })]);
    assert_eq!(harness.written, []);
}

#[test]
fn a_record_trimmed_during_a_read_is_not_a_hole() {
    let mut harness = mostly_removed(true);
    assert_eq!(harness.ask(Request::Read { id: 9, color: COLOR, number: n(1, 0), wait_micros: 0 }), []);
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    harness.records.remove(&(COLOR, n(1, 0)));
    assert_eq!(harness.fetch(), [answer(Answer::Trimmed { id: 9, point: n(1, 0) })]);
}

fn handle(harness: &mut Harness, input: Input) -> Vec<Output> {
    let mut outputs = Vec::new();
    harness.replica.handle(harness.now, input, &mut outputs);
    outputs
}

/// The answers to queries for the stable point that a message of the leader brings about.
fn stables_after(harness: &mut Harness, message: ToMember) -> Vec<Stable> {
    let outputs = handle(harness, Input::Leader(LeaderEnvelope { leader: leader(harness.epoch), message }));
    let stable = |output| match output {
        Output::Answer { answer: Answer::Stable { stable, .. }, .. } => Some(*stable),
        _ => None,
    };
    outputs.into_iter().filter_map(stable).collect()
}

#[test]
fn a_waiting_query_gets_the_holes_below_the_lowest_hold_once_its_own_is_released() {
    let (mut harness, session) = Harness::serving();
    for (seq, tags) in (1..).zip([&["a"][..], &["kafka.open:2"], &[], &["kafka.open:1"]]) {
        send(&mut harness, &tagged(session, seq, None, tags));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 4, n(1, 0))]));
    let mut ask = |wait_micros| {
        let request = Request::Stable { id: 9, color: COLOR, from: n(1, 1), tag: None, wait_micros };
        let asked = handle(&mut harness, Input::Request { from: CLIENT, request }).remove(0);
        let Output::ToLeader(LeaderEnvelope { message: ToLeader::TailAsk { ask, .. }, .. }) = asked else {
            panic!("no tail was asked for")
        };
        stables_after(&mut harness, ToMember::Tail { ask, tail: n(1, 4), after: Lsn(0) })
    };
    let stable = |hold: &'static str, number, holes: Option<_>| {
        let hold = Some((Tag::new(hold).unwrap(), number));
        Stable { end: n(1, 4), hold, trim_point: None, holes: Vec::from_iter(holes) }
    };
    assert_eq!(ask(0), [stable("kafka.open:2", n(1, 1), None)]);
    assert_eq!(ask(SECOND), []);

    harness.commit(Body::Hole { color: COLOR, first: n(1, 1), count: 1 });
    let tags = vec![TagState { tag: Tag::new("kafka.open:2").unwrap(), last: None, trim: None }];
    harness.write(Body::Command(Command::SetTags { color: COLOR, attempt: 0, tags }));
    harness.sync();
    let commit = ToMember::Entries { entries: Vec::new(), commit: Lsn(harness.lsn) };
    assert_eq!(stables_after(&mut harness, commit), [stable("kafka.open:1", n(1, 3), Some(n(1, 1)..n(1, 2)))]);
}
