//! Records that wait for a decision, and decisions.

use flexlog_protocol::Note;

use super::conditions::{after_a_crash, numbers, run, send, tagged, token};
use super::learning::{OTHER, copy};
use super::*;

/// One that is noted here.
fn decision(session: SessionId) -> Token {
    token(session, 1000)
}

/// One that is noted at another shard.
fn elsewhere(session: SessionId) -> Token {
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
    Note::Resolve { color: COLOR, decision: elsewhere(session), commit }
}

/// Three records, of which the second waits for a decision elsewhere.
fn waiting() -> (Bench, SessionId) {
    waiting_for(elsewhere)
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
    let mut told = bench.ask(Request::ReadNext { id: 9, color: COLOR, tag, from: n(1, 1), wait_micros: 5 * SECOND });
    told.extend(bench.fetch());
    told
}

fn later(bench: &mut Bench, micros: u64) -> Vec<Output> {
    bench.now = bench.now.after(micros);
    let mut told = bench.step(Input::Tick);
    told.extend(bench.fetch());
    told
}

#[test]
fn nobody_gets_or_passes_what_waits_and_all_get_it_once_it_counts() {
    for commit in [true, false] {
        let (mut bench, session) = waiting();
        assert_eq!(numbers(&bench.read(n(1, 0))), [n(1, 0)]);
        assert_eq!((bench.read(n(1, 1)), bench.read(n(1, 2))), (vec![], vec![]));
        let told = bench.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 });
        assert_eq!(told, []);
        assert_eq!(numbers(&bench.fetch()), [n(1, 0)]);
        let asked = next(&mut bench, Some(Tag::new("a").unwrap()));
        assert_eq!(bench.tail(&asked, n(1, 3)), []);
        let asked = bench.ask(Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: n(1, 2), wait_micros: SECOND });
        assert_eq!(bench.tail(&asked, n(1, 3)), []);

        let mut told = note(&mut bench, &resolve(session, commit));
        told.extend(bench.fetch());
        let mut found = numbers(&told);
        found.sort_unstable();
        let (one, two) = (n(1, 1), n(1, 2));
        // Two reads, the subscription, the next by tag, the previous one.
        let wanted = if commit { vec![one, one, one, two, two, two] } else { vec![two, two, two, two] };
        assert_eq!(found, wanted, "{told:?}");
        assert_eq!(told.contains(&answer(Answer::Hole { id: 9 })), !commit);
        assert!(told.contains(&noted(true)));
    }
}

#[test]
fn who_waits_for_a_second_is_told_what_for() {
    let (mut bench, session) = waiting();
    bench.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: n(1, 1), credit: 1 << 20 });
    bench.read(n(1, 2));
    assert_eq!(later(&mut bench, SECOND - 1), []);
    let pending = |id| answer(Answer::Pending { id, number: n(1, 1), decision: elsewhere(session) });
    assert_eq!(later(&mut bench, 1), [pending(9), pending(8)]);
    assert_eq!(bench.read(n(1, 1)), [pending(9)], "who comes later does not wait");
    let none = bench.read(n(1, 3));
    assert_eq!(
        bench.tail(&none, n(1, 3)),
        [answer(Answer::NotYet { id: 9, tail: n(1, 3) })],
        "it does not ask for that"
    );
    // The subscription goes on.
    let mut told = note(&mut bench, &resolve(session, true));
    told.extend(bench.fetch());
    assert_eq!(numbers(&told), [n(1, 1), n(1, 2)]);
}

#[test]
fn a_subscription_that_comes_to_what_waits_is_told_whatever_is_before() {
    let (mut bench, session) = Bench::serving();
    send(&mut bench, &tagged(session, 1, Some(Condition::Decided(elsewhere(session))), &[]));
    bench.fence();
    bench.commit(Body::Hole { color: COLOR, first: n(1, 0), count: 2 });
    bench.commit(Body::Assign(vec![run(session, 1, 1, n(1, 2))]));
    // Once each is new, and once all of it is old.
    for late in [later(&mut bench, SECOND), later(&mut bench, SECOND)] {
        assert_eq!(late, []);
    }
    let told = bench.ask(Request::Subscribe { id: 8, color: COLOR, tag: None, from: SeqNum::MIN, credit: 1 << 20 });
    let pending = answer(Answer::Pending { id: 8, number: n(1, 2), decision: elsewhere(session) });
    assert_eq!(told, [answer(Answer::Delivered { id: 8, records: vec![], upto: n(1, 2) }), pending]);
}

#[test]
fn who_looks_back_from_a_tail_of_before_does_not_get_what_waits() {
    let (mut bench, session) = Bench::serving();
    for (seq, condition) in [(1, None), (2, Some(Condition::Decided(decision(session))))] {
        send(&mut bench, &tagged(session, seq, condition, &[]));
    }
    bench.fence();
    bench.commit(Body::Assign(vec![run(session, 1, 1, n(1, 0))]));
    let asked = bench.ask(Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: n(1, 9), wait_micros: SECOND });
    bench.commit(Body::Assign(vec![run(session, 2, 1, n(1, 1))]));
    let mut told = bench.tail(&asked, n(1, 1));
    told.extend(bench.fetch());
    assert_eq!(numbers(&told), [n(1, 0)], "{told:?}");
}

