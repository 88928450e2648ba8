//! Catching up from a member, and pulling the missing records of an entry.

use super::*;

/// The id that the learner and the member each use for the other.
pub const OTHER: ReplicaId = ReplicaId(1);

pub fn peer(message: PeerMessage) -> Input {
    Input::Peer { from: OTHER, message }
}

/// Relays messages between the learner and the member until both are idle. Returns the learner's other outputs.
pub fn copy(learner: &mut Harness, member: &mut Harness, mut sent: Vec<Output>) -> Vec<Output> {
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

fn is_truncating(harness: &Harness) -> bool {
    harness.written.iter().any(|write| matches!(write, Persist::Truncate { .. }))
}

fn settle_records(member: &mut Harness, session: SessionId, upto: u32) {
    for counter in 0..upto {
        member.settle(session, u64::from(counter) + 1, &format!("p{counter}"), n(1, counter));
    }
}

#[test]
fn a_fresh_replica_copies_the_settled_state_and_serves_once_it_is_in_the_view() {
    let (mut member, session) = Harness::serving();
    settle_records(&mut member, session, 5);
    member.append(session, 9, "staged here, and not there");
    member.sync();
    let upto = Lsn(member.lsn);

    let mut learner = Harness::fresh();
    learner.seal(1);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    // Clients that append meanwhile must retry.
    let token = Token { shard: SHARD, session, seq: 9 };
    let why = AppendRefusal::NotReady;
    assert_eq!(learner.append(session, 9, "x"), [answer(Answer::AppendRefused { token, member: ME, why })]);
    let rest = copy(&mut learner, &mut member, sent);
    assert!(rest.iter().all(|output| *output == to_leader(1, ToLeader::Learning)), "{rest:?}");
    learner.sync();
    let emitted = learner.sync();
    assert!(emitted.contains(&to_leader(1, ToLeader::Learned { upto })), "{emitted:?}");
    assert_eq!((learner.records.len(), &learner.records), (5, &member.records));
    // It may have the only complete copy when the next leader needs a donor.
    let ask = PeerMessage::CopyFrom { copy: 1, behind: upto, runs: vec![] };
    let snapshot = learner.step(peer(ask));
    assert!(
        matches!(&snapshot[..], [_offer, Output::ToPeer { message: PeerMessage::CopyState { .. }, .. }]),
        "{snapshot:?}"
    );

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
    let (mut member, session) = Harness::serving();
    member.append(session, 1, "a");
    member.sync();
    member.write(assign(session, 1, n(1, 0)));
    member.sync();
    let ask = PeerMessage::CopyFrom { copy: 1, behind: Lsn(member.lsn), runs: vec![] };
    assert_eq!(member.step(peer(ask)), []);
    let outputs = member.commit_all();
    let upto = Lsn(member.lsn);
    let is_snapshot = |output: &Output| match output {
        Output::ToPeer { message: PeerMessage::CopyState { same: Lsn(0), upto: at, .. }, .. } => *at == upto,
        _ => false,
    };
    assert!(outputs.iter().any(is_snapshot), "{outputs:?}");
}

#[test]
fn diverging_entries_are_truncated() {
    let (mut member, session) = Harness::serving();
    let (mut learner, _) = Harness::serving();
    settle_records(&mut member, session, 2);
    for (seq, payload, counter) in [(1, "p0", 0), (2, "p1", 1)] {
        learner.settle(session, seq, payload, n(1, counter));
    }
    let common_end = Lsn(learner.lsn);
    // One entry reached only the learner, and the others continued with a different one.
    learner.append(session, 3, "mine");
    learner.sync();
    learner.write(assign(session, 3, n(1, 2)));
    learner.sync();
    member.seal(2);
    member.commit(Body::NewView(view(2)));
    member.append(session, 4, "theirs");
    member.sync();
    member.commit(Body::EpochEnd { color: COLOR, end: n(1, 2), next: Epoch(2) });
    member.commit(assign(session, 4, n(2, 0)));

    let report = learner.seal(2);
    assert_eq!(report.last, (Epoch(1), common_end.next()));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, sent);
    let truncated =
        learner.written.iter().any(|write| matches!(write, Persist::Truncate { upto, .. } if *upto == common_end));
    assert!(truncated, "{:?}", learner.written);
    learner.sync();
    let emitted = learner.sync();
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
    let (mut member, session) = Harness::serving();
    let (mut learner, _) = Harness::serving();
    settle_records(&mut member, session, 6);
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
            |write| if let Persist::Copy { first, records, .. } = write { Some((*first, records.len())) } else { None },
        )
        .collect();
    assert_eq!(copies, [(n(1, 4), 2)]);
    let rest = [rest, learner.sync()].concat();
    assert!(rest.contains(&Output::Trim { color: COLOR, upto: n(1, 3) }), "{rest:?}");
}

