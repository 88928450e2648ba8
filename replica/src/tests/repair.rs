//! Repairs of records that are damaged here and intact on another member.

use super::conditions::{numbers, run, send, tagged};
use super::*;

const OTHER: ReplicaId = ReplicaId(1);
const THIRD: ReplicaId = ReplicaId(3);

/// A member of a view of three with three settled records.
fn view_of_three() -> (Harness, SessionId) {
    let (mut harness, session) = Harness::serving();
    harness.commit(Body::NewView(View { number: ViewNumber(2), members: vec![OTHER, ME, THIRD] }));
    for counter in 0..3 {
        harness.settle(session, u64::from(counter) + 1, &format!("p{counter}"), n(1, counter));
    }
    (harness, session)
}

fn damage(counter: u32) -> Damage {
    super::damage((COLOR, n(1, counter)))
}

/// The id, recipient and range of the only copy request in `outputs`.
fn copy_request(outputs: &[Output]) -> (u64, ReplicaId, SeqNum, SeqNum) {
    let mut asked = outputs.iter().filter_map(|output| match output {
        Output::ToPeer { to, message: PeerMessage::CopyRead { copy, color, from, upto } } => {
            assert_eq!(*color, COLOR);
            Some((*copy, *to, *from, *upto))
        }
        _ => None,
    });
    let one = asked.next().unwrap_or_else(|| panic!("no copy request in {outputs:?}"));
    assert_eq!(asked.next(), None);
    one
}

fn from_peer(from: ReplicaId, message: PeerMessage) -> Input {
    Input::Peer { from, message }
}

fn copied(copy: u64, counter: u32, payload: &str) -> PeerMessage {
    let records = vec![(n(1, counter), Record::new(payload.to_owned()).unwrap())];
    PeerMessage::Copied { copy, color: COLOR, records, covered: n(1, counter + 1), condition: None }
}

fn damaged_reply(copy: u64) -> PeerMessage {
    PeerMessage::CannotCopy { copy, why: "it is damaged".into(), damaged: true }
}

fn assert_has_record(outputs: &[Output], counter: u32, payload: &str) {
    let record = Record::new(payload.to_owned()).unwrap();
    assert!(
        outputs.contains(&answer(Answer::Record { id: 9, number: n(1, counter), record, is_committed: true })),
        "{outputs:?}"
    );
}

#[test]
fn a_damaged_record_is_answered_from_another_member_and_written_again() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    let outputs = harness.read(n(1, 1));
    assert_eq!(outputs.len(), 2, "no answer yet: {outputs:?}");
    assert_eq!(outputs[0], Output::Damaged(damage(1)));
    let (copy, to, first, upto) = copy_request(&outputs);
    assert_eq!((to, first, upto), (OTHER, n(1, 1), n(1, 2)));
    // Other readers wait for the same repair.
    assert_eq!(harness.read(n(1, 1)), []);
    let outputs = harness.step(from_peer(OTHER, copied(copy, 1, "p1")));
    assert_has_record(&outputs, 1, "p1");
    assert_eq!(outputs.len(), 2, "both are answered: {outputs:?}");
    let record = Record::new("p1").unwrap();
    assert_eq!(harness.written, [Persist::Repair { color: COLOR, number: n(1, 1), record }]);
    harness.sync();
    assert_has_record(&harness.read(n(1, 1)), 1, "p1");
    assert_eq!(harness.step(from_peer(OTHER, copied(copy, 1, "p1"))), [], "a duplicate answer is ignored");
}

/// The other members may have lost the record by the end of the read, so they are not asked for one that is intact
/// here.
#[test]
fn a_record_repaired_during_a_read_is_read_again() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    assert_eq!(harness.ask(Request::Read { id: 9, color: COLOR, number: n(1, 1), wait_micros: 0 }), []);
    let fetch = harness.fetches.pop().unwrap().id;
    let (copy, ..) = copy_request(&harness.read(n(1, 1)));
    harness.step(from_peer(OTHER, copied(copy, 1, "p1")));
    harness.sync();
    assert_eq!(harness.step(Input::Fetched { fetch, result: Err(damage(1)) }), []);
    assert_has_record(&harness.fetch(), 1, "p1");
}

/// The answer of a member that lacks the record 1.1, and has committed `removal`.
fn answer_without_record(copy: u64, removal: Option<Body>) -> PeerMessage {
    let (mut member, session) = view_of_three();
    // The trim of an unused tag has no effect.
    send(&mut member, &tagged(session, 4, None, &["a"]));
    member.sync();
    member.commit(assign(session, 4, n(1, 3)));
    removal.into_iter().for_each(|body| _ = member.commit(body));
    member.records.remove(&(COLOR, n(1, 1)));
    member.step(from_peer(OTHER, PeerMessage::CopyRead { copy, color: COLOR, from: n(1, 1), upto: n(1, 2) }));
    let Some(Output::ToPeer { message, .. }) = member.fetch().pop() else { panic!("no answer") };
    message
}

