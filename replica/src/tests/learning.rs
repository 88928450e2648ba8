//! A replica that catches up with a member, and records that an entry numbers and that are not here.

use super::*;

/// As whom the other one is known.
pub const OTHER: ReplicaId = ReplicaId(1);

pub fn peer(message: PeerMessage) -> Input {
    Input::Peer { from: OTHER, message }
}

/// Carries what the learner and the member say to each other until neither has anything to say; the rest is the learner's.
pub fn copy(learner: &mut Bench, member: &mut Bench, mut said: Vec<Output>) -> Vec<Output> {
    let mut rest = Vec::new();
    while !said.is_empty() {
        let mut answers = Vec::new();
        for output in said {
            match output {
                Output::ToPeer { to, message } => {
                    assert_eq!(to, OTHER);
                    answers.extend(member.step(peer(message)));
                    answers.extend(member.fetch());
                }
                other => rest.push(other),
            }
        }
        said = Vec::new();
        for answer in answers {
            match answer {
                Output::ToPeer { message, .. } => {
                    said.extend(learner.step(peer(message)));
                    // It looks what it has already.
                    said.extend(learner.fetch());
                }
                other => panic!("a member that helps says {other:?}"),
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
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    // Clients that append meanwhile are to come again.
    let (token, why) = (Token { shard: SHARD, session, seq: 9 }, AppendRefusal::NotReady);
    assert_eq!(learner.append(session, 9, "x"), [answer(Answer::AppendRefused { token, member: ME, why })]);
    let rest = copy(&mut learner, &mut member, said);
    assert!(rest.iter().all(|output| *output == to_leader(1, ToLeader::Learning)), "{rest:?}");
    learner.fence();
    let told = learner.fence();
    assert!(told.contains(&to_leader(1, ToLeader::Learned { upto })), "{told:?}");
    assert_eq!((learner.records.len(), &learner.records), (5, &member.records));
    // It may be the only one that has everything when the next leader has somebody copy.
    let ask = PeerMessage::CopyFrom { copy: 1, behind: upto, runs: vec![] };
    let taught = learner.step(peer(ask));
    assert!(matches!(&taught[..], [Output::ToPeer { message: PeerMessage::CopyState { .. }, .. }]), "{taught:?}");

    let not_ready = learner.read(n(1, 0));
    assert!(matches!(
        &not_ready[..],
        [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }]
    ));
    learner.lsn = upto.0;
    learner.commit(Body::NewView(view(2)));
    assert_eq!(learner.read(n(1, 3)), [record(n(1, 3), "p3")]);
    // A retry is answered as everywhere.
    let run = Assign::one(Token { shard: SHARD, session, seq: 2 }, COLOR, n(1, 1), 1);
    let settled = Appended { members: vec![ME], view: view(2), settled: true, runs: vec![run], voids: vec![] };
    assert_eq!(learner.append(session, 2, "p1"), [answer(Answer::Appended(settled))]);
    // What was to come again comes first.
    let refused = Answer::AppendRefused { token: Token { seq: 10, ..token }, member: ME, why };
    assert_eq!(learner.append(session, 10, "y"), [answer(refused)]);
    assert_eq!([(9, "x"), (10, "y")].map(|(seq, payload)| learner.append(session, seq, payload)), [vec![], vec![]]);
}

#[test]
fn a_member_waits_until_it_knows_enough() {
    let (mut member, session) = Bench::serving();
    member.append(session, 1, "a");
    member.fence();
    member.write(assign(session, 1, n(1, 0)));
    member.fence();
    let ask = PeerMessage::CopyFrom { copy: 1, behind: Lsn(member.lsn), runs: vec![] };
    assert_eq!(member.step(peer(ask)), []);
    let outputs = member.commit_all();
    let upto = Lsn(member.lsn);
    let told = outputs.iter().any(
        |output| matches!(output, Output::ToPeer { message: PeerMessage::CopyState { same: Lsn(0), upto: at, .. }, .. } if *at == upto),
    );
    assert!(told, "{outputs:?}");
}

#[test]
fn what_differs_is_taken_back_and_staged_again() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    settled(&mut member, session, 2);
    for (seq, payload, counter) in [(1, "p0", 0), (2, "p1", 1)] {
        learner.settle(session, seq, payload, n(1, counter));
    }
    let same = Lsn(learner.lsn);
    // An entry that reached this one only, and one that the others went on with.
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
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, said);
    let truncated = learner.written.iter().any(|what| matches!(what, Persist::Truncate { upto, .. } if *upto == same));
    assert!(truncated, "{:?}", learner.written);
    learner.fence();
    let told = learner.fence();
    let upto = Lsn(member.lsn);
    assert!(told.contains(&to_leader(2, ToLeader::Learned { upto })), "{told:?}");
    assert_eq!(learner.records, member.records);

    // After a crash it is as far. What it had staged was passed over by a later append of its session.
    let mut learner = learner.restart();
    let report = learner.seal(3);
    assert_eq!((report.last, report.commit), ((Epoch(2), upto), upto));
    assert_eq!(report.staged, []);
    assert_eq!(report.colors.iter().map(|end| end.end).collect::<Vec<_>>(), [n(2, 1)]);
}

