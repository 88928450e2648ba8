//! Records that wait for a decision, and decisions.

use flexlog_protocol::Note;

use super::conditions::{after_a_crash, numbers, run, send, tagged, token};
use super::learning::{OTHER, copy};
use super::*;

/// A decision that this shard records.
fn decision(session: SessionId) -> Token {
    token(session, 1000)
}

/// A decision that another shard records.
fn remote_decision(session: SessionId) -> Token {
    Token { shard: ShardId(99), ..decision(session) }
}

fn note(bench: &mut Bench, note: &Note) -> Vec<Output> {
    let asked = bench.ask(Request::Note { id: 5, shard: SHARD, note: note.clone() });
    assert_eq!(asked, [to_leader(bench.epoch, ToLeader::Note(note.clone()))]);
    bench.commit(Body::Note(note.clone()))
}

fn noted(commit: bool) -> Output {
    answer(Answer::Noted { id: 5, commit })
}

fn decide(session: SessionId, commit: bool) -> Note {
    Note::Decide { decision: decision(session), commit }
}

fn resolve(session: SessionId, commit: bool) -> Note {
    Note::Resolve { color: COLOR, decision: remote_decision(session), commit }
}

/// Three records, of which the second waits for a decision elsewhere.
fn waiting() -> (Bench, SessionId) {
    waiting_for(remote_decision)
}

fn waiting_for(decision: fn(SessionId) -> Token) -> (Bench, SessionId) {
    let (mut bench, session) = Bench::serving();
    for (seq, condition) in [(1, None), (2, Some(Condition::Decided(decision(session)))), (3, None)] {
        send(&mut bench, &tagged(session, seq, condition, &["a"]));
    }
    bench.fence();
    bench.commit(Body::Assign(vec![run(session, 1, 3, n(1, 0))]));
    (bench, session)
}

fn next(bench: &mut Bench, tag: Option<Tag>) -> Vec<Output> {
    let mut outputs = bench.ask(Request::ReadNext { id: 9, color: COLOR, tag, from: n(1, 1), wait_micros: 5 * SECOND });
    outputs.extend(bench.fetch());
    outputs
}

fn advance_time(bench: &mut Bench, micros: u64) -> Vec<Output> {
    bench.now = bench.now.after(micros);
    let mut outputs = bench.step(Input::Tick);
    outputs.extend(bench.fetch());
    outputs
}

#[test]
fn readers_wait_at_a_pending_record_until_it_is_resolved() {
    for commit in [true, false] {
        let (mut bench, session) = waiting();
        assert_eq!(numbers(&bench.read(n(1, 0))), [n(1, 0)]);
        assert_eq!((bench.read(n(1, 1)), bench.read(n(1, 2))), (vec![], vec![]));
        let outputs = bench.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
        assert_eq!(outputs, []);
        assert_eq!(numbers(&bench.fetch()), [n(1, 0)]);
        let asked = next(&mut bench, Some(Tag::new("a").unwrap()));
        assert_eq!(bench.tail(&asked, n(1, 3)), []);
        let asked = bench.ask(Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: n(1, 2), wait_micros: SECOND });
        assert_eq!(bench.tail(&asked, n(1, 3)), []);

        let mut outputs = note(&mut bench, &resolve(session, commit));
        outputs.extend(bench.fetch());
        let mut found = numbers(&outputs);
        found.sort_unstable();
        let (one, two) = (n(1, 1), n(1, 2));
        // Two reads, the subscription, the next by tag, the previous one.
        let wanted = if commit { vec![one, one, one, two, two, two] } else { vec![two, two, two, two] };
        assert_eq!(found, wanted, "{outputs:?}");
        assert_eq!(outputs.contains(&answer(Answer::Hole { id: 9 })), !commit);
        assert!(outputs.contains(&noted(true)));
    }
}

#[test]
fn readers_get_the_decision_token_after_a_second() {
    let (mut bench, session) = waiting();
    bench.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 1), credit: 1 << 20 });
    bench.read(n(1, 2));
    assert_eq!(advance_time(&mut bench, SECOND - 1), []);
    let pending = |id| answer(Answer::Pending { id, number: n(1, 1), decision: remote_decision(session) });
    assert_eq!(advance_time(&mut bench, 1), [pending(9), pending(8)]);
    assert_eq!(bench.read(n(1, 1)), [pending(9)], "a later reader does not wait");
    let none = bench.read(n(1, 3));
    assert_eq!(
        bench.tail(&none, n(1, 3)),
        [answer(Answer::NotYet { id: 9, tail: n(1, 3) })],
        "a read beyond the tail does not depend on the decision"
    );
    // The subscription goes on.
    let mut outputs = note(&mut bench, &resolve(session, true));
    outputs.extend(bench.fetch());
    assert_eq!(numbers(&outputs), [n(1, 1), n(1, 2)]);
}