#[test]
fn what_is_noted_first_of_a_decision_stands() {
    let (mut bench, session) = Bench::serving();
    assert_eq!(note(&mut bench, &decide(session, true)), [noted(true)]);
    assert_eq!(note(&mut bench, &decide(session, false)), [noted(true)]);
    assert_eq!(note(&mut bench, &Note::Forget { decision: decision(session) }), [noted(true)]);

    let (mut bench, session) = Bench::serving();
    assert_eq!(note(&mut bench, &decide(session, false)), [noted(false)]);
    assert_eq!(note(&mut bench, &decide(session, true)), [noted(false)]);
    // With its session it is forgotten, and stands all the same.
    bench.commit(Body::CloseSession(session));
    assert_eq!(note(&mut bench, &decide(session, true)), [noted(false)]);
}

#[test]
fn colors_of_the_shard_that_notes_a_decision_know_it() {
    for commit in [true, false] {
        let (mut bench, session) = waiting_for(decision);
        assert_eq!(bench.read(n(1, 1)), []);
        let mut told = note(&mut bench, &decide(session, commit));
        told.extend(bench.fetch());
        assert_eq!(numbers(&told), if commit { vec![n(1, 1)] } else { vec![] });
        assert_eq!(told.contains(&answer(Answer::Hole { id: 9 })), !commit);
    }
}

#[test]
fn all_of_it_outlives_a_crash_and_a_learner_has_it() {
    for with_checkpoint in [false, true] {
        let (mut bench, session) = waiting();
        note(&mut bench, &decide(session, true));
        let mut bench = after_a_crash(bench, with_checkpoint);
        assert_eq!((bench.read(n(1, 1)), bench.read(n(1, 0)).len()), (vec![], 1), "checkpoint: {with_checkpoint}");

        let mut learner = Bench::fresh();
        learner.seal(2);
        let told = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(bench.lsn) });
        copy(&mut learner, &mut bench, told);
        learner.fence();
        learner.fence();
        learner.lsn = bench.lsn;
        learner.commit(Body::NewView(view(1)));
        for mut member in [bench, learner] {
            assert_eq!(member.read(n(1, 1)), []);
            assert_eq!(note(&mut member, &decide(session, false)), [noted(true)]);
            let mut told = note(&mut member, &resolve(session, true));
            told.extend(member.fetch());
            assert!(numbers(&told).contains(&n(1, 1)), "{told:?}");
        }
    }
}

#[test]
fn what_is_trimmed_waits_for_nothing() {
    let (mut bench, session) = waiting();
    bench.commit(Body::Trim { color: COLOR, upto: n(1, 1) });
    assert_eq!(numbers(&next_from(&mut bench, n(1, 2))), [n(1, 2)]);
    assert_eq!(note(&mut bench, &resolve(session, false)), [noted(true)]);
}

fn next_from(bench: &mut Bench, from: SeqNum) -> Vec<Output> {
    let mut told = bench.ask(Request::ReadNext { id: 9, color: COLOR, tag: None, from, wait_micros: SECOND });
    told.extend(bench.fetch());
    told
}

#[test]
fn a_new_leader_is_asked_again_to_write_what_clients_wait_for() {
    let (mut bench, session) = Bench::serving();
    let wanted = decide(session, true);
    bench.ask(Request::Note { id: 5, shard: SHARD, note: wanted.clone() });
    bench.epoch = 2;
    bench.leader(ToMember::Seal);
    let told = bench.fence();
    assert!(told.contains(&to_leader(2, ToLeader::Note(wanted.clone()))), "{told:?}");
    bench.commit(Body::NewView(view(1)));
    assert_eq!(bench.commit(Body::Note(wanted)), [noted(true)]);
}

#[test]
fn a_note_that_is_not_written_is_given_up() {
    let (mut bench, session) = Bench::serving();
    bench.ask(Request::Note { id: 5, shard: SHARD, note: decide(session, true) });
    bench.now = bench.replica.next_deadline().unwrap();
    let told = bench.step(Input::Tick);
    assert!(matches!(&told[..], [Output::Answer { answer: Answer::Failed { id: 5, .. }, .. }]), "{told:?}");
    assert_eq!(bench.replica.next_deadline(), None);
}

#[test]
fn a_tag_is_trimmed_up_to_what_is_acknowledged_though_that_is_news_here() {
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
fn trims_of_tags_take_room_only_where_they_hide_something() {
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
fn under_a_trimmed_tag_records_are_gone_and_all_that_have_no_other() {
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
        let mut told = bench.ask(Request::ReadNext { id: 9, color: COLOR, tag, from, wait_micros: 0 });
        told.extend(bench.fetch());
        numbers(&told)
    };
    assert_eq!(
        [next(tag("a"), n(1, 0)), next(tag("b"), n(1, 0)), next(None, n(1, 0))],
        [[n(1, 3)], [n(1, 1)], [n(1, 1)]]
    );
    let mut prev = |tag, upto| {
        let mut told = bench.ask(Request::ReadPrev { id: 9, color: COLOR, tag, upto, wait_micros: 0 });
        told.extend(bench.fetch());
        told
    };
    assert_eq!(prev(tag("a"), n(1, 2)), [answer(Answer::NothingBefore { id: 9 })]);
    assert_eq!(prev(None, n(1, 0)), [answer(Answer::NothingBefore { id: 9 })]);
    assert_eq!(numbers(&prev(None, n(1, 1))), [n(1, 1)]);
    assert_eq!(bench.read(n(1, 0)), [answer(Answer::Hole { id: 9 })]);
}
