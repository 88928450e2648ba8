//! Catching up from a member, and pulling the missing records of an entry.

use super::*;

/// The id that the learner and the member each use for the other.
pub const OTHER: ReplicaId = ReplicaId(1);

pub fn peer(message: PeerMessage) -> Input {
    Input::Peer { from: OTHER, message }
}

/// Relays messages between the learner and the member until both are idle. Returns the learner's other outputs.
pub fn copy(learner: &mut Bench, member: &mut Bench, mut sent: Vec<Output>) -> Vec<Output> {
    let mut rest = Vec::new();
    while !sent.is_empty() {
        let mut answers = Vec::new();
        for output in sent {
            match output {
                Output::ToPeer { to, message } => {
                    assert_eq!(to, OTHER);
                    answers.extend(member.step(peer(message)));
                    answers.extend(member.fetch());
                }
                other => rest.push(other),
            }
        }
        sent = Vec::new();
        for answer in answers {
            match answer {
                Output::ToPeer { message, .. } => {
                    sent.extend(learner.step(peer(message)));
                    // The learner checks which records it already has.
                    sent.extend(learner.fetch());
                }
                other => panic!("unexpected output of the donor: {other:?}"),
            }
        }
    }
    rest
}

fn settled(member: &mut Bench, session: SessionId, upto: u32) {
    for counter in 0..upto {
        member.settle(session, u64::from(counter) + 1, &format!("p{counter}"), n(1, counter));
    }
}

#[test]
fn a_fresh_replica_copies_what_is_settled_and_serves_once_it_is_in_the_view() {
    let (mut member, session) = Bench::serving();
    settled(&mut member, session, 5);
    member.append(session, 9, "staged here, and not there");
    member.fence();
    let upto = Lsn(member.lsn);

    let mut learner = Bench::fresh();
    learner.seal(1);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    // Clients that append meanwhile must retry.
    let (token, why) = (Token { shard: SHARD, session, seq: 9 }, AppendRefusal::NotReady);
    assert_eq!(learner.append(session, 9, "x"), [answer(Answer::AppendRefused { token, member: ME, why })]);
    let rest = copy(&mut learner, &mut member, sent);
    assert!(rest.iter().all(|output| *output == to_leader(1, ToLeader::Learning)), "{rest:?}");
    learner.fence();
    let emitted = learner.fence();
    assert!(emitted.contains(&to_leader(1, ToLeader::Learned { upto })), "{emitted:?}");
    assert_eq!((learner.records.len(), &learner.records), (5, &member.records));
    // It may have the only complete copy when the next leader needs a donor.
    let ask = PeerMessage::CopyFrom { copy: 1, behind: upto, runs: vec![] };
    let snapshot = learner.step(peer(ask));
    assert!(matches!(&snapshot[..], [Output::ToPeer { message: PeerMessage::CopyState { .. }, .. }]), "{snapshot:?}");

    let not_ready = learner.read(n(1, 0));
    assert!(matches!(
        &not_ready[..],
        [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }]
    ));
    learner.lsn = upto.0;
    learner.commit(Body::NewView(view(2)));
    assert_eq!(learner.read(n(1, 3)), [record(n(1, 3), "p3")]);
    // It answers a retry like any other member.
    let run = Assign::one(Token { shard: SHARD, session, seq: 2 }, COLOR, n(1, 1), 1);
    let settled = Appended { members: vec![ME], view: view(2), settled: true, runs: vec![run], voids: vec![] };
    assert_eq!(learner.append(session, 2, "p1"), [answer(Answer::Appended(settled))]);
    // The refused append must be resent first.
    let refused = Answer::AppendRefused { token: Token { seq: 10, ..token }, member: ME, why };
    assert_eq!(learner.append(session, 10, "y"), [answer(refused)]);
    assert_eq!([(9, "x"), (10, "y")].map(|(seq, payload)| learner.append(session, seq, payload)), [vec![], vec![]]);
}

