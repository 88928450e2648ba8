//! Conditional appends, void appends, and reads by tag.

use flexlog_protocol::{Extended, Guard, Note};

use super::learning::{OTHER, copy, peer};
use super::*;

fn tag(name: &'static str) -> Tag {
    Tag::new(name).unwrap()
}

fn if_last(name: &'static str, last: Option<SeqNum>) -> Option<Condition> {
    Some(Condition::Tag { tag: tag(name), last })
}

pub fn token(session: SessionId, seq: u64) -> Token {
    Token { shard: SHARD, session, seq }
}

pub fn tagged(session: SessionId, seq: u64, condition: Option<Condition>, tags: &[&'static str]) -> Append {
    let record = Record::with_tags(format!("{seq}"), tags.iter().map(|name| tag(name)).collect()).unwrap();
    Append::new(token(session, seq), COLOR, condition, vec![record]).unwrap()
}

pub fn send(harness: &mut Harness, append: &Append) -> Vec<Output> {
    let session = append.token().session;
    let append = Arc::new(append.clone());
    let request = AppendRequest { shard: SHARD, session, low: 1, members: vec![ME], appends: vec![append] };
    harness.step(Input::Append { from: CLIENT, request: Arc::new(request) })
}

pub fn run(session: SessionId, first: u64, tokens: u32, number: SeqNum) -> Assign {
    Assign { tokens, ..Assign::one(token(session, first), COLOR, number, 1) }
}

fn acknowledgement(run: Assign, settled: bool, voids: Vec<(Token, Option<SeqNum>)>) -> Output {
    answer(Answer::Appended(Appended { members: vec![ME], view: view(1), settled, runs: vec![run], voids }))
}

/// Three appends in one entry: two that both require tag "a" to be unused, and one that follows the first.
fn with_conflicting_appends() -> (Harness, SessionId) {
    let (mut harness, session) = Harness::serving();
    for append in conflicting_appends(session) {
        send(&mut harness, &append);
    }
    harness.sync();
    harness.write(Body::Assign(vec![run(session, 1, 3, n(1, 0))]));
    (harness, session)
}

/// Restarts the member, optionally after a checkpoint, and commits its view again.
pub fn crash_and_recover(mut harness: Harness, with_checkpoint: bool) -> Harness {
    if with_checkpoint {
        harness.step(Input::CheckpointWanted);
        harness.sync();
    }
    let mut harness = harness.restart();
    harness.seal(2);
    harness.commit(Body::NewView(view(1)));
    harness
}

fn conflicting_appends(session: SessionId) -> [Append; 3] {
    let none = if_last("a", None);
    [
        tagged(session, 1, none.clone(), &["a"]),
        tagged(session, 2, none, &["a", "b"]),
        tagged(session, 3, if_last("a", Some(n(1, 0))), &["a"]),
    ]
}

#[test]
fn the_loser_of_two_conflicting_appends_is_void_for_all_readers() {
    let (mut harness, session) = with_conflicting_appends();
    let voids = vec![(token(session, 2), Some(n(1, 0)))];
    let emitted = harness.sync();
    assert!(emitted.contains(&acknowledgement(run(session, 1, 3, n(1, 0)), false, voids.clone())), "{emitted:?}");
    harness.commit_all();
    assert_eq!(harness.read(n(1, 1)), [answer(Answer::Hole { id: 9 })]);
    assert!(matches!(&harness.read(n(1, 2))[..], [Output::Answer { answer: Answer::Record { .. }, .. }]));
    let retry = send(&mut harness, &conflicting_appends(session)[1]);
    assert_eq!(retry, [acknowledgement(run(session, 2, 1, n(1, 1)), true, voids)]);

    // Reads by tag and subscriptions skip it too.
    let mut next = harness.ask(Request::ReadNext { id: 9, color: COLOR, tag: None, from: n(1, 1), wait_micros: 0 });
    next.extend(harness.fetch());
    assert_eq!(numbers(&next), [n(1, 2)]);
    let all = Request::Subscribe { id: 9, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 };
    let mut emitted = harness.ask(all);
    emitted.extend(harness.fetch());
    assert_eq!(numbers(&emitted), [n(1, 0), n(1, 2)]);
    let prev = Request::ReadPrev { id: 9, color: COLOR, tag: Some(tag("b")), upto: n(1, 2), wait_micros: 0 };
    assert_eq!(harness.ask(prev), [answer(Answer::NothingBefore { id: 9 })]);
}

/// The numbers of the records in these answers.
pub fn numbers(outputs: &[Output]) -> Vec<SeqNum> {
    let of = |output: &Output| match output {
        Output::Answer { answer: Answer::Record { number, .. }, .. } => vec![*number],
        Output::Answer { answer: Answer::Delivered { records, .. }, .. } => {
            records.to_records().iter().map(|(n, _)| *n).collect()
        }
        _ => vec![],
    };
    outputs.iter().flat_map(of).collect()
}

#[test]
fn outcomes_survive_a_crash_with_and_without_a_checkpoint() {
    for with_checkpoint in [false, true] {
        let (mut harness, session) = with_conflicting_appends();
        // Without a checkpoint, only its records identify a retry.
        harness.keeps_removed = !with_checkpoint;
        harness.sync();
        harness.commit_all();
        let mut harness = crash_and_recover(harness, with_checkpoint);
        let voids = vec![(token(session, 2), Some(n(1, 0)))];
        let retry = [send(&mut harness, &conflicting_appends(session)[1]), harness.fetch()].into_iter().flatten();
        assert_eq!(
            retry.collect::<Vec<_>>(),
            [acknowledgement(run(session, 2, 1, n(1, 1)), true, voids)],
            "checkpoint: {with_checkpoint}"
        );
        assert_eq!(harness.read(n(1, 1)), [answer(Answer::Hole { id: 9 })]);
        // The tag's last number is still known.
        send(&mut harness, &tagged(session, 4, if_last("a", Some(n(1, 2))), &["a"]));
        send(&mut harness, &tagged(session, 5, if_last("a", Some(n(1, 2))), &["a"]));
        harness.sync();
        harness.write(Body::Assign(vec![run(session, 4, 2, n(2, 0))]));
        let voids = vec![(token(session, 5), Some(n(2, 0)))];
        let emitted = harness.sync();
        assert!(emitted.contains(&acknowledgement(run(session, 4, 2, n(2, 0)), false, voids)), "{emitted:?}");
    }
}

#[test]
fn a_forgotten_tag_stays_forgotten_after_a_crash() {
    for with_checkpoint in [false, true] {
        let (mut harness, session) = with_conflicting_appends();
        harness.sync();
        harness.commit_all();
        let forget = |upto| Body::Note(Note::TrimTag { color: COLOR, tag: tag("a"), upto, forget: true });
        harness.commit(forget(n(1, 0)));
        harness.commit(forget(n(1, 2)));
        let mut harness = crash_and_recover(harness, with_checkpoint);
        for seq in [4, 5] {
            send(&mut harness, &tagged(session, seq, if_last("a", None), &["a"]));
        }
        harness.sync();
        harness.write(Body::Assign(vec![run(session, 4, 2, n(2, 0))]));
        let voids = vec![(token(session, 5), Some(n(2, 0)))];
        let emitted = harness.sync();
        assert!(
            emitted.contains(&acknowledgement(run(session, 4, 2, n(2, 0)), false, voids)),
            "{with_checkpoint}: {emitted:?}"
        );
    }
}

#[test]
fn a_checkpoint_has_no_uncommitted_outcomes() {
    let (mut harness, session) = with_conflicting_appends();
    harness.sync();
    harness.step(Input::CheckpointWanted);
    harness.sync();
    let (upto, state) = harness.checkpoint.clone().unwrap();
    let recovered = Recovered { checkpoint: Some((upto, state)), fence: harness.fence, ..Recovered::default() };
    let mut harness = Harness { appends: harness.appends, ..Harness::from_recovered(recovered) };
    harness.seal(2);
    // This time another of the three is numbered first.
    for append in conflicting_appends(session) {
        send(&mut harness, &append);
    }
    harness.sync();
    harness.commit(Body::NewView(view(1)));
    harness.write(Body::Assign(vec![run(session, 2, 1, n(2, 0)), run(session, 1, 1, n(2, 1))]));
    let emitted = harness.sync();
    let voids = emitted.iter().find_map(|output| match output {
        Output::Answer { answer: Answer::Appended(appended), .. } => Some(appended.voids.clone()),
        _ => None,
    });
    assert_eq!(voids, Some(vec![(token(session, 1), Some(n(2, 0)))]));
}

#[test]
fn a_truncated_append_is_evaluated_again_when_it_is_renumbered() {
    let (mut member, _) = Harness::serving();
    let (mut learner, session) = with_conflicting_appends();
    learner.sync();
    member.seal(2);
    member.commit(Body::NewView(view(2)));
    member.know_color();
    learner.seal(2);
    let emitted = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, emitted);
    learner.sync();
    learner.lsn = member.lsn;
    learner.commit(Body::NewView(view(3)));
    for append in &conflicting_appends(session)[..2] {
        send(&mut learner, append);
    }
    learner.sync();
    learner.write(Body::Assign(vec![run(session, 2, 1, n(2, 0)), run(session, 1, 1, n(2, 1))]));
    let voids = vec![(token(session, 1), Some(n(2, 0)))];
    let emitted = learner.sync();
    let found = emitted.iter().any(
        |output| matches!(output, Output::Answer { answer: Answer::Appended(appended), .. } if appended.voids == voids),
    );
    assert!(found, "{emitted:?}");
}