#[test]
fn only_what_is_missing_is_copied_and_what_was_trimmed_is_not() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    settled(&mut member, session, 6);
    for counter in 0..3 {
        learner.settle(session, u64::from(counter) + 1, &format!("p{counter}"), n(1, counter));
    }
    member.commit(Body::Trim { color: COLOR, upto: n(1, 3) });
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, said);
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
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, said);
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
    // One who does not know it any more may have it under its number.
    let read = PeerMessage::CopyRead { copy: 0, color: COLOR, from: n(1, 0), upto: n(1, 1) };
    let ask = |message| Output::ToPeer { to: OTHER, message };
    assert_eq!(bench.step(peer(PeerMessage::NotHere { token })), [ask(read)]);
    let none = PeerMessage::Copied { copy: 0, color: COLOR, records: vec![], covered: n(1, 1), condition: None };
    assert_eq!(bench.step(peer(none)), [], "not at once: there may be nobody who has it");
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
    let told = bench.fence();
    assert!(told.contains(&to_leader(1, ToLeader::Acked(Lsn(bench.lsn)))), "{told:?}");
    assert!(matches!(bench.entries.last().map(|entry| &entry.body), Some(Body::CloseSession(_))));
    assert_eq!(bench.replica.next_deadline(), None);
}

#[test]
fn an_entry_is_not_taken_where_the_store_refuses_its_records() {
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
    let told = bench.fence();
    assert!(told.contains(&to_leader(1, ToLeader::Acked(Lsn(bench.lsn)))), "{told:?}");
}

#[test]
fn with_another_view_its_members_are_asked_for_what_an_entry_waits_for() {
    let (mut bench, session) = Bench::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    let pull = |to| Output::ToPeer { to, message: PeerMessage::Pull { token } };
    assert_eq!(bench.write(assign(session, 1, n(1, 0))), [pull(OTHER)]);
    // The one who was asked is gone for good, and nobody says so but the view.
    let joined = ReplicaId(77);
    let view = View { number: ViewNumber(9), members: vec![ME, joined] };
    assert_eq!(bench.write(Body::NewView(view)), [pull(joined)]);
}

