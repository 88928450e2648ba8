//! Atomic appends: pending records, and the decisions that resolve them. Also tag trims, which are notes too.

use flexlog_protocol::Note;

use super::conditions::{crash_and_recover, numbers, run, send, tagged, token};
use super::learning::{OTHER, copy};
use super::subscriptions::number_tagged;
use super::*;

/// A decision that this shard records.
fn decision(session: SessionId) -> Token {
    token(session, 1000)
}

/// A decision that another shard records.
fn remote_decision(session: SessionId) -> Token {
    Token { shard: ShardId(99), ..decision(session) }
}

fn note(harness: &mut Harness, note: &Note) -> Vec<Output> {
    let asked = harness.ask(Request::Note { id: 5, shard: SHARD, note: note.clone() });
    assert_eq!(asked, [to_leader(harness.epoch, ToLeader::Note(note.clone()))]);
    harness.commit(Body::Note(note.clone()))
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
fn with_pending_record() -> (Harness, SessionId) {
    with_record_pending_on(remote_decision)
}

fn with_record_pending_on(decision: fn(SessionId) -> Token) -> (Harness, SessionId) {
    let (mut harness, session) = Harness::serving();
    for (seq, condition) in [(1, None), (2, Some(Condition::Decided(decision(session)))), (3, None)] {
        send(&mut harness, &tagged(session, seq, condition, &["a"]));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 3, n(1, 0))]));
    (harness, session)
}

fn next(harness: &mut Harness, tag: Option<Tag>) -> Vec<Output> {
    let mut outputs =
        harness.ask(Request::ReadNext { id: 9, color: COLOR, tag, from: n(1, 1), wait_micros: 5 * SECOND });
    outputs.extend(harness.fetch());
    outputs
}

fn advance_time(harness: &mut Harness, micros: u64) -> Vec<Output> {
    harness.now = harness.now.after(micros);
    let mut outputs = harness.step(Input::Tick);
    outputs.extend(harness.fetch());
    outputs
}

#[test]
fn readers_wait_at_a_pending_record_until_it_is_resolved() {
    for commit in [true, false] {
        let (mut harness, session) = with_pending_record();
        assert_eq!(numbers(&harness.read(n(1, 0))), [n(1, 0)]);
        assert_eq!((harness.read(n(1, 1)), harness.read(n(1, 2))), (vec![], vec![]));
        let outputs =
            harness.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
        assert_eq!(outputs, []);
        assert_eq!(numbers(&harness.fetch()), [n(1, 0)]);
        let asked = next(&mut harness, Some(Tag::new("a").unwrap()));
        assert_eq!(harness.tail(&asked, n(1, 3)), []);
        let asked =
            harness.ask(Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: n(1, 2), wait_micros: SECOND });
        assert_eq!(harness.tail(&asked, n(1, 3)), []);

        let mut outputs = note(&mut harness, &resolve(session, commit));
        outputs.extend(harness.fetch());
        let mut found = numbers(&outputs);
        found.sort_unstable();
        let one = n(1, 1);
        let two = n(1, 2);
        // The results of two reads, the subscription, the forward read by tag and the backward read.
        let expected = if commit { vec![one, one, one, two, two, two] } else { vec![two, two, two, two] };
        assert_eq!(found, expected, "{outputs:?}");
        assert_eq!(outputs.contains(&answer(Answer::Hole { id: 9 })), !commit);
        assert!(outputs.contains(&noted(true)));
    }
}

#[test]
fn readers_get_the_decision_token_after_a_second() {
    let (mut harness, session) = with_pending_record();
    harness.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 1), credit: 1 << 20 });
    harness.read(n(1, 2));
    assert_eq!(advance_time(&mut harness, SECOND - 1), []);
    let pending = |id| answer(Answer::Pending { id, number: n(1, 1), decision: remote_decision(session) });
    assert_eq!(advance_time(&mut harness, 1), [pending(9), pending(8)]);
    assert_eq!(harness.read(n(1, 1)), [pending(9)], "a later reader does not wait");
    let none = harness.read(n(1, 3));
    assert_eq!(
        harness.tail(&none, n(1, 3)),
        [answer(Answer::NotYet { id: 9, tail: n(1, 3) })],
        "a read beyond the tail does not depend on the decision"
    );
    // The subscription continues.
    let mut outputs = note(&mut harness, &resolve(session, true));
    outputs.extend(harness.fetch());
    assert_eq!(numbers(&outputs), [n(1, 1), n(1, 2)]);
}