#[test]
fn a_learner_copies_last_numbers_of_tags_and_outcomes() {
    let (mut member, session) = with_conflicting_appends();
    member.sync();
    member.commit_all();
    let mut learner = Harness::fresh();
    learner.seal(1);
    let emitted = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, emitted);
    learner.sync();
    learner.sync();
    learner.lsn = member.lsn;
    learner.commit(Body::NewView(view(1)));
    let voids = vec![(token(session, 2), Some(n(1, 0)))];
    assert_eq!(
        send(&mut learner, &conflicting_appends(session)[1]),
        [acknowledgement(run(session, 2, 1, n(1, 1)), true, voids)]
    );
    send(&mut learner, &tagged(session, 4, if_last("a", Some(n(1, 1))), &["a"]));
    learner.sync();
    learner.write(Body::Assign(vec![run(session, 4, 1, n(1, 3))]));
    let voids = vec![(token(session, 4), Some(n(1, 2)))];
    let emitted = learner.sync();
    assert!(emitted.contains(&acknowledgement(run(session, 4, 1, n(1, 3)), false, voids)), "{emitted:?}");
}

#[test]
fn a_pulled_append_includes_its_condition() {
    let (mut harness, session) = with_conflicting_appends();
    // A void append can be read until its segment is reused.
    harness.keeps_removed = true;
    harness.sync();
    let original = conflicting_appends(session)[1].clone();
    let mut asked = harness.step(peer(PeerMessage::Pull { token: token(session, 2) }));
    asked.extend(harness.fetch());
    let sent = [PeerMessage::Predecessor { token: token(session, 1) }, PeerMessage::Pulled(Arc::new(original.clone()))];
    assert_eq!(asked, sent.map(|message| Output::ToPeer { to: OTHER, message }));
    // It is copied by its numbers if its client abandoned it before it was settled.
    let low = AppendRequest { low: 4, ..request_of(&tagged(session, 4, None, &[])) };
    harness.step(Input::Append { from: CLIENT, request: Arc::new(low) });
    let asked = harness.step(peer(PeerMessage::Pull { token: token(session, 2) }));
    assert_eq!(asked, [Output::ToPeer { to: OTHER, message: PeerMessage::NotHere { token: token(session, 2) } }]);
    let read = || PeerMessage::CopyRead { copy: 0, color: COLOR, from: n(1, 1), upto: n(1, 2) };
    let copied = |harness: &mut Harness| {
        let mut asked = harness.step(peer(read()));
        asked.extend(harness.fetch());
        match asked.pop() {
            Some(Output::ToPeer { message: PeerMessage::Copied { condition, records, .. }, .. }) => {
                (condition, records)
            }
            other => panic!("{other:?}"),
        }
    };
    let (condition, records) = copied(&mut harness);
    assert_eq!((condition.as_ref(), records.len()), (original.guard(), 1));
    harness.step(peer(PeerMessage::CopyFrom { copy: 1, behind: Lsn(0), runs: vec![] }));
    harness.commit_all();
    assert_eq!(copied(&mut harness), (condition.clone(), records.clone()));
    // Much later, a learner has to copy a snapshot with the outcomes.
    let (_, state) = {
        harness.step(Input::CheckpointWanted);
        harness.sync();
        harness.checkpoint.clone().unwrap()
    };
    assert!(!state.is_empty());
    let mut later = harness.restart();
    later.seal(2);
    later.commit(Body::NewView(view(1)));
    assert_eq!(copied(&mut later), (None, vec![]));

    let mut other = Harness::fresh();
    other.seal(1);
    other.commit(Body::NewView(view(1)));
    let session = other.open_session(1);
    send(&mut other, &tagged(session, 1, None, &["a"]));
    other.write(Body::Assign(vec![run(session, 1, 2, n(1, 0))]));
    other.step(peer(PeerMessage::NotHere { token: token(session, 2) }));
    let copied = PeerMessage::Copied { copy: 0, color: COLOR, records, covered: n(1, 2), condition };
    other.step(peer(copied));
    other.sync();
    let voids = vec![(token(session, 2), Some(n(1, 0)))];
    other.sync();
    let emitted = send(&mut other, &conflicting_appends(session)[1]);
    let void =
        |output: &Output| matches!(output, Output::Answer { answer: Answer::Appended(it), .. } if it.voids == voids);
    assert!(emitted.iter().any(void), "{emitted:?}");
}

