//! A session's appends to one color are accepted in order.

use super::*;

const BLUE: Color = Color(2);

fn blue(session: SessionId, seq: u64, payload: &str) -> Arc<Append> {
    let token = Token { shard: SHARD, session, seq };
    Arc::new(Append::new(token, BLUE, None, vec![Record::new(payload.to_owned()).unwrap()]).unwrap())
}

impl Harness {
    fn append_blue(&mut self, session: SessionId, seq: u64, payload: &str) -> Vec<Output> {
        let appends = vec![blue(session, seq, payload)];
        let request = AppendRequest { shard: SHARD, session, low: 1, members: vec![ME], appends };
        self.step(Input::Append { from: CLIENT, request: Arc::new(request) })
    }

    /// Makes the store refuse its last write for lack of space.
    fn refuse_last(&mut self) -> Vec<Output> {
        let Some(Persist::Stage(append)) = self.written.pop() else { panic!("expected a staged append") };
        self.durable += 1;
        self.step(Input::StageRefused(append.token()))
    }
}

#[test]
fn a_refusal_blocks_later_appends_to_its_color() {
    let (mut harness, session) = Harness::serving();
    harness.replica = harness.replica.with_staged_limit(10);
    let busy = |seq| [refused(session, seq, AppendRefusal::Busy)];
    assert_eq!(harness.append(session, 1, "12345678901"), busy(1));
    assert_eq!(harness.append(session, 2, "1"), busy(2));
    assert_eq!(harness.append_blue(session, 3, "1"), [], "another color is not blocked");
    assert_eq!(harness.append(session, 4, "1"), busy(4));
    // An append is refused for as long as an earlier one is missing.
    harness.replica = harness.replica.with_staged_limit(u64::MAX);
    assert_eq!(harness.append(session, 1, "12345678901"), []);
    assert_eq!(harness.append(session, 4, "1"), busy(4));
    assert_eq!(harness.append(session, 2, "1"), []);
    assert_eq!(harness.append(session, 4, "1"), []);
}

#[test]
fn an_abandoned_append_blocks_nothing() {
    let (mut harness, session) = Harness::serving();
    harness.replica = harness.replica.with_staged_limit(3);
    assert_eq!(harness.append(session, 1, "1234"), [refused(session, 1, AppendRefusal::Busy)]);
    assert_eq!(harness.append(session, 2, "1"), [refused(session, 2, AppendRefusal::Busy)]);
    assert_eq!(harness.append_with(session, 2, 2, &["1"]), []);
}

#[test]
fn appends_after_one_refused_as_full_get_the_same_refusal() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    assert_eq!(harness.refuse_last(), [refused(session, 1, AppendRefusal::Full)]);
    assert_eq!(harness.append(session, 2, "b"), [refused(session, 2, AppendRefusal::Full)]);
    assert_eq!(harness.append(session, 1, "a"), []);
    assert_eq!(harness.append(session, 2, "b"), []);
}

#[test]
fn an_append_overtaken_by_a_numbered_one_is_too_old() {
    let (mut harness, session) = Harness::serving();
    // Another member has the first append, which never reached this one.
    harness.settle(session, 2, "b", n(1, 0));
    assert_eq!(harness.append(session, 1, "a"), [shared(session, 1, AppendRefusal::TooOld)]);
    assert_eq!(harness.append_blue(session, 1, "a"), [], "an append to another color is not overtaken");
}

#[test]
fn overtaken_appends_are_not_reported_to_a_new_leader() {
    let (mut harness, session) = Harness::serving();
    (1..=3).for_each(|seq| _ = harness.append(session, seq, "a"));
    harness.sync();
    harness.commit(assign(session, 2, n(1, 0)));
    harness.epoch = 2;
    assert_eq!(harness.leader(ToMember::Seal), []);
    let outputs = harness.sync();
    let overtaken = Token { shard: SHARD, session, seq: 1 };
    assert_eq!(outputs.first(), Some(&Output::DropStaged(vec![overtaken])));
    let report = outputs.into_iter().find_map(|output| match output {
        Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. }) => Some(report),
        _ => None,
    });
    assert_eq!(report.unwrap().staged, [staged_of(&new_append(session, 3, &["a"]))]);
}