#[test]
fn a_donor_waits_for_the_requested_commit() {
    let (mut member, session) = Bench::serving();
    member.append(session, 1, "a");
    member.fence();
    member.write(assign(session, 1, n(1, 0)));
    member.fence();
    let ask = PeerMessage::CopyFrom { copy: 1, behind: Lsn(member.lsn), runs: vec![] };
    assert_eq!(member.step(peer(ask)), []);
    let outputs = member.commit_all();
    let upto = Lsn(member.lsn);
    let emitted = outputs.iter().any(
        |output| matches!(output, Output::ToPeer { message: PeerMessage::CopyState { same: Lsn(0), upto: at, .. }, .. } if *at == upto),
    );
    assert!(emitted, "{outputs:?}");
}

#[test]
fn diverging_entries_are_truncated_and_their_appends_staged_again() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    settled(&mut member, session, 2);
    for (seq, payload, counter) in [(1, "p0", 0), (2, "p1", 1)] {
        learner.settle(session, seq, payload, n(1, counter));
    }
    let same = Lsn(learner.lsn);
    // One entry reached only the learner, and the others continued with a different one.
    learner.append(session, 3, "mine");
    learner.fence();
    learner.write(assign(session, 3, n(1, 2)));
    learner.fence();
    member.seal(2);
    member.commit(Body::NewView(view(2)));
    member.append(session, 4, "theirs");
    member.fence();
    member.commit(Body::EpochEnd { color: COLOR, end: n(1, 2), next: Epoch(2) });
    member.commit(assign(session, 4, n(2, 0)));

    let report = learner.seal(2);
    assert_eq!(report.last, (Epoch(1), same.next()));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, sent);
    let truncated = learner.written.iter().any(|what| matches!(what, Persist::Truncate { upto, .. } if *upto == same));
    assert!(truncated, "{:?}", learner.written);
    learner.fence();
    let emitted = learner.fence();
    let upto = Lsn(member.lsn);
    assert!(emitted.contains(&to_leader(2, ToLeader::Learned { upto })), "{emitted:?}");
    assert_eq!(learner.records, member.records);

    // The copy survives a crash. The staged append was overtaken by a later one of its session.
    let mut learner = learner.restart();
    let report = learner.seal(3);
    assert_eq!((report.last, report.commit), ((Epoch(2), upto), upto));
    assert_eq!(report.staged, []);
    assert_eq!(report.colors.iter().map(|end| end.end).collect::<Vec<_>>(), [n(2, 1)]);
}

#[test]
fn only_missing_untrimmed_records_are_copied() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    settled(&mut member, session, 6);
    for counter in 0..3 {
        learner.settle(session, u64::from(counter) + 1, &format!("p{counter}"), n(1, counter));
    }
    member.commit(Body::Trim { color: COLOR, upto: n(1, 3) });
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, sent);
    let copies: Vec<_> = learner
        .written
        .iter()
        .filter_map(
            |what| if let Persist::Copy { first, records, .. } = what { Some((*first, records.len())) } else { None },
        )
        .collect();
    assert_eq!(copies, [(n(1, 4), 2)]);
    let rest = [rest, learner.fence()].concat();
    assert!(rest.contains(&Output::Trim { color: COLOR, upto: n(1, 3) }), "{rest:?}");
}

#[test]
fn a_log_of_another_history_is_not_followed() {
    let (mut member, session) = Bench::serving();
    settled(&mut member, session, 2);
    let mut learner = Bench::fresh();
    learner.seal(7);
    learner.commit(Body::NewView(view(1)));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, sent);
    let stopped = |output: &Output| matches!(output, Output::Stopped(why) if why.contains("not of this history"));
    assert!(rest.iter().any(stopped), "{rest:?}");
}