#[test]
fn a_learner_with_a_different_history_stops() {
    let (mut member, session) = Harness::serving();
    settle_records(&mut member, session, 2);
    let mut learner = Harness::fresh();
    learner.seal(7);
    learner.commit(Body::NewView(view(1)));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, sent);
    let stopped = |output: &Output| matches!(output, Output::Stopped(why) if why.contains("has a different history"));
    assert!(rest.iter().any(stopped), "{rest:?}");
}

#[test]
fn an_entry_waits_for_the_records_that_it_numbers() {
    let (mut harness, session) = Harness::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    let pull = Output::ToPeer { to: OTHER, message: PeerMessage::Pull { token } };
    assert_eq!(harness.write(assign(session, 1, n(1, 0))), std::slice::from_ref(&pull));
    assert_eq!(harness.write(Body::CloseSession(SessionId { epoch: Epoch(1), lsn: Lsn(99) })), []);
    assert_eq!((harness.sync(), harness.written.len()), (vec![], 0), "nothing is persisted, nothing acknowledged");
    // A peer that has forgotten the token may still have the records under their numbers.
    let read = PeerMessage::CopyRead { copy: 0, color: COLOR, from: n(1, 0), upto: n(1, 1) };
    let ask = |message| Output::ToPeer { to: OTHER, message };
    assert_eq!(harness.step(peer(PeerMessage::NotHere { token })), [ask(read)]);
    let none = PeerMessage::Copied { copy: 0, color: COLOR, records: vec![], covered: n(1, 1), condition: None };
    assert_eq!(harness.step(peer(none)), [], "no immediate retry, since no member may have it");
    assert_eq!(harness.step(Input::PeerReplaced(OTHER)), std::slice::from_ref(&pull));
    // An unanswered pull is retried.
    let at = harness.replica.next_deadline().unwrap();
    assert_eq!(harness.step(Input::Tick), [], "not yet");
    harness.now = at;
    assert_eq!(harness.step(Input::Tick), [pull]);
    assert!(harness.replica.next_deadline().is_some_and(|next| next > at));
    let record = new_append(session, 1, &["a"]).records()[0].clone();
    harness.step(peer(PeerMessage::Copied {
        copy: 0,
        color: COLOR,
        records: vec![(n(1, 0), record)],
        covered: n(1, 1),
        condition: None,
    }));
    assert_eq!(harness.written.len(), 1, "the store may still refuse the records");
    harness.sync();
    let emitted = harness.sync();
    assert!(emitted.contains(&to_leader(1, ToLeader::Acked(Lsn(harness.lsn)))), "{emitted:?}");
    assert!(matches!(harness.entries.last().map(|entry| &entry.body), Some(Body::CloseSession(_))));
    assert_eq!(harness.replica.next_deadline(), None);
}

#[test]
fn an_entry_stays_blocked_if_the_store_refuses_its_records() {
    let (mut harness, session) = Harness::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    harness.write(assign(session, 1, n(1, 0)));
    let append = Arc::new(new_append(session, 1, &["a"]));
    harness.step(peer(PeerMessage::Pulled(Arc::clone(&append))));
    // A refused write is treated as completed.
    assert!(matches!(harness.written.pop(), Some(Persist::Stage(_))));
    harness.durable += 1;
    harness.step(Input::StageRefused(token));
    assert_eq!((harness.sync(), harness.written.len()), (vec![], 0), "the entry would number missing records");
    // The records are pulled again, and the store may have space by then.
    assert!(harness.replica.is_waiting_for_records() && harness.replica.may_write_checkpoint());
    harness.now = harness.replica.next_deadline().unwrap();
    let pull = Output::ToPeer { to: OTHER, message: PeerMessage::Pull { token } };
    assert_eq!(harness.step(Input::Tick), [pull]);
    harness.step(peer(PeerMessage::Pulled(append)));
    harness.sync();
    let emitted = harness.sync();
    assert!(emitted.contains(&to_leader(1, ToLeader::Acked(Lsn(harness.lsn)))), "{emitted:?}");
}