#[test]
fn one_that_knows_the_number_gives_the_records_and_says_when_they_are_settled() {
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
fn a_new_view_says_again_what_is_settled() {
    let (mut bench, session) = Bench::serving();
    bench.settle(session, 1, "a", n(1, 0));
    let run = Assign::one(Token { shard: SHARD, session, seq: 1 }, COLOR, n(1, 0), 1);
    let settled = Appended { members: vec![ME], view: view(2), settled: true, runs: vec![run], voids: vec![] };
    assert_eq!(bench.commit(Body::NewView(view(2))), [answer(Answer::Appended(settled))]);
    assert_eq!(bench.commit(Body::NewView(view(2))), [], "the same view under another leader");
}

#[test]
fn a_report_that_is_asked_for_again_counts_only_what_is_durable() {
    let (mut bench, session) = Bench::serving();
    bench.append(session, 1, "a");
    bench.fence();
    let durable = Lsn(bench.lsn);
    bench.write(assign(session, 1, n(1, 0)));
    let told = bench.leader(ToMember::Seal);
    let [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. })] = &told[..] else {
        panic!("{told:?}")
    };
    assert_eq!((report.last, &report.entries[..]), ((Epoch(1), durable), &[][..]));
    assert!(bench.fence().contains(&to_leader(1, ToLeader::Acked(durable.next()))));
    let told = bench.leader(ToMember::Seal);
    let [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. })] = &told[..] else {
        panic!("{told:?}")
    };
    assert_eq!((report.last, report.entries.len()), ((Epoch(1), durable.next()), 1));
}

#[test]
fn what_the_store_had_no_room_for_is_asked_for_again_after_a_moment() {
    let (mut member, session) = Bench::serving();
    settled(&mut member, session, 3);
    let upto = Lsn(member.lsn);
    let mut learner = Bench::fresh();
    learner.seal(1);
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    copy(&mut learner, &mut member, said);
    for what in &mut learner.written {
        if let Persist::Copy { records, .. } = what {
            records.clear();
        }
    }
    learner.step(Input::CopyRefused);
    let told = [learner.fence(), learner.fence()].concat();
    assert!(!told.contains(&to_leader(1, ToLeader::Learned { upto })) && learner.checkpoint.is_none(), "{told:?}");

    assert_eq!(learner.step(Input::Tick), []);
    learner.now = learner.replica.next_deadline().unwrap();
    let said = learner.step(Input::Tick);
    copy(&mut learner, &mut member, said);
    let told = [learner.fence(), learner.fence()].concat();
    assert!(told.contains(&to_leader(1, ToLeader::Learned { upto })), "{told:?}");
    assert_eq!(learner.records, member.records);
}

#[test]
fn a_learner_without_room_gives_up_what_it_has_staged() {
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
    assert_eq!(learner.fence(), [], "the one that was on its way is not reported");
}

#[test]
fn a_learner_tells_a_client_whose_session_was_closed_meanwhile() {
    let ((mut member, session), (mut learner, _)) = (Bench::serving(), Bench::serving());
    member.commit(Body::CloseSession(session));
    learner.append(session, 1, "one");
    learner.fence();
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let told = copy(&mut learner, &mut member, said);
    assert!(told.contains(&refused(session, 1, AppendRefusal::SessionExpired)), "{told:?}");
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
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, said);
    assert_eq!(learner.replica.summary().staged, 0);
}

#[test]
fn what_an_earlier_copy_left_here_is_not_written_again() {
    let (mut member, session) = Bench::serving();
    settled(&mut member, session, 5);
    let mut learner = Bench::fresh();
    learner.seal(1);
    let mut copies = Vec::new();
    for epoch in [2, 3] {
        // The records are there, and what says so is not: another leader had it begin again.
        let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
        copy(&mut learner, &mut member, said);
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
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    copy(&mut learner, &mut member, said);
    learner.fence();
    let told = learner.step(Input::CheckpointRefused);
    assert!(matches!(&told[..], [Output::Stopped(_)]), "{told:?}");
}

#[test]
fn a_checkpoint_of_before_is_not_taken_for_the_copied_one() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    member.commit(Body::CloseSession(session));
    let upto = Lsn(member.lsn);
    learner.step(Input::CheckpointWanted);
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    copy(&mut learner, &mut member, said);
    assert_eq!(learner.written.len(), 2);
    // The first of them alone.
    learner.durable += 1;
    let first = learner.durable;
    learner.written.remove(0);
    assert_eq!(learner.step(Input::Durable { upto: first }), []);
    assert_eq!(learner.fence(), [to_leader(1, ToLeader::Learned { upto })]);
}