#[test]
fn a_condition_is_evaluated_after_its_client_abandons_the_append() {
    let (mut harness, session) = Harness::serving();
    send(&mut harness, &tagged(session, 1, None, &["a"]));
    send(&mut harness, &tagged(session, 5, if_last("a", None), &[]));
    send(&mut harness, &tagged(session, 2, None, &[]));
    send(&mut harness, &tagged(session, 3, None, &["a"]));
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 1, n(1, 0))]));
    for seq in 9..=10 {
        let low = AppendRequest { low: 9, ..request_of(&tagged(session, seq, None, &["b"])) };
        harness.step(Input::Append { from: CLIENT, request: Arc::new(low) });
        harness.sync();
    }
    harness.commit(Body::Assign(vec![run(session, 2, 2, n(1, 1)), run(session, 5, 1, n(1, 3))]));
    assert_eq!(harness.read(n(1, 3)), [answer(Answer::Hole { id: 9 })]);
}

#[test]
fn the_same_number_of_another_color_is_not_void() {
    let (mut harness, session) = Harness::serving();
    let other = Color(COLOR.0 + 1);
    send(&mut harness, &tagged(session, 1, if_last("a", Some(n(1, 7))), &["a"]));
    let append = tagged(session, 2, None, &[]);
    send(&mut harness, &Append::new(append.token(), other, None, append.records().to_vec()).unwrap());
    harness.sync();
    harness.commit(Body::Assign(vec![
        run(session, 1, 1, n(1, 0)),
        Assign { color: other, ..run(session, 2, 1, n(1, 0)) },
    ]));
    assert_eq!(harness.read(n(1, 0)), [answer(Answer::Hole { id: 9 })]);
    let mut emitted = harness.ask(Request::Read { id: 9, color: other, number: n(1, 0), wait_micros: 0 });
    emitted.extend(harness.fetch());
    assert_eq!(numbers(&emitted), [n(1, 0)]);
}