#[test]
fn the_appends_of_a_session_are_pulled_as_soon_as_its_opening_is_unblocked() {
    let (mut harness, first) = Harness::serving();
    let alive = ReplicaId(77);
    harness.commit(Body::NewView(View { number: ViewNumber(9), members: vec![OTHER, ME, alive] }));
    harness.write(assign(first, 1, n(1, 0)));
    harness.write(Body::OpenSession { nonce: Uuid::from_u128(2) });
    let second = SessionId { lsn: Lsn(harness.lsn), ..first };
    harness.write(assign(second, 1, n(1, 1)));
    harness.write(assign(second, 2, n(1, 2)));
    let pull = |session, seq| Output::ToPeer {
        to: alive,
        message: PeerMessage::Pull { token: Token { shard: SHARD, session, seq } },
    };
    harness.now = harness.replica.next_deadline().unwrap();
    assert_eq!(harness.step(Input::Tick), [pull(first, 1)]);

    let message = PeerMessage::Pulled(Arc::new(new_append(first, 1, &["a"])));
    harness.step(Input::Peer { from: alive, message });
    let mut outputs = harness.sync();
    outputs.retain(|output| matches!(output, Output::ToPeer { .. }));
    assert_eq!(outputs, [pull(second, 1), pull(second, 2)]);
}

#[test]
fn a_blocked_entry_pulls_from_the_members_of_a_new_view() {
    let (mut harness, session) = Harness::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    let pull = |to| Output::ToPeer { to, message: PeerMessage::Pull { token } };
    assert_eq!(harness.write(assign(session, 1, n(1, 0))), [pull(OTHER)]);
    // The peer has failed permanently, and only the new view shows that.
    let joined = ReplicaId(77);
    let view = View { number: ViewNumber(9), members: vec![ME, joined] };
    assert_eq!(harness.write(Body::NewView(view)), [pull(joined)]);
}

#[test]
fn a_donor_serves_a_numbered_append_and_acknowledges_it_when_settled() {
    let (mut harness, session) = Harness::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    harness.append(session, 1, "a");
    harness.sync();
    harness.write(assign(session, 1, n(1, 0)));
    harness.sync();
    assert_eq!(harness.step(peer(PeerMessage::Pull { token })), []);
    let append = Arc::new(new_append(session, 1, &["a"]));
    assert_eq!(harness.fetch(), [Output::ToPeer { to: OTHER, message: PeerMessage::Pulled(append) }]);
    assert_eq!(harness.commit_all(), [appended(session, 1, n(1, 0), true)], "the peer may not reach the client");
}

#[test]
fn a_new_view_resends_settled_acknowledgements() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    let run = Assign::one(Token { shard: SHARD, session, seq: 1 }, COLOR, n(1, 0), 1);
    let settled = Appended { members: vec![ME], view: view(2), settled: true, runs: vec![run], voids: vec![] };
    let resent = [answer(Answer::Appended(settled))];
    assert_eq!(harness.commit(Body::NewView(view(2))), resent);
    assert_eq!(harness.commit(Body::NewView(view(2))), resent, "the same view under another leader");
}

#[test]
fn a_repeated_report_includes_only_durable_entries() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.sync();
    let durable = Lsn(harness.lsn);
    harness.write(assign(session, 1, n(1, 0)));
    let emitted = harness.leader(ToMember::Seal);
    let [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. })] = &emitted[..] else {
        panic!("{emitted:?}")
    };
    assert_eq!((report.last, &report.entries[..]), ((Epoch(1), durable), &[][..]));
    assert!(harness.sync().contains(&to_leader(1, ToLeader::Acked(durable.next()))));
    let emitted = harness.leader(ToMember::Seal);
    let [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. })] = &emitted[..] else {
        panic!("{emitted:?}")
    };
    assert_eq!((report.last, report.entries.len()), ((Epoch(1), durable.next()), 1));
}