#[test]
fn a_lagging_replica_does_not_report_a_removed_record_as_lost() {
    let tag = Tag::new("a").unwrap();
    let tag_trim = Body::Note(flexlog_protocol::Note::TrimTag { color: COLOR, tag, upto: n(1, 1), forget: false });
    for removal in [tag_trim, Body::Hole { color: COLOR, first: n(1, 1), count: 1 }] {
        let (mut harness, _) = view_of_three();
        harness.damaged.insert((COLOR, n(1, 1)));
        let (copy, ..) = copy_request(&harness.read(n(1, 1)));
        let answer = answer_without_record(copy, Some(removal));
        assert_eq!(copy_request(&harness.step(from_peer(OTHER, answer.clone()))).1, THIRD);
        assert_eq!(copy_request(&harness.step(from_peer(THIRD, answer))).1, ME);
        assert_eq!(harness.step(from_peer(ME, damaged_reply(copy))), []);
    }
}

#[test]
fn a_record_is_lost_only_when_no_member_has_an_intact_copy() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    let (copy, to, ..) = copy_request(&harness.read(n(1, 1)));
    assert_eq!(to, OTHER);
    let (again, to, ..) = copy_request(&harness.step(from_peer(OTHER, damaged_reply(copy))));
    assert_eq!((again, to), (copy, THIRD));
    // A member that lacks a settled record has no intact copy either.
    assert_eq!(copy_request(&harness.step(from_peer(THIRD, answer_without_record(copy, None)))).1, ME);
    let outputs = harness.step(from_peer(ME, damaged_reply(copy)));
    let [
        Output::Lost(lost),
        Output::Answer { answer: Answer::Failed { id: 9, why: Failure::Unreadable(why), .. }, .. },
    ] = &outputs[..]
    else {
        panic!("{outputs:?}")
    };
    assert!(why.contains("1/1.1") && why.contains("no other member"), "{why}");
    assert_eq!((lost.number, &lost.why), (n(1, 1), why));
    assert_eq!(harness.written, []);
    // The next read starts another repair, but the loss is not counted again.
    let (copy, ..) = copy_request(&harness.read(n(1, 1)));
    let outputs = [OTHER, THIRD, ME].map(|member| harness.step(from_peer(member, damaged_reply(copy))));
    assert!(matches!(outputs[2][..], [Output::Answer { .. }]), "{outputs:?}");
    assert_eq!(harness.replica.first_lost(), Some((COLOR, n(1, 1))));
    harness.commit(Body::Hole { color: COLOR, first: n(1, 1), count: 1 });
    assert_eq!(harness.replica.first_lost(), None);
}

#[test]
fn a_member_that_lacked_a_record_in_an_earlier_round_is_asked_again() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    let (copy, ..) = copy_request(&harness.read(n(1, 1)));
    harness.step(Input::PeerReplaced(OTHER));
    harness.step(from_peer(THIRD, damaged_reply(copy)));
    harness.step(from_peer(ME, damaged_reply(copy)));
    // Meanwhile THIRD repairs its copy from OTHER, whose copy is damaged afterwards.
    harness.now = harness.replica.next_deadline().unwrap();
    assert_eq!(copy_request(&harness.step(Input::Tick)).1, OTHER);
    assert_eq!(copy_request(&harness.step(from_peer(OTHER, damaged_reply(copy)))).1, THIRD);
    assert_has_record(&harness.step(from_peer(THIRD, copied(copy, 1, "p1"))), 1, "p1");
}

#[test]
fn the_client_is_told_to_retry_while_a_member_has_not_answered() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    let (copy, ..) = copy_request(&harness.read(n(1, 1)));
    assert_eq!(copy_request(&harness.step(from_peer(OTHER, damaged_reply(copy)))).1, THIRD);
    let mut seen = Vec::new();
    while seen.is_empty() {
        harness.now = harness.replica.next_deadline().unwrap();
        assert!(harness.now < Time(20 * SECOND));
        let outputs = harness.step(Input::Tick);
        seen.extend(outputs.into_iter().filter(|output| matches!(output, Output::Answer { .. })));
    }
    let [Output::Answer { answer: Answer::Failed { id: 9, why: Failure::NotReady(why), .. }, .. }] = &seen[..] else {
        panic!("{seen:?}")
    };
    assert!(why.contains("1/1.1"), "{why}");
    // With no reader waiting, the retries end.
    for _ in 0..20 {
        let Some(next) = harness.replica.next_deadline() else { break };
        harness.now = next;
        harness.step(Input::Tick);
    }
    assert_eq!(harness.replica.next_deadline(), None);
}