#[test]
fn an_entry_waits_for_the_records_that_it_numbers() {
    let (mut bench, session) = Bench::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    let pull = Output::ToPeer { to: OTHER, message: PeerMessage::Pull { token } };
    assert_eq!(bench.write(assign(session, 1, n(1, 0))), std::slice::from_ref(&pull));
    assert_eq!(bench.write(Body::CloseSession(SessionId { epoch: Epoch(1), lsn: Lsn(99) })), []);
    assert_eq!((bench.fence(), bench.written.len()), (vec![], 0), "nothing is persisted, nothing acknowledged");
    // A peer that has forgotten the token may still have the records under their numbers.
    let read = PeerMessage::CopyRead { copy: 0, color: COLOR, from: n(1, 0), upto: n(1, 1) };
    let ask = |message| Output::ToPeer { to: OTHER, message };
    assert_eq!(bench.step(peer(PeerMessage::NotHere { token })), [ask(read)]);
    let none = PeerMessage::Copied { copy: 0, color: COLOR, records: vec![], covered: n(1, 1), condition: None };
    assert_eq!(bench.step(peer(none)), [], "no immediate retry, since no member may have it");
    assert_eq!(bench.step(Input::PeerReplaced(OTHER)), std::slice::from_ref(&pull));
    // An answer that does not come is asked for again.
    let at = bench.replica.next_deadline().unwrap();
    assert_eq!(bench.step(Input::Tick), [], "not yet");
    bench.now = at;
    assert_eq!(bench.step(Input::Tick), [pull]);
    assert!(bench.replica.next_deadline().is_some_and(|next| next > at));
    let record = make(session, 1, &["a"]).records()[0].clone();
    bench.step(peer(PeerMessage::Copied {
        copy: 0,
        color: COLOR,
        records: vec![(n(1, 0), record)],
        covered: n(1, 1),
        condition: None,
    }));
    assert_eq!(bench.written.len(), 1, "the store may refuse them yet");
    bench.fence();
    let emitted = bench.fence();
    assert!(emitted.contains(&to_leader(1, ToLeader::Acked(Lsn(bench.lsn)))), "{emitted:?}");
    assert!(matches!(bench.entries.last().map(|entry| &entry.body), Some(Body::CloseSession(_))));
    assert_eq!(bench.replica.next_deadline(), None);
}

#[test]
fn an_entry_stays_blocked_if_the_store_refuses_its_records() {
    let (mut bench, session) = Bench::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    bench.write(assign(session, 1, n(1, 0)));
    let append = Arc::new(make(session, 1, &["a"]));
    bench.step(peer(PeerMessage::Pulled(Arc::clone(&append))));
    // A write that is refused counts as done.
    assert!(matches!(bench.written.pop(), Some(Persist::Stage(_))));
    bench.durable += 1;
    bench.step(Input::StageRefused(token));
    assert_eq!((bench.fence(), bench.written.len()), (vec![], 0), "it would number what is not there");
    // They are asked for again, and there may be room by then.
    assert!(bench.replica.is_waiting_for_records() && bench.replica.may_write_checkpoint());
    bench.now = bench.replica.next_deadline().unwrap();
    let pull = Output::ToPeer { to: OTHER, message: PeerMessage::Pull { token } };
    assert_eq!(bench.step(Input::Tick), [pull]);
    bench.step(peer(PeerMessage::Pulled(append)));
    bench.fence();
    let emitted = bench.fence();
    assert!(emitted.contains(&to_leader(1, ToLeader::Acked(Lsn(bench.lsn)))), "{emitted:?}");
}

#[test]
fn a_blocked_entry_pulls_from_the_members_of_a_new_view() {
    let (mut bench, session) = Bench::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    let pull = |to| Output::ToPeer { to, message: PeerMessage::Pull { token } };
    assert_eq!(bench.write(assign(session, 1, n(1, 0))), [pull(OTHER)]);
    // The peer has failed permanently, and only the new view shows that.
    let joined = ReplicaId(77);
    let view = View { number: ViewNumber(9), members: vec![ME, joined] };
    assert_eq!(bench.write(Body::NewView(view)), [pull(joined)]);
}

#[test]
fn a_donor_serves_a_numbered_append_and_acknowledges_it_when_settled() {
    let (mut bench, session) = Bench::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    bench.append(session, 1, "a");
    bench.fence();
    bench.write(assign(session, 1, n(1, 0)));
    bench.fence();
    assert_eq!(bench.step(peer(PeerMessage::Pull { token })), []);
    let append = Arc::new(make(session, 1, &["a"]));
    assert_eq!(bench.fetch(), [Output::ToPeer { to: OTHER, message: PeerMessage::Pulled(append) }]);
    assert_eq!(bench.commit_all(), [appended(session, 1, n(1, 0), true)], "the other may not reach the client");
}