#[test]
fn an_overdue_decision_wakes_an_idle_subscriber_once() {
    let (mut harness, session) = with_pending_record();
    let conn = ConnId(100);
    let request =
        Request::Subscribe { id: 8, color: COLOR, tag: Tag::new("idle").ok(), from: n(1, 0), credit: 1 << 20 };
    assert_eq!(harness.step(Input::Request { from: conn, request }), []);
    let pending = Answer::Pending { id: 8, number: n(1, 1), decision: remote_decision(session) };
    assert_eq!(advance_time(&mut harness, SECOND), [Output::Answer { to: conn, answer: pending }]);

    // With a full send queue, a subscriber that is woken stays awake, and waits for the next commit.
    harness.step(Input::Full(conn));
    number_tagged(&mut harness, session, 3, "other");
    harness.commit_all();
    number_tagged(&mut harness, session, 4, "other");
    assert_eq!(harness.step(Input::CommitsDelayed), []);
}

#[test]
fn a_subscription_reports_a_pending_record_after_holes() {
    let (mut harness, session) = Harness::serving();
    send(&mut harness, &tagged(session, 1, Some(Condition::Decided(remote_decision(session))), &[]));
    harness.sync();
    harness.commit(Body::Hole { color: COLOR, first: n(1, 0), count: 2 });
    harness.commit(Body::Assign(vec![run(session, 1, 1, n(1, 2))]));
    // The second tick comes after the records are already overdue.
    for late in [advance_time(&mut harness, SECOND), advance_time(&mut harness, SECOND)] {
        assert_eq!(late, []);
    }
    let outputs =
        harness.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: SeqNum::MIN, credit: 1 << 20 });
    let pending = answer(Answer::Pending { id: 8, number: n(1, 2), decision: remote_decision(session) });
    assert_eq!(
        outputs,
        [answer(Answer::Delivered { id: 8, records: Default::default(), upto: n(1, 2), is_committed: true }), pending]
    );
}

#[test]
fn a_backward_read_with_an_older_tail_skips_pending_records() {
    let (mut harness, session) = Harness::serving();
    for (seq, condition) in [(1, None), (2, Some(Condition::Decided(decision(session))))] {
        send(&mut harness, &tagged(session, seq, condition, &[]));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 1, n(1, 0))]));
    let asked = harness.ask(Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: n(1, 9), wait_micros: SECOND });
    harness.commit(Body::Assign(vec![run(session, 2, 1, n(1, 1))]));
    let mut outputs = harness.tail(&asked, n(1, 1));
    outputs.extend(harness.fetch());
    assert_eq!(numbers(&outputs), [n(1, 0)], "{outputs:?}");
}

#[test]
fn the_first_outcome_of_a_decision_is_final() {
    let (mut harness, session) = Harness::serving();
    assert_eq!(note(&mut harness, &decide(session, true)), [noted(true)]);
    assert_eq!(note(&mut harness, &decide(session, false)), [noted(true)]);
    assert_eq!(note(&mut harness, &Note::Forget { decision: decision(session) }), [noted(true)]);

    let (mut harness, session) = Harness::serving();
    assert_eq!(note(&mut harness, &decide(session, false)), [noted(false)]);
    assert_eq!(note(&mut harness, &decide(session, true)), [noted(false)]);
    // The abort is forgotten with its session, but remains final.
    harness.commit(Body::CloseSession(session));
    assert_eq!(note(&mut harness, &decide(session, true)), [noted(false)]);
}