#[test]
fn an_unreachable_member_is_skipped_and_a_late_answer_is_accepted() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    let (copy, ..) = copy_request(&harness.read(n(1, 1)));
    assert_eq!(copy_request(&harness.step(Input::PeerReplaced(OTHER))).1, THIRD);
    harness.now = harness.replica.next_deadline().unwrap();
    assert_eq!(copy_request(&harness.step(Input::Tick)).1, ME);
    assert_eq!(harness.step(from_peer(ME, damaged_reply(copy))), [], "all were asked; they are asked again later");
    assert_has_record(&harness.step(from_peer(THIRD, copied(copy, 1, "p1"))), 1, "p1");
}

#[test]
fn a_subscription_delivers_a_repaired_record_and_continues() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    let subscribe = Request::Subscribe { id: 4, color: COLOR, tag: None, from: n(1, 0), credit: 1 << 20 };
    let mut outputs = harness.ask(subscribe);
    outputs.extend(harness.fetch());
    let (copy, ..) = copy_request(&outputs);
    let mut outputs = harness.step(from_peer(OTHER, copied(copy, 1, "p1")));
    outputs.extend(harness.fetch());
    let delivered: Vec<SeqNum> = outputs
        .iter()
        .flat_map(|output| match output {
            Output::Answer { answer: Answer::Delivered { records, .. }, .. } => records.to_records(),
            _ => vec![],
        })
        .map(|(number, _)| number)
        .collect();
    assert_eq!(delivered, [n(1, 1), n(1, 2)]);
}

/// The input for damage found by a scrub that starts now.
fn scrub_damage(harness: &Harness, damage: Damage) -> Input {
    Input::Damaged { damage, since: harness.replica.newest_fetch() }
}

#[test]
fn damage_found_before_its_repair_is_ignored() {
    let (mut harness, _) = view_of_three();
    let late = scrub_damage(&harness, damage(2));
    let (copy, ..) = copy_request(&harness.step(scrub_damage(&harness, damage(2))));
    assert_eq!(harness.step(from_peer(OTHER, copied(copy, 2, "p2"))), []);
    assert_eq!(harness.step(late), [], "the other member may have lost the record meanwhile");
    copy_request(&harness.step(scrub_damage(&harness, damage(2))));
}

#[test]
fn scrubbed_damage_is_repaired_only_if_it_is_settled() {
    let (mut harness, session) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 2)));
    let outputs = harness.step(scrub_damage(&harness, damage(2)));
    let (copy, ..) = copy_request(&outputs);
    assert_eq!(harness.step(scrub_damage(&harness, damage(2))), [], "the repair is in progress");
    assert_eq!(harness.step(from_peer(OTHER, copied(copy, 2, "p2"))), []);
    assert_eq!(harness.written.len(), 1);
    harness.append(session, 4, "not committed");
    harness.sync();
    harness.write(assign(session, 4, n(1, 3)));
    assert_eq!(harness.step(scrub_damage(&harness, damage(3))), []);
}

#[test]
fn an_answer_that_does_not_match_the_request_is_rejected() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    let (copy, ..) = copy_request(&harness.read(n(1, 1)));
    assert_eq!(harness.step(from_peer(OTHER, copied(copy + 1, 1, "p1"))), []);
    assert_eq!(copy_request(&harness.step(from_peer(OTHER, copied(copy, 2, "p2")))).1, THIRD);
    assert_eq!(harness.written, []);
}

#[test]
fn a_member_serves_repairs_only_for_intact_settled_untrimmed_records() {
    let (mut harness, _) = view_of_three();
    let copy = 1 << 63 | 5;
    let ask = |harness: &mut Harness, first, upto| {
        let message = PeerMessage::CopyRead { copy, color: COLOR, from: first, upto };
        let mut outputs = harness.step(from_peer(OTHER, message));
        outputs.extend(harness.fetch());
        outputs
    };
    let damaged_flag = |outputs: &[Output]| match outputs {
        [Output::ToPeer { to: OTHER, message: PeerMessage::CannotCopy { damaged, .. } }, ..] => Some(*damaged),
        _ => None,
    };
    let sent = ask(&mut harness, n(1, 1), n(1, 2));
    assert_eq!(sent, [Output::ToPeer { to: OTHER, message: copied(copy, 1, "p1") }]);
    assert_eq!(damaged_flag(&ask(&mut harness, n(1, 3), n(1, 4))), Some(false), "it is not settled here");
    harness.damaged.insert((COLOR, n(1, 2)));
    let outputs = ask(&mut harness, n(1, 2), n(1, 3));
    assert_eq!(damaged_flag(&outputs), Some(true), "it is damaged here, too");
    assert_eq!(outputs.len(), 1, "a repair request must not start another repair: {outputs:?}");
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 1) });
    assert_eq!(
        damaged_flag(&ask(&mut harness, n(1, 1), n(1, 2))),
        Some(false),
        "it may have discarded trimmed records"
    );
}