#[test]
fn a_new_view_resends_settled_acknowledgements() {
    let (mut bench, session) = Bench::serving();
    bench.settle(session, 1, "a", n(1, 0));
    let run = Assign::one(Token { shard: SHARD, session, seq: 1 }, COLOR, n(1, 0), 1);
    let settled = Appended { members: vec![ME], view: view(2), settled: true, runs: vec![run], voids: vec![] };
    assert_eq!(bench.commit(Body::NewView(view(2))), [answer(Answer::Appended(settled))]);
    assert_eq!(bench.commit(Body::NewView(view(2))), [], "the same view under another leader");
}

#[test]
fn a_repeated_report_counts_only_durable_entries() {
    let (mut bench, session) = Bench::serving();
    bench.append(session, 1, "a");
    bench.fence();
    let durable = Lsn(bench.lsn);
    bench.write(assign(session, 1, n(1, 0)));
    let emitted = bench.leader(ToMember::Seal);
    let [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. })] = &emitted[..] else {
        panic!("{emitted:?}")
    };
    assert_eq!((report.last, &report.entries[..]), ((Epoch(1), durable), &[][..]));
    assert!(bench.fence().contains(&to_leader(1, ToLeader::Acked(durable.next()))));
    let emitted = bench.leader(ToMember::Seal);
    let [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. })] = &emitted[..] else {
        panic!("{emitted:?}")
    };
    assert_eq!((report.last, report.entries.len()), ((Epoch(1), durable.next()), 1));
}

#[test]
fn records_refused_for_lack_of_space_are_requested_again_after_a_delay() {
    let (mut member, session) = Bench::serving();
    settled(&mut member, session, 3);
    let upto = Lsn(member.lsn);
    let mut learner = Bench::fresh();
    learner.seal(1);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    copy(&mut learner, &mut member, sent);
    for what in &mut learner.written {
        if let Persist::Copy { records, .. } = what {
            records.clear();
        }
    }
    learner.step(Input::CopyRefused);
    let emitted = [learner.fence(), learner.fence()].concat();
    assert!(
        !emitted.contains(&to_leader(1, ToLeader::Learned { upto })) && learner.checkpoint.is_none(),
        "{emitted:?}"
    );

    assert_eq!(learner.step(Input::Tick), []);
    learner.now = learner.replica.next_deadline().unwrap();
    let sent = learner.step(Input::Tick);
    copy(&mut learner, &mut member, sent);
    let emitted = [learner.fence(), learner.fence()].concat();
    assert!(emitted.contains(&to_leader(1, ToLeader::Learned { upto })), "{emitted:?}");
    assert_eq!(learner.records, member.records);
}

#[test]
fn a_learner_without_space_drops_its_staged_appends() {
    let ((mut member, session), (mut learner, _)) = (Bench::serving(), Bench::serving());
    settled(&mut member, session, 3);
    learner.append(session, 4, "four");
    learner.fence();
    assert_eq!(learner.step(Input::CopyRefused), [], "a member keeps it");
    learner.append(session, 5, "five");
    learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let dropped = Output::DropStaged([4, 5].map(|seq| make(session, seq, &["any"]).token()).into());
    let [four, five] = [4, 5].map(|seq| refused(session, seq, AppendRefusal::NotReady));
    assert_eq!(learner.step(Input::CopyRefused), [dropped, four, five]);
    assert_eq!(learner.replica.summary().staged, 0);
    assert_eq!(learner.fence(), [], "the append in flight is not reported");
}

#[test]
fn a_learner_tells_a_client_whose_session_was_closed_meanwhile() {
    let ((mut member, session), (mut learner, _)) = (Bench::serving(), Bench::serving());
    member.commit(Body::CloseSession(session));
    learner.append(session, 1, "one");
    learner.fence();
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let emitted = copy(&mut learner, &mut member, sent);
    assert!(emitted.contains(&refused(session, 1, AppendRefusal::SessionExpired)), "{emitted:?}");
}

#[test]
fn no_append_stays_staged_behind_one_that_a_truncation_drops() {
    let ((mut member, session), (mut learner, _)) = (Bench::serving(), Bench::serving());
    learner.append(session, 1, "numbered here alone");
    learner.append(session, 2, "behind it");
    learner.fence();
    learner.write(assign(session, 1, n(1, 0)));
    learner.fence();
    // With a restart the digest of the first is lost, so it cannot be staged again.
    let mut learner = learner.restart();
    member.seal(2);
    member.commit(Body::NewView(view(2)));
    assert_eq!(learner.seal(2).staged.len(), 1);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, sent);
    assert_eq!(learner.replica.summary().staged, 0);
}