#[test]
fn a_subscription_reports_a_pending_record_after_holes() {
    let (mut bench, session) = Bench::serving();
    send(&mut bench, &tagged(session, 1, Some(Condition::Decided(remote_decision(session))), &[]));
    bench.fence();
    bench.commit(Body::Hole { color: COLOR, first: n(1, 0), count: 2 });
    bench.commit(Body::Assign(vec![run(session, 1, 1, n(1, 2))]));
    // The second tick comes after the records are already overdue.
    for late in [advance_time(&mut bench, SECOND), advance_time(&mut bench, SECOND)] {
        assert_eq!(late, []);
    }
    let outputs = bench.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: SeqNum::MIN, credit: 1 << 20 });
    let pending = answer(Answer::Pending { id: 8, number: n(1, 2), decision: remote_decision(session) });
    assert_eq!(outputs, [answer(Answer::Delivered { id: 8, records: vec![], upto: n(1, 2) }), pending]);
}

#[test]
fn a_backward_read_with_an_older_tail_skips_pending_records() {
    let (mut bench, session) = Bench::serving();
    for (seq, condition) in [(1, None), (2, Some(Condition::Decided(decision(session))))] {
        send(&mut bench, &tagged(session, seq, condition, &[]));
    }
    bench.fence();
    bench.commit(Body::Assign(vec![run(session, 1, 1, n(1, 0))]));
    let asked = bench.ask(Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: n(1, 9), wait_micros: SECOND });
    bench.commit(Body::Assign(vec![run(session, 2, 1, n(1, 1))]));
    let mut outputs = bench.tail(&asked, n(1, 1));
    outputs.extend(bench.fetch());
    assert_eq!(numbers(&outputs), [n(1, 0)], "{outputs:?}");
}

#[test]
fn the_first_outcome_of_a_decision_is_final() {
    let (mut bench, session) = Bench::serving();
    assert_eq!(note(&mut bench, &decide(session, true)), [noted(true)]);
    assert_eq!(note(&mut bench, &decide(session, false)), [noted(true)]);
    assert_eq!(note(&mut bench, &Note::Forget { decision: decision(session) }), [noted(true)]);

    let (mut bench, session) = Bench::serving();
    assert_eq!(note(&mut bench, &decide(session, false)), [noted(false)]);
    assert_eq!(note(&mut bench, &decide(session, true)), [noted(false)]);
    // The abort is forgotten with its session, but remains final.
    bench.commit(Body::CloseSession(session));
    assert_eq!(note(&mut bench, &decide(session, true)), [noted(false)]);
}

#[test]
fn a_decision_resolves_the_colors_of_its_own_shard() {
    for commit in [true, false] {
        let (mut bench, session) = waiting_for(decision);
        assert_eq!(bench.read(n(1, 1)), []);
        let mut outputs = note(&mut bench, &decide(session, commit));
        outputs.extend(bench.fetch());
        assert_eq!(numbers(&outputs), if commit { vec![n(1, 1)] } else { vec![] });
        assert_eq!(outputs.contains(&answer(Answer::Hole { id: 9 })), !commit);
    }
}

#[test]
fn decisions_and_pending_records_survive_a_crash_and_a_copy() {
    for with_checkpoint in [false, true] {
        let (mut bench, session) = waiting();
        note(&mut bench, &decide(session, true));
        let mut bench = after_a_crash(bench, with_checkpoint);
        assert_eq!((bench.read(n(1, 1)), bench.read(n(1, 0)).len()), (vec![], 1), "checkpoint: {with_checkpoint}");

        let mut learner = Bench::fresh();
        learner.seal(2);
        let outputs = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(bench.lsn) });
        copy(&mut learner, &mut bench, outputs);
        learner.fence();
        learner.fence();
        learner.lsn = bench.lsn;
        learner.commit(Body::NewView(view(1)));
        for mut member in [bench, learner] {
            assert_eq!(member.read(n(1, 1)), []);
            assert_eq!(note(&mut member, &decide(session, false)), [noted(true)]);
            let mut outputs = note(&mut member, &resolve(session, true));
            outputs.extend(member.fetch());
            assert!(numbers(&outputs).contains(&n(1, 1)), "{outputs:?}");
        }
    }
}

#[test]
fn trimmed_records_are_no_longer_pending() {
    let (mut bench, session) = waiting();
    bench.commit(Body::Trim { color: COLOR, upto: n(1, 1) });
    assert_eq!(numbers(&next_from(&mut bench, n(1, 2))), [n(1, 2)]);
    assert_eq!(note(&mut bench, &resolve(session, false)), [noted(true)]);
}

fn next_from(bench: &mut Bench, from: SeqNum) -> Vec<Output> {
    let mut outputs = bench.ask(Request::ReadNext { id: 9, color: COLOR, tag: None, from, wait_micros: SECOND });
    outputs.extend(bench.fetch());
    outputs
}