#[test]
fn a_record_trimmed_during_its_repair_is_not_written() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    let (copy, ..) = copy_request(&harness.read(n(1, 1)));
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 1) });
    harness.now = harness.replica.next_deadline().unwrap();
    let outputs = harness.step(Input::Tick);
    assert_eq!(outputs, [answer(Answer::Trimmed { id: 9, point: n(1, 1) })]);
    assert_eq!(harness.step(from_peer(OTHER, copied(copy, 1, "p1"))), []);
    assert_eq!(repairs(&harness), []);
}

/// The trim commits between the read of the damaged record and its end.
#[test]
fn a_damaged_record_trimmed_during_a_read_is_answered_as_trimmed() {
    let read = Request::Read { id: 9, color: COLOR, number: n(1, 1), wait_micros: 0 };
    let subscribe = Request::Subscribe { id: 9, color: COLOR, tag: None, from: n(1, 1), credit: 1 << 20 };
    // With and without a record above the trim point.
    for (request, upto) in [read, subscribe].into_iter().flat_map(|request| [(request.clone(), 1), (request, 2)]) {
        let (mut harness, _) = view_of_three();
        assert_eq!(harness.ask(request), []);
        let fetch = harness.fetches.pop().unwrap().id;
        harness.commit(Body::Trim { color: COLOR, upto: n(1, upto) });
        let outputs = harness.step(Input::Fetched { fetch, result: Err(damage(1)) });
        assert!(outputs.contains(&answer(Answer::Trimmed { id: 9, point: n(1, upto) })), "{outputs:?}");
        let others = outputs.iter().filter(|output| !matches!(output, Output::Trim { .. })).count();
        assert!(others <= 2, "{outputs:?}");
        let failed = |output: &Output| matches!(output, Output::Answer { answer: Answer::Failed { .. }, .. });
        assert!(!outputs.iter().any(failed) && repairs(&harness).is_empty(), "{outputs:?}");
    }
}

#[test]
fn a_sole_member_reports_the_loss_unless_it_has_another_copy() {
    let mut harness = Harness::fresh();
    harness.seal(1);
    harness.commit(Body::NewView(View { number: ViewNumber(1), members: vec![ME] }));
    let session = harness.open_session(1);
    harness.settle(session, 1, "p0", n(1, 0));
    harness.damaged.insert((COLOR, n(1, 0)));
    let (copy, ..) = copy_request(&harness.read(n(1, 0)));
    let outputs = harness.step(from_peer(ME, damaged_reply(copy)));
    assert!(
        matches!(
            &outputs[..],
            [Output::Lost(_), Output::Answer { answer: Answer::Failed { why: Failure::Unreadable(_), .. }, .. },]
        ),
        "{outputs:?}"
    );
    let (copy, ..) = copy_request(&harness.read(n(1, 0)));
    assert_has_record(&harness.step(from_peer(ME, copied(copy, 0, "p0"))), 0, "p0");
}

#[test]
fn a_replica_that_must_catch_up_aborts_its_repairs() {
    let (mut harness, _) = view_of_three();
    harness.damaged.insert((COLOR, n(1, 1)));
    harness.read(n(1, 1));
    let outputs = harness.leader(ToMember::Learn { from: OTHER, behind: Lsn(1) });
    let is_not_ready = |output: &Output| {
        matches!(output, Output::Answer { answer: Answer::Failed { id: 9, why: Failure::NotReady(_), .. }, .. })
    };
    assert!(outputs.iter().any(is_not_ready), "{outputs:?}");
    assert_eq!(harness.step(scrub_damage(&harness, damage(2))), []);
}

/// A color on several shards. Of its first five numbers 1 and 3 are here, the others on another shard.
const WIDE: Color = Color::new(Position(0), true, 1).unwrap();

fn settle_wide(harness: &mut Harness, session: SessionId, seq: u64, number: SeqNum) {
    let token = Token { shard: SHARD, session, seq };
    let records = vec![Record::new(format!("w{}", number.counter())).unwrap()];
    let append = Arc::new(Append::new(token, WIDE, None, records).unwrap());
    let request = AppendRequest { shard: SHARD, session, low: 1, members: vec![ME], appends: vec![append] };
    harness.step(Input::Append { from: CLIENT, request: Arc::new(request) });
    harness.sync();
    harness.commit(Body::Assign(vec![Assign::one(token, WIDE, number, 1)]));
}