#[test]
fn records_of_an_earlier_copy_are_not_written_again() {
    let (mut member, session) = Bench::serving();
    settled(&mut member, session, 5);
    let mut learner = Bench::fresh();
    learner.seal(1);
    let mut copies = Vec::new();
    for epoch in [2, 3] {
        // The records are stored but the checkpoint is not, and a new leader restarts the copy.
        let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
        copy(&mut learner, &mut member, sent);
        copies.push(learner.written.iter().filter(|what| matches!(what, Persist::Copy { .. })).count());
        learner.written.retain(|what| !matches!(what, Persist::Checkpoint { .. }));
        learner.fence();
        if epoch == 2 {
            learner.records.remove(&(COLOR, n(1, 3)));
            learner = learner.restart();
            learner.seal(epoch);
        }
    }
    assert_eq!(copies, [1, 1], "the second time for the record that is missing");
    assert_eq!(learner.records, member.records);
}

#[test]
fn a_learner_without_room_for_its_state_stops() {
    let (mut member, session) = Bench::serving();
    settled(&mut member, session, 3);
    let upto = Lsn(member.lsn);
    let mut learner = Bench::fresh();
    learner.seal(1);
    assert_eq!(learner.step(Input::CheckpointRefused), [], "any other is tried again");
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    copy(&mut learner, &mut member, sent);
    learner.fence();
    let emitted = learner.step(Input::CheckpointRefused);
    assert!(matches!(&emitted[..], [Output::Stopped(_)]), "{emitted:?}");
}

#[test]
fn an_earlier_checkpoint_is_not_mistaken_for_the_copied_one() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    member.commit(Body::CloseSession(session));
    let upto = Lsn(member.lsn);
    learner.step(Input::CheckpointWanted);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    copy(&mut learner, &mut member, sent);
    assert_eq!(learner.written.len(), 2);
    // Only the first write becomes durable.
    learner.durable += 1;
    let first = learner.durable;
    learner.written.remove(0);
    assert_eq!(learner.step(Input::Durable { upto: first }), []);
    assert_eq!(learner.fence(), [to_leader(1, ToLeader::Learned { upto })]);
}

#[test]
fn an_append_truncated_after_a_restart_is_dropped_for_lack_of_its_digest() {
    let (mut member, _) = Bench::serving();
    let (mut learner, session) = Bench::serving();
    learner.append(session, 1, "mine");
    learner.fence();
    learner.write(assign(session, 1, n(1, 0)));
    learner.fence();
    let mut learner = learner.restart();
    member.seal(2);
    member.commit(Body::NewView(view(2)));
    learner.seal(2);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, sent);
    let token = Token { shard: SHARD, session, seq: 1 };
    assert!(rest.contains(&Output::DropStaged(vec![token])), "{rest:?}");
    assert_eq!(learner.fence(), [to_leader(2, ToLeader::Learned { upto: Lsn(member.lsn) })]);
}

#[test]
fn a_copied_append_is_not_staged_after_a_crash() {
    let (mut bench, session) = Bench::serving();
    bench.settle(session, 1, "a", n(1, 0));
    bench.step(Input::CheckpointWanted);
    bench.fence();
    let append = make(session, 1, &["a"]);
    let recovered =
        Recovered { checkpoint: bench.checkpoint.clone(), staged: vec![staged_of(&append)], ..Recovered::default() };
    let (_, outputs) = Replica::restore(ME, SHARD, recovered).unwrap();
    assert_eq!(outputs, [Output::DropStaged(vec![append.token()])]);
}

#[test]
fn an_entry_truncated_before_it_is_durable_is_not_acknowledged() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    member.commit(Body::NewView(view(2)));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    // `Learn` raced with an entry that is not durable, and that the member lacks.
    learner.write(Body::CloseSession(session));
    learner.write(Body::CloseSession(session));
    copy(&mut learner, &mut member, sent);
    let emitted = [learner.fence(), learner.fence()].concat();
    let acked =
        |output: &Output| matches!(output, Output::ToLeader(LeaderEnvelope { message: ToLeader::Acked(_), .. }));
    assert!(!emitted.iter().any(acked), "{emitted:?}");
}