#[test]
fn records_refused_for_lack_of_space_are_requested_again_after_a_delay() {
    let (mut member, session) = Harness::serving();
    settle_records(&mut member, session, 3);
    let upto = Lsn(member.lsn);
    let mut learner = Harness::fresh();
    learner.seal(1);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    copy(&mut learner, &mut member, sent);
    for write in &mut learner.written {
        if let Persist::Copy { records, .. } = write {
            records.clear();
        }
    }
    learner.step(Input::CopyRefused);
    let emitted = [learner.sync(), learner.sync()].concat();
    assert_eq!(emitted, [], "a refused write is not progress");
    assert_eq!(learner.replica.commit(), Lsn(0), "the snapshot is not installed");

    assert_eq!(learner.step(Input::Tick), []);
    learner.now = learner.replica.next_deadline().unwrap();
    let sent = learner.step(Input::Tick);
    copy(&mut learner, &mut member, sent);
    let emitted = [learner.sync(), learner.sync()].concat();
    assert!(emitted.contains(&to_leader(1, ToLeader::Learned { upto })), "{emitted:?}");
    assert!(emitted.contains(&to_leader(1, ToLeader::Learning)), "{emitted:?}");
    assert_eq!(learner.records, member.records);
}

#[test]
fn a_learner_without_space_applies_the_trims_of_its_donor_once() {
    let (mut member, session) = Harness::serving();
    let (mut learner, _) = Harness::serving();
    settle_records(&mut member, session, 5);
    settle_records(&mut learner, session, 3);
    member.commit(Body::Trim { color: COLOR, upto: n(1, 2) });
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let trim = Output::Trim { color: COLOR, upto: n(1, 2) };
    assert!(!copy(&mut learner, &mut member, sent).contains(&trim));
    learner.written.clear();
    assert_eq!(learner.step(Input::CopyRefused), [trim]);
    assert_eq!(learner.step(Input::CopyRefused), []);
    assert!(matches!(learner.written[..], [Persist::Checkpoint { upto, .. }] if upto == Lsn(learner.lsn)));

    // Its last view includes it, but its store lacks records that its log has not trimmed.
    learner.sync();
    let refusal = learner.restart().read(n(1, 0));
    assert!(matches!(refusal[..], [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }]));
}

#[test]
fn no_append_stays_staged_after_one_that_a_truncation_drops() {
    let (mut member, session) = Harness::serving();
    let (mut learner, _) = Harness::serving();
    learner.append(session, 1, "numbered here alone");
    learner.append(session, 2, "behind it");
    learner.sync();
    learner.write(assign(session, 1, n(1, 0)));
    learner.sync();
    let mut learner = learner.restart();
    member.seal(2);
    member.commit(Body::NewView(view(2)));
    assert_eq!(learner.seal(2).staged.len(), 1);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, sent);
    assert_eq!(learner.replica.summary().staged, 0);
}

/// A new member may have copied this log before the entry arrived.
#[test]
fn an_earlier_leaders_entry_is_acknowledged_only_after_its_commit() {
    let (mut member, session) = Harness::serving();
    member.append(session, 1, "one");
    member.sync();
    member.seal(2);
    let commit = Lsn(member.lsn);
    member.lsn += 1;
    let entry = Entry { lsn: Lsn(member.lsn), epoch: Epoch(1), body: assign(session, 1, n(1, 0)) };
    member.leader(ToMember::Entries { entries: vec![Arc::new(entry)], commit });
    assert_eq!(member.sync(), [to_leader(2, ToLeader::Acked(commit.next()))]);
    assert_eq!(member.append(session, 1, "one"), []);
    let emitted = member.commit(Body::NewView(view(1)));
    let is_settled = |it: &Output| matches!(it, Output::Answer { answer: Answer::Appended(it), .. } if it.settled);
    assert!(emitted.iter().any(is_settled), "{emitted:?}");
}

#[test]
fn records_of_an_earlier_copy_are_not_written_again() {
    let (mut member, session) = Harness::serving();
    settle_records(&mut member, session, 5);
    let mut learner = Harness::fresh();
    learner.seal(1);
    let mut copies = Vec::new();
    for epoch in [2, 3] {
        // The records are stored but the checkpoint is not, and a new leader restarts the copy.
        let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
        copy(&mut learner, &mut member, sent);
        copies.push(learner.written.iter().filter(|write| matches!(write, Persist::Copy { .. })).count());
        learner.written.retain(|write| !matches!(write, Persist::Checkpoint { .. }));
        learner.sync();
        if epoch == 2 {
            learner.records.remove(&(COLOR, n(1, 3)));
            learner = learner.restart();
            learner.seal(epoch);
        }
    }
    assert_eq!(copies, [1, 1], "the second copy writes only the missing record");
    assert_eq!(learner.records, member.records);
}