fn wide() -> Harness {
    let (mut harness, session) = view_of_three();
    settle_wide(&mut harness, session, 4, n(1, 1));
    settle_wide(&mut harness, session, 5, n(1, 3));
    harness
}

fn wide_stable(harness: &mut Harness, upto: u32) {
    let commit = Lsn(harness.lsn);
    harness.leader(ToMember::Stable { upto: vec![(WIDE, n(1, upto))], commit });
}

fn wide_copied(copy: u64, counters: &[u32]) -> PeerMessage {
    let record = |counter: &u32| (n(1, *counter), Record::new(format!("w{counter}")).unwrap());
    PeerMessage::Copied {
        copy,
        color: WIDE,
        records: counters.iter().map(record).collect(),
        covered: n(1, 4),
        condition: None,
    }
}

/// The id, recipient and range of the copy request for the wide color in `outputs`.
fn wide_copy_request(outputs: &[Output]) -> (u64, ReplicaId, SeqNum, SeqNum) {
    let asked = outputs.iter().find_map(|output| match output {
        Output::ToPeer { to, message: PeerMessage::CopyRead { copy, color: WIDE, from, upto } } => {
            Some((*copy, *to, *from, *upto))
        }
        _ => None,
    });
    asked.unwrap_or_else(|| panic!("no copy request in {outputs:?}"))
}

/// Damage whose exact number is unknown: any from 1 to 3.
fn inexact_damage() -> Damage {
    Damage { color: WIDE, number: n(1, 1), end: n(1, 4), why: "file: a block is damaged".into() }
}

/// Fails the only fetch with `inexact_damage`.
fn fail_fetch_inexactly(harness: &mut Harness) -> Vec<Output> {
    let [Fetch { id: fetch, query: Query { color: WIDE, .. }, .. }] = harness.fetches[..] else {
        panic!("{:?}", harness.fetches)
    };
    harness.fetches.clear();
    harness.step(Input::Fetched { fetch, result: Err(inexact_damage()) })
}

fn repairs(harness: &Harness) -> Vec<(Color, SeqNum, Record)> {
    let repair = |written: &Persist| match written {
        Persist::Repair { color, number, record } => Some((*color, *number, record.clone())),
        _ => None,
    };
    harness.written.iter().filter_map(repair).collect()
}

fn wide_record(counter: u32) -> (Color, SeqNum, Record) {
    (WIDE, n(1, counter), Record::new(format!("w{counter}")).unwrap())
}

#[test]
fn a_damaged_record_of_a_wide_color_is_repaired_among_numbers_of_another_shard() {
    let mut harness = wide();
    wide_stable(&mut harness, 5);
    harness.damaged.insert((WIDE, n(1, 1)));
    let read = |number| Request::Read { id: 9, color: WIDE, number, wait_micros: SECOND };
    let mut outputs = harness.ask(read(n(1, 1)));
    outputs.extend(harness.fetch());
    let (copy, to, first, upto) = wide_copy_request(&outputs);
    assert_eq!((to, first, upto), (OTHER, n(1, 1), n(1, 2)));
    let outputs = harness.step(from_peer(OTHER, wide_copied(copy, &[1])));
    assert_has_record(&outputs, 1, "w1");
    assert_eq!(repairs(&harness), [wide_record(1)]);
    harness.sync();
    // Its neighbours are unchanged: each is on another shard, or intact.
    for (number, expected) in [(0, None), (1, Some("w1")), (2, None), (3, Some("w3"))] {
        let mut outputs = harness.ask(read(n(1, number)));
        outputs.extend(harness.fetch());
        match expected {
            Some(payload) => assert_has_record(&outputs, number, payload),
            None => assert_eq!(outputs, [answer(Answer::Elsewhere { id: 9 })], "{number}"),
        }
    }
}

#[test]
fn inexact_damage_rewrites_all_records_of_the_shard_in_its_range() {
    let mut harness = wide();
    wide_stable(&mut harness, 5);
    harness.ask(Request::Read { id: 9, color: WIDE, number: n(1, 1), wait_micros: SECOND });
    let (copy, to, first, upto) = wide_copy_request(&fail_fetch_inexactly(&mut harness));
    assert_eq!((to, first, upto), (OTHER, n(1, 1), n(1, 4)));
    // An answer with a record outside the range is rejected, and the next member is asked.
    let stray = wide_copied(copy, &[1, 4]);
    assert_eq!(wide_copy_request(&harness.step(from_peer(OTHER, stray))).1, THIRD);
    assert_eq!(harness.written, []);
    let outputs = harness.step(from_peer(THIRD, wide_copied(copy, &[1, 3])));
    assert_has_record(&outputs, 1, "w1");
    assert_eq!(repairs(&harness), [wide_record(1), wide_record(3)]);
}