#[test]
fn a_void_record_fetched_before_a_trim_is_not_delivered() {
    let (mut harness, _) = with_conflicting_appends();
    harness.sync();
    harness.commit_all();
    let all = Request::Subscribe { id: 9, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 };
    assert_eq!(harness.ask(all), []);
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 1) });
    let emitted = harness.fetch();
    assert_eq!(emitted[0], answer(Answer::Trimmed { id: 9, point: n(1, 1) }));
    assert_eq!(numbers(&emitted), [n(1, 2)]);
}

#[test]
fn a_condition_on_the_tail_needs_no_tag() {
    let (mut harness, session) = Harness::serving();
    for seq in [1, 2] {
        send(&mut harness, &tagged(session, seq, Some(Condition::Tail(n(1, 0))), &[]));
    }
    harness.sync();
    harness.write(Body::Assign(vec![run(session, 1, 2, n(1, 0))]));
    let voids = vec![(token(session, 2), Some(n(1, 1)))];
    let emitted = harness.sync();
    assert!(emitted.contains(&acknowledgement(run(session, 1, 2, n(1, 0)), false, voids)), "{emitted:?}");
}

#[test]
fn a_condition_on_a_tag_is_refused_in_a_wide_color() {
    let (mut harness, session) = Harness::serving();
    let wide = Color::new(Position(1), true, 7).unwrap();
    let append = tagged(session, 1, if_last("a", None), &["a"]);
    let append = Append::new(append.token(), wide, append.condition().cloned(), append.records().to_vec()).unwrap();
    assert_eq!(send(&mut harness, &append), [refused(session, 1, AppendRefusal::Unsupported)]);
}