#[test]
fn a_learner_without_space_for_its_state_stops() {
    let (mut member, session) = Harness::serving();
    settle_records(&mut member, session, 3);
    let upto = Lsn(member.lsn);
    let mut learner = Harness::fresh();
    learner.seal(1);
    assert_eq!(learner.step(Input::CheckpointRefused), [], "any other checkpoint is retried");
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: upto });
    copy(&mut learner, &mut member, sent);
    learner.sync();
    let emitted = learner.step(Input::CheckpointRefused);
    assert!(matches!(&emitted[..], [Output::Stopped(_)]), "{emitted:?}");
}

#[test]
fn an_earlier_checkpoint_is_not_mistaken_for_the_copied_one() {
    let (mut member, session) = Harness::serving();
    let (mut learner, _) = Harness::serving();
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
    assert_eq!(learner.sync(), [to_leader(1, ToLeader::Learned { upto })]);
}

#[test]
fn a_copied_append_is_not_staged_after_a_crash() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.step(Input::CheckpointWanted);
    harness.sync();
    let append = new_append(session, 1, &["a"]);
    let recovered =
        Recovered { checkpoint: harness.checkpoint.clone(), staged: vec![staged_of(&append)], ..Recovered::default() };
    let (_, outputs) = Replica::restore(ME, SHARD, recovered).unwrap();
    assert_eq!(outputs, [Output::DropStaged(vec![append.token()])]);
}

#[test]
fn an_entry_truncated_before_it_is_durable_is_not_acknowledged() {
    let (mut member, session) = Harness::serving();
    let (mut learner, _) = Harness::serving();
    member.commit(Body::NewView(view(2)));
    // An entry that is not durable, and that the member lacks.
    learner.write(Body::CloseSession(session));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, sent);
    assert!(is_truncating(&learner));
    let emitted = [learner.sync(), learner.sync()].concat();
    let acked =
        |output: &Output| matches!(output, Output::ToLeader(LeaderEnvelope { message: ToLeader::Acked(_), .. }));
    assert!(!emitted.iter().any(acked), "{emitted:?}");
}

#[test]
fn a_stable_mark_waits_for_the_commit_announced_with_it() {
    let wide = Color::new(Position(0), true, 1).unwrap();
    let (mut harness, session) = Harness::serving();
    let commit = Lsn(harness.lsn + 1);
    harness.leader(ToMember::Stable { upto: vec![(wide, n(1, 9))], commit });
    assert_eq!(harness.replica.stable(wide), SeqNum::MIN);
    harness.commit(Body::CloseSession(session));
    assert_eq!(harness.replica.stable(wide), n(1, 9));
}

#[test]
fn the_staged_appends_of_a_truncated_session_are_dropped() {
    let (mut member, _) = Harness::serving();
    let (mut learner, _) = Harness::serving();
    // A session that only the learner knows, and an append in it.
    learner.write(Body::OpenSession { nonce: Uuid::from_u128(9) });
    let session = SessionId { epoch: Epoch(1), lsn: Lsn(learner.lsn) };
    let append = new_append(session, 1, &["a"]);
    learner.append(session, 1, "a");
    learner.sync();
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    let rest = copy(&mut learner, &mut member, sent);
    assert!(rest.contains(&Output::DropStaged(vec![append.token()])), "{rest:?}");
}

#[test]
fn an_outdated_view_does_not_make_a_learner_a_member() {
    let (mut member, session) = Harness::serving();
    let (mut learner, _) = Harness::serving();
    // The learner has an old view's entry that it does not know to be committed.
    learner.write(Body::NewView(view(2)));
    learner.sync();
    member.commit(Body::NewView(view(2)));
    member.commit(Body::CloseSession(session));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, sent);
    learner.sync();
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
    let (mut harness, _) = Harness::serving();
    harness.commit(Body::NewView(View { number: ViewNumber(2), members: vec![OTHER] }));
    harness.step(Input::CheckpointWanted);
    harness.sync();
    let mut harness = harness.restart();
    let not_ready = harness.read(n(1, 0));
    assert!(matches!(
        &not_ready[..],
        [Output::Answer { answer: Answer::Failed { why: Failure::NotReady(_), .. }, .. }]
    ));
}