#[test]
fn a_commit_that_a_server_has_forgotten_is_never_reported_as_aborted() {
    for with_checkpoint in [false, true] {
        let earlier = |session| token(session, 999);
        let (mut harness, session) = with_record_pending_on(earlier);
        note(&mut harness, &decide(session, true));
        harness.commit(Body::CloseSession(session));
        assert_eq!(Vec::from_iter(harness.replica.decisions()), [(decision(session), false)]);
        note(&mut harness, &Note::Forget { decision: decision(session) });

        let mut harness = crash_and_recover(harness, with_checkpoint);
        let late = note(&mut harness, &decide(session, true));
        assert!(matches!(late[..], [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }]));
        assert_eq!(note(&mut harness, &decide(session, false)), [noted(false)], "readers continue");
        // One has a pending part, and the other is above all forgotten commits.
        for decision in [earlier(session), token(session, 1001)] {
            assert!(note(&mut harness, &Note::Decide { decision, commit: true }).contains(&noted(false)));
        }
    }
}

#[test]
fn a_decision_resolves_the_colors_of_its_own_shard() {
    for commit in [true, false] {
        let (mut harness, session) = with_record_pending_on(decision);
        assert_eq!(harness.read(n(1, 1)), []);
        let mut outputs = note(&mut harness, &decide(session, commit));
        outputs.extend(harness.fetch());
        assert_eq!(numbers(&outputs), if commit { vec![n(1, 1)] } else { vec![] });
        assert_eq!(outputs.contains(&answer(Answer::Hole { id: 9 })), !commit);
    }
}

#[test]
fn decisions_and_pending_records_survive_a_crash_and_a_copy() {
    for with_checkpoint in [false, true] {
        let (mut harness, session) = with_pending_record();
        note(&mut harness, &decide(session, true));
        let mut harness = crash_and_recover(harness, with_checkpoint);
        assert_eq!((harness.read(n(1, 1)), harness.read(n(1, 0)).len()), (vec![], 1), "checkpoint: {with_checkpoint}");

        let mut learner = Harness::fresh();
        learner.seal(2);
        let outputs = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(harness.lsn) });
        copy(&mut learner, &mut harness, outputs);
        learner.sync();
        learner.sync();
        learner.lsn = harness.lsn;
        learner.commit(Body::NewView(view(1)));
        for mut member in [harness, learner] {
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
    let (mut harness, session) = with_pending_record();
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 1) });
    assert_eq!(numbers(&next_from(&mut harness, n(1, 2))), [n(1, 2)]);
    assert_eq!(note(&mut harness, &resolve(session, false)), [noted(true)]);
}

fn next_from(harness: &mut Harness, from: SeqNum) -> Vec<Output> {
    let mut outputs = harness.ask(Request::ReadNext { id: 9, color: COLOR, tag: None, from, wait_micros: SECOND });
    outputs.extend(harness.fetch());
    outputs
}

#[test]
fn notes_are_resent_to_a_new_leader() {
    let (mut harness, session) = Harness::serving();
    let requested = decide(session, true);
    harness.ask(Request::Note { id: 5, shard: SHARD, note: requested.clone() });
    harness.epoch = 2;
    harness.leader(ToMember::Seal);
    let outputs = harness.sync();
    assert!(outputs.contains(&to_leader(2, ToLeader::Note(requested.clone()))), "{outputs:?}");
    harness.commit(Body::NewView(view(1)));
    assert_eq!(harness.commit(Body::Note(requested)), [noted(true)]);
}

#[test]
fn an_unwritten_note_times_out() {
    let (mut harness, session) = Harness::serving();
    harness.ask(Request::Note { id: 5, shard: SHARD, note: decide(session, true) });
    harness.now = harness.replica.next_deadline().unwrap();
    let outputs = harness.step(Input::Tick);
    assert!(matches!(&outputs[..], [Output::Answer { answer: Answer::Failed { id: 5, .. }, .. }]), "{outputs:?}");
    assert_eq!(harness.replica.next_deadline(), None);
}