#[test]
fn reads_by_tag_skip_other_records() {
    let (mut harness, session) = Harness::serving();
    for (seq, tags) in (1..).zip([&["a"][..], &["b"], &["a", "b"], &[]]) {
        send(&mut harness, &tagged(session, seq, None, tags));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 4, n(1, 0))]));
    let mut next = |name, from| {
        let request = Request::ReadNext { id: 9, color: COLOR, tag: Some(tag(name)), from, wait_micros: 0 };
        let mut emitted = harness.ask(request);
        emitted.extend(harness.fetch());
        emitted
    };
    assert_eq!(numbers(&next("a", n(1, 1))), [n(1, 2)]);
    assert_eq!(numbers(&next("b", n(1, 0))), [n(1, 1)]);
    let none = next("a", n(1, 3));
    assert_eq!(harness.tail(&none, n(1, 4)), [answer(Answer::NotYet { id: 9, tail: n(1, 4) })]);
    let mut prev = |name, upto| {
        let request = Request::ReadPrev { id: 9, color: COLOR, tag: Some(tag(name)), upto, wait_micros: 0 };
        let mut emitted = harness.ask(request);
        emitted.extend(harness.fetch());
        emitted
    };
    assert_eq!(numbers(&prev("a", n(1, 1))), [n(1, 0)]);
    assert_eq!(numbers(&prev("b", n(1, 3))), [n(1, 2)]);
    assert_eq!(prev("b", n(1, 0)), [answer(Answer::NothingBefore { id: 9 })]);
}

#[test]
fn a_subscription_by_tag_reports_progress_only_at_intervals() {
    let (mut harness, session) = Harness::serving();
    let request = Request::Subscribe { id: 9, color: COLOR, tag: Some(tag("a")), from: n(1, 0), credit: 1 << 20 };
    assert_eq!(harness.ask(request), []);
    let mut emitted = Vec::new();
    let mut number = |harness: &mut Harness, seq: u64, tags: &[&'static str]| {
        let low = AppendRequest { low: seq, ..request_of(&tagged(session, seq, None, tags)) };
        harness.step(Input::Append { from: CLIENT, request: Arc::new(low) });
        harness.sync();
        emitted.extend(harness.commit(Body::Assign(vec![run(session, seq, 1, n(1, seq as u32 - 1))])));
        emitted.extend(harness.fetch());
    };
    for seq in 1..=5000 {
        number(&mut harness, seq, &["b"]);
    }
    number(&mut harness, 5001, &["a"]);
    assert_eq!(numbers(&emitted), [n(1, 5000)]);
    let upto = |output: &Output| match output {
        Output::Answer { answer: Answer::Delivered { upto, .. }, .. } => Some(*upto),
        _ => None,
    };
    let uptos: Vec<_> = emitted.iter().filter_map(upto).collect();
    assert_eq!(uptos, [n(1, 4096), n(1, 5001)]);
}

fn request_of(append: &Append) -> AppendRequest {
    let session = append.token().session;
    let appends = vec![Arc::new(append.clone())];
    AppendRequest { shard: SHARD, session, low: 1, members: vec![ME], appends }
}

#[test]
fn a_chain_survives_a_restart_and_ends_at_a_gap() {
    for with_checkpoint in [false, true] {
        let (mut harness, session) = Harness::serving();
        send(&mut harness, &tagged(session, 1, None, &["a"]));
        harness.sync();
        harness.commit(Body::Assign(vec![run(session, 1, 1, n(1, 0))]));
        let mut harness = crash_and_recover(harness, with_checkpoint);
        for (seq, number, commits) in [(2, n(1, 1), true), (4, n(1, 2), false), (5, n(1, 3), false)] {
            let guard = Some(Guard::Extended(Extended::Chained(tag("a"))));
            let records = tagged(session, seq, None, &["a"]).records().to_vec();
            let append = Append::guarded(token(session, seq), COLOR, guard, records).unwrap();
            send(&mut harness, &append);
            harness.sync();
            harness.commit(Body::Assign(vec![run(session, seq, 1, number)]));
            let voids = if commits { vec![] } else { vec![(append.token(), Some(n(1, 1)))] };
            assert_eq!(send(&mut harness, &append), [acknowledgement(run(session, seq, 1, number), true, voids)]);
        }
    }
}

#[test]
fn a_subscription_omits_the_payloads_of_some_tags() {
    let (mut harness, session) = Harness::serving();
    send(&mut harness, &tagged(session, 1, None, &["a", "large"]));
    send(&mut harness, &tagged(session, 2, None, &["a"]));
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 1, 2, n(1, 0))]));
    for (id, only) in [(1, None), (2, Some(tag("a")))] {
        harness.ask(Request::Subscribe { id, color: COLOR, tag: only, from: SeqNum::MIN, credit: 0 });
        harness.ask(Request::PayloadFilter { color: COLOR, subscription: id, tags: vec![tag("large")] });
        harness.ask(Request::Credit { id, bytes: 1000 });
        let fetched = harness.fetch();
        let [Output::Answer { answer: Answer::Delivered { records, .. }, .. }] = &fetched[..] else {
            panic!("{fetched:?}")
        };
        assert_eq!(
            records.to_records().iter().map(|(_, record)| record.payload().clone()).collect::<Vec<_>>(),
            ["", "2"]
        );
    }
}