#[test]
fn a_replica_whose_log_excludes_it_serves_no_clients_after_a_restart() {
    let body = Body::NewView(View { number: ViewNumber(2), members: vec![OTHER] });
    let entries = vec![Entry { lsn: Lsn(1), epoch: Epoch(1), body }];
    let mut harness = Harness::from_recovered(Recovered { entries, ..Recovered::default() });
    assert!(is_not_ready(&harness.read(n(1, 0))));
}

#[test]
fn a_replica_dropped_from_the_view_fails_its_waiting_readers() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.ask(Request::Read { id: 9, color: COLOR, number: n(1, 0), wait_micros: SECOND });
    harness.ask(Request::Subscribe { id: 10, color: COLOR, tag: None, from: n(1, 1), credit: 100 });
    let emitted = harness.commit(Body::NewView(View { number: ViewNumber(2), members: vec![OTHER] }));
    let failed = emitted.iter().filter(|output| is_not_ready(std::slice::from_ref(*output)));
    assert_eq!(failed.count(), 2, "{emitted:?}");
    assert_eq!(harness.fetch(), []);
}

#[test]
fn a_learner_with_entries_of_a_newer_leader_ignores_the_old_one() {
    let (mut member, session) = Harness::serving();
    member.seal(2);
    member.commit(Body::NewView(view(2)));
    let mut learner = Harness::fresh();
    learner.seal(1);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(0) });
    copy(&mut learner, &mut member, sent);
    learner.sync();
    learner.sync();
    learner.lsn = member.lsn;
    assert_eq!((learner.write(Body::CloseSession(session)), learner.written.len()), (vec![], 0));
    assert_eq!(learner.replica.summary().stopped, None);
}

#[test]
fn a_truncated_append_is_dropped() {
    let (mut member, _) = Harness::serving();
    let (mut learner, session) = Harness::serving();
    member.commit(Body::NewView(view(2)));
    member.know_color();
    learner.append(session, 1, "mine");
    learner.sync();
    learner.write(assign(session, 1, n(1, 0)));
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    copy(&mut learner, &mut member, sent);
    assert!(is_truncating(&learner));
    let emitted = learner.leader(ToMember::Seal);
    let [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. })] = &emitted[..] else {
        panic!("{emitted:?}")
    };
    assert_eq!(report.staged, []);
}

#[test]
fn a_session_closed_before_its_acknowledgement_fails_the_request() {
    let (mut harness, _) = Harness::serving();
    let nonce = Uuid::from_u128(5);
    let ask = Request::OpenSession { id: 4, shard: SHARD, nonce, early: false };
    let asked = to_leader(1, ToLeader::OpenSession { nonce });
    assert_eq!(harness.ask(ask.clone()), std::slice::from_ref(&asked));
    harness.write(Body::OpenSession { nonce });
    let session = SessionId { epoch: Epoch(1), lsn: Lsn(harness.lsn) };
    assert!(is_not_ready(&harness.commit(Body::CloseSession(session))));
    assert_eq!(harness.ask(ask), [asked], "the session is requested again");
}

#[test]
fn only_the_start_of_a_long_backlog_is_pulled_again() {
    let (mut harness, session) = Harness::serving();
    let pulls = |sent: &[Output]| {
        sent.iter().filter(|it| matches!(it, Output::ToPeer { message: PeerMessage::Pull { .. }, .. })).count()
    };
    assert_eq!(pulls(&harness.write(Body::Assign(vec![conditions::run(session, 1, 4000, n(1, 0))]))), 4000);
    harness.now = harness.now.after(200_000);
    assert_eq!(pulls(&harness.step(Input::Tick)), 1024);
    let sent = harness.step(peer(PeerMessage::NotHere { token: conditions::token(session, 4000) }));
    let message = PeerMessage::CopyRead { copy: 0, color: COLOR, from: n(1, 3999), upto: n(1, 4000) };
    assert_eq!(sent, [Output::ToPeer { to: OTHER, message }]);
}

#[test]
fn a_replica_with_nothing_to_copy_still_pulls_from_its_donor() {
    let (mut harness, session) = Harness::serving();
    let donor = ReplicaId(3);
    harness.commit(Body::NewView(View { members: vec![ReplicaId(1), ME, donor], ..view(2) }));
    harness.leader(ToMember::Learn { from: donor, behind: Lsn(harness.lsn) });
    let message = PeerMessage::Pull { token: Token { shard: SHARD, session, seq: 1 } };
    assert_eq!(harness.write(assign(session, 1, n(1, 0))), [Output::ToPeer { to: donor, message }]);
}