#[test]
fn a_recovered_append_is_dropped_if_a_forgotten_one_has_overtaken_it() {
    let (mut harness, session) = Harness::serving();
    let token = |seq| Token { shard: SHARD, session, seq };
    (1..=3).for_each(|seq| _ = harness.append(session, seq, "a"));
    harness.sync();
    harness.commit(assign(session, 2, n(1, 0)));
    let mut harness = harness.restart();
    harness.append_with(session, 4, 4, &["a"]);
    harness.sync();
    harness.epoch = 2;
    harness.leader(ToMember::Seal);
    assert!(harness.sync().contains(&Output::DropStaged(vec![token(1), token(3)])));
}

#[test]
fn a_late_request_on_an_older_connection_does_not_redirect_answers() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.append(session, 2, "b");
    let older = ConnId(CLIENT.0 - 1);
    let appends = vec![Arc::new(new_append(session, 2, &["b"]))];
    let request = AppendRequest { shard: SHARD, session, low: 1, members: vec![ME], appends };
    harness.step(Input::Append { from: older, request: Arc::new(request) });
    harness.step(Input::Disconnected(older));
    assert_eq!(harness.refuse_last(), [refused(session, 2, AppendRefusal::Full)]);
}

#[test]
fn pulled_appends_are_staged_in_order() {
    let (mut harness, session) = Harness::serving();
    let from = ReplicaId(1);
    let token = |seq| Token { shard: SHARD, session, seq };
    let pulled = |seq| Input::Peer { from, message: PeerMessage::Pulled(blue(session, seq, "a")) };
    let pull = |seq| [Output::ToPeer { to: from, message: PeerMessage::Pull { token: token(seq) } }];
    (1..=3).for_each(|seq| _ = harness.leader(ToMember::Complete { token: token(seq), from }));
    let written = harness.written.len();
    assert_eq!(harness.step(pulled(2)), pull(1), "the answer to the first was lost");
    assert_eq!(harness.written.len(), written);
    harness.step(pulled(1));
    assert_eq!(harness.step(pulled(3)), pull(2));
    harness.step(Input::Peer { from, message: PeerMessage::NotHere { token: token(2) } });
    harness.step(pulled(3));
    assert_eq!(harness.written.len(), written + 2, "an append that the peer lacks blocks no later one");
}

#[test]
fn numbered_appends_that_came_too_early_are_pulled_again_at_once() {
    let (mut harness, session) = Harness::serving();
    let from = ReplicaId(1);
    let appends = [1, 2, 3].map(|seq| Arc::new(new_append(session, seq, &["a"])));
    let pulled = |nth: usize| Input::Peer { from, message: PeerMessage::Pulled(Arc::clone(&appends[nth])) };
    let pull = |nth: usize| Output::ToPeer { to: from, message: PeerMessage::Pull { token: appends[nth].token() } };
    let commit = Lsn(harness.lsn);
    let entry = |nth: u32| {
        let body = assign(session, u64::from(nth) + 1, n(1, nth));
        Arc::new(Entry { lsn: Lsn(commit.0 + 1 + u64::from(nth)), epoch: Epoch(1), body })
    };
    harness.leader(ToMember::Entries { entries: (0..3).map(entry).collect(), commit });
    assert_eq!(harness.step(pulled(1)), [pull(0)]);
    assert_eq!(harness.step(pulled(2)), []);
    assert_eq!(harness.step(pulled(0)), []);
    assert_eq!(harness.refuse_last(), [], "a full store would refuse them without end");
    harness.step(pulled(0));
    let mut outputs = harness.sync();
    outputs.retain(|output| matches!(output, Output::ToPeer { .. }));
    assert_eq!(outputs, [pull(1), pull(2)]);
}