#[test]
fn what_is_taken_back_after_a_restart_is_dropped_as_its_digest_is_not_known() {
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
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, said);
    let token = Token { shard: SHARD, session, seq: 1 };
    assert!(rest.contains(&Output::DropStaged(vec![token])), "{rest:?}");
    assert_eq!(learner.fence(), [to_leader(2, ToLeader::Learned { upto: Lsn(member.lsn) })]);
}

#[test]
fn what_was_copied_over_is_not_staged_after_a_crash() {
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
fn what_is_taken_back_before_it_is_durable_is_not_acknowledged() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    member.commit(Body::NewView(view(2)));
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    // It crossed with an entry that is not durable, and not the member's.
    learner.write(Body::CloseSession(session));
    learner.write(Body::CloseSession(session));
    copy(&mut learner, &mut member, said);
    let told = [learner.fence(), learner.fence()].concat();
    let acked =
        |output: &Output| matches!(output, Output::ToLeader(LeaderEnvelope { message: ToLeader::Acked(_), .. }));
    assert!(!told.iter().any(acked), "{told:?}");
}

#[test]
fn what_is_settled_on_all_shards_waits_for_the_entries_that_it_counts_on() {
    let wide = Color::new(Position(0), true, 1).unwrap();
    let (mut bench, session) = Bench::serving();
    let commit = Lsn(bench.lsn + 1);
    bench.leader(ToMember::Stable { upto: vec![(wide, n(1, 9))], commit });
    assert_eq!(bench.replica.stable(wide), SeqNum::MIN);
    bench.commit(Body::CloseSession(session));
    assert_eq!(bench.replica.stable(wide), n(1, 9));
}

#[test]
fn what_was_staged_in_a_session_that_is_taken_back_is_dropped() {
    let (mut member, _) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    // A session that only the learner has heard of, and an append in it.
    learner.write(Body::OpenSession { nonce: Uuid::from_u128(9) });
    let session = SessionId { epoch: Epoch(1), lsn: Lsn(learner.lsn) };
    let append = make(session, 1, &["a"]);
    learner.append(session, 1, "a");
    learner.fence();
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, said);
    assert!(rest.contains(&Output::DropStaged(vec![append.token()])), "{rest:?}");
}

#[test]
fn a_view_of_the_past_lets_nobody_in() {
    let (mut member, session) = Bench::serving();
    let (mut learner, _) = Bench::serving();
    // The learner has an old view's entry that it does not know to be committed.
    learner.write(Body::NewView(view(2)));
    learner.fence();
    member.commit(Body::NewView(view(2)));
    member.commit(Body::CloseSession(session));
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, said);
    learner.fence();
    let not_ready = learner.read(n(1, 0));
    assert!(matches!(
        &not_ready[..],
        [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }]
    ));
}

fn is_turned_away(answers: &[Output]) -> bool {
    matches!(answers, [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }])
}