#[test]
fn a_donor_outside_the_logged_view_is_asked_after_its_members() {
    let (mut harness, session) = Harness::serving();
    let donor = ReplicaId(3);
    harness.commit(Body::NewView(View { members: vec![OTHER, ME], ..view(2) }));
    harness.leader(ToMember::Learn { from: donor, behind: Lsn(harness.lsn) });
    let token = Token { shard: SHARD, session, seq: 1 };
    let pull = |to| Output::ToPeer { to, message: PeerMessage::Pull { token } };
    assert_eq!(harness.write(assign(session, 1, n(1, 0))), [pull(OTHER)]);
    assert_eq!(harness.step(Input::PeerReplaced(OTHER)), [pull(donor)]);
}

#[test]
fn a_donor_that_has_left_the_view_is_not_asked() {
    let (mut harness, session) = Harness::serving();
    harness.leader(ToMember::Learn { from: ReplicaId(3), behind: Lsn(harness.lsn) });
    harness.commit(Body::NewView(View { members: vec![OTHER, ME], ..view(2) }));
    let token = Token { shard: SHARD, session, seq: 1 };
    let pull = || Output::ToPeer { to: OTHER, message: PeerMessage::Pull { token } };
    assert_eq!(harness.write(assign(session, 1, n(1, 0))), [pull()]);
    assert_eq!(harness.step(Input::PeerReplaced(OTHER)), [pull()]);
}

#[test]
fn a_repeated_report_omits_no_entry_of_an_earlier_leader_that_the_replica_keeps() {
    for is_blocked in [true, false] {
        let (mut harness, session) = Harness::serving();
        let before = harness.seal(2).last;
        let lsn = before.1.next();
        let body = if is_blocked { assign(session, 1, n(1, 0)) } else { Body::CloseSession(session) };
        let entries = vec![Arc::new(Entry { lsn, epoch: Epoch(1), body })];
        harness.leader(ToMember::Entries { entries, commit: before.1 });

        // The leader has lost the donor of that entry, and continues the log where the report ends.
        let last = harness.seal(2).last;
        assert_eq!(last, if is_blocked { before } else { (Epoch(1), lsn) });
        harness.lsn = last.1.0;
        harness.write(Body::NewView(view(1)));
        assert!(harness.sync().contains(&to_leader(2, ToLeader::Acked(last.1.next()))));
    }
}

#[test]
fn a_slow_peer_is_asked_for_each_append_once_and_a_silent_one_less_and_less_often() {
    let (mut harness, session) = Harness::serving();
    let pulls_after_50_ms = |harness: &mut Harness| {
        harness.now = harness.now.after(50_000);
        let complete = |seq| ToMember::Complete { token: Token { shard: SHARD, session, seq }, from: OTHER };
        (1..=10).flat_map(|seq| harness.leader(complete(seq))).filter(|it| matches!(it, Output::ToPeer { .. })).count()
    };
    assert_eq!(pulls_after_50_ms(&mut harness), 10);
    for seq in 1..=8 {
        assert_eq!(pulls_after_50_ms(&mut harness), 0);
        harness.step(peer(PeerMessage::Pulled(Arc::new(new_append(session, seq, &["a"])))));
    }
    let repeats = (1..=100).filter(|_| pulls_after_50_ms(&mut harness) == 2);
    assert_eq!(Vec::from_iter(repeats), [4, 12, 28, 60, 92]);
}

#[test]
fn a_learner_asks_all_members_before_it_concludes_that_records_are_trimmed() {
    let third = ReplicaId(3);
    let (mut learner, session) = Harness::serving();
    learner.commit(Body::NewView(View { number: ViewNumber(2), members: vec![OTHER, ME, third] }));
    learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(learner.lsn) });
    learner.write(assign(session, 1, n(1, 0)));
    let none = || PeerMessage::Copied { copy: 0, color: COLOR, records: vec![], covered: n(1, 1), condition: None };
    let message = PeerMessage::Pull { token: Token { shard: SHARD, session, seq: 1 } };
    assert_eq!(learner.step(peer(none())), [Output::ToPeer { to: third, message }]);
    let outputs = learner.step(Input::Peer { from: third, message: none() });
    assert!(matches!(outputs[..], [Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(_), .. })]));
}