#[test]
fn a_stable_mark_waits_for_the_commit_announced_with_it() {
    let wide = Color::new(Position(0), true, 1).unwrap();
    let (mut bench, session) = Bench::serving();
    let commit = Lsn(bench.lsn + 1);
    bench.leader(ToMember::Stable { upto: vec![(wide, n(1, 9))], commit });
    assert_eq!(bench.replica.stable(wide), SeqNum::MIN);
    bench.commit(Body::CloseSession(session));
    assert_eq!(bench.replica.stable(wide), n(1, 9));
}

#[test]
fn the_staged_appends_of_a_truncated_session_are_dropped() {
    let (mut member, _) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    // A session that only the learner has heard of, and an append in it.
    learner.write(Body::OpenSession { nonce: Uuid::from_u128(9) });
    let session = SessionId { epoch: Epoch(1), lsn: Lsn(learner.lsn) };
    let append = make(session, 1, &["a"]);
    learner.append(session, 1, "a");
    learner.fence();
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, sent);
    assert!(rest.contains(&Output::DropStaged(vec![append.token()])), "{rest:?}");
}

#[test]
fn an_outdated_view_does_not_make_a_learner_a_member() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    // The learner has an old view's entry that it does not know to be committed.
    learner.write(Body::NewView(view(2)));
    learner.fence();
    member.commit(Body::NewView(view(2)));
    member.commit(Body::CloseSession(session));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, sent);
    learner.fence();
    let not_ready = learner.read(n(1, 0));
    assert!(matches!(
        &not_ready[..],
        [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }]
    ));
}

fn is_not_ready(answers: &[Output]) -> bool {
    matches!(answers, [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }])
}

#[test]
fn a_replica_that_stopped_outside_the_view_serves_no_clients() {
    let (mut bench, _) = Bench::serving();
    bench.commit(Body::NewView(View { number: ViewNumber(2), members: vec![OTHER] }));
    bench.step(Input::CheckpointWanted);
    bench.fence();
    let mut bench = bench.restart();
    let not_ready = bench.read(n(1, 0));
    assert!(matches!(
        &not_ready[..],
        [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }]
    ));
}

#[test]
fn a_replica_whose_log_excludes_it_serves_no_clients_after_a_restart() {
    let body = Body::NewView(View { number: ViewNumber(2), members: vec![OTHER] });
    let entries = vec![Entry { lsn: Lsn(1), epoch: Epoch(1), body }];
    let mut bench = Bench::over(Recovered { entries, ..Recovered::default() });
    assert!(is_not_ready(&bench.read(n(1, 0))));
}

#[test]
fn a_replica_dropped_from_the_view_fails_its_waiting_readers() {
    let (mut bench, session) = Bench::serving();
    bench.settle(session, 1, "a", n(1, 0));
    bench.ask(Request::Read { id: 9, color: COLOR, number: n(1, 0), wait_micros: SECOND });
    bench.ask(Request::Subscribe { id: 10, color: COLOR, tag: None, from: n(1, 1), credit: 100 });
    let emitted = bench.commit(Body::NewView(View { number: ViewNumber(2), members: vec![OTHER] }));
    let failed = emitted.iter().filter(|output| is_not_ready(std::slice::from_ref(*output)));
    assert_eq!(failed.count(), 2, "{emitted:?}");
    assert_eq!(bench.fetch(), []);
}

#[test]
fn a_learner_with_entries_of_a_newer_leader_ignores_the_old_one() {
    let (mut member, session) = Bench::serving();
    member.seal(2);
    member.commit(Body::NewView(view(2)));
    let mut learner = Bench::fresh();
    learner.seal(1);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(0) });
    copy(&mut learner, &mut member, sent);
    learner.fence();
    learner.fence();
    learner.lsn = member.lsn;
    assert_eq!((learner.write(Body::CloseSession(session)), learner.written.len()), (vec![], 0));
    assert_eq!(learner.replica.summary().stopped, None);
}

