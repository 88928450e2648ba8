//! Restarts from the durable state, with and without a checkpoint.

use super::*;

#[test]
fn a_restart_recovers_the_durable_state() {
    for checkpoint in [false, true] {
        let (mut harness, session) = Harness::serving();
        harness.settle(session, 1, "a", n(1, 0));
        harness.settle(session, 2, "b", n(1, 1));
        harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
        if checkpoint {
            harness.step(Input::CheckpointWanted);
            harness.sync();
            assert!(harness.checkpoint.is_some());
        }
        harness.append(session, 3, "c");
        harness.append(session, 4, "d");
        harness.sync();
        harness.write(assign(session, 3, n(1, 2)));
        harness.sync();
        let lsn = harness.lsn;
        let mut harness = harness.restart();
        let report = harness.seal(2);
        assert_eq!(report.last, (Epoch(1), Lsn(lsn)));
        assert_eq!(report.staged, [staged_of(&new_append(session, 4, &["d"]))]);
        harness.commit(Body::NewView(view(2)));
        assert_eq!(harness.append(session, 3, "c"), [], "its records are read back");
        let retry = harness.fetch();
        let run = Assign::one(Token { shard: SHARD, session, seq: 3 }, COLOR, n(1, 2), 1);
        let answer_3 = Appended { members: vec![ME], view: view(2), settled: true, runs: vec![run], voids: vec![] };
        assert_eq!(retry, [answer(Answer::Appended(answer_3))]);
        assert_eq!(harness.append(session, 4, "d"), [], "still staged");
        assert_eq!(harness.read(n(1, 0)), [answer(Answer::Trimmed { id: 9, point: n(1, 0) })]);
        assert_eq!(harness.read(n(1, 1)), [record(n(1, 1), "b")]);
        assert_eq!(harness.read(n(1, 2)), [record(n(1, 2), "c")]);
    }
}

/// Discarded records cannot be restored, so the only survivor of a restart must know that their trim is committed.
#[test]
fn the_commit_is_persisted_before_records_are_discarded() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    assert!(
        !harness.written.iter().any(|write| matches!(write, Persist::Commit(_))),
        "appends do not persist the commit"
    );
    let trim = Body::Trim { color: COLOR, upto: n(1, 0) };
    let trimmed = Output::Trim { color: COLOR, upto: n(1, 0) };
    harness.write(trim);
    harness.sync();
    let mut outputs = Vec::new();
    let leader = leader(1);
    let commit = Lsn(harness.lsn);
    let message = ToMember::Entries { entries: vec![], commit };
    harness.replica.handle(harness.now, Input::Leader(LeaderEnvelope { leader, message }), &mut outputs);
    assert_eq!(outputs, [Output::Persist(Persist::Commit(commit)), trimmed.clone()]);

    harness.committed = commit;
    let entries = harness.entries.iter().map(|entry| (**entry).clone()).collect();
    let recovered = Recovered { fence: harness.fence, entries, committed: commit, ..Recovered::default() };
    let (replica, outputs) = Replica::restore(ME, SHARD, recovered).unwrap();
    assert_eq!((replica.commit(), outputs), (commit, vec![trimmed]));
}

/// The store may have discarded a trimmed record before a restart, after which the replica does not know yet that the
/// trim is committed.
#[test]
fn a_read_of_a_record_trimmed_before_a_restart_waits_for_the_commit() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.settle(session, 2, "b", n(1, 1));
    harness.step(Input::CheckpointWanted);
    harness.sync();
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    harness.records.remove(&(COLOR, n(1, 0)));
    let mut harness = harness.restart();
    harness.seal(2);
    assert_eq!(harness.read(n(1, 0)), [], "the record is settled, but missing from the store");
    let trimmed = answer(Answer::Trimmed { id: 9, point: n(1, 0) });
    assert!(harness.commit(Body::NewView(view(2))).contains(&trimmed));
}

#[test]
fn a_missing_record_is_an_error_only_once_a_leader_has_confirmed_the_log() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.step(Input::CheckpointWanted);
    harness.sync();
    harness.records.remove(&(COLOR, n(1, 0)));
    let mut harness = harness.restart();
    let failure = |harness: &mut Harness| match harness.read(n(1, 0)).pop() {
        Some(Output::Answer { answer: Answer::Failed { why, .. }, .. }) => why,
        other => panic!("{other:?}"),
    };
    harness.seal(2);
    assert!(matches!(failure(&mut harness), Failure::NotReady(_)));
    harness.commit(Body::NewView(view(2)));
    assert!(matches!(failure(&mut harness), Failure::Unreadable(_)));
}

#[test]
fn a_checkpoint_holds_nothing_above_commit() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.sync();
    harness.write(assign(session, 1, n(1, 0)));
    harness.sync();
    harness.step(Input::CheckpointWanted);
    harness.sync();
    let lost = harness.entries.pop();
    assert!(lost.is_some());
    harness.staged.insert(Token { shard: SHARD, session, seq: 1 }, Arc::new(new_append(session, 1, &["a"])));
    let mut harness = harness.restart();
    let report = harness.seal(2);
    assert_eq!(report.colors, []);
    assert_eq!(
        report.staged,
        [staged_of(&new_append(session, 1, &["a"]))],
        "without the entry, the append has no number"
    );
}

#[test]
fn a_retry_of_a_trimmed_append_ends_with_its_session() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    let mut harness = harness.restart();
    harness.seal(2);
    harness.commit(Body::NewView(view(1)));
    harness.records.clear();
    harness.append(session, 1, "a");
    assert_eq!(harness.fetch(), [shared(session, 1, AppendRefusal::TooOld)]);
    harness.commit(Body::CloseSession(session));
    harness.append(session, 1, "a");
    assert_eq!(harness.fetch(), [refused(session, 1, AppendRefusal::SessionExpired)]);
}