#[test]
fn one_that_went_down_outside_the_view_serves_nobody_either() {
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
fn one_whose_log_says_that_it_is_no_member_serves_nobody_after_a_restart() {
    let body = Body::NewView(View { number: ViewNumber(2), members: vec![OTHER] });
    let entries = vec![Entry { lsn: Lsn(1), epoch: Epoch(1), body }];
    let mut bench = Bench::over(Recovered { entries, ..Recovered::default() });
    assert!(is_turned_away(&bench.read(n(1, 0))));
}

#[test]
fn one_that_learns_that_it_was_dropped_turns_away_who_waits() {
    let (mut bench, session) = Bench::serving();
    bench.settle(session, 1, "a", n(1, 0));
    bench.ask(Request::Read { id: 9, color: COLOR, number: n(1, 0), wait_micros: SECOND });
    bench.ask(Request::Subscribe { id: 10, color: COLOR, tag: None, from: n(1, 1), credit: 100 });
    let told = bench.commit(Body::NewView(View { number: ViewNumber(2), members: vec![OTHER] }));
    let turned_away = told.iter().filter(|output| is_turned_away(std::slice::from_ref(*output)));
    assert_eq!(turned_away.count(), 2, "{told:?}");
    assert_eq!(bench.fetch(), []);
}

#[test]
fn one_that_copied_what_a_newer_leader_wrote_passes_by_what_the_old_one_says() {
    let (mut member, session) = Bench::serving();
    member.seal(2);
    member.commit(Body::NewView(view(2)));
    let mut learner = Bench::fresh();
    learner.seal(1);
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(0) });
    copy(&mut learner, &mut member, said);
    learner.fence();
    learner.fence();
    learner.lsn = member.lsn;
    assert_eq!((learner.write(Body::CloseSession(session)), learner.written.len()), (vec![], 0));
    assert_eq!(learner.replica.summary().stopped, None);
}

#[test]
fn what_is_taken_back_is_reported_once_it_is_durable() {
    let (mut member, _) = Bench::serving();
    let (mut learner, session) = Bench::serving();
    member.commit(Body::NewView(view(2)));
    member.know_color();
    learner.append(session, 1, "mine");
    learner.write(assign(session, 1, n(1, 0)));
    let said = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, said);
    let told = learner.leader(ToMember::Seal);
    let [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. })] = &told[..] else {
        panic!("{told:?}")
    };
    assert_eq!(report.staged, []);
    let mine = staged_of(&make(session, 1, &["mine"]));
    assert!(learner.fence().contains(&to_leader(1, ToLeader::Persisted(vec![mine]))));
}

#[test]
fn a_session_that_is_closed_before_it_is_told_is_not_waited_for() {
    let (mut bench, _) = Bench::serving();
    let nonce = Uuid::from_u128(5);
    let ask = Request::OpenSession { id: 4, shard: SHARD, nonce };
    let asked = to_leader(1, ToLeader::OpenSession { nonce });
    assert_eq!(bench.ask(ask.clone()), std::slice::from_ref(&asked));
    bench.write(Body::OpenSession { nonce });
    let session = SessionId { epoch: Epoch(1), lsn: Lsn(bench.lsn) };
    assert!(is_turned_away(&bench.commit(Body::CloseSession(session))));
    assert_eq!(bench.ask(ask), [asked], "it is asked for anew");
}

#[test]
fn of_a_long_backlog_only_the_start_is_asked_for_again() {
    let (mut bench, session) = Bench::serving();
    let pulls = |said: &[Output]| {
        said.iter().filter(|it| matches!(it, Output::ToPeer { message: PeerMessage::Pull { .. }, .. })).count()
    };
    assert_eq!(pulls(&bench.write(Body::Assign(vec![conditions::run(session, 1, 4000, n(1, 0))]))), 4000);
    bench.now = bench.now.after(200_000);
    assert_eq!(pulls(&bench.step(Input::Tick)), 1024);
    let said = bench.step(peer(PeerMessage::NotHere { token: conditions::token(session, 4000) }));
    let message = PeerMessage::CopyRead { copy: 0, color: COLOR, from: n(1, 3999), upto: n(1, 4000) };
    assert_eq!(said, [Output::ToPeer { to: OTHER, message }]);
}

#[test]
fn one_that_has_nothing_to_copy_pulls_from_its_donor_too() {
    let (mut bench, session) = Bench::serving();
    let donor = ReplicaId(3);
    bench.commit(Body::NewView(View { members: vec![ReplicaId(1), ME, donor], ..view(2) }));
    bench.leader(ToMember::Learn { from: donor, behind: Lsn(bench.lsn) });
    let message = PeerMessage::Pull { token: Token { shard: SHARD, session, seq: 1 } };
    assert_eq!(bench.write(assign(session, 1, n(1, 0))), [Output::ToPeer { to: donor, message }]);
}