#[test]
fn a_removed_record_that_is_damaged_everywhere_loses_nothing_after_it() {
    let mut harness = wide();
    wide_stable(&mut harness, 5000);
    harness.commit(Body::Hole { color: WIDE, first: n(1, 1), count: 1 });
    let mut outputs = harness.step(scrub_damage(&harness, Damage { end: n(1, 4000), ..inexact_damage() }));
    for _ in 0..3 {
        let (copy, to, first, _) = wide_copy_request(&outputs);
        assert_eq!(first, n(1, 1));
        outputs = harness.step(from_peer(to, damaged_reply(copy)));
    }
    assert!(!outputs.iter().any(|output| matches!(output, Output::Lost(_))), "{outputs:?}");
    let (copy, to, ..) = wide_copy_request(&outputs);
    harness.step(from_peer(to, wide_copied(copy, &[3])));
    assert_eq!(repairs(&harness), [wide_record(3)]);
}

/// The requester has lost a block's head: it has a repaired copy of record 3, but cannot tell that 2 has no record.
#[test]
fn a_member_repairs_damage_after_a_gap_before_it_answers_a_repair() {
    let requested = 1 << 63 | 5;
    let asked_for_gap = || {
        let mut harness = wide();
        wide_stable(&mut harness, 5);
        harness.damaged.insert((WIDE, n(1, 3)));
        let request = PeerMessage::CopyRead { copy: requested, color: WIDE, from: n(1, 2), upto: n(1, 4) };
        harness.step(from_peer(OTHER, request));
        let (copy, to, first, upto) = wide_copy_request(&harness.fetch());
        assert_eq!((to, first, upto), (OTHER, n(1, 3), n(1, 4)));
        (harness, copy)
    };

    let (mut harness, copy) = asked_for_gap();
    let outputs = harness.step(from_peer(OTHER, wide_copied(copy, &[3])));
    assert_eq!(outputs, [Output::ToPeer { to: OTHER, message: wide_copied(requested, &[3]) }]);
    assert_eq!(repairs(&harness), [wide_record(3)]);

    // The requester still learns of a record that no member has.
    let (mut harness, copy) = asked_for_gap();
    harness.step(from_peer(OTHER, damaged_reply(copy)));
    harness.step(from_peer(THIRD, damaged_reply(copy)));
    let outputs = harness.step(from_peer(ME, damaged_reply(copy)));
    let is_refusal = |output: &Output| {
        matches!(output, Output::ToPeer { to: OTHER, message: PeerMessage::CannotCopy { damaged: true, .. } })
    };
    assert!(outputs.iter().any(is_refusal), "{outputs:?}");
}

#[test]
fn a_subscription_to_a_wide_color_continues_after_a_repair() {
    for counters in [&[1, 3][..], &[]] {
        let mut harness = wide();
        wide_stable(&mut harness, 5);
        harness.ask(Request::Subscribe { id: 4, color: WIDE, tag: None, from: n(1, 1), credit: 1 << 20 });
        let (copy, ..) = wide_copy_request(&fail_fetch_inexactly(&mut harness));
        let mut outputs = harness.step(from_peer(OTHER, wide_copied(copy, counters)));
        // If the range has no record of this shard, nothing is written, and the read continues after it.
        assert_eq!(repairs(&harness).len(), counters.len());
        harness.sync();
        if counters.is_empty() {
            harness.records.remove(&(WIDE, n(1, 1)));
            harness.records.remove(&(WIDE, n(1, 3)));
        }
        outputs.extend(harness.fetch());
        let mut numbers = Vec::new();
        let mut end = n(1, 0);
        for output in &outputs {
            if let Output::Answer { answer: Answer::Delivered { records, upto, .. }, .. } = output {
                numbers.extend(records.iter().map(|(number, _)| number.counter()));
                end = *upto;
            }
        }
        assert_eq!((&numbers[..], end), (counters, n(1, 5)), "{outputs:?}");
    }
}

#[test]
fn damage_in_a_wide_color_waits_for_the_stable_mark() {
    let mut harness = wide();
    // The leader has not sent the stable mark yet, so the replica requests it and writes nothing.
    let outputs = harness.step(scrub_damage(&harness, inexact_damage()));
    let is_tail_request = |output: &Output| {
        matches!(output, Output::ToLeader(LeaderEnvelope { message: ToLeader::TailAsk { color: WIDE, .. }, .. }))
    };
    let is_to_peer = |output: &Output| matches!(output, Output::ToPeer { .. });
    assert!(!outputs.iter().any(is_to_peer), "{outputs:?}");
    assert!(outputs.iter().all(is_tail_request), "{outputs:?}");
    // Only the settled part is requested.
    wide_stable(&mut harness, 2);
    let (copy, _, first, upto) = wide_copy_request(&harness.step(scrub_damage(&harness, inexact_damage())));
    assert_eq!((first, upto), (n(1, 1), n(1, 2)));
    harness.step(from_peer(OTHER, wide_copied(copy, &[1])));
    assert_eq!(repairs(&harness), [wide_record(1)]);
}