#[test]
fn notes_are_resent_to_a_new_leader() {
    let (mut bench, session) = Bench::serving();
    let wanted = decide(session, true);
    bench.ask(Request::Note { id: 5, shard: SHARD, note: wanted.clone() });
    bench.epoch = 2;
    bench.leader(ToMember::Seal);
    let outputs = bench.fence();
    assert!(outputs.contains(&to_leader(2, ToLeader::Note(wanted.clone()))), "{outputs:?}");
    bench.commit(Body::NewView(view(1)));
    assert_eq!(bench.commit(Body::Note(wanted)), [noted(true)]);
}

#[test]
fn an_unwritten_note_times_out() {
    let (mut bench, session) = Bench::serving();
    bench.ask(Request::Note { id: 5, shard: SHARD, note: decide(session, true) });
    bench.now = bench.replica.next_deadline().unwrap();
    let outputs = bench.step(Input::Tick);
    assert!(matches!(&outputs[..], [Output::Answer { answer: Answer::Failed { id: 5, .. }, .. }]), "{outputs:?}");
    assert_eq!(bench.replica.next_deadline(), None);
}

#[test]
fn a_tag_trim_waits_for_acknowledged_appends_to_settle() {
    let (mut bench, session) = Bench::serving();
    send(&mut bench, &tagged(session, 1, None, &["a"]));
    bench.fence();
    bench.write(Body::Assign(vec![run(session, 1, 1, n(1, 0))]));
    bench.fence();
    let trim = Note::TrimTag { color: COLOR, tag: Tag::new("a").unwrap(), upto: n(1, 0), forget: true };
    let asked = bench.ask(Request::Note { id: 5, shard: SHARD, note: trim.clone() });
    assert_eq!(bench.tail(&asked, n(1, 1)), [], "it waits");
    assert_eq!(bench.commit_all(), [to_leader(bench.epoch, ToLeader::Note(trim.clone()))]);
    assert_eq!(bench.commit(Body::Note(trim)), [noted(true)]);
}

#[test]
fn tag_trims_occupy_slots_only_if_they_hide_records() {
    let (mut bench, session) = Bench::serving();
    for (seq, tag) in [(1, "a"), (2, "b"), (3, "c")] {
        send(&mut bench, &tagged(session, seq, None, &[tag]));
    }
    bench.fence();
    bench.commit(Body::Assign(vec![run(session, 1, 3, n(1, 0))]));
    bench.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    for tag in ["b", "b", "never used", "a"] {
        let trim = Note::TrimTag { color: COLOR, tag: Tag::new(tag).unwrap(), upto: n(1, 1), forget: true };
        assert_eq!(note(&mut bench, &trim), [noted(true)]);
    }
    // The record of the first is gone with the color's trim.
    assert_eq!(bench.tag_trims, BTreeMap::from([((COLOR, Tag::new("b").unwrap()), n(1, 1))]));
}

#[test]
fn a_tag_trim_hides_records_from_the_tag_and_removes_those_without_another() {
    under_a_trimmed_tag(true);
    under_a_trimmed_tag(false);
}

fn under_a_trimmed_tag(keeps: bool) {
    let (mut bench, session) = Bench::serving();
    bench.keeps = keeps;
    for (seq, tags) in (1..).zip([&["a"][..], &["a", "b"], &["b"], &["a"]]) {
        send(&mut bench, &tagged(session, seq, None, tags));
    }
    bench.fence();
    bench.commit(Body::Assign(vec![run(session, 1, 4, n(1, 0))]));
    let trim = |upto| Note::TrimTag { color: COLOR, tag: Tag::new("a").unwrap(), upto, forget: false };
    let asked = bench.ask(Request::Note { id: 5, shard: SHARD, note: trim(n(1, 4)) });
    let why = Failure::TrimBeyondTail { upto: n(1, 4), tail: n(1, 4) };
    assert_eq!(bench.tail(&asked, n(1, 4)), [answer(Answer::Failed { id: 5, why })]);
    assert_eq!(note(&mut bench, &trim(n(1, 2))), [noted(true)]);
    let tag = |name: &'static str| Some(Tag::new(name).unwrap());
    let mut next = |tag, from| {
        let mut outputs = bench.ask(Request::ReadNext { id: 9, color: COLOR, tag, from, wait_micros: 0 });
        outputs.extend(bench.fetch());
        numbers(&outputs)
    };
    assert_eq!(
        [next(tag("a"), n(1, 0)), next(tag("b"), n(1, 0)), next(None, n(1, 0))],
        [[n(1, 3)], [n(1, 1)], [n(1, 1)]]
    );
    let mut prev = |tag, upto| {
        let mut outputs = bench.ask(Request::ReadPrev { id: 9, color: COLOR, tag, upto, wait_micros: 0 });
        outputs.extend(bench.fetch());
        outputs
    };
    assert_eq!(prev(tag("a"), n(1, 2)), [answer(Answer::NothingBefore { id: 9 })]);
    assert_eq!(prev(None, n(1, 0)), [answer(Answer::NothingBefore { id: 9 })]);
    assert_eq!(numbers(&prev(None, n(1, 1))), [n(1, 1)]);
    assert_eq!(bench.read(n(1, 0)), [answer(Answer::Hole { id: 9 })]);
}