#[test]
fn a_tag_trim_waits_for_acknowledged_appends_to_settle() {
    let (mut harness, session) = Harness::serving();
    send(&mut harness, &tagged(session, 1, None, &["a"]));
    harness.sync();
    harness.write(Body::Assign(vec![run(session, 1, 1, n(1, 0))]));
    harness.sync();
    let trim = Note::TrimTag { color: COLOR, tag: Tag::new("a").unwrap(), upto: n(1, 0), forget: true };
    let asked = harness.ask(Request::Note { id: 5, shard: SHARD, note: trim.clone() });
    assert_eq!(harness.tail(&asked, n(1, 1)), [], "the trim waits for the commit");
    assert_eq!(harness.commit_all(), [to_leader(harness.epoch, ToLeader::Note(trim.clone()))]);
    assert_eq!(harness.commit(Body::Note(trim)), [noted(true)]);
}

#[test]
fn tag_trims_occupy_slots_only_if_they_hide_records() {
    let (mut harness, session) = Harness::serving();
    for (seq, tag) in [(1, "a"), (2, "b"), (3, "c")] {
        send(&mut harness, &tagged(session, seq, None, &[tag]));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 3, n(1, 0))]));
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    for tag in ["b", "b", "never used", "a"] {
        let trim = Note::TrimTag { color: COLOR, tag: Tag::new(tag).unwrap(), upto: n(1, 1), forget: true };
        assert_eq!(note(&mut harness, &trim), [noted(true)]);
    }
    // The color's trim has already removed the first tag's record.
    assert_eq!(harness.tag_trims, BTreeMap::from([((COLOR, Tag::new("b").unwrap()), n(1, 1))]));
}

#[test]
fn a_tag_trim_hides_records_from_the_tag_and_removes_those_without_another() {
    check_tag_trim(true);
    check_tag_trim(false);
}

fn check_tag_trim(keeps_removed: bool) {
    let (mut harness, session) = Harness::serving();
    harness.keeps_removed = keeps_removed;
    for (seq, tags) in (1..).zip([&["a"][..], &["a", "b"], &["b"], &["a"]]) {
        send(&mut harness, &tagged(session, seq, None, tags));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 4, n(1, 0))]));
    let trim = |upto| Note::TrimTag { color: COLOR, tag: Tag::new("a").unwrap(), upto, forget: false };
    let asked = harness.ask(Request::Note { id: 5, shard: SHARD, note: trim(n(1, 4)) });
    let why = Failure::TrimBeyondTail { upto: n(1, 4), tail: n(1, 4) };
    assert_eq!(harness.tail(&asked, n(1, 4)), [answer(Answer::failed(5, why))]);
    assert_eq!(note(&mut harness, &trim(n(1, 2))), [noted(true)]);
    let tag = |name: &'static str| Some(Tag::new(name).unwrap());
    let mut next = |tag, from| {
        let mut outputs = harness.ask(Request::ReadNext { id: 9, color: COLOR, tag, from, wait_micros: 0 });
        outputs.extend(harness.fetch());
        numbers(&outputs)
    };
    assert_eq!(
        [next(tag("a"), n(1, 3)), next(tag("b"), n(1, 0)), next(None, n(1, 0))],
        [[n(1, 3)], [n(1, 1)], [n(1, 1)]]
    );
    let mut prev = |tag, upto| {
        let mut outputs = harness.ask(Request::ReadPrev { id: 9, color: COLOR, tag, upto, wait_micros: 0 });
        outputs.extend(harness.fetch());
        outputs
    };
    assert_eq!(prev(tag("a"), n(1, 2)), [answer(Answer::Trimmed { id: 9, point: n(1, 2) })]);
    assert_eq!(prev(None, n(1, 0)), [answer(Answer::NothingBefore { id: 9 })]);
    assert_eq!(numbers(&prev(None, n(1, 1))), [n(1, 1)]);
    assert_eq!(harness.read(n(1, 0)), [answer(Answer::Hole { id: 9 })]);
}