#[test]
fn a_read_by_tag_uses_the_repaired_record_without_another_fetch() {
    let (mut harness, session) = view_of_three();
    for seq in 4..=5 {
        send(&mut harness, &tagged(session, seq, None, &["a"]));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 4, 2, n(1, 3))]));
    harness.damaged.insert((COLOR, n(1, 3)));
    let tag = Some(Tag::new("a").unwrap());
    let mut outputs = harness.ask(Request::ReadNext { id: 9, color: COLOR, tag, from: n(1, 0), wait_micros: 0 });
    outputs.extend(harness.fetch());
    let (copy, ..) = copy_request(&outputs);
    let records = vec![(n(1, 3), tagged(session, 4, None, &["a"]).records()[0].clone())];
    let sent = PeerMessage::Copied { copy, color: COLOR, records, covered: n(1, 4), condition: None };
    assert_eq!(numbers(&harness.step(from_peer(OTHER, sent))), [n(1, 3)]);
}

#[test]
fn a_read_by_tag_finds_the_members_own_repaired_copy() {
    let (mut harness, session) = view_of_three();
    subscriptions::number_tagged(&mut harness, session, 3, "a");
    harness.commit_all();
    let tag = Some(Tag::new("a").unwrap());
    harness.ask(Request::ReadNext { id: 9, color: COLOR, tag, from: n(1, 0), wait_micros: 0 });
    let fetch = harness.fetches.pop().unwrap().id;
    let (copy, ..) = copy_request(&harness.step(Input::Fetched { fetch, result: Err(damage(1)) }));
    harness.step(from_peer(OTHER, damaged_reply(copy)));
    assert_eq!(copy_request(&harness.step(from_peer(THIRD, damaged_reply(copy)))).1, ME);
    let outputs = harness.step(from_peer(ME, copied(copy, 1, "p1")));
    assert!(!outputs.iter().any(|output| matches!(output, Output::Lost(_))), "{outputs:?}");
    assert_eq!(harness.fetches.pop().unwrap().query.from, n(1, 2), "the read continues after the record");
}

#[test]
fn a_read_by_tag_keeps_its_place_while_a_block_is_repaired_in_parts() {
    let (mut harness, session) = view_of_three();
    subscriptions::number_tagged(&mut harness, session, 3, "b");
    harness.commit_all();
    harness.ask(Request::ReadNext { id: 9, color: COLOR, tag: Tag::new("b").ok(), from: n(1, 0), wait_micros: 0 });
    let fetch = harness.fetches.pop().unwrap().id;
    let (copy, ..) = copy_request(&harness.step(Input::Fetched { fetch, result: Err(block()) }));
    let (copy, ..) = copy_request(&harness.step(from_peer(OTHER, copied_range(copy, 0..1))));
    let fetch = harness.fetches.pop().unwrap().id;
    harness.step(from_peer(OTHER, copied_range(copy, 1..3)));
    let result = Err(Damage { number: n(1, 1), ..block() });
    let (copy, ..) = copy_request(&harness.step(Input::Fetched { fetch, result }));
    harness.step(from_peer(OTHER, copied_range(copy, 1..3)));
    assert_eq!(harness.fetches.pop().unwrap().query.from, n(1, 3));
}

#[test]
fn a_subscription_keeps_to_its_credit_after_damage() {
    let (mut harness, session) = view_of_three();
    subscriptions::number_tagged(&mut harness, session, 3, "a");
    harness.commit_all();
    harness.ask(Request::Subscribe { id: 4, color: COLOR, tag: Tag::new("a").ok(), from: n(1, 0), credit: 64 });
    let Fetch { id, query, .. } = harness.fetches.pop().unwrap();
    let (copy, ..) = copy_request(&harness.step(Input::Fetched { fetch: id, result: Err(damage(1)) }));
    harness.step(from_peer(OTHER, copied(copy, 1, "p1")));
    let next = harness.fetches.pop().unwrap().query;
    assert_eq!([(query.max_records, query.max_bytes), (next.max_records, next.max_bytes)], [(2, 64); 2]);
}

/// A damaged block with all three records.
fn block() -> Damage {
    Damage { end: n(1, 3), ..damage(0) }
}