#[test]
fn a_pulled_append_does_not_overtake_one_that_the_store_refused() {
    let (mut harness, session) = Harness::serving();
    let from = ReplicaId(1);
    let appends = [1, 2, 3].map(|seq| blue(session, seq, "a"));
    appends.iter().for_each(|append| _ = harness.leader(ToMember::Complete { token: append.token(), from }));
    let pulled = |nth: usize| Input::Peer { from, message: PeerMessage::Pulled(Arc::clone(&appends[nth])) };
    harness.step(pulled(0));
    harness.refuse_last();
    let written = harness.written.len();
    let pull = Output::ToPeer { to: from, message: PeerMessage::Pull { token: appends[0].token() } };
    assert_eq!(harness.step(pulled(1)), [pull]);
    assert_eq!(harness.step(pulled(2)), [], "one pull is enough");
    assert_eq!(harness.written.len(), written);
    (0..3).for_each(|nth| _ = harness.step(pulled(nth)));
    assert_eq!(harness.written.len(), written + 3);
}

#[test]
fn appends_are_not_refused_as_full_while_the_store_frees_space() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.step(Input::Room(flexlog_protocol::media::Room::Soon));
    assert_eq!(harness.refuse_last(), [refused(session, 1, AppendRefusal::Busy)]);
    assert_eq!(harness.append(session, 2, "b"), [refused(session, 2, AppendRefusal::Busy)]);
}

#[test]
fn a_pulled_append_does_not_overtake_one_that_another_peer_was_asked_for() {
    for has_answered in [false, true] {
        let (mut harness, session) = Harness::serving();
        let [crashed, alive] = [1, 3].map(ReplicaId);
        let [first, second] = [1, 2].map(|seq| blue(session, seq, "a"));
        let token = first.token();
        harness.leader(ToMember::Complete { token, from: crashed });
        harness.leader(ToMember::Complete { token: second.token(), from: alive });
        if has_answered {
            harness.step(Input::Peer { from: crashed, message: PeerMessage::NotHere { token } });
        }
        let outputs = harness.step(Input::Peer { from: alive, message: PeerMessage::Pulled(second) });
        assert_eq!(outputs, [Output::ToPeer { to: alive, message: PeerMessage::Pull { token } }]);
        assert_eq!(harness.written, []);
    }
}

#[test]
fn an_abandoned_append_is_dropped_when_a_later_one_commits() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "abandoned");
    harness.append_with(session, 2, 2, &["later"]);
    harness.sync();
    let abandoned = new_append(session, 1, &["abandoned"]).token();
    assert!(harness.commit(assign(session, 2, n(1, 0))).contains(&Output::DropStaged(vec![abandoned])));
    assert_eq!(harness.replica.summary().staged, 0);
}

#[test]
fn an_abandoned_append_stays_if_a_later_leader_has_its_report() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "abandoned");
    harness.append(session, 2, "later");
    harness.sync();
    harness.epoch = 2;
    harness.leader(ToMember::Seal);
    harness.sync();
    harness.append_with(session, 2, 2, &["later"]);
    let lsn = Lsn(harness.lsn + 1);
    let entries = vec![Arc::new(Entry { lsn, epoch: Epoch(1), body: assign(session, 2, n(1, 0)) })];
    harness.leader(ToMember::Entries { entries, commit: lsn });
    harness.sync();
    assert_eq!((harness.replica.commit(), harness.replica.summary().staged), (lsn, 1));
}

#[test]
fn a_pull_waits_for_a_client_only_while_its_appends_are_accepted() {
    let (mut harness, session) = Harness::serving();
    let (token, from) = (Token { shard: SHARD, session, seq: 2 }, ReplicaId(1));
    harness.append(session, 1, "a");
    assert_eq!(harness.leader(ToMember::Complete { token, from }), []);
    harness.replica = harness.replica.with_staged_limit(10);
    assert_eq!(harness.append(session, 2, "12345678901"), [refused(session, 2, AppendRefusal::Busy)]);
    let pull = Output::ToPeer { to: from, message: PeerMessage::Pull { token } };
    assert_eq!(harness.leader(ToMember::Complete { token, from }), [pull]);
}

#[test]
fn a_pull_does_not_wait_for_the_client_of_a_closing_session() {
    let (mut harness, session) = Harness::serving();
    let (token, from) = (Token { shard: SHARD, session, seq: 2 }, ReplicaId(1));
    harness.append(session, 1, "a");
    // Different records under one token close the session.
    harness.append(session, 1, "b");
    let pull = Output::ToPeer { to: from, message: PeerMessage::Pull { token } };
    assert_eq!(harness.leader(ToMember::Complete { token, from }), [pull]);
}