#[test]
fn a_truncated_append_is_reported_once_it_is_durable() {
    let (mut member, _) = Bench::serving();
    let (mut learner, session) = Bench::serving();
    member.commit(Body::NewView(view(2)));
    member.know_color();
    learner.append(session, 1, "mine");
    learner.write(assign(session, 1, n(1, 0)));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, sent);
    let emitted = learner.leader(ToMember::Seal);
    let [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. })] = &emitted[..] else {
        panic!("{emitted:?}")
    };
    assert_eq!(report.staged, []);
    let mine = staged_of(&make(session, 1, &["mine"]));
    assert!(learner.fence().contains(&to_leader(1, ToLeader::Persisted(vec![mine]))));
}

#[test]
fn a_session_closed_before_its_acknowledgement_fails_the_request() {
    let (mut bench, _) = Bench::serving();
    let nonce = Uuid::from_u128(5);
    let ask = Request::OpenSession { id: 4, shard: SHARD, nonce };
    let asked = to_leader(1, ToLeader::OpenSession { nonce });
    assert_eq!(bench.ask(ask.clone()), std::slice::from_ref(&asked));
    bench.write(Body::OpenSession { nonce });
    let session = SessionId { epoch: Epoch(1), lsn: Lsn(bench.lsn) };
    assert!(is_not_ready(&bench.commit(Body::CloseSession(session))));
    assert_eq!(bench.ask(ask), [asked], "it is asked for anew");
}

#[test]
fn only_the_start_of_a_long_backlog_is_pulled_again() {
    let (mut bench, session) = Bench::serving();
    let pulls = |sent: &[Output]| {
        sent.iter().filter(|it| matches!(it, Output::ToPeer { message: PeerMessage::Pull { .. }, .. })).count()
    };
    assert_eq!(pulls(&bench.write(Body::Assign(vec![conditions::run(session, 1, 4000, n(1, 0))]))), 4000);
    bench.now = bench.now.after(200_000);
    assert_eq!(pulls(&bench.step(Input::Tick)), 1024);
    let sent = bench.step(peer(PeerMessage::NotHere { token: conditions::token(session, 4000) }));
    let message = PeerMessage::CopyRead { copy: 0, color: COLOR, from: n(1, 3999), upto: n(1, 4000) };
    assert_eq!(sent, [Output::ToPeer { to: OTHER, message }]);
}

#[test]
fn a_replica_with_nothing_to_copy_still_pulls_from_its_donor() {
    let (mut bench, session) = Bench::serving();
    let donor = ReplicaId(3);
    bench.commit(Body::NewView(View { members: vec![ReplicaId(1), ME, donor], ..view(2) }));
    bench.leader(ToMember::Learn { from: donor, behind: Lsn(bench.lsn) });
    let message = PeerMessage::Pull { token: Token { shard: SHARD, session, seq: 1 } };
    assert_eq!(bench.write(assign(session, 1, n(1, 0))), [Output::ToPeer { to: donor, message }]);
}

#[test]
fn a_donor_outside_the_logged_view_is_asked_after_its_members() {
    let (mut bench, session) = Bench::serving();
    let donor = ReplicaId(3);
    bench.commit(Body::NewView(View { members: vec![OTHER, ME], ..view(2) }));
    bench.leader(ToMember::Learn { from: donor, behind: Lsn(bench.lsn) });
    let token = Token { shard: SHARD, session, seq: 1 };
    let pull = |to| Output::ToPeer { to, message: PeerMessage::Pull { token } };
    assert_eq!(bench.write(assign(session, 1, n(1, 0))), [pull(OTHER)]);
    assert_eq!(bench.step(Input::PeerReplaced(OTHER)), [pull(donor)]);
}

#[test]
fn a_donor_that_has_left_the_view_is_not_asked() {
    let (mut bench, session) = Bench::serving();
    bench.leader(ToMember::Learn { from: ReplicaId(3), behind: Lsn(bench.lsn) });
    bench.commit(Body::NewView(View { members: vec![OTHER, ME], ..view(2) }));
    let token = Token { shard: SHARD, session, seq: 1 };
    let pull = || Output::ToPeer { to: OTHER, message: PeerMessage::Pull { token } };
    assert_eq!(bench.write(assign(session, 1, n(1, 0))), [pull()]);
    assert_eq!(bench.step(Input::PeerReplaced(OTHER)), [pull()]);
}