fn copied_range(copy: u64, counters: std::ops::Range<u32>) -> PeerMessage {
    let covered = n(1, counters.end);
    let record = Record::with_tags("p", vec![Tag::new("a").unwrap()]).unwrap();
    let records = counters.map(|counter| (n(1, counter), record.clone())).collect();
    PeerMessage::Copied { copy, color: COLOR, records, covered, condition: None }
}

#[test]
fn a_block_is_reported_once_and_repaired_from_the_parts_that_members_have() {
    let (mut harness, _) = view_of_three();
    let outputs = harness.step(scrub_damage(&harness, block()));
    let (copy, _, first, upto) = copy_request(&outputs);
    assert_eq!((&outputs[0], first, upto), (&Output::Damaged(block()), n(1, 0), n(1, 3)));
    let outputs = harness.step(from_peer(OTHER, copied_range(copy, 0..1)));
    assert_eq!(outputs.len(), 1, "{outputs:?}");
    let (copy, ..) = copy_request(&outputs);
    assert_eq!(copy_request(&harness.step(from_peer(OTHER, damaged_reply(copy)))), (copy, THIRD, n(1, 1), n(1, 3)));
    assert_eq!(harness.step(from_peer(THIRD, copied_range(copy, 1..3))), []);
    assert_eq!(repairs(&harness).len(), 3);
}

#[test]
fn a_lost_record_does_not_prevent_the_repair_of_its_block() {
    let (mut harness, _) = view_of_three();
    let mut outputs = harness.step(scrub_damage(&harness, block()));
    let mut lost = Vec::new();
    while let Some(output) = outputs.pop() {
        if let Output::ToPeer { to, message: PeerMessage::CopyRead { copy, from, upto, .. } } = output {
            let reply =
                if from == n(1, 0) { damaged_reply(copy) } else { copied_range(copy, from.counter()..upto.counter()) };
            outputs.extend(harness.step(from_peer(to, reply)));
        } else if let Output::Lost(damage) = output {
            lost.push((damage.number, damage.end));
        }
    }
    assert_eq!((lost, repairs(&harness).len()), (vec![(n(1, 0), n(1, 1))], 2));
}

#[test]
fn the_repair_of_a_block_continues_above_a_trim() {
    let (mut harness, _) = view_of_three();
    harness.step(scrub_damage(&harness, block()));
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    let (.., first, upto) = copy_request(&harness.step(Input::PeerReplaced(OTHER)));
    assert_eq!((first, upto), (n(1, 1), n(1, 3)));
}

#[test]
fn a_backward_read_gets_the_last_record_of_a_damaged_block() {
    let (mut harness, session) = view_of_three();
    for seq in 4..=7 {
        send(&mut harness, &tagged(session, seq, None, &["a"]));
    }
    harness.sync();
    harness.commit(Body::Assign(vec![run(session, 4, 4, n(1, 3))]));
    harness.ask(Request::ReadPrev { id: 9, color: COLOR, tag: Tag::new("a").ok(), upto: n(1, 5), wait_micros: 0 });
    let fetch = harness.fetches.pop().unwrap().id;
    let result = Err(Damage { end: n(1, 6), ..damage(3) });
    let (copy, ..) = copy_request(&harness.step(Input::Fetched { fetch, result }));
    let (copy, ..) = copy_request(&harness.step(from_peer(OTHER, copied_range(copy, 3..4))));
    assert_eq!(numbers(&harness.step(from_peer(OTHER, copied_range(copy, 4..6)))), [n(1, 5)]);
}

#[test]
fn a_backward_read_ends_although_the_store_keeps_trimmed_damage() {
    for point in [n(1, 3), n(1, 4)] {
        let (mut harness, session) = view_of_three();
        for seq in 4..=7 {
            send(&mut harness, &tagged(session, seq, None, &[if seq == 6 { "b" } else { "a" }]));
        }
        harness.sync();
        harness.commit(Body::Assign(vec![run(session, 4, 4, n(1, 3))]));
        harness.commit(Body::Trim { color: COLOR, upto: point });
        harness.ask(Request::ReadPrev { id: 9, color: COLOR, tag: Tag::new("a").ok(), upto: n(1, 5), wait_micros: 0 });
        let fetch = harness.fetches.pop().unwrap().id;
        let outputs = harness.step(Input::Fetched { fetch, result: Err(Damage { end: n(1, 5), ..damage(3) }) });
        if point == n(1, 4) {
            assert_eq!(outputs, [answer(Answer::Trimmed { id: 9, point })]);
        } else {
            let (copy, ..) = copy_request(&outputs);
            assert_eq!(numbers(&harness.step(from_peer(OTHER, copied_range(copy, 4..5)))), [n(1, 4)]);
        }
    }
}
